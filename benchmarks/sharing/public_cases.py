"""Make the folder of scripts that `public.py time` and `public.py loss` run.

    python benchmarks/sharing/public_cases.py CLONES SCRIPTS --text book.txt --cifar cifar10.npz

CLONES holds the repositories that benchmarks/sharing/share_scripts.md names, karpathy/minGPT and
huggingface/evaluate, each in a folder of its name. This fills SCRIPTS/time with runs of about a
minute, SCRIPTS/long with runs of about nine, and SCRIPTS/loss. It makes models and data small, by
flags where a script has them, and else by the edits below. An edit that finds nothing to change is
an error. Models come from the hub, and go to SCRIPTS/models.

It needs the packages of `make test`, and diffusers, evaluate, jsonargparse[signatures], keras,
matplotlib and tiktoken. A case that is already there is kept.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import re
import shutil
import struct
import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from _tool_cases import Case, stable_diffusion, write

Edits = dict[str, str]
"""Regular expressions, in which ^ and $ match at each line, and what replaces their matches."""

CELL_END = "\n\f\n"
PRINTED_LOSS = r"([\d.]+)"


class Project:
    """One script's working folder, and what it can be filled with."""

    def __init__(self, folder: Path, args: argparse.Namespace):
        self.folder = folder
        self.models = args.scripts.resolve() / "models"
        self.text = args.text.read_text("utf-8")
        self._clones = args.clones
        self._cifar = args.cifar

    def copy(self, source: str, to: str = ".") -> None:
        """Take a file of CLONES, or the content of a folder."""
        path = self._clones / source
        (self.folder / to).mkdir(parents=True, exist_ok=True)
        if path.is_dir():
            ignore = shutil.ignore_patterns(".git", "data")
            shutil.copytree(path, self.folder / to, dirs_exist_ok=True, ignore=ignore)
        else:
            shutil.copy(path, self.folder / to)

    def edit(self, name: str, edits: Edits) -> None:
        file = self.folder / name
        write(file, edited(file.read_text("utf-8"), edits))

    def edit_notebook(self, name: str, edits: Edits, end: str = "\0") -> None:
        """Keep the code cells before the first that holds `end`, and edit them."""
        file = self.folder / name
        notebook = json.loads(file.read_text("utf-8"))
        cells = ["".join(x["source"]) for x in notebook["cells"] if x["cell_type"] == "code"]
        count = next((i for i, cell in enumerate(cells) if end in cell), len(cells))
        cells = edited(CELL_END.join(cells[:count]), edits).split(CELL_END)
        notebook["cells"] = [{"cell_type": "code", "source": x.splitlines(True)} for x in cells]
        write(file, json.dumps(notebook))

    def write_mnist(self, to: str, num_train: int, num_test: int) -> None:
        """Digits in the files that torchvision would download."""
        (raw := self.folder / to / "MNIST/raw").mkdir(parents=True)
        for prefix, count in (("train", num_train), ("t10k", num_test)):
            images, labels = digits(count, held_out=prefix == "t10k")
            header = struct.pack(">4I", 2051, count, 28, 28)
            (raw / f"{prefix}-images-idx3-ubyte").write_bytes(header + images.tobytes())
            header = struct.pack(">2I", 2049, count)
            (raw / f"{prefix}-labels-idx1-ubyte").write_bytes(header + labels.tobytes())

    def write_cifar(self, to: str, count: int, split: str = "train") -> None:
        """Images of CIFAR-10, in a folder for each class."""
        arrays = np.load(self._cifar)
        jpeg, offset, label = (arrays[f"{split}_{key}"] for key in ("jpeg", "offset", "label"))
        for i in np.random.default_rng(0).permutation(len(label))[:count]:
            (folder := self.folder / to / f"class{label[i]}").mkdir(parents=True, exist_ok=True)
            (folder / f"{i}.jpg").write_bytes(jpeg[offset[i] : offset[i + 1]].tobytes())

    def write_rows(self, name: str, rows: Iterable[dict[str, Any]]) -> None:
        write(self.folder / name, "".join(json.dumps(row) + "\n" for row in rows))

    def pieces(self, count: int, length: int) -> list[str]:
        """Consecutive parts of the text, of `length` characters each."""
        return [self.text[i * length : (i + 1) * length] for i in range(count)]

    def hub_model(self, name: str, kind: str = "AutoModelForCausalLM", **config: Any) -> Path:
        """A pretrained model in float32, where both hosts find it."""
        import transformers

        folder = self.models / name.rpartition("/")[2]
        if not folder.exists():
            model = getattr(transformers, kind).from_pretrained(name, dtype="float32", **config)
            model.save_pretrained(folder)
            transformers.AutoTokenizer.from_pretrained(name).save_pretrained(folder)
        return folder

    def small_llama(self) -> Path:
        return self.hub_model("HuggingFaceTB/SmolLM2-135M-Instruct", num_hidden_layers=4)


def edited(source: str, edits: Edits) -> str:
    for pattern, replacement in edits.items():
        source, count = re.subn(pattern, replacement, source, flags=re.MULTILINE)
        if not count:
            raise SystemExit(f"nothing matches {pattern}: is the clone at the named commit?")
    return source


def assigned(**values: object) -> Edits:
    """Edits that give a script's constants other values."""
    return {rf"^{name} = .*": f"{name} = {value!r}" for name, value in values.items()}


def digits(count: int, held_out: bool) -> tuple[np.ndarray, np.ndarray]:
    """Scikit-learn's digits in MNIST's size, repeated as often as needed, and their labels."""
    from sklearn.datasets import load_digits

    pixels, labels = load_digits(return_X_y=True)
    small = torch.tensor(pixels).view(-1, 1, 8, 8)
    large = torch.nn.functional.interpolate(small, 28, mode="bilinear")[:, 0] * 255 / 16
    taken = np.resize(np.arange(1400, len(pixels)) if held_out else np.arange(1400), count)
    return large.byte().numpy()[taken], np.asarray(labels, np.uint8)[taken]


def mnist(project: Project) -> Case:
    project.copy("examples/mnist/main.py")
    project.write_mnist("../data", 14_080, 1000)
    return {"command": "main.py --epochs 1 --save-model"}


def vae(project: Project) -> Case:
    project.copy("examples/vae")
    project.write_mnist("../data", 12_800, 512)
    return {"command": "main.py --epochs 12"}


def dcgan(project: Project) -> Case:
    project.copy("examples/dcgan/main.py")
    project.write_cifar("images", 1280)
    return {"command": "main.py --dataset folder --dataroot images --ngf 24 --ndf 24 --niter 3"}


def word_lm(project: Project) -> Case:
    project.copy("examples/word_language_model")
    project.copy("examples/word_language_model/data/wikitext-2/test.txt", "text")
    lines = (project.folder / "text/test.txt").read_text("utf-8").splitlines(True)
    for name, start, end in (("train", 0, 2200), ("valid", 2200, 2280), ("test", 2280, 2360)):
        write(project.folder / f"text/{name}.txt", "".join(lines[start:end]))
    return {"command": "main.py --data text --epochs 1"}


def nanogpt(project: Project) -> Case:
    project.copy("nanoGPT")
    project.copy("nanoGPT/data/shakespeare_char", data := "data/shakespeare_char")
    write(project.folder / data / "input.txt", project.text)
    subprocess.run([sys.executable, project.folder / data / "prepare.py"], check=True)
    return {
        "command": "train.py config/train_shakespeare_char.py --device=cpu --compile=False "
        "--n_layer=4 --n_head=4 --n_embd=128 --block_size=64 --max_iters=60 --eval_interval=60 "
        "--eval_iters=2"
    }


def lecture_gpt(project: Project) -> Case:
    project.copy("ng-video-lecture/gpt.py")
    write(project.folder / "input.txt", project.text)
    sizes = assigned(block_size=64, max_iters=60, eval_iters=2, n_embd=128, n_head=4, n_layer=4)
    project.edit("gpt.py", sizes | {"max_new_tokens=500": "max_new_tokens=50"})
    return {"command": "gpt.py"}


def makemore(project: Project) -> Case:
    project.copy("makemore")
    return {"command": "makemore.py --max-steps 1000"}


def llms_ch5(project: Project) -> Case:
    from huggingface_hub import hf_hub_download

    for name in ("gpt_train.py", "previous_chapters.py"):
        project.copy(f"LLMs-from-scratch/ch05/01_main-chapter-code/{name}")
    write(project.folder / "the-verdict.txt", project.text[:20_000])
    sizes = {"context_length": 128, "emb_dim": 128, "n_heads": 4, "n_layers": 4, "num_epochs": 3}
    project.edit("gpt_train.py", {rf'"{key}": \d+': f'"{key}": {n}' for key, n in sizes.items()})
    (cache := project.models / "tiktoken").mkdir(parents=True, exist_ok=True)
    for on_hub, name in (("merges.txt", "vocab.bpe"), ("vocab.json", "encoder.json")):
        address = f"https://openaipublic.blob.core.windows.net/gpt-2/encodings/main/{name}"
        key = hashlib.sha1(address.encode()).hexdigest()  # tiktoken's name for that download
        shutil.copy(hf_hub_download("openai-community/gpt2", on_hub), cache / key)
    return {"command": "gpt_train.py", "env": {"TIKTOKEN_CACHE_DIR": str(cache)}}


def cifar(project: Project) -> Case:
    project.copy("pytorch-cifar")
    project.write_cifar("data/True", 1920)
    project.write_cifar("data/False", 200, "test")
    edits = {r"CIFAR10\(\s+root=.*train=(\w+), download=True": r"ImageFolder('data/\1'"}
    edits |= {"^net = SimpleDLA": "net = MobileNet", "size=128": "size=64", r"\+200\)": "+2)"}
    project.edit("main.py", edits)
    return {"command": "main.py"}


def early_stopping(project: Project) -> Case:
    project.copy("early-stopping-pytorch")
    project.write_mnist("data", 60_000, 1024)
    project.edit_notebook(name := "MNIST_Early_Stopping_example.ipynb", assigned(n_epochs=5))
    return {"command": name}


def peft_sequence(project: Project) -> Case:
    project.copy("peft/examples/sequence_classification/LoRA.ipynb")
    project.copy("evaluate/metrics/accuracy", "accuracy")
    for split, count in (("train", 640), ("validation", 32)):
        rows = (
            {"idx": i, "sentence1": text[:100], "sentence2": text[100:], "label": i % 2}
            for i, text in enumerate(project.pieces(count, 200))
        )
        project.write_rows(f"pairs/{split}.jsonl", rows)
    model = project.hub_model("sentence-transformers/all-MiniLM-L6-v2", "AutoModel")
    edits = assigned(model_name_or_path=str(model), device="cpu", num_epochs=3)
    edits |= {r'(load_dataset)\("glue", task': r'\1("pairs"', r'"glue", task': '"./accuracy"'}
    project.edit_notebook("LoRA.ipynb", edits, end="push_to_hub(")
    return {"command": "LoRA.ipynb"}


def peft_images(project: Project, num_images: int = 1422, batch: int = 32) -> Case:
    from transformers import ViTConfig, ViTImageProcessor, ViTModel

    name = "image_classification_peft_lora.ipynb"
    project.copy(f"peft/examples/image_classification/{name}")
    project.copy("evaluate/metrics/accuracy", "accuracy")
    project.write_cifar("images", num_images)
    shape = {"hidden_size": 192, "intermediate_size": 768, "num_attention_heads": 3}
    config = ViTConfig(**shape, num_hidden_layers=6, image_size=32, patch_size=8)
    ViTModel(config).save_pretrained(model := project.models / "vit")
    ViTImageProcessor(size={"height": 32, "width": 32}).save_pretrained(model)
    edits = assigned(model_checkpoint=str(model), batch_size=batch)
    edits |= {r"^notebook_login\(\)": "", r'"food101"': '"imagefolder", data_dir="images"'}
    edits |= {r"(fp16|push_to_hub)=True": r"\1=False", r'load\("accuracy': 'load("./accuracy'}
    edits |= {'"query", "value"': '"q_proj", "v_proj"'}
    project.edit_notebook(name, edits, end="push_to_hub(")
    return {"command": name}


def olora(project: Project) -> Case:
    project.copy("peft/examples/olora_finetuning/olora_finetuning.py")
    rows = ({"instruction": x[:40], "output": x[40:]} for x in project.pieces(256, 200))
    project.write_rows("texts/train.jsonl", rows)
    return {
        "command": f"olora_finetuning.py --base_model {project.small_llama()} --data_path texts "
        "--batch_size 4 --cutoff_len 40 --dtype float32 --device_map cpu"
    }


def smollm(project: Project, num_texts: int = 240, characters: int = 200) -> Case:
    project.copy("smollm/text/finetuning/train.py")
    rows = ({"content": text} for text in project.pieces(num_texts, characters))
    project.write_rows("texts/all/train.jsonl", rows)
    edits = {r"device_map=.*": 'device_map="cpu",', "max_seq_length=": "max_length="}
    project.edit("train.py", edits | {'"wandb"': '"none"'})
    return {
        "command": f"train.py --model_id {project.small_llama()} --dataset_name texts --subset all "
        "--max_seq_length 16 --max_steps 60 --bf16 '' --push_to_hub ''"
    }


def lightning_backbone(project: Project) -> Case:
    script = "pytorch/basics/backbone_image_classifier.py"
    project.copy(f"pytorch-lightning/examples/{script}", "pytorch/basics")
    project.write_mnist("Datasets", 60_000, 1000)
    project.write_mnist("data", 1, 1)  # Lightning tries a download to this place first
    return {"command": f"{script} --trainer.max_epochs=2"}


def dreambooth(project: Project) -> Case:
    project.copy("diffusers/examples/dreambooth/train_dreambooth_lora.py")
    project.write_cifar("images", 160)
    model = project.models / "stable-diffusion"
    stable_diffusion(model, text_width=64, block_out_channels=(64, 128, 256, 256))
    for file in sorted(project.folder.glob("images/class0/*"))[8:]:
        file.unlink()
    return {
        "command": f"train_dreambooth_lora.py --pretrained_model_name_or_path {model} "
        "--instance_data_dir images/class0 --instance_prompt 'a plane' --resolution 128 "
        "--max_train_steps 60"
    }


def keras(project: Project) -> Case:
    project.copy("keras-io/examples/vision/mnist_convnet.py")
    np.savez(project.folder / "digits.npz", *digits(2700, False), *digits(397, True))
    edits = {"^from tensorflow import": "import", "tensorflow.keras": "keras"}
    arrays = 'x_train, y_train, x_test, y_test = np.load("digits.npz").values()'
    project.edit("mnist_convnet.py", edits | {r".*load_data\(\)": arrays})
    return {"command": "mnist_convnet.py", "env": {"KERAS_BACKEND": "torch"}}


def long_smollm(project: Project) -> Case:
    return smollm(project, num_texts=1800, characters=600) | {
        "longer": "--max_seq_length 128 --max_steps {length}",
        "length": 180,
        "ddp": "--gradient_accumulation_steps 2",
        "loss": f"'loss': '?{PRINTED_LOSS}",
    }


def long_peft_images(project: Project) -> Case:
    """The number of images and the batch are the notebook's."""
    case = peft_images(project, num_images=5000, batch=128)
    project.edit_notebook(case["command"], {"num_train_epochs=5": "num_train_epochs={length}"})
    return case | {
        "length": 27,
        "length_in": case["command"],
        "last_loss": f"'eval_loss': '?{PRINTED_LOSS}",
        "env": {"PROBE_SEED": "1"},  # or each way would hold out other images
    }


def long_dreambooth(project: Project) -> Case:
    return dreambooth(project) | {
        "longer": "--seed 1 --max_train_steps {length}",
        "length": 680,
        "ddp": "--train_batch_size 2",
        "loss": f"loss={PRINTED_LOSS}",
    }


def long_nanogpt(project: Project) -> Case:
    """The interval is its configuration's, and its README advises 20 batches on a CPU."""
    return nanogpt(project) | {
        "longer": "--eval_interval=250 --eval_iters=20 "
        "--max_iters={length} --lr_decay_iters={length}",
        "length": 1000,
        "last_loss": f"val loss {PRINTED_LOSS}",
    }


def chargpt(project: Project) -> Case:
    project.copy("minGPT/mingpt", "mingpt")
    project.copy("minGPT/projects/chargpt/chargpt.py")
    write(project.folder / "input.txt", project.text)
    return {
        "command": "chargpt.py --model.model_type=gpt-micro --trainer.max_iters=61 "
        "--data.block_size=64 --system.seed={seed}",
        "loss": f"train loss {PRINTED_LOSS}",
    }


def dora(project: Project) -> Case:
    project.copy("peft/examples/dora_finetuning/dora_finetuning.py")
    for split, count in (("train", 48), ("test", 2)):
        project.write_rows(
            f"texts/{split}.jsonl", ({"text": x} for x in project.pieces(count, 400))
        )
    edits = {
        ".*logging_dir=.*": "",
        "fp16=True": "fp16=False",
        "warmup_steps=100": "warmup_steps=2",
    }
    project.edit("dora_finetuning.py", edits | {"accumulation_steps=16": "accumulation_steps=2"})
    return {
        "command": f"dora_finetuning.py --base_model {project.hub_model('distilbert/distilgpt2')} "
        "--data_path texts --output_dir out --use_dora --lora_target_modules c_attn --device cpu "
        "--cutoff_len 64 --learning_rate 3e-3 --eval_step 1",
        "loss": f"'loss': '?{PRINTED_LOSS}",
    }


def siamese(project: Project) -> Case:
    project.copy("examples/siamese_network/main.py")
    project.write_mnist("../data", 1152, 500)
    return {
        "command": "main.py --epochs 1 --batch-size 32 --test-batch-size 100 --seed {seed}",
        "loss": f"Average loss: {PRINTED_LOSS}",
    }


CASES: dict[str, list[Callable[[Project], Case]]] = {
    "time": [
        *(mnist, vae, dcgan, word_lm, nanogpt, lecture_gpt, makemore, llms_ch5, cifar, keras),
        *(early_stopping, peft_sequence, peft_images, olora, smollm),
        *(lightning_backbone, dreambooth),
    ],
    "long": [long_smollm, long_peft_images, long_dreambooth, long_nanogpt],
    "loss": [chargpt, dora, siamese],
}


def main() -> None:
    """Fill a folder for each case."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("clones", type=Path)
    parser.add_argument("scripts", type=Path)
    parser.add_argument("--text", type=Path, required=True, help="Tiny Shakespeare")
    parser.add_argument("--cifar", type=Path, required=True, help="CIFAR-10's .npz file")
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES))
    args = parser.parse_args()
    for mode in args.only:
        for make in CASES[mode]:
            folder = args.scripts / mode / make.__name__.removeprefix("long_").replace("_", "-")
            if not (folder / "case.json").exists():
                print(folder, flush=True)
                shutil.rmtree(folder, ignore_errors=True)
                (folder / "project").mkdir(parents=True)
                torch.manual_seed(0)
                case = make(Project(folder / "project", args)) | {"is_long": mode == "long"}
                write(folder / "case.json", json.dumps(case, indent=1))


if __name__ == "__main__":
    main()
