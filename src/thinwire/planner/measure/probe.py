"""`thinwire probe`: a full survey, saved as a cluster file after each of its parts."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console

from thinwire._base.files import check_file, write_file
from thinwire._base.interrupts import interrupted_once
from thinwire._base.outputs import check_output
from thinwire._base.printing import page, progress
from thinwire._base.progress import shown
from thinwire.errors import InputError, ThinwireError
from thinwire.planner.measure.fit import Fitted, cautions, commented, fit
from thinwire.planner.measure.output import json_text, or_none, print_line, print_pairs, print_rows
from thinwire.planner.measure.request import Request
from thinwire.planner.measure.results import Survey, Wire
from thinwire.planner.measure.survey import Watcher, survey
from thinwire.units import format_compute, format_rate, format_time
from thinwire.wire.rendezvous import place_from_environment


@dataclass(frozen=True, kw_only=True)
class Files:
    """Where the cluster, its layer times and all figures are saved, and the cluster's name."""

    cluster: Path
    layers: Path
    json: Path | None = None
    name: str = "measured"


def refusal_of(files: Files, force: bool) -> str:
    """Why rank 0 can't write its files; empty if it can, and on other ranks."""
    targets = {"-o": files.cluster, "--layers": files.layers, "--json": files.json}
    for option, path in targets.items() if _is_rank_0() else ():
        try:
            check_file(option, path)
        except InputError as error:
            return str(error)
        try:
            check_output(option, None if force else path, None)
        except InputError as error:
            return f"{error}, or add --force"
    return ""


def _is_rank_0() -> bool:
    place = place_from_environment()
    return place is None or place.rank == 0


def probe(request: Request, files: Files) -> int:
    """Measure, save and print. Returns 1 if something could not be measured, else 0.

    Raises:
        ThinwireError: no machine was measured, or see `survey`.
        KeyboardInterrupt: after the results so far were saved.
    """
    saver = _Saver(files)
    with interrupted_once():
        try:
            with shown(saver.console, transient=True) as saver.show:
                found = survey(request, saver)
        except KeyboardInterrupt:
            if _is_rank_0():
                kept = f"is in {files.cluster}" if saver.wrote else "is too little for a cluster"
                print(f"probe: interrupted; what was measured until now {kept}", flush=True)
            raise
    if found is None:
        return 0
    fitted = fit(found, files.name)  # raises what `keep` has ignored
    show(found, fitted)
    print(f"written: {files.cluster}" + (f", {files.layers}" if fitted.layers else ""), flush=True)
    return int(bool(found.problems))


class _Saver(Watcher):
    """Shows progress, and rewrites the files after each part."""

    show: Callable[..., None]

    def __init__(self, files: Files):
        self._files, self.console, self.wrote = files, progress(), False

    def say(self, text: str, done: int, total: int) -> None:
        self.show("probe", done, total, text)
        if not self.console.is_terminal:
            self.console.print(f"probe: {done + 1} of {total}: {text}")

    def keep(self, found: Survey) -> None:
        files = self._files
        if files.json is not None:
            write_file("--json", files.json, json_text(found))
        try:
            fitted = fit(found, files.name)
        except ThinwireError:  # no machine has been measured yet
            return
        write_file("-o", files.cluster, commented(fitted))
        if fitted.layers is not None:
            write_file("--layers", files.layers, fitted.layers.to_toml())
        elif any(each.card for each in found.computing.values()):
            # With --force: `plan` would prefer an earlier probe's layer times to the card's rate.
            files.layers.unlink(missing_ok=True)
        self.wrote = True


def show(found: Survey, fitted: Fitted, console: Console | None = None) -> None:
    """Print tables on a terminal, or one line per fact on a pipe."""
    console, links = console or page(), fitted.lines
    print_rows(
        console,
        [_machine_row(found, fitted, rank) for rank in fitted.ranks],
        "{machine}: {computes}, step {step} (spread {spread}), memory {memory}"
        + (", sends {sends}, receives {receives}" if found.size > 1 else ""),
    )
    print_pairs(
        console,
        [(min(w.up.rate.median, w.down.rate.median), _pair_row(w)) for w in found.wires],
        "wire {ranks}: round trip {round trip}, packet {packet}, up {up}, down {down}",
    )
    notes = ["one machine: no wire to measure"] if found.size == 1 else []
    if found.wires:
        notes.append("up: from the higher to the lower rank; packet: a round trip through thinwire")
    if links is not None and links.passed:
        notes.append(f"all-to-all traffic reached {links.passed:.0%} of the expected rate")
        if links.under_load:
            notes.append("so node rates are those under load: something is shared")
        for site, rate in links.uplink.items():
            members = ", ".join(map(str, links.groups[site]))
            notes.append(f"ranks {members} share an uplink of {format_rate(rate)}")
    for text in notes:
        print_line(console, text, "dim")
    for kind, text in cautions(found, fitted.left_out):
        print_line(console, f"{kind}: {text}", "yellow")


def _machine_row(found: Survey, fitted: Fitted, rank: int) -> dict[str, str]:
    node, computing = fitted.cluster.nodes[fitted.ranks.index(rank)], found.computing[rank]
    measured = fitted.lines is not None and rank in fitted.lines.egress
    rates = {"sends": node.egress, "receives": node.ingress} if found.size > 1 else {}
    return {
        "machine": node.name,
        "computes": format_compute(node.flops),
        "step": format_time(computing.total.median + computing.update.median),
        "spread": f"{computing.total.relative:.0%}",
        "memory": f"{node.memory_rate / 1e9:.3g} GB/s",
        **{title: format_rate(rate) if measured else "?" for title, rate in rates.items()},
    }


def _pair_row(wire: Wire) -> dict[str, str]:
    return {
        "ranks": f"{wire.low}-{wire.high}",
        "round trip": or_none(format_time, wire.trip.median),
        "packet": or_none(format_time, wire.packets.median),
        "up": or_none(format_rate, wire.up.rate.median),
        "down": or_none(format_rate, wire.down.rate.median),
    }
