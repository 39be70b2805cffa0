"""Hugging Face models from their config.json: no weights are read, and no remote code runs."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import nn

from thinwire._base.files import read_text
from thinwire._base.patching import substitute
from thinwire.errors import InputError
from thinwire.extras import needs

_MAX_LAYERS = 1000
_DROPPED = re.compile(r"auto_map|.*_implementation.*|(torch_)?dtype")
"""Keys of a config that could name code on the hub, and the dtype: the trainer's choice."""
_OFF = re.compile(r"use_cache|use_pretrained_backbone|apply_spec_augment|.*layerdrop")
"""Keys that would load weights, or make a pass depend on chance."""


def config_of(name: str) -> Any:
    """The config of a folder, a JSON file or an "owner/name" on the hub.

    Raises:
        InputError: it can't be read, or its architecture is not in transformers.
    """
    path = Path(name).expanduser()
    if path.is_dir():
        path /= "config.json"
        if not path.is_file():
            raise InputError(
                f"model = {name!r}: the folder has no config.json. For adapters, name their base "
                "model, as in BASE+lora16"
            )
    elif not path.is_file():
        path = _download(name)
    try:
        if path.stat().st_size > 2**24:
            raise ValueError("it is larger than 16 MiB")
        values = json.loads(read_text(path), object_hook=_cleaned)
        kind = values.get("model_type") or ("pretrained_cfg" in values and "timm_wrapper")
    except (ValueError, AttributeError) as error:
        raise InputError(f"model = {name!r}: {path} is not a usable config: {error}") from None
    with needs("transformers", f"the model {name}"):
        from transformers import CONFIG_MAPPING
    if not isinstance(kind, str) or kind not in CONFIG_MAPPING:
        raise InputError(
            f"model = {name!r}: transformers has no model_type {kind or None!r}, and thinwire runs "
            "no remote code. Update transformers, or build the model yourself in a module:function"
        )
    try:
        return CONFIG_MAPPING[kind].from_dict(values)
    except Exception as error:  # each config class validates in its own way
        raise InputError(f"model = {name!r}: {path}: {error}") from error


def _download(name: str) -> Path:
    if not re.fullmatch(r"\w[\w.-]*/\w[\w.-]*", name):
        raise InputError(f"model = {name!r}: no such folder, and not a Hugging Face owner/name")
    with needs("transformers", f"the model {name}"):
        from huggingface_hub import hf_hub_download
    try:
        return Path(hf_hub_download(name, "config.json"))
    except Exception as error:  # the hub's, or its HTTP client's
        raise InputError(
            f"model = {name!r}: no such folder, and Hugging Face gave no config.json "
            f"({type(error).__name__}). Check the name and the connection; a gated model needs "
            "`hf auth login`"
        ) from error


def _cleaned(values: dict[str, Any]) -> dict[str, Any]:
    for key, value in values.items():
        if key.endswith(("_layers", "n_layer")) and isinstance(value, int) and value > _MAX_LAYERS:
            raise ValueError(f"{key} = {value}; allowed: up to {_MAX_LAYERS}")
    return {key: value for key, value in values.items() if not _DROPPED.fullmatch(key)}


def from_config(config: Any, cls: Any = None, dtype: Any = torch.float32) -> nn.Module:
    """A model with fresh weights, by default of the class that the config names."""
    import transformers

    for key, value in list(vars(config).items()):
        if value and _OFF.fullmatch(key):
            setattr(config, key, type(value)())
    cls = cls or getattr(transformers, (config.architectures or ["-"])[0], None)
    if not (isinstance(cls, type) and issubclass(cls, transformers.PreTrainedModel)):
        heads = ("FOR_SEQ_TO_SEQ_CAUSAL_LM_", "FOR_MASKED_LM_", "FOR_CAUSAL_LM_",
                 "FOR_IMAGE_CLASSIFICATION_", "")  # fmt: skip
        heads = heads if config.get_text_config() is config else (*heads[:3], "")  # CLIP: whole
        tables = (getattr(transformers, f"MODEL_{head}MAPPING") for head in heads)
        cls = next(table[type(config)] for table in tables if type(config) in table)
    model = (cls[0] if isinstance(cls, tuple) else cls)._from_config(config, dtype=dtype)
    if packed := getattr(config, "quantization_config", None):
        packed = packed if isinstance(packed, Mapping) else packed.to_dict()
        for module in _matrices(model):
            module.requires_grad_(False)
            module.stored_bits = packed.get("bits") or (4 if packed.get("load_in_4bit") else 8)
    return model


@contextlib.contextmanager
def without_weights() -> Iterator[None]:
    """Within, the `from_pretrained` of transformers' models reads only the config."""

    def from_pretrained(cls: Any, name: Any, *_: Any, config: Any = None, **given: Any) -> Any:
        dtype = given.pop("dtype", None) or given.pop("torch_dtype", None) or "auto"
        packed = given.pop("quantization_config", None)
        if config is None or isinstance(config, str | Path):
            config = cls.config_class.from_pretrained(config or name, **given)
        if "eager" not in (config._attn_implementation, given.get("attn_implementation")):
            config._attn_implementation = None  # other kernels don't run without data
        if packed is not None:
            config.quantization_config = packed
        return from_config(config, cls, config.dtype if dtype == "auto" else dtype)

    with substitute("transformers.PreTrainedModel.from_pretrained", classmethod(from_pretrained)):
        yield


def with_lora(model: nn.Module, rank: int) -> nn.Module:
    """Freeze the model and add two trained factors to each matrix of its blocks, if rank > 0."""
    if not rank:
        return model
    matrices = _matrices(model.requires_grad_(False))
    if not matrices:
        raise InputError("it has no blocks with linear layers for LoRA; leave +lora out")
    for module in matrices:
        outputs, inputs = module.weight.shape[:: 1 if isinstance(module, nn.Linear) else -1]
        module.lora_A = nn.Linear(inputs, rank, bias=False)
        module.lora_B = nn.Linear(rank, outputs, bias=False)
        nn.init.zeros_(module.lora_B.weight)
        module.register_forward_hook(lambda own, x, y: y + own.lora_B(own.lora_A(x[0])))
    return model


def _matrices(model: nn.Module) -> list[Any]:
    """The linear layers inside numbered blocks. GPT-2 calls its own `Conv1D`."""
    return [
        module
        for name, module in model.named_modules()
        if re.search(r"\.\d+\.", f".{name}")
        and (isinstance(module, nn.Linear) or type(module).__name__ == "Conv1D")
    ]
