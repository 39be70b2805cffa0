"""`thinwire serve` under random faults, beside a quiet run. Needs Linux.

    python benchmarks/serving/serve_chaos.py --seconds 600

Eight worker processes learn digits; sleeping emulates steps of 0.2 to 0.4 s. About every four
seconds a worker is killed or paused, its link is reset, stalled or slowed, or the server is killed.
Worker 0 is never killed, so that its memory can be watched.

The check does not rely on the server's counters. Each gradient has an id and a 1 at that place of
an extra parameter, so the trained model itself says how often each was applied.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import random
import re
import signal
import sys
import time
from collections import Counter, defaultdict
from multiprocessing.process import BaseProcess
from pathlib import Path

import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from serving._serve_lab import FORK, Lab, work
from thinwire.report import read_record
from thinwire.run.serve.center import ShardCenter
from thinwire.run.serve.job import Setup, describe
from thinwire.tasks.digits import Digits
from thinwire.wire._invitations.address import Address

WORKERS, IDS, LR, BATCH, TIMEOUT = 8, 3000, 2.0**-5, 16, 4.0
SERVER = WORKERS
STEP_TIMES = [0.2 + 0.2 * i / (WORKERS - 1) for i in range(WORKERS)]
SLOW_RATE = 500e3
FAULTS = ("", "kill", "pause", "reset", "stall", "slow")
DIGITS = Digits()


class Marked(Digits):
    """Softmax regression whose gradients carry ids."""

    flops_per_sample = 0.0
    worker = used = None

    def train_data(self) -> tuple[torch.Tensor, torch.Tensor]:
        return DIGITS.train_data()

    def model(self) -> nn.Module:
        model = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
        model.ids = nn.Parameter(torch.zeros(WORKERS * IDS))  # first in the flat vector
        return model

    def loss(self, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        done = time.monotonic() + STEP_TIMES[self.worker]
        self.used[self.worker] += 1
        mark = model.ids[WORKERS * self.used[self.worker] + self.worker]
        loss = DIGITS.loss(model, x, y) + mark
        time.sleep(max(0.0, done - time.monotonic()))
        return loss

    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        return DIGITS.evaluate(model)


class Fleet:
    """A server and its workers, each behind a relay that has the worker's link faults."""

    def __init__(self, lab: Lab, setup: Setup):
        self.lab, self.setup = lab, setup
        self.faults = FORK.RawArray("b", WORKERS + 1)
        self.used = FORK.RawArray("q", WORKERS)
        self.applied_at = FORK.RawArray("d", WORKERS * IDS)
        self.relays = [lab.reserve() for _ in range(WORKERS)]
        lab.fork(lambda: asyncio.run(self._relay()))
        self.members = [self._start(i) for i in range(WORKERS + 1)]
        self.crashes: list[float] = []
        self.possible = 0.0
        self.memory: dict[int, list[float]] = defaultdict(list)

    def set_fault(self, i: int, fault: str) -> None:
        before, self.faults[i] = FAULTS[self.faults[i]], FAULTS.index(fault)
        if fault == "kill":
            self.members[i].kill()
            self.members[i].join()
            self.crashes += [time.monotonic()] * (i == SERVER)
        elif before == "kill":
            self.members[i] = self._start(i)
        elif "pause" in (fault, before):
            os.kill(self.members[i].pid, signal.SIGSTOP if fault else signal.SIGCONT)

    @property
    def training(self) -> bool:
        return not (self.lab.folder / "model.pt").exists()

    def watch(self, elapsed: float) -> None:
        """Add the steps that live workers could take if a live server cost them no time."""
        if self.faults[SERVER] or not self.training:
            return
        assert self.members[SERVER].is_alive()
        delays = {"": 0.0, "slow": 2 * self.setup.replica.params.nbytes / SLOW_RATE}
        for step, fault in zip(STEP_TIMES, self.faults, strict=False):
            self.possible += elapsed / (step + delays.get(FAULTS[fault], float("inf")))
        for i in (0, SERVER):
            pages = int(Path(f"/proc/{self.members[i].pid}/statm").read_text().split()[1])
            self.memory[i].append(pages * os.sysconf("SC_PAGESIZE") / 1e6)

    def _start(self, i: int) -> BaseProcess:
        return self.lab.fork(self._serve) if i == SERVER else self.lab.fork(self._work, i)

    def _serve(self) -> None:
        apply = ShardCenter.apply

        def noting(center: ShardCenter, direction: torch.Tensor) -> None:
            mark = int(direction[: WORKERS * IDS].numpy().argmax())
            apply(center, direction)
            self.applied_at[mark] = time.monotonic()

        ShardCenter.apply = noting
        self.lab.serve(self.setup, TIMEOUT)

    def _work(self, i: int) -> None:
        Marked.worker, Marked.used = i, self.used
        work(self.relays[i], self.setup.job.task)

    async def _relay(self) -> None:
        async def forward(i: int, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
            with contextlib.suppress(OSError), contextlib.closing(sink):
                while (data := await source.read(1 << 18)) and FAULTS[self.faults[i]] != "reset":
                    while FAULTS[self.faults[i]] == "stall":
                        await asyncio.sleep(0.01)
                    if FAULTS[self.faults[i]] == "slow":
                        await asyncio.sleep(len(data) / SLOW_RATE)
                    sink.write(data)
                    await sink.drain()

        async def listen(i: int, address: Address) -> None:
            async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                with contextlib.suppress(OSError), contextlib.closing(writer):
                    answers, requests = await asyncio.open_connection(*self.lab.address)
                    await asyncio.gather(forward(i, reader, requests), forward(i, answers, writer))

            await (await asyncio.start_server(connect, *address)).serve_forever()

        await asyncio.gather(*(listen(i, address) for i, address in enumerate(self.relays)))


def disturb(fleet: Fleet, quiet: Fleet, seconds: float, rng: random.Random) -> Counter[str]:
    """Inject faults for so long, and wait until both runs are complete."""
    done: Counter[str] = Counter()
    healing: dict[int, float] = {}
    began = last = time.monotonic()
    due = began + 2
    while fleet.training or quiet.training:
        time.sleep(0.02)
        now = time.monotonic()
        for each in (fleet, quiet):
            each.watch(now - last)
        last, over = now, now > began + seconds or not fleet.training
        for i in [i for i, at in healing.items() if now > at or over]:
            fleet.set_fault(i, "")
            del healing[i]
        if now > due and not over:
            due += rng.expovariate(1 / 4)
            i = rng.randrange(WORKERS + 1)
            fault = "kill" if i == SERVER else rng.choice(FAULTS[1 if i else 2 :])
            until = now + (rng.uniform(0.5, 2) if i == SERVER else rng.uniform(1, 7))
            if i not in healing:
                fleet.set_fault(i, fault)
                healing[i] = until
                done["server kill" if i == SERVER else fault] += 1
    return done


def summarise(fleet: Fleet) -> tuple[dict[str, object], bool]:
    """The figures of a run, and whether its counts are right."""
    for member in fleet.members:
        member.join(10)
    (run,) = read_record(fleet.lab.folder).runs
    times = torch.load(fleet.lab.folder / "model.pt")["ids"] / -LR
    lost = [at for at, n in zip(fleet.applied_at, times.tolist(), strict=True) if at and not n]
    stated = sum(
        int(m[1]) for n in run.notes if (m := re.match(r"(\d+) commits were lost", n.text))
    )
    ages = [min(crash for crash in fleet.crashes if crash > at) - at for at in lost]
    late = [each.loss for each in run.evals if each.samples >= 0.8 * run.end.samples]
    once, twice = int((times == 1).sum()), int((times > 1).sum())
    orphans = sum(member.exitcode != 0 for member in fleet.members)
    figures = {
        "final test loss": f"{late[-1]:.4f}",
        "test loss in the last fifth": f"{min(late):.4f} to {max(late):.4f}",
        "commits in the model once; stated": f"{once}; {sum(run.end.commits)}",
        "commits in the model more than once": twice,
        "commits lost; stated": f"{len(lost)}; {stated}",
        "oldest lost commit, before its crash": f"{max(ages, default=0):.1f} s",
        "throughput of what live workers can give": f"{once / fleet.possible:.1%}",
        "processes that did not end cleanly": orphans,
    }
    for i, name in ((SERVER, "server"), (0, "worker 0")):
        peaks = [f"{part.max():.0f}" for part in torch.tensor(fleet.memory[i]).chunk(4)]
        figures[f"peak memory of {name} by quarter, MB"] = ", ".join(peaks)
    return figures, (once, twice, len(lost), orphans) == (sum(run.end.commits), 0, stated, 0)


def main() -> int:
    global IDS
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=600.0, help="of faults")
    parser.add_argument("--seed", type=int, default=0, help="of the faults")
    asked = parser.parse_args()
    torch.set_num_threads(1)
    IDS = int((1.2 * asked.seconds + 20) / min(STEP_TIMES))
    steps = 0.9 * asked.seconds * sum(1 / step for step in STEP_TIMES)  # outlasts the faults
    train = {"lr": LR, "momentum": 0, "batch": BATCH, "evals": 100}
    train["epochs"] = steps * BATCH / DIGITS.num_train
    setup = Setup(describe("__main__:Marked", "asgd", {f"train.{k}": x for k, x in train.items()}))
    with Lab() as first, Lab() as second:
        fleets = Fleet(first, setup), Fleet(second, setup)
        print("faults:", dict(disturb(*fleets, asked.seconds, random.Random(asked.seed))))
        (chaos, right), (quiet, quiet_right) = map(summarise, fleets)
    print("| | chaos | quiet |\n|---|---|---|")
    for name in chaos:
        print(f"| {name} | {chaos[name]} | {quiet[name]} |")
    return 0 if right and quiet_right else 1


if __name__ == "__main__":
    sys.exit(main())
