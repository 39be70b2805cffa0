"""Makes the runs of speed.py, and reads their figures from the output."""

from __future__ import annotations

import contextlib
import functools
import importlib
import itertools
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import asdict, dataclass, replace

from common._stored_rows import Row, StoredRows
from common._turns import say
from common.netns import Lab, awake
from sharing._runs import ENVIRONMENT, Run, RunFailed, ranks_of, run_python, run_shared
from sharing._speed_cases import HERE, STEPS_ALONE, Llama, Scenario

TESTS = HERE.parents[1] / "tests"


@dataclass(frozen=True)
class Job:
    """One run.

    Args:
        way: "python", "share" or "DDP".
        python: Another version's Python, or "" for this one.
        together: About how many hosts sleep on the machine at once, or 0 for only its own.
    """

    scenario: Scenario
    way: str
    repeat: int = 0
    python: str = ""
    together: int = 0

    @property
    def alone(self) -> Job:
        """The run of `python` that this one is compared with."""
        script = self.scenario.script
        if isinstance(script, Llama):  # whose weights aren't compared
            script = replace(script, steps=STEPS_ALONE, timed=STEPS_ALONE)
        # Real weights on a CPU make its time drift. Elsewhere sleeps set that, so one run does.
        drifts = self.scenario.in_one_pc and not (isinstance(script, Llama) or script.on_gpu)
        repeat = self.repeat if drifts else 0
        return Job(Scenario(script, speeds=(1,)), "python", repeat, together=self.together)

    @property
    def settings(self) -> Row:
        """What its result is stored under, together with those of its repeats."""
        version = {"python": version_of(self.python)} if self.python else {}
        return json.loads(json.dumps(asdict(self) | version | {"repeat": 0}))


@functools.cache
def version_of(python: str) -> str:
    """That of the thinwire which this Python imports."""
    code = "import thinwire; print(thinwire.__version__)"
    return subprocess.check_output([python, "-c", code], text=True).strip()


def run_side_by_side(jobs: Sequence[Job], store: StoredRows, code: Row) -> bool:
    """Make and store these runs at once. Returns whether all have ended well."""
    with tempfile.TemporaryDirectory() as folder, awake(), ThreadPoolExecutor(len(jobs)) as pool:
        waiting = sum(len(job.scenario.speeds) - 1 or 1 for job in jobs)
        gate = {"GATE": folder, "GATE_HOSTS": str(waiting)} if len(jobs) > 1 else {}
        futures = {pool.submit(_measure, job, gate): job for job in jobs}
        for future in as_completed(futures):
            try:
                store.add(futures[future].settings, code | future.result())
            except RunFailed as error:
                say(f"{futures[future]} has failed:\n{error}")
    return not any(future.exception() for future in futures)


@contextlib.contextmanager
def forked_pythons() -> Iterator[None]:
    """Within, each Python is forked from one that has imported torch and the Trainer.

    The tests start theirs in that way. It spares each of a hundred hosts ten seconds of a core.
    """
    os.environ.update(ENVIRONMENT)
    sys.path.append(str(TESTS))
    warm = importlib.import_module("warm")
    warm.FRAMEWORKS = ("transformers.trainer",)
    warm.programs.install()
    with warm.programs.with_frameworks():
        yield
    warm.programs.active = False


def _measure(job: Job, gate: dict[str, str]) -> Row:
    scenario = job.scenario
    script = scenario.script
    common = {"PYTHONPATH": str(TESTS / "helpers")}
    if isinstance(script, Llama) and script.has_real_bytes:
        common["REAL_BYTES"] = "1"

    def python(_: int) -> list[str]:
        return [job.python or sys.executable]

    num_pcs = 1 if scenario.in_one_pc else len(scenario.speeds)
    with Lab(num_pcs, scenario.rate, delay=scenario.round_trip / 2) as lab:
        if job.way == "share":
            # The first host waits for its joiners, so only they wait at the gate.
            env = {0: common}
            for host in range(1, num_pcs):
                env[host] = common | gate | {"SLOWDOWN": str(1 / scenario.speeds[host])}
            words = [*_options(scenario), *script.words]
            run = run_shared(lab, script.files, words, env, python)
            return _figures(run, script.steps, script.timed)
        ranks = ranks_of("127.0.0.1", "lo") if job.way == "DDP" else {0: gate}
        common["TIMED_STEPS"] = str(STEPS_ALONE)
        env = {rank: {**common, **variables} for rank, variables in ranks.items()}
        run = run_python(lab, script.files, script.words, env, python, copies=len(env))[0]
        return _figures(run, STEPS_ALONE, STEPS_ALONE - 2)


def _options(scenario: Scenario) -> list[str]:
    count = len(scenario.speeds)
    devices = ["--devices", ",".join(["cpu"] * count)] if scenario.in_one_pc else []
    return [*devices, "--hosts", str(count), *scenario.options.split()]


def _figures(run: Run, num_steps: int, num_timed: int) -> Row:
    """Of the first `num_steps`, the last `num_timed` count."""
    printed = run.find(r"step ends at ([\d.]+)")[:num_steps]
    ends = [float(end) for _, end in printed]
    timed_from, _ = printed[-num_timed - 1]
    steps = [round(later - earlier, 4) for earlier, later in itertools.pairwise(ends)]
    costs = [list(map(float, line.split())) for _, line in run.find("step adds (.*)")]
    changes = [json.loads(line) for _, line in run.find("the change is (.*)")]
    return {
        "first steps": steps[:-num_timed],
        "steps": steps[-num_timed:],
        "costs": costs[-num_timed:],
        "change": changes[-1] if changes else [],
        "late": sum(at > timed_from for at, _ in run.find("(has passed the check)")),
        "parts": list(run.report.get("parts", {}).values()),
        "lines": [line for _, line in run.find("thinwire: (.*)")],
    }
