"""What a method's program is given: a replica of the model, its data, and the communicator.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any, Literal, Protocol, runtime_checkable

import torch

from thinwire import collectives
from thinwire._base.flat import Flat, Layer, pieces, widened
from thinwire.collectives.pieces import PIECES_ABOVE, all_reduce_in_pieces
from thinwire.errors import InputError
from thinwire.seeds import generator_for
from thinwire.wire.base import Comm
from thinwire.wire.packet import Packet
from thinwire.wire.staging import on_accelerator, to_host
from thinwire.worker.parts import OwnSamples, Samples
from thinwire.worker.plan import Batch, Plan
from thinwire.worker.replica import Replica
from thinwire.worker.trainee import OverRanks, Trainee, Training


class Group(Protocol):
    """Collectives to be used instead of our own; `collectives.native.NativeGroup` is one."""

    def all_reduce(self, x: torch.Tensor) -> torch.Tensor:
        """Sum in place over all workers."""
        ...


class Body(Trainee, Protocol):
    """What a worker works on: a `Replica`, or a model and an optimizer in somebody's own loop
    (`thinwire.loop`)."""

    @property
    def layers(self) -> tuple[Layer, ...]:
        """The layer table of `params`."""
        ...

    @property
    def loss(self) -> float:
        """Of the last batch, as far as it is known; else NaN."""
        ...

    def next_batch(self, step: int, stream: Samples | None) -> Batch | None:
        """The batch of a step, counted from 0; None when there are no more."""
        ...

    def gradient(
        self,
        batch: Batch,
        before_layer: Callable[[int], None] | None = None,
        on_layer: Callable[[int, torch.Tensor], None] | None = None,
    ) -> torch.Tensor:
        """The mean gradient of a batch, (P,), valid until the next call."""
        ...


@runtime_checkable
class Layered(Protocol):
    """A `Body` that can step one layer after the other; the others step once for all."""

    def apply_late(self, direction: torch.Tensor, wait: Callable[[int], None]) -> None:
        """An optimizer step along (P,), each layer's when `wait(layer)` has returned: before the
        next forward pass uses that layer, or before anybody else reads the parameters."""
        ...

    def wait_applied(self) -> None:
        """Block until all of `apply_late` has been done."""
        ...


@runtime_checkable
class _HasAllData(Protocol):
    def batch_of(self, rank: int, step: int, stream: Samples | None) -> Batch: ...


@runtime_checkable
class _HasModel(Protocol):
    flat: Flat


class Worker(Training):
    """What `Method.worker` is given.

    Attributes:
        rank: 0..size-1.
        size: number of workers.
        comm: the seam; most methods need only the thin forwards below.
        rng: this rank's generator (torch, CPU).
        shared_rng: a generator in the same state on every rank.
        state: where a method keeps what must outlive a step.
        over_ranks: what the method has said of each tensor that it remembers.
        models: names in `state` of what `remember_model` has made.
        begun: batches that it has been given.
        ahead: see `keep_pace`.
        before_step: called on all workers with the steps of the plan that are done, wherever a
            run could be resumed; may block.
    """

    before_step: Callable[[int], None] | None = None

    def __init__(
        self,
        comm: Comm,
        replica: Body,
        stream: Samples | None = None,
        group: Group | None = None,
    ):
        seed = replica.plan.seed
        self._group = group
        self.comm = comm
        self.rank = comm.rank
        self.size = comm.size
        self.replica: Body = replica  # pyright: ignore[reportIncompatibleVariableOverride]
        self.rng = generator_for(seed, "rng", comm.rank)
        self.shared_rng = generator_for(seed, "shared rng")
        self.state = SimpleNamespace()
        self.over_ranks: dict[str, OverRanks | None] = {}
        self.models: list[str] = []
        self.by_layer: dict[str, Mapping[str, int]] = {}
        self._stream = stream
        self._reusable: Mapping[str, torch.Tensor] = {}
        self.begun = self._steps = 0
        self.ahead = 0, 0
        self._said = 0, 0
        self._last_mean = self._num_means = 0

    @property
    def loss(self) -> float:
        """Of the batch whose gradient was taken last; in somebody's own loop what they have given
        to `thinwire.log`, NaN without."""
        return self.replica.loss

    @property
    def plan(self) -> Plan:
        """How much there is to do."""
        return self.replica.plan

    @property
    def layers(self) -> tuple[Layer, ...]:
        """The layer table of `params`."""
        return self.replica.layers

    @property
    def model(self) -> torch.nn.Module | None:
        """The module that is trained; None where only a vector is."""
        return self.replica.flat.model if isinstance(self.replica, _HasModel) else None

    @property
    def stream(self) -> Samples | None:
        """The order of a task's samples; None in a user's loop."""
        return self._stream

    @property
    def frozen(self) -> list[Layer]:
        """The layers of `params` that this rank has frozen since the training began."""
        if not isinstance(self.replica, _HasModel):
            return []
        pairs = zip(self.layers, self.replica.flat.params, strict=True)
        return [layer for layer, param in pairs if not param.requires_grad]

    @property
    def steps(self) -> int:
        """Steps done; not from zero where a run is gone on with."""
        return self._steps

    def remember(
        self, name: str, tensor: torch.Tensor, ranks: OverRanks | None = None
    ) -> torch.Tensor:
        """Keep a tensor in `state`, where checkpoints look; called before the first batch.

        Args:
            name: of the attribute.
            tensor: as it is at the beginning; to be written in place from then on.
            ranks: how a run is gone on with on another number of ranks: a "sum" stays the same (an
                error memory), what is "alike" is taken over, and what is a rank's "own" begins
                anew. None: not at all.

        Returns:
            The tensor, with the values that it had where a run is gone on with.
        """
        self.over_ranks[name] = ranks
        before = getattr(self.state, name, None)
        if before is not None:
            tensor.copy_(before)
        setattr(self.state, name, tensor)
        return tensor

    def remember_by_layer(
        self, name: str, tensor: torch.Tensor, sizes: Mapping[str, int], ranks: OverRanks | None
    ) -> torch.Tensor:
        """As `remember`, for a vector that isn't laid out like the parameters.

        Args:
            name: of the attribute.
            tensor: one piece for each of some layers. The piece of a layer that is unfrozen later
                starts with its values here.
            sizes: of the pieces in their order, by the layer's name.
            ranks: see `remember`.
        """
        self.by_layer[name] = sizes
        if isinstance(before := getattr(self.state, name, None), Mapping):
            for layer, piece in zip(sizes, tensor.split(list(sizes.values())), strict=True):
                piece.copy_(before.get(layer, piece))
            delattr(self.state, name)
        return self.remember(name, tensor, ranks)

    def remember_zeros(
        self, name: str, like: torch.Tensor, ranks: OverRanks | None = None
    ) -> torch.Tensor:
        """As `remember` of `torch.zeros_like(like)`; a restart in place allocates nothing."""
        kept = self._reusable.get(name)
        return self.remember(name, torch.zeros_like(like) if kept is None else kept, ranks)

    def remember_model(self, name: str, *, on_host: bool = False) -> torch.Tensor:
        """Remember a copy of the parameters that the method keeps alike on all ranks, such as the
        global model of an outer optimizer; in float32 for a model of half precision.

        Unlike a clone it gets the weights that a user's loop loads before its first step, and those
        of layers that are unfrozen later.

        Args:
            name: of the attribute in `state`.
            on_host: keep it in host memory, also where the parameters are on an accelerator.
        """
        self.models.append(name)
        if name in self._reusable:
            return self.remember(name, self._reusable[name], ranks="alike")
        dtype = torch.promote_types(self.params.dtype, torch.float32)
        device = "cpu" if on_host and on_accelerator(self.params) else self.params.device
        return self.remember(name, self.params.to(device, dtype, copy=True), ranks="alike")

    def resume(
        self, steps: int, state: Mapping[str, torch.Tensor], *, in_place: bool = False
    ) -> None:
        """Begin where another run was; called before the program.

        Args:
            steps: that it had done.
            state: what it remembered.
            in_place: the tensors are those of this rank's ended program, and need no copy.
        """
        self._reusable = state if in_place else {}
        self._steps = steps
        self.state = SimpleNamespace(**state)

    def batches(self, steps: float | None = None) -> Iterator[Batch]:
        """This worker's part of each step, then the end.

        The parts of one step are, over all workers, exactly the next global batch of the seeded
        data order, whatever the number of workers. In somebody's own loop they are what that loop
        makes of them, and may end sooner than asked.

        Args:
            steps: how many more; by default the rest of the plan's. `math.inf` for a worker that
                is told when to stop.
        """
        plan = self.plan
        own = plan.evaluate_at == "batch" and self.rank == 0
        last = plan.steps if steps is None else self._steps + steps
        while self._steps < last:
            if own:
                self.evaluate(self._steps)
            else:  # the rate falls with the steps, whether or not the method says how far it is
                said, then = self._said
                self.replica.done = said + self._steps - then
            if self.before_step is not None and not self.ahead[0]:
                self.before_step(self._steps)
            batch = self.replica.next_batch(self._steps, self._stream)
            if not self._steps:
                for name in self.models:
                    getattr(self.state, name).copy_(self.params)
            if batch is None:
                break
            self.comm.step = self._steps + 1
            self.begun += 1
            yield batch
            self._steps += 1

    def keep_pace(self, done: int, own: int, ahead: tuple[int, int]) -> None:
        """Mark a point for checkpoints, in a method whose workers take unlike numbers of steps.
        All call it alike, first before their first batch. A resumed program begins with `steps`
        equal to `done`. May block.

        Args:
            done: steps of the plan.
            own: steps that this worker has taken by then.
            ahead: the same two until the next such point.
        """
        self.ahead, self._steps, self._said = ahead, own, (done, own)
        if self.before_step is not None:
            self.before_step(done)

    def batch_of(self, rank: int, step: int) -> Batch:
        """Any worker's part of any step, counted from 0: for methods that compute parts twice.

        Raises:
            InputError: each worker has data of its own.
        """
        if not isinstance(self.replica, _HasAllData) or isinstance(self._stream, OwnSamples):
            raise InputError(
                "this method computes other workers' batches, which it can't get in your own loop "
                "or with train.parts: use thinwire run without train.parts, or another method"
            )
        return self.replica.batch_of(rank, step, self._stream)

    def finish(self) -> None:
        """Called when the method has returned: test the model as it left it, where `batches` did
        the testing. Not at the last batch, since a method may apply a last direction after it."""
        if self.plan.evaluate_at == "batch" and self.rank == 0:
            steps = self._steps
            self.replica.evaluate(steps, steps * self.plan.global_batch, final=True)

    def gradient(
        self,
        batch: Batch,
        before_layer: Callable[[int], None] | None = None,
        on_layer: Callable[[int, torch.Tensor], None] | None = None,
    ) -> torch.Tensor:
        """See `Replica.gradient`."""
        return self.replica.gradient(batch, before_layer, on_layer)

    def wait_and_apply(self, direction: torch.Tensor, wait: Callable[[int], None]) -> None:
        """As `apply`, while parts of the direction are still on their way. May block.

        A replica waits for each layer's part, and steps that layer, only when the next forward pass
        comes to it, so that what arrives late is hidden behind the layers before it. Whoever reads
        `params` or tests the model before that waits, too. In somebody's own loop the optimizer
        steps as a whole, so all of it is waited for here.

        Args:
            direction: gradient-like vector (P,); belongs to the update until that is done. The next
                gradient may be written into it.
            wait: blocks until a layer's part, given by its index, is there.

        Raises:
            InputError: a vector of another size, or `apply` was used before.
        """
        if isinstance(self.replica, Layered):
            self.replica.apply_late(direction, wait)
            return
        for layer in range(len(self.layers)):
            wait(layer)
        self.apply(direction)

    def wait_applied(self) -> None:
        """Block until every update has been taken: at the end of a program that has used
        `wait_and_apply`."""
        if isinstance(self.replica, Layered):
            self.replica.wait_applied()

    def progress(self, samples: float) -> None:
        """Say how many samples all workers have used together, for methods whose workers take
        unlike numbers of steps: the learning rate falls by it."""
        self.replica.done = int(samples // self.plan.global_batch)
        self._said = self.replica.done, self._steps

    def evaluate(self, steps: int, *, of: Literal["rank 0", "mean"] = "rank 0") -> None:
        """Test the model if an evaluation is due; for methods with `evaluate_at = "call"`.

        Args:
            steps: steps of the plan that are done; at its end an evaluation is always due.
            of: rank 0's model, or the mean of all replicas' parameters. For the mean all workers
                call alike. It costs no virtual time; on real processes it travels to rank 0, and is
                left out of the traffic. Batch norm's statistics are estimated for it.
        """
        self.replica.done = steps
        self._said = steps, self._steps
        samples, final = steps * self.plan.global_batch, steps >= self.plan.steps
        if of == "rank 0" or self.size == 1 or not isinstance(self.replica, Replica):
            if self.rank == 0:
                self.replica.evaluate(steps, samples, final=final)
        elif final or not steps or steps - self._last_mean >= self.plan.eval_every:
            self._last_mean = steps
            if not self.replica.learner.timing_only:
                self._evaluate_mean(self.replica, steps, samples)

    def _evaluate_mean(self, replica: Replica, steps: int, samples: int) -> None:
        """Have rank 0's replica test the mean of all, outside of time and traffic. On the virtual
        cluster nobody waits: the last that comes tests. On real processes rank 0 blocks."""
        comm, tag = self.comm, ("replicas' mean", self._num_means)
        self._num_means += 1
        if comm.meetings is not None:
            meeting: dict[int, Any] = comm.meetings.setdefault(tag, {})
            meeting[comm.rank] = replica, replica.params.clone()
            if len(meeting) == comm.size:
                del comm.meetings[tag]
                mean_P = _mean([meeting[rank][1] for rank in range(comm.size)])
                meeting[0][0].evaluate(steps, samples, final=True, of=mean_P)
        elif comm.rank:
            packet = Packet.of(replica.params)
            comm.post(0, packet, tag)
            comm.meter.left_out.sent += packet.nbytes
            comm.meter.left_out.messages_sent += 1
        else:
            with comm.phase("evaluate"):
                others = [comm.wait(rank, tag).packet for rank in range(1, comm.size)]
            packets, own = [packet for packet in others if packet is not None], replica.params
            comm.meter.left_out.received += sum(packet.nbytes for packet in packets)
            mean_P = _mean([own, *(packet.buffers[0].to(own.device) for packet in packets)])
            replica.evaluate(steps, samples, final=True, of=mean_P)

    def all_reduce(self, x: torch.Tensor) -> torch.Tensor:
        """The sum over all workers, bit for bit alike on each; `x` is left alone. Blocks."""
        return self.all_reduce_(x.clone())

    def all_reduce_(self, x: torch.Tensor) -> torch.Tensor:
        """As `all_reduce`, in place; returns `x`."""
        if self.size == 1:
            return x
        if self._group is not None:
            with self.phase("wait"):  # sends, waits and sums, all in one
                return self._group.all_reduce(x)
        with self.phase("merge"):
            return collectives.all_reduce(self.comm, x)

    def all_reduce_in_pieces(
        self,
        like: torch.Tensor,
        make: Callable[[slice], torch.Tensor],
        use: Callable[[slice, torch.Tensor], object],
    ) -> None:
        """As `all_reduce`, of a vector that is computed and used piece by piece while other pieces
        travel. A small vector is one piece. Blocks.

        Args:
            like: has the length and dtype of the vector.
            make: returns this worker's values of a piece, as a new tensor in host memory.
            use: is given each piece and its sum once, after `make`; must not write to the sum.
        """
        whole = slice(0, len(like))
        with self.phase("apply"):
            if self.size == 1:
                for part in pieces(like):
                    use(part, make(part))
            elif self._group is not None:  # NCCL sums only on the device
                use(whole, *to_host(self.all_reduce_(make(whole).to(self.params.device))))
            elif len(like) <= PIECES_ABOVE * self.size or like.is_meta:
                use(whole, self.all_reduce_(make(whole)))
            else:
                all_reduce_in_pieces(self.comm, like, make, use)

    def all_gather(self, x: torch.Tensor) -> list[torch.Tensor]:
        """Every worker's `x`, by rank; all must have one size. Blocks."""
        with self.phase("merge"):
            return collectives.all_gather(self.comm, x)

    def exchange(self, rank: int, x: torch.Tensor) -> torch.Tensor:
        """Swap tensors of one shape with a peer that does the same. Blocks."""
        self.send(rank, x, "exchange")
        return self.receive(rank, "exchange")[1].view(x.shape)


def _mean(params: list[torch.Tensor]) -> torch.Tensor:
    """Summed by rank: the same bits on both wires."""
    total_P = widened(params[0]).clone()
    for part in params[1:]:
        total_P.add_(part)
    return total_P.div_(len(params)).to(params[0].dtype)
