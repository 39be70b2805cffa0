"""The training behind `thinwire plan --pilot`: a plan's best methods on a task, for a short while.

Jobs, pool, record and display are those of `thinwire compare`; only what is made of the record
differs, see `thinwire.planner.pilot`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from thinwire._base.cores import num_processors
from thinwire._base.folders import claim_folder
from thinwire.cluster import Cluster, cluster_to_toml
from thinwire.errors import InputError
from thinwire.planner import Plan
from thinwire.planner.pilot import (
    BASELINE,
    Curve,
    Pilot,
    curve_of_points,
    judge,
    pilot_rows,
    pilot_steps,
)
from thinwire.planner.workload import model_of, table_of_task
from thinwire.report import Follower, LiveView, Recorder, RunRecord, read_record
from thinwire.report.heading import header
from thinwire.run._tasks.pool import Failure, run_jobs
from thinwire.run._tasks.recipes import RECIPES, TARGETS, recipes_for
from thinwire.run.experiment import Job
from thinwire.run.settings import Assigned, MethodSpec, TrainSettings, assign
from thinwire.tasks import Task, load_task
from thinwire.units import format_count

PATIENCE = 300.0
"""Seconds of this machine's time after which a pilot ends, whatever is left to do."""

_SET_BY_PILOT = ("epochs", "batch", "split", "train_limit")
_EVALS = (4, 30)
"""Fewest and most tests of a run; between them, so many that testing takes as long as training."""

_TESTS, _TESTED = 8, 500
"""A task that can do with fewer test samples is given so many that this number of tests takes as
long as training, but no fewer than the second."""


@dataclass(frozen=True, kw_only=True)
class Piloting:
    """What to train, where, how long.

    Args:
        cluster: of the plan.
        task: a key of TASKS or `module:Class`.
        data: where the task's data are, if it needs any.
        methods: to be trained.
        batch: samples per worker and step, 1 or more; None: as in the task's tuned settings.
        steps: of each run with all workers, 1 or more; None: about half a minute in all.
        seed: 0 or more.
        given: flat training settings, as `--set` gives them.
        processes: runs at a time; 0 is one per core.
    """

    cluster: Cluster
    task: str
    methods: tuple[MethodSpec, ...] = ()
    data: str | None = None
    batch: int | None = None
    steps: int | None = None
    seed: int = 0
    given: Mapping[str, Any] = field(default_factory=dict)
    processes: int = 0

    def __post_init__(self) -> None:
        for key, least in (("steps", 1), ("batch", 1), ("seed", 0)):
            value = getattr(self, key)
            if value is not None and value < least:
                raise InputError(f"pilot {key} = {value}; allowed: a whole number, {least} or more")
        for key in self.given:
            if "train." in key and key.rpartition(".")[2] in _SET_BY_PILOT:
                raise InputError(f"{key} has no effect on a pilot, which takes it from the plan")
        # Settings of all methods can be checked before it is known which methods are trained.
        common = {k: value for k, value in self.given.items() if k.startswith(("train.", "wire."))}
        assign([MethodSpec(name=BASELINE)], common, {})


@dataclass(frozen=True, kw_only=True)
class Trained:
    """What came of it.

    Args:
        curves: by label, of all runs that began.
        steps: asked for, of each run with all workers.
        batch: samples per worker and step.
        notes: of settings, failures, and what is missing.
        stopped: the user stopped it.
        folder: of the record.
    """

    curves: dict[str, Curve]
    steps: int
    batch: int
    notes: tuple[str, ...]
    stopped: bool
    folder: Path


class _OutOfTimeError(Exception):
    """Patience is at its end."""


def own_settings(task: str) -> TrainSettings:
    """The training settings that are tuned for a task, or the defaults."""
    return TrainSettings(**RECIPES.get(task, {}))


def run_pilot(request: Piloting, plan: Plan, best: int) -> Pilot:
    """Train a plan's baselines and so many of its lossy rows, and rank them by loss per second."""
    rows, job, notes = pilot_rows(plan, best), plan.workload, []
    specs = [MethodSpec(name=row.program, settings=row.settings) for row in rows[1:]]
    trained = train_pilot(replace(request, methods=(MethodSpec(name=BASELINE), *specs)))
    if plan.chosen and plan.chosen.without:
        notes.append("The advice is not among these: a pilot trains on all machines.")
    curves = trained.curves
    if (job.name, job.batch) != (model_of(request.task), trained.batch):
        curves = {label: replace(curve, times=()) for label, curve in curves.items()}
    if job.name != model_of(request.task):
        own = format_count(table_of_task(load_task(request.task, request.data)).num_params)
        notes.append(
            f"Loss by step is that of the model of {request.task} ({own} parameters, batch "
            f"{trained.batch}), time per step that of {job.name} ({format_count(job.num_params)}, "
            f"batch {job.batch}): a lossy method may cost {job.name} more, or less."
        )
    notes += [
        *trained.notes,
        "One seed, and the start of a training: a few per cent may be chance, and a method may "
        "fall behind later. `thinwire compare` trains to the end.",
        f"All curves: thinwire report {trained.folder}",
    ]
    return judge(plan, rows, curves, notes, task=request.task, steps=trained.steps,
                 batch=trained.batch, seed=request.seed, folder=str(trained.folder),
                 stopped=trained.stopped)  # fmt: skip


def train_pilot(
    request: Piloting, folder: Path | None = None, *, patience: float = PATIENCE
) -> Trained:
    """Train each method once. Ctrl-C, or the end of patience, keeps what was measured.

    Args:
        request: what to train.
        folder: for the record, made if missing; None is a new one under `runs`.
        patience: seconds.

    Raises:
        InputError: anything that can be corrected, before the first run begins.
    """
    task = load_task(request.task, request.data)
    task.train_data()  # a missing data set is known now, not in the middle
    specs = request.methods
    tuned = recipes_for(request.task, *(spec.name for spec in specs))
    assigned = assign(specs, request.given, tuned)
    batch = request.batch or assigned[0].train.batch
    flops, size = 3.0 * task.flops_per_sample, request.cluster.size
    steps = request.steps or pilot_steps(flops, batch, size, len(specs))
    make_task, tested, shortened = _shortened(request, task, steps * batch * size)
    jobs = _jobs(request, task, tested, assigned, steps, batch)
    folder = claim_folder(folder, "pilot")
    with Recorder(folder) as recorder:
        recorder.write(header(_settings(request), cluster_to_toml(request.cluster)))
    ended, failures = _run_all(request, jobs, make_task, task.num_train, folder, patience)
    curves = {run.start.label: _curve(run, jobs) for run in read_record(folder).runs}
    return Trained(
        curves=curves,
        steps=steps,
        batch=batch,
        notes=(*_notes(request, jobs[0].train), *shortened, *_endings(ended, failures)),
        stopped=ended == "stopped",
        folder=folder,
    )


def _shortened(
    request: Piloting, task: Task, samples: int
) -> tuple[Callable[[], Task], int, list[str]]:
    """What makes the task, in another process, with as many test samples as a run on so many
    samples can afford; how many these are; what is to be said of that."""
    have, enough = len(task.test_data()[1]), max(_TESTED, 3 * samples // _TESTS)
    whole: Callable[[], Task] = partial(load_task, request.task, request.data)
    if have <= enough:
        return whole, have, []
    make = partial(load_task, request.task, request.data, test_limit=enough)
    try:
        make()
    except InputError:  # the task has no such setting
        return whole, have, []
    return make, enough, [f"Tested on the first {enough:,} of {have:,} test samples."]


def _jobs(
    request: Piloting, task: Task, tested: int, assigned: Sequence[Assigned], steps: int, batch: int
) -> list[Job]:
    """A run of each method on as many samples."""
    samples, (fewest, most) = steps * batch * request.cluster.size, _EVALS
    # A test costs a forward pass of each test sample, a third of what a training sample does.
    evals = max(fewest, min(most, 3 * samples // max(1, tested)))
    cluster, epochs, jobs = request.cluster.always_there(), samples / task.num_train, []
    for spec, own in zip(request.methods, assigned, strict=True):
        train = replace(own.train, batch=batch, epochs=epochs, evals=evals, split="equal")
        jobs.append(Job.of(spec, replace(own, train=train), cluster, request.seed))
    return jobs


def _run_all(
    request: Piloting,
    jobs: list[Job],
    make_task: Callable[[], Task],
    num_train: int,
    folder: Path,
    patience: float,
) -> tuple[str, list[Failure]]:
    """How it ended ("", "late" or "stopped"), and the jobs that failed."""
    follower = Follower(folder, from_end=True)
    steps = {job.label: job.plan(num_train).steps for job in jobs}
    until = time.monotonic() + patience
    with LiveView(len(jobs), num_steps=steps, labels=[job.label for job in jobs]) as view:

        def watch() -> None:
            view.feed_all(follower.poll())
            if time.monotonic() > until:
                raise _OutOfTimeError

        try:
            failures = run_jobs(
                jobs, make_task, folder, request.processes or num_processors(), watch
            )
        except KeyboardInterrupt:
            return "stopped", []
        except _OutOfTimeError:
            return "late", []
    return "", failures


def _curve(run: RunRecord, jobs: Sequence[Job]) -> Curve:
    """By steps of one batch per worker: two methods' records count their steps each in its way."""
    job = next(job for job in jobs if job.label == run.start.label)
    each = job.train.batch * len(job.placement)
    points = [(line.samples / each, line.loss, line.accuracy) for line in run.evals]
    curve = curve_of_points(run.start.label, points, whole=run.status == "ok")
    return replace(curve, times=tuple(line.time for line in run.evals[: len(curve.steps)]))


def _notes(request: Piloting, train: TrainSettings) -> list[str]:
    """How well the training is tuned."""
    if request.task not in RECIPES:
        return [
            f"Nothing is tuned for {request.task}: learning rate {train.lr:g}, momentum "
            f"{train.momentum:g}, or what --set says; a method that needs others looks worse."
        ]
    tuned = own_settings(request.task).batch
    text = f"Learning rates are tuned for {request.task} with each method's usual settings"
    if request.batch not in (None, tuned):
        text += f" and batches of {tuned}, not {request.batch}"
    return [f"{text}: other densities and longer periods take the same."]


def _endings(ended: str, failures: Sequence[Failure]) -> list[str]:
    notes = {
        "stopped": ["Stopped before its end: what is not here was not measured."],
        "late": ["Stopped at the time limit: --pilot-steps takes fewer steps."],
    }.get(ended, [])
    failed = [f"{f.run.rpartition('/')[0]} failed: {_line_of(f.reason)}" for f in failures]
    return [*notes, *failed]


def _line_of(reason: str) -> str:
    """The message: a traceback's last line, or else the first one."""
    lines = reason.strip().splitlines() or [""]
    return lines[-1 if lines[0].startswith("Traceback") else 0]


def _settings(request: Piloting) -> dict[str, Any]:
    return {
        "verb": "pilot",
        "task": request.task,
        "data": request.data,
        "methods": [spec.label for spec in request.methods],
        "seeds": [request.seed],
        "target": TARGETS.get(request.task),
        "given": dict(request.given),
    }
