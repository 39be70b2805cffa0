"""What workers and servers have in common: they step a model, and send and receive tensors.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Literal, Protocol, TypeAlias, overload

import torch

from thinwire.errors import DeadlineError, InputError
from thinwire.wire.base import ANY, Comm, Tag
from thinwire.wire.packet import Packet
from thinwire.worker.plan import Optimizer, Plan
from thinwire.worker.stepping import OwnOptimizer

OverRanks: TypeAlias = Literal["sum", "alike", "own"]
"""What tensors of one name are, one on each rank: parts of a sum, equal, or each rank's own."""


class Trainee(Protocol):
    """What a server works on.

    Attributes:
        done: steps of the plan that are done, as the worker or server says.
    """

    done: int

    @property
    def plan(self) -> Plan:
        """How much there is to do."""
        ...

    @property
    def lr(self) -> float:
        """The learning rate of the next step."""
        ...

    @property
    def params(self) -> torch.Tensor:
        """All parameters as one vector (P,), written in place."""
        ...

    def apply(self, direction: torch.Tensor) -> None:
        """One optimizer step along (P,)."""
        ...

    def evaluate(self, steps: int, samples: int, *, final: bool = False) -> None:
        """Test the model if an evaluation is due."""
        ...

    def log(self, values: dict[str, float]) -> None:
        """Put numbers into the run record."""
        ...


class Received(tuple[int, torch.Tensor]):
    """A message: who has sent it, and its first tensor.

    Attributes:
        tensors: all that it has.
        numbers: by name.
    """

    tensors: tuple[torch.Tensor, ...]
    numbers: Mapping[str, float]

    def __new__(
        cls, src: int, tensors: tuple[torch.Tensor, ...], numbers: Mapping[str, float]
    ) -> Received:
        self = super().__new__(cls, (src, tensors[0] if tensors else torch.empty(0, device="cpu")))
        self.tensors, self.numbers = tensors, numbers
        return self


class Training:
    """The base of `Worker` and `Server`: their model, their state and their messages.

    Attributes:
        comm: this endpoint's communicator.
        replica: the model, with the run's optimizer.
        state: where a method keeps what must outlive a step.
    """

    comm: Comm
    replica: Trainee
    state: SimpleNamespace

    @property
    def lr(self) -> float:
        """The learning rate of the next step. In a user's loop, it is that of their optimizer."""
        return self.replica.lr

    @property
    def params(self) -> torch.Tensor:
        """All trained parameters as one flat tensor. Writing to it changes the model.

        Give a task of `comm.start` a copy. Between two steps, a script may have other values here,
        such as the ranks' mean for an evaluation.
        """
        return self.replica.params

    def apply(self, direction: torch.Tensor) -> None:
        """Take one step of the run's optimizer, with the flat tensor `direction` as gradient."""
        self.replica.apply(direction)

    @property
    def parts(self) -> tuple[slice, ...]:
        """The slice of `params` that each server holds, for methods that shard the model."""
        count, numel = max(1, self.comm.num_servers), self.params.numel()
        ends = [numel * i // count for i in range(count + 1)]
        return tuple(slice(a, b) for a, b in itertools.pairwise(ends))

    def optimizer(
        self,
        params: torch.Tensor,
        *,
        lr: float | None = None,
        momentum: float = 0.0,
        nesterov: bool = False,
        weight_decay: float = 0.0,
        name: str = "momentum",
        ranks: OverRanks | None = None,
    ) -> OwnOptimizer:
        """Create a second SGD optimizer for a flat tensor of the method, such as an outer
        optimizer. Call it before the first batch.

            outer = w.optimizer(start, lr=0.7, momentum=0.9, nesterov=True)
            outer.apply(start - mean)  # steps `start`

        Args:
            params: the flat tensor, which is updated in place.
            lr: the learning rate. None follows the run's learning rate.
            momentum: at least 0 and below 1. A momentum needs memory for one more such tensor.
            nesterov: whether to use Nesterov momentum.
            weight_decay: at least 0.
            name: the momentum's name in `state`. Each optimizer with momentum needs its own name.
            ranks: how the momentum resumes on another number of ranks; see `Worker.remember`.

        Raises:
            InputError: a value is out of its range.
        """
        Optimizer(lr=1.0 if lr is None else lr, momentum=momentum, weight_decay=weight_decay)
        if nesterov and not momentum:
            raise InputError("nesterov has no effect without momentum")
        moving = None
        if momentum:
            moving = self.remember_zeros(name, params, ranks)
        rate = (lambda: self.lr) if lr is None else (lambda: lr)
        return OwnOptimizer(self.comm, params, rate, momentum, moving, nesterov, weight_decay)

    def remember(
        self, name: str, tensor: torch.Tensor, ranks: OverRanks | None = None
    ) -> torch.Tensor:
        """Store a tensor in `state` under `name`, and return it."""
        setattr(self.state, name, tensor)
        return tensor

    def remember_zeros(
        self, name: str, like: torch.Tensor, ranks: OverRanks | None = None
    ) -> torch.Tensor:
        """Store `torch.zeros_like(like)` in `state` under `name`, and return it."""
        return self.remember(name, torch.zeros_like(like), ranks)

    def log(self, **values: float) -> None:
        """Write numbers to the run's record. The report plots them for each worker and server."""
        self.replica.log({key: float(value) for key, value in values.items()})

    def phase(self, name: str) -> contextlib.AbstractContextManager[None]:
        """Return a `with` block whose time counts under a phase, such as "select" or "encode".

        Gradients, collectives, sending, waiting and `apply` are counted without such a block.
        """
        return self.comm.phase(name)

    def send(
        self,
        endpoint: int,
        x: torch.Tensor,
        tag: Tag = "send",
        *more: torch.Tensor,
        **numbers: float,
    ) -> None:
        """Send a copy of `x` to a worker or a server, without blocking. Further tensors and named
        numbers travel in the same message."""
        with self.phase("send"):
            self.comm.post(endpoint, _message(self.comm.step, (x, *more), numbers), tag)

    @overload
    def receive(self, endpoint: int = ANY, tag: Tag = "send") -> Received: ...

    @overload
    def receive(
        self, endpoint: int = ANY, tag: Tag = "send", *, until: float
    ) -> Received | None: ...

    def receive(
        self, endpoint: int = ANY, tag: Tag = "send", *, until: float | None = None
    ) -> Received | None:
        """Receive the next message with this tag, and return its sender and its flat tensor.
        Blocks.

            rank, gradient = s.receive(tag="gradient")

        The result also has all of the message's `.tensors` and `.numbers`.

        Args:
            endpoint: the sender, or `ANY` for the message that arrives first.
            tag: the tag that the sender gave to `send`.
            until: a time of `comm.now()`. If nothing has arrived by then, the result is None.
        """
        try:
            left = None if until is None else max(0.0, until - self.comm.now())
            arrival = self.comm.wait(endpoint, tag, left)
        except DeadlineError:
            if until is None:
                raise
            return None
        found = _received(arrival.src, arrival.packet)
        self._came(found)
        return found

    def _came(self, found: Received) -> None:
        """A message has been received; a server counts it."""


def check_direction(direction: torch.Tensor, wanted: torch.Tensor) -> None:
    """Raise an InputError if the vector given to `apply` has another shape than the model's."""
    if direction.shape != wanted.shape:
        raise InputError(
            f"apply() was given a vector of {tuple(direction.shape)}; "
            f"the model has {tuple(wanted.shape)}"
        )


def _message(step: int, tensors: Sequence[torch.Tensor], numbers: Mapping[str, float]) -> Packet:
    """Numbers go last: their values, then their names."""
    if not numbers:
        return Packet.of(*tensors, step=step)
    names = torch.frombuffer(bytearray("\0".join(numbers).encode()), dtype=torch.uint8)
    values = torch.tensor(list(numbers.values()), dtype=torch.float64, device="cpu")
    return Packet.of(*tensors, values, names, kind="named", step=step)


def _received(src: int, packet: Packet | None) -> Received:
    """What `_message` was given; nothing from an endpoint that has left."""
    if packet is None:
        return Received(src, (), {})
    if packet.kind != "named":
        return Received(src, packet.buffers, {})
    *tensors, values, names = packet.buffers
    keys = names.numpy().tobytes().decode().split("\0")
    return Received(src, tuple(tensors), dict(zip(keys, values.tolist(), strict=True)))
