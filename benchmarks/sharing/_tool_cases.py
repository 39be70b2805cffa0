"""The models, data and commands of tools.py. The tool's own Python runs this file:

    python _tool_cases.py NAME TOOLS

It fills TOOLS/cases/NAME in the layout of public.py. Models are random and images are drawn, so
nothing is downloaded. A model that each host would get from a hub goes to TOOLS/models.
"""

from __future__ import annotations

import json
import random
import shutil
import string
import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

Case = dict[str, Any]
"""The content of case.json."""

EXACT = {"parts": "--bits 32"}
DELAYED = {"parts": "--bits 32 --delay", "time": "--delay"}
"""The options of `share` for each mode."""

COLOURS = {"red": (220, 40, 40), "green": (40, 180, 60), "blue": (50, 80, 230)}
SHAPES = ("rectangle", "ellipse")


def drawings(count: int, size: int) -> Iterator[tuple[Any, str, list[str]]]:
    """Images of one to four shapes, each with its caption and its lines of YOLO's labels."""
    from PIL import Image, ImageDraw

    for _ in range(count):
        image = Image.new("RGB", (size, size), (random.randrange(80),) * 3)
        names = []
        boxes = []
        for _ in range(random.randint(1, 4)):
            shape = random.choice(SHAPES)
            colour = random.choice(list(COLOURS))
            x, y = (random.uniform(0.25, 0.75) for _ in range(2))
            width, height = (random.uniform(0.15, 0.45) for _ in range(2))
            corners = (x - width / 2, y - height / 2, x + width / 2, y + height / 2)
            getattr(ImageDraw.Draw(image), shape)([size * c for c in corners], COLOURS[colour])
            names.append(f"a {colour} {shape}")
            boxes.append(f"{SHAPES.index(shape)} {x:.4f} {y:.4f} {width:.4f} {height:.4f}")
        yield image, " and ".join(names), boxes


def write(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text, "utf-8")


def write_captioned(folder: Path, count: int, size: int) -> None:
    for number, (image, caption, _) in enumerate(drawings(count, size)):
        write(folder / f"{number}.txt", caption)
        image.save(folder / f"{number}.png")


def ultralytics(project: Path, tools: Path) -> Case:
    for split, count in (("train", 128), ("val", 8), ("more", 640), ("more-val", 64)):
        (project / "data/images" / split).mkdir(parents=True)
        for number, (image, _, boxes) in enumerate(drawings(count, 128)):
            image.save(project / f"data/images/{split}/{number}.jpg")
            write(project / f"data/labels/{split}/{number}.txt", "\n".join(boxes))
    names = ", ".join(SHAPES)
    for file, train, val in (("data.yaml", "train", "val"), ("more.yaml", "more", "more-val")):
        folders = f"train: data/images/{train}\nval: data/images/{val}"
        write(project / file, f"{folders}\nnames: [{names}]")
    settings = project.parent / "home/.config/Ultralytics"
    settings.mkdir(parents=True)
    font = Path(import_module("matplotlib").get_data_path(), "fonts/ttf/DejaVuSans.ttf")
    shutil.copy(font, settings / "Arial.ttf")  # or it tries to download one
    return {
        "command": "yolo detect train model=yolo11n.yaml data=data.yaml imgsz=128 epochs=5",
        "timed": "yolo detect train model=yolo11n.yaml data=more.yaml imgsz=128 epochs={length}",
        "length": 29,
        "is_long": True,
        "last_loss": r"\d+/\d+ +0G +([\d.]+)",  # the epoch's mean box loss
        "share": EXACT,
        "env": {"YOLO_OFFLINE": "true", "YOLO_AUTOINSTALL": "false"},
    }


def litgpt(project: Path, tools: Path) -> Case:
    """A Llama with a token for each byte, and rows of about 200 tokens."""
    import torch

    tool = import_module("litgpt")
    tokenizers = import_module("tokenizers")
    config = tool.Config(
        name="small-llama",
        block_size=512,
        padded_vocab_size=2048,
        n_layer=6,
        n_head=4,
        n_embd=256,
        rotary_percentage=1.0,
        parallel_residual=False,
        bias=False,
        norm_class_name="RMSNorm",
        mlp_class_name="LLaMAMLP",
        intermediate_size=688,
    )
    folder = project / "checkpoints/small-llama"
    settings = {"eos_token": "</s>", "tokenizer_class": "PreTrainedTokenizerFast"}
    write(folder / "tokenizer_config.json", json.dumps(settings))
    letters = ["</s>", *sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())]
    tokens = {letter: number for number, letter in enumerate(letters)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(tokens, []))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel()
    tokenizer.save(str(folder / "tokenizer.json"))
    import_module("litgpt.utils").save_config(config, folder)
    torch.save(tool.GPT(config).state_dict(), folder / "lit_model.pth")
    rows = [{"instruction": "Name the shapes.", "output": text} for _, text, _ in drawings(340, 8)]
    write(project / "data.json", json.dumps(rows))
    return {
        "command": "litgpt finetune_lora checkpoints/small-llama --data JSON "
        "--data.json_path data.json --data.val_split_fraction 0.01 --precision 32-true "
        "--train.max_steps 8",
        "longer": "--train.max_steps {length}",
        "length": 48,
        "share": EXACT,
    }


def stable_diffusion(folder: Path, text_width: int, **unet: Any) -> None:
    """Stable Diffusion 1 with a small text encoder and VAE. `unet` changes the U-Net's settings."""
    if (folder / "model_index.json").exists():
        return
    diffusers = import_module("diffusers")
    transformers = import_module("transformers")
    letters = string.ascii_lowercase
    tokens = [*letters, *(f"{letter}</w>" for letter in letters)]
    tokens += ["<|startoftext|>", "<|endoftext|>"]
    words = folder / "tokenizer"
    write(words / "vocab.json", json.dumps({token: i for i, token in enumerate(tokens)}))
    write(words / "merges.txt", "#version: 0.2\n")
    text = transformers.CLIPTextConfig(
        vocab_size=len(tokens),
        hidden_size=text_width,
        intermediate_size=text_width,
        num_hidden_layers=2,
        bos_token_id=len(tokens) - 2,
        eos_token_id=len(tokens) - 1,
    )
    diffusers.StableDiffusionPipeline(
        unet=diffusers.UNet2DConditionModel(sample_size=64, cross_attention_dim=text_width, **unet),
        vae=diffusers.AutoencoderKL(
            block_out_channels=(8,) * 4,
            norm_num_groups=4,
            down_block_types=("DownEncoderBlock2D",) * 4,
            up_block_types=("UpDecoderBlock2D",) * 4,
        ),
        text_encoder=transformers.CLIPTextModel(text),
        tokenizer=transformers.CLIPTokenizer.from_pretrained(words, model_max_length=77),
        scheduler=diffusers.DDIMScheduler(steps_offset=1, clip_sample=False),
        safety_checker=None,
        feature_extractor=None,
        requires_safety_checker=False,
    ).save_pretrained(folder)


def kohya_text_encoder(project: Path, tools: Path) -> Case:
    """kohya's U-Net has one size, so this model has 860M weights and takes 3.4 GB."""
    model = tools / "models/stable-diffusion"
    stable_diffusion(model, text_width=768)
    shutil.copytree(tools / "sources/sd-scripts", project, dirs_exist_ok=True)
    shutil.copytree(model / "tokenizer", project / "tokenizers/openai_clip-vit-large-patch14")
    write_captioned(project / "images/5_shapes", 8, 64)
    return {
        "command": f"accelerate launch train_network.py --pretrained_model_name_or_path {model} "
        "--tokenizer_cache_dir tokenizers --train_data_dir images --caption_extension .txt "
        "--resolution 64 --network_module networks.lora --learning_rate 1e-4 --seed 1 "
        "--output_dir output --max_train_steps 16",
        "longer": "--max_train_steps {length}",
        "length": 150,
    }


def kohya(project: Path, tools: Path) -> Case:
    case = kohya_text_encoder(project, tools)
    return case | {
        "command": f"{case['command']} --network_train_unet_only",
        "length": 320,
        "share": DELAYED,
        "is_long": True,
        "limit_length": 14,
        "last_loss": r"avr_loss=([\d.]+)",  # the mean over an epoch's steps
    }


def ai_toolkit(project: Path, tools: Path) -> Case:
    """The training settings of its FLUX example, on a U-Net with a fifth of the width."""
    model = tools / "models/narrow-diffusion"
    stable_diffusion(model, text_width=128, block_out_channels=(64, 128, 256, 256))
    shutil.copytree(tools / "sources/ai-toolkit", project, dirs_exist_ok=True)
    write_captioned(project / "images", 8, 128)
    process: dict[str, Any] = {
        "type": "sd_trainer",
        "training_folder": "output",
        "device": "cpu",
        "network": {"type": "lora", "linear": 16, "linear_alpha": 16},
        "datasets": [
            {
                "folder_path": "images",
                "caption_ext": "txt",
                "caption_dropout_rate": 0.05,
                "cache_latents_to_disk": True,
                "resolution": [128],
            }
        ],
        "train": {
            "batch_size": 1,
            "train_text_encoder": False,
            "gradient_checkpointing": True,
            "noise_scheduler": "ddpm",
            "optimizer": "adamw8bit",
            "lr": 0.0001,
            "ema_config": {"use_ema": True, "ema_decay": 0.99},
            "dtype": "fp32",
        },
        "sample": {
            "sampler": "ddpm",
            "width": 128,
            "height": 128,
            "prompts": ["a red ellipse"],
            "neg": "",
            "sample_steps": 2,
            "sample_every": 8,
        },
        "model": {"name_or_path": str(model), "dtype": "fp32"},
    }
    for name, steps in (("short", 20), ("long", "{length}")):
        process["train"]["steps"] = steps
        # It merges its LoRA into the frozen weights for each sample. The stored times are without.
        process["train"]["disable_sampling"] = name == "long"
        job = {"job": "extension", "config": {"name": "shapes", "process": [process]}}
        text = json.dumps(job, indent=1).replace('"{length}"', "{length}")  # it becomes a number
        write(project / f"config/{name}.json", text)
    return {
        "command": "run.py config/short.json",
        "timed": "run.py config/long.json",
        "length": 300,
        "length_in": "config/long.json",
        "share": DELAYED,
    }


def mask_rcnn_96(project: Path, tools: Path) -> Case:
    """torchvision's package has the model but no command, so the loop is ours."""
    shutil.copy(Path(__file__).with_name("_mask_rcnn_script.py"), project / "train.py")
    return {
        "command": "train.py --steps 14",
        "longer": "--steps {length} --warm-up",
        "length": 110,
        "share": DELAYED,
    }


def mask_rcnn(project: Path, tools: Path) -> Case:
    """Timed on images of 224 pixels. torchvision's default is 800."""
    timed = "train.py --steps {length} --warm-up --size 224"
    return mask_rcnn_96(project, tools) | {"timed": timed, "length": 60}


def geometric(project: Path, tools: Path) -> Case:
    """Its example of GIN."""
    script = "examples/mutag_gin.py"
    write(project / script, (tools / "sources/pytorch_geometric" / script).read_text("utf-8"))
    _write_rings(project / "data/TU", "RINGS", 1280)
    _write_rings(project / "data/TU", "MORE_RINGS", 5120)
    return {
        "command": f"{script} --dataset RINGS --hidden_channels 256 --epochs 3",
        "longer": "--dataset MORE_RINGS --epochs {length}",
        "length": 3,
        "share": DELAYED,
    }


def _write_rings(folder: Path, name: str, count: int) -> None:
    """Rings with random chords, in the format of the TU collection."""
    tables: dict[str, list[Any]] = {
        table: [] for table in ("A", "graph_indicator", "graph_labels", "node_labels")
    }
    for graph in range(1, count + 1):
        first = len(tables["node_labels"]) + 1
        nodes = range(first, first + random.randint(20, 60))
        label = random.randrange(2)
        chords = [random.sample(nodes, 2) for _ in range(4 + 4 * label)]
        for a, b in [*zip(nodes, [*nodes[1:], first], strict=True), *chords]:
            tables["A"] += [f"{a}, {b}", f"{b}, {a}"]
        tables["graph_labels"].append(label)
        tables["graph_indicator"] += [graph] * len(nodes)
        tables["node_labels"] += random.choices(range(7), k=len(nodes))
    for table, lines in tables.items():
        write(folder / f"{name}/raw/{name}_{table}.txt", "\n".join(map(str, lines)) + "\n")


def open_clip(project: Path, tools: Path) -> Case:
    write_captioned(project / "images", 512, 64)
    captions = sorted((project / "images").glob("*.txt"))
    rows = [f"images/{file.stem}.png\t{file.read_text('utf-8')}\n" for file in captions]
    write(project / "train.csv", "".join(["filepath\ttitle\n", *rows]))
    model = {
        "embed_dim": 64,
        "vision_cfg": {"image_size": 64, "layers": 4, "width": 192, "patch_size": 8},
        "text_cfg": {"context_length": 24, "width": 64, "heads": 2, "layers": 4},
    }
    write(project / "small/open_clip_config.json", json.dumps({"model_cfg": model}))
    return {
        "command": "-m open_clip_train.main --model local-dir:small --train-data train.csv "
        "--name run --device cpu --precision fp32 --epochs 2",
        "longer": "--epochs {length}",
        "length": 12,
        "share": DELAYED,
    }


CASES: dict[str, tuple[str, Callable[[Path, Path], Case]]] = {
    "ultralytics": ("ultralytics", ultralytics),
    "litgpt": ("litgpt", litgpt),
    "kohya": ("sd-scripts", kohya),
    "kohya-text-encoder": ("sd-scripts", kohya_text_encoder),
    "ai-toolkit": ("ai-toolkit", ai_toolkit),
    "mask-rcnn": ("torchvision", mask_rcnn),
    "mask-rcnn-96": ("torchvision", mask_rcnn_96),
    "geometric": ("pytorch_geometric", geometric),
    "open-clip": ("open_clip", open_clip),
}
"""Each case's tool, and the function that fills its working folder."""


def main() -> None:
    import torch

    name = sys.argv[1]
    tools = Path(sys.argv[2])
    folder = tools / "cases" / name
    shutil.rmtree(folder, ignore_errors=True)
    (folder / "project").mkdir(parents=True)
    random.seed(0)
    torch.manual_seed(0)
    case = {"is_long": False} | CASES[name][1](folder / "project", tools)
    write(folder / "case.json", json.dumps(case | {"python": sys.executable}, indent=1))


if __name__ == "__main__":
    main()
