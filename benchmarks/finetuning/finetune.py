"""examples/finetune_lora.py on two hosts of one core each: real time to a held-out loss.

    python benchmarks/finetuning/finetune.py TEXT --out finetune.jsonl

Needs root, for network namespaces, and takes about an hour. Runs in --out are not repeated.
Every way tries three learning rates on seed 0, for the same number of samples. The target is the
best loss of one host there, rounded up. Seeds 1 to 3 are then timed from the call of `train`,
without their evaluations, and interpolated between two of those. A second table has an easier
target. PyTorch's DDP is spared its first broadcast.

    python benchmarks/finetuning/finetune.py TEXT --out finetune.jsonl --also auto --untuned 4.22

times only the example and the methods of --also, with the example's rate, to that loss.

    python benchmarks/finetuning/finetune.py TEXT --out finetune.jsonl --scenario unequal

times `auto` beside tuned peers, with 50 ms each way. "unequal" is LoRA at 20 Mbit/s, where the
second host sleeps as long as it computes. "full" trains all weights on equal hosts at 100 Mbit/s,
and needs torchft as torchft_diloco.py does. `auto` gets the example's rate and no setting.

The peers are tuned on seed 0 and a fast link. The rate is doubled or halved while that helps,
three times at most, and then the period. The best loss of one host is the target. A trial counts
by the time that its steps and bytes would take on the scenario's hosts and link.
Only the winners are timed. A run that has missed the target after twice the samples of one
host's trials has taken "inf" seconds. To time `auto` again, delete its lines from --out.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import functools
import importlib.util
import json
import math
import statistics
import sys
import tempfile
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._spread import spread
from common.netns import Lab, bytes_per_second, why_not

HOST = Path(__file__).with_name("_finetune_host.py")
DILOCO = "diloco:paper:every=20:outer_lr=1:outer_momentum=0.5"
RATES = (5e-4, 1e-3, 2e-3)
"""Times the root of the number of accumulated batches."""
SAMPLES = 240
"""Of a tuning run, over all hosts."""
MAX_SAMPLES = 320
"""Of a timed run; one that misses the target by then has taken "inf" seconds."""
EVALUATE_EVERY = 40
"""Samples."""


class Way(NamedTuple):
    how: str
    hosts: int = 2
    accumulate: int = 1

    @property
    def rates(self) -> list[float]:
        return [rate * self.accumulate**0.5 for rate in RATES]


WAYS = {
    "one host": Way("plain", hosts=1),
    "thinwire": Way("example"),
    "thinwire's diloco": Way(DILOCO),
    "PyTorch's DDP": Way("plain"),
    "DDP, accumulating 4": Way("plain", accumulate=4),
    "Accelerate's LocalSGD": Way("accelerate"),
}


class Peer(NamedTuple):
    how: str
    period: int
    """Batches of a host between two exchanges, where the search starts."""


class Scenario(NamedTuple):
    link: str
    slowdown: float
    flags: tuple[str, ...]
    rate: float
    """The example's own, where the search starts."""
    samples: int
    """Of a trial of one host."""
    peers: dict[str, Peer]
    targets: tuple[float, float]
    """How many times sooner `auto` is to be than one host, and than the best other peer."""
    halved: frozenset[str] = frozenset()
    """Peers that are also timed with half their tuned period. Tuned to a single round, they would
    train on after the target on a seed that reaches it sooner."""


DDP, ACCELERATE, TORCHFT = (
    "DDP, accumulating, bf16 hook",
    "Accelerate's LocalSGD",
    "torchft's DiLoCo",
)
SCENARIOS = {
    "unequal": Scenario(
        link="20mbit",
        slowdown=2.0,
        flags=(),
        rate=1e-3,
        samples=SAMPLES,
        peers={DDP: Peer("bf16", 4), ACCELERATE: Peer("accelerate", 40)},
        targets=(1.2, 1.25),
    ),
    "full": Scenario(
        link="100mbit",
        slowdown=1.0,
        flags=("--full",),
        rate=5e-5,
        samples=SAMPLES,
        peers={
            ACCELERATE: Peer("accelerate", 60),
            TORCHFT: Peer("torchft", 60),
            DDP: Peer("bf16", 16),
        },
        targets=(1.4, 1.2),
        halved=frozenset({ACCELERATE}),
    ),
}
DELAY = 0.05
"""Seconds one way, in both scenarios."""
FAST = "10gbit"
NEVER = 1e-9
"""The target of a timed run that is to take all its steps."""


def run(
    options: argparse.Namespace,
    key: list[Any],
    way: Way,
    target: float,
    words: list[str],
    link: str,
    delay: float = 0.0,
) -> Any:
    """One run with these further words for its hosts, or what --out has under its key."""
    options.out.touch()
    for line in map(json.loads, options.out.read_text().splitlines()):
        if line["key"] == key:
            return line
    with Lab(way.hosts, link, delay=delay) as lab, tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, str(HOST), way.how, str(target), str(options.text), *words]
        command += flags_of(
            output_dir=folder,
            gradient_accumulation_steps=way.accumulate,
            save_strategy="no",
            disable_tqdm=True,
            use_cpu=True,
        )
        # Into files: a host whose pipe nobody reads would stop when that is full.
        with open(Path(folder, "out"), "w") as output, open(Path(folder, "errors"), "w") as errors:
            hosts = lab.start(command, env=OFFLINE, stdout=output.fileno(), stderr=errors.fileno())
            failed = hosts[0].wait()
        printed, said = (Path(folder, name).read_text().splitlines() for name in ("out", "errors"))
    if failed:
        sys.exit("\n".join(said))
    told = [x for x in said if x.startswith("thinwire: auto") or "auto chose" in x]
    result = json.loads([x for x in printed if x.startswith('{"curve"')][-1])
    line = {"key": key, **result, "told": told}
    with options.out.open("a") as file:
        print(json.dumps(line), file=file)
    print(*told, key, line["curve"][-1:], file=sys.stderr)
    return line


def flags_of(**values: Any) -> list[str]:
    return [f"--{name}={value}" for name, value in values.items()]


def train(options: argparse.Namespace, way: Way, lr: float, seed: int, target: float) -> Any:
    """One run, or what --out has of it. Without a target it is a tuning run, on a fast link."""
    link, per_step = (options.link or "20mbit") if target else FAST, way.hosts * way.accumulate
    words = flags_of(
        seed=seed,
        learning_rate=lr,
        max_steps=(MAX_SAMPLES if target else SAMPLES) // per_step,
        eval_steps=(EVALUATE_EVERY if target else SAMPLES) // per_step,
        eval_delay=SAMPLES // 3 // per_step,
    )
    return run(options, [options.text.name, link, *way, lr, seed, target], way, target, words, link)


OFFLINE = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1", "LOCAL_WORLD_SIZE": "1"}
"""The hosts reach no hub: they read this machine's cache."""


def at_target(curve: list[list[float]], target: float) -> tuple[float, float]:
    """Seconds, and bytes that host 0 has sent, when the loss first reaches the target."""
    if curve[0][3] <= target:
        return curve[0][1], curve[0][2]
    for before, after in pairwise(curve):
        if after[3] <= target:
            part = (before[3] - target) / (before[3] - after[3])
            _, seconds, sent, _ = (a + part * (b - a) for a, b in zip(before, after, strict=True))
            return seconds, sent
    return math.inf, math.inf


class Setting(NamedTuple):
    """How a scenario is trained. Without `lr` it has the example's rate."""

    how: str
    hosts: int = 2
    period: int = 1
    lr: float | None = None

    @property
    def way(self) -> Way:
        return Way(self.how, self.hosts, self.period if self.how == "bf16" else 1)

    def __str__(self) -> str:
        rate = "the example's" if self.lr is None else f"{self.lr:.3g}"
        return rate + f", every {self.period} batches" * (self.period > 1)


def climb(score: Callable[[float], Any], start: float) -> float:
    """Double or halve a value, three times at most, for as long as its score falls."""
    for factor in (2, 0.5):
        best = start
        for _ in range(3):
            if score(best) <= score(best * factor):
                break
            best *= factor
        if best != start:
            return best
    return start


class Contest:
    """The trials and the timed runs of a scenario."""

    def __init__(self, options: argparse.Namespace):
        scenario = SCENARIOS[options.scenario]
        self.options = options
        self.scenario = scenario._replace(
            link=options.link or scenario.link, samples=options.samples or scenario.samples
        )

    def train(
        self, setting: Setting, seed: int, target: float, samples: float, timed: bool = True
    ) -> Any:
        """Whole rounds until the target or so many samples; a trial on a fast link if not timed."""
        scenario, way = self.scenario, setting.way
        per_step, every = way.hosts * way.accumulate, setting.period // way.accumulate
        steps = every * math.ceil(samples / per_step / every)
        link, delay = (scenario.link, DELAY) if timed and way.hosts > 1 else (FAST, 0.0)
        words = [*scenario.flags, *flags_of(seed=seed, max_steps=steps, every=every)]
        words += flags_of(eval_strategy="no", slowdown=scenario.slowdown if timed else 1.0)
        if setting.lr is not None:
            words += flags_of(learning_rate=setting.lr)
        if target != NEVER:
            first, between = (scenario.samples // parts // per_step for parts in (3, 6))
            words += ["--evaluate", str(first), str(between)]
        key = [self.options.text.name, link, delay, *way, target, *words]
        return run(self.options, key, way, target, words, link, delay)

    def batch_seconds(self) -> float:
        """Of a step of the faster host."""
        ends = self.train(Setting("plain", 1), 0, NEVER, 12)["ends"]
        return statistics.median(after - before for before, after in pairwise(ends))

    def tune_one_host(self) -> tuple[Setting, float]:
        """Its best rate, and the target."""

        def loss(rate: float) -> float:
            setting = Setting("plain", 1, lr=rate)
            return self.train(setting, 0, 0, self.scenario.samples, timed=False)["curve"][-1][3]

        rate = climb(loss, self.scenario.rate)
        return Setting("plain", 1, lr=rate), math.ceil(100 * loss(rate)) / 100

    def tune(self, peer: Peer, rate: float, target: float) -> Setting:
        """The trial that would reach the target first; where none does, the lowest loss.

        Args:
            peer: what is tuned.
            rate: the best one of one host.
            target: the loss.
        """
        scenario = self.scenario
        batch, exchange, best = scenario.slowdown * self.batch_seconds(), 0.0, math.inf

        def setting_of(period: float, rate: float) -> Setting:
            setting = Setting(peer.how, period=round(period))
            return setting._replace(lr=rate * setting.way.accumulate**0.5)

        @functools.cache
        def score(period: float, rate: float) -> tuple[float, float]:
            nonlocal exchange, best
            setting = setting_of(period, rate)
            can_win = 2 * best / (batch + exchange / setting.period)
            samples = min(2 * scenario.samples, can_win)
            curve = self.train(setting, 0, target, samples, timed=False)["curve"]
            batches = [x[0] * setting.way.accumulate for x in curve]
            sent = curve[-1][2] * setting.period / batches[-1]
            exchange = sent / bytes_per_second(scenario.link) + 2 * DELAY
            seconds = batch + exchange / setting.period
            slow = [[n, n * seconds, *x[2:]] for n, x in zip(batches, curve, strict=True)]
            best = min(best, took := at_target(slow, target)[0])
            return took, curve[-1][3]

        rate = climb(lambda each: score(peer.period, each), 2 * rate)
        return setting_of(climb(lambda each: score(each, rate), peer.period), rate)

    def hold(self) -> None:
        """Tune the peers, time them and `auto` by turns, and print the tables."""
        options, scenario = self.options, self.scenario
        peers = {name: peer for name, peer in scenario.peers.items() if name not in options.skip}
        if TORCHFT in peers and not importlib.util.find_spec("torchft"):
            sys.exit(f'install torchft as torchft_diloco.py says, or give --skip "{TORCHFT}"')
        alone, target = self.tune_one_host()
        settings = {"auto": Setting("auto"), "one host": alone}
        settings |= {name: self.tune(peer, alone.lr, target) for name, peer in peers.items()}
        for name in scenario.halved & peers.keys():
            half = settings[name]._replace(period=settings[name].period // 2)
            settings[f"{name}, rounds half as long"] = half
        others = list(settings)[2:]
        settings |= {method: Setting(method) for method in options.also}
        runs = [
            {k: self.train(x, seed, target, 2 * scenario.samples) for k, x in settings.items()}
            for seed in range(1, options.seeds + 1)
        ]
        if not runs:
            print(f"target {target}", *(f"{name}: {x}" for name, x in settings.items()), sep="\n")
            return
        for loss in (target, round(target + 0.03, 2)):
            show(runs, settings, loss, "auto")
        medians = {x: statistics.median(ratios_of(runs, x, "auto", target)) for x in others}
        rivals = ["one host", *sorted(medians, key=medians.__getitem__)[:1]]
        print()
        for name, least in zip(rivals, scenario.targets, strict=False):
            ratio = spread(ratios_of(runs, name, "auto", target))
            print(f"auto is {ratio} times sooner than {name}; the target is {least}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("text", type=Path)
    parser.add_argument("--out", type=Path, required=True, help="keeps the runs")
    parser.add_argument("--scenario", choices=SCENARIOS, help="see above")
    parser.add_argument("--samples", type=int, help="of a scenario's trials of one host")
    parser.add_argument("--link", help="as tc writes it; 20mbit, or the scenario's")
    parser.add_argument("--seeds", type=int, default=3, help="0: only tune")
    skippable = [*list(WAYS)[2:], DDP, TORCHFT]
    parser.add_argument("--skip", nargs="*", default=[], choices=skippable, metavar="WAY")
    parser.add_argument("--also", nargs="*", default=[], help="further methods: auto, NAME:K=V")
    parser.add_argument("--untuned", type=float, metavar="LOSS", help="see above")
    options = parser.parse_args()
    if options.untuned if options.scenario else options.samples:
        parser.error("--samples needs --scenario, and --untuned can't be combined with it")
    if reason := why_not():
        sys.exit(reason)
    from transformers import AutoModelForCausalLM, AutoTokenizer

    for kind in (AutoTokenizer, AutoModelForCausalLM):
        kind.from_pretrained("distilbert/distilgpt2")
    if options.scenario:
        Contest(options).hold()
        return
    ways = {name: way for name, way in WAYS.items() if name not in options.skip}
    also = {method: Way(method) for method in options.also}
    if target := options.untuned:
        ways = {"thinwire": WAYS["thinwire"], **also}
        tuned = dict.fromkeys(ways, (target, RATES[1]))
    else:
        ways |= also
        tuned = {
            name: min((train(options, way, lr, 0, 0)["curve"][-1][3], lr) for lr in way.rates)
            for name, way in ways.items()
        }
        target = math.ceil(100 * tuned["one host"][0]) / 100
    runs = [
        {name: train(options, way, tuned[name][1], seed, target) for name, way in ways.items()}
        for seed in range(1, options.seeds + 1)
    ]
    for loss in (target, round(target + 0.03, 2)) if runs else ():
        show(runs, {name: rate for name, (_, rate) in tuned.items()}, loss)


def ratios_of(runs: list[dict[str, Any]], name: str, ours: str, target: float) -> list[float]:
    """By seed, the seconds of one way over those of another."""
    return [
        at_target(each[name]["curve"], target)[0] / at_target(each[ours]["curve"], target)[0]
        for each in runs
    ]


def show(
    runs: list[dict[str, Any]], rates: dict[str, Any], target: float, ours: str = "thinwire"
) -> None:
    """Print a table of the seeds' medians and ranges."""
    print()
    print(
        f"| to a loss of {target} | rate | seconds | over {ours}'s | MB sent | kB before step 1 |"
    )
    print("|---|---|---|---|---|---|")
    for name, rate in rates.items():
        seconds, sent = zip(*(at_target(each[name]["curve"], target) for each in runs), strict=True)
        ratios = ratios_of(runs, name, ours, target)
        first = max(each[name]["first_bytes"] for each in runs) / 1e3
        cells = spread(seconds), spread(ratios), spread([each / 1e6 for each in sent])
        print(f"| {name} | {rate} | {' | '.join(cells)} | {first:.0f} |")


if __name__ == "__main__":
    main()
