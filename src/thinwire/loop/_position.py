"""A loader's position: how far the optimizer steps have come through its data.

Scripts also iterate to evaluate or to look at a batch, and `iter(loader)` doesn't say why. So each
pass moves a position of its own, and a step makes that of the pass which fed it the loader's.
"""

from __future__ import annotations

import functools
import warnings
import weakref
from dataclasses import dataclass, field, replace
from typing import Any

import torch

from thinwire.loop.base._generators import States
from thinwire.loop.core._running import running
from thinwire.loop.hooks._base import open_hooks
from thinwire.loop.observer._calls import may_train
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer


@dataclass
class Position:
    """A place in the data, as checkpoints store it.

    Args:
        epoch: counted from 0.
        done: items that all ranks together have used.
        order: the random generators before the epoch's order was drawn; None before its start.
        grouped: whether several ranks drew that order.
        check: a number of items from the order's start, and their checksum.
        seed: the seed of a stream's random numbers.
        streams: `done` of each loader worker of a stream.
        turn: the worker whose batch is next.
        doubt: why `done` may not be what was trained on.
    """

    epoch: int
    done: int = 0
    order: States | None = None
    grouped: bool | None = None
    check: tuple[int, int] = (0, 0)
    seed: int | None = None
    streams: tuple[int, ...] = ()
    turn: int = 0
    doubt: str = ""


@dataclass(eq=False)
class Pass:
    """One iterator of a loader.

    Args:
        cursor: the loader's cursor.
        position: the position after the last batch that it gave.
        looking: it began without gradients, so probably not to train.
        twin: it began together with another, as in `zip(loader, loader)`.
        resumed: it gives the rest of a loaded epoch.
        gradients: a mark of the model's gradients when it began.
        open: it can still give batches.
        ended: its epoch is over.
        complete: it has given its last batch.
        zipped: since the last step, the epoch of another loader beside it has ended.
        batches: the number of batches that it has given.
        steps: the number of optimizer steps that were taken on its batches.
        paces: `batches` at the first three steps that had new ones.
    """

    cursor: Cursor
    position: Position
    looking: bool
    twin: bool
    resumed: bool
    gradients: str
    open: bool = True
    ended: bool = False
    complete: bool = False
    zipped: bool = False
    batches: int = 0
    steps: int = 0
    paces: list[int] = field(default_factory=list)


_open: weakref.WeakSet[Pass] = weakref.WeakSet()
_fresh: weakref.WeakKeyDictionary[Pass, None] = weakref.WeakKeyDictionary()
"""The passes that gave a batch since the last step, the latest last."""
_cursors: weakref.WeakSet[Cursor] = weakref.WeakSet()
_skipped: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()


class Cursor:
    """The position of one loader. Outside any training, each pass counts as an epoch.

    Attributes:
        passes: the open ones and some closed ones, the latest last.
    """

    def __init__(self) -> None:
        self.passes: list[Pass] = []
        self._trained = False
        self._move(Position(0))
        _cursors.add(self)
        _watch_optimizers()

    def _move(self, position: Position, owner: Pass | None = None) -> None:
        self._position, self._owner = position, owner
        self._untrained: Pass | None = None
        self._accumulated: Pass | None = None
        self._doubted = False

    def go_to(self, position: Position) -> None:
        """Make the next pass start there."""
        _watch_loops()
        self.passes = [pass_ for pass_ in self.passes if pass_.open]
        self._move(position)

    @property
    def _idle(self) -> bool:
        return not (self._trained or running or open_hooks)

    @property
    def last(self) -> Pass | None:
        """The last pass that counts; None if none has since `go_to`."""
        _watch_loops()
        return (self._idle and self._untrained) or self._owner

    @property
    def position(self) -> Position:
        """The position after the last batch that was trained on."""
        last = self.last
        if last is None:
            return self._position
        position = self._position if last is self._owner else last.position
        followed = not last.open and any(p.open and not p.looking for p in self.passes)
        if last.paces == [last.batches] and max(len(running), 1) < last.steps < last.batches:
            return replace(position, doubt="the loop reads batches ahead of its steps")
        return Position(position.epoch + 1) if last.ended or followed else position

    def begin(self, peek: bool) -> Pass:
        """Start a pass. One that is known not to train gets a whole epoch, never a loaded rest."""
        last, looking = self.last, not may_train()
        twin = any(pass_.open and not pass_.batches for pass_ in self.passes)
        position = replace(self._position) if last is None else Position(last.position.epoch + 1)
        if position.order is not None and (looking or peek or twin):
            position = Position(position.epoch + 1)
        new = Pass(self, position, looking, twin, position.order is not None, _gradient_mark())
        fresh = [pass_ for pass_ in self.passes if pass_ in _fresh]
        if fresh and not any(p.open or p.ended or p.looking or p is self._owner for p in fresh):
            backward = not new.resumed and new.gradients != fresh[-1].gradients
            self._accumulated = fresh[-1] if backward else self._accumulated
        if self._accumulated is not None and not looking:
            _accumulate_into(new, self._accumulated.position.epoch + 1)
        if self._idle:
            self._untrained = new
        self.passes = [p for p in self.passes if p.open or p is self._owner] + [new]
        _open.add(new)
        return new

    def gave(self, this: Pass) -> None:
        """Note a batch, before the pass's position moves."""
        _watch_loops()
        this.batches += 1
        _fresh.pop(this, None)
        _fresh[this] = None

    def close(self, this: Pass, exhausted: bool = False) -> None:
        """Note that an iterator has run out or was dropped."""
        if not this.open:
            return
        _watch_loops()
        this.open = False
        this.ended = exhausted or this.zipped or (this.complete and this not in _fresh)
        _open.discard(this)
        if this is not self._owner and not this.looking:
            backward = this.batches > 0 and _gradient_mark() not in ("", this.gradients)
            nested = this.batches > 0 and any(p.open and p.batches for p in self.passes)
            if not this.resumed:
                self._accumulated = this if backward else self._accumulated
            elif this.ended and not (self._owner or self._idle or (nested and not backward)):
                self._end_rest(this, backward or not this.batches or this.zipped)
        if exhausted and this is self._owner:
            for other in list(_open):
                other.zipped = True

    def _end_rest(self, this: Pass, trained: bool) -> None:
        """The rest of a loaded epoch is over without a step: it may have been too short for one."""
        if self._doubted and not trained:
            warnings.warn(
                f"the rest of resumed epoch {this.position.epoch} was read twice without a step, "
                "and now counts as done. Evaluate under torch.no_grad()",
                stacklevel=4,
            )
        if trained or self._doubted:
            self._move(this.position, this)
        else:
            self._doubted = True

    def stepped(self, latest: Pass | None) -> None:
        """Move to the pass that fed a step; `latest` gave the last batch of any loader."""
        this, self._accumulated = self._feeding(latest), None
        if this is not None:
            if self._owner is None and self._position.done and this.looking:
                warnings.warn(
                    f"the rest of resumed epoch {self._position.epoch} is skipped, because the "
                    "training's iter(loader) was called under torch.no_grad(): call it outside",
                    stacklevel=2,
                )
            if len(paces := this.paces) < 3:
                paces.append(this.batches)
                if len(paces) == 3 and paces[0] > paces[1] - paces[0] == paces[2] - paces[1]:
                    this.position.doubt = "the loop reads batches ahead of its steps"
            self._trained = True
            self._move(replace(this.position), this)
        if self._owner is not None and (this is not None or latest is None):
            self._owner.steps += 1
        for pass_ in self.passes:
            pass_.zipped = False

    def _feeding(self, latest: Pass | None) -> Pass | None:
        fresh, owner = [pass_ for pass_ in self.passes if pass_ in _fresh], self._owner
        if not fresh:
            return None
        this = max(reversed(fresh), key=lambda p: (p.open, p is owner, not (p.twin or p.looking)))
        if this.open or this is owner:
            return this
        beside = (owner and owner.open) or (this.ended and any(pass_.open for pass_ in _fresh))
        if this is latest and not (this.looking or beside):
            return this
        if this.ended:
            return None
        # One next(iter(loader)) beside other data is a look. Repeated, it needs new batches.
        repeated = self._doubted or (owner and owner.batches == 1 and not owner.open)
        self._doubted = True
        return this if repeated else None


def _stepped() -> None:
    latest = list(_fresh)[-1] if _fresh else None
    for cursor in _cursors:
        cursor.stepped(latest)
    _fresh.clear()


def _watch_loops() -> None:
    """Hear of the running loops' steps, and of those that a GradScaler has skipped."""
    for hook in open_hooks:
        if hook not in _skipped:
            _skipped[hook] = 0
            hook.undo.callback(observer.scaler_updated.listen(Listener.POSITION, _scaler_updated))
    for loop in running:
        before, _skipped[loop] = _skipped.get(loop), loop.decisions.skipped
        if before is None and not loop.closed:
            loop.events.after_step.listen(Listener.POSITION, _stepped)
            loop.stops.append(observer.scaler_updated.listen(Listener.POSITION, _scaler_updated))
            for pass_ in [pass_ for pass_ in _fresh if not pass_.open]:
                del _fresh[pass_]
        if loop.steps if before is None else before != loop.decisions.skipped:
            _stepped()


def _scaler_updated() -> None:
    if _fresh:
        _stepped()


@functools.cache
def _watch_optimizers() -> None:
    """Hear of steps outside our loops, as under DistributedDataParallel."""
    observer.after_update.listen(
        Listener.POSITION, lambda _: None if running or not _cursors else _stepped()
    )


def _some_gradients() -> list[tuple[torch.Tensor, float]]:
    """A few parameters whose gradient isn't zero, with its size."""
    models = [training.model for training in (*running, *open_hooks)]
    grads = [(p, p.grad) for model in models for p in model.parameters() if p.requires_grad]
    grads = [(param, grad) for param, grad in grads if grad is not None]
    sizes = [(p, float(grad.detach().abs().sum())) for p, grad in grads[:2] + grads[-2:]]
    return [(param, size) for param, size in sizes if size]


def _gradient_mark() -> str:
    return " ".join(str(size) for _, size in _some_gradients())


def _accumulate_into(this: Pass, epoch: int) -> None:
    """Count earlier passes whose gradients await a step, unless the loop then zeroes them."""
    if not (gradients := _some_gradients()):
        return
    param, without, this.position.epoch = gradients[-1][0], this.position.epoch, epoch

    def check(_: torch.Tensor) -> None:
        handle.remove()
        if param.grad is None or not param.grad.abs().sum():
            this.position.epoch = without

    handle = param.register_hook(check)
