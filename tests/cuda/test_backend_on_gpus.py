"""thinwire's backend beside NCCL: the same scripts get the same values at the same places."""

import gc
import os
import threading
import traceback
import warnings
from datetime import timedelta

import collective_sequences
import pytest
import torch
import torch.distributed as dist
import torchs_tests
from torch import nn

from thinwire.testing.processes import run_processes

pytestmark = [pytest.mark.device(gpus=2), pytest.mark.slow]

CHECKS = {}


def check(function):
    CHECKS[function.__name__] = function
    return function


def full(value, length=2):
    return torch.full((length,), float(value), device="cuda")


def store():
    return dist.distributed_c10d._get_default_store()


def second_group(backend=None):
    group = dist.new_group(backend=backend)
    dist.all_reduce(full(0), group=group)  # NCCL connects
    return group


@check
def a_queued_collective_reads_an_earlier_result(rank):
    counts, part, total = full(rank + 1, 4), full(0), full(0, 4)
    dist.reduce_scatter_tensor(part, counts, async_op=True)
    dist.all_gather_into_tensor(total, part, async_op=True)
    dist.reduce(total, 1, async_op=True)
    dist.broadcast(total, 1, async_op=True).wait()
    assert total.tolist() == [6] * 4


@check
def synchronize_waits_for_collectives_receives_and_callbacks(rank):
    from torch.cuda import synchronize

    for wait in (synchronize, torch.accelerator.synchronize):
        torch.cuda._sleep(20_000_000 * rank)
        dist.all_reduce(x := full(10), async_op=True)
        wait()
        assert x.tolist() == [20, 20]
    dist.all_reduce(x, async_op=True).get_future().then(lambda future: future.value()[0].add_(1))
    synchronize()
    assert x.tolist() == [41, 41]
    (dist.isend if rank else dist.irecv)(y := full(rank), 1 - rank)
    synchronize()
    assert y.tolist() == [1, 1]


@check
def a_batch_of_messages_is_one_request_among_the_collectives(rank):
    sent, got, own = full(rank + 1), full(0), full(0)
    dist.all_reduce(sent, dist.ReduceOp.PRODUCT, async_op=True)
    batch = [dist.P2POp(dist.irecv, got, 1 - rank), dist.P2POp(dist.isend, sent, 1 - rank)]
    batch += [dist.P2POp(dist.irecv, own, rank), dist.P2POp(dist.isend, full(7), rank)]
    [request] = dist.batch_isend_irecv(batch)
    request.wait()
    assert (got.tolist(), own.tolist()) == ([2, 2], [7, 7])
    dist.batch_isend_irecv([batch[0], dist.P2POp(dist.isend, full(5), 1 - rank)])
    dist.all_reduce(got, async_op=True).wait()
    assert got.tolist() == [10, 10]


@check
def messages_with_one_rank_are_ordered(rank):
    x = full(rank + 1)
    if rank:
        dist.irecv(x, 0)
        dist.isend(x, 0).wait()
    else:
        torch.cuda._sleep(20_000_000)
        dist.send(full(8), 1)
        dist.recv(x, 1)
    assert x.tolist() == [8, 8]


@check
def two_groups_may_be_called_in_opposite_orders(rank):
    pairs = [(full(1), dist.group.WORLD), (full(3), second_group())]
    futures = []
    for x, group in pairs[:: -1 if rank else 1]:
        for _ in range(2):
            futures.append(dist.all_reduce(x, group=group, async_op=True).get_future())
    for future in futures:
        future.wait()
    assert [x[0].item() for x, _ in pairs] == [4, 12]


@check
def a_flag_may_be_polled(rank):
    group, flag, message = second_group(), full(rank), full(rank)
    if rank:
        dist.send(full(0), 0)  # NCCL connects
        store().wait(["polled"])
        works = [dist.broadcast(flag, 1, group, async_op=True), dist.isend(message, 0)]
    else:
        dist.recv(full(0), 1)
        works = [dist.broadcast(flag, 1, group, async_op=True), dist.irecv(message, 1)]
        assert not any(work.is_completed() for work in works)
        assert full(1).sum().item() == 2
        store().set("polled", "")
    while not all(work.is_completed() for work in works):
        threading.Event().wait(0.001)
    assert flag.tolist() == message.tolist() == [1, 1]


@check
def synchronize_leaves_a_gloo_group_alone(rank):
    group, flag = second_group("gloo"), full(1)
    if rank:
        store().wait(["synchronized"])
    work = dist.all_reduce(flag, group=group, async_op=True)
    torch.cuda.synchronize()
    store().set("synchronized", "")
    work.wait()
    assert flag.tolist() == [2, 2]


@check
def a_collective_follows_the_callers_stream(rank):
    x = full(0)
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        torch.cuda._sleep(20_000_000)
        x.fill_(rank + 1)
        work = dist.broadcast(x, 1, async_op=True)
    work.wait()
    assert x.tolist() == [2, 2]


@check
def coalesced_collectives_end_together(rank):
    x, y = full(1), full(rank)
    device = x.device
    with dist._coalescing_manager(device=device, async_ops=True) as manager:
        dist.all_reduce(x)
        dist.all_reduce(y)
    manager.wait()
    assert (x.tolist(), y.tolist()) == ([2, 2], [1, 1])


@check
def a_finished_collective_holds_no_memory(rank):
    torch.cuda.synchronize()
    before = torch.cuda.memory_allocated()
    gc.disable()
    try:
        whole = full(rank, 2000)
        dist.all_gather_into_tensor(whole, whole.chunk(2)[rank])
        (dist.send if rank else dist.recv)(whole, 1 - rank)
        del whole
        torch.cuda.synchronize()
        assert torch.cuda.memory_allocated() <= before
    finally:
        gc.enable()


@check
def the_callbacks_of_a_ddp_hook_may_make_collectives(rank):
    """As PowerSGD's do. Only rank 1 is so late that the next bucket could come first."""

    def again(future):
        threading.Event().wait(0.02 * rank)
        return dist.all_reduce(future.value()[0], async_op=True).get_future().wait()[0]

    def hook(_, bucket):
        return dist.all_reduce(bucket.buffer(), async_op=True).get_future().then(again)

    net = nn.Sequential(*(nn.Linear(1, 1, bias=False) for _ in range(3))).cuda()
    for layer, weight in zip(net, (1, 2, 4), strict=True):
        nn.init.constant_(layer.weight, weight)
    ddp = nn.parallel.DistributedDataParallel(net, bucket_cap_mb=1e-6)
    ddp.register_comm_hook(None, hook)
    for _ in range(2):  # DDP makes its buckets after the first step
        ddp.zero_grad()
        ddp(full(rank + 1, 1)).sum().backward()
    assert [layer.weight.grad.item() for layer in net] == [48, 24, 12]


@check
def ddp_without_a_hook_goes_on_while_a_bucket_is_summed(rank):
    net = nn.Sequential(*(nn.Linear(1, 1, bias=False) for _ in range(3))).cuda()
    ddp = nn.parallel.DistributedDataParallel(net, bucket_cap_mb=1e-6)
    ddp(full(1, 1)).sum().backward()  # DDP makes its buckets after the first step
    loss = ddp(full(1, 1)).sum()
    if rank:
        store().wait(["rank 0 is at the last bucket"], timedelta(seconds=50))
    else:
        net[0].weight.register_hook(lambda _: store().set("rank 0 is at the last bucket", ""))
    loss.backward()


def a_receive_before_a_barrier(rank):
    x = full(rank)
    torch.cuda._sleep(50_000_000)  # the message is read, and written, only after this
    (dist.isend if rank else dist.irecv)(x, 1 - rank)
    dist.barrier()
    return x.tolist()


def an_unawaited_failure(rank):
    """The errors of a later wait and of `synchronize`, each of which is told once."""
    errors = []
    for wait in (dist.barrier, torch.cuda.synchronize):
        dist.all_reduce(full(1, 1 + rank), async_op=True)
        try:
            wait()
        except RuntimeError as error:
            errors.append(str(error).partition(":")[0])
        dist.barrier()
        torch.cuda.synchronize()
    return errors


def on_both_backends(rank, size):
    warnings.simplefilter("ignore")
    torch.cuda.set_device(rank)
    outcomes = {}
    base = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    for setting in ("torch", "thinwire"):
        os.environ["THINWIRE_BACKEND"] = setting
        place = {"store": dist.PrefixStore(setting, base), "rank": rank, "world_size": size}
        dist.init_process_group("nccl", timeout=timedelta(seconds=60), **place)
        own = outcomes[dist.group.WORLD.name()] = {}
        dist.all_reduce(full(0))
        for name, function in CHECKS.items():
            try:
                own[name] = function(rank)
            except AssertionError:
                own[name] = traceback.format_exc()
        own["sequences"] = collective_sequences.values_by_seed(range(12), "cuda")
        if setting == "thinwire":
            own["received"] = a_receive_before_a_barrier(rank)
            own["failure"] = an_unawaited_failure(rank)
            x = full(rank + 1)
            dist.all_reduce(x, dist._make_nccl_premul_sum(full(rank + 2, 1)))
            own["premul"] = x.tolist()
        dist.destroy_process_group()
    return outcomes


@pytest.fixture(scope="module")
def ranks():
    env = {"STANDIN_COPY_MS": "1", "LOCAL_WORLD_SIZE": "2"}
    results = run_processes(on_both_backends, 2, env=env, deadline=600)
    assert all(isinstance(result, dict) for result in results), results
    return results


@pytest.mark.parametrize("backend", ["nccl", "thinwire"])
@pytest.mark.parametrize("name", CHECKS)
def test_what_nccl_promises(ranks, name, backend):
    failures = [outcomes[backend][name] for outcomes in ranks if outcomes[backend][name]]
    assert not failures, "\n".join(failures)


def test_random_sequences_give_the_values_of_nccl(ranks):
    for outcomes in ranks:
        assert outcomes["thinwire"]["sequences"] == outcomes["nccl"]["sequences"]


def test_a_barrier_settles_a_receive_on_a_gpu(ranks):
    assert [outcomes["thinwire"]["received"] for outcomes in ranks] == [[1, 1]] * 2


def test_the_failure_of_an_unawaited_collective_is_raised_where_its_result_is_due(ranks):
    assert [outcomes["thinwire"]["failure"] for outcomes in ranks] == [["all_reduce"] * 2] * 2


def test_the_factor_of_a_premul_sum_may_lie_on_the_gpu(ranks):
    assert [outcomes["thinwire"]["premul"] for outcomes in ranks] == [[8, 8]] * 2


def test_torchs_own_tests_pass():
    passed, failures = torchs_tests.run("nccl", 2)
    assert not failures, "\n".join(f"{name}\n{text}" for name, text in failures.items())
    assert len(passed) >= 125
