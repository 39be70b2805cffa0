"""`thinwire compare --parts`: which methods get which shares, and what the command says."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import thinwire as tw
from thinwire.errors import InputError, ThinwireError
from thinwire.report import read_record
from thinwire.run._simulated import _compared, compare_script
from thinwire.run._tasks import compare as comparing
from thinwire.run.experiment import Job

MOONS = "thinwire.testing.toys:Moons"
PAIR = """
schema = 1
name = "pair"
latency = "0.01 ms"
[defaults]
link = "10 Gbit/s"
flops = "1 MFLOP/s"
memory_rate = "8 GB/s"
[[nodes]]
name = "fast"
[[nodes]]
name = "slow"
slowdown = 3.0
"""
SHORT = ["--task", MOONS, "--seeds=1", "--set=train.epochs=1", "--target=loss", "--processes=1"]
SPEED_UP = "--parts auto gives faster machines larger batches, which could make a step at most 2.0×"


@pytest.fixture(autouse=True)
def _files(tmp_path: Path) -> None:
    (tmp_path / "pair.toml").write_text(PAIR, "utf-8")
    (tmp_path / "even.toml").write_text(PAIR.replace("3.0", "1.0"), "utf-8")
    (tmp_path / "train.py").touch()


def jobs_of(methods: str, cluster: str = PAIR, task: str = MOONS, **asked: Any) -> dict[str, Job]:
    request = comparing.with_defaults(
        cluster=cluster, task=task, methods=tuple(methods.split()), seeds=(0,), **asked
    )
    return {job.label: job for job in comparing._prepare(request).jobs}


def unwrapped(text: str) -> str:
    return " ".join(text.split())


@pytest.mark.parametrize(
    ("method", "parts", "shares"),
    [
        ("ssgd", "", (16, 16)),
        ("ssgd", "auto", (24, 8)),
        ("diloco", "auto", (24, 8)),
        ("auto", "auto", (24, 8)),
        ("ddp", "auto", (16, 16)),
        ("ashl", "auto", (16, 16)),
        ("adsp", "auto", (16, 16)),
        ("diloco:pace=speed", "auto", (16, 16)),
        ("alone", "auto", (16,)),
        ("ddp", "1:7", (4, 28)),
        ("ashl", "0.5:1.5", (8, 24)),
        ("alone", "3:1", (16,)),
    ],
)
def test_each_method_gets_its_shares(method, parts, shares):
    job, _ = jobs_of(f"{method} topk", parts=parts, given={"train.batch": 16}).values()
    assert job.plan(256).shares == shares


def test_equal_overrules_a_recipes_batches_by_speed():
    for parts, has_equal_batches in (("", False), ("equal", True)):
        [job] = jobs_of("ddp", "three-pcs", "shakespeare", parts=parts).values()
        assert (len(set(job.shares)) == 1) == has_equal_batches


def test_auto_chooses_by_the_times_of_its_shares_and_keeps_equal_steps():
    [job] = jobs_of("auto", parts="auto").values()
    assert job.advice is not None
    fast, slow = job.advice.situation.step_times
    assert slow == pytest.approx(fast, rel=0.01)
    assert job.method.equal_steps


@pytest.mark.parametrize(
    ("cluster", "given", "parts"),
    [
        ("uneven-hosts", {}, "auto"),
        ("", {}, "auto"),
        ("office", {}, ""),
        ("uneven-hosts", {"lags.train.split": "by_speed"}, ""),
    ],
)
def test_only_the_scenario_has_parts_by_default(cluster, given, parts):
    assert comparing.with_defaults(cluster=cluster, task="characters", given=given).parts == parts


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--parts fast", "give auto, equal, or a number above 0 for each rank"),
        ("--parts 3:2:1", "has 3 numbers for 2 ranks"),
        ("--parts 3:2:1 train.py", "has 3 numbers for 2 ranks"),
        ("--parts auto --set train.split=equal", "--parts and train.split both divide"),
        ("--parts 3:1 --set ddp.train.split=by_speed", "--parts and ddp.train.split both divide"),
        ("--parts auto --methods alone,ddp", "has no effect on alone and ddp"),
        ("--parts 3:1 --methods alone train.py", "has no effect on alone"),
        ("--set train.split=3:2:1", "one number for each of the 2 workers"),
    ],
)
def test_wrong_or_idle_parts_are_refused_before_any_run(thinwire, tmp_path, line, message):
    code, _, err = thinwire("compare", "pair.toml", *line.split())
    assert code == 2
    assert message in unwrapped(err)
    assert not (tmp_path / "runs").exists()


def test_python_takes_the_proportions_as_numbers(tmp_path):
    with pytest.raises(InputError, match="--parts 3:2:1 has 3 numbers"):
        tw.compare(tmp_path / "pair.toml", task=MOONS, parts=(3, 2, 1))


@pytest.mark.parametrize(
    ("line", "is_said"),
    [
        ("pair.toml --methods ssgd", True),
        ("even.toml --methods ssgd", False),
        ("pair.toml --methods ssgd --parts equal", False),
        ("pair.toml --methods alone,ddp,ashl", False),
    ],
)
@pytest.mark.parametrize("what", [["train.py"], SHORT], ids=["script", "task"])
def test_one_line_says_what_parts_could_gain(thinwire, monkeypatch, line, what, is_said):
    def stop(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(comparing, "run_jobs", stop)
    monkeypatch.setattr(compare_script, "_run", stop)
    _, _, err = thinwire("compare", *line.split(), *what)
    assert "stopped" in err
    assert unwrapped(err).count(SPEED_UP) == is_said


@pytest.mark.slow
@pytest.mark.distributed
def test_a_resumed_task_keeps_its_parts_and_takes_ddps_steps_in_half_the_time(thinwire, tmp_path):
    def stop(*_: object) -> None:
        raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(comparing, "run_jobs", stop)
        thinwire("compare", "pair.toml", *SHORT, "--methods=ddp,ssgd", "--parts=auto", "--out=out")
    code, out, err = thinwire("compare", "--resume", "out")
    assert code == 0, err
    ddp, ssgd = sorted(read_record(tmp_path / "out").runs, key=lambda run: run.start.label)
    assert ssgd.evals[-1].loss == pytest.approx(ddp.evals[-1].loss, rel=1e-4)
    assert ddp.time / ssgd.time == pytest.approx(2, rel=0.02)
    assert "the batches are unequal, with 24:8 samples in ssgd." in unwrapped(out)


@pytest.mark.parametrize(
    ("flag", "expected"),
    [
        ([], ["equal", "equal", "equal"]),
        (["--parts=auto"], ["equal", "equal", "auto"]),
        (["--parts=equal"], ["equal", "equal", "equal"]),
        (["--parts=3:1"], ["equal", (3.0, 1.0), (3.0, 1.0)]),
    ],
)
def test_a_scripts_ranks_get_the_parts_also_after_a_resume(thinwire, monkeypatch, flag, expected):
    imposed = []

    @contextlib.contextmanager
    def failing_run(*_: object) -> Iterator[None]:
        _compared.join_comparison(0)
        monkeypatch.setenv(_compared._VARIABLE, "")  # a real rank pops only its copy
        raise ThinwireError("no script runs here")
        yield

    monkeypatch.setattr(compare_script, "recorded_run", failing_run)
    monkeypatch.setattr(_compared, "impose", lambda spec, on_start, parts: imposed.append(parts))
    monkeypatch.setattr(_compared, "when_trainer_imported", lambda patch: None)
    monkeypatch.setattr(_compared, "redirect_outputs", lambda folder: None)
    thinwire("compare", "pair.toml", "train.py", "--methods=alone,ddp,lags", "--out=out", *flag)
    assert imposed == expected
    thinwire("compare", "--resume", "out")
    assert imposed == 2 * expected


@pytest.mark.parametrize(("slowdown", "advice"), [("1.0", ""), ("10.0", "that of rank 0 alone")])
def test_auto_doesnt_take_a_small_batch_for_a_fast_machine(slowdown, advice):
    """Rank 1's steps are the shorter ones if it is as fast as rank 0."""
    job = jobs_of("auto", PAIR.replace("3.0", slowdown), parts="3:1")["auto"]
    assert ("One machine" in job.advice.announcement) == bool(advice)
    assert advice in job.advice.announcement
