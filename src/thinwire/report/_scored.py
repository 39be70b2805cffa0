"""The tables, page and folder of `fed score` and `skin score`."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from thinwire._base.files import write_whole
from thinwire.errors import InputError
from thinwire.report.pages import fill
from thinwire.report.scores import ON_ANSWERS, answers_table, figure_words
from thinwire.report.table import Table

_BY_CLASS = {
    "classification": ("images", "sensitivity"),
    "findings": ("images", "AUC"),
    "segmentation": ("pixels", "IoU"),
    "detection": ("boxes", "AP"),
}
_PRINTED_CLASSES = 12
_GROUPS_BESIDE = 8

FILES = ("scores.json", "scores.html")


def sections(results: Mapping[str, Any], *, page: bool) -> Iterator[tuple[str, str, Table]]:
    """Each table with its title and a sentence. The page has more than a terminal."""
    metrics = list(results["scores"])
    if answers := results["answers"]:
        text = f"{ON_ANSWERS} The other tables use the rule {results['answer']!r}."
        yield "Scores", text if len(answers) > 1 else "", answers_table(answers)
    elif metrics:
        cells = [figure_words(name, results["scores"][name]) for name in metrics]
        yield "Scores", "", Table(*metrics, rows=[cells])
    for column, groups in results["by"].items():
        shown = [name for name in metrics if page or not name.startswith("top-5")]
        table = Table(column, "images", "classes", *shown)
        for value, group in groups.items():
            cells = [figure_words(name, group["scores"].get(name)) for name in shown]
            counts = f"{group['images']:,}", f"{len(group['by_class']):,}"
            table.add_row(_marked(value, group), *counts, *cells)
        text = (
            f"A group of under {results['min_patients']} patients is too small to judge. A mean "
            "covers only the classes that its group has."
        )
        yield f"By {column}", text, table
    unit, metric = _BY_CLASS[results["task"]]
    by_class = results["by_class"]
    names = sorted(by_class, key=lambda name: by_class[name]["score"])
    table = Table("class", unit, metric)
    for name in names if page else names[:_PRINTED_CLASSES]:
        own = by_class[name]
        table.add_row(name, f"{own['count']:,}", figure_words(metric, own["score"]))
    if not page and names[_PRINTED_CLASSES:]:
        table.caption = f"The report has all {len(names):,} classes."
    yield "By class", "The weakest classes come first.", table
    for column, groups in results["by"].items():
        if page and len(groups) <= _GROUPS_BESIDE:
            table = Table("class", *map(_marked, groups, groups.values()))
            for name in names:
                rows = (group["by_class"].get(name, {}) for group in groups.values())
                table.add_row(name, *(figure_words(metric, row.get("score")) for row in rows))
            yield f"Each class's {metric} by {column}", "", table


def _marked(value: str, group: Mapping[str, Any]) -> str:
    return f"{value} (too small)" if group["too_small"] else value


def write_scores(results: Mapping[str, Any], out: Path) -> None:
    """Write scores.json and scores.html, whose names no training uses."""
    facts = {key: results[key] for key in ("model", "data", "task", "images")}
    page = fill("scored.html", r=results, facts=facts, sections=sections(results, page=True))
    try:
        write_whole(out / "scores.json", json.dumps(results, indent=2).encode())
        write_whole(out / "scores.html", page.encode(errors="replace"))
    except OSError as error:
        raise InputError(f"--out {out} cannot be written: {error.strerror}") from None
