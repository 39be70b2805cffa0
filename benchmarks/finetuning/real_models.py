"""`thinwire run` with its defaults on real models: two hosts, a slow link, and no sleeps.

    pip install torchft==0.2.0 opentelemetry-sdk==1.39.0
    sudo python benchmarks/finetuning/real_models.py --text TEXT --cifar PLACE      about an hour
    python benchmarks/finetuning/real_models.py                     only writes the tables

An unedited script fine-tunes distilgpt2, with LoRA or whole, or trains a small GPT-2 from scratch.
Another one trains ResNet-18 on CIFAR-10. They run on the faster host alone, under `thinwire run
--hosts 2`, and under its peers: DDP and torchft's streaming DiLoCo. Runs in --out are not repeated.
real_models.md has the method and the results.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import math
import re
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from choosing._transformer_task import library_sources
from common._stored_rows import Row, StoredRows
from common.netns import why_not
from finetuning._real_runs import Run, make
from finetuning._real_tables import Contest, details, overview
from finetuning.finetune import FAST

RESULTS = Path(__file__).resolve().parents[1] / "results/real_models.jsonl"
PAGE = Path(__file__).resolve().with_name("real_models.md")
PLACE = re.compile(r"(?s)(?<=<!-- written by real_models.py -->\n).*?(?=<!-- end -->)")
PERIODS = (100, 40, 20)
"""Steps of torchft's rounds. It gets the first that ends within 1 % of DDP's loss on seed 0."""

LENGTHS = (0.75, 0.5, 0.25)
"""Of one host's shorter trainings, each with its own schedule, as parts of the whole one."""
_SOURCE_CHARACTERS = 2_000_000
"""Of the standard library. The training from scratch sees none of them twice."""
HOSTS = {False: "equal hosts", True: "uneven hosts"}

Get = Callable[[Run], Row]


class Training(NamedTuple):
    """A script's settings, and the pairs of hosts and seeds on which it is timed."""

    title: str
    whole: Run
    unevens: tuple[bool, ...]
    seeds: tuple[int, ...]
    few_steps: int
    """Of a run that only measures a speed."""
    period: int = 0
    """Of torchft, where all weights train: the shortest round that the link carries meanwhile."""


LORA = Training(
    "LoRA on distilgpt2",
    Run("lora", "", steps=200, batch=1, seed=0, link="20mbit", delay=0.05, held_out=128),
    unevens=(False, True),
    seeds=(1,),
    few_steps=24,
)
FULL = Training(
    "All of distilgpt2",
    Run("full", "", steps=100, batch=4, seed=0, link="20mbit", delay=0.05, held_out=128),
    unevens=(False,),
    seeds=(1,),
    few_steps=10,
    period=100,
)
SCRATCH = Training(
    "A small GPT-2 from scratch",
    Run("scratch", "", steps=480, batch=8, seed=0, link="10mbit", delay=0.01, held_out=512),
    unevens=(False,),
    seeds=(1,),
    few_steps=24,
    period=80,
)
RESNET = Training(
    "ResNet-18",
    Run("resnet", "", steps=390, batch=64, seed=0, link="100mbit", held_out=5000),
    unevens=(False,),
    seeds=(1,),
    few_steps=16,
)


def on_a_fast_link(run: Run) -> Run:
    """For its loss. That of DDP and of torchft doesn't depend on times."""
    return run._replace(link=FAST, delay=0.0, uneven=False)


def torchfts_period(get: Get) -> int:
    """The longest round costs the least time."""
    run = on_a_fast_link(LORA.whole)
    limit = 1.01 * get(run._replace(way="ddp"))["loss"]
    for period in PERIODS:
        if get(run._replace(way="torchft", period=period))["loss"] <= limit:
            break
    return period


def seconds_to(loss: float, alone: Run, get: Get) -> float:
    """How long one host trains for this loss. One below its whole training's earns nothing."""
    whole = get(alone)
    if loss <= whole["loss"]:
        return whole["seconds"]
    longer, lower = 1.0, whole["loss"]
    for length in LENGTHS:
        # Only its loss counts, since it doesn't run in turns with the timed ways.
        higher = get(alone._replace(steps=round(length * alone.steps)))["loss"]
        if loss <= higher:
            part = (loss - lower) / (higher - lower)
            return whole["seconds"] * (longer + part * (length - longer))
        longer, lower = length, higher
    return math.nan


def contest(training: Training, seed: int, uneven: bool, get: Get) -> dict[str, Row]:
    """By way, the results on one pair of hosts. The ways follow each other, since cores drift."""
    run = training.whole._replace(seed=seed, uneven=uneven)
    short = run._replace(steps=training.few_steps, held_out=0)
    found = {"apart": get(short._replace(way="apart", steps=3 * training.few_steps // 2))}
    found["auto"] = get(run._replace(way="auto"))
    if training is LORA:
        found["torchft"] = get(run._replace(way="torchft", period=torchfts_period(get)))
    if training.period:
        found["torchft"] = get(run._replace(way="torchft", period=training.period))
    else:
        # DDP's steps are all alike, so a few of them give its time.
        timed, whole = get(short._replace(way="ddp")), get(on_a_fast_link(run._replace(way="ddp")))
        seconds = sum(whole["samples"]) / sum(timed["speeds"])
        found["ddp"] = whole | {"seconds": seconds, "speeds": timed["speeds"]}
    alone = on_a_fast_link(run._replace(way="alone", batch=2 * run.batch))
    found["alone"] = get(alone)
    for way, result in found.items():
        if "loss" in result:
            found[way] = result | {"seconds_alone": seconds_to(result["loss"], alone, get)}
    return found


def contests(training: Training, get: Get) -> list[Contest]:
    """One for each pair of hosts."""
    found: dict[bool, list[dict[str, Row]]] = {uneven: [] for uneven in training.unevens}
    for seed in training.seeds:
        for uneven in training.unevens:
            found[uneven].append(contest(training, seed, uneven, get))
    return [Contest(f"{training.title}, {HOSTS[uneven]}", each) for uneven, each in found.items()]


def stored_in(file: Path) -> Get:
    """Exits if a run is missing."""

    def get(run: Run) -> Row:
        result = StoredRows(file).find(run._asdict())
        return result or sys.exit(f"the tables also need {run}: give --text and --cifar")

    return get


def stored_contests(file: Path = RESULTS) -> list[Contest]:
    """Those of all trainings."""
    trainings = LORA, FULL, SCRATCH, RESNET
    return [x for training in trainings for x in contests(training, stored_in(file))]


def page(file: Path = RESULTS) -> str:
    """The text that real_models.md should have."""
    found = stored_contests(file)
    tables = overview(found), details(found)
    *texts, last = PLACE.split(PAGE.read_text("utf-8"))
    return "".join(f"{x}\n{table}\n\n" for x, table in zip(texts, tables, strict=True)) + last


def save_images(place: Path, file: Path) -> None:
    """Decode CIFAR-10 once, for all runs."""
    import torch

    from thinwire.tasks.data import CIFAR10

    found = CIFAR10.find(place)
    torch.save([tuple(CIFAR10.read(found, split, None)) for split in ("train", "test")], file)


def measure(options: argparse.Namespace, folder: Path) -> None:
    """Make the runs that --out lacks, for the data that are given."""
    if reason := why_not():
        sys.exit(reason)
    rows = StoredRows(options.out)
    data = {"lora": options.text, "full": options.text, "resnet": folder / "images.pt"}
    data["scratch"] = folder / "sources.txt"
    data["scratch"].write_text("".join(library_sources())[:_SOURCE_CHARACTERS], "utf-8")

    def train(run: Run) -> Row:
        result = make(run, data[run.model], folder / "log")
        print(run, f"{result['seconds']} s, loss {result.get('loss')}", file=sys.stderr)
        return result

    def get(run: Run) -> Row:
        return rows.get(run._asdict(), lambda: train(run))

    if options.text:
        from transformers import AutoModelForCausalLM, AutoTokenizer

        for kind in (AutoTokenizer, AutoModelForCausalLM):  # the hosts reach no hub
            kind.from_pretrained("distilbert/distilgpt2")
        torchfts_period(get)
        contests(SCRATCH, get)
        contests(FULL, get)
        contests(LORA, get)
    if options.cifar:
        save_images(options.cifar, data["resnet"])
        contests(RESNET, get)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--text", type=Path, help="fine-tunes distilgpt2 on this file")
    parser.add_argument("--cifar", type=Path, help="trains ResNet-18 on this copy of CIFAR-10")
    parser.add_argument("--out", type=Path, default=RESULTS, help="keeps the runs")
    options = parser.parse_args()
    if options.text or options.cifar:
        with tempfile.TemporaryDirectory() as folder:
            measure(options, Path(folder))
    print(details(stored_contests(options.out)))
    if options.out == RESULTS:
        PAGE.write_text(page(), "utf-8")


if __name__ == "__main__":
    main()
