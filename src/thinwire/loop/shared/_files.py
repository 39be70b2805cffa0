"""Sees to it that the files of a hooked script hold the shared model, or says at each why not.

Tensors are recognised by their digests, so it doesn't matter how a script has renamed, copied or
moved them. What is neither the rank's present weights nor a model that was once shared, but is
named like the model's parameters, was made from weights that only this rank had.
"""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch
from torch import nn

from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.loop.shared._sharing import Sharing
from thinwire.loop.shared._writes import watch_writes, weights_in, with_tensors

_stop_last: Callable[[], None] | None = None
"""Ends the watch that has outlasted its training."""


def end_last_watch() -> None:
    """Another training begins, so its files say nothing about the last one's model."""
    global _stop_last
    if _stop_last is not None:
        _stop_last()
        _stop_last = None


def watch_saving(model: nn.Module, sharing: Sharing, rank: int) -> Callable[[], None]:
    """Look at each file that the script writes; returns what to call at the training's end.

    A script that has taken this rank's own weights may write them later. Its files are then
    looked at until another training begins.
    """
    end_last_watch()
    stop = watch_writes(lambda content, file: _shared_content(model, sharing, rank, content, file))

    def end() -> None:
        global _stop_last
        stop()
        if sharing.gave_own and _stop_last is None:
            found, known = weakref.ref(model), sharing.shared_marks

            def check(content: Any, file: str) -> Any:
                if (alive := found()) is not None:
                    _warn_of_strange(content, file, rank, alive, known)
                return content

            _stop_last = watch_writes(check)

    return end


def _shared_content(model: nn.Module, sharing: Sharing, rank: int, content: Any, file: str) -> Any:
    """What a file is to hold: the shared weights in the place of this rank's own. May block."""
    params = dict(model.named_parameters())
    shapes = {param.shape for param in params.values()}
    if not sharing.local or not any(x.shape in shapes for _, x in weights_in(content)):
        return content
    own = sharing.own_marks()
    names, known = {mark: name for name, mark in own.items()}, sharing.shared_marks
    shapes = {params[name].shape for name in own}
    found = [(key, x, fingerprint(x)) for key, x in weights_in(content) if x.shape in shapes]
    if not any(m in names or m in known or _name_in(key, x, params) in own for key, x, m in found):
        return content
    if not sharing.show_for_file(file):
        return content
    own_ones = [(x, names[mark]) for _, x, mark in found if mark in names and mark not in known]
    new = {id(x): params[name].detach().to(x.device) for x, name in own_ones}
    _warn_of_strange(content, file, rank, model, known, new)
    return with_tensors(content, new)


def _warn_of_strange(
    content: Any,
    file: str,
    rank: int,
    model: nn.Module,
    known: Collection[str],
    replaced: Collection[int] = (),
) -> None:
    """Warn of another version of the model than any that the ranks have shared."""
    params, strange = dict(model.named_parameters()), []
    for key, x in weights_in(content):
        name = None if id(x) in replaced else _name_in(key, x, params)
        if name is not None and params[name].requires_grad:
            shared = torch.equal(params[name].to(x), x) or fingerprint(x) in known
            strange += [] if shared else [key]
    # Another network may have a few of the same names and shapes.
    if 2 * len(strange) > sum(param.requires_grad for param in params.values()):
        warnings.warn_explicit(
            f"thinwire: rank {rank} writes {file}, and {len(strange)} of its tensors, first "
            f"{strange[0]!r}, are not those of the model that the ranks share. With local steps, a "
            "moving average or an earlier copy of one rank's weights differs from the other ranks'",
            UserWarning,
            __file__,
            0,  # and no registry, so that the same file is told of each time
        )


def _name_in(key: str, tensor: torch.Tensor, params: Mapping[str, torch.Tensor]) -> str | None:
    """The parameter that a key of a file ends with, if it has the tensor's shape.

    >>> x = torch.ones(2)
    >>> _name_in("ema.module.head.weight", x, {"weight": x, "head.weight": x})
    'head.weight'
    """
    parts = key.split(".")
    name = next((n for i in range(len(parts)) if (n := ".".join(parts[i:])) in params), None)
    return name if name is not None and params[name].shape == tensor.shape else None
