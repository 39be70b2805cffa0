"""`method="auto"` in loops, on real ranks whose clocks and links are stand-ins."""

from __future__ import annotations

import contextlib
import io
import itertools
import warnings
from unittest import mock

import pytest
import torch

import thinwire as tw
from thinwire.cluster import Cluster, Node, Site
from thinwire.loop.auto import _chooser
from thinwire.loop.base import _links
from thinwire.loop.core import _timing
from thinwire.loop.core._running import running
from thinwire.loop.core._timing import StepTimer
from thinwire.loop.data._timing import LoadingClock
from thinwire.methods import SSGD, Continuous
from thinwire.planner import quick_cluster
from thinwire.planner.measure.host import memory_facts
from thinwire.report import read_record
from thinwire.testing.processes import run_processes
from thinwire.wire.meter import Meter
from thinwire.wire.virtual import World

FAST, SLOW, VERY_SLOW, HOPELESS = 0.001, 20.0, 600.0, 1e7
"""Seconds of an exchange; a step takes 1."""


class Slow:
    """A data set of step numbers. So many batches come at once, after 100 s for each."""

    seconds = 0.0

    def __init__(self, length, burst):
        self.length, self.burst = length, burst

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        Slow.seconds += 0 if index % self.burst else 100 * self.burst
        return index


def slow_loader(length, workers=0):
    batches = iter(torch.utils.data.DataLoader(Slow(length, workers or 1), batch_size=None))
    # Real workers would have clocks of their own.
    batches._num_workers = workers
    return batches


def train(exchange, method="auto", *, stop=24, folder=None, slowdown=1, warm_up=0, **more):
    """The weights, the method at the end, what was printed, and the number of own steps."""
    rank, clock, taken = tw.rank(), [0.0], 0
    rounds, overflows, split = (more.pop(key, ()) for key in ("rounds", "overflows", "split"))
    spare, lr = more.pop("spare", 1e9), more.pop("lr", 0.003)
    before, after, loading = (more.pop(key, None) for key in ("before", "after", "loading"))
    torch.manual_seed(0)
    model = torch.nn.Linear(64, 8)
    groups = [[model.weight], [model.bias]] if split else [model.parameters()]
    optimizers = [torch.optim.AdamW(group, lr) for group in groups]
    scaler = torch.GradScaler("cpu", enabled=bool(overflows))
    with pytest.MonkeyPatch.context() as patch, contextlib.redirect_stderr(io.StringIO()) as said:
        patch.setattr(StepTimer, "_busy", lambda _: clock[0])
        patch.setattr(_links, "time_all_reduce", lambda *_: (0.0, exchange))
        patch.setattr(_chooser, "spare_host_memory", lambda: spare if rank else 1e9)
        patch.setattr(_timing, "LoadingClock", lambda _: LoadingClock(lambda: Slow.seconds))
        with tw.distribute(model, optimizers, method=method, **more):
            first = tw.load(folder).steps if folder else 0
            steps = itertools.chain.from_iterable(tw.rounds(stop)) if rounds else range(first, stop)
            for step in steps if loading is None else loading(stop):
                clock[0] += before or 0
                x = torch.randn(4, 64, generator=torch.Generator().manual_seed(2 * step + rank))
                factor = torch.inf if rank and step in overflows else 1.0
                scaler.scale(model(x).square().mean() * factor).backward()
                clock[0] += (1e6 if step < warm_up else 1) * slowdown**rank
                for optimizer in optimizers:
                    scaler.unscale_(optimizer)
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                for optimizer in optimizers:
                    scaler.step(optimizer)
                    optimizer.zero_grad()
                scaler.update()
                clock[0] += after or 0
                taken += 1
            if folder:
                tw.save(folder)
            (chosen,) = {loop.method for loop in running}
    return model.weight.tolist(), chosen, said.getvalue(), taken


def train_two(exchanges, in_turns=True):
    """The methods of two models at the end. A step of both takes 1, and each has its exchange."""
    clock, models = [0.0], [torch.nn.Linear(8, 1), torch.nn.Linear(8, 2)]
    by_size = {36: exchanges[0], 72: exchanges[1]}
    optimizers = [torch.optim.SGD(model.parameters(), 0.1) for model in models]
    with pytest.MonkeyPatch.context() as patch, contextlib.redirect_stderr(io.StringIO()):
        patch.setattr(StepTimer, "_busy", lambda _: clock[0])
        patch.setattr(_links, "time_all_reduce", lambda _, nbytes: (0.0, by_size[nbytes]))
        for index in [0, 1] * 10 if in_turns else [0] * 20 + [1] * 20:
            if len(running) == index:
                tw.distribute(models[index], optimizers[index], method="auto", name=str(index))
            optimizers[index].zero_grad()
            models[index](torch.ones(8)).sum().backward()
            clock[0] += 0.5
            optimizers[index].step()
        methods = [type(loop.method) for loop in running]
        tw.finish()
    return None, methods


def trainings(rank, size, folder):
    warnings.filterwarnings("error", "the parameters of rank")
    found = {
        "fast": train(FAST),
        "ssgd": train(FAST, "ssgd"),
        "slow": train(SLOW, record=folder / "record"),
        "warm-up": train(SLOW, warm_up=3),
        "hopeless": train(HOPELESS),
        "very slow": train(VERY_SLOW),
        "high rate": train(SLOW, lr=0.2),
        "no memory": train(SLOW, spare=0),
        "unequal": train(FAST, slowdown=3),
        "rounds": train(FAST, slowdown=3, rounds=True, stop=40, folder=folder / "rounds"),
        "more rounds": train(FAST, slowdown=3, rounds=True, stop=60, folder=folder / "rounds"),
        "named": train(FAST, "continuous", slowdown=3, rounds=True, stop=40),
        "named equal": train(FAST, "continuous", slowdown=3, rounds=True, pace="equal"),
        "scaled ssgd": train(FAST, "ssgd", overflows=(0, 3, 9)),
        "short": train(SLOW, steps=60),
        "encoder": train(6.0, before=100),
        "work after the step": train(2.0, after=100),
        "slow loader": train(6.0, loading=slow_loader),
        "slow workers": train(0.3, loading=lambda stop: slow_loader(stop, workers=8)),
        "fast model": train(0.3),
        "two cheap": train_two([0.04, 0.04]),
        "two together": train_two([0.08, 0.08]),
        "a small critic": train_two([SLOW, FAST]),
        "a small second stage": train_two([SLOW, FAST], in_turns=False),
    }
    for name, link in (("fast", FAST), ("slow", SLOW)):
        found[f"scaled {name}"] = train(link, overflows=(0, 3, 9))
        found[f"split {name}"] = train(link, split=True)
        found[f"short {name}"] = train(link, stop=3 + 9 * rank)
        found[f"empty {name}"] = train(link, stop=9 * rank)
        train(link, stop=11, folder=folder / name)
        found[f"resumed {name}"] = train(FAST + SLOW - link, folder=folder / name)
        train(link, stop=3, folder=folder / f"early {name}")
        found[f"early {name}"] = train(link, folder=folder / f"early {name}")
    return found


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("auto")


@pytest.fixture(scope="module")
def ranks(folder):
    found = run_processes(trainings, 2, folder)
    assert all(isinstance(each, dict) for each in found), found
    return found


@pytest.mark.slow
@pytest.mark.distributed
class TestTwoRanks:
    def test_all_choose_alike_and_end_with_one_model(self, ranks):
        for name, first in ranks[0].items():
            assert first[:2] == ranks[1][name][:2], name

    def test_a_fast_link_gives_the_bits_of_ssgd(self, ranks):
        assert ranks[0]["fast"][:2] == ranks[0]["ssgd"][:2]
        assert ranks[0]["scaled fast"][:2] == ranks[0]["scaled ssgd"][:2]

    @pytest.mark.parametrize(
        "name", ["encoder", "work after the step", "slow loader", "slow workers"]
    )
    def test_what_the_script_does_outside_the_model_belongs_to_the_step(self, ranks, name):
        assert ranks[0][name][:2] == ranks[0]["ssgd"][:2]
        assert "a step takes 101 s" in ranks[0][name][2]
        assert isinstance(ranks[0]["fast model"][1], Continuous)

    def test_models_that_train_in_turns_share_the_link_and_the_choice(self, ranks):
        assert ranks[0]["two cheap"][1] == [SSGD, SSGD]
        assert ranks[0]["two together"][1] == [Continuous, Continuous]
        assert ranks[0]["a small critic"][1] == [Continuous, Continuous]
        assert ranks[0]["a small second stage"][1] == [Continuous, SSGD]

    def test_warm_up_does_not_change_the_choice(self, ranks):
        assert ranks[0]["warm-up"][1] == ranks[0]["slow"][1]

    def test_the_choice_is_printed_once_and_recorded(self, ranks, folder):
        _, method, said, _ = ranks[0]["slow"]
        note = read_record(folder / "record").runs[0].notes[0].text
        assert method == Continuous(lr_scale=1.4)
        assert 'method="continuous", lr_scale=1.4' in note
        assert "% above DDP's" not in note
        assert (said + ranks[1]["slow"][2]).count(note) == 1

    def test_a_very_slow_link_gets_the_same_method_and_no_guess_at_the_loss(self, ranks):
        assert ranks[0]["very slow"][1] == ranks[0]["slow"][1]
        assert "above DDP's" not in ranks[0]["very slow"][2]

    @pytest.mark.parametrize("link", ["fast", "slow"])
    def test_resuming_keeps_the_choice_on_another_link(self, ranks, link):
        assert ranks[0][f"resumed {link}"][1] == ranks[0][f"early {link}"][1] == ranks[0][link][1]

    def test_resumed_exact_steps_keep_their_bits(self, ranks):
        assert ranks[0]["resumed fast"][0] == ranks[0]["fast"][0]

    def test_resumed_averaging_ends_near_the_whole_run(self, ranks):
        torch.manual_seed(0)
        first = torch.nn.Linear(64, 8).weight
        whole, resumed = (torch.tensor(ranks[0][name][0]) for name in ("slow", "resumed slow"))
        assert (resumed - whole).norm() < 0.2 * (whole - first).norm()

    def test_one_process_resumes_as_the_plain_loop(self, ranks, folder):
        _, method, _, _ = train(FAST, rounds=True, stop=80, folder=folder / "rounds")
        assert method == _chooser.Auto()

    def test_one_rank_without_memory_keeps_the_gradients_exact(self, ranks):
        assert ranks[0]["no memory"][1] == SSGD()

    def test_the_settings_are_those_of_the_bare_name(self, ranks):
        assert ranks[0]["high rate"][1] == Continuous()
        assert ranks[0]["short"][1] == Continuous(max_steps=6, lr_scale=1.4)

    def test_it_says_when_one_machine_is_faster(self, ranks):
        assert "One machine would be faster" in ranks[0]["hopeless"][2]
        assert "One machine" not in ranks[0]["fast"][2]

    def test_steps_go_by_speed_only_where_the_loop_allows_it(self, ranks):
        assert ranks[0]["unequal"][1] == SSGD()
        assert "tw.rounds()" in ranks[0]["unequal"][2]
        for name in ("rounds", "more rounds", "named"):
            assert ranks[0][name][1].pace == "speed"
            assert ranks[0][name][3] > 1.5 * ranks[1][name][3]
        assert ranks[0]["named equal"][3] == ranks[1]["named equal"][3]


def test_a_step_lacks_the_waits_for_another_model_also_after_that_has_ended():
    clock = [0.0]
    own, other = (mock.Mock(simulated=False, meter=Meter(), now=lambda: clock[0]) for _ in "ab")
    others = [other]
    timer = StepTimer([own], others=lambda: others)
    timer.begin()
    for _ in range(2):
        clock[0] += 1 + 5 * len(others)
        other.meter.phases.spent["wait"] += 5 * len(others) * 10**9
        timer.end()
        others.clear()
    assert timer.seconds == [1, 1]


def test_one_process_is_the_plain_loop():
    weights, _, said, _ = train(SLOW, stop=40)
    assert (weights, said) == (train(SLOW, "alone", stop=40)[0], "")


@pytest.mark.parametrize("size", [2, 3])
def test_a_gigabyte_on_a_slow_link_is_timed_in_a_second(size):
    world = World(quick_cluster(size, 1.25e6, latency=0.005)[0])
    found = world.run(lambda comm: _links.time_all_reduce(comm, 10**9))
    assert found[0] == found[size - 1]
    assert found[0][1] == pytest.approx(2 * (size - 1) / size * 800, rel=0.1)
    assert world.elapsed < 1


def test_a_distant_link_is_timed_in_twenty_round_trips():
    world = World(quick_cluster(2, 2.5e6, latency=0.05)[0])
    latency, exchange = world.run(lambda comm: _links.time_all_reduce(comm, 2_400_000))[0]
    assert latency == pytest.approx(0.1, rel=0.01)
    # It takes 1.01 s. Bytes hide one way of the latency in the probe of a quarter of them.
    assert 1.01 - 3 * 0.05 <= exchange <= 1.01
    assert world.elapsed < 20 * latency


def test_the_exchange_inside_the_hosts_is_timed_apart_from_the_slow_link():
    sites = tuple(Site(name=name, host=True, uplink=1e6, downlink=1e6) for name in "ab")
    alike = {"flops": 1e12, "memory_rate": 1e12, "egress": 1e8, "ingress": 1e8}
    nodes = tuple(Node(name=f"n{i}", site=site, **alike) for i, site in enumerate("aab"))
    world = World(Cluster(name="hosts", nodes=nodes, sites=sites, default_latency=1e-5))
    assert world.run(lambda comm: _links._time_inside(comm, 10**7)) == [pytest.approx(0.1, 0.1)] * 3


def test_spare_memory_is_within_the_limit_of_a_batch_job(tmp_path, monkeypatch):
    files = {
        "proc/meminfo": "MemTotal: 64000000 kB\nMemAvailable: 60000000 kB\n",
        "proc/self/cgroup": "0::/job\n",
        "sys/fs/cgroup/job/memory.max": "3000",
        "sys/fs/cgroup/job/memory.current": "1000",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    monkeypatch.setattr(_links, "memory_facts", lambda: memory_facts(tmp_path))
    assert _links.spare_host_memory() == 800
    monkeypatch.setattr(_links, "memory_facts", lambda: memory_facts(tmp_path / "no such system"))
    assert _links.spare_host_memory() == float("inf")
