"""A program that is written for one machine with several GPUs runs across hosts."""

import json
import re

import pytest

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

COMMON = """
import json, os, sys, tempfile, torch, torch.distributed as dist, torch.multiprocessing as mp
from pathlib import Path
from torch.utils.data import DataLoader, DistributedSampler
import multiprocessing
multiprocessing.process.ORIGINAL_DIR = os.getcwd()  # this process is forked from a warm one

def train(rank, size, **loading):
    net = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(net.weight)
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    data = torch.arange(12.0)[:, None]
    for x in DataLoader(data, sampler=DistributedSampler(data, size, rank), **loading):
        optimizer.zero_grad()
        model(x).sum().backward()
        optimizer.step()
    # Each sample has counted once, divided by the number of ranks.
    return round(-net.weight.item() * size)
"""

TOTAL = sum(range(12))


@pytest.fixture
def run(pc):
    def start(script, *options, joining=()):
        first, joiner = pc("first", torch=True), pc("joiner", torch=True)
        first.write({"train.py": COMMON + script})
        invitation = first.host("--method", "ssgd", *options, "train.py")
        joiner.start("join", "--yes", *joining, invitation)
        return first, joiner

    return start


SPAWNS = """
def prepare(_, name):
    Path(name).write_text("prepared")

def work(rank, settings, meeting, results):
    Path(settings["folder"], f"log-{rank}").touch()
    dist.init_process_group("gloo", f"file://{meeting}", rank=rank, world_size=3)
    assert os.environ["LOCAL_RANK"] == str(rank) and os.environ["CHOSEN"] == "by the program"
    assert Path(settings["folder"], "data").read_text() == "prepared"
    print(f"worker {rank} has begun")
    settings["batch"] //= 3
    total = train(rank, 3, num_workers=1, multiprocessing_context="fork")
    Path(settings["folder"], f"part-{rank}").write_text(str(total))
    results.put((rank, settings["batch"]))

if __name__ == "__main__":
    os.makedirs("experiment")
    os.environ["CHOSEN"] = "by the program"
    settings = {"folder": tempfile.mkdtemp(dir="experiment")[len(os.getcwd()) + 1 :], "batch": 12}
    mp.start_processes(prepare, (settings["folder"] + "/data",), start_method="fork")
    results = mp.get_context("spawn").Queue()
    for fold in range(2):
        with tempfile.TemporaryDirectory() as meeting:
            mp.spawn(work, (settings, meeting + "/store", results), nprocs=3)
        parts = [int(file.read_text()) for file in Path(settings["folder"]).glob("part-*")]
        with open("results", "a") as file:
            print(json.dumps([parts, sorted(results.get() for _ in range(3))]), file=file)
    print("the program has ended")
"""


def test_spawn_runs_each_worker_once_and_the_code_around_them_only_on_the_first_host(run):
    first, joiner = run(SPAWNS, "--processes", 2)
    first.ends_with(0)
    joiner.ends_with(0)
    assert sorted(re.findall(r"worker (\d)", first.output)) == ["0", "0", "1", "1"]
    assert re.findall(r"worker (\d)", joiner.output) == ["2", "2"]
    assert [pc.output.count("the program has ended") for pc in (first, joiner)] == [1, 0]
    assert first.output.count("starts again") == 1
    assert len(list((first.folder / "experiment").iterdir())) == 1
    results = map(json.loads, (first.folder / "results").read_text().splitlines())
    assert list(results) == [[[TOTAL] * 3, [[0, 4], [1, 4], [2, 4]]]] * 2


LOOP = """
def work(rank, size, queue, marks):
    {meeting}
    queue.put(rank)
    marks[rank] = rank + 1
    print(f"worker {{rank}} has the total", train(rank, size), flush=True)

if __name__ == "__main__":
    context = mp.get_context("{method}")
    shared = context.Queue(), torch.zeros({size}).share_memory_()
    processes = [context.Process(target=work, args=(i, {size}, *shared)) for i in range({size})]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    print("the exit codes are", [process.exitcode for process in processes])
    print("the results are", sorted(shared[0].get() for _ in processes), shared[1].tolist())
"""

BY_VARIABLES = (
    'os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="{port}"); '
    'dist.init_process_group("gloo", rank=rank, world_size=size)'
)
BY_STORE = (
    'store = dist.TCPStore("127.0.0.1", {port}, size, rank == 0, wait_for_workers=False); '
    'dist.init_process_group("gloo", store=store, rank=rank, world_size=size)'
)


@pytest.mark.parametrize(
    ("method", "meeting"), [("fork", BY_VARIABLES), ("spawn", BY_STORE)], ids=["fork", "spawn"]
)
def test_a_loop_of_processes_runs_one_worker_on_each_host(run, method, meeting, reserved_port):
    meeting = meeting.format(port=reserved_port)
    first, joiner = run(LOOP.format(meeting=meeting, method=method, size=2))
    for rank, host in enumerate((first, joiner)):
        host.ends_with(0)
        assert re.findall("worker .*", host.output) == [f"worker {rank} has the total {TOTAL}"]
    assert "the exit codes are [0, 0]" in first.output
    assert "the results are [0, 1] [1.0, 2.0]" in first.output
    assert "exit codes" not in joiner.output


def test_another_number_of_workers_than_ranks_is_refused(run, reserved_port):
    meeting = BY_VARIABLES.format(port=reserved_port)
    first, joiner = run(LOOP.format(meeting=meeting, method="fork", size=3))
    first.ends_with(2, "Start it as on one machine with 2 GPUs")
    joiner.ends_with(1)


@pytest.mark.parametrize("given", [", rank=local, world_size=2", ""], ids=["group", "sampler"])
def test_a_script_that_knows_only_its_local_rank_trains_on_all_samples(run, given):
    script = f"""
os.path.exists("/bin/sh")  # an error would say that joiners may lack this file
local = int(os.environ["LOCAL_RANK"])
dist.init_process_group("gloo"{given})
print("rank", local, "has the total", train(local, 2))
"""
    for rank, host in enumerate(run(script)):
        host.ends_with(0, f"rank {rank} has the total {TOTAL}")
        assert re.search("starts again.*LOCAL_RANK( as its rank)?$", host.output, re.M)


FOR_TORCHRUN = """
def helper(_):
    print("a helper has run", flush=True)

mp.start_processes(helper, nprocs=2, start_method="fork")
dist.init_process_group("gloo")
print("local rank", os.environ["LOCAL_RANK"], "has the total", train(dist.get_rank(), 2))
assert not torch._C._len_torch_function_stack()
"""


def test_a_script_for_torchrun_keeps_its_variables_and_its_helpers(run):
    for host in run(FOR_TORCHRUN):
        host.ends_with(0, f"local rank 0 has the total {TOTAL}")
        assert host.output.count("a helper has run") == 2
        assert "starts again" not in host.output
