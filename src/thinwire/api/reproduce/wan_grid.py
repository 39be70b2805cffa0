"""Steps that others have measured on four GPUs behind rate-limited links, beside our predictions.

four_l40s_grid.csv has medians of the step logs of Adnan082/diloco-measured (Apache-2.0).
"""

from __future__ import annotations

import csv
from dataclasses import dataclass
from importlib import resources
from typing import ClassVar

import msgspec

from thinwire.api.reproduce._rounds_bed import scene_of
from thinwire.api.reproduce.base import result_of
from thinwire.api.reproduce.line import Line, Result, resting_on
from thinwire.methods import Paper
from thinwire.planner.simulate import simulate

_PARAMETERS = 30_846_720
_RING_BYTES = 2 * 3 / 4 * 4 * _PARAMETERS
_FEWEST_EXCHANGES = 3
_TITLES = {"diloco": "DiLoCo", "localsgd": "Local SGD", "ddp": "DDP"}


class _Cell(msgspec.Struct, frozen=True):
    method: str
    every: int
    link_mbit_s: int
    step_ms: float
    compute_ms: float
    exchange_ms: float
    exchanges: int

    @property
    def link(self) -> str:
        return f"{self.link_mbit_s} Mbit/s" if self.link_mbit_s else "not limited"


@dataclass(frozen=True)
class WanGrid:
    """The methods' own programs, simulated from what a user could measure beforehand.

    Example:
        >>> WanGrid().name
        'wan-grid'
    """

    name: ClassVar[str] = "wan-grid"
    title: ClassVar[str] = "DDP, Local SGD and DiLoCo as measured on four L40S, 50 Mbit/s and up"
    paper: ClassVar[Paper] = Paper(
        authors="Adnan082",
        title="diloco-measured",
        venue="GitHub",
        year=2026,
        url="https://github.com/Adnan082/diloco-measured",
    )

    def run(self) -> Result:
        """See `Reproduction`."""
        text = (
            resources.files("thinwire.api.reproduce")
            .joinpath("four_l40s_grid.csv")
            .read_text("utf-8")
        )
        cells = msgspec.convert(list(csv.DictReader(text.splitlines())), list[_Cell], strict=False)
        given = {c.link_mbit_s: c for c in cells if (c.method, c.every) == ("diloco", 1)}
        steps = [_step(c, given) for method in _TITLES for c in cells if c.method == method]
        links = [
            Line(
                section="One exchange from the link's nominal rate alone",
                name=cell.link,
                ours=8e-3 * _RING_BYTES / rate,
                published=cell.exchange_ms,
                unit="ms",
                kind="beside",
            )
            for rate, cell in given.items()
            if rate
        ]
        notes = (
            "Given: the computing time of one step, and at each rate the time of one exchange, "
            "both of DiLoCo with H = 1. The exchange gives the rate that the link delivers.",
            f"Cells measured with fewer than {_FEWEST_EXCHANGES} exchanges are not judged.",
            "DDP's exchanges took longer on limited links than one all-reduce of the same bytes. "
            "Nothing was fitted to close that gap.",
        )
        return result_of(self, (*resting_on("simulated", steps), *links), notes)


def _step(cell: _Cell, given: dict[int, _Cell]) -> Line:
    known, local = given[cell.link_mbit_s], cell.method != "ddp"
    scene = scene_of(_PARAMETERS, given[0].compute_ms / 1e3, 1e3 * _RING_BYTES / known.exchange_ms)
    found = simulate(scene, cell.method, {"every": cell.every} if local else {})
    judged = local and cell is not known and cell.exchanges >= _FEWEST_EXCHANGES
    return Line(
        section=f"A step of {_TITLES[cell.method]}",
        name=f"H = {cell.every}, {cell.link}" if local else cell.link,
        ours=1e3 * found.step_time,
        published=cell.step_ms,
        unit="ms",
        kind="predicted" if judged else "fitted" if cell is known else "beside",
        tolerance=0.1 if judged else None,
        series=_TITLES[cell.method],
    )
