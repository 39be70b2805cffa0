"""The rules by which a saved classifier can answer, and a warning if its own rule is unsound.

A model of 0.5.0 or earlier stores neither, so the files of its run are asked. One of 0.6.0 or
0.7.0 stores its rules, and those files tell whether other classes hide one.
"""

from __future__ import annotations

import json
import math
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from thinwire.errors import InputError
from thinwire.federated import client_models
from thinwire.report.reader import read_record
from thinwire.report.scores import uneven
from thinwire.vision._answers import (
    Shifts,
    check_answer,
    held_back,
    is_by_rank,
    least_count,
    needs_limit,
    on_held_back,
    on_outranked,
    shifts_for,
)
from thinwire.vision.task import VisionTask

_FAULT = "favours rare classes so much that it often misnames common ones"
_CERTAIN = f"This model is from a run of version 0.5.0, and {_FAULT}."
_POSSIBLE = (
    "This model is from an earlier version, and its folder doesn't say how common its classes "
    f"were. If version 0.5.0 has balanced it, and several had only a few images, it {_FAULT}. "
    "thinwire fed score shows that by class."
)
_MAYBE_HELD_BACK = (
    "This model is from version 0.6.0, and several of its classes had few images. The smaller "
    "ones may keep a larger one from being favoured, so that most of its images are missed. "
    "thinwire fed score shows that by class."
)


@dataclass(frozen=True)
class Answering:
    """The chosen rule, the shifts of all rules, and the warning that the chosen rule needs."""

    rule: str
    shifts: Shifts
    caution: str = ""


def answering_of(task: VisionTask, answer: str | None) -> Answering:
    """For a task from `VisionTask.load`. Without `answer`, it answers as it was trained."""
    check_answer(answer)
    spec = task.network.spec
    if (kind := task.settings.task) != "classification":
        if answer:
            raise InputError(f"--answer is for classification, and this is a model for {kind}")
        return Answering("", {})
    if "answer_shifts" in spec:
        shifts = spec["answer_shifts"]
        caution = _CERTAIN if spec.get("overfavours_rare") else ""
    else:
        shifts, caution = _from_run(Path(task.settings.model), list(task.settings.classes))
    shifts = shifts or {"as trained": [0.0] * len(task.settings.classes)}
    if answer and answer not in shifts:
        raise InputError(
            f"--answer {answer}: this model doesn't know how common its classes are, so it answers "
            "only as it was trained. Leave the option out, or train it again. If it is a server's "
            "model of version 0.6.0 or later, each site's copy has both rules"
        )
    rule = answer or next(iter(shifts))
    if rule == "probable":
        return Answering(rule, shifts)
    if not caution:
        caution = _on_held_back(task, shifts) or _on_outranked(task, shifts)
        return Answering(
            rule, shifts, caution and f"{caution} To fix it, train again in a new folder."
        )
    other = ", or give --answer probable" if "probable" in shifts else ""
    return Answering(rule, shifts, f"{caution} To fix it, train again in a new folder{other}.")


def _on_held_back(task: VisionTask, shifts: Shifts) -> str:
    """The warning of a model whose balanced rule is that of 0.6.0, if its classes need one."""
    spec = task.network.spec
    if "held_back" in spec:
        return on_held_back(spec["held_back"])
    if "answer_shifts" not in spec or len(shifts) < 2:
        return ""
    model, classes = Path(task.settings.model).expanduser().resolve(), list(task.settings.classes)
    if model.name == "model" and (recorded := _recorded(model.parent, classes)):
        return on_held_back(held_back(classes, recorded[0], least_count(len(classes))))
    # The classes at the limit have one divisor, and so the same shift.
    favours = [a - b for a, b in zip(shifts["balanced"], shifts["probable"], strict=True)]
    return _MAYBE_HELD_BACK if max(favours) > 0 and favours.count(max(favours)) > 1 else ""


def _on_outranked(task: VisionTask, shifts: Shifts) -> str:
    """The warning of a model whose balanced rule is that of 0.7.0, if its classes need one."""
    model = Path(task.settings.model).expanduser().resolve()
    classes = list(task.settings.classes)
    if len(shifts) < 2 or model.name != "model":
        return ""
    recorded = _recorded(model.parent, classes)
    if recorded is None:
        return ""
    counts, _ = recorded
    pairs = zip(shifts["probable"], shifts["balanced"], strict=True)
    divisors = [math.exp(probable - balanced) for probable, balanced in pairs]
    return on_outranked(classes, counts) if is_by_rank(counts, divisors) else ""


def _recorded(run: Path, classes: list[str]) -> tuple[list[int], dict[str, Any]] | None:
    """The training images of each class and the settings, if a simulation's record has them."""
    with suppress(InputError, OSError, LookupError):
        record = read_record(run)
        if (clients := record.runs[0].clients) and clients.classes == classes:
            counts = [sum(column) for column in zip(*clients.counts, strict=True)]
            return counts, record.header.settings
    return None


def _from_run(model: Path, classes: list[str]) -> tuple[Shifts, str]:
    """An earlier model's shifts and warning, as far as the files around its folder tell."""
    model = model.expanduser().resolve()
    personalized = model.parent.name == client_models.FOLDER
    run = model.parents[1] if personalized else model.parent
    as_trained = {"probable": [0.0] * len(classes)}
    # One rare class takes few answers from the only other one.
    unknown = _POSSIBLE if len(classes) > 2 else ""
    if not personalized and model.name != "model":
        return {}, unknown
    if recorded := _recorded(run, classes):
        counts, settings = recorded
        if not settings.get("balance"):
            return as_trained, ""
        caution = _CERTAIN if needs_limit(counts) else ""
        if personalized or settings.get("epsilon"):  # these were balanced by other counts
            return {}, caution
        divisors = [count or 0.5 for count in counts]
        return shifts_for(divisors, balanced=True, strength=uneven(divisors)), caution
    with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
        plan = json.loads((run / "results.json").read_bytes())["plan"]
        if plan["model"]["classes"] == classes and not plan["settings"].get("balance"):
            return as_trained, ""
    return {}, unknown
