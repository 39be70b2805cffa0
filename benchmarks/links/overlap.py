"""How much of LAGS's exchange hides behind the backward pass, of what could hide there.

    sudo python benchmarks/links/overlap.py                 twelve minutes
    sudo python benchmarks/links/overlap.py --json rows.json

Four hosts behind shaped links train by the method's own text, once as it is and once with every
message held back until the backward pass has ended. Forward and backward are emulated: hosts sleep
as long as they would take, layer by layer, and stand still while a gradient's entries are chosen.
Each stands for a machine of its own, so what it queues for this machine's few cores meanwhile is
made up for by sleeping less; the same is measured with that left as it is ("queueing"). Choosing,
coding, sending and merging are real. The update of the parameters is left out: it comes after the
exchange in both forms, but four hosts that update at once on two cores hinder each other, and most
where all of them come through at once; `--update` has it done.

The time from the end of all hosts' backward passes to that of the last message, without overlap,
is the communication t_c. With t_f and t_b for forward and backward, at most min(t_c, t_b) can be
hidden, and no step gets faster by more than S_max = 1 + min(t_c, t_b) / (t_f + max(t_c, t_b)) (LAGS
paper; choosing left out). Hidden is what a step takes less with overlap than without.

A step takes from where the last host was through the one before to where the last is through it:
hosts that are ahead wait, and their own steps would be counted as longer than the run's. The four
forms take turns; each figure is the median over the turns of the medians over their steps.

Target: 80 % of what can hide is hidden. Needs Linux, root and iproute2. Exit code 1 where a target
is missed, 2 where nothing can be measured.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import signal
import statistics
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from rich import box
from rich.console import Console
from rich.table import Table

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.netns import Lab, awake, why_not
from links._wire_models import FORWARD
from simulation.fidelity import lasting, run_hosts

HOSTS, TARGET, WARMUP, TURNS = 4, 0.8, 2, 4


@dataclass(frozen=True)
class Case:
    """A situation.

    Args:
        rate: of every link.
        model: whose layers.
        density: of every tensor.
        compute: seconds of forward and backward.
    """

    rate: str
    model: str
    density: float
    compute: float


CASES = (
    Case("100mbit", "resnet50", 0.001, 1.0),
    Case("100mbit", "resnet50", 0.005, 1.0),
    Case("100mbit", "resnet50", 0.005, 3.0),
    Case("1gbit", "resnet50", 0.01, 1.0),
)


def rows_of(case: Case, steps: int, update: bool = False) -> list[dict[str, Any]]:
    """Both forms, and both with queueing, by turns."""
    return [
        {
            "id": number,
            "kind": "ours",
            "method": f"lags:density={case.density}",
            "model": case.model,
            "real": False,
            "serial": True,
            "update": update,
            "reads": True,
            "computes": [case.compute] * HOSTS,
            "warmup": WARMUP,
            "steps": steps,
            "late": number % 2 == 1,
            "queues": number % 4 > 1,
        }
        for number in range(4 * TURNS)
    ]


def compared(case: Case, hosts: Sequence[Sequence[dict[str, Any]]]) -> dict[str, Any]:
    """A case's figures, from its rows on every host, the forms by turns."""
    rows = list(zip(*hosts, strict=True))
    overlapped, late, queueing, late_queueing = (rows[form::4] for form in range(4))
    alike = _hidden(case, queueing, late_queueing)
    return {
        **asdict(case),
        **_hidden(case, overlapped, late),
        "hidden_queueing": alike["hidden"],
        "hidden_queueing_by_turn": alike["hidden_by_turn"],
    }


def _hidden(case: Case, overlapped: Sequence[Any], late: Sequence[Any]) -> dict[str, Any]:
    """Of the turns with and without overlap, each with its row of every host."""
    steps, lates = ([statistics.median(lasting(r)) for r in form] for form in (overlapped, late))
    took = [max(at) for row in late for at in zip(*(host["sending"] for host in row), strict=True)]
    sending = statistics.median(took)
    forward = FORWARD * case.compute
    backward = case.compute - forward
    can = min(sending, backward)
    hidden = [(b - a) / can for a, b in zip(steps, lates, strict=True)]
    step, without = statistics.median(steps), statistics.median(lates)
    return {
        "step": step,
        "without_overlap": without,
        "communication": sending,
        "backward": backward,
        "hidden": statistics.median(hidden),
        "hidden_by_turn": hidden,
        "s_max": 1 + can / (forward + max(sending, backward)),
        "faster": without / step,
    }


def show(rows: Sequence[dict[str, Any]]) -> None:
    """The table."""
    title = f"LAGS, {HOSTS} hosts"
    table = Table(title=title, title_justify="left", box=box.SIMPLE, padding=(0, 0, 0, 1))
    for heading in ("link", "density", "t_b, s", "t_c, s", "in turn, s", "at once, s", "faster",
                    "S_max", "hidden", "by turn", "queueing"):  # fmt: skip
        table.add_column(heading, justify="left" if heading == "link" else "right")
    for row in rows:
        times = [row[key] for key in ("backward", "communication", "without_overlap", "step")]
        table.add_row(
            row["rate"], f"{row['density']:g}", *(f"{t:.3f}" for t in times),
            f"{row['faster']:.2f}", f"{row['s_max']:.2f}", f"{100 * row['hidden']:.0f} %",
            " ".join(f"{100 * share:.0f}" for share in sorted(row["hidden_by_turn"])),
            f"{100 * row['hidden_queueing']:.0f} %",
        )  # fmt: skip
    Console(width=None if sys.stdout.isatty() else 110).print(table)


def main() -> int:
    """See the module."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--steps", type=int, default=5, help="that are measured, each turn")
    parser.add_argument("--update", action="store_true", help="update the parameters as well")
    parser.add_argument("--json", type=Path, help="write the rows here")
    options = parser.parse_args()
    if options.steps < 1:
        parser.error(f"--steps {options.steps}: at least 1 is needed")
    reason = why_not()
    if reason:
        print(f"overlap: {reason}; nothing was measured", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # the labs are to be taken down
    print(f"{os.cpu_count()} cores, {platform.platform()}, load {os.getloadavg()[0]:.1f}")
    results: list[dict[str, Any]] = []
    for case in CASES:
        print(f"{case.rate}, density {case.density}, {case.compute} s", file=sys.stderr, flush=True)
        rows = rows_of(case, options.steps, options.update)
        patience = 60 + 3 * len(rows) * (WARMUP + options.steps) * case.compute
        with awake(), Lab(HOSTS, case.rate) as lab, tempfile.TemporaryDirectory() as folder:
            hosts = run_hosts(lab, rows, Path(folder), patience)
            if any(len(host) < len(rows) for host in hosts):
                log = Path(folder, "hosts.log").read_text()
                raise RuntimeError(f"the hosts stopped early:\n{log[-2000:]}")
        results.append(compared(case, hosts))
        if options.json:
            options.json.write_text(json.dumps(results, indent=1) + "\n")
    show(results)
    missed = [row for row in results if row["hidden"] < TARGET]
    print(f"target (80 % of what can hide): {'missed' if missed else 'met'}")
    return int(bool(missed))


if __name__ == "__main__":
    sys.exit(main())
