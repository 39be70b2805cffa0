"""What a loop logs every few steps, and the sinks that take those lines."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol, TypeAlias

import torch
from torch import nn

from thinwire._base import log
from thinwire._base.observing import LastingStream, is_verbose, tell
from thinwire._base.torch_internals import tree_leaves
from thinwire.errors import InputError
from thinwire.loop.launch import current_launch
from thinwire.loop.observer._calls import Forward, Kind
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.loop.record._loss_means import LossMeans, Readback, Stretch
from thinwire.loop.record._passes import StepPhases, UntrainedPasses
from thinwire.methods import METHODS, Auto, Method
from thinwire.wire.base import Comm
from thinwire.wire.meter import Meter
from thinwire.wire.virtual.remote import RemoteComm

RECORD = "THINWIRE_RECORD"
PROGRESS = "THINWIRE_PROGRESS"

HELD_OUT = ("test_loss", "val_loss", "eval_loss")
"""Names under which a logged number is the loss of an evaluation."""

Values: TypeAlias = Mapping[str, float | torch.Tensor]
WriteStep: TypeAlias = Callable[[dict[str, float]], None]


@dataclass(frozen=True, kw_only=True)
class Asked:
    """Where a loop's lines go.

    Args:
        record: a run folder.
        tensorboard: a folder of event files.
        progress: whether to show the progress.
        every: steps between lines.
    """

    record: Path | None
    tensorboard: Path | None
    progress: bool
    every: int

    @property
    def anything(self) -> bool:
        """Whether there is anything to tell."""
        return self.progress or self.record is not None or self.tensorboard is not None


@dataclass(frozen=True, kw_only=True)
class Training:
    """What a journal needs to know of the training that it records.

    Args:
        comm: this rank's endpoint.
        method: the method, as the script gave it; "split" for a split model.
        settings: its settings, as the script gave them.
        name: tells several distributed models apart.
        seed: the method's seed.
        params: returns the trained parameters.
        agree: whether all ranks must end with equal parameters.
        length: returns the steps of the whole training, or 0 if they are unknown.
        is_scheduled: returns whether only a learning-rate schedule gives that length.
        servers: the byte meters of the parameter servers in this process.
        timed: whether thinwire sees the exchanges. It doesn't see those of a script's own hook.
        is_local: returns whether the ranks take local steps now, each on weights of its own.
        is_on_buckets: whether the method exchanges DDP's buckets, and so runs no program.
    """

    comm: Any
    method: str | Method
    settings: Mapping[str, Any] = field(default_factory=dict)
    name: str = ""
    seed: int = 0
    params: Callable[[], Sequence[torch.Tensor]]
    agree: bool
    length: Callable[[], int]
    is_scheduled: Callable[[], bool] = lambda: False
    servers: Sequence[Meter] = ()
    timed: bool = True
    is_local: Callable[[], bool] = lambda: False
    is_on_buckets: bool = False


@dataclass(frozen=True, kw_only=True)
class Summary:
    """How a training under `thinwire run` has gone. Any other training has an empty one.

    Args:
        verdict: The sentences that every host prints.
        details: Further ones for the report and the log.
        seconds: The time that the training has taken; 0 if unknown.
        seconds_alone: The most that the fastest host would take for the same steps; 0 if unknown.
        seconds_ddp: The least that DDP would take; 0 if unknown.
        fastest_host: The name of that host, if there are several.
        speedup: The bound that the verdict states; 0 if it states none.
    """

    verdict: str = ""
    details: str = ""
    seconds: float = 0.0
    seconds_alone: float = 0.0
    seconds_ddp: float = 0.0
    fastest_host: str = ""
    speedup: float = 0.0


def method_name(method: str | Method) -> str:
    """A method's name on the command line, or else that of its class."""
    known = {cls: key for key, cls in (METHODS | {"auto": Auto}).items()}
    return method if isinstance(method, str) else known.get(type(method), type(method).__name__)


def asked(
    record: str | os.PathLike[str] | None,
    tensorboard: str | os.PathLike[str] | None,
    progress: bool | None,
    every: int,
) -> Asked:
    """The arguments, or else the environment, or else what suits where the program runs.

    Raises:
        InputError: a number of steps, or a variable, that means nothing.
    """
    if not isinstance(every, int) or every < 1:
        raise InputError(f"log_every = {every!r}: a whole number of steps, at least 1, is needed")
    launch = current_launch()
    if launch.is_silent:
        return Asked(record=None, tensorboard=None, progress=False, every=every)
    folder = record or launch.record or os.environ.get(RECORD)
    return Asked(
        record=Path(folder) if folder else None,
        tensorboard=Path(tensorboard) if tensorboard else None,
        # A launcher prints lines of its own.
        progress=launch.record is None and (_progress() if progress is None else progress),
        every=every,
    )


def _progress() -> bool:
    said = os.environ.get(PROGRESS, "")
    if said not in ("", "0", "1"):
        raise InputError(f"{PROGRESS} = {said!r}; valid: 0, 1")
    return said == "1" if said else LastingStream().isatty()


class Sink(ABC):
    """Where the lines go.

    Attributes:
        may_lag: whether a step's line may come after later steps have been measured.
    """

    may_lag = True

    @abstractmethod
    def measure(self, step: int, samples: int) -> WriteStep:
        """A step that gets a line is over now, after so many samples of this rank. Returns the
        function that writes the line, with what was logged for that step."""

    @abstractmethod
    def mean_loss(self, stretch: Stretch, is_local: bool) -> None:
        """This rank's training loss over some steps, which may have been local ones."""

    @abstractmethod
    def served(self, rank: int, step: int, values: dict[str, float]) -> None:
        """What a server that runs beside this rank has logged. From another thread."""

    @abstractmethod
    def evaluation(self, step: int, samples: int, accuracy: float, loss: float) -> None:
        """A test of the model now, after so many steps of this rank and samples of all ranks."""

    def note(self, text: str) -> None:  # noqa: B027 - only rank 0 has a record
        """Add a remark to the record."""

    def mark(self, text: str, ago: float) -> None:  # noqa: B027
        """Mark an event of so many seconds ago in the report's curves. From another thread."""

    @abstractmethod
    def end(
        self, steps: int, own_steps: int, samples: int, summary: Summary, shares: Sequence[float]
    ) -> None:
        """All has gone well. All ranks call. May block.

        With steps by speed, this rank's `own_steps` differ from the training's `steps`. `shares`
        has each rank's share of the samples, under `thinwire run`.
        """

    @abstractmethod
    def fail(self, error: BaseException, steps: int) -> None:
        """What ended the loop instead. Doesn't block."""


class VirtualSink(Sink):
    """For a script on the virtual cluster: `thinwire run` keeps the record, in virtual time.

    Of the other ranks than 0, it has only the mean losses.

    Args:
        comm: this rank's.
    """

    may_lag = False

    def __init__(self, comm: RemoteComm):
        self._comm = comm
        self._losses: list[tuple[Stretch, bool]] = []

    def _log(self, kind: str, step: int, values: Mapping[str, float]) -> None:
        if self._comm.rank == 0:
            self._comm.log(kind, step, values)

    def measure(self, step: int, samples: int) -> WriteStep:
        """See `Sink`."""
        self._log("measure", step, {})
        return self._write_step

    def _write_step(self, values: dict[str, float]) -> None:
        if values:
            self._log("step", 0, values)

    def mean_loss(self, stretch: Stretch, is_local: bool) -> None:
        """See `Sink`: told at the end, since a message makes the clock server charge work early."""
        self._losses.append((stretch, is_local))

    def served(self, rank: int, step: int, values: dict[str, float]) -> None:
        """See `Sink`: among rank 0's, by another name."""
        self._write_step({f"server's {key}": value for key, value in values.items()})

    def evaluation(self, step: int, samples: int, accuracy: float, loss: float) -> None:
        """See `Sink`."""
        told = {"accuracy": accuracy, "loss": loss, "samples": samples}
        self._log("evaluation", step, told)

    def note(self, text: str) -> None:
        """See `Sink`."""
        if self._comm.rank == 0:
            self._comm.note(text)

    def end(
        self, steps: int, own_steps: int, samples: int, summary: Summary, shares: Sequence[float]
    ) -> None:
        """See `Sink`: the clock server sees the rest."""
        for stretch, is_local in self._losses:
            values = {"rank": self._comm.rank, "samples": stretch.samples, "local": is_local}
            self._comm.log("mean_loss", stretch.step, values | {"loss": stretch.loss})

    def fail(self, error: BaseException, steps: int) -> None:
        """See `Sink`: the clock server sees it."""


class Reporting(Protocol):
    """Prints a training's progress on every host; see `_progress.py`."""

    host_names: list[str]
    link_rate: float

    def count(self, samples: float) -> None: ...
    def uncount(self, samples: float) -> None: ...
    def count_evaluation(self, samples: int) -> None: ...
    def aside(self) -> contextlib.AbstractContextManager[None]: ...
    def stepped(self, step: int) -> None: ...
    def see_loss(self, loss: float) -> None: ...
    def repeat(self, lines: Sequence[str]) -> None: ...
    def end(self, warnings: Sequence[str], is_handed_over: bool) -> Summary: ...
    def shares(self) -> list[float]: ...
    def stop(self) -> None: ...


class Journal:
    """What a loop tells: a line at its first step and at every `every`-th, with the numbers logged
    since the one before, one for each evaluation, and the mean of all losses in stretches of steps.

    The line of a step is complete when the next step is: most loops log a step's loss after it.
    It is written when the device has delivered its numbers, so no step waits for them.

    Args:
        sink: where lines go.
        size: number of ranks.
        every: steps between two lines.
        progress: under `thinwire run`; otherwise None.
        is_local: see `Training`.

    Attributes:
        steps: done.
        batch_factor: this rank's batch over the ranks' mean, where their batches are unequal.
        is_loss_summed: whether the loss is known to grow with such a batch.
        is_handed_over: whether another journal records the training, so this one has no summary.
        on_step: called with the steps done, for a summary that another journal gives.
    """

    def __init__(
        self,
        sink: Sink,
        size: int,
        every: int,
        progress: Reporting | None = None,
        is_local: Callable[[], bool] = lambda: False,
    ):
        self._sink, self._progress = sink, progress
        self.served = sink.served
        self._size = size
        self._every = every
        self.steps = 0
        self.batch_factor = 1.0
        self.is_loss_summed = False
        self._surplus = 0.0  # samples that this rank has had beyond the mean
        self._own_steps = 0
        self.is_handed_over = False
        self.on_step: Callable[[int], None] = lambda step: None
        self._samples = self._counted = 0.0
        self._own_samples = 0.0  # each counted once, whatever its step's stride
        self._held: dict[str, Any] | None = None
        self._write_step: WriteStep = lambda values: None
        self._held_step = 0
        self._pending: dict[str, Any] = {}
        self._hooks = contextlib.ExitStack()
        self._left_out: list[str] = []
        self._logs_loss = False
        self._seen_loss: torch.Tensor | None = None
        self._is_local = is_local
        self._is_over = False
        self._readback = Readback()
        self._means = LossMeans(self._readback, self._write_mean, self._show_loss)
        self._untrained = UntrainedPasses()
        self._phases: StepPhases | None = None

    def name_phases(self, comm: Comm) -> None:
        """Time the computing and the updates of a training that runs no method's program."""
        self._phases = StepPhases(comm.meter.phases, self._hooks)

    def count(self, model: nn.Module) -> None:
        """From now on count the samples of its training forward passes. A pass inside another has
        the same samples: under DDP, Lightning makes `training_step` the outer one."""
        under_way: list[int] = []

        def enter(forward: Forward) -> None:
            counts = forward.kind is Kind.TRAINING and not any(under_way)
            under_way.append(num_samples([*forward.args, forward.kwargs]) if counts else 0)
            if counts:
                self.add_samples(under_way[-1])
            elif self._progress is not None and len(under_way) == 1:
                self._progress.count_evaluation(num_samples([*forward.args, forward.kwargs]))

        def leave(output: Any = None) -> None:
            if under_way and (samples := under_way.pop()):
                self._untrained.watch(output, samples)

        self._hooks.callback(observer.before_forward(model, Listener.RECORD, enter))
        self._hooks.callback(observer.after_forward(model, Listener.RECORD, leave))

    def add_samples(self, samples: int, share: float = 1.0) -> None:
        """A training forward pass begins, of whose work this rank does a share."""
        self._add(samples * share)
        if self._phases is not None:
            self._phases.on_forward()
        if self._progress is not None:
            self._progress.count(samples * share)

    def _add(self, samples: float) -> None:
        self._samples += samples
        self._own_samples += samples
        self._surplus += samples * (1 - 1 / self.batch_factor)

    def _drop_untrained(self) -> None:
        if samples := self._untrained.take(self._is_over):
            self._add(-samples)
            if self._progress is not None:
                self._progress.uncount(samples)

    @property
    def host_names(self) -> list[str]:
        """The name of each rank's host, under `thinwire run`."""
        return [] if self._progress is None else self._progress.host_names

    @property
    def link_rate(self) -> float:
        """Bytes a second between the hosts, as `thinwire run` has timed them at first; or 0."""
        return 0.0 if self._progress is None else self._progress.link_rate

    def note(self, text: str, printed: Sequence[str] | None = None) -> None:
        """Record a remark, and repeat on the other hosts what rank 0 has `printed` for it. By
        default that is the remark itself."""
        self._sink.note(text)
        if self._progress is not None:
            self._progress.repeat([text] if printed is None else printed)

    def mark(self, text: str, ago: float) -> None:
        """See `Sink`."""
        self._sink.mark(text, ago)

    def aside(self) -> contextlib.AbstractContextManager[None]:
        """See `Loop.aside`."""
        return contextlib.nullcontext() if self._progress is None else self._progress.aside()

    def stepped(self, step: int, stride: int = 1) -> None:
        """So many steps are done; the last one, with its samples, counts `stride` times."""
        self._drop_untrained()
        if self._seen_loss is not None and not self._logs_loss:
            self._add_loss(step, self._seen_loss)
        self._seen_loss = None
        self._samples = self._counted = self._counted + stride * (self._samples - self._counted)
        self.steps = step
        self._own_steps += 1
        self.on_step(step)
        self._write()
        if step % self._every < stride or step == stride:
            self._held, self._pending = self._pending, {}
            self._held_step = step
            self._write_step = self._sink.measure(step, round(self._samples))
        if self._progress is not None:
            self._progress.stepped(step)

    def log(self, step: int, values: Values) -> None:
        """Take note of numbers that belong to a step.

        Raises:
            InputError: something that is no number, naming it, before the first step is done; later
                it is told once and left out.
        """
        found: dict[str, Any] = {}
        for key, value in values.items():
            try:
                found[key] = _checked(key, value)
            except InputError as error:
                if not self.steps:
                    raise
                self._leave_out(key, error)
        held_out = next((found[key] for key in HELD_OUT if key in found), None)
        if "accuracy" in found or held_out is not None:
            accuracy = float(found.pop("accuracy", math.nan))
            loss = float(found.pop("loss", math.nan) if held_out is None else held_out)
            samples = round((self._samples - self._surplus) * self._size)
            self._sink.evaluation(self.steps, samples, accuracy, loss)
        if not found:
            return
        if "loss" in found and not self._is_over:
            self._logs_loss = True
            self._add_loss(step, found["loss"])
        if self._held is not None and step <= self._held_step:
            self._held.update(found)
        else:
            self._pending.update(found)

    def see_loss(self, loss: torch.Tensor) -> None:
        """Take the loss of the step under way, unless the script logs its losses itself."""
        if not self._logs_loss:
            self._seen_loss = self._pending["loss"] = loss

    def _add_loss(self, step: int, loss: float | torch.Tensor) -> None:
        # A sum is reported as that of an equal batch, which DDP would have had.
        divisor = self.batch_factor if self.is_loss_summed else 1.0
        self._means.add(step, loss, self._own_samples, divisor)

    def _show_loss(self, loss: float) -> None:
        if self._progress is not None:
            self._progress.see_loss(loss)

    def _write_mean(self, stretch: Stretch) -> None:
        self._sink.mean_loss(stretch, self._size > 1 and self._is_local())

    def _leave_out(self, key: str, error: InputError) -> None:
        if key not in self._left_out:
            self._left_out.append(key)
            tell(f"{error}. It is left out, and training continues")

    def _write(self) -> None:
        held, self._held = self._held, None
        if held is not None:
            write = self._write_step
            self._readback.put(
                list(held.values()), lambda x: write(dict(zip(held, x, strict=True)))
            )
            self._means.read()
        self._readback.poll(wait=not self._sink.may_lag)

    def end(self, warnings: Sequence[str] = ()) -> None:
        """The loop has ended well, and its summary repeats these warnings. All ranks call. May
        block."""
        self._stop()
        warnings = [] if self.is_handed_over else [f"Warning: {text}." for text in warnings]
        for warning in warnings:
            self._sink.note(warning)
        progress = self._progress
        summary = Summary() if progress is None else progress.end(warnings, self.is_handed_over)
        shares = [] if progress is None else progress.shares()
        self._sink.end(self.steps, self._own_steps, round(self._samples), summary, shares)

    def fail(self, error: BaseException) -> None:
        """The loop has ended by an error. Doesn't raise: that error is what matters."""
        with contextlib.suppress(Exception):
            self._stop()
        with contextlib.suppress(Exception):
            self._sink.fail(error, self.steps)

    def _stop(self) -> None:
        self._hooks.close()
        if self._progress is not None:
            self._progress.stop()
        self._is_over = True
        self._drop_untrained()
        self._write()
        self._means.end()
        self._is_local = lambda: False  # or a model whose training has ended would stay in memory


def say(text: str, comm: Comm, journal: Journal | None, brief: Sequence[str] | None = None) -> None:
    """Print a line on each host, and record it. All ranks call.

    Args:
        text: The line.
        comm: This rank's endpoint.
        journal: That of the training, if it has one.
        brief: The lines, if any, that `thinwire run` prints in its place without `--verbose`.
    """
    lines: Sequence[str] = [text]
    if brief is not None and current_launch().record is not None and not is_verbose():
        log.said(text)
        lines = brief
    if comm.rank == 0 and not (isinstance(comm, RemoteComm) or current_launch().is_silent):
        for line in lines:
            tell(line)  # the virtual cluster prints the record's notes itself
    if journal is not None:
        journal.note(text, lines)


def num_samples(batch: Any) -> int:
    """The length of the first tensor in a batch; 0 without one.

    >>> from types import SimpleNamespace
    >>> padded = SimpleNamespace(images=torch.ones(4, 3))
    >>> num_samples([padded]), num_samples([padded, torch.ones(5)]), num_samples(["text"])
    (4, 5, 0)
    >>> num_samples([[torch.ones(3, 8, 9), torch.ones(3, 9, 8)], [{"label": 0}, {"label": 1}]])
    2
    """
    parts = batch if isinstance(batch, list | tuple) else [batch]
    # Samples of different shapes come unstacked, beside a list with a target for each.
    match parts:
        case [[torch.Tensor(), *_] as inputs, [Mapping(), *_] as targets, *_]:
            if len(inputs) == len(targets):
                return len(inputs)
    # torch looks into dicts, but not into other mappings, such as a tokenizer's output.
    leaves = tree_leaves([dict(part) if isinstance(part, Mapping) else part for part in parts])
    # A script's own class may hold the batch, as for padded images with their mask.
    held = (value for leaf in leaves for value in getattr(leaf, "__dict__", {}).values())
    for leaf in itertools.chain(leaves, held):
        if isinstance(leaf, torch.Tensor) and leaf.dim():
            return leaf.shape[0]
    return 0


def _checked(key: str, value: Any) -> Any:
    """A number, or a tensor of one, which is read only when it is written: that may wait for an
    accelerator."""
    if isinstance(value, torch.Tensor):
        if value.numel() == 1 and not (value.is_complex() or value.is_meta):
            return value.detach()
        raise InputError(
            f"log({key}=...): a tensor of shape {tuple(value.shape)} and {value.dtype}; allowed: "
            "one real number"
        )
    try:
        return float(value)
    except Exception:  # objects of any library may come here
        raise InputError(
            f"log({key}={value!r}): a {type(value).__name__}; allowed: numbers"
        ) from None
