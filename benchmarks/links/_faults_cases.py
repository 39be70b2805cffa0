"""The runs of `faults.py`, and what is read from a run's files. The tests use them too."""

from __future__ import annotations

import itertools
import json
import random
import re
from collections import Counter
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

SCRIPT = Path(__file__).with_name("_faults_script.py")

METHODS = (
    ("auto", "1gbit"),  # exact gradients
    ("auto", "5mbit"),  # it chooses `continuous`
    ("continuous", "100mbit"),
    ("ashl", "100mbit"),
    ("adsp", "100mbit"),
)

KINDS = ("kill", "exception", "cut", "host")
"""A rank is killed, it raises an error, its link goes down, or its launcher is killed too. With
"sleep", both are stopped, which needs no network of their own."""

MOMENTS = ("step", "exchange", "evaluation", "save")


@dataclass(frozen=True, kw_only=True)
class Fault:
    """What happens to a joiner, and when.

    Args:
        kind: one of `KINDS`.
        moment: one of `MOMENTS`.
        rank: the joiner's.
        epoch: counted from 0.
        step: that rank's steps in the epoch before a fault in a step or an exchange.
        posts: the packets that it still sends in an exchange.
        delay: seconds from the moment to a fault that isn't an exception.
    """

    kind: str
    moment: str
    rank: int = 2
    epoch: int = 1
    step: int = 5
    posts: int = 2
    delay: float = 0.0


@dataclass(frozen=True, kw_only=True)
class Case:
    """A run on three hosts.

    Args:
        script: "ddp" or "trainer".
        method: as `--method` takes it.
        rate: of each link.
        uneven: whether rank 1 needs twice as long for a sample.
        fault: None for the undisturbed run.
        samples: of an epoch.
        epochs: of the training.
        seconds: of a sample.
    """

    script: str
    method: str
    rate: str = ""
    uneven: bool = False
    fault: Fault | None = None
    samples: int = 3072
    epochs: int = 4
    seconds: float = 0.00125

    def words(self, folder: Path) -> list[str]:
        """What follows `thinwire run --hosts 3`, for ranks that write into a folder."""
        # The script times its fault by a count of steps, which would keep the steps equal.
        on_demand = self.script == "ddp" and self.method in ("ashl", "adsp")
        method = f"{self.method}:pace=speed" if on_demand else self.method
        return ["--method", method, "train.py", json.dumps(asdict(self)), str(folder)]


def seeded_case(seed: int) -> Case:
    """Ten seeds in a row have each method in both scripts, and forty have each with all kinds."""
    rng = random.Random(seed)
    turn, cell = divmod(seed, 2 * len(METHODS))
    method, rate = METHODS[cell // 2]
    fault = Fault(
        kind=KINDS[(turn + cell) % 4],
        moment=MOMENTS[(turn + 2 * cell + cell // 2) % 4],
        rank=rng.choice([1, 2]),
        epoch=rng.randrange(1, 4),
        step=rng.randrange(25),
        posts=rng.randrange(1, 6),
        delay=round(rng.uniform(0, 0.02), 4),
    )
    script = ("ddp", "trainer")[cell % 2]
    return Case(script=script, method=method, rate=rate, uneven=cell % 4 in (0, 3), fault=fault)


def outcome(case: Case, folder: Path, output: str) -> dict[str, Any]:
    """What the ranks' files and the first host's output say about a run.

    Returns:
        "agree": whether all survivors have ended, with equal weights.
        "loss": rank 0's at the end, on held-out samples.
        "pause": the longest time between two of rank 0's events after the fault.
        "missing", "twice": the samples that no rank or two have loaded, summed over the epochs.
        "said": the samples that were left out, by the summary; None without that sentence.
        "evaluated": the numbers of samples in rank 0's evaluations.
    """
    files = [folder / f"events-{rank}.jsonl" for rank in range(3)]
    events = [[json.loads(line) for line in file.read_text().splitlines()] for file in files]
    victim = case.fault and case.fault.rank
    ends = [own[-1] if own else {} for rank, own in enumerate(events) if rank != victim]
    everything = [event for own in events for event in own]
    struck = min((event["time"] for event in everything if "fault" in event), default=None)
    gaps = itertools.pairwise(event["time"] for event in events[0])
    counts = Counter((x["epoch"], index) for x in everything for index in x.get("samples", ()))
    said = re.search(r"went on without .*? (?:About ([\d,]+)|No) samples? w", output)
    return {
        "agree": all("digest" in end for end in ends) and len({x["digest"] for x in ends}) == 1,
        "loss": ends[0].get("final_loss"),
        "pause": struck and round(max((b - a for a, b in gaps if b > struck), default=0.0), 2),
        "missing": case.epochs * case.samples - len(counts),
        "twice": counts.total() - len(counts),
        "said": said and int((said[1] or "0").replace(",", "")),
        "evaluated": [event["evaluated"] for event in events[0] if "evaluated" in event],
    }
