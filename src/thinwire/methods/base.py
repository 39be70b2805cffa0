"""The contract of a training method: a blocking program, the same on every rank."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, ClassVar, Literal, TypeAlias

from thinwire.errors import check_choices
from thinwire.worker import Server, Worker

LONGER = 4
"""Plans try periods this many times as long as asked for, too."""

Tuned: TypeAlias = Mapping[str, Mapping[str, Mapping[str, Any]]]
"""Training settings by task and by the method's own settings, see `Method.tuned`."""


@dataclass(frozen=True, kw_only=True)
class Paper:
    """Where a method was published.

    Args:
        authors: family names, "and" before the last.
        title: as printed.
        venue: conference or journal.
        year: of publication.
        url: a stable address, or "".
    """

    authors: str
    title: str
    venue: str
    year: int
    url: str = ""

    def cite(self) -> str:
        """One line for a bibliography."""
        text = f"{self.authors}. {self.title}. {self.venue}, {self.year}."
        return f"{text} {self.url}" if self.url else text


@dataclass(frozen=True, kw_only=True)
class Traits:
    """What a user chooses a method by.

    Args:
        traffic: bytes that a worker sends per step, in words; P workers, m parameters of 4 bytes,
            k kept entries.
        staleness: how old the parameters are that a gradient was taken at.
        kind: "at-step" (talks between backward and the optimizer) or "overlapped" (during
            backward).
        synchronous: whether who talks to whom, and in which order it is taken in, doesn't depend
            on timing: then real runs repeat bit for bit, and equal the virtual one.
        agree: whether all replicas end with equal parameters.
        workers: "all", or "fastest": only the fastest node works.
        evaluate_at: see `thinwire.worker.Plan`.
        momentum: whose it is: "optimizer", or "method": the optimizer must then be plain SGD, or
            momentum would be applied twice.
        packets_only: nothing that it exchanges is a dense all-reduce or all-gather of the worker's,
            so that another's collectives (`wire.collectives`) could do nothing for it.
        resumable: whether all that its program must remember from step to step is what it keeps by
            `Worker.remember`, the number of steps done and the generators, so that a run can be
            gone on with from a checkpoint. A server's program may keep nothing but its replica.
        lockstep: whether parameters and optimizers are equal on all ranks after every step, so that
            a checkpoint needs them once.
        elastic: whether it can go on when a worker has died (`wire.losses=elastic`). A server's
            program sees the departure. Without servers the program is resumed among the others
            after a whole period: it must be resumable, have nothing under way there, and give
            `ranks` to all that it remembers.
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
    """A training method. Subclasses are frozen dataclasses whose fields are its settings.

    Attributes:
        paper: where it was published.
        traits: what a user chooses it by.
        num_servers: servers it needs.
        proposed: whether `thinwire plan` may propose it, unless `looks` is overridden.
        takes_loss: whether a script's loop gives it the loss of each backward pass as `w.loss`.
        weighs_by_data: whether a script's loop gives it `Plan.data_sizes`.
        tuned: training settings with which it learns best, by task and by its own settings, such as
            {"digits": {"": {"lr": 0.2}, "every=8": {"lr": 0.1}}}; "method.KEY" is a setting of
            its own. The task "*" stands for all that aren't named.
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
        """The settings that `thinwire plan` simulates, the simplest first; none for a method that
        it is not to propose."""
        return (Look(),) if cls.proposed else ()

    @property
    def period(self) -> int:
        """Steps after which it does the same again."""
        return 1

    @property
    def alike_after(self) -> int:
        """Steps of a run until the others take as long as each other."""
        if not self.traits.synchronous:
            return 8  # workers begin together: it takes a while until they come one by one
        return 2 if self.traits.kind == "overlapped" else 1

    @property
    def sample_steps(self) -> int:
        """Steps that a plan must average because they differ in length, as with changing peers;
        0 where one period is like the next."""
        return 0

    @property
    def exact(self) -> bool:
        """Whether each step applies the mean of all workers' gradients, to rounding, and nothing
        else. A loop of somebody's own that clips gradients then clips that mean."""
        return False

    @property
    def equal_steps(self) -> bool:
        """Whether all workers have taken as many steps whenever they exchange."""
        return not self.num_servers

    @property
    def paced(self) -> bool:
        """Whether all workers meet after rounds in which faster ones take more steps."""
        return self.traits.synchronous and not (self.num_servers or self.equal_steps)

    @property
    def follows_speed(self) -> bool:
        """Whether `tw.rounds` and a Trainer give faster ranks more steps. A `paced` method needs
        that; another one may only gain from it."""
        return self.paced

    @property
    def form(self) -> str:
        """The closed form of `thinwire.planner.predict` that prices it before it is simulated; ""
        for none. Density and period are its own."""
        return ""

    @abstractmethod
    def worker(self, w: Worker) -> None:
        """The program of a worker."""

    def servers(self, size: int) -> int:
        """How many servers it needs for so many workers: `num_servers`, unless overridden."""
        return self.num_servers

    def server(self, s: Server) -> None:  # noqa: B027 - only methods with servers have one
        """The program of a server."""

    def sent_bytes(self, numel: int, size: int, steps: int) -> Sequence[int] | None:
        """What each worker sends in so many steps with equal batches, headers included.

        For those who can say: `thinwire check` then counts, and holds them to it.

        Args:
            numel: parameters, float32.
            size: workers.
            steps: steps of each.

        Returns:
            Bytes by rank; None, where a method does not say.
        """
        return None


def repr_without_defaults(method: Method, *later: str) -> str:
    """A dataclass's repr that names the `later` settings only where they aren't the defaults.

    Checkpoints know their method by its repr, and those from before a setting must still fit.
    """
    values = ((each, getattr(method, each.name)) for each in fields(method))
    shown = (f"{f.name}={x!r}" for f, x in values if f.name not in later or x != f.default)
    return f"{type(method).__qualname__}({', '.join(shown)})"
