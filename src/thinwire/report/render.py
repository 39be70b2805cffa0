"""From a run folder to everything a reader gets: words on the terminal, page, trace, files."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console
from rich.text import Text

from thinwire._base.files import write_whole
from thinwire._base.outputs import Outputs
from thinwire._base.printing import page
from thinwire.errors import InputError
from thinwire.report._several import merged
from thinwire.report.columns import (
    columns_left_out,
    columns_of,
    comparison_table,
    phases_table,
    recommended,
)
from thinwire.report.compare import Comparison, compare
from thinwire.report.federated import FederatedReport
from thinwire.report.html import report_html
from thinwire.report.predicted import predicted_table
from thinwire.report.private_page import move_private_files
from thinwire.report.profiles import profile_tables
from thinwire.report.reader import Record, read_record
from thinwire.report.recorder import is_being_written
from thinwire.report.sample import print_samples
from thinwire.report.summary import CURVES_HEADING, curves_csv, summary_csv, summary_json
from thinwire.report.table import plain
from thinwire.report.timeline import write_trace
from thinwire.report.verdict import remarks, verdict
from thinwire.report.workers import workers_tables

_TRACE = "trace.json.gz"
_HEAD = 4096
"""Bytes in which a page has its title, and a table its heading."""


@dataclass(frozen=True, kw_only=True)
class Rendered:
    """What `render` read, found and wrote.

    Attributes:
        verdict: the sentence.
        files: every file written, the page first.
    """

    record: Record
    comparison: Comparison
    verdict: str
    files: tuple[Path, ...]


def render(
    folder: str | os.PathLike[str],
    *,
    target: str | float | None = None,
    phases: bool | None = None,
    console: Console | None = None,
    others: Sequence[str | os.PathLike[str]] = (),
) -> Rendered:
    """Read a run folder, print verdict and table, and write the report beside the record.

    Writes `report.html`, `summary.json`, `summary.csv`, `curves.csv` and, where spans were
    recorded, `trace.json.gz`. Each file is replaced as a whole or not at all. A file of such a
    name that no report has written, such as a script's own `summary.json`, is left as it is.

    Args:
        folder: the run folder.
        target: as `compare` takes it.
        phases: whether to print where a step's time went, too; None: of real runs only.
        console: where to print; None is the standard output.
        others: further run folders to compare it with. The report then goes to a new folder.

    Raises:
        InputError: a folder without a readable record or runs, a target that cannot be read, or a
            folder that cannot be written.
    """
    console = console if console is not None else page()
    record = merged([Path(x) for x in (folder, *others)]) if others else read_record(folder)
    if not record.runs:
        raise InputError(f"{record.folder} holds no run: it was stopped before the first began")
    if not others and any(run.end is None for run in record.runs):
        record.is_live = is_being_written(record.folder)
    comparison = compare(record, target)
    if clients := record.runs[0].clients:
        if target is not None or phases:
            raise InputError("target and phases have no effect on the report of a federated run")
        if moved := move_private_files(record.folder):
            console.print(Text(plain(moved, console)), soft_wrap=True)
        report = FederatedReport(record, clients)
        report.print(console)
        sentence, summary = report.verdict(), json.dumps(report.summary(), indent=2)
        texts = {"report.html": report.html(), "summary.json": summary}
    else:
        _print(record, comparison, console, comparison.mode == "real" if phases is None else phases)
        sentence = verdict(comparison)
        texts = {
            "report.html": report_html(record, comparison),
            "summary.json": summary_json(record, comparison),
            "summary.csv": summary_csv(comparison),
        }
    files = _write_all(record, texts | {"curves.csv": curves_csv(record)}, console)
    console.print(
        plain(f"Report: {files[0]}", console), highlight=False, markup=False, soft_wrap=True
    )
    return Rendered(record=record, comparison=comparison, verdict=sentence, files=tuple(files))


def _print(record: Record, comparison: Comparison, console: Console, phases: bool) -> None:
    """The table and the verdict come last, where a terminal still shows them."""
    for title, table in [*workers_tables(record), *profile_tables(record)]:
        console.print()
        console.print(Text(plain(title, console)))
        console.print(table)
    foreseen = predicted_table(record)
    if foreseen is not None:
        console.print()
        console.print(foreseen)
    if phases:
        console.print()
        unknown = Text("This record does not say where a step's time went.", style="dim")
        console.print(phases_table(comparison) or unknown)
    print_samples(record, console)
    console.print()
    if told := remarks(comparison, record):
        console.print(Text(plain("\n".join(told), console)))
        console.print()
    if columns_of(comparison):
        console.print(comparison_table(comparison, console))
        console.print()
    if caption := _caption(comparison):
        console.print(Text(plain(caption, console), style="dim"))
    if hidden := columns_left_out(comparison, console):
        console.print(Text(f"No room here for: {', '.join(hidden)}; the page has them."))
    console.print()
    console.print(Text(plain(verdict(comparison), console), style="bold"))


def _caption(comparison: Comparison) -> str:
    has_rivals = len(comparison.rows) > 1
    if comparison.target is None:
        return "* best of its column." if has_rivals else ""
    clock = f"{comparison.mode} time" if comparison.mode else "time"
    marks = "› recommended. * best of its column, or tied. " if recommended(comparison) else ""
    several = any(len(row.seeds) > 1 for row in comparison.rows)
    seeds = ", median over the seeds; ±: standard deviation" if several else ""
    return (
        f"{marks}To target: {clock} to {comparison.target} ({comparison.target.source}){seeds}."
        + " vs: speed-up to the target." * has_rivals
    )


def _has_report(folder: Path) -> bool:
    """Whether a report was made here. Users are free to delete its page."""
    for name, sign in (("report.html", "<title>thinwire"), ("curves.csv", CURVES_HEADING)):
        with contextlib.suppress(OSError), (folder / name).open("rb") as file:
            if sign.encode() in file.read(_HEAD):
                return True
    return False


def _write_all(record: Record, texts: dict[str, str], console: Console) -> list[Path]:
    folder = record.folder
    outputs = Outputs("report", folder, "report", resumed=_has_report(folder))
    outputs.check("report.html")
    foreign = dict(outputs.foreign(*texts, _TRACE))
    for name, why in foreign.items():
        console.print(Text(f"{name} is left as it is: it already exists{why}."))
    names = [name for name in (*texts, _TRACE) if name not in foreign]
    written = []
    try:
        with outputs.writing(*names):
            for name in names:
                if name in texts:
                    write_whole(folder / name, texts[name].encode())
                elif not write_trace(record, folder / name):
                    continue
                written.append(folder / name)
    except OSError as error:
        raise InputError(
            f"{folder} cannot be written ({error.strerror}); the report needs a folder that you "
            "may write to: copy the record to one"
        ) from error
    return written
