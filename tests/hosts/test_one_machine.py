"""A program that is written for one machine with several GPUs runs across hosts."""

import json
import re
import signal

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
    def start(script, *options, joining=(), files=None, method="ssgd"):
        first, joiner = pc("first", torch=True), pc("joiner", torch=True)
        first.write({"train.py": COMMON + script, **(files or {})})
        invitation = first.host(*(["--method", method] if method else []), *options, "train.py")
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


SWEEP = """
import dataclasses, logging
batch = 12

@dataclasses.dataclass
class Result:
    rank: int
    found: list
    draw: float

def work(rank, results, net):
    global batch
    dist.init_process_group("gloo", "tcp://localhost:1", rank=rank, world_size=3)
    batch //= 3
    logging.root.addHandler(logging.NullHandler())
    names = ("LEFT", "REGION", "WANDB_API_KEY", "EPOCHS", "CHOSEN")
    found = [batch, len(logging.root.handlers), torch.get_default_dtype(), *map(os.getenv, names)]
    results.put(Result(rank, found, torch.rand(1).item()))
    assert train(rank, 3) == 66
    net.bias.data += rank == 0
    os.environ["LEFT"] = "by a worker"
    torch.set_default_dtype(torch.double)

if __name__ == "__main__":
    os.environ.update(line.split("=") for line in Path(".env").read_text().split())
    os.environ["CHOSEN"] = "by the program"
    results, net, draws = mp.get_context("spawn").Queue(), torch.nn.Linear(1, 1), set()
    torch.nn.init.zeros_(net.bias)
    for trial in range(2):
        mp.spawn(work, (results, net), nprocs=3)
        for result in (results.get() for _ in range(3)):
            print("rank", result.rank, "found", *result.found)
            draws.add(result.draw)
    print("the program has", batch, os.getenv("LEFT"), len(draws), net.bias.item())
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    for _ in range(12):  # it may go on by itself
        optimizer.step()
"""


def test_each_spawn_gets_fresh_workers_and_no_secret_leaves_the_first_host(run):
    files = {".env": "REGION=made-up\nWANDB_API_KEY=0a1b2c3d4e5f\nEPOCHS=3\n"}
    first, joiner = run(SWEEP, "--processes", 2, "--one-machine", files=files)
    first.ends_with(0, "the program has 12 None 2 2.0")
    joiner.ends_with(0)
    private = ["made-up 0a1b2c3d4e5f"] * 2 + ["None None"]
    expected = [
        f"rank {rank} found 4 1 torch.float32 None {private[rank]} 3 by the program"
        for rank in range(3)
    ]
    assert sorted(re.findall(r"rank \d found.*", first.output)) == sorted(expected * 2)
    assert first.output.count("hidden file: REGION, WANDB_API_KEY. ") == 1
    assert "starts again" not in first.output


BY_HAND = """
trials = []

class Worker(multiprocessing.Process):
    def run(self):
        rank = self.settings["rank"]
        dist.init_process_group("gloo", "tcp://localhost:1", rank=rank, world_size=2)
        trials.append(train(rank, 2))
        from thinwire.loop.interface import open_hooks
        assert not open_hooks, "it fails under a method"
        print("rank", rank, "has", trials)

if __name__ == "__main__":
    multiprocessing.set_start_method("spawn", force=True)
    settings = {}
    for trial in range(2):
        workers = [Worker(), Worker()]
        for settings["rank"], worker in enumerate(workers):
            worker.settings = settings
            worker.start()
        for worker in workers:
            worker.join()
"""


def test_processes_by_hand_are_fresh_and_may_start_again_without_a_method(run):
    for rank, host in enumerate(run(BY_HAND, "--parts", "equal", method=None)):
        host.ends_with(0)
        assert re.findall(r"rank \d has .*", host.output) == [f"rank {rank} has [{TOTAL}]"] * 2
        assert host.output.count("it fails under a method, at train.py:") == 1


LIGHTNING = """
import lightning as L

class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def training_step(self, x):
        return (self.weight * x).sum()

    def test_step(self, x):
        self.log("mean", x.mean(), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)

class Count(L.Callback):
    fits = 0

    def on_train_end(self, trainer, _):
        self.fits += 1
        print(f"rank {trainer.global_rank} has ended fit {self.fits}")

if __name__ == "__main__":
    count, loader = Count(), DataLoader(torch.arange(12.0)[:, None])
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    for strategy in ("ddp_spawn", L.pytorch.strategies.DDPStrategy(start_method="spawn")):
        trainer = L.Trainer(strategy=strategy, devices=2, max_epochs=1, callbacks=count, **quiet)
        trainer.fit(model := Model(), loader)
        print("the total is", round(-2 * model.weight.item()))
    print("the test gives", trainer.test(model, loader, verbose=False))
"""


@pytest.mark.usefixtures("frameworks")
def test_lightnings_spawned_ranks_are_fresh_too(run):
    first, joiner = run(LIGHTNING)
    first.ends_with(0, "the test gives [{'mean': 5.5}]")
    joiner.ends_with(0)
    for rank, host in enumerate((first, joiner)):
        assert (
            re.findall(r"rank \d has ended.*", host.output) == [f"rank {rank} has ended fit 1"] * 2
        )
    assert [x.output.count(f"the total is {TOTAL}") for x in (first, joiner)] == [2, 0]
    assert first.output.count("starts again") == 1


ENDS = """
import time

def work(rank):
    dist.init_process_group("gloo", "tcp://localhost:1", rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(40):
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == 20:
            {event}

if __name__ == "__main__":
    mp.spawn(work, nprocs=2)
    print("the first trial has ended")
    mp.spawn(work, nprocs=2)
"""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["Ctrl-C", "SIGTERM"])
def test_a_stopped_worker_has_the_time_to_rescue_its_weights(run, number):
    first, _ = run(ENDS.format(event="print('asleep'); time.sleep(100)"), "--one-machine")
    first.wait_for("(?m)^asleep")
    first.process.send_signal(number)
    first.ends_with(130, "are saved in")
    assert len(list(first.folder.glob("rescued-*.pt"))) == 1
    assert "the first trial has ended" not in first.output


@pytest.mark.parametrize(
    ("event", "text"),
    [
        ("assert rank, 'made up'", "failed: AssertionError: made up"),
        ("rank or os.kill(os.getpid(), 9)", "was killed by SIGKILL"),
    ],
    ids=["error", "crash"],
)
def test_a_workers_failure_is_its_ranks(run, event, text):
    first, _ = run(ENDS.format(event=event), "--one-machine")
    first.ends_with(1, text)
    assert "the first trial has ended" not in first.output


def test_workers_go_on_without_a_joiner_and_later_ones_do_not_wait_for_it(run):
    script = ENDS.format(event="rank and os._exit(7)")
    first, _ = run(script, "--one-machine", "--parts", "equal", method="continuous")
    first.ends_with(1, "the program starts further workers, but a joiner is lost")
    assert "the first trial has ended" in first.output


POOL = """
import concurrent.futures

def work(rank, size=2):
    dist.init_process_group("gloo", {meeting}, rank=rank, world_size=size)

if __name__ == "__main__":
    context = mp.get_context("{method}")
    with context.Pool(1) as pool:
        print("a group of its own has worked:", pool.apply(work, (0, 1)))
    {ranks}
"""


@pytest.mark.parametrize(
    ("method", "meeting", "ranks"),
    [
        ("spawn", "store=dist.HashStore()", "context.Pool(2).map(work, range(2), 1)"),
        (
            "fork",
            "f'file://{tempfile.mkdtemp()}/store'",
            "concurrent.futures.ProcessPoolExecutor(2, context).submit(work, 0); os.wait()",
        ),
    ],
    ids=["Pool", "executor whose results are not read"],
)
def test_a_group_in_a_pool_is_refused_with_its_cause(run, method, meeting, ranks):
    first, joiner = run(POOL.format(method=method, meeting=meeting, ranks=ranks))
    for host in (first, joiner):
        host.wait_for("(?m)^error: .*opens a process group in a pool")
        assert "starts again" not in host.output
    assert "a group of its own has worked" in first.output + joiner.output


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


@pytest.mark.parametrize(
    "training",
    [
        "dist.init_process_group('gloo', rank=local, world_size=2); assert train(local, 2) == 66",
        "import thinwire as tw; net = torch.nn.Linear(1, 1); "
        "tw.distribute(net, torch.optim.SGD(net.parameters(), 1.0)); tw.finish()",
    ],
    ids=["group", "line of thinwire"],
)
def test_the_flag_gives_the_view_to_a_program_without_workers(run, training):
    script = f"local = int(os.environ['LOCAL_RANK'])\n{training}\nprint('local rank', local)"
    for rank, host in enumerate(run(script, "--one-machine")):
        host.ends_with(0, f"local rank {rank}")
        assert "starts again" not in host.output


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
