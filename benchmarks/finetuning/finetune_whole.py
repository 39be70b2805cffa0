"""A whole fine-tune on two hosts by the README's commands, beside one host and tuned peers.

    pip install torchft==0.2.0 opentelemetry-sdk==1.39.0
    sudo python benchmarks/finetuning/finetune_whole.py TEXT --out whole.jsonl

The user's script is _whole_script.py, unedited: a Trainer with warm-up, cosine decay, and four
evaluations and checkpoints. It fine-tunes a GPT-2 of 0.8 million weights on the bytes of TEXT. That
model is first pretrained on Python's manual. The hosts have one core each, and are 50 ms apart. The
link's rate is set from the measured step, so that an exchange of all trained weights in 32 bits
lasts as many steps as the scenario says.

Runs in --out are not repeated, so the command can be stopped and started again. It stops by itself
after --hours of processor time. `--stages` chooses what may run, in this order:

    tune     any load. On seed 0 and a fast link: the script's rate, which is DDP's best; one host's
             rate; and each peer's longest period that ends within 2 % of DDP's loss at some rate.
    time     needs two idle cores, and waits for them. `auto` gets the script's rate and no setting.
    losses   any load. DDP and the fastest peer on the timed seeds, and shorter runs of one
             host, until two of them enclose `auto`'s loss.
    start    not among the defaults, and needs no other stage: on idle cores, the time to `auto`'s
             first step, and its steps between rounds. Less than a minute for a scenario and seed.

`auto`'s clock runs from the moment that both hosts have loaded the model and begin to connect,
until the model is saved. A peer's clock starts only with its first step. A peer is timed over a few
short periods or one long one, and one host over a quarter of its steps. Both are extrapolated, with
one measured evaluation and checkpoint. The limit is the time of one host for the same samples,
divided by the sum of the hosts' speeds.

`--quick` takes every path with a tiny model and no search, on any load. Its figures mean nothing.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import math
import sys
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._spread import spread
from common._stored_rows import Row
from common.netns import why_not
from finetuning._whole_host import FRAGMENTS
from finetuning._whole_runs import HOOKS, NotYetError, Run, Runs, Size
from finetuning.finetune import DELAY, FAST, climb

SIZE = Size(layers=4, width=128, pretraining=2000, steps=1280, held_out=512)
QUICK = Size(layers=2, width=32, pretraining=4, steps=40, held_out=8)
STAGES = ("tune", "time", "losses", "start")
TOLERANCE = 1.02
PAUSES = 4
"""The script's evaluations, each with a checkpoint."""

NEGLIGIBLE = 0.02
"""A peer whose exchanges take less than this share of its time tries no longer period. That
can't be told of Accelerate from its bytes, because it makes round trips for each tensor."""

SHARES = (0.25, 0.375, 0.5, 0.75, 1.0, 1.5)
"""Of the two hosts' samples, on which one host may train."""


class Scenario(NamedTuple):
    """`exchange` is in steps of the faster host. The targets are a share of the limit, and how many
    times sooner than the best peer."""

    lora: int
    exchange: float
    slowdown: float
    targets: tuple[float, float]
    title: str
    stands_for: str

    def link(self, step: float, nbytes: int) -> str:
        """Its rate, for steps of so many seconds and trained weights of so many bytes."""
        return f"{8e-3 * nbytes / max(self.exchange * step - 2 * DELAY, DELAY):.0f}kbit"


_LARGE = "500 million trained weights at 100 Mbit/s, on GPUs that take 1.6 s"
SCENARIOS = {
    "lora": Scenario(
        8, 5, 2.0, (0.90, 1.3), "LoRA, hosts of 2:1, an exchange of 5 steps",
        "42 million adapter weights of an 8B model at 100 Mbit/s, on GPUs that take 2.7 and 5.4 s",
    ),
    "full": Scenario(
        0, 100, 1.0, (0.88, 1.25), "all weights, equal hosts, an exchange of 100 steps", _LARGE
    ),
    "full-unequal": Scenario(
        0, 100, 2.0, (0.85, 1.5), "all weights, hosts of 2:1, an exchange of 100 steps",
        f"{_LARGE} and 3.2 s",
    ),
}  # fmt: skip


class Peer(NamedTuple):
    """`periods` are the batches between exchanges that may be tried, beginning with `first`."""

    title: str
    periods: tuple[int, ...]
    first: int


_ACCUMULATED = (1, 2, 4, 8, 16, 32, 64)
PEERS = {
    "bf16": Peer("DDP, bfloat16 hook", _ACCUMULATED, 8),
    # Its three round trips a step leave it far behind with 4 batches, so fewer are not tried.
    "powersgd": Peer("DDP, PowerSGD hook", _ACCUMULATED[2:], 4),
    "accelerate": Peer("Accelerate's LocalSGD", (5, 10, 20, 40, 80, 160, 320, 640, 1280), 160),
    "torchft": Peer("torchft's streaming DiLoCo", (8, 20, 40, 80, 160, 320), 160),
}


class Contest:
    """The runs of a scenario. A method raises NotYetError if it needs another stage's run."""

    def __init__(self, scenario: Scenario, runs: Runs, options: argparse.Namespace):
        self.scenario, self.runs, self.options = scenario, runs, options
        self.steps = (QUICK if options.quick else SIZE).steps
        self.seeds = [0] if options.quick else list(range(1, options.seeds + 1))
        self.peers = [way for way in PEERS if way not in options.skip]

    # Tuning. No peer's loss depends on the hosts' speeds, so scenarios share these runs.

    def _best_rate(self, run: Run) -> Run:
        def loss(rate: float) -> float:
            return self.runs.loss(run._replace(rate=rate), "tune")

        return run if self.options.quick else run._replace(rate=climb(loss, run.rate))

    def ddp(self) -> Run:
        lora = self.scenario.lora
        return self._best_rate(Run("ddp", lora, self.steps, 16e-3 if lora else 4e-3))

    def alone(self, share: float = 1.0) -> Run:
        """Its rate is the best for three quarters of the samples, which lies between its uses."""
        tuned = self._best_rate(self.ddp()._replace(way="alone", batches=3 * self.steps // 2))
        return tuned._replace(batches=round(2 * self.steps * share))

    def _peer_run(self, way: str, period: int, rate: float, momentum: float) -> Run:
        own = {"matrix_rank": 1 if self.scenario.lora else 4} if way == "powersgd" else {}
        if way == "torchft":  # a delay that hides a fragment with a reserve, where one is possible
            hidden = math.ceil(1.1 * self.scenario.exchange / FRAGMENTS) + 2
            own = {"delay": min(period // FRAGMENTS - 1, hidden), "momentum": momentum}
        run = Run(way, self.scenario.lora, self.steps, rate, period=period, own=tuple(own.items()))
        return run._replace(rate=float(f"{rate * run.accumulate**0.5:.3g}"))

    def peer(self, way: str) -> tuple[Run, bool]:
        """Its fastest setting that ends near DDP's loss, and whether it has one."""
        ddp, periods = self.ddp(), PEERS[way].periods
        limit, rate, momentum = TOLERANCE * self.runs.loss(ddp, "tune"), ddp.rate, 0.5
        rate /= 2 if way in HOOKS else 1  # `_peer_run` scales it up by more than is best
        if self.options.quick:
            run = self._peer_run(way, 2 if 2 in periods else periods[0], rate, momentum)
            return run, self.runs.loss(run, "tune") <= limit

        def best_with(period: int) -> tuple[Run, bool]:
            """Searches from the best settings so far, and stops at the first that is near."""
            nonlocal rate, momentum
            losses: dict[tuple[float, float], float] = {}

            def loss(rate: float, momentum: float) -> float:
                if min(losses.values(), default=math.inf) > limit:
                    run = self._peer_run(way, period, rate, momentum)
                    losses[rate, momentum] = self.runs.loss(run, "tune")
                return losses.get((rate, momentum), math.inf)

            # `climb` tries no lower rate once a higher one is better, however slightly.
            lower, rate = rate, climb(lambda other: loss(other, momentum), rate)
            while loss(lower / 2, momentum) < loss(lower, momentum):
                lower /= 2
            if way == "torchft":
                loss(rate, 0.5 - momentum)
            rate, momentum = min(losses, key=losses.__getitem__)
            return self._peer_run(way, period, rate, momentum), losses[rate, momentum] <= limit

        index = periods.index(PEERS[way].first)
        run, near = best_with(periods[index])
        if near:
            for period in periods[index + 1 :]:
                share = self.scenario.exchange / (run.period * self.scenario.slowdown)
                if share < NEGLIGIBLE and way != "accelerate":
                    break
                longer, still_near = best_with(period)
                if not still_near:
                    break
                run = longer
        for period in reversed(periods[:index]):
            run, near = (run, near) if near else best_with(period)
        return run, near

    # Timing.

    def _short(self, way: str, stop: int) -> Run:
        return Run(way, self.scenario.lora, self.steps, 1e-4, link=FAST, stop=stop, trained=False)

    def step_alone(self) -> tuple[float, int]:
        """Seconds of the faster host's step, and the bytes of the trained weights."""
        stage = "start" if "start" in self.options.stages else "time"
        result = self.runs.get(self._short("alone", 40), stage)
        return _median_step(result), result["bytes"]

    def _on_the_link(self, run: Run, seed: int) -> Run:
        link = self.scenario.link(*self.step_alone())
        label = self.options.label * (run.way == "auto")
        return run._replace(seed=seed, link=link, slowdown=self.scenario.slowdown, label=label)

    def timed_auto(self, seed: int) -> Row:
        return self.runs.get(self._on_the_link(self.ddp()._replace(way="auto"), seed), "time")

    def timed_alone(self, seed: int) -> Row:
        """Up to its first evaluation and checkpoint."""
        run = self.alone()._replace(seed=seed, link=FAST)
        return self.runs.get(run._replace(stop=run.batches // PAUSES), "time")

    def crowding(self, seed: int) -> float:
        """By how much the fast host is slower beside a second one, with which it exchanges nothing.
        Unlike real machines, the two share a processor."""
        alone, run = self.timed_alone(seed)["ends"], self.alone()._replace(seed=seed, link=FAST)
        stop, slowdown = len(alone) // 2, self.scenario.slowdown
        run = run._replace(own=(("copies", 2),), slowdown=slowdown, stop=stop)
        beside = self.runs.get(run, "time")["ends"]
        return (beside[-1] - beside[0]) / (alone[stop - 1] - alone[0])

    def timed_peer(self, way: str, seed: int) -> tuple[float, bool]:
        """Its seconds, and whether they are extrapolated."""
        run = self._on_the_link(self.peer(way)[0], seed)
        steps, period = run.batches // run.accumulate, run.period // run.accumulate
        # PowerSGD begins with two whole exchanges. torchft connects for its first fragment.
        first = {"powersgd": 3, "torchft": period // FRAGMENTS}.get(way, min(period, 10))
        stop = first + period * (1 if run.period >= 100 else 3 if period > 1 else 6)
        result = self.runs.get(run._replace(stop=stop * (stop < steps)), "time")
        seconds = result["seconds"] - result["first_begin"]
        if stop >= steps:
            return seconds, False
        step = (result["ends"][stop - 1] - result["ends"][first - 1]) / (stop - first)
        return seconds + (steps - stop) * step + (PAUSES - 1) * result["pause"], True

    def seeds_of(self, way: str) -> list[int]:
        """Only the fastest peer of the first seed runs on the others."""
        order = sorted(self.peers, key=lambda other: self.timed_peer(other, self.seeds[0])[0])
        return self.seeds if way == order[0] else self.seeds[:1]

    # Losses.

    def above_ddp(self, loss: float, seed: int) -> float:
        """In percent."""
        return 100 * (loss / self.runs.loss(self.ddp()._replace(seed=seed), "losses") - 1)

    def peer_losses(self, way: str) -> list[float]:
        """On the timed seeds; of the tuning if the peer has one timing, or they haven't run."""
        run = self.peer(way)[0]

        def on(seed: int) -> float:
            return self.above_ddp(self.runs.loss(run._replace(seed=seed), "losses"), seed)

        with contextlib.suppress(NotYetError):
            if self.seeds_of(way) == self.seeds:
                return [on(seed) for seed in self.seeds]
        return [on(0)]

    def loss_alone(self, seed: int, share: float = 1.0) -> float:
        return self.runs.loss(self.alone(share)._replace(seed=seed), "losses")

    def share_alone(self, seed: int, target: float) -> float:
        """The share of the samples with which one host ends at a loss, interpolated between whole
        trainings; infinite if the longest doesn't."""

        def loss(share: float) -> float:
            return self.loss_alone(seed, share)

        index = SHARES.index(1.0)
        while loss(SHARES[index]) > target:
            if (index := index + 1) == len(SHARES):
                return math.inf
        while index and loss(SHARES[index - 1]) <= target:
            index -= 1
        if not index:
            return SHARES[0]
        short, long = SHARES[index - 1 : index + 1]
        return long * (short / long) ** ((target - loss(long)) / (loss(short) - loss(long)))

    def seconds_alone(self, seed: int, share: float = 1.0) -> float:
        """The evaluations and checkpoints last as long in a shorter training."""
        result = self.timed_alone(seed)
        return PAUSES * (result["pause"] + share * (result["ends"][-1] - result["first_begin"]))

    # What is printed.

    def run_all(self) -> None:
        """Make the runs that the stages allow. The timed ways take turns, seed by seed."""
        jobs: list[Callable[[], object]] = [self.alone]
        jobs += [lambda way=way: self.peer(way) for way in self.peers]
        for seed in self.seeds:
            jobs += [lambda x=seed: self.timed_auto(x), lambda x=seed: self.crowding(x)]
            for way in self.peers:
                jobs.append(lambda w=way, x=seed: x in self.seeds_of(w) and self.timed_peer(w, x))
            jobs.append(lambda x=seed: self.above_ddp(self.loss_alone(x), x))
        for job in jobs:
            with contextlib.suppress(NotYetError):
                job()

    def show(self) -> list[str]:
        """Print the scenario's table, and return its lines of the summary."""
        scenario, seeds = self.scenario, self.seeds
        autos = [self.timed_auto(seed) for seed in seeds]
        ours, rate = [result["seconds"] for result in autos], self.ddp().rate

        def over_ours(seconds: Sequence[float]) -> list[float]:
            return [theirs / own for theirs, own in zip(seconds, ours, strict=False)]

        def above(losses: Sequence[float]) -> list[float]:
            return list(map(self.above_ddp, losses, seeds))

        same = [self.seconds_alone(seed) for seed in seeds]
        shares = [self.share_alone(seed, self.timed_auto(seed)["loss"]) for seed in seeds]
        shortest = [self.seconds_alone(*pair) for pair in zip(seeds, shares, strict=True)]
        alone, losses = f"rate {self.alone().rate:g}", above([x["loss"] for x in autos])
        rows = [
            ("**`auto`**", f"rate {rate:g}", ours, losses),
            ("one host, the same samples", alone, same, above([*map(self.loss_alone, seeds)])),
            ("one host, to `auto`'s loss", f"{spread(shares)} of the samples", shortest, losses),
        ]
        for way in self.peers:
            (run, near), timed = (
                self.peer(way),
                [self.timed_peer(way, x) for x in self.seeds_of(way)],
            )
            words = [f"rate {run.rate:g}", f"every {run.period} batches"]
            words += [f"{name.replace('_', ' ')} {value:g}" for name, value in run.own]
            words += ["no setting is near DDP"] * (not near) + ["extrapolated"] * timed[0][1]
            theirs = self.peer_losses(way)
            words += ["one timing"] * (len(timed) < len(seeds))
            words += ["loss of the tuning"] * (len(theirs) < len(seeds))
            seconds = [each[0] for each in timed]
            rows.append((PEERS[way].title, ", ".join(words), seconds, theirs))
        ddp = [self.runs.loss(self.ddp()._replace(seed=seed), "losses") for seed in seeds]
        link = self._on_the_link(self.ddp(), 0).link
        print(f"\n## {scenario.title}\n\nIt stands for {scenario.stands_for} a step.")
        print(f"Here a step takes {1e3 * self.step_alone()[0]:.0f} ms, and the link has {link}/s.")
        differ = f"; its seeds differ by {max(ddp) / min(ddp) - 1:.2%}" * (len(ddp) > 1)
        print(f"DDP ends at {fmean(ddp):.4f}{differ}.\n")
        print("| training | setting | seconds | over `auto`'s | % above DDP's loss |")
        print("|---|---|---|---|---|")
        for title, setting, seconds, percents in rows:
            cells = map(spread, (seconds, over_ours(seconds), percents))
            print(f"| {title} | {setting} | {' | '.join(cells)} |")
        print("", *(line for result in autos for line in result["told"]), sep="\n")
        speeds = 1 + 1 / scenario.slowdown
        of_limit = [x / speeds for x in over_ours(same)]
        crowded = [x * self.crowding(seed) for x, seed in zip(of_limit, seeds, strict=True)]
        figures = [
            ("share of the limit", of_limit, "≥", scenario.targets[0]),
            ("the same, by their speeds side by side", crowded, "≥", scenario.targets[0]),
            ("% above DDP's loss", losses, "≤", 2),
            ("times sooner than one host at that loss", over_ours(shortest), "≥", 1),
            ("exchanges", [round(result["exchanges"]) for result in autos], "≥", 20),
            *_start_figures(autos),
        ]
        if self.peers:
            title, _, seconds, _ = min(rows[3:], key=lambda row: median(row[2]))
            sooner = f"times sooner than {title}", over_ours(seconds), "≥", scenario.targets[1]
            figures.insert(2, sooner)
        return [_summary_line(scenario, *figure) for figure in figures]

    def start(self) -> list[str]:
        """The lines of the summary that short runs of `auto` give."""
        runs = (self._on_the_link(self._short("auto", 40), seed) for seed in self.seeds)
        autos = [self.runs.get(run, "start") for run in runs]
        figures = _start_figures(autos)
        if self.scenario.slowdown == 1:
            steps = [_median_step(result) / self.step_alone()[0] for result in autos]
            figures.append(("a median step over a step alone", steps, "≤", 1.05))
        return [_summary_line(self.scenario, *figure) for figure in figures]


def _median_step(result: Row) -> float:
    return median(after - before for before, after in pairwise(result["ends"][10:]))


def _start_figures(autos: Sequence[Row]) -> list[tuple[str, list[float], str, float]]:
    ends = [result["ends"][0] for result in autos]
    return [
        ("seconds from the meeting to the first step's end", ends, "≤", 4),
        ("the same to its beginning", [result["first_begin"] for result in autos], "≤", 4),
    ]


def _summary_line(at: Scenario, name: str, values: Sequence[float], sign: str, goal: float) -> str:
    met = median(values) >= goal if sign == "≥" else median(values) <= goal
    return (
        f"| {at.title} | {name} | {spread(values)} | {sign} {goal:g} | {'yes' if met else 'no'} |"
    )


def parser_of(description: str | None) -> argparse.ArgumentParser:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=description, formatter_class=formatter)
    parser.add_argument("text", type=Path, help="of at least 400 kB")
    parser.add_argument("--out", type=Path, required=True, help="keeps the runs")
    parser.add_argument("--work", type=Path, default=Path("build/whole"), help="keeps the model")
    parser.add_argument("--stages", nargs="*", choices=STAGES, default=STAGES[:3])
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--hours", type=float, default=10.0, help="of all runs in --out together")
    parser.add_argument("--quick", action="store_true")
    return parser


def checked_options(parser: argparse.ArgumentParser) -> argparse.Namespace:
    options = parser.parse_args()
    if options.seeds < 1 or not options.text.is_file() or options.text.stat().st_size < 400_000:
        parser.error("at least one seed and a text file of at least 400 kB are needed")
    if options.stages and (reason := why_not()):
        sys.exit(reason)
    return options


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--skip", nargs="+", choices=PEERS, default=[], help="peers to leave out")
    parser.add_argument("--label", default="", help="a new one times `auto` again")
    hold(Contest, checked_options(parser))


def hold(kind: type[Contest], options: argparse.Namespace) -> None:
    """Make the runs of each scenario, and print their tables."""
    whole = set(options.stages) != {"start"}
    needs_torchft = options.stages and whole and "torchft" not in options.skip
    if needs_torchft and not importlib.util.find_spec("torchft"):
        sys.exit("install torchft as --help says, or give --skip torchft")
    runs, summary = Runs(options, QUICK if options.quick else SIZE), []
    contests = [kind(SCENARIOS[name], runs, options) for name in options.scenarios]
    for contest in contests if whole else ():
        contest.run_all()
    for contest in contests:
        summary += contest.start() if "start" in options.stages else []
        try:
            summary += contest.show() if whole else []
        except NotYetError as stage:
            print(f"{contest.scenario.title}: the stage {stage} is still to run")
    if summary:
        print("\n| scenario | figure | median (range) | target | met |\n|---|---|---|---|---|")
    print(*summary, f"\nThe runs have taken {runs.hours:.2f} CPU-hours.", sep="\n")


if __name__ == "__main__":
    main()
