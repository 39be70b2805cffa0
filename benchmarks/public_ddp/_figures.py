"""A run's figures, from the events that the shim has noted on each rank."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from common._stored_rows import Row

Events = Sequence[Row]


def read_events(file: Path) -> list[Row]:
    if not file.exists():
        return []
    # A rank may be writing the last line, or have been stopped in it.
    lines = file.read_text("utf-8").split("\n")[:-1]
    return [json.loads(line) for line in lines]


def _of_last_start(events: Events, kind: str) -> list[Row]:
    """A launcher may start its ranks again. Only the time counts the earlier attempt."""
    process = events[-1]["process"]
    return [event for event in events if event["process"] == process and event["kind"] == kind]


def _num_steps(events: Events) -> int:
    """The steps of the busiest optimizer, since a method may have one more for its rounds."""
    counts = Counter(step["optimizer"] for step in _of_last_start(events, "step"))
    return max(counts.values(), default=0)


def _late_shares(passes: Sequence[Events]) -> list[float]:
    """Each rank's share of the samples in the later half of all ranks' forward passes."""
    times = sorted(event["time"] for events in passes for event in events)
    middle = times[len(times) // 4 * 2]  # an even place, so that it parts no step of two ranks
    counts = [sum(x["samples"] for x in events if x["time"] >= middle) for events in passes]
    return [round(count / sum(counts), 4) for count in counts]


def figures_of(ranks: Sequence[Events]) -> Row:
    """The seconds of "training", and each rank's counts and "shares".

    A rank's seconds "asleep" and its main thread's seconds of "cpu" show whether the sleeps have
    set the pace.
    """
    times = [event["time"] for events in ranks for event in events]
    passes = [_of_last_start(events, "pass") for events in ranks]
    return {
        "training": round(max(times) - min(times), 2),
        "starts": len({event["process"] for event in ranks[0]}),
        "steps": [_num_steps(events) for events in ranks],
        "passes": [len(events) for events in passes],
        "samples": [sum(event["samples"] for event in events) for events in passes],
        "shares": _late_shares(passes),
        "asleep": [round(sum(event["sleep"] for event in events), 2) for events in passes],
        "cpu": [round(events[-1]["cpu"] - events[0]["cpu"], 2) for events in passes],
    }


def start_of(ranks: Sequence[Events]) -> Row:
    """The counts of a start that may have been stopped, and each rank's first "weights"."""
    if not all(ranks):
        return {"samples": [0] * len(ranks)}
    passes = [_of_last_start(events, "pass") for events in ranks]
    if not all(passes):
        return {"samples": [0] * len(ranks)}
    return {
        "steps": [_num_steps(events) for events in ranks],
        "samples": [sum(event["samples"] for event in events) for events in passes],
        "shares": _late_shares(passes),
        "weights": [round(_of_last_start(events, "start")[0]["weights"], 4) for events in ranks],
    }


def last_epoch_loss(ranks: Sequence[Events], num_epochs: int) -> float:
    """The mean over all ranks' samples, so that a larger batch counts for more."""
    losses = [loss for events in ranks for loss in _of_last_start(events, "loss")]
    losses.sort(key=lambda loss: loss["time"])
    last = losses[-(len(losses) // num_epochs) :]
    total = sum(loss["loss"] * loss["samples"] for loss in last)
    return round(total / sum(loss["samples"] for loss in last), 5)
