"""Tuned training settings per task and method, so that every method is compared at its best.

All methods had the same tuning budget on each task: `benchmarks/choosing/tune.py` tries the same
grid of learning rates for each and takes the one with the earliest median time to the target. The
figures are in benchmarks/RESULTS.md. `benchmarks/choosing/tune_example.py` does so for the task
`shakespeare`, and `benchmarks/published/time_to_loss.py` for `characters`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from thinwire._base.parts import Parts
from thinwire.methods import load_method
from thinwire.methods._fitting import FOLLOW_LINK, RULES, Facts, fitted
from thinwire.run._tasks import example
from thinwire.run.settings import Assigned, MethodSpec

DEFAULT_METHODS = (
    "alone",
    "ddp",
    "ssgd:accumulate=8",
    "topk",
    "gtopk",
    "localsgd:pace=speed",
)
"""What is compared on a task unless methods are named; the example has its own."""

_TEXT = {
    "batch": 8,
    "epochs": 1.0,
    "evals": 15,
    "optimizer": "adamw",
    "lr": 0.005,
    "warmup": 30,
    "decay": "cosine",
}

RECIPES: Mapping[str, Mapping[str, Any]] = {
    "characters": {"batch": 16, "epochs": 0.28, "evals": 20, "lr": 0.28, "decay": "cosine"},
    "digits": {"batch": 8, "epochs": 5.2, "momentum": 0.0, "lr": 0.1},
    "shakespeare": {
        **_TEXT,
        "batch": 8,
        "epochs": 0.4,
        "evals": 25,
        "lr": 0.0035,
        "warmup": 10,
        "decay": "linear",
    },
    "text": _TEXT,
    "text-bytes": _TEXT,
}
"""Training settings of every method, by task; `Method.tuned` has those of each."""

_TUNED_AS = {"shakespeare": "text", "text-bytes": "text"}

# Every method of the example gives the laptop less work: smaller batches, or fewer steps.
_EXAMPLE_TUNED: Mapping[str, Mapping[str, Any]] = {
    "alone": {"batch": 8, "lr": 0.0035},
    "ddp": {"batch": 16, "lr": 0.01, "split": "by_speed"},
    "ssgd accumulate=4": {"batch": 4, "lr": 0.01, "split": "by_speed"},
    "localsgd": {"batch": 4, "lr": 0.006, "method.every": 30},
    "diloco": {"batch": 4, "lr": 0.0035, "method.outer_lr": 1.0, "method.outer_momentum": 0.5},
    "sparseloco": {
        "batch": 4,
        "lr": 0.006,
        "method.every": 20,
        "method.outer_lr": 1.5,
        "method.density": 0.2,
    },
}

TARGETS: Mapping[str, str] = {"characters": "loss 2.2", "digits": "0.95", "shakespeare": "loss 2.2"}
"""The accuracy or loss to which time is measured, by task."""


def recipes_for(task: str, *names: str, parts: Parts | None = None) -> dict[str, Mapping[str, Any]]:
    """Training settings by method label, "*" for all, as `thinwire.run.settings.assign` takes them.

    Args:
        task: that is learned.
        names: of methods, or `module:Class`.
        parts: as `--parts` gives them.
    """
    uneven = example.UNEVEN_TUNED
    if parts == "auto":
        uneven = uneven | example.UNEVEN_TUNED_WITH_PARTS
    found = {"*": RECIPES.get(task, {})}
    for name in names:
        tuned = load_method(name).tuned
        for settings, train in tuned.get(_TUNED_AS.get(task, task), tuned.get("*", {})).items():
            found[f"{name} {settings}".strip()] = train
        if task == example.UNEVEN_TASK and name in uneven:
            found[name] = uneven[name] | _as_in_a_script(name)
    return {**found, **_EXAMPLE_TUNED} if task == example.TASK else found


def on_slow_link(spec: MethodSpec, assigned: Assigned, given: Mapping[str, Any]) -> Assigned:
    """Give a bare name what it gets in a script on the slow links of `example.UNEVEN_CLUSTER`.

    A recipe can't hold these settings, because they contradict others that the user may give.
    """
    kind = type(assigned.method)
    if kind not in FOLLOW_LINK or spec.settings:
        return assigned
    keys = (f"{group}.{key}" for group in ("method", spec.name) for key in vars(assigned.method))
    if any(key in given for key in keys):
        return assigned
    optimizer = "SGD" if assigned.train.optimizer == "sgd" else ""
    facts = Facts(ranks=4, optimizer=optimizer, slow_link=True)
    return replace(assigned, method=fitted(kind, facts))


def _as_in_a_script(name: str) -> dict[str, Any]:
    """The settings that a bare name gets in a short training by SGD on four ranks."""
    rule = RULES.get(load_method(name))
    settings = rule(Facts(ranks=4)) if rule else {}
    return {f"method.{key}": value for key, value in settings.items()}
