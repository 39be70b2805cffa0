"""Scenarios from TOML: what they mean, and how mistakes are refused."""

from __future__ import annotations

import numpy as np
import pytest

from thinwire.cluster import cluster_from_toml
from thinwire.errors import InputError
from thinwire.planner.placement import carry_out, evaluate, load_scenario
from thinwire.planner.placement.scenario import SCENARIOS, scenario_from_toml

EXAMPLE = """\
schema = 1
name = "mine"
latency = "2 ms"

[defaults]
memory_rate = "8 GB/s"

[[nodes]]
name = "camera"
count = 3
link = "32 Mbit/s"
flops = "6 GFLOP/s"
power_idle = "2 W"
power_busy = "6 W"
power_network = "1.5 W"

[[nodes]]
name = "gateway"
link = "40 Mbit/s"
flops = "180 GFLOP/s"

[[nodes]]
name = "gpu"
link = "1 Gbit/s"
flops = "12 TFLOP/s"

[[links]]
from = "gateway"
to = "gpu"
rate = "24 Mbit/s"
latency = "20 ms"

[placement]
edges = ["gateway"]
cloud = "gpu"
delay_price = "1 W"
changes = { load = 0.5, signal = 0.2 }

[[placement.tasks]]
name = "find people"
on = ["camera"]
input = "120 kB"
operations = "1.6G"
"""
TASK = EXAMPLE[EXAMPLE.index("[[placement.tasks]]") :]


@pytest.mark.parametrize("name", SCENARIOS)
def test_shipped_scenarios_load(name):
    scenario = load_scenario(name)
    assert scenario.name == name
    assert scenario.description == SCENARIOS[name]


def test_energy_and_delay_by_place_follow_from_the_nodes_and_links():
    problem = scenario_from_toml(EXAMPLE).problem
    assert problem.work_T3[0] == pytest.approx([1.6 / 6, 1.6 / 60, 1.6 / 4000])
    assert problem.energy_T3[0] == pytest.approx([4 * 1.6 / 6, 0.0, 0.0])
    upload, backhaul = 120e3 / (4e6 / 3), 120e3 / 1e6
    in_cloud = evaluate(problem, np.full(3, 2))
    assert in_cloud.delay_BN[0] == pytest.approx(upload + 0.004 + backhaul + 0.04 + 1.6 / 4000)
    assert in_cloud.energy_BN[0] == pytest.approx(1.5 * upload)


def test_one_file_is_both_cluster_and_scenario():
    scenario = scenario_from_toml(EXAMPLE)
    names = [node.name for node in cluster_from_toml(EXAMPLE).nodes]
    assert names == [*scenario.devices, "gateway", "gpu"]
    assert scenario.tasks[2] == ("camera-2", "find people")


def test_devices_spread_over_edges_and_the_virtual_cluster_agrees():
    two = EXAMPLE.replace('name = "gateway"', 'name = "gateway"\ncount = 2')
    problem = scenario_from_toml(two).problem
    assert problem.radio_N.tolist() == [0, 1, 0]
    assert problem.backhaul == pytest.approx([1.5e6, 3e6, 1.5e6])
    places = np.array([2, 2, 1])
    assert carry_out(problem, places).off(evaluate(problem, places)) < 1e-4
    shop = '[[sites]]\nname = "shop"\nuplink = "6 Mbit/s"\n'
    behind_one_line = two.replace("count = 2", 'count = 2\nsite = "shop"') + shop
    assert scenario_from_toml(behind_one_line).problem.backhaul == pytest.approx([0.25e6] * 3)


def test_changes_stay_within_what_is_said():
    scenario = scenario_from_toml(EXAMPLE.replace("32 Mbit/s", "40 Mbit/s"))
    drawn = [scenario.draw(np.random.default_rng(i)) for i in range(50)]
    loads, signals = ([getattr(p, key)[0] for p in drawn] for key in ("load_T", "signal_N"))
    assert 0.5 <= min(loads) < 0.7 < 1.3 < max(loads) <= 1.5
    assert 0.8 <= min(signals) < 0.85 < 0.95 < max(signals) <= 1


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"1 W"', '"0 W"', r"^mine:36: delay_price: '0 W' must be above 0"),
        ('delay_price = "1 W"', "", "delay_price is missing"),
        ('"120 kB"', '"120 kB/s"', r"^mine:42: input: .*it is a rate"),
        ('["gateway"]', '["gatway"]', r"^mine:34: edges: .*did you mean 'gateway'"),
        ('cloud = "gpu"', 'cloud = "camera"', r"^mine:35: cloud must name one node"),
        ('cloud = "gpu"', 'clouds = "gpu"', "unknown key 'clouds' in placement"),
        ('["camera"]', '["gpu"]', r"^mine:41: 'gpu' is an edge or the cloud"),
        ("count = 3", "count = 101", "at most 100"),
        ("load = 0.5", "load = 1.0", r"load: 1.0 must be from 0 to below 1"),
        (
            'power_idle = "2 W"\npower_busy = "6 W"\npower_network = "1.5 W"',
            "",
            r"^mine:9: 'camera-0' has tasks, so it needs power_idle",
        ),
        (TASK, "", "there are no tasks"),
        (TASK, TASK * 2, "has the task 'find people' twice"),
        (TASK, "".join(TASK.replace("people", str(i)) for i in range(8)), "7 at most"),
        (EXAMPLE[EXAMPLE.index("[placement]") :], "", r"add \[placement\]"),
    ],
    ids=lambda text: text[:20],
)
def test_a_mistake_is_named_with_its_line_and_remedy(old, new, message):
    assert old in EXAMPLE
    with pytest.raises(InputError, match=message):
        scenario_from_toml(EXAMPLE.replace(old, new, 1), "mine")


def test_a_missing_file_is_refused():
    with pytest.raises(InputError, match=r"no scenario 'camras'.*'cameras'"):
        load_scenario("camras")


def test_what_is_filled_in_or_ignored_is_named():
    text = EXAMPLE.replace('power_network = "1.5 W"', "jitter = 0.1")
    radio, servers, ignored = scenario_from_toml(text).notes
    assert radio.startswith("camera-0, camera-1, camera-2: no power_network")
    assert servers.startswith("gateway, gpu: no power_idle")
    assert ignored.endswith("ignores jitter")
    assert load_scenario("cameras").notes == ()


@pytest.mark.parametrize(
    ("rate", "radios", "note"),
    [(30, [0, 1, 0], "camera-1: served by b"), (3, [0, 0, 0], "b: no device uses this edge")],
)
def test_a_slower_edge_gets_devices_when_their_share_of_it_is_faster(rate, radios, note):
    other = f'[[nodes]]\nname = "b"\nlink = "{rate} Mbit/s"\nflops = "180 GFLOP/s"\n'
    scenario = scenario_from_toml(EXAMPLE.replace('["gateway"]', '["gateway", "b"]') + other)
    assert scenario.problem.radio_N.tolist() == radios
    assert note in scenario.notes
