"""Cuts a loader's global batches by the ranks' shares, and follows which batch a script trains on.

`_passes.py` explains global batches, their positions, and the stages through which they go.
"""

from __future__ import annotations

import contextlib
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch.nn.parallel import DistributedDataParallel

from thinwire._base.torch_internals import (
    BatchNorm,
    loader_parts,
)
from thinwire.loop.batches._guards import tensors_in
from thinwire.loop.batches._orders import samplers_in
from thinwire.loop.batches._passes import GlobalBatch, Pass
from thinwire.loop.batches._sizes import in_proportion
from thinwire.loop.batches._takeover import taken_over
from thinwire.loop.core._division import Obstacle
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer

_SKIPS = "the script skips a batch of another size, or gives it the usual one"

_MOST_AHEAD = 8
"""Batches that a script is taken to hold at a step's end. It has skipped any further ones."""

_SEARCHED = 64
"""Earlier batches among which an input's size is looked for, if the script holds more."""

_KEPT_TENSORS = 256
"""With a value for each sample, such as weights. A Trainer loads a whole step's batches at once."""


class _Layout(NamedTuple):
    """Which axis of a model's first input counts the samples, and its length for so many."""

    axis: int
    length: int
    samples: int


class Shares(NamedTuple):
    """The proportions in which one loader's global batches are cut, from a position on.

    Attributes:
        position: the first global batch that gets them.
        loader: refers to `Pass.loader`.
        parts: each rank's proportion.
        least: the smallest size that a batch is given.
    """

    position: int
    loader: Callable[[], Any]
    parts: tuple[float, ...]
    least: int


class Feed:
    """Watches all DataLoaders of a process, since a pass begins before its training does.

    Args:
        rank: this process's rank.
        size: the number of ranks.
        fixed: the parts that hold from the first step; None if only `set_shares` gives any.
        on_fixed: called with each global batch that is cut by those parts.
        on_skip: called with the reason if the script skips batches of a size that is new to it.

    Attributes:
        current: the pass that the script trains on.
        models: the wrapped models, whose mode says whether a new pass is going to train.
        named: the batch sampler of a trainer's loader. A Trainer reads it in evaluation mode.
        allowed_skips: batches of a new size that may be skipped, as a script skips bad ones.
        ahead: the most batches that were lately drawn before their step had ended.
        shapes_vary: whether the inputs' sizes have depended on more than their number of samples.
        loaded: copies of the last batches' small tensors; None once nothing needs them.
        is_loading: whether a loader is making a batch.
        num_requests: how often a loader has been asked for a batch.
        lost: returns the lost ranks whose samples the others take over.
        before_pass: called before a new pass over any loader draws its first batch.
    """

    def __init__(
        self,
        rank: int,
        size: int,
        fixed: tuple[float, ...] | None,
        on_fixed: Callable[[GlobalBatch], None],
        on_skip: Callable[[str], None],
    ):
        self.current: Pass | None = None
        self.models: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()
        self.named: Any = None
        self.allowed_skips = 0
        self.ahead = 0
        self.shapes_vary = False
        self.loaded: deque[torch.Tensor] | None = None
        self.is_loading = False
        self.num_requests = 0
        self.lost: Callable[[], Sequence[int]] = tuple
        self.before_pass: Callable[[], None] = lambda: None
        self._rank = rank
        self._size = size
        self._fixed = fixed
        self._on_fixed = on_fixed
        self._on_skip = on_skip
        self._passes: weakref.WeakKeyDictionary[Any, Pass] = weakref.WeakKeyDictionary()
        self._schedule: list[Shares] = []
        self._active: list[Pass] = []  # asked for a batch since the last training forward pass
        self._guessed: Pass | None = None
        self._others_in_a_row = 0
        self._obstacle: Obstacle | None = None
        self._follows_size = True  # whether the inputs have had all samples of each equal batch
        self._ahead_in_pass = 0
        self._most_untrained = 0
        self._latest: Pass | None = None  # over the training's loader
        self._trained: Pass | None = None  # the last that had a backward pass
        self._skipped_before = 0
        self._trained_sizes: set[int] = set()
        self._layout: _Layout | None = None
        self._first_size: tuple[int, int] | None = None  # the inputs' values, and their samples

    def watch(self, undo: contextlib.ExitStack) -> None:
        """Follow torch's loaders until `undo` is closed."""
        undo.callback(observer.indices.listen(Listener.UNEQUAL, self._draw))
        undo.callback(observer.batch.listen(Listener.UNEQUAL, self._deliver))

    @property
    def global_batch(self) -> GlobalBatch | None:
        """The global batch that the script trains on, if its loader could be divided."""
        current = self.current
        if current is None or not 0 <= current.current < len(current.drawn):
            return None
        return current.drawn[current.current]

    @property
    def obstacle(self) -> Obstacle | None:
        """Why the training's batches can't be divided, as far as this rank can tell."""
        if self.current is None:
            return Obstacle("the loop doesn't read its batches from a DataLoader")
        return self._obstacle or self.current.obstacle

    @property
    def is_elsewhere(self) -> bool:
        """Whether another loader, or another pass, has been read since the last training batch."""
        return any(other is not self.current for other in self._active)

    @property
    def drawn_ahead(self) -> list[GlobalBatch]:
        """The global batches after the present one that are cut already."""
        current = self.current
        return [] if current is None else current.drawn[current.current + 1 :]

    def set_shares(self, position: int, parts: Sequence[float], least: int) -> int:
        """Cut the training's batches in these proportions from a position on, and no others.

        Returns:
            The position from which they really hold, since a batch that has been drawn stays.
        """
        assert self.current is not None
        shares = Shares(position, _reference(self.current.loader), tuple(parts), least)
        self._schedule = [*self._schedule[-4:], shares]
        same = [x for x in self._passes.values() if x.loader is self.current.loader]
        return max([position, *(x.offset + len(x.drawn) for x in same if not x.evaluates)])

    def stop_guessing(self) -> None:
        """Give the fixed parts to no further loader."""
        self._fixed = None

    # Drawing.

    def _draw(self, plain: Callable[[Any], Any], iterator: Any) -> Any:
        one_pass = self._pass_of(iterator)
        if one_pass.order is None:
            return plain(iterator)
        index = len(one_pass.drawn)
        own = one_pass.order.draw(index, partial(plain, iterator))
        if not one_pass.batch:
            one_pass.batch = len(own)
            if self._trained is not None and one_pass.repeats(self._trained):
                one_pass.loader = self._trained.loader
        is_full = len(own) == one_pass.batch
        sizes = (len(own),) * self._size
        global_batch = GlobalBatch(one_pass.offset + index, sizes, False, is_full)
        shares = self._shares_at(one_pass, global_batch.position)
        is_trained = self.current is not None and self.current.loader is one_pass.loader
        lost = self.lost() if is_trained and not one_pass.evaluates else ()
        if shares is not None or lost:
            own, global_batch = self._cut(one_pass, global_batch, own, shares, lost)
        one_pass.add(global_batch)
        if global_batch.is_divided and one_pass.guessed and not lost:
            self._on_fixed(global_batch)
        return own

    def _pass_of(self, iterator: Any) -> Pass:
        known = self._passes.get(iterator)
        if known is not None and known.indices is loader_parts(iterator)[0]:
            return known
        self.before_pass()
        self.loaded = self.loaded or deque(maxlen=_KEPT_TENSORS)  # it may begin a new training
        offset = 0 if self.current is None else self.current.end
        new = self._passes[iterator] = Pass(iterator, offset, self._rank, self._size)
        if self._fixed is not None and new.order is not None:
            self._guess(new)
        return new

    def _guess(self, new: Pass) -> None:
        """Fixed shares can't wait for a step to show the training's loader. It is the one that a
        trainer has named, or that is begun while a wrapped model is in training mode, and no other
        is being trained on."""
        current = self.current
        if current is not None and current.batches is new.batches:
            new.guessed = current.guessed
            return
        if current is not None and not current.is_exhausted and current in self._passes.values():
            return
        is_named = any(part is self.named for part in samplers_in(new.batches, new.dataset))
        new.guessed = is_named or any(ddp.module.training for ddp in self.models)
        last, self._guessed = self._guessed, new if new.guessed else None
        is_repeated = current is None and last is not None and last.batches is new.batches
        if is_repeated and last is not None and last.is_exhausted and not last.evaluates:
            self._on_skip(_SKIPS)  # a whole pass has gone by without a forward pass

    def _shares_at(self, one_pass: Pass, position: int) -> Shares | None:
        shares = next((x for x in reversed(self._schedule) if x.position <= position), None)
        if shares is not None and shares.loader() is one_pass.loader:
            return shares if len(set(shares.parts)) > 1 else None
        if one_pass.guessed and self._fixed is not None:
            least = 2 if any(map(has_batch_norm, self.models)) else 1  # it refuses a single sample
            return Shares(position, _reference(one_pass.loader), self._fixed, least)
        return None

    def _cut(
        self,
        one_pass: Pass,
        even: GlobalBatch,
        own: Any,
        shares: Shares | None,
        lost: Sequence[int],
    ) -> tuple[Any, GlobalBatch]:
        if not (under_ddp := one_pass.ranks_batches(own)):
            return own, even
        batches: Sequence[list[Any]] = under_ddp
        # DDP weighs batches of different sizes alike, which no other cut would repeat.
        if shares is not None and len(set(map(len, batches))) == 1:
            samples = iter([sample for batch in batches for sample in batch])
            sizes = in_proportion(len(own), shares.parts, shares.least)
            batches = [list(islice(samples, size)) for size in sizes]
        if lost:
            batches = taken_over(batches, lost)
        if list(batches) == list(under_ddp):
            return own, even
        return batches[self._rank], even._replace(sizes=tuple(map(len, batches)), is_divided=True)

    # Delivering.

    def _deliver(self, plain: Callable[[Any], Any], iterator: Any) -> Any:
        one_pass = self._pass_of(iterator)
        self.num_requests += 1
        if self._active[-1:] != [one_pass]:
            self._active = [*self._active[-1:], one_pass]
        self._check_skips(one_pass)
        self.is_loading = True
        try:
            batch = plain(iterator)
        except StopIteration:
            one_pass.is_exhausted = True
            raise
        finally:
            self.is_loading = False
        one_pass.delivered += 1
        if self.loaded is not None:
            tensors = tensors_in([batch])
            self.loaded += [
                x.detach().clone()
                for x in tensors
                if x.shape[:1] == (x.numel(),) and x.numel() <= one_pass.batch * self._size
            ]
        return batch

    def _check_skips(self, one_pass: Pass) -> None:
        """The script asks for a batch. If it holds more than ever, it has skipped one."""
        if not self._may_train(one_pass):
            return
        if self._num_new_held(one_pass):
            self.check_held()
        elif one_pass is self.current:
            self._most_untrained = max(self._most_untrained, one_pass.delivered - one_pass.trained)

    def check_held(self) -> None:
        """The script is done with the batches that it has got, by a `continue` or a `break`."""
        skipped = 0 if self._latest is None else self._num_skipped(self._latest)
        if self._skipped_before + skipped > self.allowed_skips:
            self._on_skip(_SKIPS)

    def _num_skipped(self, one_pass: Pass) -> int:
        return max(self._num_new_held(one_pass) - self._most_untrained, 0)

    def _num_new_held(self, one_pass: Pass) -> int:
        """The batches of a new size that the script has got last, and hasn't trained on."""
        count = 0
        for global_batch in reversed(one_pass.drawn[one_pass.trained : one_pass.delivered]):
            if self._is_new_size(global_batch):
                count += 1
            elif global_batch.is_full:
                break
        return 0 if one_pass.evaluates else count

    def _may_train(self, one_pass: Pass) -> bool:
        """Whether it is a pass over the training's loader. A new one ends the one before."""
        if self.current is None or one_pass.loader is not self.current.loader:
            return False
        if self._latest is not None and self._latest is not one_pass:
            self.check_held()
            self._skipped_before += self._num_skipped(self._latest)
        self._latest = one_pass
        return not one_pass.evaluates

    def _is_new_size(self, global_batch: GlobalBatch) -> bool:
        is_known = global_batch.sizes[self._rank] in self._trained_sizes
        return global_batch.is_divided and global_batch.is_full and not is_known

    # Training.

    def on_evaluation(self) -> None:
        """A wrapped model begins a forward pass without gradients."""
        if self._active and self._active[-1].current < 0:
            self._active[-1].evaluates = True

    def on_forward(self, inputs: Sequence[Any]) -> bool:
        """A training forward pass begins. Returns whether that is the first of its batch."""
        before = self.global_batch
        self._find_pass()
        current = self.current
        if current is None:
            return False
        current.evaluates = False  # a script may ask its model before it trains on the batch
        if current.trained > current.current:
            current.current = min(current.current + 1, current.delivered - 1)
        if (global_batch := self.global_batch) is None or global_batch is before:
            return False
        tensors = [tensor for tensor in tensors_in(inputs) if tensor.dim()]
        if tensors:
            self._match(current, tensors[0].shape)
        self._note_shapes(tensors)
        return True

    def _find_pass(self) -> None:
        active, self._active = self._active, []
        # A thread that prefetches may have read its batch before an evaluation's last.
        candidates = [x for x in active if x.delivered and not (x.evaluates and x.is_exhausted)]
        if not candidates:
            return
        last = candidates[-1]
        has_others = any(x.batches is not last.batches and not x.is_exhausted for x in candidates)
        self._others_in_a_row = self._others_in_a_row + 1 if has_others else 0
        comes_back = last is not self.current and last.current >= 0
        if comes_back or self._others_in_a_row > 1:
            self._obstacle = Obstacle("the steps read from several loaders")
        if last is not self.current:
            self.ahead, self._ahead_in_pass = self._ahead_in_pass, 0
            self._most_untrained = max(self._most_untrained, min(last.delivered - 1, 1))
            self.current = last

    def _match(self, current: Pass, shape: Sequence[int]) -> None:
        """Counting forward passes goes wrong if a script skips batches, or makes two steps of one.
        That matters only where the sizes change, and there an input's shape shows the batch."""
        now = current.current

        def fits(index: int) -> bool:
            return shape[axis] * samples == length * current.drawn[index].sizes[self._rank]

        if self._layout is None:
            own = current.drawn[now].sizes[self._rank]
            axis = list(shape).index(own) if own in shape else 0
            self._layout = _Layout(axis, shape[axis], own)
        axis, length, samples = self._layout
        if axis >= len(shape) or fits(now):
            return
        later = range(now + 1, min(current.delivered, len(current.drawn)))
        # An input that only seems to be a multiple of the batch would hold the count back for good.
        earlier = range(now - 1, max(now - _SEARCHED, -1), -1) if length == samples else ()
        found = next(filter(fits, [*later, *earlier]), None)
        if found is not None:
            current.current = found
        elif not current.drawn[now].is_divided or length != samples:
            self._follows_size = False
        elif self._follows_size and self._is_new_size(current.drawn[now]):
            own = current.drawn[now].sizes[self._rank]
            reason = f"the script gives its model {shape[axis]} of a batch's {own} samples"
            self._obstacle = Obstacle(reason)

    def _note_shapes(self, tensors: Sequence[torch.Tensor]) -> None:
        global_batch = self.global_batch
        assert global_batch is not None
        own = global_batch.sizes[self._rank]
        values = sum(tensor.numel() for tensor in tensors)
        if self._first_size is None:
            self._first_size = values, own
        first_values, first_samples = self._first_size
        self.shapes_vary |= not values or values * first_samples != first_values * own

    def on_backward(self) -> bool:
        """The present batch has had a backward pass. Returns whether that is its first."""
        is_first = False
        if self.current is not None:
            is_first = self.current.trained <= self.current.current
            self.current.trained = self.current.current + 1
            self._trained = self.current
        if (global_batch := self.global_batch) is not None:
            self._trained_sizes.add(global_batch.sizes[self._rank])
            self._skipped_before = 0
        return is_first

    def on_step(self) -> None:
        """An optimizer step has ended."""
        current = self.current
        if current is None:
            return
        if current.delivered - current.trained > _MOST_AHEAD:  # as a resumed script does
            current.trained = current.delivered - _MOST_AHEAD
            current.current = current.trained - 1
        self._ahead_in_pass = max(self._ahead_in_pass, len(current.drawn) - current.trained)
        self.ahead = max(self.ahead, self._ahead_in_pass)


def has_batch_norm(model: torch.nn.Module) -> bool:
    """Whether a model normalizes by the statistics of one rank's batch."""
    norms = (x for x in model.modules() if isinstance(x, BatchNorm) and x.training)
    return any(not isinstance(norm, torch.nn.SyncBatchNorm) for norm in norms)


def _reference(batches: Any) -> Callable[[], Any]:
    try:
        return weakref.ref(batches)
    except TypeError:  # a class with slots
        return lambda: batches
