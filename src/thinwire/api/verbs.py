"""The commands `compare`, `plan` and `simulate` as functions."""

from __future__ import annotations

import dataclasses
import os
import shlex
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console

from thinwire.api._arguments import File, class_name, cluster_name, method_specs, setting_text
from thinwire.api._command import run_command
from thinwire.api._jobs import compare_task
from thinwire.api.results import PlanResult, RunResult
from thinwire.cli import planning
from thinwire.cli.plan_picture import timelines_svg
from thinwire.cluster import Cluster
from thinwire.errors import InputError, ThinwireError, nearest
from thinwire.planner import Plan, plan_report
from thinwire.run.folders import refuse_used

if TYPE_CHECKING:
    from thinwire.methods import Method
    from thinwire.tasks import Task

__all__ = ["compare", "plan", "simulate"]


def compare(
    cluster: File | Cluster = "",
    script: File = "",
    *,
    args: str | Sequence[object] = (),
    task: str | type[Task] = "",
    data: File | None = None,
    methods: str | Sequence[str | Method | type[Method]] = (),
    seeds: int | Sequence[int] | None = None,
    target: str | float | None = None,
    settings: Mapping[str, Any] | None = None,
    prompt: str | None = None,
    workers: int = 0,
    processes: int = 0,
    out: File | None = None,
) -> RunResult:
    """Train with several methods on a simulated cluster and recommend one.

        tw.compare()
        tw.compare("office", task="digits", methods=["alone", "ddp", "gtopk:density=0.05"])
        tw.compare("train.py", methods=["ddp", "diloco"], args="--epochs 2")

    The defaults are those of `thinwire compare`. A run that fails gives a warning.

    Args:
        cluster: a preset, a TOML file or a `Cluster`. It may be left out before a script.
        script: a .py file that calls `tw.distribute`, instead of a task.
        args: the script's command line.
        task: a name, "module:Class" or a class.
        data: where the task's data are.
        methods: names with settings after colons, classes, or their instances.
        seeds: how many, or which.
        target: what the methods are timed to: 0.95, "95% of alone" or "loss 2.1".
        settings: as `--set` takes them: {"train.lr": 0.1}.
        prompt: text that the winner of a text task continues; "" skips that.
        workers: run the script on the first machines only.
        processes: runs at a time; 0 is one per core.
        out: the run folder; by default a new one in `runs`.

    Raises:
        InputError: an argument that is wrong or has no effect.
        ThinwireError: every run failed.
    """
    cluster, script = _in_order(cluster, script)
    names = method_specs(methods)
    task = class_name(task) if isinstance(task, type) else task
    if not isinstance(task, str):
        raise InputError(f"task = {task!r}: give its class, with the settings as defaults")
    given, folder = dict(settings or {}), None if out is None else Path(out)
    listed = seeds if seeds is None or isinstance(seeds, int | str) else ",".join(map(str, seeds))
    words = _options(task=task or None, data=data, methods=",".join(names) or None, seeds=listed,
                     target=target, prompt=prompt, workers=workers or None,
                     processes=processes or None)  # fmt: skip
    words += [f"--set={key}={setting_text(value)}" for key, value in given.items()]
    if script:
        if any(name.startswith("__main__:") for name in names):
            raise InputError(
                "a script's processes can't import a class from here: put it in a file"
            )
        return _checked(_run_script("compare", cluster, script, args, words, folder))
    if args or workers:
        raise InputError(f"{'args' if args else 'workers'} has no effect without a script")
    refuse_used(folder)
    with cluster_name(cluster) as name:
        outcome = compare_task(
            folder,
            Console(quiet=True, force_jupyter=False),
            cluster=name,
            task=task,
            data=None if data is None else os.fspath(data),
            methods=names,
            seeds=seeds,
            target=None if target is None else str(target),
            given=given,
            prompt=prompt,
            processes=processes,
            command=("thinwire", "compare", *filter(None, [name]), *words),
        )
    return _checked(RunResult(outcome.folder), {f.run: f.reason for f in outcome.failures})


def simulate(
    cluster: File | Cluster = "",
    script: File = "",
    *,
    args: str | Sequence[object] = (),
    workers: int = 0,
    link_model: str = "fair",
    seed: int = 0,
    out: File | None = None,
) -> RunResult:
    """Run a training script, as it is, on a simulated cluster.

        tw.simulate("train.py")
        tw.simulate("office", "train.py", args="--epochs 2", workers=4)

    Args:
        cluster: a preset, a TOML file or a `Cluster`; "three-pcs" if left out.
        script: a .py file that uses `tw.distribute` or DistributedDataParallel.
        args: its command line.
        workers: use the first machines only.
        link_model: "fair": streams share a link; "queue": they take turns.
        seed: of the cluster's jitter.
        out: the run folder; by default a new one in `runs`.

    Raises:
        InputError: an argument that is wrong.
        ThinwireError: the script failed.
    """
    cluster, script = _in_order(cluster, script)
    words = _options(workers=workers, link_model=link_model, seed=seed)
    return _run_script("simulate", cluster, script, args, words, None if out is None else Path(out))


def plan(
    cluster: File | Cluster = "",
    *,
    model: str = "",
    batch: int | None = None,
    nodes: int = 0,
    link: str = "",
    methods: str | Sequence[str | Method | type[Method]] = (),
    simulate: bool | None = None,
    **options: Any,
) -> PlanResult:
    """Predict each method's speed and traffic, without training. Accuracy is not considered.

        tw.plan(model="resnet50", nodes=4, link="1gbit")
        tw.plan("two-sites", params=124e6, step_time=0.4, methods=["diloco"])

    Args:
        cluster: a preset, a TOML file or a `Cluster`; or give `nodes` and `link`.
        model: a known model, or "module:function" that returns a torch module.
        batch: samples per worker and step; by default 32, or a task's own.
        nodes: number of equal machines on one switch.
        link: each machine's link: "1gbit", "100 Mbit/s".
        methods: simulate these beside the baselines.
        simulate: simulate the methods' messages (up to a minute) instead of using formulas. By
            default only where another argument needs it.
        options: as in `thinwire plan -h`: params, step_time, latency, gpu, device_flops, sequence,
            task, data, density, accumulate, every, target, samples, deadline, layer_times. Times
            are seconds, or text with a unit.

    Raises:
        InputError: an argument that is wrong or has no effect.
    """
    options |= {
        "model": model,
        "nodes": nodes,
        "link": link,
        "methods": ",".join(method_specs(methods)),
    }
    with cluster_name(cluster) as name:
        question = _question(name, batch, options)
        needing = [k for k in ("methods", "samples", "deadline", "layer_times") if options.get(k)]
        needing += ["target"] * (question.target != "time")
        if needing and simulate is False:
            raise InputError(f"{needing[0]} has no effect with simulate=False")
        first, asked = planning.answer(question)
        return _simulated(question, asked, first) if simulate or needing else _closed(asked, first)


def _question(cluster: str, batch: int | None, options: Mapping[str, Any]) -> planning.Question:
    defaults = dataclasses.asdict(planning.Question())
    typed: dict[str, Any] = {}
    for key, value in options.items():
        if key not in defaults:
            raise InputError(f"plan() has no argument {key!r}: {nearest(key, defaults)}")
        if key in ("step_time", "latency", "deadline") and isinstance(value, int | float):
            value = f"{value} s"
        if value is not None:
            typed[key] = value if isinstance(defaults[key], int | float) else str(value)
    found = planning.Question(cluster=cluster, **typed)
    if (found.task or found.data) and not found.of_task:
        raise InputError("task and data have no effect beside model or params")
    return dataclasses.replace(found, batch=planning.batch_of(batch, found.task))


def _closed(asked: planning.Asked, found: Plan) -> PlanResult:
    from thinwire.planner.steps import closed_timelines

    labels = {p.method: "alone" if p.method == "alone" else p.label for p in found.predictions}
    return PlanResult(
        verdict=found.verdict,
        best=labels[found.choice],
        rows=[{**dataclasses.asdict(p), "label": labels[p.method]} for p in found.predictions],
        report=plan_report(found),
        draw=lambda: timelines_svg(asked.title, closed_timelines(found, asked.cluster)),
    )


def _simulated(question: planning.Question, asked: planning.Asked, first: Plan) -> PlanResult:
    from thinwire.planner.exactness import how_exact
    from thinwire.planner.traced import traced_timelines

    found, scene = planning.refined(question, asked, lambda *_: None)
    return PlanResult(
        verdict=found.verdict,
        best=found.choice.label,
        rows=[
            {**values, "label": row.label}
            for row, values in zip(found.rows, found.to_dict()["rows"], strict=True)
        ],
        report=planning.simulation_report(found, how_exact(found, scene), first, asked),
        draw=lambda: timelines_svg(asked.title, traced_timelines(found, scene, lambda *_: None)),
    )


def _run_script(
    verb: str,
    cluster: File | Cluster,
    script: File,
    args: str | Sequence[object],
    words: Sequence[str],
    out: Path | None,
) -> RunResult:
    if not str(script).endswith(".py"):
        raise InputError(f"script = {script!r}: the path of a .py file is needed")
    own = shlex.split(args) if isinstance(args, str) else map(str, args)
    with cluster_name(cluster) as name:
        command = [*words, *filter(None, [name]), os.fspath(script), "--", *own]
        return RunResult(run_command(verb, command, out))


def _checked(result: RunResult, reasons: Mapping[str, str] | None = None) -> RunResult:
    runs = result.record.runs
    recorded = {run.start.run: run.end.error for run in runs if run.end and run.status != "ok"}
    failures = [f"{run} failed: {why}" for run, why in (reasons or recorded).items()]
    if not result.record.done():
        raise ThinwireError("\n".join([f"every run in {result.folder} failed", *failures[:1]]))
    for failure in failures:
        warnings.warn(failure, stacklevel=3)
    return result


def _in_order(cluster: Any, script: Any) -> tuple[File | Cluster, File]:
    """A script may stand first."""
    return (script, cluster) if str(cluster).endswith(".py") else (cluster, script)


def _options(**values: object) -> list[str]:
    return [f"--{k.replace('_', '-')}={value}" for k, value in values.items() if value is not None]
