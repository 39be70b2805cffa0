"""torch's `ProcessGroup` on the wire: its methods, their arguments, and what is refused.

It is a process group and no `Backend`, because torch 2.9 lets Python subclass only the former.
torch has renamed several methods between 2.9 and 2.16, so these have both names.
"""

# torch's stubs describe overloads whose parameters differ between releases; it calls by position.
# pyright: reportIncompatibleMethodOverride=false, reportAssignmentType=false

from __future__ import annotations

import functools
import os
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from thinwire.collectives._backend import messages, operations
from thinwire.collectives._backend.arguments import (
    Options,
    Tensors,
    dense,
    listed,
    nested,
    one,
    takes,
)
from thinwire.collectives._backend.call import Call, Program
from thinwire.collectives._backend.connections import Connections
from thinwire.collectives._backend.errors import InputError, UnsupportedError
from thinwire.collectives._backend.estimates import GATHER
from thinwire.collectives._backend.members import Members
from thinwire.collectives._backend.messages import Messages, series_of
from thinwire.collectives._backend.operations import (
    REDUCTIONS,
    collect,
    completed,
    exchange,
    reduced,
)
from thinwire.collectives._backend.tensors import overlap, spans
from thinwire.collectives._backend.work import Work, keep_works_of_reducers
from thinwire.wire.backend_choice import WIRE, device_without_backend
from thinwire.wire.packet import DTYPES
from thinwire.wire.rendezvous import Meeting

_REFUSED = {
    "split_group": "split_group; use new_group",
    "merge_remote_group": "merge_remote_group",
    "new_window": "one-sided windows",
    "reconfigure": "reconfiguring a group",
    "register_pre_hook": "hooks on a group",
    "register_post_hook": "hooks on a group",
    "register_abort_hook": "hooks on a group",
    "_register_on_completion_hook": "hooks on a group",
    "_enable_collectives_timing": "NCCL's timing of collectives",
}
"""By method of `ProcessGroup`, what the user knows it as."""


def use_wire(meeting: Meeting) -> None:
    """Make the groups of the backend "thinwire" run on these connections from now on."""
    if device_without_backend():  # with device_ids, DDP would copy inputs on a second stream
        os.environ.setdefault("PYTORCH_DDP_USE_SIDE_STREAM", "0")
    keep_works_of_reducers()
    make = functools.partial(_make_group, Connections(meeting), Messages())
    dist.Backend.register_backend(WIRE, make, extended_api=True, devices=["cpu"])


def _make_group(connections: Connections, counts: Messages, options: Any, _: object) -> WireGroup:
    ranks = list(options.global_ranks_in_group)
    return WireGroup(connections, counts, ranks, options.group_id, options.timeout, options.store)


@dataclass
class _BackendOptions:
    """A group's settings, under torch's names."""

    _timeout: timedelta
    backend: str = WIRE


class WireGroup(dist.ProcessGroup):
    """A process group for tensors of any device. Its collectives run in the order of their calls.

    Messages wait for nothing, as under gloo. Where the script has asked for NCCL, those of a GPU
    are ordered as NCCL's streams order them: a batch among the collectives, and a single one among
    the messages with the same rank.

    Args:
        connections: of this process.
        counts: of this process's messages.
        ranks: of the members, in the default group; empty for the default group itself.
        name: equal on all members.
        timeout: for which one packet is awaited.
        store: the group's own.
    """

    def __init__(
        self,
        connections: Connections,
        counts: Messages,
        ranks: list[int],
        name: str,
        timeout: timedelta,
        store: Any,
    ):
        self._is_default = not ranks
        self._ranks = ranks or list(range(connections.comm.size))
        super().__init__(self._ranks.index(connections.comm.rank), len(self._ranks))  # pyright: ignore[reportCallIssue]
        self.options = _BackendOptions(timeout)
        self._connections, self._store = connections, store
        self._name, self._description = name, "undefined"
        self._messages = counts
        self._replaces_nccl = False
        self._is_made = False
        self._counts: Counter[str] = Counter()
        self._last: dict[int | None, Call] = {}  # by the other rank, or None for the collectives
        self._last_polling: dict[tuple[int | None, int], Call] = {}  # by sender and tag
        self._batches: dict[int, list[tuple[Call, Tensors]]] = {}  # by the thread that coalesces
        self._lock = threading.Lock()

    def stand_in_for(self, backend: str) -> None:
        """Behave as the backend that the script has asked for, where gloo and NCCL differ.

        This is called once torch has made the group.
        """
        self._is_made = True
        default = dist.group.WORLD
        if backend == WIRE and isinstance(default, WireGroup):  # the name is inherited from it
            self._replaces_nccl = default._replaces_nccl
        else:
            self._replaces_nccl = "nccl" in backend or "xccl" in backend

    # Starting calls. The lock is held from the first of these methods to `Call.start`.

    def _new_call(
        self, program: Program, inputs: Tensors, outputs: Tensors, timeout: float = 0
    ) -> Call:
        timeout = timeout or self.options._timeout.total_seconds()
        call = Call(self._connections, self._ranks, timeout, program, inputs, outputs)
        if self._replaces_nccl and call.device is not None:
            call.is_like_nccl = True
            self._connections.watch_synchronize()
        return call

    def _start(self, call: Call, series: str) -> None:
        """Start the next call of a series that all who take part count alike."""
        call.start(f"group {self._name}, {series} {self._counts[series] + 1}")
        self._counts[series] += 1

    def _latest(self, peer: int | None = None) -> list[Call]:
        """The last collective, or the last ordered message with a rank."""
        return [self._last[peer]] if peer in self._last else []

    def _writing(self, inputs: Tensors, peer: int | None = None) -> list[Call]:
        """The running collectives, and messages with a rank, that will write these tensors."""
        read = spans(inputs)
        lanes = [(self._name, None), (self._name, peer)]
        calls: Any = list(self._connections.calls) if read else []
        return [call for call in calls if call.lane in lanes and overlap(read, call.written)]

    def _collective(
        self, program: Program, inputs: Tensors, outputs: Tensors, options: Options
    ) -> Work:
        if any(x.is_meta for x in (*inputs, *outputs)):
            return self._without_data(outputs)
        with self._lock:
            call = self._new_call(program, inputs, outputs, options.timeout)
            call.after = self._latest()
            call.sources = self._writing(inputs)
            call.lane = (self._name, None)
            self._start(call, "collective")
            self._last[None] = call
            self._add_to_batch(call, outputs)
        if call.is_like_nccl and not options.is_async:  # NCCL queues it on the caller's stream
            call.wait()
        return Work(call, outputs)

    def _without_data(self, outputs: Tensors) -> Work:
        """torch exchanges nothing for tensors on the meta device."""
        with self._lock:
            call = self._new_call(_nothing, [], [])
            self._start(call, "call without data")
        return Work(call, outputs)

    def _exchange(
        self, name: str, sent: dict[int, torch.Tensor], into: dict[int, torch.Tensor], opts: Options
    ) -> Work:
        """An operation that only moves tensors: those to send by receiver, outputs by sender."""
        unique = {id(x): x for x in dense(name, list(sent.values()))}

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            flat_of = dict(zip(unique, flats, strict=True))
            return exchange(comm, name, {r: flat_of[id(x)] for r, x in sent.items()}, into)

        outputs = dense(name, list(into.values()))
        return self._collective(program, list(unique.values()), outputs, opts)

    def _by_rank(self, name: str, tensors: Tensors) -> dict[int, torch.Tensor]:
        if len(tensors) != self.size():
            raise InputError(f"{name}: a list of {len(tensors)} tensors for {self.size()} ranks")
        return dict(enumerate(tensors))

    def _checked(self, what: str, rank: int) -> int:
        if not 0 <= rank < self.size():
            raise InputError(f"{what} rank = {rank}; valid: 0..{self.size() - 1}")
        return rank

    # Reductions.

    @takes("tensors tensor")
    def allreduce(self, tensors: Any, options: Options) -> Work:
        """As gloo, this reduces all tensors of all ranks, and writes the result into each."""
        tensors = _alike("all_reduce", listed(tensors))
        op = _Reduction(options, tensors)

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            parts = op.scaled(flats)
            own = parts[0] if len(parts) == 1 else reduced(parts, op.name)
            return [operations.all_reduce(comm, own, op.name)] * len(parts)

        return self._collective(program, op.inputs, tensors, options)

    @takes("tensors")
    def allreduce_coalesced(self, tensors: Any, options: Options) -> Work:
        tensors = listed(tensors)
        op = _Reduction(options, tensors)

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            return [operations.all_reduce(comm, x, op.name) for x in op.scaled(flats)]

        return self._collective(program, op.inputs, tensors, options)

    @takes("tensors tensor")
    def reduce(self, tensors: Any, options: Options) -> Work:
        tensors = dense("reduce", [one(tensors)])
        root = self._checked("root", options.root)
        op = _Reduction(options, tensors)
        senders = range(self.size() if self.rank() == root else 0)

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            [own] = op.scaled(flats)
            parts = collect(comm, "reduce", {root: own}, dict.fromkeys(senders, own))
            if not parts:
                return []
            return [reduced(completed(comm, "reduce", parts, op.name), op.name)]

        work = self._collective(program, op.inputs, tensors if senders else [], options)
        work.outputs = list(tensors)
        return work

    @takes("output_tensors output", "input_tensors input")
    def reduce_scatter(self, outputs: Any, inputs: Any, options: Options) -> Work:
        parts = list(self._by_rank("reduce_scatter", one(nested(inputs))).values())
        return self._reduce_scatter([one(outputs)], parts, 1, options)

    @takes("outputTensor output", "inputTensor input")
    def reduce_scatter_single(self, output: Any, input: Any, options: Options) -> Work:
        self._check_whole("reduce_scatter", input, output)
        return self._reduce_scatter([output], [input], self.size(), options)

    @takes("outputs", "inputs")
    def reduce_scatter_single_coalesced(self, outputs: Any, inputs: Any, options: Options) -> Work:
        for output, whole in zip(outputs, inputs, strict=True):
            self._check_whole("reduce_scatter", whole, output)
        return self._reduce_scatter(outputs, inputs, self.size(), options)

    _reduce_scatter_base = reduce_scatter_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    def _reduce_scatter(
        self, outputs: Tensors, inputs: Tensors, num_pieces: int, options: Options
    ) -> Work:
        """The inputs, each cut into pieces, have a part for each rank, output after output."""
        op = _Reduction(options, dense("reduce_scatter", inputs))
        size = self.size()

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            parts = [part for flat in op.scaled(flats) for part in flat.tensor_split(num_pieces)]
            results = []
            for i, output in enumerate(outputs):
                sent = dict(enumerate(parts[i * size : (i + 1) * size]))
                expected = dict.fromkeys(sent, output)
                results.append(reduced(exchange(comm, "reduce_scatter", sent, expected), op.name))
            return results

        return self._collective(program, op.inputs, outputs, options)

    def _check_whole(self, name: str, whole: torch.Tensor, part: torch.Tensor) -> None:
        if whole.numel() != self.size() * part.numel() or whole.dtype != part.dtype:
            raise InputError(
                f"{name}: {whole.numel()} x {whole.dtype} are not the {part.numel()} x "
                f"{part.dtype} of each of {self.size()} ranks"
            )

    # Moves.

    @takes("tensors tensor")
    def broadcast(self, tensors: Any, options: Options) -> Work:
        tensors = dense("broadcast", _alike("broadcast", listed(tensors)))
        root = self._checked("root", options.root)
        if not 0 <= options.root_tensor < len(tensors):
            raise InputError(f"rootTensor = {options.root_tensor}; valid: 0..{len(tensors) - 1}")
        x = tensors[options.root_tensor]
        # A receiver's values needn't come from its accelerator.
        inputs = [x] if x.is_cpu or self.rank() == root else []

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            flat = flats[0] if flats else torch.empty(x.numel(), dtype=x.dtype, device="cpu")
            return [operations.broadcast(comm, flat, root)] * len(tensors)

        return self._collective(program, inputs, tensors, options)

    @takes("output_tensors", "input_tensors input_tensor")
    def allgather(self, outputs: Any, inputs: Any, options: Options) -> Work:
        """As in gloo, each list of `outputs` gets all inputs of one rank after the other."""
        inputs = listed(inputs)
        outputs = nested(outputs)
        if len(outputs) != len(inputs):
            raise InputError(f"all_gather: {len(outputs)} lists for {len(inputs)} tensors")
        columns = [row[i :: len(inputs)] for row in outputs for i in range(len(inputs))]
        return self._all_gather(columns, inputs * len(outputs), options)

    @takes("output_lists", "input_list")
    def allgather_coalesced(self, outputs: Any, inputs: Any, options: Options) -> Work:
        """`outputs` has a list for each rank, with a tensor for each input."""
        if any(len(row) != len(inputs) for row in outputs):
            raise InputError(f"all_gather: each rank's list must have {len(inputs)} tensors")
        return self._all_gather(list(zip(*outputs, strict=True)), inputs, options)

    def _all_gather(self, columns: Sequence[Tensors], inputs: Tensors, options: Options) -> Work:
        """For each input, `columns` has an output for each rank."""
        by_rank = [self._by_rank("all_gather", column) for column in columns]
        results = dense("all_gather", [x for column in columns for x in column])

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            pairs = zip(flats, by_rank, strict=True)
            return [x for flat, into in pairs for x in operations.all_gather(comm, flat, into)]

        return self._collective(program, dense("all_gather", inputs), results, options)

    @takes("output", "input")
    def all_gather_single(self, output: Any, input: Any, options: Options) -> Work:
        return self._all_gather_wholes([output], [input], options)

    def _all_gather_wholes(self, outputs: Tensors, inputs: Tensors, options: Options) -> Work:
        for whole, part in zip(outputs, dense("all_gather", inputs), strict=True):
            self._check_whole("all_gather", whole, part)

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            return [
                torch.cat(operations.all_gather(comm, flat, dict.fromkeys(range(comm.size), flat)))
                for flat in flats
            ]

        return self._collective(program, inputs, outputs, options)

    all_gather_single_coalesced = takes("outputs", "inputs")(_all_gather_wholes)
    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced

    @takes("output_tensors", "input_tensors input_tensor")
    def gather(self, outputs: Any, inputs: Any, options: Options) -> Work:
        is_root = self.rank() == options.root
        return self._gather(one(nested(outputs)) if is_root else [], one(inputs), options)

    @takes("output", "input")
    def gather_single(self, output: Any, input: Any, options: Options) -> Work:
        if self.rank() != options.root:
            return self._gather([], input, options)
        self._check_whole("gather", output, input)
        return self._gather(output.view(-1).tensor_split(self.size()), input, options)

    gather_into_tensor = gather_single

    def _gather(self, outputs: Tensors, own: torch.Tensor, options: Options) -> Work:
        root = self._checked("root", options.root)
        into = self._by_rank("gather", outputs) if self.rank() == root else {}
        dense("gather", [own, *outputs])

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            parts = collect(comm, "gather", {root: flats[0]}, into)
            return completed(comm, "gather", parts, GATHER, into) if parts else []

        return self._collective(program, [own], outputs, options)

    @takes("output_tensors output_tensor", "input_tensors")
    def scatter(self, outputs: Any, inputs: Any, options: Options) -> Work:
        root = self._checked("root", options.root)
        sent = self._by_rank("scatter", one(nested(inputs))) if self.rank() == root else {}
        return self._exchange("scatter", sent, {root: one(outputs)}, options)

    def _all_to_all(self, outputs: Tensors, inputs: Tensors, options: Options) -> Work:
        sent, into = (self._by_rank("all_to_all", tensors) for tensors in (inputs, outputs))
        return self._exchange("all_to_all", sent, into, options)

    alltoall = takes("output_tensors", "input_tensors")(_all_to_all)

    @takes("output", "input", "output_split_sizes", "input_split_sizes")
    def all_to_all_single(
        self, output: Any, input: Any, output_rows: Any, input_rows: Any, options: Options
    ) -> Work:
        outputs = self._split(output, output_rows)
        work = self._all_to_all(outputs, self._split(input, input_rows), options)
        work.outputs = [output]
        return work

    alltoall_base = all_to_all_single

    def _split(self, x: torch.Tensor, rows: Sequence[int]) -> Tensors:
        if not rows and len(x) % self.size():
            raise InputError(f"all_to_all: {len(x)} rows don't divide among {self.size()} ranks")
        return x.data.split(list(rows) or [len(x) // self.size()] * self.size())

    @takes()
    def barrier(self, options: Options) -> Work:
        settle = self._messages.barrier(self._ranks)

        def program(comm: Members, _: list[torch.Tensor]) -> Tensors:
            settle(comm)
            return []

        return self._collective(program, [], [], options)

    def monitored_barrier(
        self, timeout: timedelta | None = None, wait_all_ranks: bool = False
    ) -> None:
        seconds = (self.options._timeout if timeout is None else timeout).total_seconds()

        def program(comm: Members, _: list[torch.Tensor]) -> Tensors:
            operations.roll_call(comm, seconds, wait_all_ranks)
            return []

        # It follows no collective, since it is to name the rank that hangs in one.
        with self._lock:
            call = self._new_call(program, [], [], seconds + self.options._timeout.total_seconds())
            self._start(call, "monitored barrier")
        call.wait()
        self.barrier().wait()

    # Between two ranks.

    def send(self, tensors: Any, dstRank: int, tag: int = 0) -> Work | None:
        inputs = dense("send and recv", [one(tensors)])
        dst = self._checked("destination", dstRank)

        def program(comm: Members, flats: list[torch.Tensor]) -> Tensors:
            messages.send(comm, flats[0], dst)
            return []

        if inputs[0].is_meta:
            return self._without_data([])
        with self._lock:
            call = self._new_call(program, inputs, [])
            self._order_message(call, dst, inputs)
            series = series_of(self._name, self.rank(), dst, tag)
            call.start(self._messages.count_send(series, self._ranks[dst]))
            return self._after_message(call, dst, Work(call, []))

    def recv(self, tensors: Any, srcRank: int, tag: int = 0) -> Work | None:
        return self._receive(tensors, self._checked("source", srcRank), tag)

    def recv_anysource(self, tensors: Any, tag: int = 0) -> Work | None:
        return self._receive(tensors, None, tag)

    def _receive(self, tensors: Any, src: int | None, tag: int) -> Work | None:
        outputs = dense("send and recv", [one(tensors)])
        sources = range(self.size()) if src is None else [src]
        series = {rank: series_of(self._name, rank, self.rank(), tag) for rank in sources}

        def program(comm: Members, _: list[torch.Tensor]) -> Tensors:
            return [self._messages.take(comm, receive, outputs[0])]

        if outputs[0].is_meta:
            return self._without_data(outputs)
        with self._lock:
            call = self._new_call(program, [], outputs)
            call.is_receive = True
            receive = self._messages.post(series, src, call)
            if src is None:
                call.is_like_nccl = False  # which has no such receive
            else:
                self._order_message(call, src, [])
            if src in (None, self.rank()):  # these look for their messages, one after the other
                previous = self._last_polling.get((src, tag))
                call.after = [previous] if previous else []
                self._start(call, "receive from any rank or itself")
                self._last_polling[src, tag] = call
            else:
                call.start(receive.key)
            return self._after_message(call, src, Work(call, outputs, lambda: receive.source))

    def _order_message(self, call: Call, peer: int, inputs: Tensors) -> None:
        if not call.is_like_nccl:
            return
        batch = self._batches.get(threading.get_ident())
        lane = peer if batch is None else None
        call.lane = (self._name, lane)
        call.earlier = self._latest(lane)
        # A batch's messages cross. And two columns of a matrix only seem to overlap.
        mates = [mate for mate, _ in batch or () if mate.is_receive]
        writing = self._writing([x for x in inputs if x.is_contiguous()], lane)
        call.sources = [source for source in writing if source not in mates]

    def _after_message(self, call: Call, peer: int | None, work: Work) -> Work | None:
        if self._add_to_batch(call, work.outputs):
            return None  # or `dist.recv` would wait before the batch's sends have begun
        if call.is_like_nccl:
            self._last[peer] = call
        return work

    # Coalescing.

    def _start_coalescing(self, device_type: torch.device) -> None:
        self._batches[threading.get_ident()] = []

    def _add_to_batch(self, call: Call, outputs: Tensors) -> bool:
        batch = self._batches.get(threading.get_ident())
        if batch is not None:
            batch.append((call, outputs))
        return batch is not None

    def _end_coalescing(self, device_type: torch.device) -> Work:
        """The batch's calls have begun. This returns one that ends with the last of them."""
        batch = self._batches.pop(threading.get_ident())
        with self._lock:
            call = self._new_call(_nothing, [], [])
            call.after = [*self._latest(), *(member for member, _ in batch)]
            call.is_like_nccl = any(member.is_like_nccl for member, _ in batch)
            self._start(call, "batch")
            self._last[None] = call
        return Work(call, [x for _, outputs in batch for x in outputs])

    start_coalescing = _start_coalescing
    end_coalescing = _end_coalescing

    # What torch asks of a group. Without these it would ask the backend, and find none.

    supports_abort_hooks = supports_coalescing = supports_splitting = False

    def _get_backend(self, device: torch.device) -> WireGroup | _Coalescing:
        return _Coalescing(self) if self._replaces_nccl and device.type != "cpu" else self

    get_backend = _get_backend

    def _get_sequence_number_for_group(self) -> int:
        return self._counts["collective"]

    def _wait_for_pending_works(self) -> None:
        for call in self._latest():
            call.wait()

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
        self.options._timeout = timeout

    _set_default_timeout = set_timeout

    @property
    def _device_types(self) -> list[torch.device]:
        """Pickled objects then stay in main memory.

        While torch makes the group, it takes a device for a backend in C++, to which it would
        attach its flight recorder. This group has no such backend.
        """
        return [torch.device("cpu")] if self._is_made else []

    def shutdown(self) -> None:
        if self._is_default:
            self._connections.destroy()

    def abort(self) -> None:
        if self._is_default:
            self._connections.close(RuntimeError("the process group was aborted"))


class _Coalescing:
    """A group as the backend of a GPU. `batch_isend_irecv` then returns one request, as NCCL's."""

    supports_coalescing = True

    def __init__(self, group: WireGroup):
        self._group = group

    def __getattr__(self, name: str) -> Any:
        return getattr(self._group, name)


def _refusal(what: str) -> Callable[..., NoReturn]:
    def refuse(*_: Any, **__: Any) -> NoReturn:
        raise UnsupportedError(what)

    return refuse


for _method, _what in _REFUSED.items():
    setattr(WireGroup, _method, _refusal(_what))


def _nothing(comm: Members, flats: list[torch.Tensor]) -> Tensors:
    return []


def _alike(name: str, tensors: Tensors) -> Tensors:
    """One rank's tensors in one collective."""
    if len({(x.shape, x.dtype) for x in tensors}) != 1:
        raise InputError(f"{name}: a rank needs one or more tensors of the same shape and dtype")
    return tensors


class _Reduction:
    """A `ReduceOp` that suits these tensors.

    Attributes:
        name: its key in `REDUCTIONS`.
        inputs: the tensors, and behind them the factor of `PREMUL_SUM` if that is a tensor.
    """

    def __init__(self, options: Options, tensors: Tensors):
        name = getattr(options.op, "op", options.op).name
        is_scaled = name == "PREMUL_SUM"
        self.name = "SUM" if is_scaled else name
        self.inputs = list(tensors)
        self._factor = options.op.__getstate__()[1] if is_scaled else None
        if torch.is_tensor(self._factor):
            self.inputs.append(self._factor)
        if self.name not in REDUCTIONS:
            raise UnsupportedError(f"ReduceOp.{name}")
        if name != "SUM":
            dense(f"all_reduce with {name}", tensors)
        for x in tensors:
            if x.is_floating_point():
                suits = not name.startswith("B")
            else:
                suits = not is_scaled and (name != "AVG" or x.dtype != torch.bool)
            if x.dtype not in DTYPES or not suits:
                raise UnsupportedError(f"ReduceOp.{name} of {x.dtype}")

    def scaled(self, flats: list[torch.Tensor]) -> list[torch.Tensor]:
        """This rank's summands, given its flat `inputs`."""
        if self._factor is None:
            return flats
        if torch.is_tensor(self._factor):
            return [flat * flats[-1].to(flat.dtype) for flat in flats[:-1]]
        return [flat * self._factor for flat in flats]
