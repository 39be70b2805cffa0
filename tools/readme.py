"""Writes the README's figures and its two pictures from the stored runs."""

from __future__ import annotations

import importlib
import re
import sys
from pathlib import Path
from statistics import fmean, median
from typing import Any

from thinwire.api._demo_run.report import loss_over_time
from thinwire.api._demo_run.results import Point, Row, extrapolate

__all__ = ["picture", "readme_page"]

HOUSE = Path(__file__).parents[1]
sys.path[:0] = [str(HOUSE / "benchmarks"), str(HOUSE / "tools")]
terminals = importlib.import_module("terminals")
sharing = importlib.import_module("sharing.tables")
real_models = importlib.import_module("finetuning.real_models")

BLOCK = re.compile(r"(?s)(?<=<!-- written by tools/readme.py -->\n).*?(?=<!-- end -->)")
REAL_MODELS = "benchmarks/finetuning/real_models.md"


def readme_page() -> str:
    """The whole text of README.md."""
    blocks = iter([_caption(), _example(), _situations()])
    return BLOCK.sub(lambda _: f"\n{next(blocks)}\n\n", (HOUSE / "README.md").read_text("utf-8"))


def picture() -> str:
    """The demo's own chart, as images/demo.svg."""
    return loss_over_time(_median_demo())[0].document()


def _median_demo() -> list[Row]:
    """One host, DDP and thinwire, in the stored run with the median speed-up over one host."""
    demos = [_rows_of(run) for run in terminals.stored_runs("thinwire demo run")]
    demos.sort(key=lambda rows: rows[0].end.time / rows[2].end.time)
    return demos[len(demos) // 2]


def _rows_of(run: dict[str, Any]) -> list[Row]:
    points = {stem: [Point(**x) for x in row] for stem, row in run["evaluations"].items()}
    rest = extrapolate(points["ddp"], points["python"])
    return [
        Row(label="one host", command="", measured=points["python"]),
        Row(label="DDP", command="", measured=points["ddp"], extrapolated=rest),
        Row(label="thinwire", command="", measured=points["thinwire"]),
    ]


def _caption() -> str:
    alone, ddp, ours = (row.end.time for row in _median_demo())
    return (
        "The chart has [the demo's](docs/reference/demo.md) held-out loss over time. On two uneven "
        f"hosts with a slow link, DDP would take {ddp:.0f} s, and **thinwire took {ours:.0f} s**. "
        f"The faster host alone took {alone:.0f} s, since so short a training needs "
        "[a better second PC](#train-on-two-pcs) to gain."
    )


def _example() -> str:
    def outcome(command: str) -> tuple[str, ...]:
        text = "\n".join(terminals.stored_runs(command)[-1]["lines"])
        (found,) = re.findall(r"trained for (\d+) s, held-out loss (\S+)", text)
        return found

    seconds, loss = outcome(terminals.COMMAND)
    seconds_alone, loss_alone = outcome(f"python {terminals.COMMAND.split()[-1]}")
    return (
        "In this recorded run, each host is one CPU core, and their link has 100 Mbit/s. They "
        f"trained for **{seconds} s**, to a loss of {loss}. One host took {seconds_alone} s, and "
        f"ended at {loss_alone}."
    )


def _situations() -> str:
    speed_ups: dict[bool, list[float]] = {True: [], False: []}
    for contest in real_models.stored_contests():
        speed_ups["uneven" in contest.title].append(fmean(contest.at_equal_loss("auto")))
    # Two ends that round alike are named once.
    equal, uneven = (
        " to ".join(dict.fromkeys(f"{end(speed_ups[x]):.1f}" for end in (min, max)))
        for x in (False, True)
    )
    long, short = (median(sharing.TABLES[name].medians()) for name in ("long", "short"))
    return "\n".join([
        "| you have | type | speed-up over one PC |",
        "|---|---|---|",
        "| a DDP script, and two similar PCs on a slow link | `thinwire run --hosts 2 train.py` | "
        f"**{equal}** for [GPT-2s and ResNet-18]({REAL_MODELS}) |",
        "| a DDP script, and four PCs on slow links | `thinwire run --hosts 4 train.py` | "
        "**1.4 to 2.8** for [a small model with tuned rates](docs/expect.md#thinwire-run), "
        "whose steps sleep in place of a GPU |",
        "| a long training for one GPU, and a second device | `thinwire share train.py` | "
        f"**{long:.1f}**, the median of [five programs](benchmarks/sharing/share.md#six-programs) "
        "that suit it, inside one PC |",
        "| a training of a minute, or a slow link to a PC of half the speed | `python train.py` | "
        f"**No.** thinwire gave {short:.2f} for [the first](benchmarks/sharing/share_scripts.md"
        f"#the-speed-up-in-short-runs), and {uneven} for [the second]({REAL_MODELS}). |",
    ])  # fmt: skip


if __name__ == "__main__":
    (HOUSE / "README.md").write_text(readme_page(), "utf-8")
    (HOUSE / "docs/images/demo.svg").write_text(picture(), "utf-8")
    (HOUSE / "docs/images/terminals.svg").write_text(terminals.picture(), "utf-8")
