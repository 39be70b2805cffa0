"""What a method's program is given: a replica of the model, its data, and the communicator.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any, Literal, Protocol, runtime_checkable

import torch

from thinwire import collectives
from thinwire._base.flat import Flat, Layer, pieces, widened
from thinwire.collectives._surviving import SurvivingSum
from thinwire.collectives.pieces import PIECES_ABOVE, all_reduce_in_pieces
from thinwire.compress.differences import outer_kernels
from thinwire.errors import InputError
from thinwire.seeds import generator_for
from thinwire.wire._survivors import living_ranks
from thinwire.wire.base import Comm
from thinwire.wire.packet import Packet
from thinwire.wire.staging import on_accelerator, to_host
from thinwire.worker.parts import OwnSamples, Samples
from thinwire.worker.plan import Batch, Plan
from thinwire.worker.replica import Replica
from thinwire.worker.second_moment import Share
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

    def apply(
        self, direction: torch.Tensor, lr_scale: float = 1.0, share: Share | None = None
    ) -> None:
        """One optimizer step along (P,), at a multiple of the learning rate, and with the β₂ that
        suits a share of the global batch."""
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
    """One rank's model, batches and collectives: the argument of `Method.worker`.

        def worker(self, w):  # synchronous SGD
            for batch in w.batches():
                gradient = w.gradient(batch) * batch.weight
                w.apply(w.all_reduce(gradient))

    Parameters and gradients are flat tensors. The same code trains a task or a user's script, on
    real or on simulated machines.

    Attributes:
        rank: this worker's number, from 0 to `size` - 1.
        size: the number of workers.
        comm: the communicator. Most methods need only the worker's own functions.
        rng: a torch generator on the CPU that differs between the ranks.
        shared_rng: a torch generator that is seeded equally on all ranks.
        state: a namespace for what the method keeps between steps.
        over_ranks: the argument `ranks` of each remembered tensor, by name.
        models: the names of the tensors that `remember_model` has put into `state`.
        begun: how many batches this worker has been given.
        ahead: the argument `ahead` of the last call of `keep_pace`.
        under_way: whatever the method needs to finish the exchanges that it has started. It isn't
            saved, but outlives the restarts by which a loop gives the method new speeds.
        before_step: a function that is called on all workers wherever a checkpoint is possible,
            with the number of finished steps. It may block.
        scales_beta2: whether `apply` raises β₂ to the power of this worker's share of the global
            batch. It is the method's setting `scale_beta2`.
    """

    before_step: Callable[[int], None] | None = None
    scales_beta2 = False

    def __init__(
        self,
        comm: Comm,
        replica: Body,
        stream: Samples | None = None,
        group: Group | None = None,
    ):
        seed = replica.plan.seed
        self._group = group
        self._sum = SurvivingSum()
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
        self.under_way: dict[str, Any] = {}
        self._stream = stream
        self._reusable: Mapping[str, torch.Tensor] = {}
        self.begun = self._steps = 0
        self.ahead = 0, 0
        self._said = 0, 0
        self._last_mean = self._num_means = 0

    @property
    def loss(self) -> float:
        """The loss of the last batch. In a user's loop, it is what they passed to `tw.log`, or NaN
        if they passed none."""
        return self.replica.loss

    @property
    def plan(self) -> Plan:
        """The run's number of steps, batch sizes and optimizer settings, equal on all workers."""
        return self.replica.plan

    @property
    def layers(self) -> tuple[Layer, ...]:
        """Each parameter's name, shape and position in `params`."""
        return self.replica.layers

    @property
    def model(self) -> torch.nn.Module | None:
        """The module that is trained, or None if only a flat tensor is trained."""
        return self.replica.flat.model if isinstance(self.replica, _HasModel) else None

    @property
    def stream(self) -> Samples | None:
        """The order of a task's samples, or None in a user's loop."""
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
        """The number of finished steps, including those before a resume."""
        return self._steps

    def remember(
        self, name: str, tensor: torch.Tensor, ranks: OverRanks | None = None
    ) -> torch.Tensor:
        """Add a tensor to `state` and to checkpoints. Call it before the first batch.

        Args:
            name: the tensor's name in `state`.
            tensor: its initial values. Update it only in place from then on.
            ranks: how to resume on another number of ranks. "sum" preserves the sum over the ranks,
                as error feedback needs. "alike" copies a tensor that is equal on all ranks. "own"
                starts from the initial values again. With None, the number of ranks can't change.

        Returns:
            The same tensor. In a resumed run it holds the saved values.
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
        """Like `remember`, for a tensor that has a piece of any size for each of some layers.

        Args:
            name: the tensor's name in `state`.
            tensor: the pieces, concatenated. The piece of a layer that is unfrozen later starts
                with its values here.
            sizes: each piece's number of elements by its layer's name, in the order of the pieces.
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
        """Like `remember`, for `torch.zeros_like(like)`. A restart in place reuses the memory."""
        kept = self._reusable.get(name)
        return self.remember(name, torch.zeros_like(like) if kept is None else kept, ranks)

    def remember_model(self, name: str, *, on_host: bool = False) -> torch.Tensor:
        """Remember a copy of the parameters that the method keeps equal on all ranks, such as the
        global model of an outer optimizer. A model in half precision is copied to float32.

        Unlike a clone, the copy gets the weights that a user's loop loads before its first step,
        and those of layers that are unfrozen later.

        Args:
            name: the copy's name in `state`.
            on_host: keep the copy in main memory, even if the parameters are on an accelerator.
        """
        self.models.append(name)
        if name in self._reusable:
            return self.remember(name, self._reusable[name], ranks="alike")
        dtype = torch.promote_types(self.params.dtype, torch.float32)
        device = "cpu" if on_host and on_accelerator(self.params) else self.params.device
        # Some releases of torch garble a copy from MPS that also converts, so it moves first.
        moved = self.params.to(device)
        copy = moved.to(dtype, copy=moved.device == self.params.device)
        if on_host:
            outer_kernels(copy)  # loaded now, and not at the end of the first round
        return self.remember(name, copy, ranks="alike")

    def resume(
        self, steps: int, state: Mapping[str, torch.Tensor], *, in_place: bool = False
    ) -> None:
        """Restore a saved state. thinwire calls this before it starts `Method.worker`.

        Args:
            steps: the number of finished steps.
            state: the remembered tensors, by name.
            in_place: reuse the tensors without a copy, because they belong to this rank's previous
                run of the method.
        """
        self._reusable = state if in_place else {}
        self._steps = steps
        self.state = SimpleNamespace(**state)

    def batches(self, steps: float | None = None) -> Iterator[Batch]:
        """Iterate over this worker's batches, one for each step.

        In a task, the workers' batches of one step make up the next global batch, which doesn't
        depend on the number of workers. In a user's loop, a batch stands for one iteration of that
        loop, so the batches may end sooner than asked.

        Args:
            steps: how many more batches to yield; by default the rest of the training. Pass
                `math.inf` if a server tells the worker when to stop.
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
        """Mark a point where a checkpoint is possible, if workers take unequal numbers of steps.

        All workers must call it at the same points, and first before their first batch. A resumed
        method begins with `steps` equal to `done`. It may block.

        Args:
            done: how many global steps are finished.
            own: how many steps this worker has taken.
            ahead: the global steps and this worker's steps from here to the next such point.
        """
        self.ahead, self._steps, self._said = ahead, own, (done, own)
        if self.before_step is not None:
            self.before_step(done)

    def batch_of(self, rank: int, step: int) -> Batch:
        """Return any worker's batch of any step, counted from 0, as gradient coding needs.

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
        """Do the final evaluation, unless the method evaluates by itself. thinwire calls this
        after `Method.worker` returns, since a method may update the model after its last batch."""
        if self.plan.evaluate_at == "batch" and self.rank == 0:
            steps = self._steps
            self.replica.evaluate(steps, steps * self.plan.global_batch, final=True)

    def gradient(
        self,
        batch: Batch,
        before_layer: Callable[[int], None] | None = None,
        on_layer: Callable[[int, torch.Tensor], None] | None = None,
    ) -> torch.Tensor:
        """Compute a batch's mean gradient as a flat tensor, which the next call overwrites.

        Args:
            batch: a batch from `batches`.
            before_layer: called with a layer's index before the forward pass uses that layer. It
                may block.
            on_layer: called during the backward pass with a layer's index and a flat view of its
                gradient. It may call `post`, `start` and `spend` of `comm`, but must not block.
        """
        return self.replica.gradient(batch, before_layer, on_layer)

    def apply(self, direction: torch.Tensor, lr_scale: float = 1.0) -> None:
        """Take one step of the run's optimizer, with the flat tensor `direction` as gradient.

        Args:
            direction: as long as `params`.
            lr_scale: multiplies the learning rate for this step. A single worker ignores it,
                and so does the last survivor of a run, because it makes up for what the other
                workers' batches would add.
        """
        living = living_ranks(self.comm)
        if 1 < len(living) < self.size:  # √P for all ranks becomes the root of the survivors
            lr_scale **= math.log(len(living), self.size)
        if len(living) == 1 or (lr_scale == 1 and not self.scales_beta2):
            self.replica.apply(direction)
        elif self.scales_beta2:
            # The survivors take over a lost rank's samples in proportion to their own.
            shares = self.plan.shares
            of_batch = shares[self.rank] / sum(shares[rank] for rank in living)
            self.replica.apply(direction, lr_scale, Share(of_batch, self._steps))
        else:
            self.replica.apply(direction, lr_scale)

    def wait_and_apply(self, direction: torch.Tensor, wait: Callable[[int], None]) -> None:
        """Like `apply`, for a gradient whose layers are still arriving. It may block.

        In a task, each layer is waited for and updated only when the next forward pass reaches it,
        so the transfer overlaps with that pass. Reading `params` or evaluating waits for all
        layers. A user's optimizer updates all layers at once, so in a user's loop this call waits
        for all of them.

        Args:
            direction: the flat gradient. Don't change it until the update is done. The next
                gradient may be written into it.
            wait: takes a layer's index, and blocks until that layer's part has arrived.

        Raises:
            InputError: the tensor has the wrong size, or the method has already used `apply`.
        """
        if isinstance(self.replica, Layered):
            self.replica.apply_late(direction, wait)
            return
        for layer in range(len(self.layers)):
            wait(layer)
        self.apply(direction)

    def wait_applied(self) -> None:
        """Block until all updates of `wait_and_apply` are done. Call it at the method's end."""
        if isinstance(self.replica, Layered):
            self.replica.wait_applied()

    def progress(self, samples: float) -> None:
        """Advance the learning-rate schedule to `samples`, the total of all workers. Call it if
        the workers take unequal numbers of steps."""
        self.replica.done = int(samples // self.plan.global_batch)
        self._said = self.replica.done, self._steps

    def evaluate(self, steps: int, *, of: Literal["rank 0", "mean"] = "rank 0") -> None:
        """Evaluate the model if an evaluation is due, in a method with `evaluate_at="call"`.

        Args:
            steps: how many global steps are finished. After the last, an evaluation is always due.
            of: evaluate rank 0's model, or the mean of all workers' parameters. For the mean, all
                workers must make the same call, and batch-norm statistics are estimated anew. A
                real run sends the models to rank 0 without counting that traffic. A simulation
                takes no time for it.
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
        """Return the sum of `x` over all workers as a new tensor, bitwise equal on all. Blocks."""
        return self.all_reduce_(x.clone())

    def all_reduce_(self, x: torch.Tensor) -> torch.Tensor:
        """Sum `x` over all workers in place, and return it. Blocks."""
        if self.size == 1:
            return x
        if self._group is not None:
            with self.phase("wait"):  # sends, waits and sums, all in one
                return self._group.all_reduce(x)
        with self.phase("merge"):
            return self._sum(self.comm, x)

    def all_reduce_in_pieces(
        self,
        like: torch.Tensor,
        make: Callable[[slice], torch.Tensor],
        use: Callable[[slice, torch.Tensor], object],
    ) -> None:
        """Sum a large flat tensor over all workers in pieces, without ever storing all of it.
        Blocks.

        Pieces are computed and used while other pieces travel. A small tensor is one piece.

        Args:
            like: a tensor with the same length and dtype.
            make: takes a slice, and returns this worker's values as a new tensor in main memory.
            use: takes each slice and its sum once, after `make`. It must not write to the sum.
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
        """Return a list of every worker's `x`, by rank. All must have the same size. Blocks."""
        with self.phase("merge"):
            return collectives.all_gather(self.comm, x)

    def exchange(self, rank: int, x: torch.Tensor) -> torch.Tensor:
        """Send `x` to `rank`, and return the tensor of the same shape that it sends back by the
        same call. Blocks."""
        self.send(rank, x, "exchange")
        return self.receive(rank, "exchange")[1].view(x.shape)


def _mean(params: list[torch.Tensor]) -> torch.Tensor:
    """Summed by rank: the same bits on both wires."""
    total_P = widened(params[0]).clone()
    for part in params[1:]:
        total_P.add_(part)
    return total_P.div_(len(params)).to(params[0].dtype)
