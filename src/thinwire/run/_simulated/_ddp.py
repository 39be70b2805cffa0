"""DistributedDataParallel on the virtual cluster: itself, with another reducer.

Torch's own reducer waits for other ranks inside the backward pass, where a rank of the virtual
cluster can't. This one exchanges gradients right after the pass, in the same buckets, but at the
virtual times at which they would have been complete: it takes the time of an exchange beside it.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from thinwire import collectives
from thinwire._base.fibers import inside_backward
from thinwire._base.flat import Layer
from thinwire._base.operations import Inputs, layer_shares
from thinwire._base.passes import step_bytes
from thinwire._base.patching import patch, substitute
from thinwire._base.torch_internals import SIMULATED_DDP, find, require
from thinwire.errors import InputError
from thinwire.loop.interface import (
    ForwardCost,
    Journal,
    VirtualSink,
    open_hook,
    open_hooks,
    running,
)
from thinwire.methods import SSGD
from thinwire.wire.base import Work
from thinwire.wire.virtual.remote import RemoteComm, Session

_EVERY = 10
"""Steps between lines of the record, as in `distribute`."""

_due: dict[Reducer, None] = {}
"""Whose gradients the backward pass that runs has completed."""


@dataclass(frozen=True, eq=False)
class Bucket:
    """Gradients that travel together, as communication hooks know them."""

    number: int
    of: list[nn.Parameter]
    flat: torch.Tensor
    last: bool

    def index(self) -> int:
        """Its place in the order of the backward pass."""
        return self.number

    def buffer(self) -> torch.Tensor:
        """All of it, as one vector."""
        return self.flat

    def parameters(self) -> list[nn.Parameter]:
        """Whose gradients they are."""
        return self.of

    def gradients(self) -> list[torch.Tensor]:
        """Views of the buffer, shaped like the parameters."""
        parts = self.flat.split([p.numel() for p in self.of])
        return [part.view_as(p) for part, p in zip(parts, self.of, strict=True)]

    def is_last(self) -> bool:
        """Whether no other follows."""
        return self.last


class Reducer:
    """What DistributedDataParallel gives the gradients of its model to; called as torch's own.

    Args:
        session: of this process.
        params: the trained parameters.
        buckets: their indices, dealt out by DDP.
        caps: bytes of the first bucket and of others.
        find_unused: whether a backward pass may leave parameters out.

    Attributes:
        hook: a communication hook and its state.
        inputs: of the model's forward pass, see `ForwardCost`.
    """

    def __init__(
        self,
        session: Session,
        params: Sequence[nn.Parameter],
        buckets: Sequence[Sequence[int]],
        caps: Sequence[int],
        find_unused: bool,
    ):
        size = sum(p.numel() for p in params)
        about = {"method": "DistributedDataParallel", "num_params": size}
        expected = {"shapes of the parameters": str([tuple(p.shape) for p in params])}
        self._comm = session.meet(session.size, expected, about)  # servers for a later method
        self._params, self._buckets = list(params), buckets
        self._caps, self._find_unused = caps, find_unused
        self._rebuilt = False
        self._expecting = False
        self._ready: dict[int, None] = {}
        self._flops = 0.0
        self._shares: tuple[float, ...] = ()
        self._steps = 0
        self._model: nn.Module | None = None
        self._journal = Journal(VirtualSink(self._comm), self._comm.size, _EVERY)
        self.inputs: Inputs | None = None
        self.hook: tuple[Callable[..., Any], Any] | None = None
        self._plain = open_hook(SSGD(), self._comm)
        for index, param in enumerate(params):
            param.register_post_accumulate_grad_hook(functools.partial(self._on_ready, index))

    def attach(self, model: nn.Module) -> None:
        """Let the passes of the model inside DDP take virtual time."""
        self._model = model
        ForwardCost(self._comm, self).attach(model)

    # As torch's own.

    def register(self, state: Any, hook: Callable[..., Any]) -> None:
        """Have a communication hook exchange the buckets."""
        if self.hook is not None:
            raise RuntimeError("register_comm_hook can only be called once")
        self.hook = hook, state

    def prepare_for_backward(self, outputs: Any) -> None:
        """The next backward pass ends with an exchange."""
        self._expecting = True

    def _rebuild_buckets(self) -> bool:
        return False  # they are when gradients have come for the first time

    def __getattr__(self, name: str) -> Callable[..., None]:
        """Whatever else DDP tells its reducer has no meaning here."""
        if name in _NO_MATTER:
            return lambda *args, **kwargs: None
        raise AttributeError(f"DistributedDataParallel.reducer.{name} on the virtual cluster")

    # In the backward pass.

    def charge(self, work: Work) -> bool:
        """See `Overlap.charge`."""
        if self._expecting:
            self._flops += work.flops
        return self._expecting

    def _on_ready(self, index: int, param: nn.Parameter) -> None:
        if self._expecting:
            self._ready[index] = None
            _due[self] = None

    # After it.

    def exchange(self) -> None:
        """Replace the gradients by their means over the ranks. Blocks.

        Raises:
            InputError: a parameter got none, which DDP has to be told of.
        """
        ready, self._ready, self._expecting = list(self._ready), {}, False
        unused = self._unused(ready)
        hook, state = self.hook or (lambda _, bucket: self._plain.send(bucket), None)
        futures = []
        for number, indices in enumerate(self._buckets):
            self._spend(indices)
            params = [self._params[i] for i in indices]
            flat = torch.cat([_gradient_of(p).reshape(-1) for p in params])
            bucket = Bucket(number, params, flat, number == len(self._buckets) - 1)
            futures.append((bucket, indices, hook(state, bucket)))
        self._flops = 0.0
        for bucket, indices, future in futures:
            means = replace(bucket, flat=future.wait()).gradients()
            for index, param, mean in zip(indices, bucket.of, means, strict=True):
                if index not in unused:
                    param.grad = mean
        if not self._rebuilt and not self._find_unused:
            self._rebuild(ready)
        self._steps += 1
        if not running:  # a method charges the optimizer's step itself
            nbytes = sum(step_bytes(p.numel(), p.itemsize) for p in self._params)
            self._comm.spend(Work(memory_bytes=nbytes, kind="step"))
        if self._comm.rank == 0 and not any(each.model is self._model for each in open_hooks):
            self._journal.stepped(self._steps)

    def _unused(self, ready: Sequence[int]) -> dict[int, None]:
        """Parameters that no rank has used: their gradients stay as they are."""
        missing = [i for i in range(len(self._params)) if i not in ready]
        if not self._find_unused:
            if missing:
                raise InputError(
                    f"rank {self._comm.rank}: {len(missing)} parameters of the model got no "
                    "gradient, the first of shape "
                    f"{tuple(self._params[missing[0]].shape)}: DistributedDataParallel needs "
                    "find_unused_parameters=True"
                )
            return {}
        everywhere = self._comm.share("unused", missing).values
        return {i: None for i in missing if all(i in each for each in everywhere)}

    def _rebuild(self, ready: Sequence[int]) -> None:
        """Deal the parameters out anew, in the order in which rank 0 had their gradients."""
        self._rebuilt = True
        order = self._comm.share("order", ready).values[0]
        params = [self._params[i] for i in order]
        torchs: Any = dist
        self._buckets, _ = torchs._compute_bucket_assignment_by_size(
            params, self._caps, tensor_indices=order
        )

    def _spend(self, indices: Sequence[int]) -> None:
        """The part of the backward pass that completes these gradients."""
        if not self._flops or self._model is None:
            return
        if not self._shares:
            names = {id(p): name for name, p in self._model.named_parameters()}
            layers = [Layer(names[id(p)], 0, p.numel()) for p in self._params]
            self._shares = layer_shares(self._model, layers, self.inputs)
        share = sum(self._shares[i] for i in indices)
        self._comm.spend(Work(flops=self._flops * share))


_DDP_INIT = "torch.nn.parallel.DistributedDataParallel.__init__"

_NO_MATTER = (
    "_delay_all_reduce", "_set_static_graph", "_set_ddp_runtime_logging_sample_rate",
    "prepare_for_forward", "set_logger",
)  # fmt: skip


class _Logger:
    """Stands for DDP's log of its own times."""

    def __init__(self, reducer: Reducer):
        pass

    def _get_ddp_logging_data(self) -> SimpleNamespace:
        return SimpleNamespace(strs_map={}, ints_map={})

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *args, **kwargs: None


def _gradient_of(param: nn.Parameter) -> torch.Tensor:
    if param.grad is None:
        return torch.zeros_like(param)
    if param.grad.is_sparse:
        raise InputError(
            "sparse gradients are not supported on the virtual cluster: build the layer with "
            "sparse=False"
        )
    return param.grad


def replace_reducer(session: Session, group: Any, wire: Callable[[Any], RemoteComm]) -> None:
    """Make this process's DistributedDataParallel work on the virtual cluster.

    Args:
        session: of this process.
        group: stands for the process group of all ranks.
        wire: gives the communicator for other traffic.
    """

    gone = next((path for path in SIMULATED_DDP if not find(path)), None)
    if gone is not None:
        patch(_DDP_INIT, lambda *_, **__: require(gone, "simulate DistributedDataParallel"))
        return

    def reducer(params: Any, buckets: Any, *others: Any) -> Reducer:
        _, _, _, cap, find_unused, _, _, first_cap, *_ = others
        return Reducer(session, params, buckets, [first_cap, cap], find_unused)

    def broadcast(of: Any, tensors: Sequence[torch.Tensor], size: int, src: int = 0) -> None:
        for dtype in dict.fromkeys(t.dtype for t in tensors):
            alike = [t for t in tensors if t.dtype == dtype]
            flat = torch.cat([t.detach().reshape(-1) for t in alike])
            collectives.broadcast(wire(None), flat, src)
            for tensor, part in zip(alike, flat.split([t.numel() for t in alike]), strict=True):
                tensor.detach().copy_(part.view_as(tensor))

    replaced = {
        "Reducer": reducer,
        "Logger": _Logger,
        "_broadcast_coalesced": broadcast,
        "_register_comm_hook": lambda reducer, state, hook: reducer.register(state, hook),
    }
    for name, ours in replaced.items():
        substitute(f"torch.distributed.{name}", ours)
    replaced = {
        "_get_default_group": lambda: group,
        "_verify_param_shape_across_processes": lambda *args, **kwargs: None,  # at the meeting
    }
    for name, ours in replaced.items():
        substitute(f"torch.nn.parallel.distributed.{name}", ours)
    _watch()


def _watch() -> None:
    """Show each model to its reducer, and let that work after each backward pass."""

    def begin_and_attach(
        begin: Any, self: Any, module: nn.Module, *args: Any, **kwargs: Any
    ) -> None:
        begin(self, module, *args, **kwargs)
        self.reducer.attach(module)

    def backward_and_exchange(backward: Any, *args: Any, **kwargs: Any) -> None:
        backward(*args, **kwargs)
        while _due and not inside_backward():  # a checkpoint's own pass runs inside another
            reducer = next(iter(_due))
            del _due[reducer]
            reducer.exchange()

    patch(_DDP_INIT, begin_and_attach)
    patch("torch.autograd.backward", backward_and_exchange)
