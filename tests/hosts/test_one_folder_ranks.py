"""Real ranks on hosts without a common disk see one folder."""

import os
from pathlib import Path

import drawn_files
import pytest
import torch
import torch.distributed.checkpoint as dcp

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

START = """
import glob, os, random, shutil, sys, tempfile, time, torch, torch.distributed as dist
from pathlib import Path
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
net = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(4)))

def train():
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model(torch.ones(1, 4)).sum().backward()
    optimizer.step()
"""

DRAWS = f"""{START}
import drawn_files
for seed in range(seeds := int(sys.argv[1])):
    if seed == seeds // 4:
        train()
    rng = random.Random(seed)
    top = Path(f"seed{{seed}}")
    with tempfile.TemporaryDirectory() as name:  # each rank's own model of one disk
        if rank == seed % 3:
            top.mkdir()
        for _ in range(6):
            dist.barrier()
            for writer, step in drawn_files.draw_changes(rng, Path(name)):
                step(Path(name))
                if writer == rank:
                    step(top)
            dist.all_reduce(torch.ones(1))
            for reader, look in drawn_files.draw_looks(rng, Path(name)):
                assert reader != rank or look(top) == look(Path(name)), (seed, look)
        if rank == 0 and seed == seeds - 1:
            shutil.copytree(name, sys.argv[2], symlinks=True)
"""


def test_drawn_changes_look_on_three_hosts_as_on_one_disk(pc):
    """FOLDER_SEEDS=200 draws more."""
    seeds = int(os.environ.get("FOLDER_SEEDS", 4))
    a, b, c = (pc(name, torch=True) for name in "abc")
    a.write({"t.py": DRAWS, "drawn_files.py": Path(drawn_files.__file__).read_text()})
    invitation = a.host("--method", "ssgd", "t.py", seeds, "../disk", hosts=3)
    for machine in (b.join(invitation), c.join(invitation), a):
        machine.ends_with(0)
    last = drawn_files.everything(a.folder / f"seed{seeds - 1}")
    assert last == drawn_files.everything(a.folder / "../disk")


WORKERS = f"""
from pathlib import Path
from os import stat  # a fork server does this before its workers begin

class Labels:
    def __len__(self):
        return 2

    def __getitem__(self, index):
        assert hasattr(stat, "__wrapped__")
        assert "token" not in str(__import__("sys").orig_argv)
        return int(Path(f"labels/{{index}}.txt").read_text())

if __name__ == "__main__":
    exec({START!r})
    train()
    __import__("multiprocessing").process.ORIGINAL_DIR = os.getcwd()  # not the warm server's
    options = dict(batch_size=2, num_workers=1, persistent_workers=True)
    loaders = [torch.utils.data.DataLoader(Labels(), multiprocessing_context=kind, **options)
               for kind in ("fork", "spawn", "forkserver")[: 1 + 2 * rank]]
    for epoch in range(6):  # each worker reads again after a rewrite
        print("epoch", epoch, "has", *loaders[epoch % len(loaders)])
        dist.barrier()
        for index in range(2 * (rank == 0)):
            Path(f"labels/{{index}}.txt").write_text(str(epoch + 1))
        dist.barrier()
    # Rank 0 gathers results after the joiner's script has ended.
    Path(f"score{{rank}}.txt").write_text(str(rank + 1))
    dist.barrier()
    dist.destroy_process_group()
    if rank == 0:
        while not os.path.exists("../late"):
            time.sleep(0.05)
        print("total", sum(int(Path(name).read_text()) for name in glob.glob("score*")))
    print("the end")
"""


def test_workers_read_rewritten_labels_and_a_late_reader_this_runs_part_also_without_tls(pc):
    a, b = pc("a", torch=True), pc("b", torch=True)
    a.write({"t.py": WORKERS, "labels/0.txt": "0", "labels/1.txt": "0", "score1.txt": "500"})
    b.join(a.host("--no-tls", "--method", "ssgd", "--send", "labels", "t.py")).wait_for("the end")
    a.write({"../late": ""})
    a.ends_with(0, "total 3\n")
    for epoch in range(6):
        assert f"epoch {epoch} has tensor([{epoch}, {epoch}])" in b.output


NATIVE = f"""{START}
import numpy, pandas
with torch.profiler.profile() as profile:
    train()
profile.export_chrome_trace(f"trace{{rank}}.json")
os.makedirs("parts", exist_ok=True)
pandas.DataFrame(dict(row=range(rank, 100, 2))).to_parquet(f"parts/{{rank}}.parquet")
if rank == 0:
    numpy.save("rows.npy", numpy.zeros(2))
dist.barrier()
print("read", len(pandas.read_parquet("parts")), "rows")
rows = numpy.load("rows.npy", mmap_mode="r+")
dist.barrier()
rows[rank] = "torn" in sys.argv
del rows
dist.barrier()
"""


@pytest.mark.parametrize("is_torn", [False, True])
def test_native_files_arrive_and_a_result_that_cant_fails_the_run_on_both_hosts(pc, is_torn):
    pytest.importorskip("pyarrow")
    a, b = pc("a", torch=True), pc("b", torch=True)
    a.write({"t.py": NATIVE})
    b.join(a.host("--method", "ssgd", "t.py", *["torn"] * is_torn))
    for machine in (a, b):
        machine.ends_with(int(is_torn), "read 100 rows")
        assert ("rows.npy was written on" in machine.output) == is_torn
    assert (a.folder / "trace1.json").stat().st_size
    assert ("You may delete" in b.output) != is_torn
    assert ("only this machine has its version of rows.npy" in b.output) == is_torn


SHARDS = f"""{START}
import torch.distributed.checkpoint as dcp
state = net.state_dict()
if os.path.exists("out/newest"):
    dcp.load(state, checkpoint_id=Path("out", Path("out/newest").read_text()))
print("begins with", sum(x.sum() for x in state.values()).item())
train()
dcp.save(state, checkpoint_id="out/state")
print("ends with", sum(x.sum() for x in state.values()).item())
if rank == 0:
    Path("out/newest").write_text("state")
"""


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_a_sharded_checkpoint_is_whole_on_the_first_host_and_resumes_with_a_new_joiner(pc):
    a, b, c = (pc(name, torch=True) for name in "abc")
    a.write({"t.py": SHARDS})
    b.join(a.host("--method", "ssgd", "t.py"))
    a.ends_with(0)
    total = a.wait_for(r"ends with (\S+)")[1]
    state = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(4))).state_dict()
    dcp.load(state, checkpoint_id=a.folder / "out/state")
    assert sum(x.sum() for x in state.values()).item() == pytest.approx(float(total))
    c.join(a.host("--method", "ssgd", "t.py"))
    for machine in (a, c):
        machine.ends_with(0, f"begins with {total}\n")
