"""`thinwire compare train.py`: a user's script, once with each method, in one record."""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console

from thinwire._base.folders import claim_folder
from thinwire._base.parts import Parts, parse_rank_parts
from thinwire._base.printing import progress
from thinwire.cluster import Cluster, cluster_to_toml
from thinwire.errors import InputError, ThinwireError
from thinwire.loop.interface import choose_method
from thinwire.methods import Method, load_method
from thinwire.report import Note, Record, Recorder, parse_target, render
from thinwire.report.heading import header
from thinwire.report.target import target_meaning
from thinwire.report.words import join_words
from thinwire.run._simulated._compared import NEEDS_DISTRIBUTE, comparing
from thinwire.run._simulated._originals import Originals
from thinwire.run._simulated.script import Scripting, cluster_for, recorded_run, script_settings
from thinwire.run._tasks.compare import Outcome, Stopped, method_specs
from thinwire.run._tasks.parts import parts_for, refuse_idle_parts, speed_up_line
from thinwire.run._tasks.pool import Failure
from thinwire.run.settings import MethodSpec
from thinwire.units import format_time
from thinwire.wire.virtual.clock_server import NoTrainingError

_METHODS = ("alone", "ddp", "gtopk", "localsgd")
_START = "first-weights.digest"
_OTHER_START = (
    "it did not start from the same weights as the first method, so their times can't be compared. "
    "Does the script load a checkpoint that an earlier run wrote?"
)


def compare_script(
    request: Scripting,
    methods: Sequence[str],
    target: str | None,
    console: Console,
    done: frozenset[tuple[str, int]] = frozenset(),
    parts: str = "",
) -> Outcome:
    """Run the script with one method after the other, then report.

    Args:
        request: script, cluster and run folder.
        methods: as `MethodSpec.parse` reads them; none: the baselines and two others.
        target: as `parse_target` reads it; None is relative to one machine.
        console: for the results; progress goes to the error stream.
        done: (label, seed) that the record already holds.
        parts: the value of `--parts`, or "".

    Raises:
        InputError: anything that can be corrected, such as a script that is not distributed.
        Stopped: the user stopped it.
    """
    methods = list(methods or _METHODS)
    cluster, specs = cluster_for(request), method_specs(methods)
    labels = [spec.label for spec in specs]
    for spec in specs:
        _build(spec)  # raises for a wrong setting before any run
    if target is not None:
        parse_target(target, dict.fromkeys(labels, 1.0))
    shares = None
    if parts:
        shares = parse_rank_parts(parts, cluster.size)
        refuse_idle_parts([spec.name for spec in specs], parts)
    folder = claim_folder(request.out, "compare")
    progress().print(f"Running {request.script} on {cluster.name} with {', '.join(labels)}.")
    if target is not None:
        progress().print(target_meaning(target))
    asked = {"verb": "compare", "methods": labels, "specs": methods, "target": target}
    if parts:
        asked["parts"] = parts
        changed = [spec.label for spec in specs if parts_for(spec.name, shares)]
        progress().print(f"--parts {parts} applies to {join_words(changed)}.")
    elif any(map(_could_gain, specs)) and (line := speed_up_line(cluster)):
        progress().print(line)
    failures, starts = [], []
    try:
        with Recorder(folder) as recorder, Originals(folder) as originals:
            recorder.write(header(script_settings(request) | asked, cluster_to_toml(cluster)))
            for number, (method, label) in enumerate(zip(methods, labels, strict=True), start=1):
                logs = folder / "logs" / re.sub(r"[^\w.=]+", "-", f"{number} {label}")[:100]
                run, new = f"{label}/{request.seed}", (label, request.seed) not in done
                with originals.run(written=logs / "written"):
                    reason = new and _run(request, cluster, method, shares, recorder, logs)
                if reason:
                    failures.append(Failure(run=run, reason=reason))
                elif (logs / _START).exists():
                    starts.append((logs / _START).read_text("utf-8"))
                    if new and starts[-1] != starts[0]:
                        recorder.write(Note(run=run, time=0.0, text=_OTHER_START))
        render(folder, target=target, console=console)
    except KeyboardInterrupt:
        raise Stopped(folder) from None
    return Outcome(folder=folder, failures=tuple(failures))


def resume_script(record: Record, console: Console) -> Outcome:
    """Run the methods that a script's comparison lacks, or that failed."""
    settings = record.header.settings
    request = Scripting(
        cluster=record.header.cluster,
        script=Path(settings["script"]),
        arguments=tuple(settings["arguments"]),
        link_model=settings["link_model"],
        seed=settings["seed"],
        out=record.folder,
    )
    done = frozenset(record.done())
    parts = settings.get("parts", "")
    return compare_script(request, settings["specs"], settings["target"], console, done, parts)


def _could_gain(spec: MethodSpec) -> bool:
    """Whether `--parts auto` would give this method unequal batches."""
    return parts_for(spec.name, "auto") is not None and _build(spec).equal_steps


def _build(spec: MethodSpec) -> Method:
    return choose_method(spec.name, spec.settings)[0]


def _run(
    request: Scripting,
    cluster: Cluster,
    method: str,
    parts: Parts | None,
    recorder: Recorder,
    logs: Path,
) -> str:
    """One run; why it failed, or ""."""
    spec, began = MethodSpec.parse(method), time.monotonic()
    if load_method(spec.name).traits.workers == "fastest":
        cluster = cluster.select([cluster.fastest()])
    logs.mkdir(parents=True, exist_ok=True)
    try:
        with (
            open(os.devnull, "w", encoding="utf-8") as nowhere,
            contextlib.redirect_stdout(nowhere),
            comparing(method, logs / _START, parts_for(spec.name, parts)),
            recorded_run(request, cluster, recorder, logs, spec) as server,
        ):
            if not (logs / _START).exists():
                raise NoTrainingError(NEEDS_DISTRIBUTE)
    except NoTrainingError:
        raise InputError(f"{request.script}: {NEEDS_DISTRIBUTE}") from None
    except ThinwireError as error:
        printed = _last_lines(logs / f"rank-{getattr(error, 'rank', 0)}.log")
        progress().print(f"{spec.label}: failed")
        return f"{error}{printed}"
    progress().print(
        f"{spec.label}: {server.steps} steps in {format_time(server.elapsed)} (virtual); "
        f"took {format_time(time.monotonic() - began)}"
    )
    return ""


def _last_lines(log: Path) -> str:
    lines = log.read_text("utf-8", "replace").splitlines() if log.exists() else []
    return "".join(f"\n  {line}" for line in lines[-4:])
