"""Writes the tables of timed trainings into the pages beside it, from the stored rounds.

    python benchmarks/sharing/tables.py

A table counts every round of a case's latest code. Its place is between `<!-- table: NAME -->`
and `<!-- end -->`.

`make bench` leaves this script out: it measures nothing.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._stored_rows import Row, StoredRows
from common._tables import markdown

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks/results"
FILES = ("share_scripts.jsonl", "share_tools.jsonl", "share_training.jsonl")
PAGES = ("share.md", "share_scripts.md", "tools.md")
LONG = {
    "smollm": "SmolLM's fine-tuning (TRL)",
    "peft-images": "PEFT's image classifier (Trainer)",
    "dreambooth": "DreamBooth LoRA (Diffusers)",
    "nanogpt": "nanoGPT",
    "ultralytics": "Ultralytics YOLO11n",
    "kohya": "kohya's U-Net LoRA, with `--delay`",
}
SHORT = (
    *("cifar", "dcgan", "dreambooth", "early-stopping", "keras", "lecture-gpt"),
    *("lightning-backbone", "llms-ch5", "makemore", "mnist", "nanogpt", "olora", "peft-images"),
    *("peft-sequence", "smollm", "vae", "word-lm"),
)
TRAINING_STEPS = 80
"""The length of training.py's runs in the docs."""

Cells = dict[str, str]
Rounds = Sequence[Row]


def values(rounds: Rounds, way: str, key: str) -> list[float]:
    """One figure from each round that has it."""
    figures = (result["ways"].get(way, {}).get(key) for result in rounds)
    return [figure for figure in figures if figure is not None]


def speed_ups(rounds: Rounds, way: str, key: str = "seconds", over: str = "python") -> list[float]:
    """Only times of the same round are compared."""
    pairs = (values([result], over, key) + values([result], way, key) for result in rounds)
    return [pair[0] / pair[1] for pair in pairs if len(pair) == 2]


def _cell(figures: Sequence[float], form: str = ".2f") -> str:
    """The median, and the range if there is one."""
    if not figures:
        return ""
    middle, low, high = (format(pick(figures), form) for pick in (median, min, max))
    return (middle if low == high else f"{middle} ({low} to {high})").replace("%", " %")


def _seconds(rounds: Rounds, way: str) -> str:
    num_failed = len(values(rounds, way, "failure"))
    failures = f" **{num_failed} failed**" if num_failed else ""
    return (_cell(values(rounds, way, "seconds"), ".1f") + failures).strip()


def _headline(name: str, rounds: Rounds) -> Iterator[Cells]:
    yield {
        "program": name,
        "`python`, s": _seconds(rounds, "python"),
        "`share`, s": _seconds(rounds, "share"),
        "speed-up": _cell(speed_ups(rounds, "share")),
        "DDP's speed-up": _cell(speed_ups(rounds, "ddp")) or _seconds(rounds, "ddp"),
    }


def _overview(name: str, rounds: Rounds) -> Iterator[Cells]:
    yield next(_headline(name, rounds)) | {
        "limit": _cell(values(rounds, "limit", "speed_up")) or _seconds(rounds, "limit"),
        "`share` in the last third": _cell(speed_ups(rounds, "share", "late_step")),
        "joiner's share": _cell(values(rounds, "share", "joiner"), ".0%"),
        "steps": _cell(values(rounds, "python", "steps"), ",.0f"),
        "`python`'s step, s": _cell(values(rounds, "python", "step"), "#.3g"),
    }


def _by_way(name: str, rounds: Rounds) -> Iterator[Cells]:
    for way in _ways(rounds):
        bits = dict.fromkeys(x for result in rounds for x in _bits(result, way))
        label = way.replace("ddp", "DDP") if way.startswith(("ddp", "torchft")) else f"`{way}`"
        yield {
            "training": name if way == "python" else "",
            "way": f"{label}, {' or '.join(bits)} bits" if bits else label,
            "time, s": _seconds(rounds, way),
            "speed-up": "" if way == "python" else _cell(speed_ups(rounds, way)),
            "start, s": _cell(values(rounds, way, "start"), ".1f"),
            "mean step, s": _cell(values(rounds, way, "step"), "#.3g"),
            "end, s": _cell(values(rounds, way, "end"), ".1f"),
            "final loss": _cell(values(rounds, way, "loss"), "#.4g"),
        }


def _ways(rounds: Rounds) -> list[str]:
    return list(dict.fromkeys(way for result in rounds for way in result["ways"] if way != "limit"))


def _bits(result: Row, way: str) -> list[str]:
    return result["ways"].get(way, {}).get("bits", [])


def _estimates(name: str, rounds: Rounds) -> Iterator[Cells]:
    """A row for each run whose summary has an estimate."""
    for result in rounds:
        for way, figures in result["ways"].items():
            if figures.get("estimate") and (measured := speed_ups([result], way)):
                stated = figures["stated"]
                alone = result["ways"]["python"]["seconds"]
                yield {
                    "training": name + way.removeprefix("share"),
                    "measured speed-up": _cell(measured),
                    "stated speed-up": _cell([stated]) if stated else "none",
                    "its error": _cell([stated / measured[0] - 1], "+.1%") if stated else "",
                    "estimated time alone over `python`'s": _cell([figures["estimate"] / alone]),
                }


def _errors(name: str, rounds: Rounds) -> Iterator[Cells]:
    way = _ways(rounds)[0]
    for result in rounds:
        ratios = speed_ups([result], way, over="again")
        yield {
            "command": f"{name} under `{way}`",
            "one copy, s": _seconds([result], way),
            "the other, s": _seconds([result], "again"),
            "difference": _cell([ratio - 1 for ratio in ratios], "+.1%"),
        }


def of_case(settings: Row, rounds: Rounds) -> str:
    """All tables of one case, for the terminal."""
    layouts = [_errors] if settings["table"] == "error" else [_overview, _by_way, _estimates]
    name = f"{settings['case']} {settings.get('link', '')}".strip()
    tables = (list(layout(name, rounds)) for layout in layouts)
    return "\n\n".join(map(markdown, filter(None, tables)))


def training_settings(
    workload: str, link: str, hosts: str = "equal", steps: int = TRAINING_STEPS
) -> Row:
    """What training.py stores a round under."""
    return {"table": "training", "case": workload, "link": link, "hosts": hosts, "steps": steps}


@dataclass(frozen=True)
class Table:
    """One table of the docs.

    Args:
        cases: The name and the stored settings of each case.
        layout: Gives a case's rows, from its name and its rounds.
        is_a_set: Whether the cases were chosen together, so that a missing one must be named.
    """

    cases: Sequence[tuple[str, Row]]
    layout: Callable[[str, Rounds], Iterable[Cells]]
    is_a_set: bool = False

    def measured(self) -> list[tuple[str, Rounds]]:
        return [(name, rounds) for name, settings in self.cases if (rounds := _stored(settings))]

    def missing(self) -> list[str]:
        return [name for name, settings in self.cases if not _stored(settings)]

    def medians(self) -> list[float]:
        """Each case's speed-up under `share`."""
        cases = (speed_ups(rounds, "share") for _, rounds in self.measured())
        return [median(figures) for figures in cases if figures]

    def text(self) -> str:
        """The table, and below it what was measured."""
        measured = self.measured()
        if not (rows := [row for case in measured for row in self.layout(*case)]):
            return "No such run is stored yet."
        notes = []
        if self.is_a_set and len(medians := self.medians()) > 1:
            notes.append(f"The median speed-up of these {len(medians)} is {median(medians):.2f}.")
        if self.is_a_set and (missing := self.missing()):
            notes.append(f"Not timed yet: {', '.join(missing)}.")
        counts = " or ".join(map(str, sorted({len(rounds) for _, rounds in measured})))
        times = "once" if counts == "1" else f"{counts} times"
        notes.append(f"Each was timed {times}.")
        return f"{markdown(rows)}\n\n{' '.join(notes)}"


def _stored(settings: Row) -> list[Row]:
    stores = (StoredRows(RESULTS / file) for file in FILES)
    return [result for store in stores for result in store.of_latest_code(settings)]


def _short(names: Iterable[str]) -> list[tuple[str, Row]]:
    return [(name, {"table": "short", "case": name}) for name in names]


_SIX = [(title, {"table": "long", "case": name}) for name, title in LONG.items()]
_DELAYED = [case for case in _SIX if case[1]["case"] == "kohya"]
_WITH_DEFAULTS = [case for case in _SIX if case not in _DELAYED]
_IMAGES = [
    ("ResNet-18, one call", training_settings("images", "none")),
    ("ResNet-18, four calls", training_settings("four-calls", "none")),
]
_LORA = [
    ("LoRA in one PC", training_settings("lora", "none")),
    ("LoRA on a cable", training_settings("lora", "cable")),
    ("LoRA on Wi-Fi", training_settings("lora", "Wi-Fi")),
]
_COPIES = [
    (name, {"table": "error", "case": name, "of": way})
    for name in SHORT
    for way in ("python", "share")
]
TABLES = {
    "long": Table(_WITH_DEFAULTS, _overview, is_a_set=True),
    "long-delayed": Table(_DELAYED, _overview),
    "six-by-way": Table(_SIX, _by_way),
    "short": Table(_short(SHORT), _overview, is_a_set=True),
    "images": Table(_IMAGES, _by_way),
    "lora": Table(_LORA, _by_way),
    "estimates": Table([*_SIX, *_IMAGES, _LORA[0]], _estimates),
    "short-estimates": Table(_short(SHORT), _estimates),
    "error": Table(_COPIES, _errors),
}


def filled(page: str) -> str:
    """A page with its tables written anew."""

    def block(match: re.Match[str]) -> str:
        name = match[1]
        return f"<!-- table: {name} -->\n\n{TABLES[name].text()}\n\n<!-- end -->\n\n"

    return re.sub(r"<!-- table: (\S+) -->.*?<!-- end -->\n*", block, page, flags=re.S)


def pages() -> dict[Path, str]:
    """The whole text of each results page."""
    paths = (ROOT / "benchmarks/sharing" / name for name in PAGES)
    return {path: filled(path.read_text("utf-8")) for path in paths}


if __name__ == "__main__":
    for path, text in pages().items():
        path.write_text(text, "utf-8")
