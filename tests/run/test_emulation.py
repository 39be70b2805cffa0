"""Uneven speeds on real processes."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from thinwire.cluster import cluster_to_toml
from thinwire.run._tasks import real
from thinwire.testing.processes import run_processes


def sleeps(rank: int, size: int, folder: str) -> bool:
    slept: list[float] = []
    real.SleepingStopwatch = partial(real.SleepingStopwatch, sleep=slept.append)
    request = real.Running(
        cluster=f"{folder}/two.toml",
        task="thinwire.testing.toys:Moons",
        given={"train.epochs": 0.5, "wire.emulate": True},
        out=Path(folder, "out"),
    )
    real.run_here(request)
    return bool(slept)


@pytest.mark.distributed
def test_only_the_slow_rank_sleeps_and_the_report_says_so(tmp_path, make_cluster):
    (tmp_path / "two.toml").write_text(cluster_to_toml(make_cluster(2, (1.0, 100.0))))
    assert run_processes(sleeps, 2, str(tmp_path)) == [False, True]
    assert "Emulated: " in (tmp_path / "out/report.html").read_text()
