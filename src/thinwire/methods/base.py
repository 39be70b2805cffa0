"""The contract of a training method: a blocking program, the same on every rank."""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, ClassVar, Literal, TypeAlias

from thinwire.compress.rounding import MeanForm
from thinwire.errors import check_choices
from thinwire.wire.base import Comm
from thinwire.wire.hosts import ranks_by_host
from thinwire.worker import Server, Worker

LONGER = 4
"""Plans try periods this many times as long as asked for, too."""

Tuned: TypeAlias = Mapping[str, Mapping[str, Mapping[str, Any]]]
"""Training settings by task and by the method's own settings, see `Method.tuned`."""


@dataclass(frozen=True, kw_only=True)
class Paper:
    """The publication that describes a method. `thinwire cite` prints it.

    Args:
        authors: the family names, with "and" before the last.
        title: the paper's title.
        venue: the conference or journal.
        year: the year of publication.
        url: a stable address, or "".

    Example:
        >>> title = "Local SGD Converges Fast and Communicates Little"
        >>> Paper(authors="Stich", title=title, venue="ICLR", year=2019).cite()
        'Stich. Local SGD Converges Fast and Communicates Little. ICLR, 2019.'
    """

    authors: str
    title: str
    venue: str
    year: int
    url: str = ""

    def cite(self) -> str:
        """Format the paper as one line of a bibliography."""
        text = f"{self.authors}. {self.title}. {self.venue}, {self.year}."
        return f"{text} {self.url}" if self.url else text


@dataclass(frozen=True, kw_only=True)
class Traits:
    """The properties that a method declares. They tell thinwire how the method may be run.

        traits = tw.Traits(traffic="8·m / every", staleness="none", synchronous=True)

    Args:
        traffic: the bytes that a worker sends in a step, as text for tables. P stands for the
            number of workers, m for the number of float32 parameters and k for the entries sent.
        staleness: how old the parameters are from which a gradient is computed, as text.
        kind: "at-step" communicates between the backward pass and the optimizer's step.
            "overlapped" communicates during the backward pass.
        synchronous: whether the messages and their order are independent of timing. Real runs then
            repeat bit for bit, and equal the simulated run.
        agree: whether all workers end with equal parameters.
        workers: "all", or "fastest" if only the fastest machine trains.
        evaluate_at: with "batch", thinwire evaluates rank 0's model between batches. With "call",
            the method calls `evaluate` itself.
        momentum: who applies momentum, the "optimizer" or the "method". With "method", the
            optimizer must be plain SGD, or momentum would be applied twice.
        packets_only: whether the method never calls the worker's dense all-reduce or all-gather.
            torch's collectives (`wire.collectives`) would then have no effect.
        resumable: whether a run can resume from a checkpoint. All of the method's state must then
            be in `Worker.remember`, the step count and the worker's generators. A server may keep
            no state but its model and optimizer.
        lockstep: whether parameters and optimizers are equal on all ranks after every step, so that
            a checkpoint needs only one copy of them.
        elastic: whether the training can continue after a worker dies (`wire.losses=elastic`). A
            server is told of the departure. Without servers, the other workers restart the method
            from the end of a `period`. The method must then be resumable, have no message in flight
            at that point, and pass `ranks` for every tensor that it remembers.
        agree_after_rounds: whether all workers have equal parameters after each `period` of steps.
            A script then evaluates and saves at those steps without waiting for another rank.
    """

    traffic: str
    staleness: str
    kind: Literal["at-step", "overlapped"] = "at-step"
    synchronous: bool = False
    agree: bool = False
    workers: Literal["all", "fastest"] = "all"
    evaluate_at: Literal["batch", "call"] = "batch"
    momentum: Literal["optimizer", "method"] = "optimizer"
    packets_only: bool = False
    resumable: bool = False
    lockstep: bool = False
    elastic: bool = False
    agree_after_rounds: bool = False

    def __post_init__(self) -> None:
        check_choices(self)


def lockstep_traits(**traits: Any) -> Traits:
    """Of a synchronous, resumable method whose replicas are equal after every step."""
    return Traits(synchronous=True, agree=True, resumable=True, lockstep=True, **traits)


def local_model_traits(**traits: Any) -> Traits:
    """Of a synchronous, resumable method whose replicas differ on the way and agree at the end.
    Its program says when the model is tested."""
    return Traits(synchronous=True, agree=True, resumable=True, evaluate_at="call", **traits)


@dataclass(frozen=True, kw_only=True)
class Wishes:
    """What a plan is asked for, by which methods choose their settings.

    Args:
        density: part of the entries that sparse methods send.
        accumulate: gradients that are added up for each exchange, where a method does that.
        every: steps from one exchange of models to the next.
        by_speed: whether machines differ, and slower ones may take fewer steps.
    """

    density: float = 0.001
    accumulate: int = 8
    every: int = 8
    by_speed: bool = False

    @property
    def densities(self) -> Sequence[float]:
        """What was asked for, and ten times as much."""
        return sorted({self.density, min(1.0, 10 * self.density)})


@dataclass(frozen=True, kw_only=True)
class Look:
    """Settings of a method that a plan is to simulate.

    Args:
        settings: those that are not the defaults.
        longer: a longer period than asked for: it always sends less, and may learn worse.
        baseline: what others are held against, and so simulated in any case.
        slow: has many messages, and so takes long to simulate: these come last.
        varied: simulated on fewer machines and with other batches, too, whatever leads.
    """

    settings: Mapping[str, Any] = field(default_factory=dict)
    longer: bool = False
    baseline: bool = False
    slow: bool = False
    varied: bool = False


@dataclass(frozen=True, kw_only=True)
class Method(ABC):
    """A distributed training algorithm, written as the loop that every worker runs.

        @dataclass(frozen=True, kw_only=True)
        class Average(tw.Method):
            every: int = 8
            def worker(self, w):
                for step, batch in enumerate(w.batches(), start=1):
                    w.apply(w.gradient(batch))
                    if step % self.every == 0:
                        w.all_reduce_(w.params).div_(w.size)

    A subclass is a frozen dataclass whose fields are the method's settings. It must define only
    `worker`. Pass an instance as `method=`, or name the class as `module:Class` in a command.

    Attributes:
        paper: where the method was published.
        traits: the method's properties, such as whether it is synchronous or can resume.
        num_servers: how many parameter servers the method needs.
        proposed: whether `thinwire plan` may propose the method, unless `looks` is overridden.
        takes_loss: whether, in a script, `w.loss` is the loss of each backward pass.
        weighs_by_data: whether, in a script, `w.plan.data_sizes` has the ranks' numbers of samples.
        tuned: the best training settings for each task and for each choice of the method's own
            settings, such as {"digits": {"": {"lr": 0.2}, "every=8": {"lr": 0.1}}}. The key
            "method.KEY" sets one of the method's own settings. The task "*" stands for all others.
    """

    paper: ClassVar[Paper | None] = None
    traits: ClassVar[Traits] = Traits(traffic="not stated", staleness="not stated")
    num_servers: ClassVar[int] = 0
    proposed: ClassVar[bool] = True
    takes_loss: ClassVar[bool] = False
    weighs_by_data: ClassVar[bool] = False
    tuned: ClassVar[Tuned] = {}

    @classmethod
    def looks(cls, wishes: Wishes) -> Sequence[Look]:
        """Return the settings that `thinwire plan` simulates, the simplest first. An empty result
        keeps the method out of its proposals."""
        return (Look(),) if cls.proposed else ()

    @property
    def period(self) -> int:
        """The number of steps after which the method's pattern of messages repeats."""
        return 1

    @property
    def agrees_after_rounds(self) -> bool:
        """The trait `agree_after_rounds`. Override it if the trait depends on a setting."""
        return self.traits.agree_after_rounds

    @property
    def mean_form(self) -> MeanForm:
        """The form in which the ranks' changes since the model of `Worker.remember_model` travel
        when a script evaluates or saves their mean. With "none" the weights travel whole."""
        return "none"

    @property
    def alike_after(self) -> int:
        """The number of start-up steps, after which the time of a step is steady."""
        if not self.traits.synchronous:
            return 8  # workers begin together: it takes a while until they come one by one
        return 2 if self.traits.kind == "overlapped" else 1

    @property
    def sample_steps(self) -> int:
        """The number of steps over which a plan averages the time, if steps differ in length as
        with changing peers. It is 0 if every period takes equally long."""
        return 0

    @property
    def exact(self) -> bool:
        """Whether each step applies just the mean of all workers' gradients, up to rounding. A
        user's loop that clips gradients then clips that mean."""
        return False

    @property
    def equal_steps(self) -> bool:
        """Whether all workers have taken equally many steps at each exchange."""
        return not self.num_servers

    @property
    def steps_together(self) -> bool:
        """Whether a script's ranks wait for each other, so that one which has skipped steps or
        ended its loop must take empty ones."""
        return self.traits.synchronous

    @property
    def in_background(self) -> bool:
        """Whether the workers take local steps that are averaged beside the following ones, as
        under `continuous`. No step is then a meeting of all workers."""
        return False

    @property
    def paced(self) -> bool:
        """Whether the workers synchronize after rounds in which faster ones take more steps."""
        return self.traits.synchronous and not (self.num_servers or self.equal_steps)

    @property
    def follows_speed(self) -> bool:
        """Whether `tw.rounds` and a Trainer give faster ranks more steps. A `paced` method needs
        that. An asynchronous one may ask for it, and then assigns an unedited loop's batches too.
        """
        return self.paced

    @property
    def form(self) -> str:
        """The name of the formula in `thinwire.planner.predict` that estimates the method's time
        without a simulation, or "" if there is none. It uses the method's density and period."""
        return ""

    @abstractmethod
    def worker(self, w: Worker) -> None:
        """Train on one worker. Every worker runs this function once, for the whole training."""

    def servers(self, size: int) -> int:
        """Return the number of servers for `size` workers, which is `num_servers` by default."""
        return self.num_servers

    def server(self, s: Server) -> None:  # noqa: B027 - only methods with servers have one
        """Run one parameter server for the whole training. Only methods with servers define it."""

    def sent_bytes(self, numel: int, size: int, steps: int) -> Sequence[int] | None:
        """Predict the bytes that each worker sends, with headers, if all batches are equal.

        It is optional. If a method defines it, `thinwire check` compares it with the real count.
        To predict for hosts with several workers too, take `Comm.hosts` as an argument `hosts`.

        Args:
            numel: the number of float32 parameters.
            size: the number of workers.
            steps: the number of steps that each worker takes.

        Returns:
            The bytes of each rank, or None if the method makes no prediction.
        """
        return None


def predicted_bytes(method: Method, numel: int, comm: Comm, steps: int) -> Sequence[int] | None:
    """The method's `sent_bytes` on this communicator's hosts; None where it doesn't know them."""
    told: Callable[..., Sequence[int] | None] = method.sent_bytes
    if not ranks_by_host(comm.hosts):
        return told(numel, comm.size, steps)
    knows_hosts = "hosts" in inspect.signature(told).parameters
    return told(numel, comm.size, steps, hosts=comm.hosts) if knows_hosts else None


def repr_without_defaults(method: Method, *later: str) -> str:
    """A dataclass's repr that names the `later` settings only where they aren't the defaults.

    Checkpoints know their method by its repr, and those from before a setting must still fit.
    """
    values = ((each, getattr(method, each.name)) for each in fields(method))
    shown = (f"{f.name}={x!r}" for f, x in values if f.name not in later or x != f.default)
    return f"{type(method).__qualname__}({', '.join(shown)})"
