"""PEFT on a split model: adding, merging and saving adapters, each rank for its own layers."""

from __future__ import annotations

import contextlib
import functools
import importlib.util
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
from torch import nn

from thinwire._base.patching import patch
from thinwire.run.split._gradients import catch_up
from thinwire.run.split._leading import follow
from thinwire.run.split._placeholder import Placeholder, pass_checks
from thinwire.run.split._random import adopt_torch_state
from thinwire.run.split._saving import saving, split_of, whole_adapters
from thinwire.run.split._split import Split

_TUNER = "peft.tuners.tuners_utils.BaseTuner"
_MERGES = ("merge_and_unload", "unload", "merge_adapter", "unmerge_adapter")
MERGING = "a merge of adapters"


@functools.cache
def patch_peft() -> None:
    """Have PEFT take care of split models from now on."""
    if importlib.util.find_spec("peft") is None:
        return
    patch("peft.PeftModel.__init__", _init)
    patch("peft.PeftModel.save_pretrained", _save_pretrained)
    patch(f"{_TUNER}.inject_adapter", _inject_adapter)
    patch("peft.LoraModel.add_weighted_adapter", _add_weighted_adapter)
    for name in _MERGES:
        patch(f"{_TUNER}.{name}", functools.partial(_merge, name))


def _init(plain: Callable[..., None], wrapper: Any, *args: Any, **kwargs: Any) -> None:
    plain(wrapper, *args, **kwargs)
    if split := split_of(wrapper):
        split.peft_model = wrapper
        split.mark_placeholders()


def _save_pretrained(
    plain: Callable[..., None], model: Any, save_directory: Any, *args: Any, **kwargs: Any
) -> None:
    split = split_of(model)
    if split is None:
        plain(model, save_directory, *args, **kwargs)
    elif split.channel.rank:
        follow(split, "save_pretrained")
    else:
        with saving(split, Path(save_directory)):
            embeddings = kwargs.get("save_embedding_layers", "auto")
            state = whole_adapters(model, kwargs.get("state_dict"), embeddings)
            if initial := kwargs.get("path_initial_model_for_weight_conversion"):
                state |= _initial_adapter(Path(initial))
            kwargs |= {"state_dict": state, "is_main_process": True}
            with torch.random.fork_rng([]):  # the conversion adds an adapter, on rank 0 alone
                plain(model, save_directory, *args, **kwargs)


def _initial_adapter(folder: Path) -> dict[str, torch.Tensor]:
    """PEFT turns PiSSA or OLoRA into plain LoRA by the adapter as it was before the training. It
    looks for that one in the state dict that it is given, under these names."""
    from peft import load_peft_weights

    weights = load_peft_weights(str(folder), "cpu").items()
    return {
        f"{key.partition('.')[2].removesuffix('.weight')}.{folder.name}.weight": value
        for key, value in weights
        if key.endswith(("lora_A.weight", "lora_B.weight"))
    }


def _inject_adapter(
    plain: Callable[..., None], tuner: Any, model: Any, *args: Any, **kwargs: Any
) -> None:
    split = split_of(model)
    if split is None:
        return plain(tuner, model, *args, **kwargs)

    def create(plain: Any, config: Any, name: str, target: Any, *args: Any, **kwargs: Any) -> Any:
        with contextlib.nullcontext() if _ignores_weights(config) else _filled(target, split):
            return plain(config, name, target, *args, **kwargs)

    catch_up()
    with split.changing("a new adapter"), patch(f"{_TUNER}._create_and_replace", create, on=tuner):
        plain(tuner, model, *args, **kwargs)


def _ignores_weights(config: Any) -> bool:
    """Whether this is the usual LoRA, whose first values don't depend on its layer."""
    is_lora = config.peft_type == "LORA" and not config.use_dora
    return is_lora and config.init_lora_weights in (True, False, "gaussian")


@contextlib.contextmanager
def _filled(layer: nn.Module, split: Split) -> Iterator[None]:
    """Within, noise takes the place of a layer's placeholders.

    An initialization such as PiSSA then runs on every rank, and draws as many random numbers as on
    the layer's holder. What it computes from the noise is dropped afterwards.
    """
    generator, replaced = torch.Generator().manual_seed(0), []
    for module in layer.modules():
        for name, param in list(module.named_parameters(recurse=False)):
            if isinstance(param, Placeholder):
                noise = torch.rand(param.shape, generator=generator, device="cpu")
                noise = noise.to(split.stage.device, param.dtype)
                module.register_parameter(name, nn.Parameter(noise, param.requires_grad))
                replaced.append((module, name, param))
    try:
        yield
    finally:
        for module, name, param in replaced:
            module.register_parameter(name, param)


def _add_weighted_adapter(
    plain: Callable[..., None], tuner: Any, *args: Any, **kwargs: Any
) -> None:
    plain(tuner, *args, **kwargs)
    if (split := split_of(tuner)) and not split.channel.leading:
        adopt_torch_state(split.channel, 0)  # DARE draws only for the layers that have values


def _merge(name: str, plain: Callable[..., Any], tuner: Any, *args: Any, **kwargs: Any) -> Any:
    split = split_of(tuner)
    if split is None:
        return plain(tuner, *args, **kwargs)
    catch_up()
    with split.changing(MERGING, [split.number, name, args, kwargs]), pass_checks():
        return plain(tuner, *args, **kwargs)


def repeat_merge(split: Split, name: str, args: Any, kwargs: Any) -> None:
    """Make a merge that rank 0 has announced, on a rank whose script has ended."""
    assert name in _MERGES
    with split.changing(None):
        getattr(split.peft_model.base_model, name)(*args, **kwargs)
