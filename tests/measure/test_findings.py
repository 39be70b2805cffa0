"""What the doctor finds in a survey, and how it prints that."""

import io
import itertools
import json

import msgspec
import pytest
from rich.console import Console

from thinwire.planner.measure.doctor import show, write_json
from thinwire.planner.measure.findings import find_all
from thinwire.planner.measure.results import (
    Examination,
    Facts,
    Finding,
    Interface,
    Lookup,
    MeterState,
    Pair,
    StepTime,
)


def facts(rank: int = 0, size: int = 2, **changes: object) -> Facts:
    """A healthy rank on a host of its own."""
    healthy = Facts(
        rank=rank,
        size=size,
        hostname=f"host{rank}",
        host=f"id{rank}",
        pid=100 + rank,
        versions={"thinwire": "1", "torch": "2.9", "python": "3.11.1", "numpy": "2"},
        byte_order="little",
        interface=Interface(name="eth0", address=f"10.0.0.{rank + 1}", speed=125e6, mtu=1500),
        own_name=Lookup(name=f"host{rank}", addresses=[f"10.0.0.{rank + 1}"]),
        master_name=Lookup(name="host0", addresses=["10.0.0.1"]),
        cores=4,
        threads=4,
        load=0.1,
        ports="32768-60999",
        port_problem="",
        memory_total=16 << 30,
        memory_available=8 << 30,
        shared_memory=8 << 30,
        gpus=[],
        meters=[MeterState(name="CPU energy (RAPL)", readable=True, detail="1 counter")],
    )
    return msgspec.structs.replace(healthy, **changes)


def group(*ranks: Facts, rate: float = 100e6, **changes: object) -> Examination:
    """A healthy group of these ranks."""
    names = [f.rank for f in ranks]
    pairs = [
        Pair(low=low, high=high, round_trip=2e-4, up=rate, down=rate)
        for low, high in itertools.combinations(names, 2)
    ]
    steps = {
        r: StepTime(what="m", median=0.01, fastest=0.01, slowest=0.01, count=9, num_params=1000)
        for r in names
    }
    fields = {"size": len(ranks), "ranks": list(ranks), "pairs": pairs, "steps": steps, **changes}
    return Examination(**fields)


def found(examination: Examination, topic: str) -> list[Finding]:
    """All findings on a topic that call for something."""
    every = find_all(examination)
    return [f for f in every if f.topic == topic and f.level != "note"]


def test_a_healthy_group_has_nothing_to_mend():
    examination = group(facts(0), facts(1))
    every = find_all(examination)
    assert [f for f in every if f.level != "note"] == []


@pytest.mark.parametrize(
    ("change", "topic", "level", "says"),
    [
        ({"versions": {**facts().versions, "thinwire": "2"}}, "versions", "fix", "host1"),
        ({"versions": {**facts().versions, "torch": "2.10"}}, "versions", "fix", "torch differs"),
        ({"versions": {**facts().versions, "torch": "2.9+cpu"}}, "versions", "look", "2.9+cpu"),
        ({"versions": {**facts().versions, "python": "3.12.0"}}, "versions", "look", "python"),
        ({"byte_order": "big"}, "versions", "fix", "byte order"),
        ({"size": 3}, "world size", "fix", "3"),
        ({"interface": Interface(name="lo", address="127.0.0.1", kind="loopback")}, "interface",
         "fix", "loopback address 127.0.0.1"),
        ({"interface": Interface(problem="no route")}, "interface", "fix", "no route"),
        ({"interface": Interface(name="wg0", address="10.9.0.1", kind="virtual")}, "interface",
         "look", "wg0"),
        ({"master_name": Lookup(name="host0", addresses=["127.0.1.1"])}, "names", "fix",
         "MASTER_ADDR 'host0' is 127.0.1.1"),
        ({"own_name": Lookup(name="host1", problem="unknown")}, "names", "look", "unknown"),
        ({"threads": 9}, "threads", "look", "more threads than cores"),
        ({"threads": 1}, "threads", "look", "idle"),
        ({"cores": 2, "threads": 2}, "threads", "look", "different numbers of threads"),
        ({"load": 3.5}, "load", "look", "busy already"),
        ({"memory_available": 1000}, "memory", "fix", "free of"),
        ({"shared_memory": 64 << 20}, "memory", "look", "/dev/shm"),
        ({"meters": [MeterState(name="bytes of eth0", readable=False, detail="gone")]}, "meters",
         "look", "gone"),
    ],
)  # fmt: skip
def test_what_is_wrong_with_one_machine_is_found_and_named(change, topic, level, says):
    (finding,) = found(group(facts(0), facts(1, **change)), topic)
    assert finding.level == level
    assert says in finding.text
    assert finding.why
    assert "host1" in finding.text or "differ" in finding.text


def test_the_loopback_is_no_matter_on_one_machine():
    local_one = {"host": "id0", "interface": Interface(name="lo", address="127.0.0.1")}
    assert found(group(facts(0, **local_one), facts(1, **local_one)), "interface") == []


def test_a_slow_a_lopsided_and_a_misnegotiated_link_are_named():
    examination = group(facts(0), facts(1), facts(2), facts(3))
    examination.pairs[0] = msgspec.structs.replace(examination.pairs[0], up=20e6, down=20e6)
    (slow,) = found(examination, "links")
    assert "rank 0 (host0) and rank 1 (host1)" in slow.what
    examination = group(facts(0), facts(1))
    examination.pairs[0] = msgspec.structs.replace(examination.pairs[0], up=90e6)
    assert found(examination, "links") == []
    examination.pairs[0] = msgspec.structs.replace(examination.pairs[0], up=220e6)
    (lopsided,) = found(examination, "links")
    assert "up to the lower rank" in lopsided.what
    (bad_cable,) = found(group(facts(0), facts(1), rate=12e6), "links")
    assert "both interfaces state 1 Gbit/s" in bad_cable.what


def test_a_clock_is_named_above_a_tenth_of_a_second_only():
    def clocks(offset: float, trip: float) -> list[Finding]:
        pair = Pair(low=0, high=1, round_trip=trip, up=1e8, down=1e8, clock_offset=offset)
        return found(group(facts(0), facts(1), pairs=[pair]), "clocks")

    assert "behind" in clocks(0.15, 0.001)[0].what
    assert "ahead of" in clocks(-3.0, 0.001)[0].what
    assert clocks(0.09, 0.001) == []
    assert clocks(0.15, 0.2) == []  # within what the round trip leaves open


def test_a_slow_machine_gets_its_slowdown():
    examination = group(facts(0), facts(1), facts(2))
    examination.steps[2] = msgspec.structs.replace(examination.steps[2], median=0.04, slowest=0.04)
    (finding,) = found(examination, "step time")
    assert finding.text.startswith("rank 2 (host2): ")
    assert "slowdown = 4.0" in finding.todo


def test_absent_silent_and_unreachable_ranks_are_to_fix():
    examination = group(facts(0), facts(1), size=3, absent=[2])
    del examination.steps[1]
    examination.pairs[0] = Pair(low=0, high=1, problem="rank 1 cannot reach rank 0")
    assert "never joined: 2" in found(examination, "absent")[0].what
    assert found(examination, "step time")[0].where == ("rank 1 (host1)",)
    assert found(examination, "pairs")[0].what == "rank 1 cannot reach rank 0"


def test_what_machines_have_in_common_is_said_once():
    meters = [MeterState(name="CPU energy (RAPL)", readable=False, detail="none")]
    judged = find_all(group(facts(0, meters=meters), facts(1, meters=meters)))
    (finding,) = [f for f in judged if f.topic == "meters"]
    assert finding.where == ("host0 (rank 0)", "host1 (rank 1)")
    assert finding.text.startswith("host0 (rank 0), host1 (rank 1): CPU energy")


@pytest.mark.parametrize(
    ("ranks", "says"),
    [
        ([{"cores": 4, "processors": 8, "threads": 4}], None),  # torch's default
        ([{"cores": 4, "processors": 8, "threads": 8}], None),
        ([{"cores": 4, "processors": 8, "threads": 9}], "more threads than cores"),
        ([{"cores": 4, "processors": 8, "threads": 2}], "stay idle"),
        ([{"cores": 4, "threads": 4, "own_cores": True}] * 2, None),  # bound by srun
        ([{"cores": 4, "threads": 4}] * 2, "more threads than cores"),
    ],
)
def test_threads_are_held_against_the_cores_that_the_ranks_have(ranks, says):
    told = found(group(*(facts(i, host="one", **rank) for i, rank in enumerate(ranks))), "threads")
    assert [says in f.what for f in told] == ([] if says is None else [True])


def test_ranks_bound_to_as_many_cores_agree_in_threads_however_many_share_a_host():
    ranks = (facts(i, 3, host=host, own_cores=True) for i, host in enumerate("aab"))
    assert found(group(*ranks), "threads") == []


def test_the_report_is_lines_on_a_pipe_tables_on_a_terminal_and_whole_in_json(tmp_path):
    examination = group(facts(0), facts(1))
    examination.findings = [Finding(level="fix", topic="t", what="WHAT", why="WHY", todo="DO")]
    plain, rich = io.StringIO(), io.StringIO()
    show(examination, Console(file=plain))
    show(examination, Console(file=rich, force_terminal=True, width=120))
    text = plain.getvalue()
    assert "fix: WHAT\n  why: WHY\n  do: DO\n1 to fix before a run, 0 to look at\n" in text
    assert "\x1b" not in text
    assert "link 0-1: round trip 200 µs, up 800 Mbit/s, down 800 Mbit/s" in text
    assert "round trip" in rich.getvalue()
    assert "\x1b[1;31mfix" in rich.getvalue()
    write_json(examination, tmp_path / "d.json")
    kept = json.loads((tmp_path / "d.json").read_text())
    assert (kept["schema"], kept["exit_code"], kept["findings"][0]["what"]) == (1, 1, "WHAT")
    assert kept["steps"]["1"]["count"] == 9
    assert sorted(f.name for f in tmp_path.iterdir()) == [".thinwire-outputs", "d.json"]


@pytest.mark.parametrize("terminal", [False, True])
def test_of_many_pairs_the_slowest_are_shown_and_names_are_not_markup(terminal):
    examination, out = group(*(facts(r, 9, hostname="[/b]{x}") for r in range(9))), io.StringIO()
    examination.pairs[-1] = msgspec.structs.replace(examination.pairs[-1], up=1e6)
    show(examination, Console(file=out, force_terminal=terminal, width=120))
    for text in ("[/b]{x}", "7-8", "8 faster pairs are not shown"):
        assert text in out.getvalue()


@pytest.mark.parametrize(
    ("change", "topic", "says"),
    [
        ({"own_name": Lookup(name="host1", addresses=["127.0.1.1"])}, "names", "127.0.1.1"),
        ({"gpus": ["RTX 3090"]}, "backends", "but not host0"),
    ],
)
def test_what_thinwire_mends_for_frameworks_is_only_noted(change, topic, says):
    [finding] = [f for f in find_all(group(facts(0), facts(1, **change))) if f.topic == topic]
    assert finding.level == "note"
    assert says in finding.what
    assert "import thinwire at the top" in finding.todo
