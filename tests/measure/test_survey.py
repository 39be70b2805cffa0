"""Whole surveys by the doctor and the probe, alone and in several processes."""

import os
import re
import socket

import msgspec
import pytest

from thinwire.errors import InputError, RendezvousError
from thinwire.planner.measure import compute, doctor, kernels
from thinwire.planner.measure import group as groups
from thinwire.planner.measure.fit import fit
from thinwire.planner.measure.links import LinkMeter, WireLimits
from thinwire.planner.measure.request import Request
from thinwire.planner.measure.survey import Watcher, survey
from thinwire.testing.processes import run_processes

MOONS = "thinwire.testing.toys:Moons"
LIMITS = WireLimits(connect=1.0, stream=0.1)
TOKEN = "a-token-that-only-this-job-knows"


class Progress(Watcher):
    def __init__(self):
        self.said, self.kept = [], []

    def say(self, text, done, total):
        if not text.startswith("waiting"):
            self.said.append(f"{done}/{total}")

    def keep(self, found):
        self.kept.append(len(found.wires))


def examined(rank, size, changes=()):
    settings = {"task": MOONS, "seconds": 0.0, "pairs": LIMITS, **dict(changes)}
    return doctor.examine(doctor.Request(**settings))


def probed():
    """Without the kernels, which take most of the time and have their own tests."""
    compute.measure_kernels, kernels._LARGE, progress = lambda *_: (), 1000, Progress()
    request = Request(task=MOONS, threads=1, compute=0.0, kernels=0.0, wire=LIMITS, crowd=1.0)
    found = survey(request, progress)
    return found and (found, progress.said, progress.kept)


@pytest.fixture
def _alone(monkeypatch):
    for name in ("RANK", "WORLD_SIZE", "THINWIRE_INTERFACE"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.usefixtures("_alone")
def test_one_machine_is_examined():
    found = examined(0, 1)
    step = found.steps[0]
    assert [facts.rank for facts in found.ranks] == [0]
    assert (step.problem, step.count) == ("", 3)
    assert step.num_params > 0
    assert 0 < step.fastest <= step.median <= step.slowest
    assert any("links were not measured" in finding.what for finding in found.findings)
    levels = [finding.level for finding in found.findings]
    assert levels == sorted(levels, key=("fix", "look", "note").index)


@pytest.mark.usefixtures("_alone")
@pytest.mark.parametrize("wrong", ["refusal", "task", "model"])
def test_bad_input_is_refused_before_anything_is_measured(wrong):
    progress = Progress()
    with pytest.raises(InputError, match="digts"):
        survey(Request(**{wrong: "digts"}), progress)
    assert progress.said == progress.kept == []


def block_pair_1_2():
    def dial(self, peer, plain=LinkMeter._dial):
        if (peer.rank, self.contact.rank) == (1, 2):
            raise ConnectionRefusedError
        return plain(self, peer)

    LinkMeter._dial = dial


def kill_before_links(rank, victim):
    groups._HEARTBEAT, groups._DEAD_AFTER = 0.1, 3.0
    if rank == victim:
        LinkMeter.measure = lambda *_: os._exit(0)


def healthy(rank, size):
    return probed()


def faulty(rank, size, verb):
    block_pair_1_2()
    kill_before_links(rank, 3)
    return probed() if verb == "probe" else examined(rank, size)


def one_lacks_its_task(rank, size):
    return examined(rank, size, {"task": "digts" if rank else MOONS, "deadline": 3.0})


@pytest.mark.distributed
@pytest.mark.slow
class TestSeveralRanks:
    def test_ranks_of_one_machine_are_probed_over_loopback(self):
        (found, said, kept), *others = run_processes(healthy, 3, env={"THINWIRE_TOKEN": TOKEN})
        assert others == [None, None]
        assert (found.finished, found.problems) == (True, [])
        assert [(w.low, w.high) for w in found.wires] == [(0, 1), (0, 2), (1, 2)]
        assert [sorted(found.crowd.received[r]) for r in range(3)] == [[1, 2], [0, 2], [0, 1]]
        assert said == ["0/5", "1/5", "2/5", "3/5", "4/5"]
        assert kept == [0, 1, 2, 3, 3]
        rates = [found.computing[rank].rate for rank in range(3)]
        assert [node.flops for node in fit(found).cluster.nodes] == pytest.approx(rates, rel=1e-3)
        assert {facts.interface.address for facts in found.ranks} == {"127.0.0.1"}
        assert TOKEN.encode() not in msgspec.json.encode(found)

    def test_a_probe_names_a_blocked_pair_and_a_dead_rank_and_fits_the_rest(self):
        (found, _, _), *others, _ = run_processes(faulty, 4, "probe")
        assert others == [None, None]
        problems = {(w.low, w.high): w.problem for w in found.wires}
        assert "rank 2 (127.0.0.1) cannot reach rank 1 at 127.0.0.1:" in problems.pop((1, 2))
        assert "rank 3" in problems.pop((0, 3))
        assert problems == {(0, 1): "", (0, 2): ""}
        assert "while measuring 0-3" in found.lost[3]
        received = {rank: sorted(rates) for rank, rates in found.crowd.received.items()}
        assert received == {0: [1, 2], 1: [0], 2: [0]}
        assert (fit(found).ranks, list(fit(found).left_out)) == ([0, 1, 2], [3])

    def test_the_doctor_names_them_too(self):
        found, *others, _ = run_processes(faulty, 4, "doctor")
        assert others == [None, None]
        assert [(p.low, p.high) for p in found.pairs if min(p.up, p.down) > 0] == [(0, 1), (0, 2)]
        assert sorted(found.steps) == [0, 1, 2]
        dead, blocked, step = [f.text for f in found.findings if f.level == "fix"]
        assert "no connection from rank 3" in dead
        assert "cannot reach rank 1" in blocked
        assert re.fullmatch(r"rank 3 \(.*\): reported no step time", step)

    def test_an_absent_rank_and_one_without_the_task_are_findings(self):
        found, other = run_processes(one_lacks_its_task, 3, ranks=[0, 2])
        assert (other, found.absent, found.exit_code) == (None, [1], 1)
        assert [(p.low, p.high, p.problem) for p in found.pairs] == [(0, 2, "")]
        absent, task = [f.text for f in found.findings if f.level == "fix"]
        assert "never joined: 1" in absent
        assert re.match(r"rank 2 \(.*digts", task)

    def test_a_task_unknown_to_all_is_bad_input(self):
        first, other = run_processes(examined, 2, {"task": "digts"})
        assert (type(first), other) == (InputError, None)

    def test_a_rank_with_another_token_is_not_admitted(self):
        tokens = [{"THINWIRE_TOKEN": TOKEN}, {"THINWIRE_TOKEN": TOKEN[::-1]}]
        found, other = run_processes(examined, 2, {"deadline": 2.0}, env_of=tokens)
        assert (found.absent, found.pairs, type(other)) == ([1], [], RendezvousError)
        assert "token" in str(other).lower()

    def test_a_master_port_that_is_taken_or_closed_is_named(self):
        with socket.create_server(("127.0.0.1", 0)) as taken:
            env = {"MASTER_PORT": str(taken.getsockname()[1]), "TORCHELASTIC_USE_AGENT_STORE": ""}
            (found,) = run_processes(examined, 2, ranks=[0], env=env)
        assert "cannot listen at" in found.findings[0].what
        assert found.exit_code == 1
        (other,) = run_processes(examined, 2, {"deadline": 0.1}, ranks=[1], env=env)
        assert isinstance(other, RendezvousError)
        assert env["MASTER_PORT"] in str(other)
