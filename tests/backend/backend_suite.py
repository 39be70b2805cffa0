"""What a backend of torch.distributed must do. Each check runs on all of three ranks.

It needs only torch, so it also runs on another release of torch, or on another system:

    THINWIRE_BACKEND=thinwire torchrun --nproc-per-node 3 tests/backend/backend_suite.py
"""

import copy
import sys
import threading
import traceback
import warnings
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import ReduceOp
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

import thinwire  # noqa: F401

CHECKS = {}
FLOATS = (torch.float32, torch.float64, torch.float16, torch.bfloat16)
INTEGERS = (torch.int8, torch.uint8, torch.int32, torch.int64)


def check(function):
    CHECKS[function.__name__] = function
    return function


def same(got, expected):
    torch.testing.assert_close(got, expected, rtol=0, atol=0)


def of(rank, *shape, dtype=torch.float32):
    """Whole numbers from 1 to 4, which every dtype adds and multiplies exactly."""
    return torch.randint(1, 5, shape, generator=torch.Generator().manual_seed(rank)).to(dtype)


def stacked(size, *shape, dtype=torch.float32):
    return torch.stack([of(rank, *shape, dtype=dtype) for rank in range(size)])


@check
def all_reduce_of_each_reduction_dtype_and_size(rank, size):
    folds = [(ReduceOp.SUM, torch.sum), (ReduceOp.PRODUCT, torch.prod)]
    folds += [(ReduceOp.MIN, torch.amin), (ReduceOp.MAX, torch.amax)]
    for dtype in FLOATS + INTEGERS:
        for shape in [(), (0,), (2, 3), (5000,)]:
            for op, fold in folds:
                dist.all_reduce(x := of(rank, *shape, dtype=dtype), op)
                same(x, fold(stacked(size, *shape), 0).to(dtype))
    dist.all_reduce(x := of(rank, 300_001))
    same(x, stacked(size, 300_001).sum(0))


@check
def bitwise_boolean_and_complex_reductions(rank, size):
    for op, expected in [(ReduceOp.BAND, 8), (ReduceOp.BOR, 7 + 8), (ReduceOp.BXOR, 7 + 8)]:
        dist.all_reduce(x := torch.tensor([8 + (1 << rank)]), op)
        assert x.item() == expected
    for op, expected in [(ReduceOp.MIN, [0, 0, 1]), (ReduceOp.MAX, [0, 1, 1])]:
        dist.all_reduce(x := torch.tensor([False, rank == 1, True]), op)
        assert x.tolist() == expected
    dist.all_reduce(x := torch.tensor([1 + 2j]) * rank)
    assert x.item() == 3 + 6j


@check
def all_ranks_get_the_same_bits(rank, size):
    for numel in (7, 20_000, 400_000):
        dist.all_reduce(x := torch.randn(numel, generator=torch.Generator().manual_seed(rank)))
        dist.all_gather(everybody := [torch.empty_like(x) for _ in range(size)], x)
        same(everybody, [x] * size)


@check
def reduce_and_reduce_scatter(rank, size):
    dist.reduce(x := of(rank, 9), 2, ReduceOp.MAX)
    if rank == 2:
        same(x, stacked(size, 9).amax(0))
    dist.reduce_scatter_tensor(part := torch.empty(2, 2), of(rank, 2 * size, 2))
    same(part, stacked(size, 2 * size, 2).sum(0)[2 * rank : 2 * rank + 2])
    dist.reduce_scatter(part := torch.empty(4), list(of(rank, size, 4)))
    same(part, stacked(size, size, 4).sum(0)[rank])


@check
def broadcast_gather_and_scatter(rank, size):
    for dtype in (*FLOATS, *INTEGERS, torch.bool):
        for shape in [(), (0,), (3, 2)]:
            every = list(stacked(size, *shape, dtype=dtype))
            dist.broadcast(x := every[rank].clone(), 1)
            same(x, every[1])
            dist.all_gather(parts := [torch.empty_like(x) for _ in every], every[rank])
            same(parts, every)
            parts = [torch.empty_like(x) for _ in every] if rank == 2 else None
            dist.gather(every[rank], parts, 2)
            same(parts, every if rank == 2 else None)
            dist.scatter(x, every if rank == 1 else None, 1)
            same(x, every[rank])
    dist.all_gather_into_tensor(whole := torch.empty(2 * size, 3), of(rank, 2, 3))
    same(whole, stacked(size, 2, 3).flatten(0, 1))


@check
def all_to_all_with_equal_and_unequal_parts(rank, size):
    dist.all_to_all_single(x := torch.empty(size, 2), of(rank, size, 2))
    same(x, stacked(size, size, 2)[:, rank])
    rows = list(range(size))  # rank r gets r rows from each
    sent = torch.full((sum(rows),), float(rank))
    dist.all_to_all_single(x := torch.empty(rank * size), sent, [rank] * size, rows)
    assert x.tolist() == [r for r in range(size) for _ in range(rank)]


@check
def objects(rank, size):
    values = [{"rank": r, "text": "é" * 1000 * r} for r in range(size)]
    dist.all_gather_object(gathered := [None] * size, values[rank])
    assert gathered == values
    dist.broadcast_object_list(shared := [values[rank], rank], 2)
    assert shared == [values[2], 2]
    dist.gather_object(values[rank], gathered := [None] * size if rank == 1 else None, 1)
    assert gathered == (values if rank == 1 else None)
    dist.scatter_object_list(own := [None], values if rank == 0 else None, 0)
    assert own == [values[rank]]
    if rank == 0:
        dist.send_object_list([values], 2)
    if rank == 2:
        dist.recv_object_list(own, 0)
        assert own == [values]


@check
def messages_keep_their_order_and_tags(rank, size):
    following, before = (rank + 1) % size, (rank - 1) % size
    got = [torch.empty(2) for _ in range(3)]
    works = [dist.irecv(x, before, tag=tag) for x, tag in zip(got, (7, 0, 0), strict=True)]
    sent = [torch.tensor([rank, i]).float() for i in range(3)]
    works += [dist.isend(x, following, tag=tag) for x, tag in zip(sent, (0, 0, 7), strict=True)]
    for work in works:
        work.wait()
    assert [x.tolist() for x in got] == [[before, 2], [before, 0], [before, 1]]
    batch = [dist.P2POp(dist.irecv, got[0], following), dist.P2POp(dist.isend, sent[0], before)]
    for work in dist.batch_isend_irecv(batch):
        work.wait()
    assert got[0].tolist() == [following, 0]


@check
def messages_come_from_any_source(rank, size):
    got = torch.empty(2)
    if rank:
        for number in range(2):
            dist.send(torch.tensor([rank, number]).float(), 0, tag=5)
    else:
        dist.recv(got, 1, tag=5)
        seen = [(dist.recv(got, tag=5), *got.tolist()) for _ in range(2 * size - 3)]
        due = [(src, src, number) for src in range(1, size) for number in range(2)][1:]
        assert sorted(seen, key=lambda each: each[0]) == due


@check
def a_barrier_settles_the_messages_before_it(rank, size):
    other = dist.new_group()
    for source in (1, None):
        x = of(rank, 500_000)
        if rank == 1:
            dist.send(x, 2)
        request = dist.irecv(x, source) if rank == 2 else None
        if dist.group.WORLD.name() == "gloo" and request:  # its data may still be on the way
            request.wait()
        dist.barrier(other)
        same(x, of(min(rank, 1), 500_000))


@check
def a_message_fits_into_a_longer_buffer(rank, size):
    if rank == 0:
        dist.send(torch.tensor([1.0, 2.0]), 1)
        dist.send(torch.tensor([258], dtype=torch.int16), 1)
    if rank == 1:
        dist.recv(x := torch.full((3,), 9.0), 0)
        assert dist.recv(data := torch.zeros(3, dtype=torch.uint8)) == 0
        assert (x.tolist(), data.tolist()) == ([1, 2, 9], [2, 1, 0])


@check
def the_groups_methods_take_torchs_short_signatures(rank, size):
    group, limit = dist.group.WORLD, timedelta(seconds=100)
    every = stacked(size, size, 2)
    group.allreduce(x := of(rank, size, 2), op=ReduceOp.MAX).wait()
    group.allreduce(tensors=[y := of(rank, size, 2)], op=ReduceOp.MIN, timeout=limit).wait()
    same([x, y], [every.amax(0), every.amin(0)])
    group.broadcast(tensor=(x := of(rank, size, 2)), root=2).wait()
    same(x, every[2])
    group.reduce(x := of(rank, size, 2), 1, ReduceOp.MAX, limit).wait()
    assert rank != 1 or x.equal(every.amax(0))
    group.allgather(list(x := torch.empty_like(every)), input_tensor=every[rank]).wait()
    same(x, every)
    x = torch.zeros_like(every)
    group.gather(list(x) if rank == 1 else [], every[rank], 1).wait()
    assert rank != 1 or x.equal(every)
    group.scatter(x := torch.empty(size, 2), list(every) if rank == 2 else [], root=2).wait()
    same(x, every[rank])
    group.reduce_scatter(x := torch.empty(2), list(of(rank, size, 2)), op=ReduceOp.MAX).wait()
    same(x, every.amax(0)[rank])
    group.alltoall_base(x := torch.empty(size, 2), every[rank], [], [], timeout=limit).wait()
    same(x, every[:, rank])
    group.barrier(timeout=limit).wait()
    before = group._get_sequence_number_for_group()
    group.barrier().wait()
    assert group._get_sequence_number_for_group() == before + 1
    assert group._get_backend(torch.device("cpu")).options._timeout == timedelta(seconds=120)


@check
def a_rank_may_give_several_tensors(rank, size):
    group = dist.group.WORLD

    def own():
        return [torch.tensor([rank + 1.0]), torch.tensor([10.0 * rank])]

    group.allreduce(both := own()).wait()
    assert [x.item() for x in both] == [36, 36]
    options = dist.BroadcastOptions()
    options.rootRank = 2
    options.rootTensor = 1
    group.broadcast(both := own(), options).wait()
    assert [x.item() for x in both] == [20, 20]
    rows = [[torch.empty(1) for _ in range(2 * size)] for _ in range(2)]
    group.allgather(rows, own()).wait()
    assert [torch.cat(row).tolist() for row in rows] == [[1, 0, 2, 10, 3, 20]] * 2


@check
def a_meta_tensor_needs_no_other_rank(rank, size):
    if rank == 0:
        dist.all_reduce(torch.ones(2, device="meta"))
    dist.all_reduce(x := torch.tensor(1))
    assert x == size


@check
def several_tensors_are_gathered_at_once(rank, size):
    got = [[torch.empty(1), torch.empty(2, 1)] for _ in range(size)]
    with warnings.catch_warnings(action="ignore"):  # it is deprecated
        dist.all_gather_coalesced(
            got, [torch.tensor([rank]).float(), torch.full((2, 1), -1.0 * rank)]
        )
    assert [[x.sum().item() for x in own] for own in got] == [[r, -2 * r] for r in range(size)]


@check
def a_barrier_waits_for_all(rank, size):
    store = dist.distributed_c10d._get_default_store()
    if rank == 0:
        work = dist.barrier(async_op=True)
        assert not work.is_completed()
        store.set("rank 0 has looked", "yes")
        work.wait()
        assert work.is_completed()
    else:
        store.wait(["rank 0 has looked"])
        dist.barrier()


@check
def works_and_futures_in_any_order(rank, size):
    tensors = [of(rank, 10**i) for i in range(6)]
    works = [dist.all_reduce(x, async_op=True) for x in tensors]
    doubled = works[3].get_future().then(lambda future: 2 * future.value()[0])
    for work in works[:: 1 if rank else -1]:
        work.wait()
    same(tensors, [stacked(size, 10**i).sum(0) for i in range(6)])
    same(doubled.wait(), 2 * tensors[3])


@check
def a_callback_may_wait_for_a_collective(rank, size):
    def again(future):
        return dist.all_reduce(future.value()[0], async_op=True).get_future().wait()[0]

    future = dist.all_reduce(torch.ones(2), async_op=True).get_future().then(again)
    assert future.wait().tolist() == [size * size] * 2


@check
def subgroups_also_from_two_threads(rank, size):
    members = [[0, 2], [1, 2], [1]]
    groups = [dist.new_group(ranks) for ranks in members]
    sums = {}

    def add(i):
        for _ in range(20):
            dist.all_reduce(x := torch.tensor(10**rank), group=groups[i])
            dist.broadcast(root := torch.tensor(rank), members[i][-1], group=groups[i])
            sums.setdefault(i, set()).add((x.item(), root.item()))

    own = [i for i, ranks in enumerate(members) if rank in ranks]
    threads = [threading.Thread(target=add, args=[i]) for i in own]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sums == {i: {[(101, 2), (110, 2), (10, 1)][i]} for i in own}
    for i in own:
        assert dist.get_process_group_ranks(groups[i]) == members[i]
        dist.destroy_process_group(groups[i])
    dist.barrier(dist.new_group(backend="gloo", timeout=timedelta(days=10000)))  # as Lightning does


@check
def parameters_and_tensors_of_inference_mode(rank, size):
    parameter = nn.Parameter(of(rank, 3))
    loss = parameter.square().sum()
    dist.broadcast(parameter, 0)
    loss.backward()  # autograd has seen no change
    same(parameter.detach(), of(0, 3))
    with torch.inference_mode():
        for numel in (3, 5000):
            dist.all_reduce(x := of(rank, numel))
            same(x, stacked(size, numel).sum(0))
        dist.broadcast(x := of(rank, 3), 1)
        same(x, of(1, 3))
        dist.all_gather_object(ranks := [None] * size, rank)
        assert ranks == list(range(size))


@check
def a_collective_inside_backward(rank, size):
    def summed(grad):
        dist.all_reduce(grad := grad.clone())
        return grad

    x = torch.ones(2, requires_grad=True)
    x.register_hook(summed)
    (x * rank).sum().backward()
    assert x.grad.tolist() == [3, 3]


@check
def functional_collectives_and_a_device_mesh(rank, size):
    from torch.distributed import _functional_collectives as functional
    from torch.distributed.device_mesh import init_device_mesh

    mesh = init_device_mesh("cpu", (size,))
    same(functional.all_reduce(of(rank, 4), "sum", mesh) + 0, stacked(size, 4).sum(0))
    same(functional.all_gather_tensor(of(rank, 4), 0, mesh) + 0, stacked(size, 4).flatten())


def gradients_match_one_process(rank, size, model, inputs, hook=None, tolerance=1e-6, **options):
    alone, ddp = copy.deepcopy(model), DistributedDataParallel(model, **options)
    alone.load_state_dict(model.state_dict())
    if hook:
        ddp.register_comm_hook(*hook)
    for _ in range(3):  # DDP orders its buckets anew after the first step
        ddp.zero_grad(), alone.zero_grad()
        ddp(inputs[rank]).square().mean().backward()
        alone(torch.cat(list(inputs))).square().mean().backward()
        for ours, theirs in zip(model.parameters(), alone.parameters(), strict=True):
            dense = [p.grad if p.grad is None else p.grad.to_dense() for p in (ours, theirs)]
            torch.testing.assert_close(*dense, rtol=0, atol=tolerance)


def layers(rank):
    torch.manual_seed(rank)
    return nn.Sequential(nn.Linear(4, 64), nn.Tanh(), nn.Linear(64, 64), nn.Linear(64, 1))


@check
def ddp_with_several_buckets_and_unused_parameters(rank, size):
    inputs = stacked(size, 2, 4) / 4
    gradients_match_one_process(rank, size, layers(rank), inputs, bucket_cap_mb=0.001)
    gradients_match_one_process(rank, size, layers(rank), inputs, static_graph=True)
    model = layers(rank)
    model.unused = nn.Parameter(torch.ones(2))
    gradients_match_one_process(
        rank, size, model, inputs, find_unused_parameters=True, gradient_as_bucket_view=True
    )


@check
def ddp_with_sparse_gradients(rank, size):
    torch.manual_seed(rank)
    model = nn.Sequential(nn.Embedding(6, 3, sparse=True), nn.Linear(3, 1))
    gradients_match_one_process(rank, size, model, stacked(size, 2, dtype=torch.int64))


@check
def ddp_with_torchs_hooks(rank, size):
    inputs, half = stacked(size, 2, 4) / 4, (None, default_hooks.fp16_compress_hook)
    gradients_match_one_process(rank, size, layers(rank), inputs, half, tolerance=2e-3)
    # Six samples give gradients of rank 6 at most, which PowerSGD then carries whole.
    state = powerSGD_hook.PowerSGDState(
        None, 6, start_powerSGD_iter=2, orthogonalization_epsilon=1e-12
    )
    hook = state, powerSGD_hook.powerSGD_hook
    gradients_match_one_process(rank, size, layers(rank), inputs, hook, tolerance=1e-4)


@check
def ddp_joins_ranks_with_fewer_batches(rank, size):
    ddp = DistributedDataParallel(layers(rank))
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.01)
    with ddp.join():
        for _ in range(1 + rank):
            ddp(of(rank, 2, 4)).mean().backward()
            optimizer.step()
    weights = nn.utils.parameters_to_vector(ddp.parameters()).detach()
    dist.all_gather(everybody := [torch.empty_like(weights) for _ in range(size)], weights)
    same(everybody, [weights] * size)


@check
def ddp_divides_by_the_ranks_that_have_not_joined(rank, size):
    net = nn.Linear(1, 1, bias=False)
    net.register_buffer("broadcast_in_each_step", torch.zeros(1))
    ddp = DistributedDataParallel(net)
    with ddp.join(divide_by_initial_world_size=False):
        for _ in range(1 + rank):
            ddp.zero_grad()
            ddp(torch.full((1,), 6.0)).sum().backward()
            assert net.weight.grad.item() == 6


def run_checks(rank, size):
    """The backend's name, and for each check its traceback or None."""
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    dist.init_process_group("gloo", timeout=timedelta(seconds=120))
    outcomes = dict.fromkeys(CHECKS, "not run, because an earlier check failed")
    backend = dist.get_backend()
    for name, function in CHECKS.items():
        try:
            function(rank, size)
            dist.barrier()
        except Exception:
            outcomes[name] = traceback.format_exc()
            return backend, outcomes
        outcomes[name] = None
    dist.destroy_process_group()
    return backend, outcomes


if __name__ == "__main__":
    import os

    backend, outcomes = run_checks(int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]))
    failed = {name: text for name, text in outcomes.items() if text}
    print(f"torch {torch.__version__}, {backend}: {len(outcomes) - len(failed)} checks passed")
    sys.exit(next(iter(failed.values()), None))
