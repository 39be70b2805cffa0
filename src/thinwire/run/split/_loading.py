"""`from_pretrained` for one stage: only its weight files are fetched, only its weights are read."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import transformers
from torch import nn

from thinwire._base.patching import patch
from thinwire.errors import InputError

_HUB = ("cache_dir", "force_download", "local_files_only", "revision", "subfolder", "token")


def class_and_config(
    name: str, options: Mapping[str, Any], cls: Any = None
) -> tuple[Any, Any, dict[str, Any]]:
    """What `AutoModelForCausalLM.from_pretrained` would build, and the options left for it.

    A class that is given is built in place of that one.

    Raises:
        InputError: not a causal language model that transformers has the code of.
    """
    rest: Any = dict(options)
    hub = {key: rest.pop(key) for key in _HUB if key in rest}
    kept = {k: rest.pop(k) for k in ("dtype", "torch_dtype", "quantization_config") if k in rest}
    config: Any = rest.pop("config", None)
    if not isinstance(config, transformers.PreTrainedConfig):
        if (Path(name) / "adapter_config.json").exists():
            raise InputError(
                f"{name} holds an adapter. Split its base model, and then load the adapter: "
                "PeftModel.from_pretrained(tw.split_pretrained(BASE), ADAPTER)"
            )
        read: Any = transformers.AutoConfig.from_pretrained
        config, rest = read(config or name, return_unused_kwargs=True, **hub, **rest)
        rest.pop("name_or_path", None)
    classes: Any = transformers.MODEL_FOR_CAUSAL_LM_MAPPING
    if config.is_encoder_decoder:
        raise InputError(f"{name} can't be split: it has an encoder and a decoder")
    if cls is None and type(config) not in classes:
        raise InputError(
            f"{name} is a {config.model_type!r} model. Only causal language models whose code is "
            "in transformers can be split"
        )
    cls = cls or classes[type(config)]
    if cls.config_class is config.sub_configs.get("text_config"):
        packed, config = getattr(config, "quantization_config", None), config.get_text_config()
        if packed is not None:
            config.quantization_config = packed
    return cls, config, {**rest, **hub, **kept}


def load_stage(
    cls: Any,
    name: str,
    skeleton: Any,
    absent: Sequence[str],
    options: Mapping[str, Any],
    in_turn: Callable[[Callable[[], None]], None] = lambda initialize: initialize(),
) -> Any:
    """The model, with the skeleton's modules in the place of those of other stages.

    These keep their shapes but have no data. PEFT therefore gives every rank the adapters, the
    config and the random draws of one process, and an optimizer numbers its parameters alike.

    Args:
        cls: a class of the model that is this model's own.
        name: of the model, or its folder.
        skeleton: the whole model on the meta device.
        absent: names of the modules of other stages.
        options: the arguments of `from_pretrained`.
        in_turn: calls what initializes the weights that the files lack, which draws random numbers.
    """
    is_absent = _absent_keys(absent, skeleton.base_model_prefix)
    ties = {}
    remote = {each: skeleton.get_submodule(each).eval() for each in absent}
    for module in (inner for outer in remote.values() for inner in outer.modules()):
        module._is_hf_initialized = True

    # After a quantizer has chosen its layers, which it does by looking at the whole model.
    def load(plain_load: Any, model: Any, *args: Any, **kwargs: Any) -> Any:
        _put(model, dict.fromkeys(absent, nn.Identity()))
        ties.update(model.all_tied_weights_keys)
        model.all_tied_weights_keys = {k: v for k, v in ties.items() if not is_absent(k)}
        info, *rest = plain_load(model, *args, **kwargs)
        info.unexpected_keys = {key for key in info.unexpected_keys if not is_absent(key)}
        return info, *rest

    # A model may initialize its layers from outside, so all must be there.
    def initialize(plain: Any, model: Any, *args: Any, **kwargs: Any) -> None:
        _put(model, remote)
        in_turn(lambda: plain(model, *args, **kwargs))
        _put(model, dict.fromkeys(absent, nn.Identity()))

    def files(plain_files: Any, source: str, index_file: str, **kwargs: Any) -> Any:
        index = json.loads(Path(index_file).read_text("utf-8"))
        index["weight_map"] = {k: v for k, v in index["weight_map"].items() if not is_absent(k)}
        with tempfile.TemporaryDirectory() as folder:
            (own := Path(folder, "index.json")).write_text(json.dumps(index), "utf-8")
            return plain_files(source, str(own), **kwargs)

    with (
        patch("transformers.PreTrainedModel._load_pretrained_model", load, on=cls),
        patch("transformers.PreTrainedModel._initialize_missing_keys", initialize, on=cls),
        patch("transformers.modeling_utils.get_checkpoint_shard_files", files),
    ):
        model = cls.from_pretrained(name, **options)
    _put(model, remote)
    model.all_tied_weights_keys |= {k: v for k, v in ties.items() if is_absent(k)}
    return model


def _put(model: nn.Module, modules: Mapping[str, nn.Module]) -> None:
    for name, module in modules.items():
        model.set_submodule(name, module)


def _absent_keys(absent: Sequence[str], prefix: str) -> Callable[[str], bool]:
    """Tells the keys of weight files that surely belong to these modules. Files name the modules
    that enclose the layers in several ways, so those names are left out."""

    def short(name: str) -> str:
        words = [w for w in name.split(".") if w not in (prefix, "model", "language_model")]
        return ".".join(words) + "."

    starts = tuple(map(short, absent))
    return lambda key: short(key).startswith(starts)
