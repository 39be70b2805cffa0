"""What the delay of whole calls costs in loss: `python` beside `thinwire share --delay`.

    python benchmarks/sharing/delay.py run --text FILE --cifar PATH [WORKLOAD ...]
    python benchmarks/sharing/delay.py table
    python benchmarks/sharing/delay.py time language --text FILE --steps 650

The workloads are plain loops: LoRA on a pretrained language model and on a pretrained diffusion
model, both with a batch of one, and a CNN from scratch. `share` runs with `--parts 1:1`, so the
machine's load decides nothing. The table gives the part of `python`'s improvement of the held-out
loss that a delayed run keeps.

`time` alternates `python` and `share --delay`, on two idle cores and a cable. Its clock
runs from the command to its end.

The benchmark needs Linux, root, diffusers, and distilbert/distilgpt2 and google/ddpm-cifar10-32 in
the hub's cache. Finished runs are kept in --out, and only `time` repeats them.

`make bench` leaves this script out: it takes an hour.
"""

from __future__ import annotations

import argparse
import functools
import itertools
import shutil
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from statistics import mean

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from _runs import RunFailed, run_python, run_shared

from common._code import measured_code
from common._stored_rows import Row, StoredRows
from common._tables import markdown, seconds_cell, speed_up_cell
from common.netns import Lab, awake

SCRIPT = Path(__file__).resolve().with_name("_delay_script.py")
VARIANTS = ((1, 32), (1, 4), (3, 32))
"""The factor on the usual rate, and the bits."""


@dataclass(frozen=True, kw_only=True)
class Workload:
    """`kind` is the script's name for it, and `factors` are those on the usual rate."""

    title: str
    kind: str
    steps: int
    rate: float
    seeds: tuple[int, ...] = (1, 2, 3)
    factors: tuple[int, ...] = (1, 3)


WORKLOADS = {
    "language": Workload(title="LoRA on DistilGPT2", kind="language", steps=100, rate=1e-3),
    "diffusion": Workload(
        title="LoRA on a DDPM",
        kind="diffusion",
        steps=240,
        rate=1e-3,
        seeds=(4, 5, 6),
        factors=(1,),
    ),
    "short-diffusion": Workload(title="LoRA on a DDPM", kind="diffusion", steps=120, rate=1e-3),
    "cnn": Workload(title="a CNN", kind="cnn", steps=400, rate=0.1),
}


def settings_of(name: str, seed: int, factor: float = 1, bits: int | None = None) -> Row:
    """A run's settings. Without bits it is `python`'s, and with the factor 0 it doesn't train."""
    workload = WORKLOADS[name]
    steps = workload.steps if factor else 0
    rate = round(factor * workload.rate, 6)
    return {"workload": workload.kind, "steps": steps, "rate": rate, "seed": seed, "bits": bits}


def untrained(name: str, seed: int) -> Row:
    """The settings of the run that doesn't train. A new adapter changes nothing, by any seed."""
    return settings_of(name, seed if name == "cnn" else 0, factor=0)


def data_of(name: str, args: argparse.Namespace, folder: Path) -> list[Path]:
    """Write the files that a workload reads."""
    kind = WORKLOADS[name].kind
    if kind == "language":
        return [Path(shutil.copy(args.text, folder / "text.txt"))]
    if kind == "diffusion":
        return []
    import torch

    from thinwire.tasks.data import read_cifar_binary, read_cifar_npz

    read = read_cifar_npz if args.cifar.is_file() else read_cifar_binary
    counts = {"train": 10_000, "test": 2_000}
    splits = {split: [x.clone() for x in read(args.cifar, split, n)] for split, n in counts.items()}
    torch.save(splits, folder / "images.pt")
    return [folder / "images.pt"]


def words_of(settings: Row) -> list[str]:
    """The script and its arguments."""
    return [SCRIPT.name, *(str(settings[key]) for key in ("workload", "steps", "rate", "seed"))]


def measure(settings: Row, data: list[Path]) -> Row:
    """Make one run, and return its held-out loss."""
    words = words_of(settings)
    result = {}
    if settings["bits"] is None:
        with Lab(1, "940mbit") as lab:
            (run,) = run_python(lab, [SCRIPT, *data], words)
    else:
        options = ["--parts", "1:1", "--bits", str(settings["bits"]), "--delay"]
        with Lab(2, "940mbit") as lab:
            run = run_shared(lab, [SCRIPT, *data], [*options, *words])
        _, result["part"] = run.report["parts"].values()
        result["bytes"] = run.report["bytes"]
        # A run that has trained alone would keep all of the loss, and show nothing.
        if result["part"] < 0.35 or not run.find(
            "(Unlike on one PC, each gradient counts one step late)"
        ):
            raise RunFailed(f"the run was not shared with the delay:\n{run.output}")
    result["loss"] = float(run.find(r"held-out loss (\S+)")[-1][1])
    print(settings, result, file=sys.stderr, flush=True)
    return result


def measure_time(settings: Row, data: list[Path]) -> Row:
    """Make one run by the settings' command, and return its time and held-out loss."""
    is_shared = settings["command"] == "share"
    with Lab(1 + is_shared, "940mbit") as lab, awake():
        files = [SCRIPT, *data]
        if is_shared:
            run = run_shared(lab, files, ["--delay", *words_of(settings)])
        else:
            (run,) = run_python(lab, files, words_of(settings))
    return {
        "seconds": round(run.seconds, 1),
        "loss": float(run.find(r"held-out loss (\S+)")[-1][1]),
        "part": [*run.report.get("parts", {}).values(), 0.0, 0.0][1],
        "lines": [f"{seconds:.0f} s: {line}" for seconds, line in run.find("thinwire: (.*)")],
    }


def print_times(store: StoredRows, name: str, data: list[Path], args: argparse.Namespace) -> None:
    """Time a pair of runs for each seed, and print their rows."""
    lines = []
    for seed in args.seeds or WORKLOADS[name].seeds:
        common = settings_of(name, seed) | {"steps": args.steps}
        runs = [common | {"command": command} for command in ("python", "share")]
        for settings in runs:
            store.add(settings, measured_code() | measure_time(settings, data))
        alone, shared = (store.of_latest_code(settings)[-1] for settings in runs)
        lines.append(
            {
                "seed": str(seed),
                "`python`, s": seconds_cell([alone["seconds"]]),
                "`share`, s": seconds_cell([shared["seconds"]]),
                "speed-up": speed_up_cell([alone["seconds"]], [shared["seconds"]]),
                "the joiner computed": f"{100 * shared['part']:.0f} %",
                "`python`'s loss": f"{alone['loss']:#.4g}",
                "`share`'s loss": f"{shared['loss']:#.4g}",
            }
        )
    print(markdown(lines))


def wanted(name: str, args: argparse.Namespace) -> list[Row]:
    """The settings of a workload's runs, seed by seed."""
    workload = WORKLOADS[name]
    seeds = args.seeds or workload.seeds
    runs = [untrained(name, seed) for seed in seeds]
    for seed, (factor, bits) in itertools.product(seeds, VARIANTS):
        if factor in args.factors and factor in workload.factors:
            runs.append(settings_of(name, seed, factor))
            runs += [] if args.python_only else [settings_of(name, seed, factor, bits)]
    return runs


def table(store: StoredRows) -> str:
    """A row for each variant, with the means of its finished seeds."""
    lines = [
        "| training | steps | rate | bits | untrained | `python` | delayed | kept, seed by seed |",
        "|---" * 8 + "|",
    ]
    for (name, workload), (factor, bits) in itertools.product(WORKLOADS.items(), VARIANTS):
        losses = []
        for seed in workload.seeds:
            plain = settings_of(name, seed, factor)
            rows = [store.find(x) for x in (untrained(name, seed), plain, plain | {"bits": bits})]
            if all(rows):
                losses.append([row["loss"] for row in rows if row])
        if not losses:
            continue
        kept = [100 * (start - delayed) / (start - plain) for start, plain, delayed in losses]
        cells = [workload.title, str(workload.steps), f"{factor * workload.rate:g}", str(bits)]
        cells += [f"{mean(column):#.4g}" for column in zip(*losses, strict=True)]
        cells.append(", ".join(f"{part:.1f}" for part in kept) + " %")
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def main() -> None:
    """Make the missing runs, and print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("command", choices=["run", "table", "time"])
    add("workloads", nargs="*", default=list(WORKLOADS), help=", ".join(WORKLOADS))
    add("--text", type=Path, help="a text file, such as Tiny Shakespeare")
    add("--cifar", type=Path, help="the folder of CIFAR-10's binary version, or its .npz file")
    add("--factors", nargs="+", type=int, choices=[1, 3], default=[1, 3], help="on the usual rate")
    add("--seeds", nargs="+", type=int, help="by default three")
    add("--steps", type=int, default=650, help="for `time`")
    add("--python-only", action="store_true", help="leave out the runs of `share`")
    add("--out", type=Path, default=SCRIPT.parents[1] / "results/share_delay.jsonl")
    args = parser.parse_intermixed_args()
    names = [] if args.command == "table" else args.workloads
    for name in names:
        if name not in WORKLOADS:
            parser.error(f"there is no workload {name}. The workloads are {', '.join(WORKLOADS)}")
        source = {"language": "text", "cnn": "cifar"}.get(name)
        if source and not getattr(args, source):
            parser.error(f"the workload {name} needs --{source}")
    store = StoredRows(args.out)
    for name in names:
        with tempfile.TemporaryDirectory() as folder:
            data = data_of(name, args, Path(folder))
            if args.command == "time":
                print_times(store, name, data, args)
                continue
            for settings in wanted(name, args):
                store.get(settings, functools.partial(measure, settings, data))
    if args.command != "time":
        print(table(store))


if __name__ == "__main__":
    main()
