"""Processes of `thinwire run` die, leave and join. Files order the events, not clocks."""

from __future__ import annotations

import os
import signal
import time
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

from thinwire.report import read_record
from thinwire.run._tasks.real import Running, run_here
from thinwire.testing.processes import Ended, run_processes
from thinwire.testing.toys import Moons
from thinwire.wire._late_join import LateJoin

pytestmark = [pytest.mark.slow, pytest.mark.distributed]


def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.02)


@dataclass(frozen=True, kw_only=True)
class Scripted(Moons):
    """Before its N-th gradient a process does what its variable AT_N says."""

    def model(self):
        return torch.nn.Linear(2, 999) if "LARGER" in os.environ else super().model()

    def train_data(self):
        x, y = super().train_data()
        return x + ("SHIFTED" in os.environ), y

    def loss(self, model, x, y):
        seen = vars(model).setdefault("seen", [])
        seen.append(len(x))
        for word in os.environ.get(f"AT_{len(seen)}", "").split():
            if word.startswith("SIG"):
                os.kill(os.getpid(), signal.Signals[word])
            elif word.startswith("+"):
                Path(word[1:]).touch()
            else:
                wait_for(word)
        return super().loss(model, x, y)


def run(rank, size, folder, method, given, resume):
    os.chdir(folder)
    if name := os.environ.get("LATE"):
        wait_for(name)
        ask = LateJoin.request

        def request_and_tell(late_join):
            try:
                return ask(late_join)
            finally:
                Path(f"{name}-knocks").touch()

        LateJoin.request = request_and_tell
    request = Running(
        cluster="office",
        method=method,
        task=f"{__name__}:Scripted",
        seed=int(os.environ.get("SEED", "0")),
        given={"train.batch": 4, "train.epochs": 8, **given},
        out=Path(os.environ["OUT"]),
        resume=resume,
    )
    return run_here(request)


def start(folder, size, scripts, method="ssgd", resume=None, given=None):
    """Exit codes, the run and the record's text; `scripts` are a rank and its variables each."""
    out = folder / f"run{len(list(folder.glob('run*')))}"
    ranks, env_of = zip(*scripts, strict=True)
    env = {"OMP_NUM_THREADS": "1", "OUT": str(out), "THINWIRE_TOKEN": "secret" * 3}
    args = folder, method, given or {"wire.losses": "elastic"}, resume
    codes = run_processes(run, size, *args, env=env, env_of=env_of, ranks=ranks)
    return codes, read_record(out).runs[0], (out / "record.jsonl").read_text()


@pytest.fixture(scope="module")
def quiet_loss(tmp_path_factory):
    return start(tmp_path_factory.mktemp("quiet"), 1, [(0, {})])[1].evals[-1].loss


def test_processes_die_leave_and_join_and_the_model_is_the_same(tmp_path, quiet_loss):
    codes, found, text = start(
        tmp_path,
        3,
        [
            (
                0,
                {
                    "AT_18": "+a a-knocks",
                    "AT_28": "+b b-knocks +d d-knocks +e e-knocks +c c-knocks",
                },
            ),
            (1, {"AT_14": "SIGKILL"}),
            (2, {"AT_48": "SIGTERM"}),
            (1, {"LATE": "a"}),
            (4, {"LATE": "b", "WORLD_SIZE": "8", "SEED": "1"}),
            (5, {"LATE": "c", "WORLD_SIZE": "8"}),
            (6, {"LATE": "d", "WORLD_SIZE": "8", "LARGER": "1"}),
            (7, {"LATE": "e", "WORLD_SIZE": "8", "SHIFTED": "1"}),
        ],
    )
    assert "secret" not in text
    assert "rank 7 can't join: its data" in str(codes.pop())
    assert "rank 6 can't join: its model is '2997 parameters" in str(codes.pop())
    assert "rank 4 can't join: its seed is '1', the run's is '0'" in str(codes.pop(4))
    assert codes == [0, Ended(-9), 0, 0, 0]
    assert "died: continuing from step 10 with 2 of 8" in text
    assert "joined: continuing from step 30 with 4 of 8" in text
    assert "left: continuing from step 50 with 3 of 8" in text
    assert (found.end.status, found.end.agree) == ("ok", True)
    assert found.evals[-1].loss == pytest.approx(quiet_loss, rel=1e-4)


def test_an_elastic_run_is_resumed_from_the_state_of_rank_0(tmp_path, quiet_loss):
    codes, _, _ = start(tmp_path, 2, [(0, {"AT_14": "SIGTERM"}), (1, {})], resume="saved")
    assert "has lost rank 0" in str(codes[1])
    codes, found, text = start(tmp_path, 2, [(0, {}), (1, {})], resume="saved")
    assert "resumes after step 20" in text
    assert (codes, found.end.agree) == ([0, 0], True)
    assert found.evals[-1].loss == pytest.approx(quiet_loss, rel=1e-4)
