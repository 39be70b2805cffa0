"""The held-out loss of six unedited public scripts under `auto`, beside plain DDP.

    python benchmarks/choosing/public_scripts.py --sources CLONES --text tinyshakespeare.txt \\
        --cifar cifar10.npz --fashion FOLDER

Each script runs under torchrun on two hosts, with three seeds. DDP has a fast link. On `auto`'s
link, which has no added latency, an exchange of all trained weights in 32 bits lasts 20 of DDP's
steps. `auto` is told nothing, and times its steps by the clock, so run it on an idle machine.
The loss is the last held-out loss that the script itself reports. All settings were fixed with DDP.

Target: `auto`'s mean loss is at most 2 % above DDP's mean, or no higher than DDP's highest.

CLONES holds these repositories from GitHub, each in a folder of its name:

    huggingface/transformers, commit d6a6c82680, in examples/pytorch/
      clm          language-modeling/run_clm_no_trainer.py: own loop with Accelerate, Llama, AdamW
      images       image-classification/run_image_classification.py: Trainer, ResNet, SGD
      mae          image-pretraining/run_mae.py: Trainer, masked autoencoder, AdamW
    huggingface/evaluate, tag v0.4.6
                   metrics/accuracy/accuracy.py, which `images` would download
    Lightning-AI/pytorch-lightning, tag 2.6.5, in examples/
      fabric       fabric/image_classifier/train_fabric.py: own loop with Fabric, CNN, Adadelta
      autoencoder  pytorch/basics/autoencoder.py: Lightning's Trainer, Adam at a constant rate

`sft` is trl/scripts/sft.py of the installed TRL (1.20.0), which `trl sft` starts. It trains LoRA on
a Llama that is first pretrained here on Python's manual. Lightning's two scripts find Fashion-MNIST
in the place of MNIST. `clm` reads `DistributedType.TPU`, which Accelerate has renamed, so in both
ways it is started by a few lines that restore that name.

Needs root, iproute2, and the packages evaluate and jsonargparse[signatures]. The hosts have no
route out. All runs take about 27 minutes of processor time. Runs in --out are not made again, and
`--ways` without a value only prints the table.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import functools
import gzip
import hashlib
import json
import math
import os
import re
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from pydoc_data.topics import topics
from statistics import fmean, median
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._stored_rows import Row, StoredRows
from common.netns import Lab, why_not

HERE = Path(__file__).resolve().parent
EXCHANGE_STEPS = 20
TOLERANCE = 0.02
FAST = "10gbit"
DEADLINE = 900.0
"""Seconds for one run."""
CONTEXT = 64
LLAMA = {
    "num_hidden_layers": 2,
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_attention_heads": 4,
    "vocab_size": 128,
    "bos_token_id": 0,
    "eos_token_id": 0,
}
ENVIRONMENT = {
    "HF_HUB_OFFLINE": "1",
    "HF_DATASETS_OFFLINE": "1",
    "HF_EVALUATE_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "RES_OPTIONS": "attempts:0",
    "OMP_NUM_THREADS": "1",
    "TOKENIZERS_PARALLELISM": "false",
    "CUDA_VISIBLE_DEVICES": "",
    "GLOO_SOCKET_IFNAME": "e0",
    "ACCELERATE_USE_CPU": "true",
    # What `fabric run` would set.
    "LT_CLI_USED": "1",
    "LT_ACCELERATOR": "cpu",
    "LT_STRATEGY": "ddp",
    "LT_DEVICES": "1",
    "LT_NUM_NODES": "2",
}


class Script(NamedTuple):
    """A public script and its settings.

    Args:
        program: a file in --sources, or `-m MODULE`.
        data: the option that names its data.
        prepare: writes its data and its model into a folder.
        flags: its arguments, in which {seed} and {steps} are filled in.
        steps: optimizer steps on each host.
        loss: a pattern for the text before the held-out loss in the first host's output.
        preamble: code that must run before the script, in its process.
    """

    program: str
    data: str
    prepare: Callable[[argparse.Namespace, Path], None]
    flags: str
    steps: int
    loss: str
    preamble: str = ""


class RunError(Exception):
    """A run has given no loss."""


def write_text(text: Path, folder: Path, length: int, num_train: int | None = None) -> None:
    """A tokenizer for ASCII, and the text in pieces. The last tenth is held out."""
    from tokenizers import Tokenizer, models
    from transformers import PreTrainedTokenizerFast

    letters = Tokenizer(models.BPE({chr(code): code for code in range(128)}, []))
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=letters, eos_token="\0", pad_token="\1")
    tokenizer.save_pretrained(folder / "model")
    book = text.read_text()
    rows = [json.dumps({"text": book[i : i + length]}) for i in range(0, len(book), length)]
    cut = len(rows) * 9 // 10
    (folder / "data" / "train.json").write_text("\n".join(rows[:cut][:num_train]))
    (folder / "data" / "test.json").write_text("\n".join(rows[cut:]))


def prepare_clm(options: argparse.Namespace, folder: Path) -> None:
    from transformers import LlamaConfig

    write_text(options.text, folder, 16 * CONTEXT)
    LlamaConfig(**LLAMA).save_pretrained(folder / "model")


def prepare_sft(options: argparse.Namespace, folder: Path) -> None:
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    write_text(options.text, folder, CONTEXT - 1, num_train=4000)
    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(**LLAMA))
    manual = "\n".join(topics[name] for name in sorted(topics)).encode("ascii", "ignore")
    windows = torch.tensor(list(manual)).unfold(0, CONTEXT, 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    for starts in torch.randint(len(windows), (20 if options.quick else 500, 8)):
        optimizer.zero_grad()
        model(windows[starts], labels=windows[starts]).loss.backward()
        optimizer.step()
    model.save_pretrained(folder / "model")


def write_images(cifar: Path, folder: Path) -> None:
    import datasets
    import numpy as np

    arrays = dict(np.load(cifar))
    features = datasets.Features(image=datasets.Image(), label=datasets.ClassLabel(num_classes=10))
    for split, name, count in (("train", "train", 10_000), ("test", "validation", 4000)):
        jpeg, offset, label = (arrays[f"{split}_{key}"] for key in ("jpeg", "offset", "label"))
        taken = np.random.default_rng(0).permutation(len(label))[:count]
        images = [{"bytes": jpeg[offset[i] : offset[i + 1]].tobytes()} for i in taken]
        table = datasets.Dataset.from_dict({"image": images, "label": label[taken]}, features)
        table.to_parquet(folder / "data" / f"{name}.parquet")


def prepare_images(options: argparse.Namespace, folder: Path) -> None:
    import transformers

    write_images(options.cifar, folder)
    transformers.set_seed(0)
    shape = {"embedding_size": 16, "hidden_sizes": [16, 48], "depths": [1, 1]}
    config = transformers.ResNetConfig(**shape, layer_type="basic", num_labels=10)
    transformers.ResNetForImageClassification(config).save_pretrained(folder / "model")
    processor = transformers.ConvNextImageProcessor(size={"shortest_edge": 32})
    processor.save_pretrained(folder / "model")
    shutil.copytree(options.sources / "evaluate/metrics/accuracy", folder / "accuracy")


def prepare_mae(options: argparse.Namespace, folder: Path) -> None:
    import transformers

    write_images(options.cifar, folder)
    transformers.set_seed(0)
    names = "num_hidden_layers", "hidden_size", "intermediate_size", "num_attention_heads"
    shape = {part + name: LLAMA[name] for part in ("", "decoder_") for name in names}
    config = transformers.ViTMAEConfig(**shape, image_size=32, patch_size=8)
    transformers.ViTMAEForPreTraining(config).save_pretrained(folder / "model")
    transformers.ViTImageProcessor(size=32).save_pretrained(folder / "model")


def write_mnist(source: Path, root: Path, num_train: int, num_test: int) -> None:
    """The first images of each split, where torchvision looks before it would download MNIST."""
    raw = root / "MNIST" / "raw"
    raw.mkdir(parents=True)
    for split, count in (("train", num_train), ("t10k", num_test)):
        for kind, header, size in (("images-idx3", 16, 28 * 28), ("labels-idx1", 8, 1)):
            name = f"{split}-{kind}-ubyte"
            with gzip.open(source / f"{name}.gz") as file:
                content = file.read(header + count * size)
            (raw / name).write_bytes(content[:4] + count.to_bytes(4, "big") + content[8:])


def prepare_fabric(options: argparse.Namespace, folder: Path) -> None:
    # The script has no flag for its steps: they follow from the number of images.
    counts = (320, 320) if options.quick else (4800, 4000)
    write_mnist(options.fashion, folder / "pytorch-lightning/Datasets", *counts)


def prepare_autoencoder(options: argparse.Namespace, folder: Path) -> None:
    write_mnist(options.fashion, folder / "pytorch-lightning/examples/Datasets", 60_000, 10_000)
    write_mnist(options.fashion, folder / "data", 1, 1)  # Lightning tries a download there first


TRAINER = (
    "--model_name_or_path model --dataset_name data --output_dir out --use_cpu --report_to none "
    "--disable_tqdm true --seed {seed} --max_steps {steps} --warmup_steps 20 --logging_steps 50 "
    "--per_device_eval_batch_size 64"
)
SCRIPTS = {
    "clm": Script(
        "transformers/examples/pytorch/language-modeling/run_clm_no_trainer.py",
        "text",
        prepare_clm,
        "--config_name model --tokenizer_name model --train_file data/train.json --output_dir out "
        f"--validation_file data/test.json --block_size {CONTEXT} --learning_rate 3e-3 "
        "--num_warmup_steps 40 --per_device_eval_batch_size 64 "
        "--seed {seed} --max_train_steps {steps}",
        300,
        r"eval_loss: ",
        "from accelerate import DistributedType\nDistributedType.TPU = DistributedType.XLA",
    ),
    "images": Script(
        "transformers/examples/pytorch/image-classification/run_image_classification.py",
        "cifar",
        prepare_images,
        f"{TRAINER} --do_train --do_eval --remove_unused_columns false --optim sgd "
        "--optim_args momentum=0.9 --learning_rate 0.1 --per_device_train_batch_size 16 "
        "--average_tokens_across_devices false",  # or else the Trainer doubles a ResNet's loss
        300,
        r"eval_loss += +",
    ),
    "mae": Script(
        "transformers/examples/pytorch/image-pretraining/run_mae.py",
        "cifar",
        prepare_mae,
        f"{TRAINER} --do_train --do_eval --remove_unused_columns false --label_names pixel_values "
        "--base_learning_rate 0.016 --per_device_train_batch_size 16 --norm_pix_loss false "
        "--average_tokens_across_devices false",
        300,
        r"eval_loss += +",
    ),
    "sft": Script(
        "-m trl.scripts.sft",
        "text",
        prepare_sft,
        f"{TRAINER} --use_peft --lora_target_modules all-linear --learning_rate 3e-3 --bf16 false "
        "--gradient_checkpointing false --per_device_train_batch_size 4 "
        "--eval_strategy steps --eval_steps {steps}",
        300,
        r"'eval_loss': '?",
    ),
    "fabric": Script(
        "pytorch-lightning/examples/fabric/image_classifier/train_fabric.py",
        "fashion",
        prepare_fabric,
        "--seed {seed} --epochs 2 --batch-size 16 --gamma 0.2",
        300,
        r"Test set: Average loss: ",
    ),
    "autoencoder": Script(
        "pytorch-lightning/examples/pytorch/basics/autoencoder.py",
        "fashion",
        prepare_autoencoder,
        "--seed_everything {seed} --trainer.max_steps {steps} --trainer.strategy ddp "
        "--trainer.num_nodes 2 --trainer.devices 1 --trainer.default_root_dir out "
        "--trainer.enable_progress_bar false --trainer.limit_predict_batches 1 "
        "--trainer.limit_val_batches 4 --data.batch_size 64 "
        "--model.learning_rate 1e-3",  # DDP can get stuck at 3e-3, and at the default of 1e-2
        430,
        r"test_loss_epoch\W+",
    ),
}


@functools.cache
def digest(path: Path) -> str:
    """Identifies a file, or the compressed files of a folder."""
    files = sorted(path.glob("*.gz")) if path.is_dir() else [path]
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()[:12]


def inputs_of(options: argparse.Namespace, name: str) -> Row:
    script = SCRIPTS[name]
    is_file = script.program.endswith(".py")
    program = digest(options.sources / script.program) if is_file else script.program.split()[1]
    data, steps = digest(getattr(options, script.data)), 20 if options.quick else script.steps
    return {"script": name, "program": program, "data": data, "steps": steps}


def folder_of(options: argparse.Namespace, name: str) -> Path:
    """The folder in which both hosts run a script. It is prepared once."""
    script = SCRIPTS[name]
    folder = options.work.resolve() / "-".join(map(str, inputs_of(options, name).values()))
    if not (folder / "ready").exists():
        shutil.rmtree(folder, ignore_errors=True)
        (folder / "data").mkdir(parents=True)
        if script.program.endswith(".py"):  # a copy, since some look for data beside themselves
            (folder / script.program).parent.mkdir(parents=True)
            shutil.copy(options.sources / script.program, folder / script.program)
        script.prepare(options, folder)
        (folder / "ready").touch()
    return folder


def torchrun(words: Sequence[str], link: str, folder: Path, logs: Sequence[Path]) -> None:
    """Run a program to its end on two new hosts."""
    with Lab(2, link) as lab:
        lab.known = "\n".join(f"{lab.address(host)} host{host}" for host in (0, 1))
        launcher = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2"]
        launcher += ["--nproc-per-node=1", f"--master-addr={lab.address(0)}"]
        hosts: list[subprocess.Popen[Any]] = []
        try:
            for rank, log in enumerate(logs):
                env = os.environ | {"HF_HOME": str(folder / f"cache{rank}")}
                env["THINWIRE_VERBOSE"] = "1"  # the table names the settings that `auto` chose
                command = [*launcher, f"--node-rank={rank}", *words]
                with log.open("w") as output:
                    streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
                    hosts.append(lab.start_on(rank, command, cwd=folder, env=env, **streams))
            until = time.monotonic() + DEADLINE
            while (codes := [host.poll() for host in hosts]) != [0, 0]:
                if any(codes) or time.monotonic() > until:
                    raise RunError(f"it has failed or hangs, with exit codes {codes}: {logs[0]}")
                time.sleep(0.2)
        finally:
            for host in hosts:  # a killed torchrun would leave its rank behind
                host.terminate()
            for host in hosts:
                host.wait()


def cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def train(options: argparse.Namespace, settings: Row) -> Row:
    name, way, seed = settings["script"], settings["way"], settings["seed"]
    script, folder, before = SCRIPTS[name], folder_of(options, name), cpu_seconds()
    shutil.rmtree(folder / "out", ignore_errors=True)
    (folder / "out").mkdir()
    auto = ["-m", "thinwire", "run", "--method", "auto"]
    words = auto if way == "auto" else [str(HERE / "_public_host.py")]
    program = script.program
    if script.preamble:
        start = f"import runpy\nrunpy.run_path({program!r}, run_name='__main__')"
        program = "start.py"
        (folder / program).write_text(f"{script.preamble}\n{start}\n")
    words += [*program.split(), *settings["flags"].split()]
    logs = [folder / f"{way}-seed{seed}-host{rank}.log" for rank in (0, 1)]
    torchrun(words, settings["link"], folder, logs)
    output = logs[0].read_text()
    if not (losses := re.findall(script.loss + r"(nan|inf|\d[\d.e+-]*)", output)):
        raise RunError(f"it has reported no held-out loss: {logs[0]}")
    result = {"loss": float(losses[-1]), "cpu": round(cpu_seconds() - before, 1)}
    if way == "auto":
        lines = re.findall(r"thinwire: (.*(?:\bauto\b|drift).*)", output)
        without_paths = (re.sub(r"(?<![\w.])/\S+/", "", line) for line in lines)
        return result | {"messages": list(dict.fromkeys(without_paths))}
    first, second = (json.loads((folder / f"out/rank{rank}.json").read_text()) for rank in (0, 1))
    if first.pop("checksum") != second["checksum"]:
        raise RunError(f"DDP's ranks have ended with different weights: {logs[0]}")
    return result | first


def results_of(options: argparse.Namespace, name: str, way: str, link: str) -> list[Row]:
    """The finished runs of a script. Missing ones are made if --ways names their way."""
    rows, results = StoredRows(options.out), []
    common = inputs_of(options, name) | {"way": way, "link": link}
    common |= {"label": options.label} if way == "auto" else {}
    for seed in range(1, options.seeds + 1):
        flags = SCRIPTS[name].flags.format(seed=seed, steps=common["steps"])
        settings = common | {"seed": seed, "flags": flags}
        if way in options.ways or rows.find(settings):
            try:
                results.append(rows.get(settings, functools.partial(train, options, settings)))
            except RunError as error:
                print(f"{name}, {way}, seed {seed}: {error}", file=sys.stderr)
                break
    return results


def slow_link(ddp: Sequence[Row]) -> str:
    """In an all-reduce between two hosts, each sends as many bytes as the weights have."""
    seconds = EXCHANGE_STEPS * median(run["step"] for run in ddp)
    return f"{32 * ddp[0]['num_params'] / seconds / 1e3:.0f}kbit"


def losses_cell(runs: Sequence[Row]) -> str:
    losses = [run["loss"] for run in runs]
    return f"{fmean(losses):#.4g} ({min(losses):#.4g} to {max(losses):#.4g})" if runs else ""


def messages_cell(runs: Sequence[Row], pattern: str) -> str:
    """What the runs have said, in order. Seeds that have said the same are shown once."""
    matches = (re.findall(pattern, "\n".join(run["messages"])) for run in runs)
    return "; ".join(dict.fromkeys(" → ".join(each) or "see --out" for each in matches))


def verdict_cells(ddp: Sequence[Row], auto: Sequence[Row]) -> list[str]:
    loss, reference = fmean(run["loss"] for run in auto), [run["loss"] for run in ddp]
    above = loss / fmean(reference) - 1
    if not math.isfinite(above):
        return ["", "MISSED: diverged"]
    otherwise = "met: in DDP's range" if loss <= max(reference) else "MISSED"
    return [f"{100 * above:+.1f} %", "met" if above <= TOLERANCE else otherwise]


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n")[0])
    add = parser.add_argument
    add("--sources", type=Path, required=True, help="the folder with the clones")
    add("--text", type=Path, help="a text in ASCII, such as Tiny Shakespeare")
    add("--cifar", type=Path, help="CIFAR-10 as thinwire.tasks.data.read_cifar_npz describes it")
    add("--fashion", type=Path, help="the folder with Fashion-MNIST's four .gz files")
    add("--scripts", nargs="+", choices=SCRIPTS, default=list(SCRIPTS))
    add("--ways", nargs="*", choices=["ddp", "auto"], default=["ddp", "auto"])
    add("--seeds", type=int, choices=[1, 2, 3], default=3, help="how many")
    add("--label", default="", help="tells runs of different versions of auto apart")
    add("--out", type=Path, default=HERE.parent / "results" / "public_scripts.jsonl")
    add("--work", type=Path, help="keeps prepared data and logs; by default a new temporary folder")
    add("--quick", action="store_true", help="only try whether auto gets through 20 steps")
    options = parser.parse_args()
    for name in options.scripts:
        if getattr(options, SCRIPTS[name].data) is None:
            parser.error(f"{name} needs --{SCRIPTS[name].data}")
        try:
            inputs_of(options, name)
        except OSError as error:
            parser.error(f"{name} needs {error.filename}: {error.strerror}")
    if options.ways and (reason := why_not()):
        parser.error(reason)
    options.work = options.work or Path(tempfile.gettempdir(), f"public-scripts-{os.getpid()}")
    return options


def try_auto(options: argparse.Namespace, name: str) -> bool:
    """A short run on the link of the full ones. Its loss is neither shown nor stored."""
    stored = argparse.Namespace(**vars(options) | {"quick": False, "ways": []})
    ddp, inputs = results_of(stored, name, "ddp", FAST), inputs_of(options, name)
    flags = SCRIPTS[name].flags.format(seed=0, steps=inputs["steps"])
    link = slow_link(ddp) if ddp else "10mbit"
    try:
        result = train(options, inputs | {"way": "auto", "seed": 0, "flags": flags, "link": link})
    except RunError as error:
        print(f"{name}: {error}", file=sys.stderr)
        return False
    print(f"{name}:", *result["messages"], flush=True)
    return True


def main() -> int:
    """Returns 1 if a run that was asked for is missing."""
    options, complete = parse(), True
    os.environ.update(ENVIRONMENT)
    if options.quick:
        passed = [try_auto(options, name) for name in options.scripts]
        return int(not all(passed))
    print("| script | link | DDP's loss | auto's loss | above DDP | verdict | chose | waits |")
    print("|---" * 8 + "|")
    for name in options.scripts:
        ddp = results_of(options, name, "ddp", FAST)
        link = slow_link(ddp) if len(ddp) == options.seeds else ""
        auto = results_of(options, name, "auto", link) if link else []
        runs = {"ddp": ddp, "auto": auto}
        complete &= all(len(runs[way]) == options.seeds for way in options.ways)
        missing = ["", f"{'auto' if link else 'DDP'}'s runs are missing"]
        cells = [name, link, losses_cell(ddp), losses_cell(auto)]
        cells += verdict_cells(ddp, auto) if len(auto) == options.seeds else missing
        cells.append(messages_cell(auto, r"auto (?:chose|changes to) --method (\S*\w)"))
        cells.append(messages_cell(auto, "waits for its own round"))
        print("|", " | ".join(cells), "|", flush=True)
    return int(not complete)


if __name__ == "__main__":
    sys.exit(main())
