"""Gives diffusers' script for LoRA a tiny base model, and scores its adapter."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from _shim_pace import pace
from _shim_patching import after_import

BASE = "data/base"


def _load_random_weights(kind: Any, build: Callable[[str], Any]) -> None:
    """The weights are the same in each run, as a pretrained model's would be."""
    import torch

    def from_pretrained(folder: str, subfolder: str, **_: Any) -> Any:
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(0)
            return build(f"{folder}/{subfolder}").eval()

    kind.from_pretrained = staticmethod(from_pretrained)


def _change_image_model(kind: Any) -> None:
    _load_random_weights(kind, lambda folder: kind.from_config(kind.load_config(folder)))


def _change_unet(module: Any) -> None:
    _change_image_model(module.UNet2DConditionModel)
    pace(module.UNet2DConditionModel)


def _change_text_encoder(module: Any) -> None:
    kind = module.CLIPTextModel
    _load_random_weights(kind, lambda folder: kind(module.CLIPTextConfig.from_pretrained(folder)))


def prepare() -> None:
    os.environ["ACCELERATE_USE_CPU"] = "true"  # the script has no flag for it
    after_import("diffusers.models.unets.unet_2d_condition", _change_unet)
    after_import(
        "diffusers.models.autoencoders.autoencoder_kl",
        lambda module: _change_image_model(module.AutoencoderKL),
    )
    after_import("transformers.models.clip.modeling_clip", _change_text_encoder)


def score(file: str) -> Any:
    import diffusers
    import torch
    import transformers
    from _shim_scores import CENTRED, _photos
    from safetensors.torch import load_file

    unet = diffusers.UNet2DConditionModel.from_pretrained(BASE, "unet")
    unet.load_lora_adapter(load_file(file), prefix="unet")
    vae = diffusers.AutoencoderKL.from_pretrained(BASE, "vae")
    encoder = transformers.CLIPTextModel.from_pretrained(BASE, "text_encoder")
    tokenizer = transformers.CLIPTokenizer.from_pretrained(BASE, subfolder="tokenizer")

    images, labels = _photos(CENTRED)
    captions = [str(label) for label in labels.tolist()]
    texts = encoder(tokenizer(captions, padding="max_length", return_tensors="pt").input_ids)[0]
    latents = vae.encode(torch.nn.functional.avg_pool2d(images, 4)).latent_dist.sample()
    noise = torch.randn_like(latents)
    times = torch.randint(1000, (len(images),))
    noisy = diffusers.DDPMScheduler().add_noise(vae.config.scaling_factor * latents, noise, times)
    return torch.nn.functional.mse_loss(unet.eval()(noisy, times, texts).sample, noise)
