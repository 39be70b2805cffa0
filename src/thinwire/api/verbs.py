"""The commands `compare` and `simulate` as functions."""

from __future__ import annotations

import os
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console

from thinwire._base.folders import refuse_used
from thinwire._base.system.shell import split_words
from thinwire.api._arguments import File, class_name, cluster_name, method_specs, setting_text
from thinwire.api._command import run_command
from thinwire.api._jobs import compare_task
from thinwire.api.results import RunResult
from thinwire.cluster import Cluster
from thinwire.errors import InputError, ThinwireError

if TYPE_CHECKING:
    from thinwire.methods import Method
    from thinwire.tasks import Task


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
    parts: str | Sequence[float] = "",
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
        script: a .py file to run instead of a task. It uses `tw.distribute`, DDP or a framework
            built on DDP.
        args: the script's command line.
        task: what to train, as a name, "module:Class" or a class.
        data: where the task's data are.
        methods: names with settings after colons, classes, or their instances.
        seeds: the number of seeds, or a list of seeds.
        target: the methods are compared by their time to reach this target, such as 0.95, "95% of
            alone" or "loss 2.1".
        settings: the keys of `--set` with their values, such as {"train.lr": 0.1}.
        parts: each rank's share of a global batch: "auto" by the machines' speeds, "equal", or
            proportions such as "3:1" or (3, 1).
        prompt: with a text task, the best method's model continues this text; "" skips that.
        workers: run the script on only this many machines, the first of the cluster.
        processes: how many simulations run at a time; 0 is one for each core.
        out: the run folder; by default a new one in `runs`.

    Raises:
        InputError: an argument that is wrong or has no effect.
        ThinwireError: every run failed.
    """
    cluster, script = _in_order(cluster, script)
    names = method_specs(methods, for_script=bool(script))
    task = class_name(task) if isinstance(task, type) else task
    if not isinstance(task, str):
        raise InputError(f"task = {task!r}: give its class, with the settings as defaults")
    given, folder = dict(settings or {}), None if out is None else Path(out)
    if not isinstance(parts, str):
        parts = ":".join(map(str, parts))
    listed = seeds
    if not (seeds is None or isinstance(seeds, int | str)):
        listed = ",".join(map(str, seeds)) + "," * (len(seeds) == 1)  # a bare number is a count
    words = _options(task=task or None, data=data, methods=",".join(names) or None, seeds=listed,
                     target=target, parts=parts or None, prompt=prompt, workers=workers or None,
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
            parts=parts,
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
        args: the script's command line.
        workers: use only this many machines, the first of the cluster.
        link_model: with "fair", messages share a link; with "queue", they take turns.
        seed: the random seed of the cluster's jitter.
        out: the run folder; by default a new one in `runs`.

    Raises:
        InputError: an argument that is wrong.
        ThinwireError: the script failed.
    """
    cluster, script = _in_order(cluster, script)
    words = _options(workers=workers, link_model=link_model, seed=seed)
    return _run_script("simulate", cluster, script, args, words, None if out is None else Path(out))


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
    own = split_words(args) if isinstance(args, str) else map(str, args)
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
