"""The fine-tune of finetune_whole.py with three times the steps: what the length changes.

    sudo python benchmarks/finetuning/longer.py TEXT --out whole.jsonl

The model, the link and the number of evaluations stay. So do the rates of the script and of one
host, which aren't tuned again. It shares --out and the stages with finetune_whole.py, and runs no
peers.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from finetuning._whole_runs import Run, Runs
from finetuning.finetune_whole import (
    PEERS,
    Contest,
    Scenario,
    checked_options,
    hold,
    parser_of,
)

TIMES = 3


class Longer(Contest):
    """A scenario with more steps, and the settings that were found for the usual number."""

    def __init__(self, scenario: Scenario, runs: Runs, options: argparse.Namespace):
        super().__init__(scenario, runs, options)
        self._usual = Contest(scenario, runs, options)
        self.steps *= TIMES

    def ddp(self) -> Run:
        return self._usual.ddp()._replace(batches=self.steps)

    def alone(self, share: float = 1.0) -> Run:
        return self._usual.alone(TIMES * share)

    def step_alone(self) -> tuple[float, int]:
        return self._usual.step_alone()


if __name__ == "__main__":
    parser = parser_of(__doc__)
    parser.set_defaults(seeds=1, skip=list(PEERS), label="")
    hold(Longer, checked_options(parser))
