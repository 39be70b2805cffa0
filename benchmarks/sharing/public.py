"""Other people's scripts under `python` and under `thinwire share`, on Linux.

    python benchmarks/sharing/public.py same SCRIPTS [NAME ...]    # files, weights, joiner's part
    python benchmarks/sharing/public.py time SCRIPTS [NAME ...]    # the defaults, timed in turns
    python benchmarks/sharing/public.py error SCRIPTS NAME         # the timer's own error
    python benchmarks/sharing/public.py loss SCRIPTS [NAME ...]    # the defaults' final loss

SCRIPTS has a folder for each script:

    NAME/project/    the working folder, which only the first host has
    NAME/case.json   {"command": "train.py --epochs 1", "longer": "--epochs 9", "env": {}}
    NAME/...         what each host would download itself, such as data/ or home/.cache/

case.json may also have these keys:

    longer, timed   For all modes but `same`: words that are appended, or the whole command.
    length          The steps or epochs. They replace {length} in the command, and in the
                    project's file that "length_in" names.
    loss            A regular expression whose group is a loss that the script prints. The mean of
                    the last third of its matches counts. With "last_loss", the last match does.
    ddp             The words that halve the batch, if the script runs under torchrun on CPUs.
    is_long         Whether `time` also finds the limit: the pace of two copies of `python`.
    limit_length    The length of a separate round for that, if memory is short for all at once.
    python, share   Another environment's Python, and further options of `share` by mode.

`time` compares `python` on one thread with `share --devices cpu,cpu`. `error` times two copies of
one command in the same way, five times. Both always measure anew, and append to --results.
tables.py makes the docs' tables from that file. `loss` runs three seeds, which also replace {seed}.

`same --stop N` ends each script after N steps, before a long training has amplified the rounding.

Everything runs in a network namespace without a route out. All logs and working folders are kept in
--out. `same` and `loss` repeat a run that is there only with --again.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shlex
import shutil
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import mean
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._code import measured_code
from common._processes import Launch, Run
from common._stored_rows import Row, StoredRows
from common._turns import Command, noting_steps, say
from sharing import tables
from sharing._rounds import ONE_PC_OPTIONS, has_failed, time_round, warm_up
from sharing._runs import ENVIRONMENT, JOIN, SHARE, run_at_once

OPTIONS = {
    "same": ["--hosts", "2", "--parts", "1:1", "--bits", "32"],
    "parts": ["--hosts", "2", "--parts", "1:1"],  # for tools.py: `same`, but nothing is held still
    "time": ONE_PC_OPTIONS,
    "loss": ["--hosts", "2"],
}
TIMED = ("time", "loss")
SEEDS = (1, 2, 3)
TOLERANCE = 1e-4
NUDGED = tuple(f"nudged-{seed}" for seed in range(6))
"""Runs of `python` from one rounding error away. Only some may switch a ReLU or a maximum."""

STAMP = re.compile(r"(?<=tfevents).*|\d{4}-\d\d-\d\d[-\d_]*|\d{10}\.\d+")
"""The dates and process ids in names, which differ between any two runs."""

ANY_LOSS = r"(?i)loss\w*['\":= ]+(\d+\.\d+)"
TORCHRUN = ["-m", "torch.distributed.run", "--nproc-per-node", "2", "--master-port", "29511"]
DDP_ON_CPUS = {"ACCELERATE_USE_CPU": "true", "GLOO_SOCKET_IFNAME": "lo"}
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
        self.case = case
        self.out = out
        self._source = source
        self._mode = mode
        self._seed = seed
        self._stop = stop
        self._timeout = timeout
        self._variables = case.get("env", {})
        self._python = Path(case.get("python", sys.executable))
        self.options = [*OPTIONS[mode], *case.get("share", {}).get(mode, "").split()]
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

    def final_loss(self, run: str) -> float | None:
        """The loss that case.json asks for, or else the last one that the run has printed."""
        pattern = self.case.get("loss") or self.case.get("last_loss", ANY_LOSS)
        losses = [float(text) for text in re.findall(pattern, self.log(run))]
        first = 2 * len(losses) // 3 if "loss" in self.case else -1
        return mean(losses[first:]) if losses else None

    def time(self, ways: dict[str, str], is_warm: bool) -> Row:
        """Time these ways in turns, each under its name. Returns their figures."""
        commands = []
        for name, way in ways.items():
            runs = {"limit-1": "python", "limit-2": "python"} if way == "limit" else {name: way}
            launches = [self._launch(run, kind) for run, kind in runs.items()]
            commands.append(Command(name, launches, is_sampled=way == "limit" and len(ways) > 2))

        def loss_and_files(run: Run) -> Row:
            name = run.launch.log.stem
            return {"loss": self.final_loss(name), "files": len(self._written(name))}

        say(f"Timing {', '.join(ways)} in {self.out}")
        if not is_warm:
            warm_up(self._launch("warm-up", "python"))
        return time_round(commands, loss_and_files, self._timeout)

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
        ways = {"share": "share", "joiner": "joiner"} if run == "share" else {run: "python"}
        launches = [self._launch(name, way) for name, way in ways.items()]
        first = run_at_once(launches, self._timeout)[0]
        return {"code": first.code, "seconds": first.seconds, "files": self._written(run)}

    def _written(self, run: str) -> list[str]:
        return sorted(files_in(self.out / run / "project") - files_in(self._source / "project"))

    def _words(self, way: str) -> list[str]:
        program, *arguments = self.command
        if way == "joiner":
            return [*JOIN, "--name", "second"]
        if way == "share":
            listen = [] if self._mode == "time" else ["--listen", "127.0.0.2:0"]
            return [*SHARE, *listen, "--out", "../record", *self.options, *self.command]
        if way == "ddp":
            return [*TORCHRUN, *self.command, *shlex.split(self.case["ddp"])]
        if program.endswith(".ipynb"):
            return ["-c", NOTEBOOK, *self.command]
        return [shutil.which(program, path=self._python.parent) or program, *arguments]

    def _probe_variables(self, run: str) -> dict[str, str]:
        if self._mode == "time":
            return {}
        is_joiner = run == "joiner"
        seed = str(self._seed + is_joiner)
        env = {"PROBE_SEED": seed, "PYTHONHASHSEED": seed}
        if self._mode not in TIMED:
            env |= {"PROBE_STILL": "1"} if self._mode == "same" else {}
            env |= {"PROBE_NUDGE": str(NUDGED.index(run))} if run in NUDGED else {}
            if not is_joiner:
                env |= {"PROBE_WEIGHTS": f"{self.out / run}.pt", "PROBE_STOP": str(self._stop)}
        return env

    def _launch(self, run: str, way: str) -> Launch:
        """Fill a new folder for the run."""
        host = self.out / run
        is_joiner = way == "joiner"
        for folder in (host, host.with_suffix(".steps")):
            shutil.rmtree(folder, ignore_errors=True)
        host.with_suffix(".pt").unlink(missing_ok=True)
        shutil.copytree(self._source, host, ignore=lambda *_: ["project"] if is_joiner else [])
        if self._length_file and not is_joiner:
            file = host / "project" / self._length_file
            file.write_text(self._with_length(file.read_text("utf-8")), "utf-8")
        (host / "home").mkdir(exist_ok=True)
        env = {"PATH": f"{self._python.parent}:{os.environ['PATH']}", "HOME": str(host / "home")}
        env |= DDP_ON_CPUS if way == "ddp" else {}
        launch = Launch(
            words=[str(self._python), *self._words(way)],
            folder=host if is_joiner else host / "project",
            env=env | ENVIRONMENT | self._variables | self._probe_variables(run),
            log=host.with_suffix(".log"),
            has_terminal=True,
        )
        return noting_steps(launch)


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


def files_cell(script: Script) -> str:
    """Whether both commands have written files of the same names."""
    written = (script.result(run)["files"] for run in ("share", "python"))
    ours, theirs = (sorted(STAMP.sub("*", name) for name in names) for names in written)
    return f"the same {len(ours)}" if ours == theirs else f"others: {sorted({*ours} ^ {*theirs})}"


def loss_cells(seeded: Sequence[Script]) -> list[str]:
    """The mean and range of the seeds' final losses."""
    plain, shared = ([script.final_loss(run) for script in seeded] for run in ("python", "share"))
    if None in plain + shared:
        return [f"a log in {seeded[0].out.parent} has no loss"]
    ranges = [f"{mean(x):.4f} ({min(x):.4f} to {max(x):.4f})" for x in (plain, shared)]
    return [*ranges, f"{100 * (mean(shared) / mean(plain) - 1):+.2f} %", joiners_part(*seeded)]


def cells_of(seeded: Sequence[Script], mode: str) -> list[str]:
    """A script's row of the table. Only `loss` has more than one seed."""
    for script in seeded:
        for run in ("python",) if mode == "python" else ("python", "share"):
            if (code := script.result(run)["code"]) != 0:
                return [f"exit code {code}: {script.out / run}.log"]
    if mode == "loss":
        return loss_cells(seeded)
    (script,) = seeded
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


def add_timing_options(parser: argparse.ArgumentParser, results: str) -> None:
    """Add the options that `time_case` reads."""
    add = parser.add_argument
    add("--ways", nargs="+", choices=["share", "ddp", "limit"], help="to time beside `python`")
    add("--repeats", type=int, help="rounds: by default one, and five for `error`")
    add("--length", type=int, help="other steps or epochs, which the docs' tables leave out")
    add("--warm", action="store_true", help="skip the untimed start that fills the disk's cache")
    add("--results", type=Path, default=tables.RESULTS / results)
    add("--timeout", type=float, default=1500, help="seconds for one run")


def time_case(source: Path, out: Path, args: argparse.Namespace) -> bool:
    """Make and store a case's rounds, and print its figures. Returns whether all ended well."""
    case = json.loads((source / "case.json").read_text("utf-8"))
    if args.length and "length" not in case:
        sys.exit(f'--length needs a "length" in {source / "case.json"}')
    if "ddp" in (args.ways or ()) and "ddp" not in case:
        sys.exit(f'--ways ddp needs a "ddp" in {source / "case.json"}')
    out.mkdir(parents=True, exist_ok=True)

    def script(length: int | None) -> Script:
        folder = tempfile.mkdtemp(prefix=f"{source.name}-{time.strftime('%d-%H%M')}-", dir=out)
        return Script(source, Path(folder), "time", args.timeout, length=length)

    settings = {"table": "long" if case.get("is_long") else "short", "case": source.name}
    offered = {"share": True, "ddp": "ddp" in case, "limit": case.get("is_long")}
    ways = {way: way for way in ["python", *(args.ways or filter(offered.get, offered))]}
    if args.mode == "error":
        settings |= {"table": "error", "of": args.of}
        ways = {args.of: args.of, "again": args.of}
    settings |= {"length": args.length} if args.length else {}
    is_limit_apart = "limit_length" in case and len(ways) > 2 and ways.pop("limit", None)
    store = StoredRows(args.results)
    is_complete = True
    for repeat in range(args.repeats or (5 if args.mode == "error" else 1)):
        code = measured_code()
        figures = {}
        if is_limit_apart:
            length = min(args.length or case["length"], case["limit_length"])
            figures = script(length).time({"python": "python", "limit": "limit"}, is_warm=True)
        is_warm = bool(args.warm or repeat or is_limit_apart)
        figures |= script(args.length).time(ways, is_warm)
        store.add(settings, code | {"length": args.length or case.get("length"), "ways": figures})
        is_complete &= not has_failed(figures)
    print(tables.of_case(settings, store.of_latest_code(settings)), end="\n\n", flush=True)
    return is_complete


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
        "loss": ["`python`", "`share`", "difference", "joiner's part"],
    }
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument(
        "mode", choices=[*columns, "time", "error"], help="`python` only tries the scripts alone"
    )
    parser.add_argument("scripts", type=Path)
    parser.add_argument("names", nargs="*")
    parser.add_argument("--out", type=Path, help="by default SCRIPTS-runs")
    parser.add_argument("--stop", type=int, default=0, help="steps after which `same` ends a run")
    parser.add_argument("--again", action="store_true")
    parser.add_argument("--of", choices=["python", "share"], default="python", help="for `error`")
    add_timing_options(parser, "share_scripts.jsonl")
    args = parser.parse_args()
    if args.mode in columns and (args.ways or args.repeats or args.length):
        parser.error(f"--ways, --repeats and --length have no effect on `{args.mode}`")
    known = sorted(case.parent.name for case in args.scripts.glob("*/case.json"))
    if unknown := [name for name in args.names or known or ["*"] if name not in known]:
        parser.error(f"there is no {args.scripts / unknown[0] / 'case.json'}")
    if args.stop and args.mode in (*TIMED, "error"):
        parser.error(f"--stop has no effect on `{args.mode}`")
    leave_the_network()
    scripts = args.scripts.resolve()
    mode = "same" if args.mode == "python" else args.mode
    out = (args.out or Path(f"{scripts}-runs")).resolve()
    out /= f"{mode}-{args.stop}" if args.stop else mode
    names = args.names or known
    if args.mode not in columns:
        failed = [name for name in names if not time_case(scripts / name, out, args)]
        sys.exit(f"Runs have failed in: {', '.join(failed)}" if failed else 0)
    print("| script |", " | ".join(columns[args.mode]), "|")
    print("|---" * (len(columns[args.mode]) + 1) + "|")
    for name in names:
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
