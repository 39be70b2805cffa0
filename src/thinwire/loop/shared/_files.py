"""Sees to it that a script's files hold the shared model, or says once why not.

Tensors are recognised by their values (`_origins.py`), so it doesn't matter how a script has named
or derived them. A copy, cast or slice of this rank's present weights is replaced by the mean's.
What resembles the weights otherwise, but is nothing that the ranks have shared, gets a warning.
A script may write such tensors after the training, so its files are watched until it trains again.
"""

from __future__ import annotations

import contextlib
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from thinwire._base.advice import method_words
from thinwire.checkpoints.fingerprints import checksums
from thinwire.loop.base._optimizer import state_tensors
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.loop.shared._model import always_equal
from thinwire.loop.shared._origins import copied_from, resemblances
from thinwire.loop.shared._sharing import Sharing, has_modes, warn_once
from thinwire.loop.shared._writes import Item, items_in, with_tensors


class _Watch:
    """Recognises the weights of one training. Once that has ended, it keeps no tensor alive.

    Attributes:
        sharing: None after the training.
        shared: see `SharedModel.shared`.
        outdated: whether the model has been trained further since the end.
        said: the kinds of warnings that it has given.
        undo: takes what is to be undone when the watch is dropped.
    """

    def __init__(self, sharing: Sharing):
        self.sharing: Sharing | None = sharing
        self.rank, self.shared = sharing.loop.comm.rank, sharing.model.shared
        self.outdated, self.undo = False, contextlib.ExitStack()
        self.said: set[str] = set()
        self._modules: list[weakref.ref[torch.nn.Module]] = []
        self._shapes: Counter[torch.Size] = Counter()
        self._buffers: set[str] = set()

    @property
    def needed(self) -> bool:
        """Whether the ranks' weights have differed."""
        loop = self.sharing and self.sharing.loop
        return loop is None or (loop.steps > 0 and not always_equal(loop.method))

    def _follow_model(self) -> None:
        if self.sharing is not None:
            model = self.sharing.model
            self._modules = list(map(weakref.ref, model.module.modules()))
            self._shapes = Counter(param.shape for param in model.trained)
            self._buffers = {name.rpartition(".")[2] for name, _ in model.module.named_buffers()}

    def end(self) -> None:
        """The training has ended."""
        assert self.sharing is not None
        loop = self.sharing.loop
        # A schedule-free optimizer's `eval()` will make new weights, from a state that is shared.
        if not self.needed or (loop.inside_ddp and has_modes(loop.optimizer)):
            return _drop([self])
        self._follow_model()
        model, self.sharing = self.sharing.model, None
        for param in [param for param in model.trained if param.requires_grad][-1:]:
            trained = param.register_post_accumulate_grad_hook(self._on_gradient)
            self.undo.callback(trained.remove)

    def _on_gradient(self, _: torch.Tensor) -> None:
        self.outdated = True

    def strangers(self, items: Sequence[Item], inside_round: bool) -> list[Item]:
        """The items that were made from weights which the ranks haven't shared.

        Args:
            items: those of a file that are no copies of shared tensors.
            inside_round: whether the model had this rank's own weights when the script began to
                write. Otherwise a quantised model or a merged adapter is taken for the shared one.
        """
        self._follow_model()
        modules = [module for ref in self._modules if (module := ref()) is not None]
        every = [p.data for module in modules for p in module.parameters(recurse=False)]
        dense = [p for p in every if type(p) is torch.Tensor and p.layout is torch.strided]
        params = {str(i): p for i, p in enumerate(dense) if p.is_floating_point() and not p.is_meta}
        shared = dict(zip(params, _are_shared(list(params.values())), strict=True))
        if self.sharing is not None:  # a script may write its optimizer's state without the groups
            moments = set(checksums(list(state_tensors(self.sharing.loop.optimizer).values())))
            sums = checksums([x.tensor for x in items])
            items = [x for x, checksum in zip(items, sums, strict=True) if checksum not in moments]
        # Buffers are rank 0's in the shared model, and a running mean resembles a bias.
        items = [x for x in items if x.key.rpartition(".")[2] not in self._buffers]
        items = [x for x in items if inside_round or x.tensor.is_floating_point()]
        origins = copied_from([x.tensor for x in items], params)
        items = [x for x, name in zip(items, origins, strict=True) if not shared.get(name)]
        # Most of the model's shapes are evidence enough. Another network may have a few of them.
        alike = self._shapes & Counter(x.tensor.shape for x in items)
        if 2 * _numel(alike) > _numel(self._shapes):
            return [x for x in items if x.tensor.shape in alike]
        params = {n: p for n, p in params.items() if inside_round or p.shape in self._shapes}
        strangers = []
        for item, probes in zip(
            items, resemblances([x.tensor for x in items], params), strict=True
        ):
            parts = {n for n in params if shared[n] and params[n].shape != item.tensor.shape}
            shared_parts = (
                any(
                    m.exact and shared[m.name] and (m.transposed or m.name in parts)
                    for m in matches
                )
                for matches in probes
                if matches
            )
            strangers += [] if all(shared_parts) else [item]
        return strangers


_watches: list[_Watch] = []
_unpatch: list[Callable[[], None]] = []


def watch_files(sharing: Sharing) -> Callable[[], None]:
    """Look at each file that the script writes; returns what to call at the training's end."""
    end_last_watch()
    if not _watches:
        _unpatch.append(observer.write.listen(Listener.FILES, _on_write))
    _watches.append(watch := _Watch(sharing))
    return watch.end


def end_last_watch() -> None:
    """Another training begins, so its files say nothing about the last one's model."""
    _drop([watch for watch in _watches if watch.sharing is None])


def note_shared(tensors: Sequence[torch.Tensor]) -> None:
    """All ranks have been given these values after the training."""
    for watch in _watches:
        watch.shared.update(dict.fromkeys(checksums(tensors)))


def _drop(watches: list[_Watch]) -> None:
    for watch in watches:
        _watches.remove(watch)
        watch.undo.close()
    if _unpatch and not _watches:
        _unpatch.pop()()


def _on_write(write: Callable[[list[Any], str], Any], content: list[Any], file: str) -> Any:
    """Write the shared weights in the place of this rank's own. May block."""
    _drop([watch for watch in _watches if watch.outdated])
    watches = [watch for watch in _watches if watch.needed]
    items = items_in(content) if watches else []
    # With `tw.state_dict()` it is a rank's own checkpoint, and a resume needs the rank's weights.
    if not items or any(item.key.rpartition(".")[2] == "shared_rng" for item in items):
        return write(content, file)
    sharings = [watch.sharing for watch in watches if watch.sharing is not None]
    inside_round = any(not (sharing.showing or sharing.ranks_agree()) for sharing in sharings)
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
        else:
            _warn_of_strangers(watches, items, file, inside_round)
        return write(content, file)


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
    for (x, source), probes in zip(rest, resemblances([x for x, _ in rest], own), strict=True):
        for match in probes[0] if probes else ():
            part = match.cut(own[match.name], x) if match.exact else None
            if part is not None and torch.equal(part, x):
                copies[id(source)] = partial(match.cut, params[match.name], x)
    return copies


def _warn_of_strangers(
    watches: Sequence[_Watch], items: Sequence[Item], file: str, inside_round: bool
) -> None:
    known = _are_shared([item.tensor for item in items])
    items = [item for item, was_shared in zip(items, known, strict=True) if not was_shared]
    for watch in watches if items else ():
        if strangers := watch.strangers(items, inside_round):
            first = f", first {strangers[0].key!r}," if strangers[0].key else ""
            return warn_once(
                watch.said,
                "strangers",
                f"rank {watch.rank} writes {file}, and {len(strangers)} of its tensors{first} "
                "resemble the weights, but are not the ranks' mean. A moving average or an earlier "
                "copy follows one rank's local steps, in later files too. With "
                f"{method_words('ssgd')} all ranks have the same weights",
            )


def _are_shared(tensors: Sequence[torch.Tensor]) -> list[bool]:
    return [any(checksum in watch.shared for watch in _watches) for checksum in checksums(tensors)]


def _numel(shapes: Counter[torch.Size]) -> int:
    return sum(shape.numel() * count for shape, count in shapes.items())
