"""`auto` beside fixed settings on the virtual cluster, whose link and hosts change their speeds.

`pytest -s` prints the times.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys

import pytest

from thinwire.cluster import Cluster, Node, cluster_to_toml
from thinwire.cluster.trace import Trace

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

NUMEL, EXCHANGE, PERIOD = 256 * 257, 20.0, 20_000.0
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
_chooser.Chooser._say = lambda self, text: said.append(text)


def train(spec="auto", *, steps=160, stop=None, step=1.0, slower_after=None, at=0.0, shown=0,
          lr=1e-5, rounds=False, folder=None, aims=None):
    torch.manual_seed(0)
    model, method = torch.nn.Linear(256, 256), MethodSpec.parse(spec)
    optimizer = torch.optim.AdamW(model.parameters(), lr, fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda done: 1 - done / steps)
    said.clear()
    with tw.distribute(model, optimizer, method=method.name, progress=False, **method.settings):
        comm = running[0].comm
        began = (comm.now() // {PERIOD} + 2) * {PERIOD} + at
        comm.spend(Work(elapsed=began - comm.now()))
        first = tw.load(folder, schedule=schedule).steps if folder else 0
        plain = range(first, stop or steps)
        for done in itertools.chain.from_iterable(tw.rounds(steps)) if rounds else plain:
            seed = torch.Generator().manual_seed(2 * done + tw.rank())
            x = torch.randn(256 if aims else 1, 256, generator=seed)
            (model(x) - (aims[tw.rank()] * x @ TEACHER if aims else 0)).square().mean().backward()
            slow = tw.rank() and slower_after is not None and done >= slower_after
            comm.spend(Work(elapsed=step * (3 if slow else 1)))
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
            if shown and (done + 1) % shown == 0:
                tw.evaluate(model, [torch.ones(1, 256)] * 2, lambda x: model(x).mean(1))
        if stop:
            tw.save(folder, schedule=schedule)
        last = repr(running[0].method)
        tw.finish()
        ended = comm.now()
    return dict(time=ended - began, method=last, said=list(said), weights=digest(model.weight))


found = {{name: train(**case) for name, case in json.load(open("cases.json")).items()}}
json.dump(found, open(f"found-{{tw.rank()}}.json", "w"))
"""


def local(every):
    return f"localsgd:every={every}:lr_scale=1.4:up=int8:down=int8"


def streaming(every):
    return f"streaming:every={every}:delay={every // 8}:merge=keep:outer_lr=1:outer_momentum=0"


FALLS = {"at": PERIOD / 2 - 60, "steps": 192}
UNEQUAL = {"rounds": True, "step": 4.0, "steps": 128}
RACES = {
    **{
        f"a step of {step} s": (
            {"step": step, "shown": 32, "steps": 96},
            [local(32), streaming(32)],
        )
        for step in (0.5, 1.0, 2.0)
    },
    "the link falls": (FALLS, [streaming(64)]),
    "a host slows": (
        {**UNEQUAL, "slower_after": 33},
        [streaming(32) + ":pace=speed"],
    ),
}
"""A training, and the settings that are fastest in it among those that the rule may take."""

DRIFTS = {"lr": 1e-3, "steps": 128, "aims": [1, -1]}
"""The ranks' data ask for opposite weights."""

CASES = {
    **{
        f"{name}: {spec}": {"spec": spec, **case}
        for name, (case, fixed) in RACES.items()
        for spec in ("auto", *fixed)
    },
    "stopped": {**FALLS, "stop": 45, "folder": "saved"},
    "resumed": {**FALLS, "at": PERIOD / 2 - 12, "folder": "saved"},
    "exact at first": {"step": 300.0, "steps": 48, "at": PERIOD / 2 - 3000},
    "streams, and a host slows": {
        **UNEQUAL,
        "step": 0.7,
        "slower_after": 8,
        "at": PERIOD / 2 - 55,
        "steps": 144,
    },
    "evaluates often": {"steps": 93, "shown": 31, "step": 2.0},
    "recovers": {"step": 0.2, "steps": 400, "at": PERIOD - 40, "lr": 1.5e-3, "aims": [1, 1]},
    "alike": {**DRIFTS, "aims": [1, 1]},
    "alike in rounds": {**DRIFTS, "aims": [1, 1], "step": 8.0, "rounds": True, "slower_after": 0},
    "opposed": DRIFTS,
    "opposed in rounds": {**DRIFTS, "step": 8.0, "rounds": True, "slower_after": 0},
    "opposed, stopped": {**DRIFTS, "stop": 45, "folder": "drifted"},
    "opposed, resumed": {**DRIFTS, "folder": "drifted"},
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
        assert [run[k] for k in ("method", "said", "weights")] == [
            other[k] for k in ("method", "said", "weights")
        ], name
        run["time"] = max(run["time"], other["time"])
    return first


@pytest.mark.parametrize("name", RACES)
def test_auto_is_about_as_fast_as_the_best_fixed_setting(found, name):
    best = min(found[f"{name}: {spec}"]["time"] for spec in RACES[name][1])
    print(f"{name}: {found[f'{name}: auto']['time']:.0f} s against {best:.0f} s")
    assert found[f"{name}: auto"]["time"] <= 1.15 * best


def changes(run):
    return [line for line in run["said"] if "so auto changes to" in line]


def every(line):
    return int(re.findall(r"every=(\d+)", line)[0])


def test_a_slower_link_gets_longer_rounds_and_that_is_said_once(found):
    chosen, changed = found["the link falls: auto"]["said"]
    assert "the link has become slower" in changed
    assert "a full exchange 80 s" in changed
    assert (every(chosen), every(changed)) == (8, 16)
    assert ("delay=1" in chosen, "delay=3" in changed) == (True, True)


def test_a_faster_link_gets_shorter_rounds(found):
    chosen, changed = found["recovers"]["said"]
    assert "the link has become faster" in changed
    assert every(changed) < every(chosen)


def test_a_host_that_slows_gets_fewer_steps(found):
    assert "pace" not in found["a host slows: auto"]["said"][0]
    assert "pace='speed'" in found["a host slows: auto"]["method"]


def test_exact_steps_become_local_when_the_link_falls(found):
    chosen, changed = found["exact at first"]["said"]
    assert 'method="ssgd"' in chosen
    assert "a step takes 5 min 0 s" in chosen  # without the waits of a script's later trainings
    assert "the link has become slower" in changed
    assert not found["exact at first"]["method"].startswith("SSGD")


def test_rounds_come_to_end_where_a_plain_loop_evaluates(found):
    run = found["evaluates often"]
    assert every(run["said"][0]) == 32
    assert "evaluations" in changes(run)[0]
    assert every(run["method"]) == 31


def test_a_resumed_run_changes_at_the_same_step_and_ends_with_the_same_bits(found):
    whole, resumed = found["the link falls: auto"], found["resumed"]
    assert changes(resumed) == changes(whole)
    assert resumed["weights"] == whole["weights"]


def test_streaming_changes_to_steps_by_speed_and_then_follows_the_link(found):
    chosen, paced, longer = found["streams, and a host slows"]["said"]
    assert 'method="streaming"' in chosen
    assert ["pace=" in line for line in (chosen, paced, longer)] == [False, True, True]
    assert "the link has become slower" in longer


@pytest.mark.parametrize("name", ["alike", "alike in rounds"])
def test_ranks_that_learn_the_same_keep_their_rounds(found, name):
    assert len(found[name]["said"]) == 1


@pytest.mark.parametrize(
    ("name", "first"), [("opposed", 'method="streaming"'), ("opposed in rounds", 'pace="speed"')]
)
def test_ranks_with_unlike_data_get_shorter_rounds_and_are_told(found, name, first):
    chosen, changed, advice, *_ = found[name]["said"]
    assert first in chosen
    assert "drift apart by" in changed
    assert "Expect a final loss" not in changed
    assert every(found[name]["method"]) <= every(changed) < every(chosen)
    assert "their data differ" in advice


def test_a_resumed_run_remembers_the_drift(found):
    whole, resumed = found["opposed"], found["opposed, resumed"]
    assert changes(resumed) == changes(whole)
    assert resumed["weights"] == whole["weights"]
