"""Real trainings by `python`, `thinwire share` and two peers, timed from the command to its end.

    python benchmarks/sharing/training.py run lora --text book.txt --ways share ddp torchft
    python benchmarks/sharing/training.py run lora --text book.txt --ways ddp torchft --links Wi-Fi
    python benchmarks/sharing/training.py run four-calls --cifar PATH --links none
    python benchmarks/sharing/training.py run images --cifar PATH --ways "share --bits 4" --seeds 1
    python benchmarks/sharing/training.py table
    python benchmarks/sharing/training.py chart

`lora` is the tutorial's script, and `images` trains a pretrained ResNet-18 in a plain loop.
`four-calls` takes that loop's steps in four calls. Each host has one core. A link is scaled by the
measured step of `python`, so that an exchange lasts as many steps as on a GPU. With the link `none`
both cores are in one PC. `calibrate` prints the `--steps` that take one of your cores 315 seconds.

For each seed and link, `run` makes one round of `python` and the ways. In one PC they take turns,
and on a link they run one after another. `limit` is two copies of `python` at once.
`ddp` has the bfloat16 hook, and `torchft` is streaming DiLoCo. All ways keep the script's learning
rate. A peer begins with the samples of one PC, and starts again with more until its held-out loss
is at most 0.5 % above that of `python`. Each length has its own row.

Runs need root and two idle cores, and torchft as torchft_diloco.py says. `run` always measures
anew, and appends each round to `--out`. It prints the temporary folder that keeps the logs.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import functools
import importlib.util
import itertools
import sys
from dataclasses import replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._code import measured_code
from common._stored_rows import Row, StoredRows
from common.netns import why_not
from sharing import tables
from sharing._rounds import has_failed
from sharing._training_cases import (
    HERE,
    LINKS,
    LOGGING_STEPS,
    ONE_PC,
    PEERS,
    TOLERANCE,
    WORKLOADS,
    Case,
)
from sharing._training_runs import measure

ROOT = HERE.parents[1]
BUILD = ROOT / "build"
SECONDS_ALONE = 315
IMAGES = {"train": 16_000, "test": 2_000}
LENGTHS = [1.0, 1.15, 1.3, 1.5, 2.0]
TORCHFT = {"period": 20, "momentum": 0.5}
"""The period hides the exchange. The outer momentum has beaten none, on a seed that isn't shown."""


class Benchmark:
    """The runs of one workload that the command line asks for."""

    def __init__(self, args: argparse.Namespace):
        self._args = args
        self._store = StoredRows(args.out)
        self._workload = WORKLOADS[args.workload]
        self._base = Case(args.workload, args.steps or self._workload.steps)

    def run(self) -> None:
        """Make the rounds seed by seed, and print the tables."""
        args = self._args
        is_complete = True
        for seed, hosts, link in itertools.product(args.seeds, args.hosts, args.links):
            is_complete &= self._train_to_loss(
                replace(self._base, seed=seed, link=link, hosts=hosts)
            )
        self.table()
        sys.exit(0 if is_complete else "Runs have failed.")

    def calibrate(self) -> None:
        """Print the steps that take `python` just over five minutes, by a short run."""
        result = measure([replace(self._base, steps=LOGGING_STEPS)], self._data)["python"]
        steps = LOGGING_STEPS + (SECONDS_ALONE - result["seconds"]) / result["step"]
        print(f"--steps {steps:.0f} would take about {SECONDS_ALONE} s")

    def table(self) -> None:
        """Print each stored case's rounds of its latest code."""
        rounds = (row for row in self._store.rows() if "ways" in row["result"])
        cases = {str(row["settings"]): row["settings"] for row in rounds}
        for settings in cases.values():
            print(f"{settings['steps']} steps on {settings['hosts']} hosts:\n")
            print(tables.of_case(settings, self._store.of_latest_code(settings)), end="\n\n")
        if not cases:
            print(f"{self._args.out} has no round yet.")

    def chart(self) -> None:
        """Draw the first of the links and hosts."""
        from sharing._training_chart import chart

        settings = self._settings(self._args.links[0], self._args.hosts[0])
        rounds = [result["ways"] for result in self._store.of_latest_code(settings)]
        if not (shared := [ways for ways in rounds if "share" in ways and not has_failed(ways)]):
            sys.exit(f"{self._args.out} has no run of share for {settings}")
        self._args.svg.parent.mkdir(parents=True, exist_ok=True)
        self._args.svg.write_text(f"{chart(shared)}\n", "utf-8")
        print(f"wrote {self._args.svg}")

    def _train_to_loss(self, alone: Case) -> bool:
        """Make a round, and more for peers that miss the loss. Returns whether all ended well."""
        ways = [way for way in self._args.ways if way != "python"]
        for length in self._args.lengths:
            code = measured_code()
            cases = [alone, *(self._case(alone, way, length) for way in ways)]
            figures = measure(cases, self._data)
            named = {self._name(case): figures[case.way] for case in cases}
            result = code | {"seed": alone.seed, "ways": named}
            self._store.add(self._settings(alone.link, alone.hosts), result)
            if has_failed(figures):
                return False
            highest = figures["python"]["loss"] * (1 + TOLERANCE)
            ways = [way for way in ways if way in PEERS and figures[way]["loss"] > highest]
            if not ways:
                break
        return True

    def _case(self, alone: Case, way: str, length: float) -> Case:
        if way not in PEERS:
            return replace(alone, way=way)
        parts = self._args.parts or self._parts(way, alone.hosts)
        tuned = TORCHFT if way == "torchft" else {}
        return replace(alone, way=way, parts=parts, tuned=tuned, length=length)

    def _parts(self, way: str, hosts: str) -> list[int]:
        workload = self._workload
        return [workload.batch // 2] * 2 if hosts == "equal" else workload.unequal_parts[way]

    def _name(self, case: Case) -> str:
        """The way, with a peer's settings where they aren't the usual ones."""
        name = case.way
        if case.parts and self._args.parts:
            name += f", parts {':'.join(map(str, case.parts))}"
        return name if case.length == 1 else f"{name}, {case.length:g} × the samples"

    def _settings(self, link: str, hosts: str) -> Row:
        return tables.training_settings(self._base.workload, link, hosts, self._base.steps)

    @functools.cached_property
    def _data(self) -> Path:
        """The script's data file. The model is fetched too, as the hosts can't reach the hub."""
        from huggingface_hub import snapshot_download, try_to_load_from_cache

        source = self._args.text if self._base.workload == "lora" else self._args.cifar
        if source is None or not source.exists():
            sys.exit("lora needs a text file as --text, and images needs CIFAR-10 as --cifar")
        if not try_to_load_from_cache(self._workload.model, "model.safetensors"):
            patterns = ["*.json", "*.txt", "model.safetensors"]
            snapshot_download(self._workload.model, allow_patterns=patterns)
        return source if self._base.workload == "lora" else _write_images(source)


def _write_images(cifar: Path) -> Path:
    import torch

    from thinwire.tasks.data import read_cifar_binary, read_cifar_npz

    read = read_cifar_npz if cifar.is_file() else read_cifar_binary
    splits = {
        split: [tensor.clone() for tensor in read(cifar, split, count)]
        for split, count in IMAGES.items()
    }
    BUILD.mkdir(exist_ok=True)
    torch.save(splits, BUILD / "images.pt")
    return BUILD / "images.pt"


def main() -> None:
    """Check the command line before any long run begins, and carry it out."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("command", choices=["run", "calibrate", "table", "chart"])
    add("workload", nargs="?", choices=WORKLOADS, default="lora")
    add("--text", type=Path, help="a text file of about 1 MB, such as Tiny Shakespeare")
    add("--cifar", type=Path, help="the folder of CIFAR-10's binary version, or its .npz file")
    add("--ways", nargs="+", default=["share"], help="python, limit, ddp, torchft, 'share FLAGS'")
    add("--links", nargs="+", choices=[*LINKS, ONE_PC], default=["cable"])
    add("--hosts", nargs="+", choices=["equal", "2:1"], default=["equal"])
    add("--seeds", nargs="+", type=int, default=[1, 2, 3])
    add("--steps", type=int, help="the steps of one PC")
    add("--parts", nargs=2, type=int, help="a peer's micro-batches or rows on each host")
    add("--lengths", nargs="+", type=float, default=LENGTHS, help="a peer's samples over one PC's")
    add("--out", type=Path, default=ROOT / "benchmarks/results/share_training.jsonl")
    add("--svg", type=Path, default=BUILD / "share.svg")
    args = parser.parse_args()
    for way in args.ways:
        if way not in ("python", "limit", *PEERS) and way.split()[:1] != ["share"]:
            parser.error(f"there is no way {way!r}")
    if ONE_PC in args.links and "2:1" in args.hosts:
        parser.error("hosts of 2:1 need a link, since --devices doesn't keep a host on one core")
    if args.steps is not None and args.steps < LOGGING_STEPS:
        parser.error(f"a step can't be timed with fewer than {LOGGING_STEPS} steps")
    if "torchft" in args.ways and not importlib.util.find_spec("torchft"):
        parser.error("pip install torchft==0.2.0 opentelemetry-sdk==1.39.0")
    if args.command in ("run", "calibrate") and (reason := why_not()):
        sys.exit(reason)
    getattr(Benchmark(args), args.command)()


if __name__ == "__main__":
    main()
