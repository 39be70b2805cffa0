"""The class of a split model: the model's own, with what has to differ when layers are absent."""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import nn
from transformers.generation.utils import GenerateDecoderOnlyOutput
from transformers.modeling_outputs import CausalLMOutputWithPast

from thinwire.errors import InputError
from thinwire.split._gradients import catch_up, live_splits
from thinwire.split._leading import ask_forward, follow, leading
from thinwire.split._saving import save_model, whole_adapters, write_facts
from thinwire.split._split import Split
from thinwire.split._stage import Sent

_ANCHOR = "device_anchor"
"""An empty first parameter, so that `model.device` and `next(model.parameters()).device` are this
rank's device on ranks without the embedding, too. No state dict has it."""

_UNSUPPORTED = ("inputs_embeds", "cache", "past_key_values")


def split_class(base: Any) -> Any:
    """A subclass of a model's class under the same name, which libraries go by."""

    class Model(base):
        _split: Split

        @functools.wraps(base.forward)  # trainers read the signature
        def forward(self, *args: Any, **kwargs: Any) -> Any:
            return _forward(self._split, super().forward, args, kwargs)

        @functools.wraps(base.generate)
        def generate(self, *args: Any, **kwargs: Any) -> Any:
            return _generate(self._split, super().generate, args, kwargs)

        @functools.wraps(base.save_pretrained)
        def save_pretrained(self, save_directory: Any, **kwargs: Any) -> None:
            _save(self._split, super().save_pretrained, Path(save_directory), kwargs)

        def _apply(
            self, fn: Callable[[torch.Tensor], torch.Tensor], *args: Any, **kwargs: Any
        ) -> Any:
            def to_own(x: torch.Tensor) -> torch.Tensor:
                if not x.is_meta:
                    return fn(x)
                return x.to(fn(torch.empty(0, dtype=x.dtype, device="cpu")).dtype)

            super()._apply(to_own, *args, **kwargs)
            if "_split" in vars(self):
                self._split.stage.device = self.device
            return self

        def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
            super()._save_to_state_dict(destination, prefix, keep_vars)
            destination.pop(prefix + _ANCHOR, None)

        def _load_from_state_dict(self, state: Any, prefix: str, *args: Any, **kwargs: Any) -> None:
            for key in [key for key in state if key.startswith(prefix)]:
                if _is_absent(self, key.removeprefix(prefix)):  # torch would warn of each
                    state[key] = state[key].to("meta")
            state[prefix + _ANCHOR] = getattr(self, _ANCHOR)
            super()._load_from_state_dict(state, prefix, *args, **kwargs)

    Model.__name__, Model.__qualname__ = base.__name__, base.__qualname__
    Model.__module__ = base.__module__
    return Model


def add_anchor(model: nn.Module, like: torch.Tensor) -> None:
    """See `_ANCHOR`."""
    model.register_parameter(_ANCHOR, nn.Parameter(like.new_empty(0), requires_grad=False))


def _is_absent(model: nn.Module, key: str) -> bool:
    try:
        return bool(operator.attrgetter(key)(model).is_meta)
    except AttributeError:
        return False


def _forward(split: Split, plain: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> Any:
    for key in _UNSUPPORTED:
        if kwargs.get(key) is not None:
            raise InputError(
                f"a split model takes input_ids, and no {key}. So it trains with LoRA and its kin, "
                "but not with prompt or prefix tuning"
            )
    stage, channel, training = split.stage, split.channel, torch.is_grad_enabled()
    if not training or len(live_splits()) > 1:
        catch_up()
    if channel.leading:
        ask_forward(split, args, kwargs)
    if channel.leading or stage.in_one_call:
        with split.passing():
            return plain(*args, **kwargs)
    as_tuple = kwargs.get("return_dict") is False
    kwargs = kwargs | {"return_dict": True}
    with split.passing():
        try:
            out = plain(*args, **kwargs)
        except Sent as sent:
            out = sent
    if isinstance(out, Sent):
        out = _stand_in(split, out, kwargs.get("labels") is not None)
    elif not training:  # scripts decide by an evaluation, so all ranks must know its outcome
        name = "logits" if out.get("loss") is None else "loss"
        channel.post_all("outputs", name, [out[name]])
    return out.to_tuple() if as_tuple else out


def _stand_in(split: Split, sent: Sent, labelled: bool) -> Any:
    """The outputs on a rank without the head."""
    shape = (*sent.shape, split.model.config.get_text_config().vocab_size)
    if torch.is_grad_enabled():
        zero: Any = sent.zero
        return CausalLMOutputWithPast(
            loss=zero * 1 if labelled else None, logits=zero.expand(shape)
        )
    _, name, [value] = split.channel.wait(0, "outputs")
    unknown: Any = {"logits": (sent.zero * torch.nan).expand(shape)}
    return CausalLMOutputWithPast(**unknown | {name: value.to(split.stage.device)})


def _generate(split: Split, plain: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> Any:
    if split.channel.rank:
        tokens, random, is_dict = follow(split, "generate")
        torch.set_rng_state(random)  # rank 0 has drawn, and the ranks must shuffle alike
        tokens = tokens.to(split.stage.device)
        return GenerateDecoderOnlyOutput(sequences=tokens) if is_dict else tokens  # pyright: ignore[reportArgumentType]
    with leading(split, "generate") as results:
        out = plain(*args, **kwargs | {"use_cache": False})
        is_dict = not isinstance(out, torch.Tensor)
        results += [out.sequences if is_dict else out, torch.get_rng_state(), torch.tensor(is_dict)]
    return out


def _save(split: Split, plain: Callable[..., None], folder: Path, kwargs: dict[str, Any]) -> None:
    for key in ("push_to_hub", "variant", "distributed_checkpoint"):
        if kwargs.get(key):
            raise InputError(f"save_pretrained of a split model has no {key}: save to a folder")
    if split.channel.rank:
        follow(split, "save_pretrained")
        return
    in_checkpoint = split.channel.leading  # the Trainer resumes by the names that are in memory
    with leading(split, "save_pretrained"):
        if getattr(split.model, "_hf_peft_config_loaded", False):
            state = whole_adapters(split, split.model)
            plain(folder, **kwargs | {"state_dict": state, "is_main_process": True})
            write_facts(split, folder)
        else:
            save_model(split, folder, kwargs.get("save_original_format", not in_checkpoint))
