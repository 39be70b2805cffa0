"""`auto` on the virtual cluster, whose link and hosts change their speeds."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from thinwire.cluster import Cluster, Node, cluster_to_toml
from thinwire.cluster.trace import Trace

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

NUMEL, EXCHANGE, PERIOD = 256 * 257, 20.0, 80_000.0
"""A full exchange takes so many seconds, and four times as long in the second half of a period."""

SCRIPT = f"""
import itertools, json, os
import torch
import thinwire as tw
from thinwire._base.flat import digest
from thinwire.loop.auto import _chooser
from thinwire.loop.core._running import running
from thinwire.run.settings import MethodSpec
from thinwire.wire.base import Work

said, TEACHER = [], torch.randn(256, 256, generator=torch.Generator().manual_seed(1)) / 16
_chooser.Chooser._say = lambda self, text, *_: said.append(text)


def train(spec="auto", *, steps=160, step=1.0, slower_after=None, at=0.0, shown=0,
          lr=1e-5, rounds=False, aims=None, sgd=False, own_data=""):
    os.environ["THINWIRE_OWN_DATA"] = own_data if tw.rank() else ""
    torch.manual_seed(0)
    model, method = torch.nn.Linear(256, 256), MethodSpec.parse(spec)
    optimizer = (torch.optim.SGD if sgd else torch.optim.AdamW)(model.parameters(), lr, fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda done: 1 - done / steps)
    said.clear()
    with tw.distribute(model, optimizer, method=method.name, progress=False, **method.settings):
        comm = running[0].comm
        began = (comm.now() // {PERIOD} + 2) * {PERIOD} + at
        comm.spend(Work(elapsed=began - comm.now()))
        streams = set()
        for done in itertools.chain.from_iterable(tw.rounds(steps)) if rounds else range(steps):
            seed = torch.Generator().manual_seed(2 * done + tw.rank())
            x = torch.randn(256 if aims else 1, 256, generator=seed)
            (model(x) - (aims[tw.rank()] * x @ TEACHER if aims else 0)).square().mean().backward()
            slow = tw.rank() and slower_after is not None and done >= slower_after
            comm.spend(Work(elapsed=step * (3 if slow else 1)))
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
            streams.add(running[0].worker.under_way.get("stream"))
            if shown and (done + 1) % shown == 0:
                tw.evaluate(model, [torch.ones(1, 256)] * 2, lambda x: model(x).mean(1))
        last = repr(running[0].method)
        tw.finish()
        ended = comm.now()
    found = dict(time=ended - began, method=last, said=list(said), weights=digest(model.weight))
    return found | dict(starts=len(streams - {{None}}))


found = {{name: train(**case) for name, case in json.load(open("cases.json")).items()}}
json.dump(found, open(f"found-{{tw.rank()}}.json", "w"))
"""


FALLS = {"at": PERIOD / 2 - 60, "steps": 192}
IN_ROUNDS = {"rounds": True, "step": 4.0, "steps": 128}
DRIFTS = {"lr": 1e-3, "steps": 128}

CASES = {
    "steady": {"steps": 192, "shown": 31},
    "the link falls": FALLS,
    "the link falls far": {**FALLS, "step": 0.2, "at": PERIOD / 2 - 20, "steps": 400},
    "a host slows": {**IN_ROUNDS, "steps": 256, "slower_after": 33},
    "exact at first": {"step": 300.0, "steps": 96, "at": PERIOD / 2 - 3000},
    "alike": {**DRIFTS, "aims": [1, 1]},
    "alike in rounds": {**DRIFTS, **IN_ROUNDS, "aims": [1, 1], "slower_after": 0, "steps": 300},
    "opposed": {**DRIFTS, "aims": [1, -1]},
    "opposed on purpose": {**DRIFTS, "aims": [1, -1], "own_data": "1"},
    "opposed by name": {**DRIFTS, "aims": [1, -1], "spec": "continuous"},
    "opposed under SGD": {**DRIFTS, "aims": [1, -1], "sgd": True},
    "opposed in rounds": {**DRIFTS, **IN_ROUNDS, "aims": [1, -1], "slower_after": 0, "steps": 300},
}


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    folder, rate = tmp_path_factory.mktemp("follows"), 4 * NUMEL / EXCHANGE
    scale = Trace(times=(0.0, PERIOD / 2), values=(1.0, 0.25), period=PERIOD)
    alike = {"flops": 1e12, "memory_rate": 1e12, "egress": rate, "ingress": rate}
    nodes = tuple(Node(name=name, egress_scale=scale, **alike) for name in "ab")
    cluster = Cluster(name="two", nodes=nodes, default_latency=0.025)
    files = {"two.toml": cluster_to_toml(cluster), "cases.json": json.dumps(CASES), "t.py": SCRIPT}
    for name, text in files.items():
        (folder / name).write_text(text, encoding="utf-8")
    command = [sys.executable, "-m", "thinwire", "simulate", "two.toml", "t.py"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr
    first, second = (json.loads((folder / f"found-{rank}.json").read_text()) for rank in (0, 1))
    for name, run in first.items():
        other = second[name]
        assert (run["method"], run["weights"]) == (other["method"], other["weights"]), name
        run["time"] = max(run["time"], other["time"])
    return first


def test_a_slow_link_costs_little_time_also_with_evaluations(found):
    (chosen,) = found["steady"]["said"]
    assert 'method="continuous"' in chosen
    # An exact mean at each of the six evaluations would take 120 s.
    assert found["steady"]["time"] < 192 + 60


def test_a_link_that_falls_to_a_quarter_costs_no_time(found):
    assert len(found["the link falls"]["said"]) == 1
    assert found["the link falls"]["time"] < 192 + 40


def test_a_link_that_falls_far_gets_thinner_rounds(found):
    assert len(found["the link falls far"]["said"]) == 1
    # The first step includes the wait for the case's hour, so it is exact, and takes 32 s. Later, a
    # dense round takes 10 s and 32 steps only 6.4 s, so dense rounds would add a minute.
    assert found["the link falls far"]["time"] < 32 + 400 * 0.2 + 12


def test_a_host_that_slows_gets_fewer_steps(found):
    chosen, changed = found["a host slows"]["said"]
    assert "pace" not in chosen
    assert "faster ranks take more steps" in changed
    assert "pace='speed'" in found["a host slows"]["method"]
    assert found["a host slows"]["starts"] == 1
    assert found["a host slows"]["time"] < 0.75 * (33 * 4 + 223 * 12)


def test_exact_steps_become_local_when_the_link_falls(found):
    chosen, changed = found["exact at first"]["said"]
    assert 'method="ssgd"' in chosen
    assert "a step takes 5 min 0 s" in chosen  # without the waits of a script's later trainings
    assert "the link has become slower" in changed
    assert found["exact at first"]["method"].startswith("Continuous")


def test_ranks_whose_data_differ_go_back_to_one_model(found):
    _, changed = found["opposed"]["said"]
    assert "the ranks' data differ" in changed
    assert "THINWIRE_OWN_DATA=1" in changed
    assert found["opposed"]["method"].startswith("SSGD")


@pytest.mark.parametrize(
    "case",
    ["alike", "alike in rounds", "opposed on purpose", "opposed by name", "opposed under SGD"],
)
def test_local_steps_stay_if_the_data_are_alike_or_may_differ(found, case):
    assert not any("data" in line for line in found[case]["said"])
    assert found[case]["method"].startswith("Continuous")


def test_steps_by_speed_cant_go_back_and_say_so(found):
    _, warning = found["opposed in rounds"]["said"]
    assert "the ranks' data differ" in warning
