"""The joiners' copies of one model: offering the model, and keeping the copies up to date."""

from __future__ import annotations

import functools
import itertools
import math
import operator
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from thinwire._base.allocator import keep_freed_memory
from thinwire._base.devices import spare_memory
from thinwire._base.printing import printable
from thinwire.share._dealing.precision import CPU_COPYING, GPU_COPYING, Load, Precision
from thinwire.share._errors import MalformedError, UndividableError, WritesError
from thinwire.share._joiner.worker import Task
from thinwire.share._memory.copies import lock_pages
from thinwire.share._pool.feed import Buffers, Feed, Update
from thinwire.share._pool.largest import LargestBatch
from thinwire.share._pool.pool import Pool
from thinwire.share._pool.reasons import Certainty
from thinwire.share._script.data_parallel import chunking_of
from thinwire.share._script.devices import free_memory
from thinwire.share._script.following import MAX_DIGESTS, Follower, History
from thinwire.share._script.names import model_name
from thinwire.share._script.state import State, postpone_full_collections, structure_of
from thinwire.share._script.trees import dump
from thinwire.share._transport.buckets import large_bucket
from thinwire.share._transport.messages import Accepted, Failed, Offer, Weights, Work, pack
from thinwire.share._transport.peer import Peer, Request
from thinwire.share._transport.shared_link import SharedLink

PATIENCE = 600.0
"""Seconds that fixed parts wait for an awaited joiner's admission, which may include a compile."""

_MAX_BEHIND = 128
"""The `bits_behind` from which it is cheaper to send all weights when they are needed again."""

_MAX_FAILURES = 3

_numbers = itertools.count()


@dataclass(eq=False)
class Replica:
    """The first host's record of one joiner's copy of a model.

    Attributes:
        follower: None until the joiner has accepted the offer.
        version: That of its stream of weights, as far as it was sent.
        is_exact_always: Whether it gets and sends 32 bits, whatever the `Precision` is.
        max_rows: The most rows that the joiner's memory is thought to hold.
        failures: The tasks in a row that have failed.
        bits_behind: The bits for each weight that it has got since its last task.
    """

    peer: Peer
    offer: Request
    follower: Follower | None = None
    version: int | None = None
    is_exact_always: bool = False
    is_refused: bool = False
    max_rows: float = math.inf
    failures: int = 0
    bits_behind: int = 0


class Replicas:
    """Keeps all joiners' copies of one model up to date. It keeps no tensor of the model alive.

    It holds a `Replica` for each joiner, and the stream of weights that they follow. All of a
    model's workloads use it. Before a pass, they call `offer` and `admit` for new joiners, and
    `retrain`. They then call `send` with the tasks, and `note_failure` for a task that has failed.

    With `--devices` there are two streams: an exact one for the local joiners, and one that may be
    rounded for the others. A joiner without a task is sent nothing, and catches up with its next.

    Attributes:
        stream: The exact one if there are two. Each `send` brings it to the present weights.
        largest: What the first host is known to hold.
        least_rows: The fewest rows that a piece may have.
        is_exact: Whether the last weights that were sent have the first host's bits.
        holder: Weakly, what tells whether a check still needs the copies as they are.
        num_effects: How often a joiner's pass has had an effect that no check has seen.
    """

    def __init__(self, pool: Pool, state: State):
        self.name = model_name(state.modules[""])
        self.structure = structure_of(state.roots[""])
        self.history = pool.histories.setdefault(self.structure, History(state))
        self.pool = pool
        self.in_trainer = "<trainer>" in state.roots
        self.is_on_cpu = state.device.type == "cpu"
        self.largest = LargestBatch()
        self.least_rows = 1
        self.num_effects = 0
        self.is_exact = True
        self.holder: Callable[[], Callable[[], bool] | None] = lambda: None
        self._number = next(_numbers)
        trainer: Any = state.roots.get("<trainer>")
        self._trainer_class = type(trainer).__name__ if self.in_trainer else ""
        self._chunking = chunking_of(trainer.model_wrapped if self.in_trainer else state.roots[""])
        self._num_gpus = max(1, trainer.args.n_gpu) if self.in_trainer else 1
        self._first_structure = pool.first_structures.setdefault(state.roots[""], self.structure)
        self._replicas: dict[Peer, Replica] = {}
        self._layout: list[object] = []
        self._num_trained = len(state.trained)
        self._updated_at = 0
        self._first_work = 0.0
        self._most_work = 0.0
        self._begin_streams([])
        weakref.finalize(self, pool.models_gone.append, self._number)

    def offer(self) -> list[Replica]:
        """Offer the model to new joiners. Returns all copies that aren't refused."""
        pool = self.pool
        if self.in_trainer and self.history.last_trainer != self._number:
            # A joiner has one model for all Trainers, and another one has changed it meanwhile.
            self.history.last_trainer = self._number
            self._replicas = {peer: x for peer, x in self._replicas.items() if x.is_refused}
        self._replicas = {peer: x for peer, x in self._replicas.items() if not peer.gone}
        for peer in pool.peers.values():
            if peer not in self._replicas:
                offer = Offer(
                    model=self._number,
                    structure=self.structure,
                    in_trainer=self.in_trainer,
                    gone=pool.models_gone[-64:],
                    trainer_class=self._trainer_class,
                    has_new_layers=self.structure != self._first_structure,
                    chunking=self._chunking,
                    num_gpus=self._num_gpus,
                )
                self._replicas[peer] = Replica(peer, peer.ask(offer, [], MAX_DIGESTS, Accepted))
        return [replica for replica in self._replicas.values() if not replica.is_refused]

    def admit(self, state: State) -> list[Replica]:
        """Returns the copies that follow the model. Blocks for the joiners that are awaited."""
        for replica in self.offer():
            if replica.follower is None:
                if self.pool.waits_for(replica.peer):
                    replica.peer.wait(replica.offer, replica.offer.began + PATIENCE)
                if replica.offer.reply is not None:
                    self._read_answer(replica, state)
        return [replica for replica in self.offer() if replica.follower]

    def refuse(self, replica: Replica, reason: str, advice: str = "") -> None:
        """Give this joiner no work on this model."""
        replica.is_refused = True
        text = f"{replica.peer.name} computes nothing for {self.name}: {reason}"
        self.pool.say_once(printable(f"{text}. {advice}" if advice else text, lines=False))

    def tell_alone(self, reason: str, certainty: Certainty) -> None:
        """Say why no joiner computes with this model, and what would help."""
        self.pool.reasons.tell(self.structure, self.name, reason, certainty)

    def note_failure(
        self, replica: Replica, reply: object, rows: int, in_check: bool = False
    ) -> None:
        """Count a task that has failed, whose largest piece had so many rows."""
        failure = reply if isinstance(reply, Failed) else Failed(cause="error")
        name = replica.peer.name
        if failure.cause == "memory":
            replica.failures += rows > replica.max_rows or rows <= self.least_rows
            if replica.failures > _MAX_FAILURES:
                advice = "A smaller batch with more accumulation would help"
                self.refuse(replica, "the smallest piece doesn't fit its memory", advice)
            else:
                replica.max_rows = min(replica.max_rows, max(self.least_rows, 2 * rows // 3))
                self.pool.say_once(f"{name} has run out of memory, and gets smaller pieces")
            return
        reason = "its values aren't finite" if failure.cause == "overflow" else failure.text
        advice = ""
        if failure.cause == "writes":
            error = WritesError(printable(failure.text, lines=False))
            reason = str(error)
            advice = error.advice
        # A GradScaler overflows on purpose, some 16 times in a row at worst.
        allowed = 10 * _MAX_FAILURES if failure.cause == "overflow" else _MAX_FAILURES
        replica.failures += allowed // _MAX_FAILURES if in_check else 1
        self.num_effects += failure.cause == "effects"
        if replica.failures >= allowed:
            self.refuse(replica, reason, advice)
        elif not in_check and not (failure.cause == "overflow" and self.pool.scale != 1):
            self.pool.say_once(
                f"{self.pool.name} computes the share of {name} again: {' '.join(reason.split())}",
                (name, failure.cause),
            )

    def retrain(self, state: State) -> bool:
        """Begin a new stream if other parameters are trained now. Returns whether they are."""
        forms = map(operator.attrgetter("dtype", "shape"), state.trained.values())
        layout: list[object] = [*state.trained, *forms]
        if layout == self._layout:
            return False
        self._layout = layout
        if len(state.trained) > self._num_trained:  # an unfrozen layer keeps its activations
            self._num_trained = len(state.trained)
            self.largest.forget()
        self._begin_streams(state.params)
        for replica in self._replicas.values():
            replica.version = None
        return True

    def drop_stream(self) -> None:
        """Free the stream's copy of the weights, which may lie on the GPU. `retrain` is next."""
        self._layout = []
        self._begin_streams([])

    def leave_gpu(self) -> None:
        """Keep the stream's copy of the weights in main memory from now on."""
        self._feed.stream.reference.leave_gpu()  # the exact stream's always lies there

    def expect(self, work: float, device: torch.device) -> None:
        """Before a batch. If it is the largest so far, it may need the stream's part of the GPU."""
        self._first_work = self._first_work or work
        if work > self._most_work > 0 and not self.is_on_cpu:
            spare = spare_memory(device)
            # Only the first batch is sure to have been whole, and so to show in the peak.
            if (free_memory(device) - spare) * (work / self._first_work - 1) > spare:
                self.leave_gpu()
        self._most_work = max(self._most_work, work)

    @property
    def age(self) -> int:
        """The passes since the weights were last sent."""
        return self.pool.clock.passes - self._updated_at

    def send(
        self, state: State, tasks: Mapping[Replica, tuple[Task, int]], precision: Precision
    ) -> dict[Replica, Request]:
        """Send tasks, each with the bytes of its answer, and after them the weights that they need.

        Without tasks this only brings the stream to the present weights. Under the delay, a task
        uses the weights of the step before, while the present ones travel for the next task.
        """
        lock_pages(state.device)
        dumped = {
            replica: (*dump(task, state.device), size, task.reply_type)
            for replica, (task, size) in tasks.items()
        }
        try:
            return self._send(state, dumped, precision)
        except BaseException:
            # What each joiner has got is unknown now, so all connect and begin anew.
            self._layout = []
            for peer in self._replicas:
                peer.link.close()
            raise

    def weight_errors(self, state: State) -> list[float]:
        """For each trained weight, how far rounding has moved the remote joiners' copy."""
        return [] if self.is_exact else self._feed.stream.errors(state.params)

    def has_exact(self, replica: Replica) -> bool:
        """As `is_exact`, for one joiner."""
        return self._feed_of(replica).is_exact

    @property
    def gradient_size(self) -> int:
        """The most bytes that a gradient takes. Each bucket may come twice."""
        spans = self.stream.reference.spans
        return 2 * sum(sum(span.sizes) * max(4, span.dtype.itemsize) for span in spans)

    def missed(self, replica: Replica) -> int:
        """The bytes of weights that its next task needs on top, since it has had no share."""
        return 0 if replica.is_exact_always else self._feed.missed(replica.version)

    def rates(self, working: Sequence[Replica]) -> list[float]:
        """The bytes per second of each of these joiners, while all of them transfer at once."""
        uplink = self.pool.uplink
        peers = [peer for peer in self.pool.peers.values() if not peer.is_local]
        uplink.note(frame for peer in peers for frame in peer.link.arrivals.copy())
        shares = iter(uplink.share([x.peer.rate for x in working if not x.peer.is_local]))
        copying = CPU_COPYING if self.is_on_cpu else GPU_COPYING
        return [copying if replica.peer.is_local else next(shares) for replica in working]

    def waits(self, load: Load, precision: Precision, working: Sequence[Replica]) -> list[float]:
        """`Load.wait` for each of these joiners, while all of them work."""
        pairs = zip(working, self.rates(working), strict=True)
        return [load.wait(Precision() if x.is_exact_always else precision, y) for x, y in pairs]

    def choose(
        self, load: Load, working: Sequence[Replica], present: Precision | None
    ) -> Precision:
        """The precision for the link that the remote ones among these joiners share."""
        remote = [replica for replica in working if not replica.peer.is_local]
        return load.choose_for_all(self.rates(remote), present) if remote else Precision()

    def _begin_streams(self, params: Sequence[torch.Tensor]) -> None:
        settings = self.pool.settings
        # A Trainer's stale weights are rounded ones.
        has_exact = settings.keeps_local_exact and not (self.in_trainer and settings.delay)
        self._full_bucket = large_bucket(params) if has_exact else None
        self._feed = Feed(params, self._full_bucket)
        self._exact_feed = Feed(params, self._full_bucket) if has_exact else None
        self.stream = (self._exact_feed or self._feed).stream

    def _feed_of(self, replica: Replica) -> Feed:
        return self._exact_feed if self._exact_feed and replica.is_exact_always else self._feed

    def _send(
        self, state: State, tasks: Mapping[Replica, Any], precision: Precision
    ) -> dict[Replica, Request]:
        requests: dict[Replica, Request] = {}
        feeds = [(self._exact_feed, Precision())] if self._exact_feed else []
        concerned = tasks or [x for x in self._replicas.values() if x.follower]
        if not feeds or not all(replica.is_exact_always for replica in concerned):
            feeds.append((self._feed, precision))
        for feed, own_precision in feeds:
            own = {x: task for x, task in tasks.items() if self._feed_of(x) is feed}
            requests |= self._send_on(feed, state, own, own_precision)
        self.is_exact = all(feed.is_exact for feed, _ in feeds)
        self._updated_at = self.pool.clock.passes
        return {replica: requests[replica] for replica in tasks}

    def _send_on(
        self, feed: Feed, state: State, tasks: Mapping[Replica, Any], precision: Precision
    ) -> dict[Replica, Request]:
        stream = feed.stream
        bits = precision.bits
        age = self.pool.clock.passes - feed.updated_at
        # Rounded copies of the present weights won't do for a task that needs exact ones.
        is_behind = stream.is_behind(state.params) or (bits == 32 and not feed.is_exact)
        gap = stream.measure_gap(state.params, age) if is_behind and bits < 32 else age
        may_delay = precision.is_delayed and is_behind and gap == 1
        requests = {}
        delayed = []
        for replica, task in tasks.items():
            if bits < 32 or not is_behind:
                # The last change follows the task, so that the forward pass hides it.
                self._catch_up(feed, replica, but=0 if is_behind else 1)
            is_in_step = replica.version == stream.version
            is_delayed = may_delay and is_in_step
            has_weights = (is_behind or not is_in_step) and not is_delayed
            predicted = is_delayed and stream.has_trend
            requests[replica] = self._ask(replica, state, task, has_weights, predicted)
            if is_delayed:
                delayed.append(replica)
        if is_behind:
            working = [replica for replica in tasks if replica not in delayed]
            is_ahead = precision.is_delayed and not tasks
            waiting = self._announce_weights(feed, working, bits, is_ahead) if bits < 32 else []
            self._update(feed, state, working + waiting, bits, gap)
        feed.updated_at = self.pool.clock.passes
        for replica in tasks:
            if updates := feed.since(replica.version):
                (update,) = updates
                _post(replica, update.frames)
            elif replica.version != stream.version:
                _post(replica, (pack(*packet) for packet in stream.whole()))
            replica.version = stream.version
        return requests

    def _ask(
        self, replica: Replica, state: State, dumped: Any, has_weights: bool, predicted: bool
    ) -> Request:
        task, inputs, size, reply_type = dumped
        replica.bits_behind = 0
        assert replica.follower is not None
        peer = replica.peer
        changes, changed = dump(replica.follower.changes(state, self.history), state.device)
        work = Work(
            model=self._number,
            changes=changes,
            num_changed=len(changed),
            task=task,
            has_weights=has_weights,
            predicted=predicted,
            released=[peer.released.popleft() for _ in range(len(peer.released))],
            is_exact=replica.is_exact_always,
            full_bucket=self._full_bucket,
        )
        return peer.ask(work, changed + inputs, size, reply_type)

    def _catch_up(self, feed: Feed, replica: Replica, but: int) -> None:
        """Send the rounded changes that a joiner has missed, but for so many of the last ones."""
        updates = feed.since(replica.version) or []
        for update in updates[: len(updates) - but]:
            replica.peer.tell(Weights(model=self._number))
            _post(replica, update.frames)
            replica.version = (replica.version or 0) + 1

    def _announce_weights(
        self, feed: Feed, working: Sequence[Replica], bits: int, is_ahead: bool
    ) -> list[Replica]:
        """Tell the joiners that need the next change for a later task. Returns them.

        One that is busy with a check or a late share would otherwise be behind at each new task.
        """
        waiting = []
        for replica in self._replicas.values():
            is_in_step = self._feed_of(replica) is feed and replica.version == feed.stream.version
            is_wanted = (is_ahead or replica.peer.is_busy) and not replica.is_refused
            if replica in working or not (is_in_step and is_wanted):
                continue
            replica.bits_behind += bits
            if replica.bits_behind <= _MAX_BEHIND:
                replica.peer.tell(Weights(model=self._number))
                waiting.append(replica)
            else:
                replica.version = None
                self.pool.scheduler.note_behind(replica, replica.peer.name)
        return waiting

    def _update(
        self, feed: Feed, state: State, replicas: Sequence[Replica], bits: int, gap: int
    ) -> None:
        stream = feed.stream
        feed.is_exact = bits == 32 or not stream.version
        receivers = [x for x in replicas if feed.is_exact or x.version == stream.version]
        links = [replica.peer.link for replica in receivers]
        local = [link for link in links if isinstance(link, SharedLink) and link.is_sharing]

        def hold(wait: Callable[[], object]) -> None:
            for link in local:
                link.hold(wait)

        may_hold = feed.is_exact and local == links
        frames = []
        for packet in stream.update(state.params, bits, gap, hold if may_hold else None):
            frames.append(pack(*packet))
            for link in links:
                link.post(*frames[-1])
        for replica in receivers:
            replica.version = stream.version
        followers = [x for x in self._replicas.values() if self._feed_of(x) is feed]
        versions = [replica.version for replica in followers if not replica.is_refused]
        feed.keep(None if feed.is_exact else Update(frames), versions)

    def _read_answer(self, replica: Replica, state: State) -> None:
        reply = replica.offer.reply
        if not isinstance(reply, Accepted):
            reason = getattr(reply, "text", "it has not accepted the model")
            self.refuse(replica, reason, getattr(reply, "advice", ""))
            return
        self.pool.journal.devices[replica.peer.name] = printable(reply.device[:80], lines=False)
        replica.is_exact_always = replica.peer.is_local and self._exact_feed is not None
        replica.peer.has_gpu_here = not self.is_on_cpu
        try:
            digests = dict(zip(reply.tensors, replica.offer.tensors, strict=False))
            line = (
                f"frozen weights of {self.name} have changed only by rounding, as when an adapter "
                "is merged and taken out again. Such changes aren't sent"
            )
            replica.follower = Follower(state, digests, functools.partial(self.pool.say_once, line))
            postpone_full_collections()
            # Between parts, glibc would give up the memory of a whole pass. Such a pass would then
            # take a quarter longer than under `python`, and the gain would be judged by it.
            if self.is_on_cpu:
                keep_freed_memory()
        except UndividableError as error:
            self.refuse(replica, str(error), error.advice)
        except MalformedError as error:
            replica.peer.dismiss(error)


def _post(replica: Replica, frames: Iterable[Buffers]) -> None:
    for frame in frames:
        replica.peer.link.post(*frame)
