"""LAGS: sparsification with error feedback by layer, sent while backward goes on."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice, pairwise
from statistics import median
from typing import ClassVar

import torch

from thinwire import collectives
from thinwire.collectives import all_gather_sparse
from thinwire.compress import LayerwiseTop, add_sets, memory_for, num_kept, prepare
from thinwire.compress.coded import Packing, check_packing, form_for, prepare_coding
from thinwire.compress.cost import scatter_work, selection_work
from thinwire.compress.warmup import check_warmup, warmed
from thinwire.errors import InputError, check_choices
from thinwire.methods._replanning import steps_until_check, was_warming_up
from thinwire.methods._selecting import Select, Updates, by_select, check_source
from thinwire.methods.base import (
    Look,
    Method,
    Paper,
    Traits,
    Wishes,
    lockstep_traits,
    repr_without_defaults,
)
from thinwire.methods.sending import (
    Program,
    Rest,
    Sending,
    agree,
    all_reduce_layers,
    assumed_order,
    finish,
    seen_order,
    written,
)
from thinwire.schedule import Groups, kept_of, layer_ratios, per_tensor, tapered
from thinwire.schedule.costs import fit_cost
from thinwire.wire.base import Comm, Work
from thinwire.wire.staging import HostCopy
from thinwire.worker import Batch, Worker

_LOOKS = 3
"""Steps that are measured before the densities are chosen."""

_WHOLE = 8
"""Elements of tensors sent whole that count as one entry when messages are filled."""

_MOST = 32
"""A message holds at least one of so many parts of a step's entries: each costs time of the
processor, which the backward pass may need."""

_SMALL = 1 << 16
"""Elements of a message up to which tensors sent whole are gathered by their indices."""

_ENTRY = 8
"""Bytes of an entry: the unit of a fit, whatever indices occupy on their way."""


@dataclass(frozen=True, kw_only=True)
class LAGS(Method):
    """Each tensor's largest accumulated gradient entries leave while backward goes on.

    Traffic per worker and step: k entries to P−1 others, the k of all tensors together, of 8 bytes,
    or of about 5.4 at density 0.001 where indices are coded, and small tensors whole by all-reduce,
    all of it beside the backward pass. No staleness of the
    parameters; an entry that isn't sent waits in the error memory. Three more vectors: the memory,
    the one that it becomes when all ranks have come through the step, and the sum. Nothing is lost:
    what was sent is used in full, what wasn't stays.

    Update rule, tensor by tensor in backward order: `a_r = e_r + w_r·g_r`; `s_r` = the k entries of
    a_r largest in magnitude; `e_r = a_r − s_r`; the exchange of `s_r` begins. After backward
    `x ← x − lr · Σ_r s_r`.

    With `adaptive`, k is the paper's: as many entries as can be chosen and gathered while the next
    gradient is being computed, and never fewer than `density` says. Three steps are measured for
    that, not overlapped, with more entries from one to the next, and rank 0's figures decide for
    all. A real run then follows its own clock and doesn't repeat bit for bit; the authors' own
    figures are of a fixed density. In a script, k is chosen once more if the steps are over twice
    as fast 32 steps later, as after a warm-up.

    Departures from the paper: the learning rate is applied after the sum, as in the authors' code;
    a tensor that would send 1/P of its entries or more is sent whole, which is fewer bytes;
    neighbours share messages, each tensor still chosen from by itself.

    Args:
        density: k / m of each tensor, in (0, 1]; with `adaptive` the least: 0.001 in the paper, and
            0.004 for an LSTM.
        warmup: steps over which the density falls to what it is, in four stages, 25, 6.3, 1.6 and
            0.4 % on the way to 0.1 %; 0 for none.
        adaptive: choose k by the ratio of communication to computation.
        dense_below: tensors of fewer elements are sent whole; 0 for none.
        merge: a message takes half of the entries that are still to come, and no fewer than
            these, or eight times as many elements of tensors that are sent whole; 0: a message for
            each tensor. Few large messages cost the least time of the processor, and a small last
            one is waited for the shortest.
        packing: "coded": indices travel near their entropy; "plain": in 4 bytes; "auto": coded in
            messages of 4,096 entries or more, below which coding takes longer than it saves: of few
            tensors at density 0.001. Where the code is no smaller, indices go as they are. The
            result is the same.
        delta_every: log δ of each tensor every so many steps, 0 for never: the squared error of the
            sum of selections over that of a random selection from the sum, which the convergence
            proof assumes to be at most 1. It takes an all-reduce of the whole memory.
        select: "gradients" is the paper's form. "updates" is ours, for Adam and its kin: each
            worker takes its own optimizer's step, sends the largest of its unsent updates, and
            keeps the rest in its weights. That takes two more vectors, and one dense average at
            the end. The entries then travel during the whole next step, and `adaptive` chooses
            one density for all tensors, at which they fit into that step.
        lr_scale: multiplies the learning rate of each worker's own steps, as in `localsgd` (ours).
            It needs `select="updates"`.
        scale_beta2: gives Adam's second moment as many samples as under DDP, as in `localsgd`.

    Example:
        >>> LAGS(density=0.001).adaptive
        False
    """

    density: float = 0.01
    warmup: int = 0
    adaptive: bool = False
    dense_below: int = 256
    merge: int = 1024
    packing: Packing = "auto"
    delta_every: int = 0
    select: Select = "gradients"
    lr_scale: float = 1.0
    scale_beta2: bool = False

    paper: ClassVar[Paper | None] = Paper(
        authors="Shi, Tang, Wang, Zhao, Li and Chu",
        title="Layer-wise Adaptive Gradient Sparsification for Distributed Deep Learning with "
        "Convergence Guarantees",
        venue="ECAI",
        year=2020,
        url="https://arxiv.org/abs/1911.08727",
    )
    traits: ClassVar[Traits] = by_select(
        lockstep_traits(
            traffic="8·k·(P−1), about 5.4·k·(P−1) coded, + 8·(P−1)/P · what is sent whole, during "
            "backward",
            staleness="0; unsent entries wait",
            kind="overlapped",
            packets_only=True,
        )
    )

    @classmethod
    def looks(cls, wishes: Wishes) -> Sequence[Look]:
        """See `Method`."""
        return (Look(settings={"density": wishes.density}, slow=True),)

    @property
    def alike_after(self) -> int:
        """See `Method`."""
        return 5 if self.adaptive else 2  # it looks at the times of its first steps

    def __repr__(self) -> str:
        return repr_without_defaults(self, "select", "lr_scale", "scale_beta2")

    def __post_init__(self) -> None:
        check_warmup(self.density, self.warmup)
        check_packing(self.packing)
        check_choices(self)
        check_source(self.select, self.lr_scale, self.scale_beta2)
        for key in ("dense_below", "merge", "delta_every"):
            if getattr(self, key) < 0:
                raise InputError(f"{key} = {getattr(self, key)}: at least 0 is needed")

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        if self.select == "updates":
            self._train_on_updates(w)
            return
        unknown = torch.full((2, len(w.layers)), -1, dtype=torch.int64, device="cpu")
        found = w.remember("found", unknown, ranks="alike")
        step = _Step(self, w, w.remember("memory", memory_for(w.params), ranks="sum"))
        if int(found[0, 0]) < 0:
            self._learn(w, step, found)
        else:
            step.arrange(*found.tolist())
        for batch in w.batches():
            step.train(batch)

    def _train_on_updates(self, w: Worker) -> None:
        updates = Updates(w)
        step = _Step(self, w, updates.memory_P)
        order = assumed_order(w)
        step.arrange(order, self._least(w, order))
        batches = updates.batches()
        if self.adaptive and w.size > 1:
            unknown = torch.full((2, len(w.layers)), -1, dtype=torch.int64, device="cpu")
            found = w.remember("found", unknown, ranks="alike")
            if int(found[0, 0]) >= 0:
                step.arrange(*found.tolist())
            else:
                assumed = self._adapt_to_step(w, step, updates, batches, found)
                first = islice(batches, steps_until_check(w))
                step_times = [step.train_on_updates(batch, updates) for batch in first]
                if was_warming_up(w, assumed, step_times):
                    self._adapt_to_step(w, step, updates, batches, found)
        for batch in batches:
            step.train_on_updates(batch, updates)

    def _adapt_to_step(
        self,
        w: Worker,
        step: _Step,
        updates: Updates,
        batches: Iterator[Batch],
        found: torch.Tensor,
    ) -> float:
        """`_adapt` for entries that travel during the whole next step."""
        order, looks = assumed_order(w), []
        for batch in islice(batches, _LOOKS):
            density = self._density_of_look(len(looks))
            looks.append(step.look_at_updates(batch, updates, order, density))
        if len(looks) < _LOOKS:
            return 0.0
        step.arrange(*agree(w, [order, self._hidden_behind_step(w, order, looks)], found))
        return median(look.computing for look in looks)

    def _learn(self, w: Worker, step: _Step, found: torch.Tensor) -> None:
        """Train on as many batches as it takes to know the order, and how much to send."""
        order = assumed_order(w)
        step.arrange(order, self._least(w, order))
        if w.size == 1 or not (self.merge or self.adaptive):
            return
        order = seen_order(w, lambda batch: step.train(batch)[0], torch.empty_like(found[0]))
        if order is None:
            return
        if not self.adaptive:
            step.arrange(*agree(w, [order, self._least(w, order)], found))
            return
        assumed = self._adapt(w, step, order, found)
        step_times = [step.train(batch)[1] for batch in w.batches(steps_until_check(w))]
        if was_warming_up(w, assumed, step_times):
            self._adapt(w, step, order, found)

    def _adapt(self, w: Worker, step: _Step, order: list[int], found: torch.Tensor) -> float:
        """Time a few steps, and choose each tensor's k. Returns a step's seconds of computing."""
        looks = []
        for batch in w.batches(min(_LOOKS, w.plan.steps - w.steps)):
            looks.append(step.look(batch, order, self._density_of_look(len(looks))))
        if not looks:
            return 0.0
        step.arrange(*agree(w, [order, self._hidden(w, order, looks)], found))
        return median(look.computing for look in looks)

    def _density_of_look(self, number: int) -> float:
        return self.density ** ((_LOOKS - number) / _LOOKS)

    def _least(self, w: Worker, order: Sequence[int]) -> list[int]:
        return [num_kept(self.density, w.layers[tensor].numel) for tensor in order]

    def _hidden(self, w: Worker, order: Sequence[int], looks: Sequence[_Look]) -> list[int]:
        """As many entries of each tensor as hide behind the gradient after it."""
        measured = [pair for look in looks for pair in look.gathered]
        least = self._least(w, order)
        if len({nbytes for nbytes, _ in measured}) < 2:  # all is sent whole
            return least
        cost = fit_cost(*zip(*measured, strict=True))
        numel = [w.layers[tensor].numel for tensor in order]
        budget = [median(gaps) for gaps in zip(*(look.gaps for look in looks), strict=True)]
        selecting = {n: s for look in looks for n, s in look.selected}
        ratios = layer_ratios(
            numel,
            budget,
            lambda n, ratio: cost(_ENTRY * kept_of(n, ratio)),
            lambda n: selecting.get(n, 0.0),
            1 / self.density,
        )
        kept = [kept_of(n, ratio) for n, ratio in zip(numel, ratios, strict=True)]
        return [max(k, few) for k, few in zip(kept, least, strict=True)]

    def _hidden_behind_step(
        self, w: Worker, order: Sequence[int], looks: Sequence[_Look]
    ) -> list[int]:
        """As many entries as hide behind a whole step, at one density for all tensors."""
        measured = [pair for look in looks for pair in look.gathered]
        if len({nbytes for nbytes, _ in measured}) < 2:  # all is sent whole
            return self._least(w, order)
        cost = fit_cost(*zip(*measured, strict=True))
        numel = [w.layers[tensor].numel for tensor in order]
        (ratio,) = layer_ratios(
            [sum(numel)],
            [median(sum(look.gaps) for look in looks)],
            lambda n, ratio: cost(_ENTRY * kept_of(n, ratio)),
            lambda _: 0.0,  # the entries are chosen before the step
            1 / self.density,
        )
        return [num_kept(max(self.density, 1 / ratio), n) for n in numel]


@dataclass(frozen=True)
class _Look:
    """What one step has shown.

    Args:
        gaps: seconds between each gradient and the next, selecting left out; by place in the order.
            With updates there is one, of the whole step.
        selected: elements of a tensor, and seconds of choosing from it.
        gathered: bytes of entries of one worker, and seconds until all had all workers'.
        computing: seconds of the forward and the backward pass, selecting left out.
    """

    gaps: list[float]
    selected: list[tuple[int, float]]
    gathered: list[tuple[int, float]]
    computing: float


class _Step:
    """One step after the other, with the memory between them.

    Args:
        method: the settings.
        w: the worker.
        memory: (P,), what it has yet to send.
    """

    def __init__(self, method: LAGS, w: Worker, memory: torch.Tensor):
        self._method = method
        self._w = w
        self._memory = memory
        self._after = torch.empty_like(self._memory)
        self._direction = torch.zeros_like(self._memory)
        self._least: dict[int, int] = {}
        self._density = method.density
        self._kept: dict[int, int] = {}
        self._groups: Groups = ()
        self._tops: dict[int, LayerwiseTop] = {}
        self._indices: dict[int, torch.Tensor] = {}
        self._gradient = 0, self._memory
        prepare(self._part(self._memory, max(range(len(w.layers)), key=self._numel)))
        if method.adaptive:  # it may come to send any number of entries
            prepare_coding(method.packing, memory.numel(), memory)

    def _numel(self, tensor: int) -> int:
        return self._w.layers[tensor].numel

    def _part(self, flat_P: torch.Tensor, tensor: int) -> torch.Tensor:
        layer = self._w.layers[tensor]
        return flat_P[layer.start : layer.stop]

    def arrange(self, order: Sequence[int], kept: Sequence[int], merge: bool = True) -> None:
        """From now on send so many entries of each tensor, and more in the warm-up, in messages by
        this order."""
        self._least = dict(zip(order, kept, strict=True))
        self._density = self._method.density
        self._arrange(self._least, merge)

    def _warm(self) -> None:
        """As many entries as the step's density asks for, where that is more."""
        density = warmed(self._method.density, self._w.steps, self._method.warmup)
        if density != self._density:
            self._density = density
            kept = {
                tensor: max(least, num_kept(density, self._numel(tensor)))
                for tensor, least in self._least.items()
            }
            self._arrange(kept, merge=True)

    def _arrange(self, kept: dict[int, int], merge: bool) -> None:
        """Entries by tensor, in backward order."""
        self._kept, self._tops, self._indices = kept, {}, {}
        apart = not (merge and self._method.merge)
        groups: list[tuple[int, ...]] = []
        for whole in (False, True):
            tensors = [tensor for tensor in kept if self._whole(tensor) == whole]
            filling = [self._numel(t) if whole else kept[t] for t in tensors]
            least = max(self._method.merge * (_WHOLE if whole else 1), sum(filling) // _MOST)
            groups += per_tensor(tensors) if apart else tapered(tensors, filling, least)
        self._groups = tuple(groups)
        layers = self._w.layers
        for number, group in enumerate(self._groups):
            if self._whole(group[0]):
                if sum(map(self._numel, group)) <= _SMALL:
                    self._indices[number] = self._index(group)
                continue
            places = [(layers[tensor].start, layers[tensor].stop) for tensor in group]
            entries = [kept[tensor] for tensor in group]
            self._tops[number] = LayerwiseTop(places, entries, self._memory.numel())
            prepare_coding(self._method.packing, sum(entries), self._memory)

    def _index(self, tensors: Sequence[int]) -> torch.Tensor:
        """Where their elements are."""
        places = [self._w.layers[tensor] for tensor in tensors]
        device = self._memory.device
        return torch.cat([torch.arange(p.start, p.stop, device=device) for p in places])

    def _whole(self, tensor: int) -> bool:
        numel = self._numel(tensor)
        few = self._kept[tensor] < numel and self._kept[tensor] * self._w.size < numel
        return numel < self._method.dense_below or not few

    def train(self, batch: Batch) -> tuple[list[int], float]:
        """Train on a batch; the order in which the gradients came, and the seconds of computing."""
        order: list[int] = []

        def on_layer(tensor: int, gradient: torch.Tensor) -> None:
            order.append(tensor)
            self._gradient = tensor, gradient
            sending.ready(tensor)

        sending = self._begin(batch)
        _, computing = self._timed_gradient(batch, on_layer)
        sending.wait()
        self._apply()
        return order, computing

    def _timed_gradient(
        self, batch: Batch, on_layer: Callable[[int, torch.Tensor], None] | None = None
    ) -> tuple[torch.Tensor, float]:
        began = self._w.comm.now()
        return self._w.gradient(batch, on_layer=on_layer), self._w.comm.now() - began

    def train_on_updates(self, batch: Batch, updates: Updates) -> float:
        """Train on a batch, and return the seconds of computing. The batch's update exists only
        after backward, so the earlier ones travel."""
        sending = self._begin(batch)
        self._gradient = 0, updates.unsent(batch)
        for tensor in self._kept:
            sending.ready(tensor)
        gradient, computing = self._timed_gradient(batch)
        sending.wait()
        self._apply_updates(updates, gradient)
        return computing

    def look_at_updates(
        self, batch: Batch, updates: Updates, order: Sequence[int], density: float
    ) -> _Look:
        """`train_on_updates` at that density by the clock, without overlap."""
        self.arrange(order, [num_kept(density, self._numel(t)) for t in order], merge=False)
        self._clear()
        self._gradient = 0, updates.unsent(batch)
        programs = {
            tensor: self._message(number, batch.weight)
            for number, (tensor,) in enumerate(self._groups)
        }
        if math.isinf(self._w.plan.steps):
            # A script's forward pass must not block: a rank whose loop has ended learns of this
            # step only at `optimizer.step()`.
            gradient, computing = self._timed_gradient(batch)
            gathered = self._timed_exchanges(programs)
        else:
            gathered = self._timed_exchanges(programs)
            gradient, computing = self._timed_gradient(batch)
        self._apply_updates(updates, gradient)
        return _Look(gaps=[computing], selected=[], gathered=gathered, computing=computing)

    def _apply_updates(self, updates: Updates, gradient: torch.Tensor) -> None:
        updates.memory_P = self._next_memory()
        updates.apply(self._direction)
        self._w.apply(gradient, self._method.lr_scale)

    def _begin(self, batch: Batch) -> Sending:
        self._warm()
        self._clear()
        return Sending(self._w.comm, self._groups, partial(self._message, weight=batch.weight))

    def _clear(self) -> None:
        """Make room for the sums of a step."""
        with self._w.phase("merge"):
            self._direction.zero_()
            self._w.comm.spend(Work(memory_bytes=float(self._direction.nbytes)))

    def _message(self, number: int, weight: float) -> Program:
        """Add a message's gradients to the memory, and take out what is to be sent: for all of its
        tensors together, since the backward pass waits meanwhile."""
        w, group, top = self._w, self._groups[number], self._tops.get(number)
        with w.phase("select"):
            if top is None:
                return self._take_whole(number, weight)
            own = top.take(self._memory, self._gradients(), weight, out=self._after)
            w.comm.spend(selection_work(sum(map(self._numel, group))))
        form = form_for(self._method.packing, len(own))
        form = form.within(*top.span)

        def program(comm: Comm) -> Rest:
            all_ = all_gather_sparse(comm, own, form=form)
            comm.spend(scatter_work(sum(map(len, all_))))
            return written(self._direction, lambda: add_sets(all_, self._direction))

        return program

    def _take_whole(self, number: int, weight: float) -> Program:
        """`_message` for tensors that are sent whole."""
        gradients, group = self._gradients(), self._groups[number]
        index = self._indices.get(number)
        if index is not None:
            return self._take_small(gradients, index, weight)
        parts = []
        for tensor in group:
            parts.append(self._part(self._direction, tensor))
            memory, gradient = self._part(self._memory, tensor), self._part(gradients, tensor)
            torch.add(memory, gradient, alpha=weight, out=parts[-1])
            self._part(self._after, tensor).zero_()
        return all_reduce_layers([self._w.layers[tensor] for tensor in group], parts)

    def _take_small(self, gradients: torch.Tensor, index: torch.Tensor, weight: float) -> Program:
        """Of many small tensors, without a call for each."""
        total = self._memory[index].add_(gradients[index], alpha=weight)
        self._after.index_fill_(0, index, 0)
        copy, direction = HostCopy(total), self._direction

        def program(comm: Comm) -> Rest:
            (summed,) = copy.wait(comm)
            collectives.all_reduce(comm, summed)
            return written(
                direction, lambda: direction.index_copy_(0, index, summed.to(direction.device))
            )

        return program

    def _gradients(self) -> torch.Tensor:
        """The vector that the last tensor's gradient is a part of."""
        tensor, part = self._gradient
        start = part.storage_offset() - self._w.layers[tensor].start
        return part.as_strided(self._memory.shape, (1,), start)

    def _apply(self) -> None:
        self._w.state.memory = self._next_memory()
        self._w.apply(self._direction)

    def _next_memory(self) -> torch.Tensor:
        """All ranks have come through the step: what is left unsent becomes the memory."""
        w, every = self._w, self._method.delta_every
        if every and w.steps % every == 0:
            self._log_delta()
        self._memory, self._after = self._after, self._memory
        return self._memory

    def _log_delta(self) -> None:
        """Left over the whole sum in truth, over what a random selection would leave of it."""
        w = self._w
        left = w.all_reduce(self._after)
        if left.is_meta:
            return
        whole = left + self._direction
        found = {}
        for tensor, layer in enumerate(w.layers):
            if not self._whole(tensor):
                norm = float(self._part(whole, tensor).square().sum())
                random = (1 - self._kept[tensor] / layer.numel) * norm
                error = float(self._part(left, tensor).square().sum())
                found[f"delta {layer.name}"] = error / random if random else 0.0
        if found:
            w.log(**found, delta_max=max(found.values()))

    def look(self, batch: Batch, order: Sequence[int], density: float) -> _Look:
        """Train on a batch at that density by the clock: without overlap, each tensor by itself."""
        w, entered, left = self._w, {}, {}
        self.arrange(order, [num_kept(density, self._numel(t)) for t in order], merge=False)

        message = {group[0]: number for number, group in enumerate(self._groups)}
        programs: dict[int, Program] = {}

        def on_layer(tensor: int, gradient: torch.Tensor) -> None:
            self._gradient = tensor, gradient
            entered[tensor] = w.comm.now()
            programs[tensor] = self._message(message[tensor], batch.weight)
            left[tensor] = w.comm.now()

        self._clear()
        _, seconds = self._timed_gradient(batch, on_layer)
        selected = [t for t in order if not self._whole(t)]
        gathered = self._timed_exchanges(programs)
        self._apply()
        return _Look(
            gaps=[max(0.0, entered[b] - left[a]) for a, b in pairwise(order)] + [0.0],
            selected=[(self._numel(t), left[t] - entered[t]) for t in selected],
            gathered=gathered,
            computing=seconds - sum(left[t] - entered[t] for t in order),
        )

    def _timed_exchanges(self, programs: dict[int, Program]) -> list[tuple[int, float]]:
        """Send each tensor's message by itself, and give the `gathered` of a `_Look`. Blocks."""
        w, gathered = self._w, []
        with w.phase("merge"):
            collectives.barrier(w.comm)  # what the slowest takes longer is no cost of a message
            for (tensor,) in self._groups:
                began = w.comm.now()
                finish(programs[tensor](w.comm))
                if not self._whole(tensor):
                    gathered.append((_ENTRY * self._kept[tensor], w.comm.now() - began))
        return gathered
