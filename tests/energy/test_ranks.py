"""Joules of real runs: each device once, measured or estimated, and no meter ends a training."""

from __future__ import annotations

import dataclasses
import itertools
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import thinwire as tw
from thinwire.cluster import load_cluster
from thinwire.energy import device, measured
from thinwire.energy.ranks import RankMeter, Reading, energy_fields, estimated_joules
from thinwire.energy.tracks import Source
from thinwire.report import read_record
from thinwire.run._tasks.real import Running, run_here
from thinwire.testing.processes import run_processes


def package(joules: float) -> Source:
    """A processor that counts so much from one reading to the next."""
    read = itertools.count(0.0, joules).__next__
    return Source(name="package-0", how="a fake counter", kind="counter", read=read, update=1e-9)


def reading(host: str, **parts: float) -> Reading:
    named = {key: (key, joules) for key, joules in parts.items()}
    return Reading(host=host, device="cpu", parts=named, notes=[] if parts else ["no sensor"])


def test_a_processor_or_gpu_that_ranks_share_is_counted_once():
    readings = [
        reading("a", package=10, gpu0=100),
        reading("a", package=11, gpu0=101),
        reading("a", package=10, gpu1=200),
        reading("b", package=20),
    ]
    fields = energy_fields(readings, [1.0] * 4)
    assert (fields["joules"], fields["energy_source"]) == ([312, 20], "measured")
    assert sum(fields["sensors"].values()) == 332


def test_one_rank_without_a_sensor_makes_the_whole_run_an_estimate():
    readings = [reading("a", package=10), reading("a", package=10), reading("b")]
    fields = energy_fields(readings, [50.0, 60.0, 70.0])
    assert (fields["joules"], fields["energy_source"]) == ([60, 70], "estimated")
    assert fields["energy_notes"] == ["not measurable on rank 2: no sensor"]
    assert fields["sensors"] == {"rank 0: package": 10}
    assert "joules" not in energy_fields(readings, [50.0, 60.0, None])
    assert "joules" not in energy_fields(readings)


def test_the_estimate_is_idle_busy_and_network_power_for_their_times():
    node = load_cluster("gpu-straggler").nodes[0]
    assert estimated_joules(node, 10.0, 4.0, int(2 * node.egress)) == 6 * 80 + 4 * 300 + 2 * 3
    assert estimated_joules(node, 10.0, 4.0, 0, int(5 * node.ingress)) == 6 * 80 + 4 * 300 + 5 * 3


@pytest.fixture
def second_gpu(nvml, monkeypatch) -> torch.device:
    """Of two fake cards, beside a processor with a counter."""
    nvml.write_all([nvml.CARD, {**nvml.CARD, "uuid": "GPU-1"}])
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(torch.version, "hip", None)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(uuid="1"))
    monkeypatch.setattr(device, "host_sources", lambda: ([package(5.0)], []))
    return torch.device("cuda:0")


def test_a_rank_reads_its_own_gpu_alone_and_says_who_shares_or_throttles_it(nvml, second_gpu):
    meter = RankMeter(second_gpu, "boot/namespace")
    meter.start()
    changes = {"energy_mj": 5_070_000, "pids": [7, 8], "throttle_bits": 0x41}
    nvml.write_all([{**card, **changes} for card in nvml.read()])
    found = meter.stop()
    assert found.host == "boot"
    assert found.parts == {"GPU-1": ("gpu0 Fake V100", 70.0), "package-0": ("package-0", 5.0)}
    notes = energy_fields([found])["energy_notes"]
    assert "gpu0 Fake V100: the joules are those of all its processes: 7, 8" in notes
    assert "gpu0 Fake V100: throttled by heat" in notes


def test_the_processors_joules_do_not_pass_for_those_of_a_gpu(nvml, second_gpu):
    with measured(device.DeviceMeter(second_gpu)) as window:
        nvml.write_all([{**card, "energy_mj": 0} for card in nvml.read()])
    assert "driver reloaded" in window.energy.reason
    with measured(device.DeviceMeter(torch.device("xla"))) as window:
        pass
    assert "no energy counter is known" in window.energy.reason


def own_loop(folder: Path) -> None:
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with tw.distribute(model, optimizer, record=folder):
        model(torch.ones(4, 2)).sum().backward()
        optimizer.step()


@pytest.mark.parametrize("where", ["finding", "read", "notes"])
@pytest.mark.survives("a bug in a driver")
def test_a_meter_that_raises_does_not_end_the_training(where, tmp_path, monkeypatch):
    def broken():
        raise KeyError("a bug in a driver")

    def sources():
        return [dataclasses.replace(package(1.0), **{where: broken})], []

    monkeypatch.setattr(device, "host_sources", broken if where == "finding" else sources)
    own_loop(tmp_path)
    end = read_record(tmp_path).runs[0].end
    assert (end.status, end.steps, end.joules) == ("ok", 1, [])
    assert end.energy_notes[0].startswith("not measurable here: ")


def train(rank: int, size: int, folder: str, how: str) -> None:
    sources = [] if how == "no sensor" else [package(40.0 + rank)]
    device.host_sources = lambda: (sources, [])
    if how == "loop":
        own_loop(Path(folder))
    else:
        task, given = "thinwire.testing.toys:Moons", {"train.epochs": 0.2, "train.evals": 1}
        run_here(Running(cluster="gpu-straggler", task=task, given=given, out=Path(folder)))


@pytest.mark.distributed
@pytest.mark.parametrize("how", ["run", "loop", "no sensor"])
def test_two_processes_on_one_host_record_its_joules_once(how, tmp_path):
    run_processes(train, 2, str(tmp_path / "out"), how)
    end = read_record(tmp_path / "out").runs[0].end
    [joules] = end.joules
    if how == "no sensor":
        assert end.energy_source == "estimated"
        assert 80 < joules / end.time <= 303
    else:
        assert (joules, end.energy_source) == (41.0, "measured")
