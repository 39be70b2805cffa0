"""Recording a loop on the real wire: the run record, TensorBoard and the progress display.

Rank 0 writes all three. The other ranks collect their lines and send them to rank 0 at the end.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import os
import socket
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, is_dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import torch
from rich.console import Console

from thinwire._base.flat import digest
from thinwire._base.observing import LastingStream, Observer
from thinwire._base.printing import guarded
from thinwire.energy.ranks import RankMeter, energy_fields
from thinwire.errors import InputError
from thinwire.loop.base._control import Control
from thinwire.loop.launch import current_launch
from thinwire.loop.record._journal import Asked, Sink, Summary, Training, WriteStep, method_name
from thinwire.loop.record._loss_means import Stretch
from thinwire.loop.runtime.results import RankResult, gather_results
from thinwire.methods import Method
from thinwire.report import Line, Note, Recorder, Run, RunView
from thinwire.report.heading import header
from thinwire.report.recorder import part_name
from thinwire.report.words import size_words, time_words
from thinwire.report.writer import RunWriter, Totals
from thinwire.wire._address import host_id, interface_of
from thinwire.wire.sockets import SocketComm

_SYSTEM = Path("/sys/class/net")

_INTERVAL = 5.0
"""Seconds between the lines of a loop that is shown."""


class Counted(NamedTuple):
    """Bytes that an interface has sent and received since it came up."""

    sent: int
    received: int


def counters(interface: str, system: Path = _SYSTEM) -> Counted | None:
    """What an interface has carried so far, of all programs; None where it can't be read."""
    folder = system / interface / "statistics"
    try:
        sent, received = (int((folder / f"{way}_bytes").read_bytes()) for way in ("tx", "rx"))
    except (OSError, ValueError):
        return None
    return Counted(sent, received)


def event_writer(folder: Path) -> Any:
    """A `SummaryWriter`.

    Raises:
        InputError: the package tensorboard is missing.
    """
    try:
        from torch.utils.tensorboard import SummaryWriter
    except ImportError as error:
        raise InputError(
            f"tensorboard = {str(folder)!r} needs the package tensorboard: pip install tensorboard"
        ) from error
    return SummaryWriter(str(folder))


def host_name() -> str:
    """What the run calls this machine."""
    return os.environ.get("THINWIRE_HOST_NAME") or socket.gethostname()


def _run_line(training: Training) -> Run:
    """The line that begins a training in its record, still without the hosts. Runs of one method
    with other settings, or of other models, get other labels."""
    method, settings, name, seed = training.method, training.settings, training.name, training.seed
    short, launch = method_name(method), current_launch()
    if short == launch.method:
        settings = settings or launch.settings
    given = ",".join(f"{key}={value}" for key, value in settings.items())
    label = short + (f":{given}" if given else "") + (f" ({name})" if name else "")
    if isinstance(method, Method) and is_dataclass(method):
        settings = asdict(method)
    return Run(
        run=f"{label}/{seed}",
        label=label,
        method=short,
        seed=seed,
        mode="real",
        settings=dict(settings),
        nodes=[],
        num_params=sum(param.numel() for param in training.params()),
    )


class RankSink(Sink):
    """Of any rank but 0, whose lines are in rank 0's record: it reports at the end.

    Args:
        asked: what to tell; alike on all ranks as to whether there is a record.
        comm: this rank's.
        training: what is recorded.
    """

    def __init__(self, asked: Asked, comm: SocketComm, training: Training):
        self._asked = asked
        self._comm = comm
        self._params = training.params
        address = comm.local_address
        self._interface = interface_of(address) if address else None
        self._start = self._measured(0)
        self._messages_before = 0
        self._carried = counters(self._interface) if self._interface else None
        self._own = RankResult()
        self._record = RunWriter("", self._own.collect)
        device = next((param.device for param in training.params()), torch.device("cpu"))
        self._energy = RankMeter(device, host_id()) if asked.record else None

    def start(self, hosts: list[str]) -> None:
        """Meet the other ranks' sinks, and count from now on. `hosts` names each rank's host, or is
        empty if the ranks haven't shared that yet. All ranks call. Blocks."""
        if self._asked.record is not None:
            self._open(self._asked.record, hosts or Control(self._comm).share(host_name(), "hosts"))
        if self._energy is not None:
            self._energy.start()
        meter = self._comm.meter
        meter.phases.restart()
        self._start = self._measured(0)
        self._messages_before = meter.messages_sent
        self._carried = counters(self._interface) if self._interface else None

    def _open(self, folder: Path, hosts: list[str]) -> None:
        """Begin the record; only rank 0 has one."""

    def _measured(self, step: int) -> Measured:
        meter = self._comm.meter
        return Measured(step, self._comm.now(), meter.sent, meter.waited)

    def _time(self) -> float:
        return self._comm.now() - self._start.time

    def measure(self, step: int, samples: int) -> WriteStep:
        """See `Sink`: told at the end."""
        return partial(self._write_values, step, self._time())

    def _write_values(self, step: int, time: float, values: dict[str, float]) -> None:
        if values and self._asked.record is not None:
            self._record.values(self._comm.rank, step, time, values)

    def mean_loss(self, stretch: Stretch, is_local: bool) -> None:
        """See `Sink`."""
        if self._asked.record is not None:
            self._record.mean_loss(self._comm.rank, *stretch, is_local)

    def served(self, rank: int, step: int, values: dict[str, float]) -> None:
        """See `Sink`: servers run beside rank 0."""

    def evaluation(self, step: int, samples: int, accuracy: float, loss: float) -> None:
        """See `Sink`: nothing."""

    def end(
        self, steps: int, own_steps: int, samples: int, summary: Summary, shares: Sequence[float]
    ) -> None:
        """See `Sink`."""
        self._results(own_steps, samples)
        del self._params  # what is logged later needs no parameters

    def fail(self, error: BaseException, steps: int) -> None:
        """See `Sink`: rank 0 learns of it by itself."""
        if self._energy is not None:
            self._energy.stop()

    def _results(self, steps: int, samples: int) -> list[RankResult]:
        """Every rank's, at rank 0 of a recorded run whose ranks answer; else this rank's alone."""
        own = self._result(steps, samples)
        if self._asked.record is None:
            return [own]
        gathering = Observer("gathering the ranks' reports")
        return gathering(gather_results, self._comm, own, self._record) or [own]

    def _result(self, steps: int, samples: int) -> RankResult:
        own = self._own
        own.energy = self._energy.stop() if self._energy else None
        own.digest = Observer("the digest of the parameters")(_digest, self._params()) or ""
        own.totals = Totals.of(self._comm.meter, steps)
        own.totals.sent -= self._start.sent
        own.totals.messages -= self._messages_before
        own.samples, own.interface = samples, self._over_interface()
        return own

    def _over_interface(self) -> tuple[str, int, int] | None:
        """Its name, and bytes of all programs since the beginning."""
        name, before = self._interface, self._carried
        now = counters(name) if name else None
        if name is None or now is None or before is None:
            return None
        return name, now.sent - before.sent, now.received - before.received


class Measured(NamedTuple):
    step: int
    time: float
    sent: int
    waited: float


class RootSink(RankSink):
    """Rank 0's: record, view and TensorBoard.

    Args:
        asked: what to tell.
        comm: rank 0's.
        training: what is recorded.
        part: of the record, see `Recorder`; a number where another loop has the main file.
    """

    def __init__(self, asked: Asked, comm: SocketComm, training: Training, part: int | None):
        super().__init__(asked, comm, training)
        self._run = run = _run_line(training)
        self._should_agree = training.agree
        self._record = RunWriter(run.run)
        self._part = part
        self._view: RunView | None = None
        self._show = Observer("the progress display")
        self._draw = Observer("TensorBoard")
        self._end_time: float | None = None
        self._events = event_writer(asked.tensorboard) if asked.tensorboard else None
        self._servers = training.servers
        self._began = time.perf_counter()
        self._last = self._start

    def start(self, hosts: list[str]) -> None:
        """See `RankSink`."""
        super().start(hosts)
        self._last = self._start
        self._began = time.perf_counter()
        if not self._asked.progress:
            return
        comm, before = self._comm, self._start.sent
        stream: Any = LastingStream()
        self._view = RunView(
            self._run.label,
            None,
            0,
            whose="rank 0" if comm.size > 1 else "",
            console=guarded(Console(file=stream, force_terminal=False)),
            interval=_INTERVAL,
        )
        self._record.sinks.append(partial(self._show, self._view.feed))
        self._show(self._view.__enter__)
        self._show(
            self._view.begin,
            lambda: (comm.step, comm.meter.sent - before, comm.meter.phases.seconds()),
        )

    def _open(self, folder: Path, hosts: list[str]) -> None:
        script = sys.argv[0] if sys.argv else ""
        settings = {
            "verb": "script",
            "script": script,
            "arguments": sys.argv[1:],
            "methods": [self._run.label],
            **self._run.settings,
        }
        first = header(settings, "", command=[os.path.basename(script), *sys.argv[1:]])
        run = msgspec.structs.replace(self._run, nodes=hosts)
        self._record = RunWriter.open(folder, first, run, self._part)

    def _append(self, folder: Path, line: Line) -> None:
        (folder / part_name(self._part)).stat()  # what has been deleted isn't begun again
        with Recorder(folder, self._part) as again:
            again.write(line)

    def measure(self, step: int, samples: int) -> WriteStep:
        """See `Sink`."""
        last, self._last = self._last, self._measured(step)
        if self._view is not None:
            self._view.step_samples = round(samples / step)
        return partial(self._write_step, last, self._last)

    def _write_step(self, last: Measured, now: Measured, values: dict[str, float]) -> None:
        elapsed, steps = now.time - last.time, now.step - last.step
        loss = values.pop("loss", math.nan)
        told = {
            "step_time": elapsed / steps if steps else 0.0,
            "wait_share": (now.waited - last.waited) / elapsed if elapsed else 0.0,
            "bytes_per_second": (now.sent - last.sent) / elapsed if elapsed else 0.0,
            **values,
        }
        start = self._start
        self._record.step(
            now.step, now.time - start.time, loss, sent=now.sent - start.sent, values=told
        )
        self._chart(now.step, {"loss": loss, **told})

    def served(self, rank: int, step: int, values: dict[str, float]) -> None:
        """See `Sink`."""
        self._record.values(rank, step, self._time(), values)

    def evaluation(self, step: int, samples: int, accuracy: float, loss: float) -> None:
        """See `Sink`."""
        at, sent = self._end_time or self._time(), self._comm.meter.sent - self._start.sent
        self._record.evaluation(step, at, samples=samples, sent=sent, accuracy=accuracy, loss=loss)
        self._chart(step, {"accuracy": accuracy, "test_loss": loss})

    def note(self, text: str) -> None:
        """See `Sink`."""
        self._record.note(self._time(), text)

    def mark(self, text: str, ago: float) -> None:
        """See `Sink`."""
        self._record.write(Note(run=self._run.run, time=self._time() - ago, text=text, mark=text))

    def _chart(self, step: int, values: dict[str, float]) -> None:
        if self._events is not None:
            for name, value in values.items():
                if not math.isnan(value):
                    self._draw(self._events.add_scalar, name, value, step)
            self._draw(self._events.flush)

    def end(
        self, steps: int, own_steps: int, samples: int, summary: Summary, shares: Sequence[float]
    ) -> None:
        """See `Sink`."""
        self._end_time = self._time()  # before the others are waited for
        results = self._results(own_steps, samples)
        if summary.details:
            self._record.note(self._end_time, summary.details)
        text = _counted(results[0]) if self._comm.size > 1 else ""
        if text:
            self._record.note(self._end_time, f"On rank 0, {text}")
        readings = [each.energy for each in results if each.energy is not None]
        self._write_end(
            results,
            steps=steps,
            samples=sum(each.samples for each in results),
            shares=list(shares),
            digest=results[0].digest,
            outcome=summary.verdict,
            training_time=summary.seconds,
            time_alone=summary.seconds_alone,
            time_ddp=summary.seconds_ddp,
            fastest_host=summary.fastest_host,
            speedup=summary.speedup,
            agree=not self._should_agree or len({each.digest for each in results} - {""}) <= 1,
            **(energy_fields(readings) if len(readings) == self._comm.size else {}),
        )
        if self._view is not None:
            took = time_words(time.perf_counter() - self._began)
            more = f"; rank 0: {text}" if text else ""
            self._show(self._view.tell, f"{self._run.label}: {steps} steps in {took}{more}")
        self._close()

    def _write_end(self, results: Sequence[RankResult], **fields: Any) -> None:
        interfaces = [each.interface for each in results]
        self._record.end(
            self._end_time or self._time(),
            [each.totals for each in results],
            interfaces=interfaces if all(interfaces) else [],
            server_sent=sum(m.sent for m in self._servers),
            wall=time.perf_counter() - self._began,
            **fields,
        )

    def fail(self, error: BaseException, steps: int) -> None:
        """See `Sink`."""
        try:
            self._write_end([self._result(steps, 0)], steps=steps, error=error, rank=0)
        finally:
            self._close()

    def _close(self) -> None:
        self._record.close()
        self._record.sinks.clear()
        if (folder := self._asked.record) is not None:  # for a test after the training
            observe = Observer("the record")
            self._record.sinks.append(lambda line: observe(self._append, folder, line))
        view, self._view = self._view, None
        if view is not None:
            with contextlib.suppress(Exception):
                view.__exit__(None, None, None)
        del self._params  # what is logged later needs no parameters


def _digest(params: Sequence[torch.Tensor]) -> str:
    if len(params) == 1:
        return digest(params[0])
    return hashlib.blake2b("".join(map(digest, params)).encode(), digest_size=8).hexdigest()


def _counted(own: RankResult) -> str:
    """The wire's own count beside the interface's."""
    meter = f"thinwire counted {size_words(own.totals.sent)} sent"
    if own.interface is None:
        return f"{meter}; the interface's own counters can't be read here"
    name, sent, received = own.interface
    return (
        f"{meter}, and interface {name} {size_words(sent)} sent and {size_words(received)} "
        "received meanwhile, by all programs"
    )
