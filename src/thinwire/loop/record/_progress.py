"""What every host prints while `thinwire run` trains, from the counters of all ranks.

A terminal gets one line that is redrawn, and a pipe gets that line now and then.
Each rank sends its counters to the others every few seconds, and reads theirs when it prints. No
rank waits for these messages before the training has ended.
"""

from __future__ import annotations

import contextlib
import copy
import math
import operator
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import msgspec
import torch

from thinwire._base import clock, live_line, log
from thinwire._base.observing import explain, tell
from thinwire._base.printing import printable
from thinwire.collectives._backend.connections import METER
from thinwire.loop.base._links import time_all_reduce
from thinwire.loop.launch import Ending, current_launch
from thinwire.loop.observer._calls import Collective
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.loop.record._journal import Summary, Training
from thinwire.loop.record._outcome import (
    Counters,
    Host,
    aligned,
    ddps_bytes_words,
    progress_line,
    setup_words,
    since,
    slowdown_line,
    summarize,
    summarize_untimed,
)
from thinwire.loop.record._recording import host_name
from thinwire.loop.record._script_clock import Activity, Contention, Scheduler, ScriptClock
from thinwire.loop.runtime.control import packed, share, unpacked
from thinwire.report.words import join_words
from thinwire.units import format_rate, format_time
from thinwire.wire._survivors import lost_ranks
from thinwire.wire.sockets import SocketComm

_FIRST_LINE, _NEXT_LINE, _SEND = 10.0, 30.0, 2.0
"""Seconds until a pipe's first line, from there to its second, and between two messages of a rank.
Each further pause between two lines is twice as long, up to `_LONGEST_PAUSE`."""

_LONGEST_PAUSE = 300.0

_REDRAW = 0.5
"""Seconds between two states of a terminal's line."""

_RECENT = 8
"""A line has the shares over so many messages. Those since the start would hide a change."""

_SETTLING_STEPS = 10
"""In a rank's first steps `auto` measures, and the batches are still equal. They don't show whether
the other hosts will help."""

_STRETCH_STEPS, _STRETCH_SECONDS, _STRETCH_GROWTH = 4, 10.0, 1.5
"""The least that is compared with one host during the training. Each stretch is so many times as
long as the one before, or some pause of a long training would pass for a slow link."""

_PROBE_BYTES = 4 << 20
"""The link's speed is extrapolated to an exchange of this size, from a quarter of it at most."""

_EXCHANGING = operator.itemgetter("select", "encode", "send", "wait", "merge")
"""Gets the phases that a rank alone would not have."""

_TAG = "progress"

_met: list[list[str]] = []
"""The hosts of earlier trainings in this process, whose link needn't be timed again."""

summarizing: list[Progress] = []
"""The progress that is being counted. Further optimizers and models add their traffic to it."""


class _Traffic:
    """What one optimizer's loop or one hook on buckets has sent, and what DDP would have sent."""

    def __init__(self, training: Training):
        self.comm = training.comm
        self._servers = training.servers
        self._params: Callable[[], Sequence[torch.Tensor]] = training.params
        self._step_bytes = 0
        self._steps = range(0)

    @property
    def sent(self) -> int:
        """Bytes so far."""
        return sum(meter.sent for meter in (self.comm.meter, *self._servers))

    @property
    def num_steps(self) -> int:
        """Those that DDP would have taken."""
        return len(self._steps)

    @property
    def gradient_bytes(self) -> int:
        """The size of all its steps' gradients."""
        return self.num_steps * self._step_bytes

    def stepped(self, step: int) -> None:
        """The training is at this step."""
        if not self._steps:
            self._step_bytes = sum(param.nbytes for param in self._params())
            self._params = tuple  # or a model whose training has ended would stay in memory
        self._steps = range(self._steps.start if self._steps else step, step + 1)


class Progress:
    """Counts this rank's work, and prints on the first rank of each host.

    Args:
        comm: this rank's endpoint.
        training: what is counted.

    Attributes:
        host_names: the name of each rank's host.
        link_rate: bytes a second on the slowest link between the hosts; 0 if it wasn't timed.
    """

    def __init__(self, comm: SocketComm, training: Training):
        self._comm, self._training = comm, training
        self._peers = [rank for rank in range(comm.size) if rank != comm.rank]
        hosts = comm.hosts or range(comm.size)
        self._hosts = [
            [rank for rank in range(comm.size) if hosts[rank] == host]
            for host in dict.fromkeys(hosts)
        ]
        self._leads_host = any(ranks[0] == comm.rank for ranks in self._hosts)
        self._counters = [Counters() for _ in range(comm.size)]
        self._history: deque[Counters] = deque(maxlen=64)
        self._earlier: deque[list[Counters]] = deque(maxlen=_RECENT)
        self._names: list[str] = []
        self._folder = ""
        self._start: float | None = None
        self._first_step: tuple[int, float] | None = None
        self._traffic = [_Traffic(training)]
        self._losses: list[float] = []
        self._loss: float | None = None
        self._setup_before = 0.0
        self.host_names: list[str] = []
        self.link_rate = 0.0
        self._latency = 0.0
        self._num_collectives = 0  # of the script, since its first forward pass
        # An accelerator works on while this thread is delayed, or is in the optimizer's step.
        self._is_on_cpu = all(param.is_cpu for param in training.params())
        contention = Scheduler().read if self._is_on_cpu else Contention
        self._script = ScriptClock(comm.now, self._exchanging, contention)
        self._exchanged = 0.0  # by the end of the last step
        self._waited_before = 0.0
        self._stretch: tuple[int, list[Counters]] | None = None
        self._stretch_seconds = _STRETCH_SECONDS
        self._has_told_slowdown = False
        self._sent_before = 0
        self._print_at, self._send_at = _FIRST_LINE, 0.0
        self._pause = _NEXT_LINE
        self._draw_at = 0.0
        self._listening = contextlib.ExitStack()

    def start(self, folder: str) -> list[str]:
        """Learn the run folder, and time the link. Returns the name of each rank's host. All ranks
        call. Blocks."""
        by_rank = share(self._comm, [host_name(), folder], "progress names")
        self.host_names = [printable(name, lines=False) for name, _ in by_rank]
        names = [self.host_names[ranks[0]] for ranks in self._hosts]
        self._names = [
            f"{name} (rank {ranks[0]})" if names.count(name) > 1 else name
            for name, ranks in zip(names, self._hosts, strict=True)
        ]
        self._folder = printable(by_rank[0][1])
        if len(self._hosts) > 1 and self._names not in _met:
            _met.append(self._names)
            link = self._time_link()
            if self._speaks:
                explain(f"{join_words(self._names)} have met; {link}")
        self._sent_before = self._sent()
        for event in observer.collective, observer.buffers:
            self._listening.callback(event.listen(Listener.RECORD, self._on_collective))
        # Each stage of a split updates only its own layers.
        self._script.watch(self._listening, updates=self._is_on_cpu and not self._is_split)
        summarizing.append(self)
        return [name for name, _ in by_rank]

    def include(self, training: Training) -> Callable[[int], None]:
        """Count a further training's bytes and waits. Returns what to call after its steps."""
        traffic = _Traffic(training)
        self._traffic.append(traffic)
        self._sent_before += traffic.sent
        return traffic.stepped

    def _time_link(self) -> str:
        meter, count = self._comm.meter, len(self._hosts)
        sent, received, messages = meter.sent, meter.received, meter.messages_sent
        latency, seconds = time_all_reduce(self._comm, _PROBE_BYTES, keep=True)
        meter.left_out.sent += meter.sent - sent
        meter.left_out.received += meter.received - received
        meter.left_out.messages_sent += meter.messages_sent - messages
        self._latency = latency
        rate = 2 * (count - 1) / count * _PROBE_BYTES / max(seconds - latency, 1e-6)
        self.link_rate = float(f"{8 * rate:.2g}") / 8
        return (
            f"the {'slowest ' * (count > 2)}link carries about "
            f"{format_rate(self.link_rate)}, "
            f"and a small exchange takes {format_time(float(f'{latency:.2g}'))}"
        )

    def _on_collective(self, make_call: Callable[[Collective], Any], call: Collective) -> Any:
        self._num_collectives += self._start is not None
        with self._comm.phase("wait"):
            return make_call(call)

    @property
    def _is_split(self) -> bool:
        return self._training.method == "split"

    def _exchanging(self) -> float:
        """The seconds so far that went into waiting, exchanging and coding."""
        nanoseconds = 0
        for traffic in self._traffic:
            nanoseconds += sum(_EXCHANGING(traffic.comm.meter.phases.so_far()))
        return nanoseconds / 1e9

    def _waiting(self) -> float:
        """Those of them that went into waiting, as the record counts it."""
        return sum([traffic.comm.meter.phases.so_far()["wait"] for traffic in self._traffic]) / 1e9

    def aside(self) -> contextlib.AbstractContextManager[None]:
        """Within, this rank does nothing that it would also do alone."""
        return self._script.doing(Activity.ASIDE)

    def _sent(self) -> int:
        return METER.sent + sum(traffic.sent for traffic in self._traffic)

    def count(self, samples: float) -> None:
        """A training forward pass of so many samples begins."""
        if self._start is None:
            self._start = self._comm.now()
            self._setup_before = clock.setup_seconds()
            self._waited_before = self._waiting()
        self._counters[self._comm.rank].samples += samples
        self._script.train()

    def uncount(self, samples: float) -> None:
        """So many of the samples that were counted haven't been trained on after all."""
        self._counters[self._comm.rank].samples -= samples

    def count_evaluation(self, samples: int) -> None:
        """Another kind of forward pass begins."""
        self._script.evaluate(samples)

    def stepped(self, step: int) -> None:
        """An optimizer step has ended, and the training is at this step. Doesn't block."""
        if self._start is None:
            return
        own = self._counters[self._comm.rank]
        eval_samples = self._script.eval_samples
        seconds = self._script.end_step()
        self._exchanged = self._exchanging()
        own.steps += 1
        own.elapsed = self._comm.now() - self._start
        own.setup = clock.setup_seconds() - self._setup_before
        own.busy += sum(seconds.values())
        own.overhead = own.elapsed - own.busy - (self._waiting() - self._waited_before)
        if self._first_step is None:
            self._first_step = step, own.elapsed
            own.first_samples, own.first_busy = own.samples, own.busy
            own.first_elapsed, own.first_setup = own.elapsed, own.setup
            own.first_overhead = own.overhead
        else:
            own.updating += seconds[Activity.UPDATING]
            own.evaluating += seconds[Activity.EVALUATING]
            own.writing += seconds[Activity.WRITING]
            own.eval_samples += eval_samples
        self._traffic[0].stepped(step)
        if own.elapsed >= self._send_at:
            self._send_at = own.elapsed + _SEND
            self._send(own)
            self._receive(wait=False)
            self._earlier.append(self._aligned())
            self._tell_of_slowdown(step)
        if step > self._first_step[0] and self._speaks:
            self._show(step, own.elapsed)

    @property
    def _speaks(self) -> bool:
        return self._leads_host and not current_launch().quiet

    def _tell_of_slowdown(self, step: int) -> None:
        """Say once that one host alone would be sooner, as soon as a stretch of steps shows it."""
        if self._has_told_slowdown or not self._speaks or len(self._hosts) == 1:
            return
        if self._is_split or not self._training.timed or lost_ranks(self._comm):
            return
        counters = self._earlier[-1]
        if self._stretch is None:
            is_settled = sum(x.steps for x in counters) >= _SETTLING_STEPS * len(counters)
            if is_settled and all(x.rate_alone for x in counters):
                self._stretch = step, counters
            return
        first_step, earlier = self._stretch
        pairs = list(zip(counters, earlier, strict=True))
        seconds = min(now.elapsed - then.elapsed for now, then in pairs)
        if seconds < self._stretch_seconds or step - first_step < _STRETCH_STEPS:
            return
        self._stretch = step, counters
        self._stretch_seconds = _STRETCH_GROWTH * seconds
        # The ranks send their counters at different moments, so their stretches differ in length.
        work = [now.minus(then, seconds / (now.elapsed - then.elapsed)) for now, then in pairs]
        if line := slowdown_line(self._by_host(work), first_step, step):
            self._has_told_slowdown = True
            tell(line)

    def _show(self, step: int, elapsed: float) -> None:
        is_due = elapsed >= self._print_at
        if not is_due and (elapsed < self._draw_at or not live_line.is_possible()):
            return
        self._draw_at = elapsed + _REDRAW
        line = self._describe(step, elapsed)
        is_drawn = live_line.draw(f"thinwire: {line}")
        if not is_due:
            return
        self._print_at = elapsed + self._pause
        self._pause = min(2 * self._pause, _LONGEST_PAUSE)
        if is_drawn:
            log.said(line)
        else:
            tell(line)

    def _describe(self, step: int, elapsed: float) -> str:
        assert self._first_step is not None
        self._receive(wait=False)
        step_time = (elapsed - self._first_step[1]) / (step - self._first_step[0])
        length = self._training.length()
        if self._losses:
            self._loss = sum(self._losses) / len(self._losses)
            self._losses = []
        gone = lost_ranks(self._comm)
        counters = self._aligned()
        # A first step mostly warms up, and a rank that hasn't been heard yet would count as idle.
        is_known = all(x.rate_alone for r, x in enumerate(counters) if r not in gone)
        counters = since(counters, self._earlier[0] if len(self._earlier) > _RECENT // 2 else ())
        hosts = self._by_host(counters) if is_known and self._training.timed else []
        own = next(index for index, ranks in enumerate(self._hosts) if self._comm.rank in ranks)
        left, is_scheduled = (length - step) * step_time, self._training.is_scheduled()
        return progress_line(step, length, left, hosts, own, self._loss, is_scheduled)

    def _aligned(self) -> list[Counters]:
        """Copies of all ranks' counters, which are about equally old. A lost rank's are empty."""
        gone = lost_ranks(self._comm)
        counters = [Counters() if r in gone else copy.copy(x) for r, x in enumerate(self._counters)]
        return aligned(counters, self._comm.rank, self._history)

    def see_loss(self, loss: float) -> None:
        """Note a loss of this rank. A line gives the mean of those since the line before."""
        if self._speaks:
            self._losses.append(loss)

    def _send(self, own: Counters) -> None:
        own.sent = self._sent() - self._sent_before
        self._history.append(copy.copy(own))
        packet = packed(msgspec.to_builtins(own))
        for peer in self._peers:
            self._comm.post(peer, packet, _TAG)

    def _receive(self, wait: bool) -> None:
        """Read what the other ranks have sent; with `wait`, up to their last messages."""
        for peer in self._peers:
            while not self._counters[peer].final:
                comm = self._comm
                packet = comm.wait(peer, _TAG, math.inf).packet if wait else comm.poll(peer, _TAG)
                if packet is None:
                    break
                self._counters[peer] = msgspec.convert(unpacked(packet), Counters)

    def _by_host(self, counters: Sequence[Counters]) -> list[Host]:
        return [
            Host(name, [counters[rank] for rank in ranks])
            for name, ranks in zip(self._names, self._hosts, strict=True)
        ]

    def repeat(self, lines: Sequence[str]) -> None:
        """Print on the other hosts what rank 0 has printed."""
        if self._comm.rank and self._speaks:
            for line in lines:
                tell(line)

    def end(self, warnings: Sequence[str] = (), is_handed_over: bool = False) -> Summary:
        """Return the summary, and give it to the launcher with the warnings. All ranks call.
        Blocks."""
        self.stop()
        own = self._counters[self._comm.rank]
        if self._first_step is not None:
            # The last exchange counts, but not what the script has done since its last step.
            own.elapsed += self._exchanging() - self._exchanged
        own.final = True
        self._send(own)
        self._receive(wait=True)
        if is_handed_over:
            return Summary()
        summary = self._summarize()
        if self._start is not None:
            setup = setup_words(clock.setup_seconds() - self._setup_before, summary.seconds)
            summary = replace(summary, verdict=summary.verdict + setup)
        if self._leads_host:
            verdict = " ".join([summary.verdict, *warnings])
            current_launch().on_end(Ending(verdict, self._folder, self._names[0], summary.details))
        return summary

    def _summarize(self) -> Summary:
        if not self._training.timed:
            return summarize_untimed(self._counters)
        is_split = self._is_split
        same_samples = is_split or current_launch().same_samples()
        has_lost = bool(lost_ranks(self._comm))
        hosts = self._by_host(self._counters)
        if is_split or has_lost or self._first_step is None:
            return summarize(hosts, is_split, same_samples, has_lost)
        gradient_bytes = sum(traffic.gradient_bytes for traffic in self._traffic)
        exchanges = 0.0
        if self.link_rate:
            exchanges = 2 * (1 - 1 / len(hosts)) * gradient_bytes / self.link_rate
            exchanges += self._latency * sum(traffic.num_steps for traffic in self._traffic)
        scripts_waits = self._latency * self._num_collectives
        summary = summarize(hosts, is_split, same_samples, has_lost, exchanges, scripts_waits)
        details = summary.details + ddps_bytes_words(self._counters, gradient_bytes)
        return replace(summary, details=details)

    def shares(self) -> list[float]:
        """Each rank's share of the samples, once the training has ended."""
        total = sum(each.samples for each in self._counters)
        return [each.samples / total for each in self._counters] if total else []

    def stop(self) -> None:
        """Leave torch.distributed and the terminal as they were."""
        if self._speaks:
            live_line.erase()
        self._listening.close()
        if self in summarizing:
            summarizing.remove(self)
