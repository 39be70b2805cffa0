"""The rules by which a saved classifier can answer, and a warning if its own rule is unsound.

A model of 0.5.0 or earlier stores neither, so the files of its run are asked.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from thinwire.errors import InputError
from thinwire.federated import client_models
from thinwire.report.reader import read_record
from thinwire.vision._answers import Shifts, check_answer, needs_limit, shifts_for
from thinwire.vision.task import VisionTask

_FAULT = "favours rare classes so much that it often misnames common ones"
_CERTAIN = f"This model is from a run of version 0.5.0, and {_FAULT}."
_POSSIBLE = (
    "This model is from an earlier version, and its folder doesn't say how common its classes "
    f"were. If version 0.5.0 has balanced it, and several had only a few images, it {_FAULT}. "
    "`fed score` shows that by class."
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
    if rule == "probable" or not caution:
        return Answering(rule, shifts)
    other = ", or give --answer probable" if "probable" in shifts else ""
    return Answering(rule, shifts, f"{caution} To mend it, train again in a new folder{other}.")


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
    with suppress(InputError, OSError, LookupError):
        record = read_record(run)
        settings = record.header.settings
        if (clients := record.runs[0].clients) and clients.classes == classes:
            counts = [sum(column) for column in zip(*clients.counts, strict=True)]
            if not settings.get("balance"):
                return as_trained, ""
            caution = _CERTAIN if needs_limit(counts) else ""
            if personalized or settings.get("epsilon"):  # these were balanced by other counts
                return {}, caution
            return shifts_for([count or 0.5 for count in counts], balanced=True), caution
    with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
        plan = json.loads((run / "results.json").read_bytes())["plan"]
        if plan["model"]["classes"] == classes and not plan["settings"].get("balance"):
            return as_trained, ""
    return {}, unknown
