"""The class of a split model: the model's own, with what has to differ when layers are absent."""

from __future__ import annotations

import functools
import inspect
import operator
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import nn

from thinwire.errors import InputError
from thinwire.run.split._gradients import catch_up
from thinwire.run.split._leading import follow
from thinwire.run.split._passes import forward, generate
from thinwire.run.split._placeholder import Placeholder, mark
from thinwire.run.split._random import adopt_torch_state
from thinwire.run.split._saving import save_model, saving, whole_adapters
from thinwire.run.split._split import Split

_ANCHOR = "device_anchor"
"""An empty first parameter, so that `model.device` and `next(model.parameters()).device` are this
rank's device on ranks without the embedding, too. No state dict has it."""


def split_class(base: Any) -> Any:
    """A subclass of a model's class under the same name, which libraries go by."""

    class Model(base):
        _split: Split
        is_split_class = True

        @functools.wraps(base.forward)  # trainers read the signature
        def forward(self, *args: Any, **kwargs: Any) -> Any:
            return forward(self._split, super().forward, args, kwargs)

        @functools.wraps(base.generate)
        def generate(self, *args: Any, **kwargs: Any) -> Any:
            return generate(self._split, super().generate, args, kwargs)

        @functools.wraps(base.save_pretrained)
        def save_pretrained(self, save_directory: Any, **kwargs: Any) -> None:
            _save(self._split, super().save_pretrained, Path(save_directory), kwargs)

        @functools.wraps(base.resize_token_embeddings)
        def resize_token_embeddings(self, *args: Any, **kwargs: Any) -> Any:
            catch_up()
            with self._split.changing("resize_token_embeddings"):
                adopt_torch_state(self._split.channel, 0)
                return super().resize_token_embeddings(*args, **kwargs)

        def train(self, mode: bool = True) -> Any:
            return self if _all_in_mode(self, mode) else super().train(mode)

        def num_parameters(self, only_trainable: bool = False, *args: Any, **kwargs: Any) -> int:
            split = vars(self).get("_split")
            if only_trainable or split is None or split.between_steps:
                return super().num_parameters(only_trainable, *args, **kwargs)
            # A Trainer asks after each batch, and every rank would count the modules of all ranks.
            key = split.num_changes, args, tuple(kwargs.items())
            if key not in split.parameter_counts:
                split.parameter_counts[key] = super().num_parameters(False, *args, **kwargs)
            return split.parameter_counts[key]

        def _get_resized_embeddings(self, *args: Any, **kwargs: Any) -> Any:
            return _resized(self._split, super()._get_resized_embeddings, args, kwargs)

        def _get_resized_lm_head(self, *args: Any, **kwargs: Any) -> Any:
            return _resized(self._split, super()._get_resized_lm_head, args, kwargs)

        def _apply(
            self, fn: Callable[[torch.Tensor], torch.Tensor], *args: Any, **kwargs: Any
        ) -> Any:
            split = vars(self).get("_split")
            if split is None:
                return super()._apply(fn, *args, **kwargs)
            super()._apply(functools.partial(_converted, fn, split.cutting.device), *args, **kwargs)
            split.stage.device = self.device
            return self

        def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
            super()._save_to_state_dict(destination, prefix, keep_vars)
            destination.pop(prefix + _ANCHOR, None)

        def _load_from_state_dict(self, state: Any, prefix: str, *args: Any, **kwargs: Any) -> None:
            catch_up()
            with self._split.changing("load_state_dict"):
                for key in [key for key in state if key.startswith(prefix)]:
                    if _is_absent(self, key.removeprefix(prefix)):  # torch would warn of each
                        state[key] = torch.empty_like(state[key], device="meta")
            state[prefix + _ANCHOR] = getattr(self, _ANCHOR)
            super()._load_from_state_dict(state, prefix, *args, **kwargs)

    Model.__name__, Model.__qualname__ = base.__name__, base.__qualname__
    Model.__module__ = base.__module__
    return Model


def add_anchor(model: nn.Module, like: torch.Tensor) -> None:
    """See `_ANCHOR`."""
    model.register_parameter(_ANCHOR, nn.Parameter(like.new_empty(0), requires_grad=False))


def mark_state_dicts(model: Any) -> None:
    """Have the model's state dicts hold placeholders whose values rank 0 can read."""

    def before(model: Any, prefix: str, keep_vars: bool) -> None:
        if not model._split.channel.following:
            model._split.mark_placeholders()

    def after(model: Any, state: dict[str, Any], prefix: str, _: Any) -> None:
        for x in state.values():
            if isinstance(x, Placeholder) and x.origin.weight is not x and x.origin.role == "alias":
                mark(x, replace(x.origin, role="entry"))

    model.register_state_dict_pre_hook(before)
    model.register_state_dict_post_hook(after)


def _all_in_mode(model: nn.Module, training: bool) -> bool:
    """A Trainer calls `train()` for each batch. Every rank would pay for setting the modules of all
    ranks, which is ten times slower than looking at them."""
    modules: list[Any] = [model]
    for module in modules:
        if module is not None:
            if module.training is not training:
                return False
            modules += module._modules.values()
    return True


def _converted(
    fn: Callable[[torch.Tensor], torch.Tensor], card: torch.device, x: torch.Tensor
) -> torch.Tensor:
    """What `model.to(...)` makes of a weight. A placeholder changes only its dtype, and a script's
    "cuda:0" means this rank's card."""
    if not x.is_meta and card.type == "cpu":
        return fn(x)
    like = fn(torch.empty(0, dtype=x.dtype, device="cpu" if x.is_meta else x.device))
    if x.is_meta:
        return x.to(like.dtype)
    elsewhere = like.device.type == card.type and like.device != card
    return x.to(card, like.dtype) if elsewhere else fn(x)


def _resized(split: Split, plain: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> Any:
    """The embedding or the head with new rows. All ranks go on from its holder's random state."""
    arguments = inspect.signature(plain).bind(*args, **kwargs)
    weight = arguments.args[0].weight
    holder = min(split.names_by_rank()[weight])
    if weight.is_meta:
        arguments.arguments["mean_resizing"] = False
    resized = plain(*arguments.args, **arguments.kwargs)
    adopt_torch_state(split.channel, holder)
    return resized


def _is_absent(model: nn.Module, key: str) -> bool:
    try:
        return bool(operator.attrgetter(key)(model).is_meta)
    except AttributeError:
        return False


def _save(split: Split, plain: Callable[..., None], folder: Path, kwargs: dict[str, Any]) -> None:
    for key in ("push_to_hub", "variant", "distributed_checkpoint"):
        if kwargs.get(key):
            raise InputError(f"save_pretrained of a split model has no {key}: save to a folder")
    if split.channel.rank:
        follow(split, "save_pretrained")
        return
    # The Trainer resumes by the names that are in memory.
    original_names = kwargs.get("save_original_format", split.channel.call != "a checkpoint")
    with saving(split, folder):
        if getattr(split.model, "_hf_peft_config_loaded", False):
            state = whole_adapters(split.model, kwargs.get("state_dict"))
            plain(folder, **kwargs | {"state_dict": state, "is_main_process": True})
        else:
            save_model(split, folder, original_names, kwargs.get("state_dict"))
