"""The mean of the ranks' models, found together or at the wish of a single rank.

Scripts evaluate and save on one rank while the others wait in a barrier, go on training or end.
So each rank *publishes* a copy of its weights wherever its script pauses between two steps, and a
task beside the script answers with it:

    any rank ─ request ─► rank 0 ─ call ─► every rank: wait until it has published, or never will
                                           all have: compare digests, average what differs

Rank 0 calls one meeting at a time. The tasks touch only the copies, never a GPU. A rank that has
ended lends its weights instead of copying them, for as long as it only waits for the others.

A method that rounds what it sends keeps a global model, which is equal on all ranks. The mean is
then that model plus the mean of the ranks' rounded changes, and has the same bits on all ranks.
"""

from __future__ import annotations

import contextlib
import functools
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch

from thinwire import collectives
from thinwire.collectives.rounded import all_reduce_rounded
from thinwire.compress.rounding import MeanForm, Rounded
from thinwire.loop.base._control import Control
from thinwire.loop.base._equalize import digests_of, equalize, summary_of
from thinwire.loop.runtime.control import packed, unpacked
from thinwire.methods.background import sum_in_4_bits
from thinwire.wire._survivors import among_survivors
from thinwire.wire.base import ANY, Comm
from thinwire.wire.sockets import SocketComm

_KEPT_BYTES = 256 << 20
"""Older copies are dropped beyond this size; the newest is always kept."""

_ROUNDED_FROM = 1 << 14
"""Values from which changes are rounded. Fewer travel in about the time that the digests take."""

_PATIENCE = 30.0
"""Seconds, beside three steps' time, for which a rank's script may do nothing that thinwire sees
before the rank is given up. It may be waiting for the very file that is to be written."""

_RENEWED_WAIT = 5.0
"""Seconds after which a rank that has asked begins its wait anew."""

_OWN_LOOP_PATIENCE = 2.0
"""The same for an own loop, which has no framework's long pauses between its steps."""

_NEXT_STEP = 1.0
"""The same for a rank that has gone on training, if it may give the weights of a later step."""


class Moment(NamedTuple):
    """Between which steps weights are taken, and whether the optimizer is in its eval mode."""

    steps: int
    evaluating: bool


@dataclass
class Weights:
    """What may differ between the ranks' models.

    Attributes:
        params: the parameters to average, by name.
        buffers: the tensors to take from rank 0, by name.
        edited: the share of the trained weights that the script has changed since the last step.
        bases: by name, the values of trained parameters in the method's global model.
        find_bases: gives them instead, if that model keeps changing. All ranks call it. Blocks.
        form: in which a parameter's difference from its base travels.
        jumped_at: the step at which the rank last went on from loaded weights, or 0.
        is_jumping: whether the ranks have yet to agree on those.
        zeros: a checksum of the places of all zeros, if the script has just pruned; otherwise 0.
        has_caught_up: whether what `find_bases` gives may stand for these weights.
    """

    params: dict[str, torch.Tensor]
    buffers: dict[str, torch.Tensor]
    edited: float = 0.0
    bases: dict[str, torch.Tensor] = field(default_factory=dict)
    find_bases: Callable[[Comm], dict[str, torch.Tensor]] | None = None
    form: MeanForm = "none"
    jumped_at: float = 0.0
    is_jumping: bool = False
    zeros: int = 0
    has_caught_up: bool = False

    @functools.cached_property
    def digests(self) -> dict[str, str]:
        """The digest of each parameter."""
        return digests_of(self.params)

    @property
    def nbytes(self) -> int:
        """Size of all tensors."""
        groups = self.params, self.buffers, self.bases
        return sum(x.nbytes for group in groups for x in group.values())

    def on_host(self, lent: bool = False) -> Weights:
        """A copy in main memory. If `lent`, parameters and bases that lie there aren't copied, and
        must not change while it is used."""
        params, buffers, bases = (
            {name: x.detach().to("cpu", copy=copy) for name, x in group.items()}
            for group, copy in (
                (self.params, not lent),
                (self.buffers, True),
                (self.bases, not lent),
            )
        )
        return replace(self, params=params, buffers=buffers, bases=bases)


@dataclass
class Mean:
    """The model that all ranks share.

    Attributes:
        own: this rank's weights that it was found from; their buffers are rank 0's now.
        sources: a digest of each rank's weights.
        params: the means of the parameters that differ, in main memory.
        unlike: names of parameters that differ but can't be averaged.
        nbytes: the size of the values that were summed, in the form in which they travelled.
    """

    own: Weights
    sources: list[str]
    params: dict[str, torch.Tensor] = field(default_factory=dict)
    unlike: list[str] = field(default_factory=list)
    nbytes: int = 0


def edited_unlike(edited: Sequence[float]) -> bool:
    """Whether only some ranks have put other weights into the model, such as a moving average,
    given each rank's `Weights.edited`. A mean of those and the trained ones would be neither."""
    return max(edited) - min(edited) > 0.25  # clamping changes about as many on every rank


def other_weights_on(rank: int) -> str:
    """Why there is no mean where `edited_unlike` holds."""
    return f"rank {rank} has put other weights into its model, and not all ranks have"


def find_mean(control: Control, own: Weights, last: Mean | None = None) -> Mean:
    """Compare digests, average the parameters that differ, and write rank 0's buffers into `own`.
    Nothing is sent again if no rank has changed since `last`. All ranks call. Blocks."""
    return among_survivors(control.comm, lambda comm: _find_mean(Control(comm), own, last))


def _find_mean(control: Control, own: Weights, last: Mean | None) -> Mean:
    summaries = [summary_of(own.digests), summary_of(digests_of(own.buffers))]
    sources, buffers = zip(*control.share(summaries, "own"), strict=True)
    mean = Mean(own, list(sources))
    if len(set(buffers)) > 1:
        equalize(control, own.buffers)
    if len(set(mean.sources)) == 1:
        return mean
    repeated = last is not None and last.sources == mean.sources
    report = [own.digests, repeated, digests_of(own.bases), own.find_bases is not None]
    report += [own.jumped_at, own.is_jumping, own.zeros], own.has_caught_up
    reports = control.share(report, "own tensors")
    tables, unchanged, versions_of_bases, can_find_bases, edits, caught_up = zip(
        *reports, strict=True
    )
    if last is not None and all(unchanged):
        return Mean(own, mean.sources, last.params, last.unlike, last.nbytes)
    differing = []
    for name in dict.fromkeys(name for digests in tables for name in digests):
        versions = {digests.get(name) for digests in tables}
        if len(versions) > 1:
            averaged = None not in versions and own.params[name].is_floating_point()
            (differing if averaged else mean.unlike).append(name)
    if differing and (source := _only_source(edits)) is not None:
        source_P = _copy_into_one({name: own.params[name] for name in differing}, mean.params)
        collectives.broadcast(control.comm, source_P, source, tag="shared model")
        mean.nbytes = source_P.nbytes
        return mean
    bases = own.bases
    is_large = sum(own.params[name].numel() for name in differing) >= _ROUNDED_FROM
    if own.find_bases is not None and all(can_find_bases) and is_large:
        bases = own.find_bases(control.comm)
        versions_of_bases = control.share(digests_of(bases), "bases")
    # Processors that round differently may have let the global models drift apart.
    first, *others = versions_of_bases
    common = {name for name in first if all(x.get(name) == first[name] for x in others)}
    rounded = {name: own.params[name] for name in differing if name in common}
    if sum(x.numel() for x in rounded.values()) < _ROUNDED_FROM:
        rounded = {}
    if all(caught_up):
        mean.params |= {name: bases[name] for name in rounded}
    elif rounded:
        _average_changes(control.comm, rounded, bases, mean)
    if whole := {name: own.params[name] for name in differing if name not in rounded}:
        mean_P = _copy_into_one(whole, mean.params).div_(control.comm.size)
        collectives.all_reduce(control.comm, mean_P, tag="shared model")
        mean.nbytes += mean_P.nbytes
    return mean


def _only_source(edits: Sequence[Sequence[Any]]) -> int | None:
    """The rank whose weights all take, where a mean would be no rank's model; otherwise None.

    That is so while only some ranks have weights that were loaded, or may have loaded different
    ones. And the mean of models that were pruned in different places has lost its zeros.

    Args:
        edits: each rank's `jumped_at`, `is_jumping` and `zeros`.
    """
    jumped_at, is_jumping, zeros = zip(*edits, strict=True)
    if any(is_jumping) or len(set(jumped_at)) > 1 or len(set(zeros)) > 1:
        return jumped_at.index(max(jumped_at))
    return None


def _average_changes(
    comm: Comm, params: Mapping[str, torch.Tensor], bases: Mapping[str, torch.Tensor], mean: Mean
) -> None:
    """Add to `mean` each parameter's base plus the mean of its rounded changes. Blocks."""
    form = mean.own.form
    change_P = _copy_into_one(params, mean.params)
    for name in params:
        mean.params[name].sub_(bases[name])
    change_P.div_(comm.size)
    if form == "e3m0":
        sum_in_4_bits(comm, change_P)
        mean.nbytes += len(change_P) // 2
    else:
        make, use, rounded = change_P.__getitem__, change_P.__setitem__, Rounded(form)
        all_reduce_rounded(comm, change_P, make, use, rounded, rounded, tag="shared changes")
        mean.nbytes += rounded.nbytes(len(change_P))
    for name in params:
        mean.params[name].add_(bases[name])


def _copy_into_one(
    tensors: Mapping[str, torch.Tensor], views: dict[str, torch.Tensor]
) -> torch.Tensor:
    """A vector in main memory with these tensors' values; `views` gets its parts by their names."""
    dtypes, sizes = (x.dtype for x in tensors.values()), [x.numel() for x in tensors.values()]
    dtype = functools.reduce(torch.promote_types, dtypes, torch.float32)
    vector = torch.empty(sum(sizes), dtype=dtype, device="cpu")
    for (name, x), part in zip(tensors.items(), vector.split(sizes), strict=True):
        views[name] = part.view(x.shape).copy_(x.detach())
    return vector


class AveragingService:
    """Finds the mean when a single rank asks for it. On the real wire only.

    Args:
        comm: this rank's endpoint; size 2 or more.
        own_loop: whether the script trains by `distribute`.

    Attributes:
        last: the newest mean, however it was found.
        takes_later_steps: whether a rank that has gone on training gives its present weights. That
            suits a method which keeps averaging the models, and lets a rank run a few steps ahead.
        collectives: how many collectives the script has entered.
        blocked_in: the number of the last one in which the rank can't publish any more.
    """

    def __init__(self, comm: Comm, own_loop: bool):
        self.last: Mean | None = None
        self.takes_later_steps = False
        self.collectives = 0
        self.blocked_in = 0
        self._is_copying = False
        self._comm = comm
        self._published: dict[Moment, Weights] = {}
        self._meeting: Moment | None = None
        self._requested: Moment | None = None
        self._answer: Mean | str | None = None
        self._passed = self._averaged_at = -1
        self._ended = False
        self._patience = _OWN_LOOP_PATIENCE if own_loop else _PATIENCE
        self._seen, self._step_times = time.monotonic(), (0.0, math.inf)
        self._inner: Comm | None = None
        self._task = comm.start(self._listen, "meetings")

    # Called by the script's thread.

    def wanted(self, moment: Moment) -> bool:
        """Whether a meeting waits for this rank's weights of that moment."""
        meeting = self._meeting
        return (
            meeting is not None and self._answers(moment, meeting) and not self._copy_for(meeting)
        )

    def _answers(self, moment: Moment, meeting: Moment) -> bool:
        is_later = moment.evaluating == meeting.evaluating and moment.steps > meeting.steps
        return moment == meeting or (is_later and self.takes_later_steps)

    def _copy_for(self, meeting: Moment) -> Weights | None:
        copies = self._published
        later = (copies[moment] for moment in copies if self._answers(moment, meeting))
        return copies.get(meeting) or next(later, None)

    @contextlib.contextmanager
    def copying(self) -> Iterator[None]:
        """Within, this rank copies its weights to publish them, however long that takes."""
        self._is_copying = True
        try:
            yield
        finally:
            self._is_copying = False

    def publish(self, moment: Moment, own: Weights) -> None:
        """Keep a copy in main memory for the other ranks."""
        older = {at: x for at, x in self._published.items() if at != moment}
        kept = list(older.items())[::-1][: _KEPT_BYTES // max(own.nbytes, 1)]
        self._published = dict([*kept[::-1], (moment, own)])

    def begin_step(self, steps: int, period: float) -> None:
        """The weights after so many steps are about to change. No rank is two rounds behind."""
        if self._passed != steps:
            now = time.monotonic()
            self._step_times = self._step_times[1], now - self._seen
            self._passed, self._seen, self.last = steps, now, None
            if kept := self._published.items():
                self._published = {at: x for at, x in kept if 0 <= steps - at.steps <= 2 * period}

    def end(self) -> None:
        """This rank publishes nothing further."""
        self._ended = True

    def take_back(self, moment: Moment, copy: Weights | None) -> None:
        """Replace weights that were lent, and wait until no meeting reads them. Blocks."""
        if copy is None:
            self._published = {}
        else:
            self.publish(moment, copy)
        self._comm.until(
            lambda: not ((meeting := self._meeting) and self._answers(moment, meeting))
        )

    def has_averaged(self, steps: int) -> bool:
        """Whether the mean after so many steps, which are this rank's last, has been found."""
        return self.last is not None or self._averaged_at == steps

    def request(
        self, moment: Moment, wake_others: Callable[[], None], why_give_up: Callable[[], str]
    ) -> Mean | str:
        """The mean of all ranks' copies, this one's among them, or why there is none. Blocks.

        Args:
            moment: at which this rank has published.
            wake_others: has those ranks publish that wait for this one in a collective.
            why_give_up: ends the wait as soon as it returns a reason.
        """
        if (known := self._known(moment)) and self._meeting != moment:
            return known
        self._requested, self._answer = moment, None
        try:
            self._send(["ask", self._comm.rank, *moment, self.collectives])
            wake_others()
            with self._comm.phase("wait"):
                self._wait_for_answer(moment, why_give_up)
            if self._answer is None:
                if known := self._known(moment):
                    return known
                if reason := why_give_up():
                    return reason
                self._task.wait()
            assert self._answer is not None
            return self._answer
        finally:
            self._requested = self._answer = None

    def _known(self, moment: Moment) -> Mean | None:
        """The last mean, if it was found from what this rank has published at that moment."""
        return self._last_from(self._published.get(moment))

    def _last_from(self, own: Weights | None) -> Mean | None:
        last = self.last
        return last if last and own and last.own.digests == own.digests else None

    def _wait_for_answer(self, moment: Moment, why_give_up: Callable[[], str]) -> None:
        """Another rank may wait for this one where thinwire doesn't see it, until its patience
        ends. That is no deadlock, but the check would take one long wait for one. Blocks."""
        patience_ends = time.monotonic() + self._patience + 3 * min(self._step_times)

        def is_over() -> bool:
            # A faster rank's next request may have overtaken this one, and waits for this rank.
            if self._meeting not in (None, moment) and self._known(moment):
                return True
            return self._answer is not None or self._task.done or bool(why_give_up())

        while not is_over():
            now = time.monotonic()
            until = now + _RENEWED_WAIT if now < patience_ends else math.inf
            self._comm.until(lambda until=until: is_over() or time.monotonic() > until)

    def stop(self) -> None:
        """End the task. All ranks call, once none can ask any more."""
        if self._comm.rank == 0:
            self._send(["stop"])

    def _send(self, message: list[Any]) -> None:
        """To rank 0's task."""
        self._comm.until(lambda: self._inner is not None)
        assert isinstance(self._inner, SocketComm)
        if self._comm.rank:
            self._inner.post(0, packed(message), "meet")
        else:
            self._inner.post_to_self(packed(message), "meet")

    # The task.

    def _listen(self, comm: Comm) -> None:
        self._inner = comm
        while True:
            packet = comm.wait(ANY, "meet", math.inf).packet
            if packet is None:  # a rank is lost
                continue
            for rank in () if comm.rank else range(1, comm.size):
                comm.post(rank, packet, "meet")
            message = unpacked(packet)
            if message[0] == "stop":
                return
            _, asker, steps, evaluating, entered = message
            moment = Moment(steps, evaluating)
            answer = self._meet(comm, moment, entered, asker)
            if asker == comm.rank and moment == self._requested:  # or the script has given up
                self._answer = answer

    def _meet(self, comm: Comm, moment: Moment, entered: int, asker: int) -> Mean | str:
        self._meeting, began = moment, time.monotonic()
        try:
            comm.until(
                lambda: bool(
                    self._copy_for(moment) or self._why_unavailable(moment, entered, began)
                )
            )
            own = self._copy_for(moment)
            reason = (
                ""
                if own
                else self._why_unavailable(moment, entered, began) or "has gone on training"
            )
            if own is not None and own.jumped_at > moment.steps:
                reason = "has gone on from other weights"
            # Ranks that ask at once must get one mean. A second would be rounded differently.
            last = self._last_from(own) if asker == comm.rank else None
            is_answered = last is not None
            reports = Control(comm).share([reason, own and own.edited, is_answered], "offered")
            reasons, edited, answered = zip(*reports, strict=True)
            if any(answered):
                return last or ""
            if own is None or any(reasons):
                return next(f"rank {rank} {why}" for rank, why in enumerate(reasons) if why)
            if edited_unlike(edited):
                return other_weights_on(edited.index(max(edited)))
            self._averaged_at = moment.steps
            mean = find_mean(Control(comm), own, self.last)
            if self._passed < moment.steps:
                self.last = mean
            return mean
        finally:
            self._meeting = None

    def _why_unavailable(self, moment: Moment, entered: int, began: float) -> str:
        """Why this rank won't publish the weights of a moment; "" while it still may."""
        if self._is_copying:
            return ""
        # The shorter of two steps, because one may have included the start or an evaluation.
        silence = time.monotonic() - max(began, self._seen) - 3 * min(self._step_times)
        # A rank that takes no further step may be waiting for the one that asks.
        if self._passed >= moment.steps and (not self.takes_later_steps or silence > _NEXT_STEP):
            return "has gone on training"
        if self._ended:
            return "has ended its training at another step"
        requested = self._requested
        if requested and requested != moment and not self._known(requested):
            return "evaluates or saves at another step"
        if self.blocked_in > entered:
            return "waits in a collective of torch.distributed"
        if silence > self._patience:
            return "is busy with something else"
        return ""
