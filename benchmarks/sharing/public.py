"""Other people's scripts under `python` and under `thinwire share`, on Linux.

    python benchmarks/sharing/public.py same SCRIPTS [NAME ...]    # files, weights, joiner's part
    python benchmarks/sharing/public.py time SCRIPTS [NAME ...]    # the defaults, by the clock
    python benchmarks/sharing/public.py loss SCRIPTS [NAME ...]    # the defaults' final loss

SCRIPTS has a folder for each script:

    NAME/project/    the working folder, which only the first host has
    NAME/case.json   {"command": "train.py --epochs 1", "longer": "--epochs 9", "env": {}}
    NAME/...         what each host would download itself, such as data/ or home/.cache/

`time` and `loss` append "longer" to the command, and give each host one core. `loss` runs three
seeds, which also replace {seed} in the command. It needs "loss" in case.json: a regular expression
whose group is a loss that the script prints. The mean of the last third of the matches counts.
"timed" may give that longer command whole, "python" may name another environment's Python, and
"share" may have further options for each mode. "length" is a number of steps or epochs, which
replaces {length} in the command and in the project's file that "length_in" names.

`same --stop N` ends each script after N steps, before a long training has amplified the rounding.

Everything runs in a network namespace without a route out. A finished run is kept in --out, and
--again repeats it.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import mean
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._tables import seconds_cell, speed_up_cell
from thinwire._base.allocator import variables_to_keep_memory

PROBE = Path(__file__).resolve().with_name("public_probe")
OPTIONS = {
    "same": ["--hosts", "2", "--parts", "1:1", "--bits", "32"],
    "parts": ["--hosts", "2", "--parts", "1:1"],  # for tools.py: `same`, but nothing is held still
    "time": [],
    "loss": ["--hosts", "2"],
}
TIMED = ("time", "loss")
SEEDS = (1, 2, 3)
TOLERANCE = 1e-4
NUDGED = tuple(f"nudged-{seed}" for seed in range(6))
"""Runs of `python` from one rounding error away. Only some may switch a ReLU or a maximum."""

STAMP = re.compile(r"(?<=tfevents).*|\d{4}-\d\d-\d\d[-\d_]*|\d{10}\.\d+")
"""The dates and process ids in names, which differ between any two runs."""

OFFLINE = {
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "WANDB_MODE": "disabled",
    "MPLBACKEND": "agg",
    "RES_OPTIONS": "attempts:0",
    **variables_to_keep_memory(),  # which `share` would otherwise have alone
}
NOTEBOOK = """
import json, sys
for cell in json.load(open(sys.argv[1]))["cells"]:
    if cell["cell_type"] == "code":
        exec("".join(line for line in cell["source"] if not line.startswith(("!", "%"))))
"""


class Script:
    """One script's runs. Each has a fresh copy of the script's folder, and a log beside it.

    Args:
        length: The steps or epochs of a timed run, in place of those in case.json.
        stop: The step after which an untimed run is ended, or 0.
    """

    def __init__(
        self,
        source: Path,
        out: Path,
        mode: str,
        timeout: float,
        seed: int = 0,
        length: int | None = None,
        stop: int = 0,
    ):
        case = json.loads((source / "case.json").read_text("utf-8"))
        self.out = out
        self._source = source
        self._mode = mode
        self._seed = seed
        self._stop = stop
        self._timeout = timeout
        self._variables = case.get("env", {})
        self._python = Path(case.get("python", sys.executable))
        self.options = [*OPTIONS[mode], *case.get("share", {}).get(mode, "").split()]
        self._loss_pattern = case["loss"] if mode == "loss" else ""
        longer = case.get("timed", f"{case['command']} {case.get('longer', '')}")
        command = longer if mode in TIMED else case["command"]
        self.length: int | None = length or case.get("length")
        self._length_file = case.get("length_in")
        command = self._with_length(command)
        self.command = shlex.split(command.replace("{seed}", str(seed)))

    def result(self, run: str) -> dict[str, Any]:
        """The exit code, seconds and written files of "python", "share" or a nudged run."""
        kept = self.out / f"{run}.json"
        if not kept.exists():
            kept.write_text(json.dumps(self._run(run)), "utf-8")
        return json.loads(kept.read_text("utf-8"))

    def log(self, run: str) -> str:
        """All that a run has printed."""
        return (self.out / f"{run}.log").read_text("utf-8", "replace")

    def steps(self, run: str) -> list[float]:
        """When each step of a timed run ended, in seconds."""
        file = self.out / f"{run}.steps"
        return [float(word) for word in file.read_text("utf-8").split()] if file.exists() else []

    def final_loss(self, run: str) -> float:
        """The mean of the last third of the losses that a run has printed."""
        losses = [float(text) for text in re.findall(self._loss_pattern, self.log(run))]
        if not losses:
            raise SystemExit(f"{self.out / run}.log has no match of {self._loss_pattern}")
        return mean(losses[2 * len(losses) // 3 :])

    def distance(self, run: str) -> float:
        """How far a run's last weights are from those of `python`, over their whole change."""
        import torch

        plain, other = (torch.load(self.out / f"{name}.pt") for name in ("python", run))
        change = error = 0.0
        for (first, last), (_, others_last) in zip(plain, other, strict=True):
            change += (last.double() - first).square().sum().item()
            error += (last.double() - others_last).square().sum().item()
        return (error / change) ** 0.5

    def _with_length(self, text: str) -> str:
        return text.replace("{length}", str(self.length))

    def _run(self, run: str) -> dict[str, Any]:
        words = ["-c", NOTEBOOK] if self.command[0].endswith(".ipynb") else []
        command = list(self.command)
        if run == "share":
            words = ["-m", "thinwire", "share", "--listen", "127.0.0.2:0", "--out", "../record"]
            words += self.options
        elif program := shutil.which(command[0], path=self._python.parent):
            command[0] = program
        with contextlib.ExitStack() as stack:
            first = stack.enter_context(self._started(run, [*words, *command]))
            began = time.monotonic()
            joiner = None
            while first.poll() is None and time.monotonic() < began + self._timeout:
                if joiner is None and (match := re.search(r"join (tw\w+)\s", self.log(run))):
                    words = ["-m", "thinwire", "join", "--yes", "--name", "second", match[1]]
                    joiner = stack.enter_context(self._started("joiner", words))
                elif joiner is not None and joiner.poll() and self._mode != "time":
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        first.wait(30)  # or it waits for another joiner
                    break
                time.sleep(0.05)
            result = {"code": first.poll(), "seconds": time.monotonic() - began}
        written = files_in(self.out / run / "project") - files_in(self._source / "project")
        return result | {"files": sorted(written)}

    def _probe_variables(self, run: str) -> dict[str, str]:
        is_joiner = run == "joiner"
        env = {"PYTHONPATH": str(PROBE)}
        if self._mode == "time":
            return {} if is_joiner else env | {"PROBE_STEPS": f"{self.out / run}.steps"}
        seed = str(self._seed + is_joiner)
        env |= {"PROBE_SEED": seed, "PYTHONHASHSEED": seed}
        if self._mode not in TIMED:
            env |= {"PROBE_STILL": "1"} if self._mode == "same" else {}
            env |= {} if is_joiner else {"PROBE_WEIGHTS": f"{self.out / run}.pt"}
            env |= {"PROBE_NUDGE": str(NUDGED.index(run))} if run in NUDGED else {}
            if self._stop and not is_joiner:
                env |= {"PROBE_STEPS": f"{self.out / run}.steps", "PROBE_STOP": str(self._stop)}
        return env

    @contextlib.contextmanager
    def _started(self, run: str, words: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
        import termios

        host = self.out / run
        is_joiner = run == "joiner"
        shutil.rmtree(host, ignore_errors=True)
        for suffix in (".pt", ".steps"):
            host.with_suffix(suffix).unlink(missing_ok=True)
        shutil.copytree(self._source, host, ignore=lambda *_: ["project"] if is_joiner else [])
        if self._length_file and not is_joiner:
            file = host / "project" / self._length_file
            file.write_text(self._with_length(file.read_text("utf-8")), "utf-8")
        (host / "home").mkdir(exist_ok=True)
        path = f"{self._python.parent}:{os.environ['PATH']}"
        env = {"PATH": path, "HOME": str(host / "home"), "OMP_NUM_THREADS": "1"}
        command = [str(self._python), "-u", *words]
        if self._mode in TIMED:
            command = ["taskset", "-c", str(sorted(os.sched_getaffinity(0))[is_joiner]), *command]
        keyboard, terminal = os.openpty()  # scripts ask their terminal for its width
        termios.tcsetwinsize(terminal, (24, 100))
        with open(f"{host}.log", "wb") as log, open(keyboard, "rb"), open(terminal, "rb"):
            process = subprocess.Popen(
                command,
                cwd=host if is_joiner else host / "project",
                env=env | OFFLINE | self._probe_variables(run) | self._variables,
                stdin=terminal,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
            try:
                yield process
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()


def files_in(folder: Path) -> set[str]:
    """The files below a folder, without Python's caches."""
    files = (file for file in folder.rglob("*") if file.is_file() and file.suffix != ".pyc")
    return {file.relative_to(folder).as_posix() for file in files}


def joiners_part(*scripts: Script) -> str:
    """The mean of what the runs' records give."""
    total = 0.0
    for script in scripts:
        if (record := script.out / "share/record/share.json").exists():
            total += json.loads(record.read_text("utf-8"))["parts"].get("second", 0)
    return f"{100 * total / len(scripts):.0f} %"


def late_step(ends: Sequence[float]) -> float:
    """The mean seconds from one step to the next, in the last third of the steps."""
    count = len(ends) // 3
    return (ends[-1] - ends[-1 - count]) / count


def files_cell(script: Script) -> str:
    """Whether both commands have written files of the same names."""
    written = (script.result(run)["files"] for run in ("share", "python"))
    ours, theirs = (sorted(STAMP.sub("*", name) for name in names) for names in written)
    return f"the same {len(ours)}" if ours == theirs else f"others: {sorted({*ours} ^ {*theirs})}"


def time_cells(script: Script) -> list[str]:
    """The gain from start to exit, and the gain in pace once the start is over."""
    plain, shared = (script.result(run)["seconds"] for run in ("python", "share"))
    plain_ends, shared_ends = (script.steps(run) for run in ("python", "share"))
    cells = [f"{seconds_cell([seconds])} s" for seconds in (plain, shared)]
    cells += [f"{speed_up_cell([plain], [shared])}×", joiners_part(script)]
    if len(plain_ends) != len(shared_ends) or len(plain_ends) < 3:
        return [*cells, f"no pace from {len(plain_ends)} and {len(shared_ends)} steps"]
    step = late_step(plain_ends)
    steps = f"{len(plain_ends):,} of {1000 * step:.0f} ms"
    return [*cells, steps, f"{step / late_step(shared_ends):.2f}×", files_cell(script)]


def loss_cells(seeded: Sequence[Script]) -> list[str]:
    """The mean and range of the seeds' final losses."""
    plain, shared = ([script.final_loss(run) for script in seeded] for run in ("python", "share"))
    ranges = [f"{mean(x):.4f} ({min(x):.4f} to {max(x):.4f})" for x in (plain, shared)]
    return [*ranges, f"{100 * (mean(shared) / mean(plain) - 1):+.2f} %", joiners_part(*seeded)]


def cells_of(seeded: Sequence[Script], mode: str) -> list[str]:
    """A script's row of the table. Only `loss` has more than one seed."""
    for script in seeded:
        for run in ("python",) if mode == "python" else ("python", "share"):
            if (code := script.result(run)["code"]) != 0:
                ending = "no end" if code is None else f"exit code {code}"
                return [f"{ending}: {script.out / run}.log"]
    if mode == "loss":
        return loss_cells(seeded)
    (script,) = seeded
    if mode == "time":
        return time_cells(script)
    plain = script.result("python")
    if mode == "python":
        return [f"{plain['seconds']:.0f} s", f"{len(plain['files'])} files"]
    files = files_cell(script)
    distance = script.distance("share")
    nudged: list[float] = []
    for run in NUDGED if distance > TOLERANCE else ():
        if 2 * max(nudged, default=0.0) < distance and script.result(run)["code"] == 0:
            nudged.append(script.distance(run))
    return [files, joiners_part(script), f"{distance:.1e}", ", ".join(f"{x:.1e}" for x in nudged)]


def leave_the_network() -> None:
    """Start this program again without a route out. The namespaces take leftovers with them."""
    if "PUBLIC_INSIDE" not in os.environ:
        unshare = "unshare --map-root-user --net --pid --fork --kill-child --mount-proc sh -c"
        inside = ['ip link set lo up && PUBLIC_INSIDE=1 "$@"', "sh", sys.executable, *sys.argv]
        os.execvp("unshare", [*unshare.split(), *inside])


def main() -> None:
    """Print a row for each script."""
    columns = {
        "python": ["time", "files"],
        "same": ["files", "joiner's part", "weights", "`python`, nudged"],
        "time": [
            "`python`",
            "`share`",
            "speed-up",
            "joiner's part",
            "steps",
            "in the last third",
            "files",
        ],
        "loss": ["`python`", "`share`", "difference", "joiner's part"],
    }
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("mode", choices=columns, help="`python` only tries the scripts alone")
    parser.add_argument("scripts", type=Path)
    parser.add_argument("names", nargs="*")
    parser.add_argument("--out", type=Path, help="by default SCRIPTS-runs")
    parser.add_argument("--stop", type=int, default=0, help="steps after which `same` ends a run")
    parser.add_argument("--again", action="store_true")
    parser.add_argument("--timeout", type=float, default=300, help="seconds for one run")
    args = parser.parse_args()
    if args.stop and args.mode in TIMED:
        parser.error(f"--stop has no effect on `{args.mode}`")
    leave_the_network()
    scripts = args.scripts.resolve()
    mode = "same" if args.mode == "python" else args.mode
    out = (args.out or Path(f"{scripts}-runs")).resolve()
    out /= f"{mode}-{args.stop}" if args.stop else mode
    print("| script |", " | ".join(columns[args.mode]), "|")
    print("|---" * (len(columns[args.mode]) + 1) + "|")
    for name in args.names or sorted(case.parent.name for case in scripts.glob("*/case.json")):
        folders = {seed: f"{name}/{seed}" for seed in SEEDS} if mode == "loss" else {0: name}
        seeded = [
            Script(scripts / name, out / folder, mode, args.timeout, seed, stop=args.stop)
            for seed, folder in folders.items()
        ]
        for script in seeded if args.again else ():
            for run in ("python", *NUDGED, "share") if args.mode == "python" else ("share",):
                (script.out / f"{run}.json").unlink(missing_ok=True)
        print(f"| {name} |", " | ".join(cells_of(seeded, args.mode)), "|", flush=True)


if __name__ == "__main__":
    main()
