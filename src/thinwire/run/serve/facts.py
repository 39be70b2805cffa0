"""What a script's server and workers must agree on, read from the script's own objects.

A fact is a name and a short text. Whatever an optimizer, scheduler or configuration holds becomes
a fact, except what is known to depend on the host. So a setting that thinwire has never heard of
is compared too. A fact that only one side has is no difference, since libraries gain settings.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import hashlib
import math
import os
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn

from thinwire._base.flat import Flat
from thinwire._base.torch_internals import inner_schedulers

_MAY_CHANGE = re.compile(r"steps$|schedule|clipping|optimizer .*(\b|_)lr\b")
_MAX_TEXT, _MAX_GROUPS, _MAX_FACTS = 72, 16, 160  # all facts together must fit into one message
_KERNELS = ("params", "param_names", "foreach", "fused", "capturable", "differentiable")
_PROGRESS = ("last_epoch", "verbose")
_OF_HOST = re.compile(
    r"(^|_)(dir|path|file|port|host|url|device|gpus?|proc|workers?|threads|rank|cache|runtime|"
    r"log|logging|print|report|wandb|project|name|id|seed|timestamp|date|output|eval|save|hub|"
    r"token|key|secret|password|remote|timeout|version|revision|architectures|mapping|init|"
    r"dtype|quantization|kernels?|implementation|checkpointing|offload|offloading|padding_free|"
    r"vllm|paged|batching)(_|$)"
)
"""Words in the names of settings that may differ between hosts, or must not leave them."""

_TRAINING_ARGUMENTS = (
    *("label_smoothing_factor", "neftune_noise_alpha", "optim_args", "optim_target_modules"),
    *("dataloader_drop_last", "group_by_length", "train_sampling_strategy"),
)


def may_change(name: str) -> bool:
    """Whether a restarted server may change a fact: the rate, the length and the clipping.

    >>> may_change("optimizer lr"), may_change("optimizer weight_decay")
    (True, False)
    """
    return bool(_MAY_CHANGE.match(name))


def differences(first: Mapping[str, str], second: Mapping[str, str]) -> str:
    """The facts that both have and that differ, at most three of them; "" without any.

    >>> differences({"lr": "0.02", "eps": "1e-08"}, {"lr": "0.9"})
    'lr: 0.02 against 0.9'
    """
    found = [f"{k}: {x} against {second[k]}" for k, x in first.items() if second.get(k, x) != x]
    return "; ".join(found[:3]) + (f"; and {len(found) - 3} more" if len(found) > 3 else "")


def short_digest(text: str) -> str:
    """Eight hex digits."""
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=4).hexdigest()


def file_digest(path: str) -> str:
    """The digest of a text file, whatever its line endings; "" for a large or missing file."""
    with contextlib.suppress(OSError, ValueError):
        if os.path.isfile(path) and os.path.getsize(path) < 10**6:
            lines = Path(path).read_text("utf-8-sig", errors="replace").splitlines()
            return short_digest("\n".join(line.rstrip() for line in lines if line.strip()))
    return ""


def optimizer_facts(optimizer: torch.optim.Optimizer, flat: Flat) -> dict[str, str]:
    """The class, which parameters each group has, and every setting of every group."""
    names = {id(p): layer.name for p, layer in zip(flat.params, flat.layers, strict=True)}
    groups = [sorted(names.get(id(p), "") for p in g["params"]) for g in optimizer.param_groups]
    groups = [[name for name in group if name] for group in groups]
    sizes = _text([len(group) for group in groups])
    own = {k: x for k, x in vars(optimizer).items() if isinstance(x, float)}
    return {
        "optimizer": type(optimizer).__name__,
        "optimizer groups": f"{sizes} tensors ({short_digest(repr(groups))})",
        **group_facts(optimizer),
        **_facts("optimizer ", own),
    }


def group_facts(optimizer: torch.optim.Optimizer, when: str = "") -> dict[str, str]:
    """The settings that the optimizer's groups have now; `when` ends each name."""
    groups, found = optimizer.param_groups, {}
    for key in dict.fromkeys(key for group in groups for key in group if key not in _KERNELS):
        values = [group.get(key) for group in groups]
        for index, value in enumerate(values[:_MAX_GROUPS]):
            found[f"{key}{f' of group {index}' * (len(groups) > 1)}{when}"] = value
        if len(groups) > _MAX_GROUPS:
            found[f"{key} of the groups from {_MAX_GROUPS}{when}"] = values[_MAX_GROUPS:]
    return _facts("optimizer ", found)


def schedule_facts(schedulers: Iterable[Any]) -> dict[str, str]:
    """The classes and settings of schedulers; a `LambdaLR` by some values of its functions."""
    found = [facts for each in schedulers for facts in _schedules(each)]
    found.sort(key=repr)  # the garbage collector finds schedulers in any order
    merged = {"schedule": _text([kind for kind, _ in found] or "none")}
    for index, (kind, settings) in enumerate(found):
        merged |= _facts(f"schedule{f' {index}' * (len(found) > 1)} {kind}.", settings)
    return merged


def _schedules(scheduler: Any) -> list[tuple[str, dict[str, Any]]]:
    own = vars(scheduler)
    settings = {k: x for k, x in own.items() if k not in _PROGRESS and _plain(x) is not None}
    settings |= {k[1:]: own[k] for k in ("_milestones", "_schedule_phases") if k in own}
    for functions in filter(None, [own.get("lr_lambdas")]):
        settings |= getattr(functions[0], "keywords", {})
        steps = [0, *(3**power for power in range(13))]
        settings["factors"] = [_values(each, steps) for each in dict.fromkeys(functions)]
    settings = {k: x for k, x in settings.items() if not k.startswith("_")}
    inner = [facts for each in inner_schedulers(scheduler) for facts in _schedules(each)]
    return [(type(scheduler).__name__, settings), *inner]


def _values(function: Any, steps: Sequence[int]) -> list[float]:
    found = []
    with contextlib.suppress(Exception):  # a user's function may not reach beyond its last step
        for step in steps:
            found.append(float(function(step)))
    return found


def model_facts(model: nn.Module) -> dict[str, str]:
    """What changes a model's arithmetic and not its tensors, such as dropout and activations."""
    found, adapters = {}, getattr(model, "peft_config", {})
    shapes = [
        f"r={getattr(each, 'r', None)}, alpha={getattr(each, 'lora_alpha', None)}"
        for each in adapters.values()
    ]
    found["adapter shape"] = "; ".join(shapes) or "none"  # as older folders store it
    for name, adapter in adapters.items():
        settings = {k: x for k, x in _shared(vars(adapter)).items() if k not in ("r", "lora_alpha")}
        found |= _facts(f"adapter{f' {name}' * (name != 'default')} ", settings)
    to_dict = getattr(getattr(model, "config", None), "to_dict", None)
    if callable(to_dict):  # the layers of transformers change with its version; the config doesn't
        config: Any = to_dict()
        return found | _facts("model config ", _shared(_flattened(config)))
    values: dict[str, list[Any]] = {}
    kinds = set()
    for module in model.modules():
        kind, constants = type(module), getattr(module, "__constants__", ())
        if kind.__module__.startswith("torch.nn.modules.") and not any(module.children()):
            kinds.add(kind.__name__)
        for key, x in vars(module).items():
            if isinstance(x, float) or (key in constants and not isinstance(x, bool)):
                values.setdefault(f"{kind.__name__}.{key}", []).append(x)
    values = {k: x for k, x in _shared(values).items() if not k.endswith(("features", "channels"))}
    return found | _facts("model ", {"layers": sorted(kinds), **values})


def trainer_facts(args: Any) -> dict[str, str]:
    """The arguments of a Trainer that its optimizer and scheduler don't show, and those that TRL
    or a user's subclass adds."""
    base = {each.name for each in dataclasses.fields(sys.modules["transformers"].TrainingArguments)}
    added = {f.name: getattr(args, f.name) for f in dataclasses.fields(args) if f.name not in base}
    known = {name: getattr(args, name) for name in _TRAINING_ARGUMENTS if hasattr(args, name)}
    clipping = {"clipping (max_grad_norm)": _text(args.max_grad_norm or 0)}
    added = {k: x for k, x in _shared(added).items() if not k.endswith(("batch_size", "kwargs"))}
    return clipping | _facts("Trainer argument ", known | added)


def clipping_in_progress() -> str:
    """Inside a clipping function of torch: what it was asked for, in words; "" elsewhere."""
    given: dict[str, Any] = {}
    frame: Any = sys._getframe(1)
    while frame is not None:
        if frame.f_globals.get("__name__") == "torch.nn.utils.clip_grad":
            given |= frame.f_locals
        frame = frame.f_back
    if "clip_value" in given:
        return f"values to {_text(given['clip_value'])}"
    if math.isinf(float(given.get("max_norm", math.inf))):  # only asks for the norm
        return ""
    order = float(given.get("norm_type", 2))
    return f"{f'{order:g}-' * (order != 2)}norm to {_text(given['max_norm'])}"


def _shared(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Without the settings that may differ between hosts, and without paths and secrets."""
    return {
        key: value
        for key, value in settings.items()
        if not _OF_HOST.search(key.rpartition(".")[2])
        and not (isinstance(value, str) and re.search(r"[/\\]", value))
    }


def _flattened(config: Mapping[str, Any]) -> dict[str, Any]:
    found = {}
    for key, value in config.items():
        if isinstance(value, dict) and key.endswith("_config") and not _OF_HOST.search(key):
            found |= {f"{key}.{k}": x for k, x in _flattened(value).items()}
        elif not key.startswith("_"):
            found[key] = value
    return found


def _facts(prefix: str, values: Mapping[str, Any]) -> dict[str, str]:
    known = {k: x for k, x in values.items() if not k.startswith("_") and _plain(x) is not None}
    facts = [(f"{prefix}{key}"[:_MAX_TEXT], _text(value)) for key, value in known.items()]
    if rest := facts[_MAX_FACTS:]:
        facts[_MAX_FACTS:] = [(f"{prefix}settings from {rest[0][0]}", short_digest(repr(rest)))]
    return dict(facts)


def _text(value: Any) -> str:
    """A value in at most `_MAX_TEXT` characters; the end of a longer one is a digest."""
    text = _plain(value) or "none"
    return text if len(text) <= _MAX_TEXT else f"{text[: _MAX_TEXT - 15]}... ({short_digest(text)})"


def _plain(value: Any) -> str | None:
    """Numbers, words and their containers as every host writes them; None for anything else.

    >>> _plain({"b": (0.9, 0.1 + 0.2), "a": {2, 1}}), _plain(print)
    ('a=(1, 2), b=(0.9, 0.3)', None)
    """
    if isinstance(value, enum.Enum):
        value = value.value
    if getattr(value, "ndim", None) == 0 and hasattr(value, "item"):  # of torch or numpy
        value = value.item()
    if isinstance(value, float):  # fewer digits than float32 has, which libraries may round apart
        return f"{value:.6g}"
    if value is None or isinstance(value, bool | int | str):
        return str(value)
    if isinstance(value, Mapping):
        keys, values = [f"{key}=" for key in value], list(value.values())
    elif isinstance(value, list | tuple | set | frozenset):
        keys, values = [""] * len(value), list(value)
    else:
        return None
    parts = []
    for key, each in zip(keys, values, strict=True):
        if (text := _plain(each)) is None:
            return None
        parts.append(f"{key}({text})" if ", " in text else f"{key}{text}")
    return ", ".join(parts if isinstance(value, list | tuple) else sorted(parts))
