"""Writes the README's figures and its two pictures from the stored runs."""

from __future__ import annotations

import importlib
import re
import sys
from pathlib import Path
from statistics import fmean
from typing import Any

from thinwire.api._demo_run.report import loss_over_time
from thinwire.api._demo_run.results import Point, Row, extrapolate

__all__ = ["picture", "readme_page"]

HOUSE = Path(__file__).parents[1]
sys.path[:0] = [str(HOUSE / "benchmarks"), str(HOUSE / "tools")]
terminals = importlib.import_module("terminals")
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


def _demos(command: str) -> list[list[Row]]:
    """One host, DDP and thinwire in each stored run, by rising speed-up."""
    return sorted(map(_rows_of, terminals.stored_runs(command)), key=_speed_up)


def _speed_up(rows: list[Row]) -> float:
    return rows[0].end.time / rows[2].end.time


def _median_demo() -> list[Row]:
    demos = _demos("thinwire demo")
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
        "The chart has the held-out loss in [the demo](docs/reference/demo.md), whose two equal "
        "hosts share a slow link. "
        f"**thinwire took {ours:.0f} s**, one host {alone:.0f} s, and DDP would take {ddp:.0f} s. "
        "That is the median of three runs."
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
    demo = _span([_speed_up(rows) for rows in _demos("thinwire demo --uneven")])
    return "\n".join([
        "| you have | type | speed-up over one PC |",
        "|---|---|---|",
        "| a DDP script, and two similar PCs on a slow link | `thinwire run --hosts 2 train.py` | "
        f"**{_span(speed_ups[False])}** for [GPT-2s and ResNet-18]({REAL_MODELS}), at equal loss. "
        "With much faster processors, ResNet-18 gained nothing. |",
        "| a slow link to a much slower PC | `python train.py` | **Little or none.** With two "
        f"thirds of the speed, [the demo](docs/reference/demo.md#uneven-hosts) gave {demo}. With "
        f"half, [LoRA]({REAL_MODELS}) gave {_span(speed_ups[True])}. |",
        "| equal PCs on a fast network | `torchrun` | **None beyond DDP's.** |",
        "| a script for one GPU, and a second device | `thinwire share train.py` | It gains in "
        "[long trainings with long steps](docs/expect.md#thinwire-share), and not in those of a "
        "minute. |",
    ])  # fmt: skip


def _span(values: list[float]) -> str:
    """Two ends that round alike are named once."""
    return " to ".join(dict.fromkeys(f"{end(values):.1f}" for end in (min, max)))


if __name__ == "__main__":
    (HOUSE / "README.md").write_text(readme_page(), "utf-8")
    (HOUSE / "docs/images/demo.svg").write_text(picture(), "utf-8")
    (HOUSE / "docs/images/terminals.svg").write_text(terminals.picture(), "utf-8")
