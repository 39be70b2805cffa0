"""torch's `ProcessGroup` on the wire: its methods, their arguments, and what is refused.

It is a process group and no `Backend`, because torch 2.9 lets Python subclass only the former.
torch has renamed several methods between 2.9 and 2.14, so these have both names.
"""

# torch's stubs describe overloads whose parameters differ between releases; it calls by position.
# pyright: reportIncompatibleMethodOverride=false, reportAssignmentType=false

from __future__ import annotations

import functools
import os
import sys
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from thinwire._backend import operations
from thinwire._backend.any_source import FromAnySource
from thinwire._backend.connections import Connections
from thinwire._backend.estimates import gathered, summands
from thinwire._backend.members import Members
from thinwire._backend.operations import REDUCTIONS, collect, collect_from_all, exchange, reduced
from thinwire._backend.work import Program, Work
from thinwire.errors import InputError
from thinwire.wire._place import is_encrypted
from thinwire.wire.backend_choice import WIRE, device_without_backend
from thinwire.wire.packet import DTYPES
from thinwire.wire.rendezvous import Meeting

Tensors = Sequence[torch.Tensor]

_REFUSED = {
    "split_group": "split_group; use new_group",
    "merge_remote_group": "merge_remote_group",
    "new_window": "one-sided windows",
    "reconfigure": "reconfiguring a group",
    "_start_coalescing": "coalescing on a device",
}
"""By method of `ProcessGroup`, what the user knows it as."""


class UnsupportedError(InputError, NotImplementedError):
    """The backend lacks an operation. It is a `RuntimeError` too, as torch's own are."""

    def __init__(self, what: str):
        advice = ". With --no-tls the script keeps gloo or NCCL, but is not encrypted"
        super().__init__(
            f"thinwire's backend of torch.distributed doesn't support {what}"
            + (advice if is_encrypted() else "")
        )


def use_wire(meeting: Meeting) -> None:
    """Make the groups of the backend "thinwire" run on these connections from now on."""
    if device_without_backend():  # with device_ids, DDP would copy inputs on a second stream
        os.environ.setdefault("PYTORCH_DDP_USE_SIDE_STREAM", "0")
    make = functools.partial(_make_group, Connections(meeting))
    dist.Backend.register_backend(WIRE, make, extended_api=True, devices=["cpu"])


def _make_group(connections: Connections, options: Any, _: object) -> WireGroup:
    ranks = list(options.global_ranks_in_group)
    return WireGroup(connections, ranks, options.group_id, options.timeout, options.store)


class WireGroup(dist.ProcessGroup):
    """A process group for tensors of any device. Its collectives run in the order of their calls.

    Args:
        connections: of this process.
        ranks: of the members, in the default group; empty for the default group itself.
        name: equal on all members.
        timeout: for which one packet is awaited.
        store: the group's own.
    """

    def __init__(
        self, connections: Connections, ranks: list[int], name: str, timeout: timedelta, store: Any
    ):
        self._is_default = not ranks
        self._ranks = ranks or list(range(connections.comm.size))
        super().__init__(self._ranks.index(connections.comm.rank), len(self._ranks))  # pyright: ignore[reportCallIssue]
        self._connections, self._store = connections, store
        self._name, self._description = name, "undefined"
        self._timeout = timeout.total_seconds()
        self._counts: Counter[str] = Counter()
        self._last: Work | None = None
        self._lock = threading.Lock()

    def _new_work(
        self, series: str, program: Program, inputs: Tensors, outputs: Tensors, timeout: float = 0
    ) -> Work:
        """The next operation of a series that all who take part count alike."""
        key = f"group {self._name}, {series} {self._counts[series] + 1}"
        limit = timeout or self._timeout
        work = Work(self._connections, self._ranks, limit, key, program, inputs, outputs)
        self._counts[series] += 1
        return work

    def _collective(
        self, program: Program, inputs: Tensors, outputs: Tensors, opts: Any = None
    ) -> Work:
        timeout = max(0.0, getattr(opts, "timeout", timedelta()).total_seconds())  # unset: -1 ms
        with self._lock:
            work = self._new_work("collective", program, inputs, outputs, timeout)
            work.start(self._last)
            self._last = work
        return work

    def _exchange(
        self, name: str, sent: dict[int, torch.Tensor], into: dict[int, torch.Tensor], opts: Any
    ) -> Work:
        """An operation that only moves tensors: those to send by receiver, outputs by sender."""
        unique = {id(x): x for x in _dense(name, list(sent.values()))}

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            flat_of = dict(zip(unique, flats, strict=True))
            return exchange(comm, name, {r: flat_of[id(x)] for r, x in sent.items()}, into)

        outputs = _dense(name, list(into.values()))
        return self._collective(program, list(unique.values()), outputs, opts)

    def _by_rank(self, name: str, tensors: Tensors) -> dict[int, torch.Tensor]:
        if len(tensors) != self.size():
            raise InputError(f"{name}: a list of {len(tensors)} tensors for {self.size()} ranks")
        return dict(enumerate(tensors))

    def _root(self, opts: Any) -> int:
        root = opts if isinstance(opts, int) else getattr(opts, "rootRank", 0)
        if not 0 <= root < self.size():
            raise InputError(f"root rank = {root}; valid: 0..{self.size() - 1}")
        return root

    # Reductions.

    def allreduce(self, tensors: Any, opts: Any = None) -> Work:
        tensors = _listed(tensors)
        op = _reduction(opts, tensors)
        if op != "SUM":
            _dense(f"all_reduce with {op}", tensors)

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            return [
                operations.sum_sparse(comm, x)
                if x.is_sparse
                else operations.all_reduce(comm, x, op)
                for x in flats
            ]

        return self._collective(program, tensors, tensors, opts)

    allreduce_coalesced = allreduce

    def reduce(self, tensors: Any, opts: Any = None) -> Work:
        tensors = _dense("reduce", [_one(tensors)])
        root, op = self._root(opts), _reduction(opts, tensors)
        senders = range(self.size() if self.rank() == root else 0)

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            parts = collect(comm, "reduce", {root: flats[0]}, dict.fromkeys(senders, flats[0]))
            return [reduced(summands("reduce", parts, op), op)] if parts else []

        return self._collective(program, tensors, tensors if senders else [], opts)

    def reduce_scatter(self, outputs: Any, inputs: Any, opts: Any = None) -> Work:
        parts = list(self._by_rank("reduce_scatter", _one(inputs)).values())
        return self._reduce_scatter([_one(outputs)], parts, opts)

    def reduce_scatter_single(self, output: Any, input: Any, opts: Any = None) -> Work:
        return self.reduce_scatter_single_coalesced([output], [input], opts)

    def reduce_scatter_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> Work:
        for output, whole in zip(outputs, inputs, strict=True):
            self._check_whole("reduce_scatter", whole, output)
        parts = [part for whole in inputs for part in whole.reshape(-1).tensor_split(self.size())]
        return self._reduce_scatter(outputs, parts, opts)

    _reduce_scatter_base = reduce_scatter_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    def _reduce_scatter(self, outputs: Tensors, parts: Tensors, opts: Any) -> Work:
        """`parts` has one tensor for each rank, for one output after the other."""
        op, size = _reduction(opts, _dense("reduce_scatter", parts)), self.size()

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            results = []
            for i, output in enumerate(outputs):
                sent = dict(enumerate(flats[i * size : (i + 1) * size]))
                expected = dict.fromkeys(sent, output)
                results.append(reduced(exchange(comm, "reduce_scatter", sent, expected), op))
            return results

        return self._collective(program, parts, outputs, opts)

    def _check_whole(self, name: str, whole: torch.Tensor, part: torch.Tensor) -> None:
        if whole.numel() != self.size() * part.numel() or whole.dtype != part.dtype:
            raise InputError(
                f"{name}: {whole.numel()} x {whole.dtype} are not the {part.numel()} x "
                f"{part.dtype} of each of {self.size()} ranks"
            )

    # Moves.

    def broadcast(self, tensors: Any, opts: Any = None) -> Work:
        tensors, root = _dense("broadcast", [_one(tensors)]), self._root(opts)
        [x] = tensors
        # A receiver's values needn't come from its accelerator.
        inputs = tensors if x.is_cpu or self.rank() == root else []

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            flat = flats[0] if flats else torch.empty(x.numel(), dtype=x.dtype, device="cpu")
            return [operations.broadcast(comm, flat, root)]

        return self._collective(program, inputs, tensors, opts)

    def allgather(self, outputs: Any, inputs: Any, opts: Any = None) -> Work:
        into = self._by_rank("all_gather", outputs if torch.is_tensor(inputs) else _one(outputs))
        own, *results = _dense("all_gather", [_one(inputs), *into.values()])

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            return operations.all_gather(comm, flats[0], into)

        return self._collective(program, [own], results, opts)

    def allgather_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> Work:
        """`outputs` has a list for each rank, with a tensor for each input."""
        columns = [self._by_rank("all_gather", each) for each in zip(*outputs, strict=True)]
        results = _dense("all_gather", [x for into in columns for x in into.values()])

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            pairs = zip(flats, columns, strict=True)
            return [x for flat, into in pairs for x in operations.all_gather(comm, flat, into)]

        return self._collective(program, _dense("all_gather", inputs), results, opts)

    def all_gather_single(self, output: Any, input: Any, opts: Any = None) -> Work:
        return self.all_gather_single_coalesced([output], [input], opts)

    def all_gather_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> Work:
        for whole, part in zip(outputs, _dense("all_gather", inputs), strict=True):
            self._check_whole("all_gather", whole, part)

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            return [
                torch.cat(operations.all_gather(comm, flat, dict.fromkeys(range(comm.size), flat)))
                for flat in flats
            ]

        return self._collective(program, inputs, outputs, opts)

    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced

    def gather(self, outputs: Any, inputs: Any, opts: Any = None) -> Work:
        root = self._root(opts)
        into = self._by_rank("gather", _one(outputs)) if self.rank() == root else {}
        own, *results = _dense("gather", [_one(inputs), *into.values()])

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            parts = collect(comm, "gather", {root: flats[0]}, into)
            return gathered("gather", parts, into, comm.repeats) if parts else []

        return self._collective(program, [own], results, opts)

    def gather_single(self, output: Any, input: Any, opts: Any = None) -> Work:
        if self.rank() != self._root(opts):
            return self.gather([], [input], opts)
        self._check_whole("gather", output, input)
        return self.gather([output.view(-1).tensor_split(self.size())], [input], opts)

    gather_into_tensor = gather_single

    def scatter(self, outputs: Any, inputs: Any, opts: Any = None) -> Work:
        root = self._root(opts)
        sent = self._by_rank("scatter", _one(inputs)) if self.rank() == root else {}
        return self._exchange("scatter", sent, {root: _one(outputs)}, opts)

    def alltoall(self, outputs: Any, inputs: Any, opts: Any = None) -> Work:
        sent, into = (self._by_rank("all_to_all", tensors) for tensors in (inputs, outputs))
        return self._exchange("all_to_all", sent, into, opts)

    def all_to_all_single(
        self, output: Any, input: Any, output_rows: Any, input_rows: Any, opts: Any = None
    ) -> Work:
        work = self.alltoall(self._split(output, output_rows), self._split(input, input_rows), opts)
        work.returns = [output]
        return work

    alltoall_base = all_to_all_single

    def _split(self, x: torch.Tensor, rows: Sequence[int]) -> Tensors:
        if not rows and len(x) % self.size():
            raise InputError(f"all_to_all: {len(x)} rows don't divide among {self.size()} ranks")
        return x.data.split(list(rows) or [len(x) // self.size()] * self.size())

    def barrier(self, opts: Any = None) -> Work:
        nothing = dict.fromkeys(range(self.size()), torch.empty(0, device="cpu"))

        def program(comm: Members, _: list[torch.Tensor]) -> Tensors:
            collect_from_all(comm, "barrier", nothing[0], nothing)
            return []

        return self._collective(program, [], [], opts)

    def monitored_barrier(self, timeout: timedelta | None = None, wait_all_ranks: Any = 0) -> None:
        """Every barrier here names the rank that doesn't come."""
        opts = dist.BarrierOptions()  # pyright: ignore[reportPrivateImportUsage]
        opts.timeout = timeout or timedelta()
        self.barrier(opts).wait()

    # Between two ranks. These don't wait for the group's other operations.

    def send(self, tensors: Any, dst: int, tag: int = 0) -> Work:
        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            return exchange(comm, "send", {dst: flats[0]}, {})

        work = self._message(self.rank(), dst, tag, program, [_one(tensors)], [])
        work.start()
        return work

    def recv(self, tensors: Any, src: int, tag: int = 0) -> Work:
        """It starts when somebody asks for its outcome; the wire keeps the packet until then. So a
        receive that the script has given up doesn't keep the process from ending."""
        output = _one(tensors)

        def program(comm: Members, _: list[torch.Tensor]) -> Tensors:
            return exchange(comm, "send", {}, {src: output})

        return self._message(src, self.rank(), tag, program, [], [output])

    def recv_anysource(self, tensors: Any, tag: int = 0) -> FromAnySource:
        [output] = _dense("send and recv", [_one(tensors)])
        return FromAnySource(lambda: self._take_any(output, tag), self._timeout)

    def _take_any(self, output: torch.Tensor, tag: int) -> int | None:
        """Receive the next message of a rank whose message has come. Returns that rank."""

        def program(src: int, comm: Members, _: list[torch.Tensor]) -> Tensors:
            if (part := operations.take_arrived(comm, "send", src, output)) is not None:
                came.append(part)
            return []

        came: list[torch.Tensor] = []
        for src in (rank for rank in range(self.size()) if rank != self.rank()):
            series = _messages(src, self.rank(), tag)
            with self._lock:
                self._new_work(series, functools.partial(program, src), [], []).wait()
                if not came:  # so the next receive from there has this number again
                    self._counts[series] -= 1
                    continue
            output.data.copy_(came[0].view(output.shape))
            return src
        return None

    def _message(
        self, src: int, dst: int, tag: int, program: Program, inputs: Tensors, outputs: Tensors
    ) -> Work:
        _dense("send and recv", [*inputs, *outputs])
        if src == dst or not (0 <= src < self.size() and 0 <= dst < self.size()):
            raise InputError(f"a message from rank {src} to rank {dst} of {self.size()} ranks")
        with self._lock:
            return self._new_work(_messages(src, dst, tag), program, inputs, outputs)

    # What torch asks of a group. Without these it would ask the backend, and find none.

    supports_coalescing = supports_splitting = False

    def _get_backend(self, device: torch.device) -> WireGroup:
        return self

    def getBackendName(self) -> str:
        return WIRE

    def getGroupName(self) -> str:
        return self._name

    def setGroupName(self, name: str) -> None:
        self._name = name

    def getGroupDesc(self) -> str:
        return self._description

    def setGroupDesc(self, description: str) -> None:
        self._description = description

    def get_group_store(self) -> Any:
        return self._store

    def set_timeout(self, timeout: timedelta) -> None:
        self._timeout = timeout.total_seconds()

    @property
    def _device_types(self) -> list[torch.device]:
        """Pickled objects then stay in main memory."""
        return [torch.device("cpu")]

    def shutdown(self) -> None:
        if self._is_default:
            self._connections.close(sys.exception())  # scripts destroy the group in `finally`

    def abort(self) -> None:
        if self._is_default:
            self._connections.close(RuntimeError("the process group was aborted"))


def _refusal(what: str) -> Callable[..., NoReturn]:
    def refuse(*_: Any, **__: Any) -> NoReturn:
        raise UnsupportedError(what)

    return refuse


for _method, _what in _REFUSED.items():
    setattr(WireGroup, _method, _refusal(_what))


def _messages(src: int, dst: int, tag: int) -> str:
    """The name of a series of messages."""
    return f"{src} to {dst}, tag {tag}, message"


def _listed(tensors: Any) -> list[Any]:
    return [tensors] if torch.is_tensor(tensors) else list(tensors)


def _one(tensors: Any) -> Any:
    """torch passes lists with an entry for each device that a process drives."""
    if len(tensors := _listed(tensors)) != 1:
        raise UnsupportedError(f"{len(tensors)} tensors of one rank in one operation")
    return tensors[0]


def _dense(name: str, tensors: Tensors) -> Tensors:
    for x in tensors:
        if x.layout is not torch.strided or x.is_meta:
            raise UnsupportedError(f"{name} of a {'meta' if x.is_meta else x.layout} tensor")
    return tensors


def _reduction(opts: Any, tensors: Tensors) -> str:
    """The name of the `ReduceOp` in these options."""
    op = getattr(opts, "reduceOp", opts)
    name = "SUM" if op is None else getattr(op, "op", op).name
    if name not in REDUCTIONS:
        raise UnsupportedError(f"ReduceOp.{name}")
    for x in tensors:
        bitwise_float = name.startswith("B") and x.is_floating_point()
        if x.dtype not in DTYPES or bitwise_float or (name == "AVG" and x.dtype == torch.bool):
            raise UnsupportedError(f"ReduceOp.{name} of {x.dtype}")
    return name
