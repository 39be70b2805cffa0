"""A user's own script on the virtual cluster: `thinwire simulate office train.py`.

Starts a process for each worker, serves their clock, labels what they print, writes the record, and
leaves no process behind.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from thinwire._base.folders import claim_folder, refuse_used
from thinwire._base.printing import progress
from thinwire._base.system.kind import refuse_windows
from thinwire.cluster import Cluster, cluster_to_toml
from thinwire.errors import InputError, ThinwireError
from thinwire.report import Recorder
from thinwire.report.heading import header
from thinwire.report.record import Run
from thinwire.report.writer import MAX_SPANS, RunWriter, Totals
from thinwire.run._simulated._originals import Originals
from thinwire.run._simulated._processes import Processes
from thinwire.run._tasks.compare import named_cluster
from thinwire.run.experiment import joules_of
from thinwire.run.settings import MethodSpec
from thinwire.units import format_size, format_time
from thinwire.wire.virtual import LinkModel
from thinwire.wire.virtual.clock_server import ClockServer, Logged

_MAX_REPLAYED_SPANS = 300_000
_PROGRESS_EVERY = 20.0
_WARN_AFTER, _QUIET = 10.0, 120.0
"""Seconds before a run warns of a busy rank, and before a comparison, which shows its progress."""


@dataclass(frozen=True, kw_only=True)
class Scripting:
    """A script on the virtual cluster.

    Args:
        cluster: a preset or TOML file; rank r is its node r.
        script: a Python file.
        arguments: the script's own.
        workers: use the cluster's first nodes only; 0 is all.
        link_model: of the network.
        seed: of the cluster's jitter; the script's own seeds are its own.
        deadline: see `ClockServer`.
        out: run folder; None is a new one under `runs`.
    """

    cluster: str
    script: Path
    arguments: tuple[str, ...] = ()
    workers: int = 0
    link_model: str = "fair"
    seed: int = 0
    deadline: float = 1800.0
    out: Path | None = None


def run_script(request: Scripting) -> ClockServer:
    """Run it to its end.

    Returns:
        The clock server, with what it counted.

    Raises:
        InputError: no such script, or a cluster that is too small.
        ThinwireError: a rank failed; all processes have ended.
    """
    cluster = cluster_for(request)
    refuse_used(request.out)
    folder = claim_folder(request.out, "run")
    with Recorder(folder) as recorder, Originals(folder) as originals:
        recorder.write(header(script_settings(request), cluster_to_toml(cluster)))
        with originals.run(), recorded_run(request, cluster, recorder, folder) as server:
            pass
    _summarize(server, folder)
    return server


def script_settings(request: Scripting) -> dict[str, Any]:
    """For the record's header."""
    return {
        "verb": "run",
        "script": str(request.script),
        "arguments": list(request.arguments),
        "link_model": request.link_model,
        "seed": request.seed,
    }


@contextlib.contextmanager
def recorded_run(
    request: Scripting,
    cluster: Cluster,
    recorder: Recorder,
    logs: Path,
    spec: MethodSpec | None = None,
) -> Iterator[ClockServer]:
    """Run the script to its end, then the block. The run is recorded as failed if either raises.

    Args:
        request: the script.
        cluster: the machines that take part.
        recorder: gets the run's lines.
        logs: the folder for what the ranks print.
        spec: names the run in a comparison.
    """
    with Processes([str(request.script), *request.arguments], cluster.size, logs) as processes:
        server = ClockServer(
            cluster,
            processes.lines,
            ended=processes.how_ended,
            warn=processes.say,
            watch=_progress_of(spec.label) if spec else lambda _: None,
            link_model=cast(LinkModel, request.link_model),
            seed=request.seed,
            trace=True,
            max_spans=_MAX_REPLAYED_SPANS,
            warn_after=_QUIET if spec else _WARN_AFTER,
            deadline=request.deadline,
        )
        began, failure = time.perf_counter(), None
        try:
            server.run()
            processes.join()
            yield server
        except BaseException as error:
            failure = error
            if isinstance(error, ThinwireError):
                processes.say(f"what each rank printed is in {logs}")
            raise
        finally:
            start = _run_line(request, cluster, server, spec)
            _write_run(recorder, start, server, failure, began, compared=spec is not None)


def _progress_of(label: str) -> Callable[[ClockServer], None]:
    """Prints a line now and then, since a comparison hides the script's own output."""
    last = time.monotonic()

    def show(server: ClockServer) -> None:
        nonlocal last
        if time.monotonic() - last > _PROGRESS_EVERY:
            last = time.monotonic()
            state = f"step {server.steps}, {format_time(server.elapsed)} (virtual)"
            progress().print(f"  {label}: {state if server.steps else 'starting'}", markup=False)

    return show


def cluster_for(request: Scripting) -> Cluster:
    """The machines that take part; raises an InputError for a request that cannot run."""
    refuse_windows("simulating a script", "train it with thinwire run --hosts")
    if not request.script.is_file():
        raise InputError(f"script {str(request.script)!r}: there is no such file")
    if request.link_model not in ("fair", "queue"):
        raise InputError(f"--link-model {request.link_model!r}; valid: fair, queue")
    cluster = named_cluster(request.cluster)
    if not 0 <= request.workers <= cluster.size:
        raise InputError(
            f"--workers {request.workers}: cluster {cluster.name!r} has {cluster.size} nodes"
        )
    cluster = cluster.select(range(request.workers or cluster.size))
    if away := [node.name for node in cluster.nodes if node.away]:
        raise InputError(
            f"node {away[0]!r} has `away`, which is not simulated for scripts: remove it from the "
            "cluster, or compare a task (--task)"
        )
    return cluster


# The record.


def _write_run(
    recorder: Recorder,
    start: Run,
    server: ClockServer,
    failure: BaseException | None,
    began: float,
    *,
    compared: bool,
) -> None:
    """Write the lines of a run that has ended, well or not."""
    writer = RunWriter(start.run, recorder.write)
    writer.write(start)
    _write_logged(writer, server.logged)
    writer.timeline(server.spans, server.size)
    for text, moment in server.notes.items():
        writer.note(moment, text)
    if len(server.spans) >= MAX_SPANS and not compared:
        end = server.spans[MAX_SPANS - 1][3] / 1e9
        writer.note(end, f"the timeline has the first {MAX_SPANS} spans")
    writer.end(
        server.elapsed,
        [Totals.of(meter) for meter in server.meters[: server.size]],
        failure,
        phases=[],
        steps=server.steps,
        server_sent=sum(meter.sent for meter in server.meters[server.size :]),
        digest=server.digests[0] if server.digests else "",
        agree=len(set(server.digests)) <= 1,
        joules=joules_of(server.world, list(range(server.size))) if server.world else [],
        wall=time.perf_counter() - began,
    )


def _write_logged(writer: RunWriter, logged: Sequence[Logged]) -> None:
    last = Logged("measure", 0, 0.0, 0, 0.0, {})
    for each in logged:
        values = dict(each.values)
        loss = values.pop("loss", math.nan)
        if each.kind == "mean_loss":
            rank, is_local = int(values["rank"]), bool(values["local"])
            writer.mean_loss(rank, each.step, values["samples"], loss, is_local)
            continue
        if each.kind == "evaluation":
            writer.evaluation(
                step=each.step,
                time=each.time,
                samples=int(values["samples"]),
                sent=each.sent,
                accuracy=values["accuracy"],
                loss=loss,
            )
            continue
        elapsed, steps = each.time - last.time, each.step - last.step
        if elapsed > 0 and steps > 0:
            values["step_time"] = elapsed / steps
            values["wait_share"] = (each.waited - last.waited) / elapsed
        last = each
        writer.step(each.step, each.time, loss, sent=each.sent, values=values)


def _run_line(
    request: Scripting, cluster: Cluster, server: ClockServer, spec: MethodSpec | None
) -> Run:
    method = str(server.about.get("method", ""))
    return Run(
        run=f"{spec.label}/{request.seed}" if spec else str(request.seed),
        label=spec.label if spec else request.script.stem,
        method=spec.name if spec else method,
        seed=request.seed,
        mode="virtual",
        settings={
            "script": str(request.script),
            "arguments": list(request.arguments),
            "distribute": method,
        },
        nodes=[node.name for node in cluster.nodes],
        num_params=int(server.about.get("num_params", 0)),
        wire_model=request.link_model,
    )


def _summarize(server: ClockServer, folder: Path) -> None:
    meters = server.meters[: server.size]
    sent = sum(m.sent for m in meters) / max(1, len(meters))
    waited = sum(m.waited for m in meters) / max(1, len(meters))
    share = waited / server.elapsed if server.elapsed else 0.0
    print(
        f"{server.size} ranks, {server.steps} steps, virtual time {format_time(server.elapsed)}: "
        f"{format_size(sent)} sent and {share:.0%} of the time waited per rank.\n"
        f"Record and output of each rank: {folder}"
    )
