"""torch.distributed on the wire: one suite beside gloo, what goes beyond gloo, and failures."""

import gc
import os
import sys
import threading
import weakref
from datetime import timedelta
from pathlib import Path

import collective_sequences
import pytest
import torch
import torch.distributed as dist
from simulated_card import needs_card, simulate_card
from torch.nn.parallel import DistributedDataParallel

from thinwire.collectives._backend import call
from thinwire.collectives._backend.connections import METER
from thinwire.errors import DeadlineError, InputError, PeerDiedError, PeerFinishedError
from thinwire.testing.processes import Ended, run_processes
from thinwire.wire.sockets import connect

sys.path.append(str(Path(__file__).parent))
import backend_suite

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

FORCED = {"THINWIRE_BACKEND": "thinwire"}


@pytest.fixture(scope="module", params=["gloo", "thinwire"])
def suite(request):
    """Only rank 2 asks for the wire."""
    env_of = [{}, {}, FORCED if request.param == "thinwire" else {}]
    results = run_processes(backend_suite.run_checks, 3, env_of=env_of, deadline=600)
    assert [backend for backend, _ in results] == [request.param] * 3
    return [outcomes for _, outcomes in results]


@pytest.mark.parametrize("name", backend_suite.CHECKS)
def test_the_suite(suite, name):
    failures = [outcomes[name] for outcomes in suite if outcomes[name]]
    assert not failures, "\n".join(failures)


def error_of(function, *args, **kwargs):
    try:
        function(*args, **kwargs)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return "no error"


def kept_tensors(rank):
    """The operations whose tensors outlive them without the collector of cycles."""
    calls = {
        "all_reduce": dist.all_reduce,
        "broadcast": lambda x: dist.broadcast(x, 0),
        "all_gather": lambda x: dist.all_gather_into_tensor(x, x[:5000]),
        "message": lambda x: (dist.send if rank else dist.recv)(x, 1 - rank),
        "failure": lambda x: error_of(dist.all_reduce, x[: 1 + rank]),
    }
    kept = []
    gc.disable()
    for name, function in calls.items():
        function(x := torch.ones(10_000))
        storage = weakref.ref(x.untyped_storage())
        del x
        kept += [name] * (storage() is not None)
    gc.enable()
    return kept


def kinds_of_errors(rank):
    """Whether each error is torch's, and also the one of thinwire that suits it."""
    moment, side = timedelta(seconds=0.05), dist.new_group()
    calls = [
        (InputError, lambda: dist.all_reduce(torch.ones(1 + rank))),
        (InputError, lambda: dist.group.WORLD.broadcast(torch.ones(1), 2)),
        (DeadlineError, lambda: dist.irecv(torch.ones(1), 1 - rank, tag=9).wait(moment)),
        (DeadlineError, lambda: dist.irecv(torch.ones(1), tag=8).wait(moment)),
    ]
    calls += [(DeadlineError, lambda: dist.monitored_barrier(side, moment))] * (rank == 0)
    are_both = []
    for kind, function in calls:
        try:
            function()
        except dist.DistBackendError as error:
            are_both.append(isinstance(error, kind))
    return are_both


def scenarios(rank, size):
    dist.init_process_group("nccl")  # on any host, since the wire takes its place
    seen = {}

    before = METER.sent
    dist.all_reduce(torch.ones(250_000))
    seen["bytes"] = METER.sent - before

    dist.all_reduce(mean := torch.tensor([1.0 + rank]), dist.ReduceOp.AVG)
    dist.all_reduce(whole := torch.tensor([1 + rank]), dist.ReduceOp.AVG)
    seen["means"] = mean.item(), whole.item()

    matrix = torch.arange(6.0).view(2, 3) * (1 + rank)
    dist.all_reduce(matrix.t()), dist.broadcast(matrix[:, 0], 0), dist.all_reduce(matrix[0, ::2])
    seen["strided"] = matrix.tolist()

    dist.broadcast(small := torch.full((2,), rank + 1.0).to(torch.float8_e4m3fn), 1)
    parts = [torch.empty(1 + r, dtype=torch.int16) for r in range(size)]
    dist.all_gather(parts, torch.full((1 + rank,), rank, dtype=torch.int16))
    dist.all_gather_into_tensor(flat := torch.empty(4), torch.full((1, 2), float(rank)))
    seen["like NCCL"] = small.float().tolist(), [x.tolist() for x in parts], flat.tolist()

    scaled_sum = dist._make_nccl_premul_sum(2.0 + rank)
    dist.all_reduce(small := torch.ones(1), scaled_sum)
    dist.all_reduce(large := torch.ones(5000), scaled_sum)
    dist.reduce_scatter_tensor(part := torch.empty(1), torch.ones(2), scaled_sum)
    seen["scaled sums"] = [x.unique().tolist() for x in (small, large, part)]

    requests = [dist.irecv(own := torch.zeros(2), rank), dist.isend(torch.ones(2), rank)]
    requests += [dist.isend(torch.full((1,), 2.0), rank), dist.irecv(own[1:], rank)]
    dist.barrier()
    seen["to itself"] = own.tolist(), requests[0].source_rank()

    seen["kept"] = kept_tensors(rank)
    seen["kinds"] = kinds_of_errors(rank)
    seen["refused"] = [
        error_of(dist.all_reduce, torch.ones(1).int(), dist._make_nccl_premul_sum(2.0)),
        error_of(dist.all_reduce, torch.ones(1), dist.ReduceOp.BOR),
        error_of(dist.broadcast, torch.ones(1).to_sparse(), 0),
        error_of(dist.group.WORLD.reduce, [torch.ones(1), torch.ones(1)]),
    ]
    seen["unlike sizes"] = error_of(dist.all_reduce, torch.ones(1 + rank))

    # The method's connections carry packets while another thread keeps the group busy.
    sums = []

    def add():
        for i in range(50):
            dist.all_reduce(x := torch.full((3000,), i))
            sums.append(x[0].item())

    with connect() as comm:
        from thinwire.collectives import all_reduce

        (thread := threading.Thread(target=add)).start()
        own = [all_reduce(comm, torch.full((3000,), -i))[0].item() for i in range(50)]
        thread.join()
    seen["beside the method"] = sums, own

    impatient = dist.new_group(timeout=timedelta(seconds=0.2))
    seen["timeout"] = error_of(dist.barrier, impatient) if rank == 0 else None
    dist.barrier()
    return seen


@pytest.fixture(scope="module")
def seen():
    results = run_processes(scenarios, 2, env=FORCED | {"LOCAL_WORLD_SIZE": "2"})
    assert all(isinstance(result, dict) for result in results), results
    return results


def test_the_meter_counts_a_rings_bytes(seen):
    for result in seen:
        assert 1_000_000 < result["bytes"] < 1_001_000


def test_a_mean_of_integers_is_truncated_as_in_nccl(seen):
    assert [result["means"] for result in seen] == [(1.5, 1)] * 2


def test_strided_tensors_get_their_results(seen):
    assert [result["strided"] for result in seen] == [[[0, 3, 12], [9, 12, 15]]] * 2


def test_calls_that_only_nccl_takes_work_too(seen):
    assert [result["like NCCL"] for result in seen] == [([2, 2], [[0], [1, 1]], [0, 0, 1, 1])] * 2


def test_a_premul_sum_scales_each_ranks_tensor_by_its_own_factor(seen):
    assert [result["scaled sums"] for result in seen] == [[[5.0]] * 3] * 2


def test_a_rank_may_send_to_itself(seen):
    assert [result["to itself"] for result in seen] == [([1, 2], 0), ([1, 2], 1)]


def test_an_ended_operation_holds_no_tensor(seen):
    assert [result["kept"] for result in seen] == [[], []]


def test_errors_are_torchs_and_thinwires(seen):
    assert [result["kinds"] for result in seen] == [[True] * 5, [True] * 4]


def test_the_rest_is_refused_by_name(seen):
    start = "UnsupportedError: thinwire's backend of torch.distributed doesn't support "
    assert [text.removeprefix(start) for text in seen[0]["refused"]] == [
        "ReduceOp.PREMUL_SUM of torch.int32",
        "ReduceOp.BOR of torch.float32",
        "broadcast of a torch.sparse_coo tensor",
        "2 tensors of one rank in this operation",
    ]


def test_unlike_sizes_are_an_error_on_both_ranks(seen):
    assert [result["unlike sizes"].removeprefix("InputError: ") for result in seen] == [
        "all_reduce: rank 1 sent 2 x torch.float32, but rank 0 expects 1 x torch.float32",
        "all_reduce: rank 0 sent 1 x torch.float32, but rank 1 expects 2 x torch.float32",
    ]


def test_the_group_works_beside_the_methods_connections(seen):
    expected = [2 * i for i in range(50)], [-2 * i for i in range(50)]
    assert [result["beside the method"] for result in seen] == [expected] * 2


def test_the_groups_timeout_names_the_missing_rank(seen):
    assert seen[0]["timeout"].startswith("DeadlineError: rank 0 waited 0.2 s for rank 1 (tag 'barr")


def rank_1_leaves(rank, size, how):
    dist.init_process_group("gloo")
    model = DistributedDataParallel(torch.nn.Linear(2, 1))
    loss = model(torch.ones(2)).sum()
    dist.barrier()
    if rank == 0:
        return loss.backward() if how == "dies in DDP" else dist.barrier()
    if how.startswith("dies"):
        os._exit(3)
    try:
        if how == "exits":
            sys.exit("no such column")
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize(
    ("how", "kind", "text"),
    [
        ("dies", PeerDiedError, "died: its connection closed"),
        ("dies in DDP", RuntimeError, "died: its connection closed"),
        ("exits", PeerDiedError, "no such column"),
        ("finishes", PeerFinishedError, "which has finished"),
    ],
)
def test_a_wait_ends_with_the_name_of_the_rank_that_left(how, kind, text):
    error, other = run_processes(rank_1_leaves, 2, how, env=FORCED)
    assert isinstance(error, kind), error
    assert isinstance(error, RuntimeError)
    assert "rank 1 (" in str(error)
    assert text in str(error)
    assert (other == Ended(3)) is how.startswith("dies")


def sequences_on_both(rank, size):
    values = {}
    base = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    for setting in ("torch", "thinwire"):
        os.environ["THINWIRE_BACKEND"] = setting
        store = dist.PrefixStore(setting, base)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=size)
        values[dist.get_backend()] = collective_sequences.values_by_seed(range(15), "cpu")
        dist.destroy_process_group()
    return values


def test_random_sequences_give_the_values_of_gloo():
    for values in run_processes(sequences_on_both, 3, env={"LOCAL_WORLD_SIZE": "3"}):
        assert values["thinwire"] == values["gloo"]


def twice(rank, size):
    backends = []
    for setting in ("thinwire", "thinwire", "auto"):
        os.environ["THINWIRE_BACKEND"] = setting
        dist.init_process_group("gloo")
        dist.all_reduce(x := torch.tensor(1))
        backends.append((dist.get_backend(), x.item()))
        dist.destroy_process_group()
    return backends, [t.name for t in threading.enumerate() if t.name.startswith("thinwire")]


@pytest.mark.parametrize("size", [1, 2])
def test_a_destroyed_group_leaves_no_thread_and_the_next_is_chosen_anew(size):
    backends = [("thinwire", size), ("thinwire", size), ("gloo", size)]
    assert run_processes(twice, size) == [(backends, [])] * size


def on_a_card(rank, size):
    """Copies to the host arrive late, and a thread of its own writes the results, as with CUDA."""
    card = simulate_card()
    os.environ["PYTORCH_DDP_USE_SIDE_STREAM"] = "0"  # DDP takes only streams of torch's own
    call._THREAD_SAFE = (card.device.type,)
    dist.init_process_group("nccl")
    model, inputs = (
        backend_suite.layers(rank).to(card.device),
        backend_suite.stacked(size, 2, 4) / 4,
    )
    ddp = DistributedDataParallel(model, bucket_cap_mb=0.001)
    for _ in range(2):
        ddp.zero_grad()
        ddp(inputs[rank].to(card.device)).square().mean().backward()
    alone = backend_suite.layers(0)
    alone(inputs.flatten(0, 1)).square().mean().backward()
    pairs = zip(model.parameters(), alone.parameters(), strict=True)
    error = max((ours.grad.cpu() - theirs.grad).abs().max().item() for ours, theirs in pairs)
    rows = torch.empty(size, 1, device=card.device)
    dist.all_gather_into_tensor(rows, torch.full((1, 1), float(rank), device=card.device))
    threads = {name for name in card.threads if name.startswith("thinwire")}
    return error, rows.cpu().flatten().tolist(), threads


@needs_card
def test_on_a_card_the_communication_thread_never_touches_its_memory():
    for result in run_processes(on_a_card, 2, env=FORCED):
        assert result == (pytest.approx(0, abs=1e-6), [0, 1], {"thinwire-copy"})


def frames_under_the_compiler(rank, size):
    from torch._dynamo import convert_frame

    dist.init_process_group("gloo")
    files, plain = set(), convert_frame._compile

    def note(code, *args, **kwargs):
        files.add(code.co_filename)
        return plain(code, *args, **kwargs)

    convert_frame._compile = note
    model = DistributedDataParallel(torch.nn.BatchNorm1d(4))
    compiled = torch.compile(model, backend="eager")
    for _ in range(2):
        compiled(torch.randn(3, 4)).sum().backward()
    name = type(dist.group.WORLD).__name__
    dist.destroy_process_group()
    return name, files


def test_a_compiled_ddp_that_sends_its_buffers_compiles_nothing_of_the_backend():
    for name, files in run_processes(frames_under_the_compiler, 2, env_of=[FORCED] * 2):
        assert (name, bool(files)) == ("WireGroup", True)
        assert not [file for file in files if "thinwire" in Path(file).parts]
