"""Gives kohya's script a tiny base model, and scores its adapter."""

from __future__ import annotations

import importlib
import os
from typing import Any

from _shim_pace import SETTINGS, pace
from _shim_patching import after_import, wrap

WIDTH = 32
TEXT_WIDTH = 16


def _base_model(*_: Any, **__: Any) -> tuple[Any, Any, Any, bool]:
    """The weights are the same in each run, as a pretrained model's would be."""
    import diffusers
    import torch
    import transformers

    unets: Any = importlib.import_module("library.original_unet")
    unets.BLOCK_OUT_CHANNELS = (WIDTH,)
    unets.TIMESTEP_INPUT_DIM = WIDTH
    unets.DOWN_BLOCK_TYPES = ["DownBlock2D"]
    unets.UP_BLOCK_TYPES = ["UpBlock2D"]
    unets.LAYERS_PER_BLOCK = 0
    unets.LAYERS_PER_BLOCK_UP = 1
    wrap_text_model = importlib.import_module("library.model_io").wrap_clip_text_model
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        text_config = transformers.CLIPTextConfig.from_pretrained("data/base/text_encoder")
        encoder = wrap_text_model(transformers.CLIPTextModel(text_config))
        vae = diffusers.AutoencoderKL(
            block_out_channels=[4] * 3,
            down_block_types=["DownEncoderBlock2D"] * 3,
            up_block_types=["UpDecoderBlock2D"] * 3,
            norm_num_groups=2,
            mid_block_add_attention=False,
        )
        unet = unets.UNet2DConditionModel(4, 1, TEXT_WIDTH)
    return encoder, vae, unet, False


def _pace_network(lora: Any) -> None:
    """The UNet stays in eval mode, and nothing calls the network that holds the adapters."""
    plain = lora.LoRAModule.forward
    pace(lora.LoRAModule)
    paced = lora.LoRAModule.forward

    def forward(module: Any, inputs: Any) -> Any:
        return (paced if module.lora_name.endswith("proj_out") else plain)(module, inputs)

    lora.LoRAModule.forward = forward


def _leave_frozen_unwrapped(module: Any) -> None:
    """Accelerate does that only on GPUs, and DDP refuses a model that is all frozen."""

    def prepare_model(plain: Any, accelerator: Any, model: Any, **options: Any) -> Any:
        is_frozen = not any(param.requires_grad for param in model.parameters())
        return plain(accelerator, model, **options, evaluation_mode=is_frozen)

    wrap(module.Accelerator, "prepare_model", prepare_model)


def prepare() -> None:
    if not SETTINGS.get("has_cuda"):
        os.environ["ACCELERATE_USE_CPU"] = "true"  # the script has no flag for it
        after_import("accelerate.accelerator", _leave_frozen_unwrapped)
    after_import("library.model_io", lambda x: setattr(x, "_load_target_model", _base_model))
    after_import("networks.lora", _pace_network)


def score(file: str) -> Any:
    import diffusers
    import torch
    import transformers
    from _shim_scores import CENTRED, _photos

    encoder, vae, unet, _ = _base_model()
    lora = importlib.import_module("networks.lora")
    network, weights = lora.create_network_from_weights(1.0, file, vae, encoder, unet)
    network.apply_to(encoder, unet, apply_text_encoder=False, apply_unet=True)
    network.load_state_dict(weights)
    network.eval()

    images, labels = _photos(CENTRED)
    tokenizer = transformers.CLIPTokenizer.from_pretrained("data/base/tokenizer")
    captions = [str(label) for label in labels.tolist()]
    texts = encoder(tokenizer(captions, padding="max_length", return_tensors="pt").input_ids)[0]
    latents = 0.18215 * vae.encode(images).latent_dist.sample()
    noise = torch.randn_like(latents)
    times = torch.randint(1000, (len(images),))
    scheduler = diffusers.DDPMScheduler(1000, 0.00085, 0.012, "scaled_linear")
    noisy = scheduler.add_noise(latents, noise, times)
    return torch.nn.functional.mse_loss(unet.eval()(noisy, times, texts).sample, noise)
