"""The tables of time_to_loss.py, and their places in the docs."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from pathlib import Path

from common._tables import markdown
from published._loss_cells import (
    COLUMNS,
    DIVERGED,
    METHODS,
    OPTIMIZERS,
    PARTS,
    REAL,
    UNEVEN_COLUMNS,
    WITH_PARTS,
    Cell,
    all_cells,
)
from published._loss_search import Arrival, NotStoredError, Search

DOCS = Path(__file__).resolve().parents[2] / "docs"
PLACE = re.compile(r"(?s)(?<=<!-- written by time_to_loss.py tables -->\n).*?(?=<!-- end -->)")
LABELS = {"alone": "fastest host alone", "ddp": "DDP", "powersgd": "PowerSGD hook"}
ROWS = (*METHODS, *(method for method in WITH_PARTS if method != f"auto{PARTS}"))


def pages(search: Search) -> dict[Path, str]:
    """The text that each page should have. A cell without its real runs shows its simulation."""
    simulated = {}
    real = {}
    for cell in all_cells():
        with contextlib.suppress(NotStoredError):
            simulated[cell] = search.simulated(cell)
            real[cell] = search.real(cell)
    places = [(optimizer, column) for optimizer in OPTIMIZERS for column in COLUMNS]
    tables = {
        DOCS / "guides/methods.md": _overview(simulated, real, ROWS, places),
        Path(__file__).resolve().with_name("time_to_loss.md"): _details(search, simulated, real),
    }
    texts = {}
    for page, table in tables.items():
        before, after = PLACE.split(page.read_text("utf-8"))
        texts[page] = f"{before}\n{table}\n\n{after}"
    return texts


def _overview(
    simulated: dict[Cell, Arrival],
    real: dict[Cell, Arrival],
    methods: Sequence[str],
    places: list[tuple[str, str]],
) -> str:
    arrivals = simulated | real

    def text(place: tuple[str, str], method: str) -> str:
        cell = _shown_at(place, method)
        if cell.has_parts and cell.column not in UNEVEN_COLUMNS:
            return ""
        if cell not in arrivals:
            return "not run"
        rivals = (_shown_at(place, other) for other in methods)
        column = [arrivals[rival] for rival in rivals if rival in arrivals]
        figure = _seconds(arrivals[cell])
        if figure == _seconds(min(column, key=lambda arrival: arrival.seconds)):
            figure = f"**{figure}**"
        return figure if cell in real else f"{figure}†"

    rows = [
        {"seconds": _label(method)} | {", ".join(x): text(x, method) for x in places}
        for method in methods
    ]
    return markdown(rows)


def _shown_at(place: tuple[str, str], method: str) -> Cell:
    """The row of `auto` stands for `thinwire run --hosts`, where it measures shares by default."""
    optimizer, column = place
    if method == "auto" and column in UNEVEN_COLUMNS:
        method += PARTS
    return Cell(optimizer, column, method)


def _details(search: Search, simulated: dict[Cell, Arrival], real: dict[Cell, Arrival]) -> str:
    parts = []
    for place in REAL:
        cells = [cell for cell in real if cell[:2] == place]
        if cells:
            target = search.target(cells[0]).loss
            parts.append(f"### {', '.join(place)}")
            parts.append(f"The target is a loss of {target:.3f}.")
            parts.append(markdown([_row(real[cell], simulated[cell]) for cell in cells]))
    return "\n\n".join(parts) or "No real run is stored."


def _row(real: Arrival, simulated: Arrival) -> dict[str, str]:
    def per_batch(arrival: Arrival) -> float:
        return arrival.result["seconds"] / arrival.trial.batches

    comparable = real.correction and simulated.correction
    return {
        "method": _label(real.trial.cell.method),
        "rate": f"{real.trial.lr:g}",
        "batches": f"{real.trial.batches:,}",
        "the run, s": f"{real.result['seconds']:.1f}",
        "its loss": f"{real.result['loss']:.3f}",
        "to the target, s": _seconds(real, digits=1),
        "simulated, s": _seconds(simulated, digits=1),
        "real / simulated": f"{real.seconds / simulated.seconds:.2f}" if comparable else "",
        "the same per batch": f"{per_batch(real) / per_batch(simulated):.2f}" if comparable else "",
        "busy cores": f"{real.result['busy_cores']:.1f}",
    }


def _seconds(arrival: Arrival, digits: int = 0) -> str:
    if arrival.correction:
        return f"{arrival.seconds:.{digits}f}"
    if arrival.result["loss"] == DIVERGED:
        return "diverged"
    return f"not in {arrival.result['seconds']:.0f}"


def _label(method: str) -> str:
    return LABELS.get(method, f"`{method.replace(PARTS, ' --parts auto')}`")
