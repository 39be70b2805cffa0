"""What earlier versions wrote opens, and resumes to the same values."""

from __future__ import annotations

import hmac
import importlib.util
import json
import re
import shutil
import sys
import tarfile
from pathlib import Path

import pytest

from thinwire.cluster import load_cluster
from thinwire.planner.bench import read_card
from thinwire.planner.placement import load_scenario
from thinwire.report import read_record, render
from thinwire.run.settings import read_settings
from thinwire.wire.keys import new_keys, read_keys

RELEASES = ["9a843c7", "2bff574", "7f12194", "ddbe0dc0", "27dd766c", "f74c9f73", "e0d119f4",
            "f455c40e", "3a3648e3", "af6bbbb6", "8e23c637"]  # fmt: skip

RUNNING_STATISTICS = slice(28, 36)
"""Batch norm's mean and variance among the weights of `samples.loop`."""

only_the_last_release = pytest.mark.parametrize("old", RELEASES[-1:], indirect=True)
"""For what a release printed. That is behaviour and no stored data, so a change may renew it."""

_spec = importlib.util.spec_from_file_location(
    "stored_samples", Path(__file__).with_name("samples.py")
)
samples = sys.modules[_spec.name] = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(samples)


@pytest.fixture(scope="module", params=RELEASES)
def old(request):
    return Path(__file__).with_name(request.param)


@pytest.fixture(scope="module")
def runs(old, tmp_path_factory):
    folder = tmp_path_factory.mktemp("stored")
    with tarfile.open(old / "runs.tar.xz") as archive:
        for entry in archive:
            (folder / entry.name).parent.mkdir(parents=True, exist_ok=True)
            (folder / entry.name).write_bytes(archive.extractfile(entry).read())
    return folder


@pytest.fixture(scope="module")
def ends(runs):
    return json.loads((runs / "ends.json").read_text())


def close(values):
    """Other processors round differently."""
    return pytest.approx(values, rel=1e-4, abs=1e-6)


@pytest.mark.slow
@pytest.mark.distributed
def test_checkpoints_of_loops_and_tasks_lead_where_they_did(old, runs, ends):
    resumed = samples.on_two_ranks(runs, True, same_base=old.name != "9a843c7")
    first, second = ends["trainings"]
    for name in [name for name in first if name.startswith("loop")]:
        # Each rank used to end with statistics of its own. Now all end with rank 0's.
        second[name][RUNNING_STATISTICS] = first[name][RUNNING_STATISTICS]
    for now, then in zip(resumed, ends["trainings"], strict=True):
        assert isinstance(now, dict), now
        for name in then:
            # 9a843c7 didn't average these.
            if old.name == "9a843c7" and name.startswith(("loop fedavg", "loop astw")):
                del now[name][RUNNING_STATISTICS], then[name][RUNNING_STATISTICS]
        assert [name for name in then if now[name] != close(then[name])] == []


@pytest.mark.slow
def test_a_server_resumes_to_the_same_model(runs, ends, tmp_path):
    folder = shutil.copytree(runs / "serve", tmp_path / "serve")
    assert samples.served(folder, 2) == close(ends["serve"])
    assert [run.status for run in read_record(folder).runs] == ["ok"]


@pytest.mark.parametrize("name", ["loop-0/record", "task-3/record", "serve"])
def test_records_are_read_and_drawn(name, runs):
    record = read_record(runs / name)
    assert (record.warnings, [run.status for run in record.runs]) == ([], ["ok"])
    render(runs / name)
    assert record.runs[0].start.method in (runs / name / "report.html").read_text()


def test_a_plan_is_read(runs):
    assert read_settings(runs / "plan.toml")["train.batch"] == 32
    assert load_cluster(str(runs / "plan.cluster.toml")).size == 4


@pytest.mark.slow
@only_the_last_release
def test_a_plan_has_the_keys_that_it_had(runs, ends):
    assert (
        ends["plan"].keys() <= json.loads(samples.thinwire(runs, f"{samples.PLAN} --json")).keys()
    )


def test_a_bench_card_is_read_and_compared(runs):
    assert "matmul 256" in [row.name for row in read_card(runs / "card.json").rows]
    assert "1.00×" in samples.thinwire(runs, "bench compare card.json card.json")


def test_a_scenario_is_read(runs):
    assert load_scenario(runs / "scenario.toml").tasks == load_scenario("cameras").tasks


@only_the_last_release
def test_a_scenario_costs_what_it_did(runs, ends):
    costs = [
        re.findall(r"([\d.]+)\s+J", x)
        for x in (samples.thinwire(runs, samples.PLACE), ends["place"])
    ]
    assert costs[0] == costs[1] != []


def test_key_files_are_read(runs):
    worker, server = read_keys(runs / "worker.key"), read_keys(runs / "server.key")
    assert worker.client_tls().cert_store_stats()["x509"] == 1
    assert server.pem.startswith(worker.pem)
    signature = hmac.new(samples.TOKEN.encode(), b"a\0b", "sha256").hexdigest()
    assert worker.sign("a", "b") == server.sign("a", "b") == signature


def test_new_key_files_have_the_same_sections(runs, tmp_path):
    for file in new_keys(tmp_path):
        texts = samples.without_secrets(file), (runs / file.name).read_text()
        now, then = (re.findall(r"\A\w+|-----.*", text) for text in texts)
        assert now == then
