"""`thinwire compare`: every method, every seed, one cluster, one record."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console

from thinwire._base.cores import num_processors
from thinwire._base.folders import Stopped, claim_folder
from thinwire._base.parts import parse_rank_parts
from thinwire._base.printing import progress
from thinwire.cluster import Cluster, cluster_from_toml, cluster_to_toml, load_cluster
from thinwire.errors import InputError
from thinwire.planner import predict
from thinwire.planner.workload import workload_of_task
from thinwire.report import (
    Eval,
    Follower,
    Line,
    LiveView,
    Recorder,
    Rendered,
    RunRecord,
    Sample,
    parse_target,
    read_record,
    render,
)
from thinwire.report.heading import header
from thinwire.report.sample import print_samples
from thinwire.report.target import target_meaning
from thinwire.run._tasks import example
from thinwire.run._tasks.parts import (
    refuse_idle_parts,
    speed_up_line,
    split_key,
    with_note_on_batches,
    with_parts,
)
from thinwire.run._tasks.pool import Failure, run_jobs, threads_of
from thinwire.run._tasks.recipes import DEFAULT_METHODS, TARGETS, on_slow_link, recipes_for
from thinwire.run._tasks.weights import KeptWeights, weights_file
from thinwire.run.experiment import Job, resolve_auto, run_virtual
from thinwire.run.settings import Assigned, MethodSpec, assign
from thinwire.seeds import seed_for
from thinwire.tasks import Task, load_task
from thinwire.tasks.text import AbstractText
from thinwire.units import format_time
from thinwire.worker.parts import parts_of

_MINUTE = 52.0
"""Seconds until the winner stops training; starting and the report take the rest of a minute."""

_MODEL_FILE = "model.pt"

_LEAST, _MOST = 0.5, 4.0
"""How long the winner trains on, in lengths of its compared run. The schedule starts again, which
a shorter run doesn't repay."""


@dataclass(frozen=True, kw_only=True)
class Comparing:
    """What to compare, on what, how often.

    Args:
        cluster: a preset's name or a TOML file; or a cluster's TOML text in a resumed run.
        task: a key of TASKS or `module:Class`.
        data: where the task's data are, if it needs any.
        methods: as `MethodSpec.parse` reads them.
        seeds: each method runs once with each.
        target: the accuracy to which time is measured: "0.95", or "97%" of the baseline's best;
            None is the task's own.
        given: flat settings, as `--set` gives them.
        parts: the value of `--parts`; "" leaves the batches to `train.split`.
        processes: runs at a time; 0 is one per core.
        prompt: of a text task: the winner trains on, and continues it; "" for neither.
        command: for the record; None is this process's command line.
    """

    cluster: str = "office"
    task: str = "digits"
    data: str | None = None
    methods: tuple[str, ...] = DEFAULT_METHODS
    seeds: tuple[int, ...] = (0, 1, 2)
    target: str | None = None
    given: Mapping[str, Any] = field(default_factory=dict)
    parts: str = ""
    processes: int = 0
    prompt: str = ""
    command: tuple[str, ...] | None = None


def with_defaults(
    *,
    cluster: str = "",
    task: str = "",
    methods: tuple[str, ...] = (),
    seeds: tuple[int, ...] | None = None,
    prompt: str | None = None,
    **others: Any,
) -> Comparing:
    """A request from what the user named; the task decides the rest. See `Comparing`."""
    base = Comparing(**others)
    if base.parts:
        refuse_idle_parts([MethodSpec.parse(method).name for method in methods], base.parts)
    customized = bool(methods or base.given or base.target or base.data)
    task = task or example.default_task(cluster, customized)
    if task == example.TASK:
        base = replace(base, cluster=example.CLUSTER, methods=example.METHODS, seeds=(0,))
        if base.data is None:
            base = replace(base, prompt=example.PROMPT)
        else:  # another text has other characters and losses
            base = replace(base, target=base.target or "loss")
    elif task == example.UNEVEN_TASK:
        published = tuple(example.UNEVEN_TUNED)
        base = replace(base, cluster=example.UNEVEN_CLUSTER, methods=published, seeds=(0,))
        if cluster in ("", example.UNEVEN_CLUSTER) and not split_key(base.given):
            base = replace(base, parts=base.parts or "auto")
    return replace(
        base,
        cluster=cluster or base.cluster,
        task=task,
        methods=methods or base.methods,
        seeds=base.seeds if seeds is None else seeds,
        prompt=base.prompt if prompt is None else prompt,
    )


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """What came of it: the run folder, and the runs that failed."""

    folder: Path
    failures: tuple[Failure, ...]


@dataclass(frozen=True, kw_only=True)
class _Ready:
    """A request with everything looked up and checked."""

    request: Comparing
    jobs: tuple[Job, ...]
    task: Task
    make_task: Callable[[], Task]
    steps: dict[str, int]


def compare(
    request: Comparing,
    folder: Path | None,
    console: Console,
    *,
    done: frozenset[tuple[str, int]] = frozenset(),
) -> Outcome:
    """Run what is asked for that is not done, then report on all of it.

    Args:
        request: what to compare.
        folder: the run folder, made if missing; None is a new one under `runs`.
        console: for the results; progress goes to the error stream.
        done: (label, seed) that the record already holds.

    Raises:
        InputError: anything that can be corrected, before the first run begins.
        Stopped: the user stopped it.
    """
    until = time.monotonic() + _MINUTE
    ready = _prepare(request)
    folder = claim_folder(folder, "compare")
    try:
        failures = _run_all(ready, folder, done)
        rendered = render(folder, target=ready.request.target, console=console)
        if request.prompt:
            _continue_prompt(ready, rendered, console, until - time.monotonic())
    except KeyboardInterrupt:
        raise Stopped(folder) from None
    return Outcome(folder=folder, failures=tuple(failures))


def named_cluster(text: str) -> Cluster:
    """A preset, a file, or the TOML text that a record holds."""
    return cluster_from_toml(text, "record") if "\n" in text else load_cluster(text)


def _prepare(request: Comparing) -> _Ready:
    cluster = named_cluster(request.cluster)
    specs = method_specs(request.methods)
    seeds = _seeds(request.seeds)
    target = request.target or TARGETS.get(request.task)
    if target is not None:
        parse_target(target, {spec.label: 1.0 for spec in specs})
    parts = parse_rank_parts(request.parts, cluster.size) if request.parts else None
    if parts and (key := split_key(request.given)):
        raise InputError(f"--parts and {key} both divide the batch: give only one of them")
    tuned = recipes_for(request.task, *(spec.name for spec in specs), parts=parts)
    assigned = assign(specs, request.given, tuned)
    if (request.task, cluster.name) == (example.UNEVEN_TASK, example.UNEVEN_CLUSTER):
        pairs = zip(specs, assigned, strict=True)
        assigned = [on_slow_link(spec, settings, request.given) for spec, settings in pairs]
    limit = _train_limit(specs, assigned)
    make_task = partial(load_task, request.task, request.data, train_limit=limit)
    task = make_task()
    task.train_data()  # a missing data set is known now, not in the middle
    if request.prompt:
        if not isinstance(task, AbstractText):
            raise InputError(
                f"--prompt has no effect on task {request.task}: it is not a text task"
            )
        task.encode(request.prompt)
    jobs = [
        replace(Job.of(spec, a, cluster, seed), timeline=seed == seeds[0])
        for seed in seeds
        for spec, a in zip(specs, assigned, strict=True)
    ]
    if parts:
        jobs = with_note_on_batches([with_parts(job, parts) for job in jobs])
    jobs = [resolve_auto(job, task) for job in jobs]
    for division in dict.fromkeys(a.train.parts for a in assigned if a.train.parts):
        parts_of(division, task.train_data()[1], cluster.size, seeds[0])  # raises before any run
    return _Ready(
        request=replace(request, cluster=cluster_to_toml(cluster), seeds=seeds, target=target),
        jobs=tuple(jobs),
        task=task,
        make_task=make_task,
        steps={j.label: j.plan(task.num_train).steps for j in jobs},
    )


def _run_all(ready: _Ready, folder: Path, done: frozenset[tuple[str, int]]) -> list[Failure]:
    request = ready.request
    jobs = [job for job in ready.jobs if (job.label, job.seed) not in done]
    follower, labels = Follower(folder, from_end=True), list(ready.steps)
    with Recorder(folder) as recorder:
        recorder.write(header(_settings(request, labels), request.cluster, request.command))
    if not jobs:
        return []
    _introduce(ready)
    with LiveView(len(jobs), console=progress(), num_steps=ready.steps, labels=labels) as view:
        return run_jobs(
            jobs,
            ready.make_task,
            folder,
            request.processes or num_processors(),
            lambda: view.feed_all(follower.poll()),
            bool(request.prompt),
        )


def _introduce(ready: _Ready) -> None:
    """Say what is compared, since much of it may be defaults."""
    request, job, say = ready.request, ready.jobs[0], progress().print
    cluster, is_example = job.cluster, request.task == example.TASK
    what = f"a small GPT ({request.task})" if is_example else request.task
    about = f" ({cluster.description})" if cluster.description else ""
    say(f"Training {what} on the simulated cluster {cluster.name}{about}.")
    if request.target is not None:
        say(target_meaning(request.target))
    if is_example and cluster.size > 1:
        workload = workload_of_task(ready.task, request.task, job.train.batch, None)
        by_method = {each.method: each for each in predict(workload, cluster)}
        say(
            f"The fastest machine computes a batch in {format_time(by_method['alone'].compute)}; "
            f"DDP needs {format_time(by_method['ddp'].communication)} to exchange its gradients."
        )
    has_decided = request.parts or split_key(request.given)
    could_gain = any(with_parts(each, "auto").shares != each.shares for each in ready.jobs)
    if could_gain and not has_decided and (line := speed_up_line(cluster)):
        say(line)


def _continue_prompt(ready: _Ready, found: Rendered, console: Console, seconds: float) -> None:
    """Add the winner's text to the report, unless there is no winner, or a text already."""
    record, chosen, folder = found.record, found.comparison.chosen, found.record.folder
    if chosen is None or any(run.samples for run in record.runs):
        return
    run = next(run for run in record.of(chosen.label) if run.status == "ok")
    job = next(job for job in ready.jobs if job.run == run.start.run)
    if not (file := weights_file(folder, job.run)).exists():
        progress().print(f"The prompt is not continued: {file} is missing.")
        return
    assert isinstance(ready.task, AbstractText)
    sample = _train_on(job, run, ready.task, folder, ready.request.prompt, seconds)
    with Recorder(folder) as recorder:
        recorder.write(sample)
    found = render(folder, target=ready.request.target, console=Console(quiet=True))
    print_samples(found.record, console)
    console.print(f"\nModel: {folder / _MODEL_FILE}", highlight=False, markup=False, soft_wrap=True)


def _train_on(
    job: Job, run: RunRecord, task: AbstractText, folder: Path, prompt: str, seconds: float
) -> Sample:
    """Train on from a run's weights for about so many real seconds, save them, and write a text."""
    assert run.end is not None
    kept = KeptWeights(task, weights_file(folder, job.run))
    steps, time, loss = run.end.steps, run.end.time, run.evals[-1].loss
    length = min(seconds / run.end.wall, _MOST)
    if length >= _LEAST:
        progress().print(f"\n{job.label} trains on for about {length * run.end.wall:.0f} s ...")
        train = replace(job.train, epochs=length * job.train.epochs, evals=1)
        more = replace(job, train=train, seed=seed_for(job.seed, "train on"), timeline=False)
        lines: list[Line] = []
        with threads_of(more):
            end = run_virtual(more, kept.as_task(), lines.append)
        steps, time = steps + end.steps, time + end.time
        loss = [line.loss for line in lines if isinstance(line, Eval)][-1]
    kept.save(folder / _MODEL_FILE)
    model = task.model()
    model.load_state_dict(kept.last)
    text = task.continue_text(model, prompt, 160, temperature=0.5, seed=job.seed)[len(prompt) :]
    return Sample(run=job.run, prompt=prompt, text=text, steps=steps, time=time, loss=loss)


def _train_limit(specs: Sequence[MethodSpec], assigned: Sequence[Assigned]) -> int | None:
    """The one of all methods: they are compared on the same data."""
    limits = [a.train.train_limit for a in assigned]
    for spec, limit in zip(specs, limits, strict=True):
        if limit != limits[0]:
            raise InputError(
                f"train_limit = {limit} for {spec.label}, {limits[0]} for {specs[0].label}: all "
                "methods see the same data; give train.train_limit"
            )
    return limits[0]


def resume(folder: Path, console: Console, processes: int = 0) -> Outcome:
    """Finish a comparison that was stopped: its settings, the runs it lacks.

    Args:
        folder: the run folder.
        console: for the results.
        processes: runs at a time; 0 is as before.

    Raises:
        InputError: no record there, or one that is not a comparison's.
    """
    record = read_record(folder)
    settings = record.header.settings
    if settings.get("verb") != "compare":
        raise InputError(f"{folder} holds no comparison to resume")
    request = Comparing(
        cluster=record.header.cluster,
        task=settings["task"],
        data=settings["data"],
        methods=tuple(settings["specs"]),
        seeds=tuple(settings["seeds"]),
        target=settings["target"],
        given=settings["given"],
        parts=settings.get("parts", ""),
        processes=processes or settings["processes"],
        prompt=settings.get("prompt", ""),
    )
    return compare(request, folder, console, done=frozenset(record.done()))


def method_specs(methods: Sequence[str]) -> list[MethodSpec]:
    """The methods of a comparison: at least one, and none twice."""
    specs = [MethodSpec.parse(m) for m in methods]
    labels = [spec.label for spec in specs]
    for label in labels:
        if labels.count(label) > 1:
            raise InputError(f"method {label!r} is asked for twice")
    if not specs:
        raise InputError("no methods: name at least one, as in --methods ssgd,gtopk")
    return specs


def _seeds(seeds: Sequence[int]) -> tuple[int, ...]:
    if not seeds or min(seeds) < 0 or len(set(seeds)) != len(seeds):
        raise InputError(f"seeds = {list(seeds)}: give distinct whole numbers, 0 or more")
    return tuple(seeds)


def _settings(request: Comparing, labels: list[str]) -> dict[str, Any]:
    return {
        "verb": "compare",
        "task": request.task,
        "data": request.data,
        "methods": labels,
        "specs": list(request.methods),
        "seeds": list(request.seeds),
        "target": request.target,
        "given": dict(request.given),
        "processes": request.processes,
        **({"parts": request.parts} if request.parts else {}),
        **({"prompt": request.prompt} if request.prompt else {}),
    }
