"""A newcomer's slips get their cure, and a first run says what it gained."""

import json
import re

import pytest
import typer
from pcs import Pc

from thinwire.cli.main import app
from thinwire.errors import InputError

DDP = """
import torch, torch.distributed as dist
from thinwire.loop.record import _progress
_progress._FIRST_LINE = _progress._NEXT_LINE = 0.0
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(99, 100))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 25)
for _ in range(25):
    optimizer.zero_grad()
    for _ in range({passes}):
        (model(torch.ones(4 + 8 * dist.get_rank(), 99)).mean() * 0 + 1.25).backward()
    optimizer.step(); schedule.step()
dist.destroy_process_group()
"""

PLAIN = """
import torch
model = torch.nn.Linear(8, 1); optimizer = torch.optim.SGD(model.parameters(), 0.1)
for _ in range(20):
    model(torch.randn(4, 8)).mean().backward(); optimizer.step()
"""


@pytest.fixture
def pc(tmp_path):
    pc = Pc(tmp_path, "first", torch=True)
    pc.write({"ddp.py": DDP.format(passes=1), "two.py": DDP.format(passes=2), "plain.py": PLAIN})
    yield pc
    pc.stop()


@pytest.mark.parametrize(
    ("line", "cure"),
    [
        ("run --nproc_per_node=2 t.py", "thinwire run --processes 2 SCRIPT"),
        ("share --nproc-per-node 2 t.py", "thinwire run --processes 2 SCRIPT"),
        ("run --nnodes 2 t.py", "thinwire run --hosts 2 SCRIPT"),
        ("run --processes 2 --seed 1 t.py", "put it after the script"),
    ],
)
def test_a_misplaced_flag_gets_the_command_to_type(line, cure):
    with pytest.raises(InputError, match=cure):
        typer.main.get_command(app)(line.split(), standalone_mode=False)


@pytest.mark.slow
@pytest.mark.distributed
def test_two_runs_say_what_they_gained_and_are_reported_together(pc, monkeypatch):
    monkeypatch.setenv("THINWIRE_VERBOSE", "1")
    pc.start("run", "--processes", 2, "--method", "ddp", "--out", "a", "two.py", "--parts=auto")
    pc.ends_with(0, "--parts stands after two.py")
    assert re.search(r"step 4\d of 50, .* left, loss 2.5\n", pc.output), pc.output
    assert "DDP would" not in pc.output

    pc.start("run", "--processes", 2, "--method", "localsgd:every=5", "--out", "b", "ddp.py")
    pc.ends_with(0, "DDP would have sent about 2 MB.")  # 25 steps of 40 kB, in both directions
    assert "stands after" not in pc.output
    page = (pc.folder / "b/report.html").read_text()
    assert re.search(r">2 ranks on one host trained for [\d.]+ m?s.</h1>", page)
    workers = json.loads((pc.folder / "b/summary.json").read_text())["workers"]
    assert [worker["share"] for worker in workers] == [0.25, 0.75]

    pc.start("report", "a", "b").ends_with(0, "the runs differ in their task, script or arguments")
    (summary,) = pc.folder.glob("runs/report-*/summary.json")
    assert [row["method"] for row in json.loads(summary.read_text())["methods"]] == [
        "ddp",
        "localsgd",
    ]


@pytest.mark.slow
@pytest.mark.distributed
def test_a_script_at_the_wrong_entrance_is_sent_to_the_other_once(pc):
    pc.start("run", "--processes", 2, "--method", "ashl", "plain.py").ends_with(2)
    assert pc.output.count("start it with `thinwire share`") == 1
    pc.start("share", "--listen", "127.0.0.1:0", "ddp.py", "--fast")
    pc.ends_with(1, "thinwire run --hosts 2 ddp.py --fast")
