"""Sees to it that a script's files hold the shared model, or says once why not.

Tensors are recognised by their values (`_origins.py`), so it doesn't matter how a script has named
or derived them. A copy, cast or slice of this rank's present weights is replaced by the mean's.
What a script has computed from them, such as a moving average, is written as it is.

Writers that thinwire doesn't know, such as h5py or `tofile`, need an array. So the mean also takes
the place of a weight that the script turns into one.
"""

from __future__ import annotations

import contextlib
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from thinwire.checkpoints.fingerprints import checksums
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.loop.shared._model import always_equal
from thinwire.loop.shared._origins import beginnings, copied_from
from thinwire.loop.shared._sharing import Sharing
from thinwire.loop.shared._writes import Item, items_in, with_tensors
from thinwire.wire.staging import to_host

_WRAPPING = ("thinwire.loop.observer.", "thinwire._base.patching")

_watched: list[Sharing] = []
_unpatch: list[Callable[[], None]] = []


def watch_files(sharing: Sharing) -> Callable[[], None]:
    """Look at each file that the script writes; returns what to call at the training's end."""
    if not _watched:
        _unpatch.append(observer.write.listen(Listener.FILES, _on_write))
        _unpatch.append(observer.array.listen(Listener.FILES, _on_array))
    _watched.append(sharing)

    def stop() -> None:
        _watched.remove(sharing)
        while _unpatch and not _watched:
            _unpatch.pop()()

    return stop


def _on_write(write: Callable[[list[Any], str], Any], content: list[Any], file: str) -> Any:
    """Write the shared weights in the place of this rank's own. May block."""
    sharings = [x for x in _watched if x.loop.steps > 0 and not always_equal(x.loop.method)]
    items = items_in(content) if sharings else []
    # With `tw.state_dict()` it is a rank's own checkpoint, and a resume needs the rank's weights.
    if not items or any(item.key.rpartition(".")[2] == "shared_rng" for item in items):
        return write(content, file)
    with contextlib.ExitStack() as undo:
        for sharing in sharings:
            undo.callback(sharing.after_file)
            copies = _own_copies(sharing, items)
            saves_mean = sharing.showing and any(_are_shared([item.tensor for item in items]))
            if (copies or saves_mean) and (reason := sharing.show_for_file()):
                sharing.warn_of_own(f"writes its own model to {file}", reason)
                break
            content = with_tensors(content, {source: cut() for source, cut in copies.items()})
            items = items_in(content)
        return write(content, file)


def _on_array(plain: Callable[..., Any], x: torch.Tensor, /, *args: Any, **kwargs: Any) -> Any:
    """Convert the mean in the place of one of this rank's weights, or of a copy. May block."""
    for sharing in _watched:
        may_be_weight = sharing.local and x.numel() in sharing.model.sizes and x.is_floating_point()
        if may_be_weight and sharing.may_ask and not _is_called_by_thinwire():
            x = _shared_for(sharing, x)
    return plain(x, *args, **kwargs)


def _is_called_by_thinwire() -> bool:
    """Whether the code that has called the observer's wrapper of `numpy` is thinwire's."""
    frame: Any = sys._getframe(2)
    while frame.f_back and frame.f_globals.get("__name__", "").startswith(_WRAPPING):
        frame = frame.f_back
    return frame.f_globals.get("__name__", "").startswith("thinwire.")


def _shared_for(sharing: Sharing, x: torch.Tensor) -> torch.Tensor:
    """The mean's values if `x` has a whole weight's, in any shape or dtype; otherwise `x`."""
    if type(x.data) is not torch.Tensor or x.layout is not torch.strided or x.is_meta:
        return x
    params = sharing.model.trained_of_size(x.numel())
    if any(x.data_ptr() == param.data_ptr() for param in params.values()):
        sharing.show_for_array()  # the mean lies in that very memory
        return x
    if not x.is_cpu or x.min() == x.max():  # any tensor of zeros equals a bias that is still zero
        return x
    own = sharing.model.own_values(params)
    # Most such tensors are outputs. Their first value tells that, for one wait and no large copy.
    firsts = to_host(*(weight.data[(0,) * weight.dim()] for weight in own.values()))
    for (name, weight), first in zip(own.items(), firsts, strict=True):
        if first.to(x.dtype) != x[(0,) * x.dim()]:
            continue
        for cut in (torch.detach, torch.t) if weight.dim() == 2 else (torch.detach,):
            if torch.equal(cut(weight.data).reshape(x.shape).to(x), x):
                sharing.show_for_array()
                shown = cut(params[name].data).reshape(x.shape)
                return shown.to(x, copy=True) if sharing.showing else x
    return x


def _own_copies(sharing: Sharing, items: Sequence[Item]) -> dict[int, Callable[[], Any]]:
    """By the `id` of each copy of this rank's weights: how to take the same from the model anew."""
    params, tensors = dict(sharing.model.module.named_parameters()), [x.tensor for x in items]
    own = sharing.model.own_values(sharing.model.weights().params)
    if sharing.ranks_agree() and all(_are_shared(list(own.values()))):
        return {}
    known, origins = _are_shared(tensors), copied_from(tensors, own)
    copies: dict[int, Callable[[], Any]] = {}
    rest, counts, older = [], Counter(origins), all(known)
    for (_, x, source), name, was_shared in zip(items, origins, known, strict=True):
        if not name:
            rest += [] if was_shared or not x.is_floating_point() else [(x, source)]
            continue
        # What this rank hasn't changed, another may have. But a file may also hold an older model.
        present = x.data_ptr() == own[name].data_ptr() or (counts[name] == 1 and not older)
        if present or not was_shared:
            copies[id(source)] = lambda param=params[name], x=x: param.detach().to(x)
    for (x, source), matches in zip(rest, beginnings([x for x, _ in rest], own), strict=True):
        for match in matches:
            part = match.cut(own[match.name], x)
            if part is not None and torch.equal(part, x):
                copies[id(source)] = partial(match.cut, params[match.name], x)
    return copies


def _are_shared(tensors: Sequence[torch.Tensor]) -> list[bool]:
    return [any(checksum in x.model.shared for x in _watched) for checksum in checksums(tensors)]
