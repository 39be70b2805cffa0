"""The metrics of the programs' shipped files on held-out data, for _shim_scoring.py.

Each function has its program's name, and gets one file.
"""

from __future__ import annotations

import importlib
import json
from pathlib import Path
from typing import Any

import numpy as np
import torch
from _shim_models import Autoencoder, Classifier, Segmenter, points
from PIL import Image
from torch import nn

DATA = Path("data")
IMAGENET = ((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))
CENTRED = ((0.5,) * 3, (0.5,) * 3)
TINY = (Classifier.default_cfg["mean"], Classifier.default_cfg["std"])
CONTEXT = 8

Statistics = tuple[tuple[float, ...], tuple[float, ...]]


def _loaded(model: Any, file: str, key: str, prefix: str = "") -> Any:
    """The model with the weights under a checkpoint's key. A missing weight is an error."""
    weights = torch.load(file, map_location="cpu", weights_only=False)[key]
    names = [name for name in weights if name.startswith(prefix)]
    model.load_state_dict({name.removeprefix(prefix): weights[name] for name in names})
    return model.eval()


def _images(files: list[Path], statistics: Statistics) -> torch.Tensor:
    pixels = torch.from_numpy(np.stack([np.array(Image.open(file)) for file in files])) / 255
    mean, deviation = map(torch.tensor, statistics)
    return ((pixels - mean) / deviation).permute(0, 3, 1, 2).contiguous()


def _photos(statistics: Statistics) -> tuple[torch.Tensor, torch.Tensor]:
    files = sorted(DATA.glob("val/*/*.jpg"))
    labels = [int(file.parent.name.removeprefix("class")) for file in files]
    return _images(files, statistics), torch.tensor(labels)


def _top_1(model: Any, images: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    return 100 * (model(images).argmax(1) == labels).float().mean()


def _text_loss(model: Any, tokens: list[int]) -> torch.Tensor:
    windows = torch.tensor(tokens).unfold(0, CONTEXT + 1, CONTEXT)
    return model(windows[:, :-1].contiguous(), windows[:, 1:].contiguous())[1]


def imagenet(file: str) -> torch.Tensor:
    return _top_1(_loaded(Classifier(), file, "state_dict", "module."), *_photos(IMAGENET))


def mingpt(file: str) -> torch.Tensor:
    module = importlib.import_module("model")
    alphabet = sorted(set((DATA / "input.txt").read_text("utf-8")))
    shape = {"n_layer": 1, "n_head": 2, "n_embd": 16}
    config = module.GPTConfig(vocab_size=len(alphabet), block_size=CONTEXT, **shape)
    text = (DATA / "held_out.txt").read_text("utf-8")
    tokens = [alphabet.index(character) for character in text if character in alphabet]
    return _text_loss(_loaded(module.GPT(config), file, "model_state"), tokens)


def multinode(file: str) -> torch.Tensor:
    vectors, labels = points(0, is_held_out=True)[:]
    model = _loaded(nn.Linear(20, 10), file, "MODEL_STATE")
    return nn.functional.cross_entropy(model(vectors), labels)


def classification(file: str) -> torch.Tensor:
    return _top_1(_loaded(Classifier(10), file, "model_ema", "module."), *_photos(IMAGENET))


def segmentation(file: str) -> torch.Tensor:
    root = DATA / "VOCdevkit/VOC2012"
    files = sorted(root.glob("JPEGImages/val*.jpg"))
    masks = [np.array(Image.open(root / f"SegmentationClass/{x.stem}.png")) for x in files]
    scores = _loaded(Segmenter(21), file, "model")(_images(files, IMAGENET))["out"]
    predicted = nn.functional.one_hot(scores.argmax(1).flatten(), 21)
    true = nn.functional.one_hot(torch.from_numpy(np.stack(masks)).long().flatten(), 21)
    return 100 * ((predicted & true).sum(0) / (predicted | true).sum(0)).mean()


def dit(file: str) -> torch.Tensor:
    """Its moving average has a fixed decay of 0.9999, and hardly leaves the first weights."""
    model = importlib.import_module("models").DiT_models["tiny"](2, 10)
    diffusion = importlib.import_module("diffusion").create_diffusion(timestep_respacing="")
    images, labels = _photos(CENTRED)
    latents = 0.18215 * Autoencoder().encode(images).latent_dist.sample()
    times = torch.randint(diffusion.num_timesteps, (len(images),))
    terms = diffusion.training_losses(_loaded(model, file, "model"), latents, times, {"y": labels})
    return terms["mse"].mean()


def timm(file: str) -> torch.Tensor:
    return _top_1(_loaded(Classifier(10), file, "state_dict"), *_photos(IMAGENET))


def mae(file: str) -> torch.Tensor:
    model = _loaded(importlib.import_module("models_mae").tiny(), file, "model")
    return model(_photos(IMAGENET)[0])[0]


def swin(file: str) -> torch.Tensor:
    config = torch.load(file, map_location="cpu", weights_only=False)["config"]
    model = importlib.import_module("models").build_model(config)
    return _top_1(_loaded(model, file, "model"), *_photos(IMAGENET))


def deit(file: str) -> torch.Tensor:
    model = importlib.import_module("timm").create_model("tiny", img_size=16, num_classes=1000)
    return _top_1(_loaded(model, file, "model"), *_photos(IMAGENET))


def accelerate(file: str) -> torch.Tensor:
    """The script's own split depends on the order of a folder, so these images are new ones."""
    model = Classifier(10)
    model.load_state_dict(importlib.import_module("safetensors.torch").load_file(file))
    return _top_1(model.eval(), *_photos(TINY))


def lightning(file: str) -> torch.Tensor:
    return _top_1(_loaded(Classifier(), file, "state_dict", "model."), *_photos(IMAGENET))


def nanogpt(file: str) -> torch.Tensor:
    module = importlib.import_module("model")
    config = module.GPTConfig(**torch.load(file, map_location="cpu")["model_args"])
    tokens = np.fromfile(DATA / "manual/val.bin", np.uint16).tolist()
    return _text_loss(_loaded(module.GPT(config), file, "model"), tokens)


def diffusers(file: str) -> torch.Tensor:
    library = importlib.import_module("diffusers")
    model = library.UNet2DModel.from_config(json.loads((DATA / "unet.json").read_text("utf-8")))
    model.load_state_dict(importlib.import_module("safetensors.torch").load_file(file))
    images = nn.functional.avg_pool2d(_photos(CENTRED)[0], 2)
    noise = torch.randn_like(images)
    times = torch.randint(1000, (len(images),))
    noisy = library.DDPMScheduler().add_noise(images, noise, times)
    return nn.functional.mse_loss(model.eval()(noisy, times).sample, noise)


def ultralytics(file: str) -> torch.Tensor:
    model = importlib.import_module("ultralytics").YOLO(file)
    metrics = model.val(data="data/boxes.yaml", device="cpu", plots=False, verbose=False)
    return torch.tensor(100 * metrics.box.map)
