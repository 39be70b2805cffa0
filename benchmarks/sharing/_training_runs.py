"""Makes the runs of training.py, and reads their figures."""

from __future__ import annotations

import contextlib
import json
import math
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from common._processes import Launch, Run
from common._stored_rows import Row
from common._turns import Command, noting_steps, say
from common.netns import Lab, awake
from sharing._rounds import ONE_PC_OPTIONS, figures, limit_figures, time_round, warm_up
from sharing._runs import (
    JOIN,
    SHARE,
    RunFailed,
    checked,
    launches_in,
    pinned_python,
    ranks_of,
    run_at_once,
)
from sharing._training_cases import HERE, ONE_PC, PEERS, WORKLOADS, Case

_DDP_BUCKET_MB = 25
_UNUSED_RATE = "1gbit"


def measure(cases: Sequence[Case], data: Path) -> Row:
    """Make one round, whose first case is `python`. Returns the figures by way."""
    first = cases[0]
    folder = Path(tempfile.mkdtemp(prefix=f"share-{first.workload}-{first.link}-{first.seed}-"))
    say(f"Timing {', '.join(case.way for case in cases)} in {folder}")
    with Lab(1, _UNUSED_RATE) as lab:
        warm_up(*_launches(first, lab, data, folder / "warm-up"))
    return (_in_turns if first.link == ONE_PC else _one_by_one)(cases, data, folder)


def _in_turns(cases: Sequence[Case], data: Path, folder: Path) -> Row:
    with contextlib.ExitStack() as stack:
        commands = []
        for case in cases:
            launches = _launches(case, stack.enter_context(Lab(1, _UNUSED_RATE)), data, folder)
            commands.append(Command(case.way, launches, is_sampled=case.way == "limit"))
        return time_round(commands, _losses, math.inf)


def _one_by_one(cases: Sequence[Case], data: Path, folder: Path) -> Row:
    """A link would go on sending for a stopped command. Its rate follows from `python`'s step."""
    (alone,) = _run(cases[0], _UNUSED_RATE, data, folder)
    ways = {"python": figures(alone) | _losses(alone)}
    for case in cases[1:]:
        rate = WORKLOADS[case.workload].rate(case.link, ways["python"]["step"])
        try:
            runs = _run(case, rate, data, folder)
        except RunFailed as error:
            say(f"FAILED: {case.way}\n{error}")
            ways[case.way] = {"failure": "a host has failed"}
            continue
        if case.way == "limit":
            ways[case.way] = limit_figures(alone, runs)
        else:
            ways[case.way] = figures(runs[0]) | _losses(runs[0]) | {"rate": rate}
    return ways


def _run(case: Case, rate: str, data: Path, folder: Path) -> list[Run]:
    is_alone = case.way == "python"
    is_halved = case.hosts == "2:1" and not is_alone
    with (
        Lab(1 if is_alone else 2, rate) as lab,
        awake(),
        _second_host_halved() if is_halved else contextlib.nullcontext(),
    ):
        return checked(run_at_once(_launches(case, lab, data, folder)))


def _launches(case: Case, lab: Lab, data: Path, folder: Path) -> list[Launch]:
    workload = WORKLOADS[case.workload]
    files = [workload.script, data]
    words = [*(file.name for file in files), str(case.steps_taken), str(case.seed)]
    words += workload.arguments
    is_one_pc = case.link == ONE_PC
    flags = case.way.split()[1:]
    env = None
    if case.way in PEERS:
        env = ranks_of("127.0.0.1", "lo") if is_one_pc else ranks_of(lab.address(0), "e0")
        hosts = 2 * [[str(HERE / "_training_peer.py"), _peer_settings(case), *words]]
    elif case.way == "python":
        hosts = [words]
    elif case.way == "limit":
        hosts = [words, words]
    elif is_one_pc:
        hosts = [[*SHARE, *ONE_PC_OPTIONS, *flags, *words]]
    else:
        hosts = [[*SHARE, *flags, *words], JOIN]
    commands = [
        ([sys.executable] if is_one_pc else pinned_python(number)) + arguments
        for number, arguments in enumerate(hosts)
    ]
    launches = launches_in(lab, folder / case.way.replace(" ", ""), files, commands, env)
    return list(map(noting_steps, launches))


def _peer_settings(case: Case) -> str:
    workload = WORKLOADS[case.workload]
    # With as many buckets as on the GPU, DDP hides as much of its exchange behind backward.
    bucket_mb = _DDP_BUCKET_MB * workload.values / workload.gpu_values
    return json.dumps(dict(case.tuned, way=case.way, parts=case.parts, bucket_mb=bucket_mb))


@contextlib.contextmanager
def _second_host_halved() -> Iterator[None]:
    """A busy loop takes half of that host's core, whatever runs there."""
    loop = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: sum(range(10**5))"
    # Linux shares a core among sessions first, so a host gains nothing by having more threads.
    with subprocess.Popen([*pinned_python(1), "-c", loop], start_new_session=True) as process:
        try:
            yield
        finally:
            process.kill()


def _losses(run: Run) -> Row:
    logged = run.find(r"\{'loss': '?([^',}]+)")
    return {
        "loss": float(run.find(r"held-out loss: (\S+)")[-1][1]),
        "curve": [(round(seconds, 2), float(loss)) for seconds, loss in logged],
    }
