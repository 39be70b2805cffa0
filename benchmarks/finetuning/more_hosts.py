"""The fine-tune of finetune_whole.py on 4 and 8 unlike hosts: the gain, and the loss.

    sudo python benchmarks/finetuning/more_hosts.py TEXT --out whole.jsonl

The script, its rate and the number of samples are the same on any number of hosts, so more hosts
take fewer steps. Every host has the scenario's link. `thinwire compare` simulates the trainings,
with real gradients. Four shaped hosts then check the LoRA run by the README's commands: their steps
sleep until they have lasted as long as the simulated ones.

It shares --out and the stages with finetune_whole.py, from which it takes the script's rate and the
losses of one host. The simulations are the stage `losses`, and the check is the stage `time`.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._spread import spread
from common._stored_rows import Row
from finetuning._whole_runs import NotYetError, Run, Runs
from finetuning.finetune_whole import (
    QUICK,
    SCENARIOS,
    SHARES,
    SIZE,
    Contest,
    checked_options,
    parser_of,
)

STEP = 0.16
"""Seconds, of the fastest host. Four hosts then keep about one core busy."""

SLOWDOWNS = (1.0, 2.0, 1.0, 1.5) * 2
CHECKED = 4
STREAMING = (
    "streaming:every=32:delay=6:merge=keep:outer_lr=0.85:outer_momentum=0.3:lr_scale=1.4:pace=speed"
)
"""Like `auto`'s choice for all weights on two hosts, with rounds that hide a longer exchange."""


class Scaling:
    """The runs of a scenario on any number of hosts."""

    def __init__(self, contest: Contest):
        self.contest, self.runs, self.scenario = contest, contest.runs, contest.scenario

    def _run(self, hosts: int, seed: int, **own: object) -> Run:
        contest = self.contest
        link = self.scenario.link(STEP, self.runs.get(contest.ddp(), "tune")["bytes"])
        own["paces"] = ",".join(f"{STEP * slowdown:g}" for slowdown in SLOWDOWNS[:hosts])
        run = contest.ddp()._replace(way="auto", batches=2 * contest.steps // hosts, seed=seed)
        return run._replace(link=link, own=tuple(own.items()))

    def simulated(self, hosts: int, method: str, seed: int) -> Row:
        """A short run of one host first tells how many operations the simulator counts."""
        short = self._run(1, 0, method="alone", flops=1e9)._replace(batches=4)
        flops = round(1e9 * self.runs.get(short, "losses")["seconds"] / (4 * STEP))
        return self.runs.get(self._run(hosts, seed, method=method, flops=flops), "losses")

    def shaped(self, seed: int) -> Row:
        """Timed from the first step's beginning to the saved model."""
        result = self.runs.get(self._run(CHECKED, seed), "time")
        return result | {"seconds": result["seconds"] - result["first_begin"]}

    def show(self, hosts: int, method: str, shaped: bool = False) -> None:
        contest, seeds = self.contest, self.contest.seeds
        results = [self.shaped(x) if shaped else self.simulated(hosts, method, x) for x in seeds]
        figures, shares = [], []
        for seed, result in zip(seeds, results, strict=True):
            gain = 2 * contest.steps * STEP / result["seconds"]
            above = 100 * (result["loss"] / contest.loss_alone(seed) - 1)
            shares.append(contest.share_alone(seed, result["loss"]))
            figures.append((gain, above, gain * shares[-1]))
        chosen = re.findall(r"(?:chose|changes to) (.*?): a step", " ".join(results[0]["told"]))
        cells = [f"{hosts}{', shaped' * shaped}", f"{sum(1 / x for x in SLOWDOWNS[:hosts]):.2f}"]
        cells += [" → ".join([method, *chosen]), *map(spread, zip(*figures, strict=True))]
        if SHARES[0] in shares:  # even one host's shortest training ends lower
            cells[-1] = f"below {cells[-1]}"
        print(f"| {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--hosts", nargs="+", type=int, choices=(2, 4, 8), default=[4, 8])
    parser.set_defaults(scenarios=["lora", "full-unequal"], seeds=1, skip=[], label="")
    options = checked_options(parser)
    runs = Runs(options, QUICK if options.quick else SIZE)
    for scenario in map(SCENARIOS.__getitem__, options.scenarios):
        scaling = Scaling(Contest(scenario, runs, options))
        print(f"\n## {'LoRA' if scenario.lora else 'All weights'}\n")
        print("| hosts | limit | method | gain | % above one host's loss | gain to that loss |")
        print("|---" * 6 + "|")
        for hosts in options.hosts:
            rows = [("auto", False)] + [("auto", True)] * (hosts == CHECKED and scenario.lora > 0)
            ramp = 2 * scaling.contest.steps // hosts // 3
            rows += [(f"{STREAMING}:lr_ramp={ramp}", False)] * (hosts > 2 and not scenario.lora)
            for method, shaped in rows:
                try:
                    scaling.show(hosts, method, shaped)
                except NotYetError as stage:
                    print(f"| {hosts} | | {method} | the stage {stage} is still to run | | |")


if __name__ == "__main__":
    main()
