"""No method plans a script's run by its first steps. The scripts run in virtual time."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys

import class_defaults
import pytest

from thinwire.cluster import Cluster, Node, cluster_to_toml

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

SCRIPT = """
import json, warnings
import torch
import thinwire as tw
from class_defaults import pinned
from thinwire.loop.core._running import running
from thinwire.methods.changes import Changes
from thinwire.run.settings import MethodSpec
from thinwire.wire.base import Work

warnings.simplefilter("ignore")
commits, change = [], Changes.change
Changes.change = lambda self: commits.append(self._w.begun) or change(self)


def train(spec, num_steps, slow_steps=0, ranks=(0, 1), evaluates_after=()):
    torch.manual_seed(0)
    width = 2 if "wfbp" in spec else 32  # merging pays for small tensors and short steps
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width, bias=False) for _ in range(3)))
    optimizer, method = torch.optim.SGD(model.parameters(), 0.01), MethodSpec.parse(spec)
    commits[:] = [0]
    settings = pinned(method.name, method.settings)
    with tw.distribute(model, optimizer, method=method.name, progress=False, **settings):
        loop = running[0]
        for step in range(num_steps):
            # A batch's virtual time grows with its samples, in each layer of both passes.
            is_slow = step < slow_steps and tw.rank() in ranks
            model(torch.ones(100 if is_slow else 1, width)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if step + 1 in evaluates_after and tw.rank() == 0:
                loop.comm.spend(Work(elapsed=100.0))
            if not loop.method.traits.synchronous and step % 8 == 7:
                loop.control.share(step, "barrier")  # or one rank would end before the other starts
        state = vars(loop.worker.state)
        plan = [n for key in ("found", "messages") if key in state for n in state[key][1].tolist()]
        rate = float(state["rates"][0, 1]) if "rates" in state else 0
        cycles = [b - a for a, b in zip(commits, commits[1:])]
        return dict(plan=plan, rate=rate, method=repr(loop.method), cycles=cycles)


runs = {name: train(**case) for name, case in json.load(open("cases.json")).items()}
json.dump(runs, open(f"runs-{tw.rank()}.json", "w"))
"""

STARTS = {
    "a warm-up": {"slow_steps": 1},
    "a compilation": {"slow_steps": 6},
    "one rank's compilation": {"slow_steps": 6, "ranks": [1]},
    "early evaluations": {"evaluates_after": [1, 2, 3, 5, 9]},
}
SERVED = {"adsp": 64, "ashl": 64}
PLANNED = {
    "lags:adaptive=true": 41,
    "lags:adaptive=true:select=updates": 40,
    "mg-wfbp:at_once=1": 53,
}
SAPS, AUTO = "saps:measure=8", "auto:steps=2000"
STEPS = {**SERVED, **PLANNED, SAPS: 9, AUTO: 48}


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """Both ranks' results by method and start. A step takes about 1 s, and an exchange 4 s."""
    folder = tmp_path_factory.mktemp("slow_start")
    alike = {"flops": 18e3, "memory_rate": 1e12, "egress": 3e3, "ingress": 3e3}
    nodes = tuple(Node(name=name, **alike) for name in "ab")
    cluster = Cluster(name="two", nodes=nodes, default_latency=0.01)
    cases = {
        f"{spec} {start}": {"spec": spec, "num_steps": num_steps, **case}
        for spec, num_steps in STEPS.items()
        for start, case in {"steady": {}, **STARTS}.items()
    }
    files = {"two.toml": cluster_to_toml(cluster), "cases.json": json.dumps(cases), "t.py": SCRIPT}
    for name, text in files.items():
        (folder / name).write_text(text, encoding="utf-8")
    shutil.copy(class_defaults.__file__, folder)
    command = [sys.executable, "-m", "thinwire", "simulate", "two.toml", "t.py"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr
    ranks = [json.loads((folder / f"runs-{rank}.json").read_text("utf-8")) for rank in (0, 1)]
    return lambda spec, start: [rank[f"{spec} {start}"] for rank in ranks]


@pytest.mark.parametrize("start", STARTS)
class TestAfterASlowStart:
    @pytest.mark.parametrize("spec", SERVED)
    def test_no_worker_trains_apart_for_long(self, runs, spec, start):
        for run in runs(spec, start):
            unsent = STEPS[spec] - sum(run["cycles"])
            assert max(unsent, *run["cycles"]) <= 24  # ASHL plans 17 for a steady rank 0

    @pytest.mark.parametrize("spec", PLANNED)
    def test_the_messages_are_those_of_a_steady_run(self, runs, spec, start):
        assert len(runs(spec, start)[0]["plan"]) == 3
        # Each tensor's entries or message. LAGS's fit of the link depends on which rank came first.
        assert runs(spec, start)[0]["plan"] == pytest.approx(runs(spec, "steady")[0]["plan"], 0.15)

    def test_saps_measures_the_same_link(self, runs, start):
        assert runs(SAPS, start)[0]["rate"] == pytest.approx(runs(SAPS, "steady")[0]["rate"], 0.05)

    def test_auto_ends_with_the_same_method(self, runs, start):
        assert runs(AUTO, start)[0]["method"] == runs(AUTO, "steady")[0]["method"]
