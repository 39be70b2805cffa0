"""torch.distributed on the virtual cluster, and what a script may not do there.

The functions that scripts and frameworks call travel as thinwire's own collectives, so that they
take virtual time; what passes objects, which is rare and for a beginning or an end, takes none. The
rest is refused where it is called: its traffic would go past the virtual network and its clock. So
are CUDA graphs, whose replays nobody can count.
"""

from __future__ import annotations

import atexit
import pickle
from collections.abc import Callable
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from thinwire import collectives
from thinwire._base.patching import substitute
from thinwire.errors import ThinwireError
from thinwire.loop.interface import charging_backward
from thinwire.run._simulated._ddp import replace_reducer
from thinwire.wire.virtual.remote import RemoteComm, Session


class _Group:
    """Stands for the process group of all ranks."""

    def __init__(self, session: Session):
        self._session = session

    def rank(self) -> int:
        return self._session.rank

    def size(self) -> int:
        return self._session.size


class _Engine:
    """Stands for torch.distributed: its functions, with the arguments that they have there."""

    def __init__(self, session: Session):
        self._session = session
        self.group = _Group(session)
        self._begun = False
        self._comm: RemoteComm | None = None

    def init_process_group(self, *args: Any, **kwargs: Any) -> None:
        self._begun = True

    def destroy_process_group(self, *args: Any, **kwargs: Any) -> None:
        self._begun = False

    def is_initialized(self) -> bool:
        return self._begun

    def get_backend(self, group: Any = None) -> str:
        self._check(group)
        return "gloo"

    def get_backend_config(self, group: Any = None) -> str:
        return f"cpu:{self.get_backend(group)}"

    def get_rank(self, group: Any = None) -> int:
        self._check(group)
        return self._session.rank

    def get_world_size(self, group: Any = None) -> int:
        self._check(group)
        return self._session.size

    def new_group(self, ranks: Any = None, *args: Any, **kwargs: Any) -> _Group:
        if ranks is not None and sorted(ranks) != list(range(self._session.size)):
            raise ThinwireError(f"{_SOME}, not for {list(ranks)}")
        self._check()
        return self.group

    def barrier(self, group: Any = None, *args: Any, **kwargs: Any) -> _Done | None:
        self._check(group)
        self._session.barrier()
        return _Done([]) if kwargs.get("async_op") else None

    # What carries tensors.

    def all_reduce(
        self, tensor: torch.Tensor, op: Any = dist.ReduceOp.SUM, group: Any = None,
        async_op: bool = False,
    ) -> _Done | None:  # fmt: skip
        comm = self.wire(group)
        if op in (dist.ReduceOp.SUM, dist.ReduceOp.AVG):
            collectives.all_reduce(comm, tensor)
            if op == dist.ReduceOp.AVG:
                tensor.div_(comm.size)
        else:
            if op not in _REDUCED:
                raise ThinwireError(f"all_reduce by {op} is not supported on the virtual cluster")
            tensor.copy_(_REDUCED[op](torch.stack(collectives.all_gather(comm, tensor))))
        return _Done([tensor]) if async_op else None

    def broadcast(
        self, tensor: torch.Tensor, src: int | None = None, group: Any = None,
        async_op: bool = False, group_src: int | None = None,
    ) -> _Done | None:  # fmt: skip
        collectives.broadcast(self.wire(group), tensor, src if src is not None else group_src or 0)
        return _Done([tensor]) if async_op else None

    def all_gather(
        self, tensor_list: list[torch.Tensor], tensor: torch.Tensor, group: Any = None,
        async_op: bool = False,
    ) -> _Done | None:  # fmt: skip
        for place, found in zip(
            tensor_list, collectives.all_gather(self.wire(group), tensor), strict=True
        ):
            place.copy_(found)
        return _Done(tensor_list) if async_op else None

    def all_gather_into_tensor(
        self, output_tensor: torch.Tensor, input_tensor: torch.Tensor, group: Any = None,
        async_op: bool = False,
    ) -> _Done | None:  # fmt: skip
        found = collectives.all_gather(self.wire(group), input_tensor)
        output_tensor.copy_(torch.stack(found).view(output_tensor.shape))
        return _Done([output_tensor]) if async_op else None

    # What carries objects.

    def all_gather_object(self, object_list: list[Any], obj: Any, group: Any = None) -> None:
        object_list[:] = self._shared(obj, group)

    def broadcast_object_list(
        self, object_list: list[Any], src: int | None = None, group: Any = None,
        device: Any = None, group_src: int | None = None,
    ) -> None:  # fmt: skip
        source = src if src is not None else group_src or 0
        mine = list(object_list) if source == self._session.rank else None
        object_list[:] = self._shared(mine, group)[source]

    def _shared(self, value: Any, group: Any) -> list[Any]:
        found = self.wire(group).share("objects", pickle.dumps(value)).values
        return [pickle.loads(each) for each in found]

    def wire(self, group: Any) -> RemoteComm:
        self._check(group)
        if self._comm is None:
            # The first meeting fixes the world's servers, and a method may be hooked in later.
            self._comm = self._session.meet(self._session.size, {}, {})
            atexit.register(self._leave, self._comm)
        return self._comm

    def _leave(self, comm: RemoteComm) -> None:
        if self._session.lost is None:
            comm.__exit__(None, None, None)

    def _check(self, group: Any = None) -> None:
        if not self._begun:
            raise ValueError("call torch.distributed.init_process_group() first")
        if group not in (None, self.group):
            raise ThinwireError(_SOME)


class _Done:
    """A collective that is over: what the functions return when they are told not to block."""

    def __init__(self, tensors: list[torch.Tensor]):
        self._future: torch.futures.Future[list[torch.Tensor]] = torch.futures.Future()
        self._future.set_result(tensors)

    def wait(self, timeout: Any = None) -> bool:
        return True

    def is_completed(self) -> bool:
        return True

    def get_future(self) -> torch.futures.Future[list[torch.Tensor]]:
        return self._future


_REDUCED: dict[Any, Callable[[torch.Tensor], torch.Tensor]] = {
    dist.ReduceOp.MAX: lambda each: each.amax(0),
    dist.ReduceOp.MIN: lambda each: each.amin(0),
    dist.ReduceOp.PRODUCT: lambda each: each.prod(0),
}

_C10D = "torch.distributed.distributed_c10d"
_SOME = "on the virtual cluster torch.distributed supports only the group of all ranks"

_REFUSED = (
    "all_gather_coalesced", "all_reduce_coalesced", "all_to_all", "all_to_all_single",
    "batch_isend_irecv", "gather", "gather_object", "irecv", "isend", "monitored_barrier", "recv",
    "recv_object_list", "reduce", "reduce_scatter", "reduce_scatter_tensor", "scatter",
    "scatter_object_list", "send", "send_object_list",
)  # fmt: skip

_WHY_TRAFFIC = (
    "its traffic would bypass the virtual network. Let tw.distribute() or DistributedDataParallel "
    "do the exchange, or run the script under torchrun"
)
_WHY_SPAWN = (
    "thinwire starts the processes, as torchrun does. Call the function itself, with the rank and "
    "the size from the environment's RANK and WORLD_SIZE"
)
_WHY_GRAPH = "its replays cannot be timed: run the passes as they are, or under torchrun"


def install(session: Session) -> None:
    """Guard this process, which is a rank of a world; there is no way back."""
    engine = _Engine(session)
    for name in [n for n in vars(_Engine) if n[0] != "_" and hasattr(dist, n)]:
        _replace_in_distributed(name, getattr(engine, name))
    for name in _REFUSED:
        if hasattr(dist, name):
            _replace_in_distributed(
                name, _refuser(session, f"torch.distributed.{name}()", _WHY_TRAFFIC)
            )
    # Whatever else wants the default group, FullyShardedDataParallel for one.
    refuse = _refuser(session, "torch.distributed", _WHY_TRAFFIC)
    substitute(f"{_C10D}._get_default_group", refuse)
    for name in ("backward", "grad"):
        substitute(f"torch.autograd.{name}", charging_backward(getattr(torch.autograd, name)))
    replace_reducer(session, engine.group, engine.wire)
    spawn = _refuser(session, "torch.multiprocessing.spawn()", _WHY_SPAWN)
    substitute("torch.multiprocessing.spawn", spawn)
    graph = _refuser(session, "a CUDA graph", _WHY_GRAPH)
    for name in ("graph", "CUDAGraph"):  # classes, which libraries name in annotations
        refused = type(name, (getattr(torch.cuda, name, object),), {"__new__": graph})
        substitute(f"torch.cuda.{name}", refused)
    substitute("torch.cuda.make_graphed_callables", graph)


def _replace_in_distributed(name: str, function: Callable[..., Any]) -> None:
    substitute(f"torch.distributed.{name}", function)
    substitute(f"{_C10D}.{name}", function)


def _refuser(session: Session, what: str, why: str) -> Callable[..., NoReturn]:
    def refuse(*args: Any, **kwargs: Any) -> NoReturn:
        raise ThinwireError(
            f"rank {session.rank}: {what} is not supported on the virtual cluster: {why}"
        )

    return refuse
