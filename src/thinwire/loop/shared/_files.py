"""Sees to it that a script's files hold the shared model, or says at each file why not.

Tensors are recognised by their values, so it doesn't matter how a script has renamed, copied or
moved them. A copy of this rank's present weights is replaced by the mean. Other tensors that look
like the model, but that the ranks have never shared, were made from this rank's weights alone.
A script may write those after the training, so its files are watched until another one begins.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import torch

from thinwire.checkpoints.fingerprints import checksums
from thinwire.loop.shared._model import always_equal
from thinwire.loop.shared._sharing import Sharing, warn
from thinwire.loop.shared._writes import has_method_state, watch_writes, weights_in, with_tensors


class _Watch:
    """Recognises the weights of one training. Once that has ended, it keeps no tensor alive."""

    def __init__(self, sharing: Sharing):
        self.sharing: Sharing | None = sharing
        self.rank, self.shared = sharing.loop.comm.rank, sharing.model.shared
        self.shapes: Counter[torch.Size] = Counter()

    @property
    def needed(self) -> bool:
        """Whether the ranks' weights have differed."""
        loop = self.sharing and self.sharing.loop
        return loop is None or (loop.steps > 0 and not always_equal(loop.method))

    def end(self) -> None:
        assert self.sharing is not None
        model, differed = self.sharing.model, self.needed
        self.sharing, self.shapes = None, Counter(param.shape for param in model.trained)
        if differed:
            model.note_shared([*model.module.parameters(), *model.module.buffers()])
        else:
            _drop([self])


_watches: list[_Watch] = []
_unpatch: list[Callable[[], None]] = []


def watch_files(sharing: Sharing) -> Callable[[], None]:
    """Look at each file that the script writes; returns what to call at the training's end."""
    end_last_watch()
    if not _watches:
        _unpatch.append(watch_writes(_shared_content))
    _watches.append(watch := _Watch(sharing))
    return watch.end


def end_last_watch() -> None:
    """Another training begins, so its files say nothing about the last one's model."""
    _drop([watch for watch in _watches if watch.sharing is None])


def _drop(watches: list[_Watch]) -> None:
    _watches[:] = [watch for watch in _watches if watch not in watches]
    if _unpatch and not _watches:
        _unpatch.pop()()


def _shared_content(content: Any, file: str) -> Any:
    """What a file is to hold: the shared weights in the place of this rank's own. May block."""
    watches = [watch for watch in _watches if watch.needed]
    if not watches or has_method_state(content):  # a resume needs each rank's own weights
        return content
    for watch in watches:
        if watch.sharing is not None:
            watch.shapes = Counter(param.shape for param in watch.sharing.model.trained)
            content, reason = _with_mean(watch.sharing, content)
            if reason:
                watch.sharing.warn_of_own(f"writes its own model to {file}", reason)
                return content
    tensors = _never_shared(content)
    for watch in watches:
        keys = [key for key, x in tensors.items() if x.shape in watch.shapes]
        # Another network may have a few of the same shapes.
        alike = watch.shapes & Counter(tensors[key].shape for key in keys)
        if 2 * alike.total() > watch.shapes.total():
            warn(
                f"rank {watch.rank} writes {file}, and {len(keys)} of its tensors, first "
                f"{keys[0]!r}, are not those of the model that the ranks share. With local steps, "
                "a moving average or an earlier copy of one rank's weights differs from the other "
                "ranks'"
            )
            break
    return content


def _never_shared(content: Any) -> dict[str, torch.Tensor]:
    tensors = dict(weights_in(content))
    pairs = zip(tensors.items(), checksums(tensors.values()), strict=True)
    return {key: x for (key, x), now in pairs if not any(now in w.shared for w in _watches)}


def _with_mean(sharing: Sharing, content: Any) -> tuple[Any, str]:
    """The content with the mean in the place of this rank's weights, or why that can't be."""
    params, tensors = dict(sharing.model.module.named_parameters()), _never_shared(content).values()
    with sharing.own():
        own = sharing.model.weights().params if tensors else {}
    names = dict(zip(checksums(own.values()), own, strict=True))
    copies = [
        (x, names[now]) for x, now in zip(tensors, checksums(tensors), strict=True) if now in names
    ]
    reason = sharing.show_for_file() if copies or sharing.showing else ""
    new = {} if reason else {id(x): params[name].detach().to(x.device) for x, name in copies}
    return with_tensors(content, new), reason
