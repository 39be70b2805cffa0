"""`thinwire fed score`: a saved model of any task on new labelled images."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from thinwire.federated._saved_rules import answering_of
from thinwire.report.record import Scores
from thinwire.vision._answers import shifted
from thinwire.vision._scoring import groups_by, images_to_score, score_classifier, score_groups
from thinwire.vision.assessment import assess, parts_of
from thinwire.vision.images import ImageSet, Record
from thinwire.vision.metrics import Tally
from thinwire.vision.task import VisionTask

_BATCH = 64


def score(
    task: VisionTask,
    images: ImageSet,
    by: Sequence[str],
    only: str | None,
    answer: str | None,
    progress: Callable[[int, int], object],
) -> dict[str, Any]:
    """The content of scores.json. Each image passes through the model once."""
    kind = task.settings.task
    answering = answering_of(task, answer)
    test = images_to_score(images, kind, task.settings.classes, task.levels, only)
    groups = groups_by(test, by)
    if kind == "classification":
        batches = []
        for start in range(0, len(test), _BATCH):
            batches.append(task.probabilities(test.records[start : start + _BATCH]).numpy())
            progress(min(start + _BATCH, len(test)), len(test))
        by_rule = shifted(np.concatenate(batches), answering.shifts)
        scores = score_classifier(test, groups, by_rule, answering.rule)
        if answering.caution:
            scores["notes"].append(answering.caution)
        return scores
    classes = test.classes_of(kind)
    tallies: dict[str, Tally] = {}
    for record in test:
        tallies[record.path] = task.evaluate([record], classes)
        progress(len(tallies), len(test))

    def total(records: Sequence[Record]) -> Tally:
        return Tally.merge(*(tallies[record.path] for record in records))

    def assess_rows(rows: list[int]) -> Scores:
        group = test.subset(rows)
        parts = [total(part) for part in parts_of(group)]
        return assess(total(group.records), classes, test=group, parts=parts)

    return {"task": kind} | score_groups(test, groups, assess_rows)
