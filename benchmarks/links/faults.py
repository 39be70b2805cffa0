"""Whether `thinwire run --hosts` goes on without a joiner that fails at a seeded moment.

    python benchmarks/links/faults.py             # 40 faults, and 10 runs without one
    python benchmarks/links/faults.py --seeds 3 7 # only these
    python benchmarks/links/faults.py --show      # the table of the stored runs

Three hosts are network namespaces, which need root. Each has a real launcher and one rank, and
sleeps stand for the GPUs. A DDP script and a Trainer train under `auto` on a fast and on a slow
link, and under `continuous`, `ashl` and `adsp`. A joiner's rank is killed, raises an error, loses
its link or dies with its launcher, in a step, an exchange, an evaluation or a save.

A run passes if the survivors end well, with equal weights and within 3 % of the undisturbed run's
loss. Runs are stored, so a second call resumes.

`make bench` leaves this script out: it takes long.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._code import measured_code
from common._stored_rows import StoredRows
from common.netns import Lab
from links._faults_cases import KINDS, SCRIPT, Case, outcome, seeded_case

RESULTS = Path(__file__).resolve().parents[1] / "results" / "faults.jsonl"

_SILENCE = 8
"""Seconds after which a silent host is lost. The default of 90 would only make the runs longer."""

_HANG = 240.0
"""Seconds after which a run counts as hanging."""

_TOLERANCE = 0.03


def run(case: Case, root: Path) -> dict[str, Any]:
    """Run a case in an empty folder. Blocks."""
    logs = [root / f"host{host}.log" for host in range(3)]
    with Lab(3, case.rate) as lab:

        def start(host: int, *words: str) -> subprocess.Popen[bytes]:
            (folder := root / f"host{host}").mkdir()
            if host == 0:
                shutil.copy(SCRIPT, folder / "train.py")
            env = os.environ | {"HOME": str(folder), "XDG_STATE_HOME": str(root / f"state{host}")}
            env |= {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
            with logs[host].open("wb") as log:
                streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
                command = [sys.executable, "-m", "thinwire", *words]
                return lab.start_on(host, command, cwd=folder, env=env, **streams)

        until = time.monotonic() + _HANG
        hosts = [start(0, "run", "--hosts", "3", "--silence", str(_SILENCE), *case.words(root))]
        invitation = _wait_for(r"thinwire join (tw1\w+)", logs[0], until)[1]
        for host in (1, 2):
            hosts.append(start(host, "join", "--yes", invitation))
            _wait_for(f"host{host} has connected", logs[0], until)
            if host == 1:  # the order in which they are ready gives the ranks
                _wait_for("waiting for 1 more machine\n", logs[0], until)
        for process in hosts:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(max(until - time.monotonic(), 0.0))
        codes = [process.returncode for process in hosts]
    return {"codes": codes, **outcome(case, root, logs[0].read_text())}


def _wait_for(pattern: str, log: Path, until: float) -> re.Match[str]:
    while not (match := re.search(pattern, log.read_text())):
        if time.monotonic() > until:
            raise RuntimeError(f"the first host never said {pattern!r}:\n{log.read_text()}")
        time.sleep(0.1)
    return match


def problem(case: Case, result: dict[str, Any], undisturbed: dict[str, Any]) -> str:
    """Why a run with a fault hasn't passed; "" if it has."""
    assert case.fault is not None
    if None in result["codes"]:
        return "a host hangs"
    if any(code for host, code in enumerate(result["codes"]) if host != case.fault.rank):
        return "a survivor has failed"
    if not result["agree"]:
        return "the weights differ"
    if result["said"] is None:
        return "the summary names no loss"
    return "the loss is off" if abs(result["loss"] / undisturbed["loss"] - 1) > _TOLERANCE else ""


def show(rows: list[tuple[int, Case, dict[str, Any], dict[str, Any]]]) -> bool:
    """Print each run, and the worst figures by kind of fault. Returns whether all have passed."""
    print("seed script  method     link    fault     moment        loss pause missing said twice")
    for seed, case, result, undisturbed in rows:
        assert case.fault is not None
        change = 100 * ((result["loss"] or float("nan")) / undisturbed["loss"] - 1)
        print(
            f"{seed:4} {case.script:7} {case.method:10} {case.rate:7} {case.fault.kind:9} "
            f"{case.fault.moment:10} {change:+5.1f} % {result['pause'] or 0:5.2f} "
            f"{result['missing']:7} {result['said']!s:>4} {result['twice']:5} "
            f"{problem(case, result, undisturbed)}"
        )
    for kind in KINDS:
        pauses = [
            x["pause"] or 0 for _, case, x, _ in rows if case.fault and case.fault.kind == kind
        ]
        print(f"{kind}: {len(pauses)} runs, the longest pause is {max(pauses, default=0):.2f} s")
    passed = sum(not problem(case, result, plain) for _, case, result, plain in rows)
    print(f"{passed} of {len(rows)} runs have passed")
    return passed == len(rows)


def main() -> int:
    """Run what isn't stored yet, and print the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seeds", type=int, nargs="+", default=range(40))
    parser.add_argument("--show", action="store_true", help="run nothing")
    parser.add_argument("--results", type=Path, default=RESULTS, help="the file of stored runs")
    parser.add_argument("--keep", type=Path, help="a folder that keeps each run's files and logs")
    arguments = parser.parse_args()
    stored, code = StoredRows(arguments.results), measured_code()

    def result_of(case: Case, name: str) -> dict[str, Any] | None:
        if (result := stored.find(asdict(case))) is not None or arguments.show:
            return result
        with tempfile.TemporaryDirectory(prefix="thinwire-faults-") as folder:
            try:
                result = run(case, Path(folder)) | code
            finally:
                if arguments.keep:
                    shutil.copytree(folder, arguments.keep / name, dirs_exist_ok=True)
        stored.add(asdict(case), result)
        return result

    rows = []
    for seed in arguments.seeds:
        case = seeded_case(seed)
        undisturbed = result_of(replace(case, fault=None), f"{seed}-undisturbed")
        if undisturbed is not None and (result := result_of(case, str(seed))) is not None:
            rows.append((seed, case, result, undisturbed))
    return 0 if show(rows) else 1


if __name__ == "__main__":
    sys.exit(main())
