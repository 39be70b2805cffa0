"""What a way of sharing a model's calls must do, and what the router gives it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Protocol

import torch
from torch import nn

from thinwire.share._calls.graph import Edge, MarkedCall
from thinwire.share._calls.replay import Replays
from thinwire.share._calls.task import Inputs
from thinwire.share._dealing.timeline import EndedPass
from thinwire.share._pool.pool import Pool
from thinwire.share._pool.workload import Workload
from thinwire.share._script.reads import Reads
from thinwire.share._script.state import State
from thinwire.share._script.watcher import Pause


@dataclass(frozen=True, kw_only=True)
class Surroundings:
    """What all ways of all models have in common.

    Attributes:
        reads: Tells when the script uses a `.grad`.
        replays: Notices a script that repeats a call's random numbers.
        pause: Gives a context in which the script's calls don't reach the router.
        is_paused: Whether such a context is open, as it is in any call or backward pass.
    """

    pool: Pool
    reads: Reads
    replays: Replays
    pause: Pause
    is_paused: Callable[[], bool]


@dataclass(frozen=True, kw_only=True)
class Call:
    """A training call that the script is about to make. No way may keep this object.

    Attributes:
        model: Calls the module plainly.
        has_plain_inputs: Whether no model has computed an input that needs a gradient.
        read_state: Reads the model for a workload. It gives None, and tells the workload, if the
            model can't be read or has become another one.
    """

    module: nn.Module
    model: Callable[..., Any]
    inputs: Inputs
    device: torch.device
    has_plain_inputs: bool
    read_state: Callable[[Workload], State | None]


@dataclass(frozen=True)
class Forward:
    """What a way has made of a call.

    Attributes:
        output: What the script gets.
        tensors: The output's tensors, as they lie in the graph.
        record: See `MarkedCall`.
        on_inner_use: Called if a loss uses a value from inside the call that the call doesn't
            return. It outlives the call, so it may hold no tensor and no model.
    """

    output: Any
    tensors: list[torch.Tensor]
    record: object
    on_inner_use: Callable[[], None] = lambda: None


@dataclass(kw_only=True)
class BackwardPass:
    """One of the script's backward passes. The ways fill in the last two attributes.

    Attributes:
        calls: All calls that it reaches, of any model. Each comes with the edges by which the pass
            enters the call, and each edge with the positions of its outputs.
        has_inner: Whether it enters some call elsewhere than by an output.
        wanted: The only tensors whose gradients the script asks for. None if it fills `.grad`.
        is_double: Whether the script will differentiate the gradient.
        loss: A copy of the loss, if that is a single number.
        works: The work that each host has done for it, in the first host's seconds.
        passes: The parts of it that the timeline can time.
    """

    calls: dict[MarkedCall, dict[Edge, list[int]]]
    has_inner: bool
    wanted: list[torch.Tensor] | None
    keeps_graph: bool
    is_double: bool
    loss: torch.Tensor | None
    works: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    passes: list[EndedPass] = field(default_factory=list)


class Event(Enum):
    """What the script does beside a model's training calls and their backward passes."""

    LEFT = auto()
    """The next call goes another way or to another model, or the script turns to other work."""

    GPU_FULL = auto()
    """The script has run out of memory while moving a module, and that is about to be repeated."""

    OTHER_CALL = auto()
    """The model is about to be called without training."""

    INNER_USE = auto()
    """A backward pass is about to enter one of its calls elsewhere than by an output."""

    UNWATCHED_PASS = auto()
    """A backward pass has followed a call that no way has seen."""

    NEW_OPTIMIZER = auto()
    """An optimizer was made, perhaps for another model."""

    STEPPING = auto()
    """The script asks an optimizer for a step, which a GradScaler may still leave out."""

    STEPPED = auto()
    """An optimizer has stepped, perhaps that of another model."""

    NEW_LAYERS = auto()
    """The model's layers have changed, so other objects take its calls from now on."""

    ENDED = auto()
    """The script has ended, perhaps by an error of the GPU."""


class Way(Protocol):
    """One way to share one model's calls. It owns each call until `.grad` has the call's gradient.

    `ModelWays` asks `takes`, and on True calls `forward` with the same call. Each backward pass
    that reaches the model runs inside `backward` of all its ways. `notice` may come at any time
    between those. A way divides a call by giving a `Strategy` to a `Workload`, which brings the
    check, the scheduler's decision and the rollback.
    """

    @property
    def workloads(self) -> Sequence[Workload]:
        """Those that the model's next calls may belong to."""
        ...

    @property
    def is_busy(self) -> bool:
        """Whether an earlier call still needs the script to be watched."""
        ...

    def takes(self, call: Call) -> bool:
        """Whether this way is to make the call, be it shared or on the first host."""
        ...

    def forward(self, call: Call) -> Forward:
        """Make the call. Blocks."""
        ...

    def backward(
        self, backward: BackwardPass, calls: Sequence[MarkedCall]
    ) -> AbstractContextManager[None]:
        """A context for the pass. `calls` are the model's, also those that went another way."""
        ...

    def notice(self, event: Event, optimizer: torch.optim.Optimizer | None) -> None:
        """React to what the script does. May block."""
        ...
