"""Training within a privacy budget: one linear head on the features of all members.

The detector, the choice of shrinkage, the calibration and the novelty check would each need more
noise than clinics' images can bear, so they are left out.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from thinwire._base.progress import Progress, silent
from thinwire.errors import InputError
from thinwire.federated.privacy.gate import Compute
from thinwire.federated.privacy.head import Examples, PrivateHead
from thinwire.federated.privacy.patients import split_by_patient
from thinwire.skin import heads
from thinwire.skin.clinic import Clinic, census
from thinwire.skin.encoders import Encoders
from thinwire.skin.fitting import Blend, Fit
from thinwire.skin.folds import TEST, Case
from thinwire.skin.intervals import for_small_counts
from thinwire.skin.scores import brief, evaluate
from thinwire.vision.images import ImageSet

LEFT_OUT = (
    "Left out to keep the budget: the lesion detector and its crops, cross-validation, "
    "calibration, and the warning for unfamiliar pictures."
)
NOT_COVERED = (
    "The budget covers the model. The scores and counts in results.json and report.html come "
    "straight from the images: keep both files private."
)


def private_cases(images: ImageSet, seed: int = 0) -> list[Case]:
    """The images by `split_by_patient`. All training images are in the first fold."""
    images = images.for_task("classification")
    if images.split("test"):  # as without a budget, the val split is then trained on
        records = (replace(r, split="train") if r.split == "val" else r for r in images)
        images = replace(images, records=tuple(records))
    train, test = split_by_patient(images, seed)
    groups: dict[Any, int] = {}
    return [
        Case(record, groups.setdefault(record.group or (record.path,), len(groups)), fold, 0)
        for fold, records in ((0, train), (TEST, test))
        for record in records
    ]


def examples_of(clinic: Clinic) -> Examples:
    """A clinic's training images."""
    rows = clinic.folds != TEST
    patients = [case.record.group for case in clinic.cases if case.fold != TEST]
    features_ND = torch.cat(clinic.encoded[1], 1)[rows]
    return Examples(features_ND, clinic.labels[rows], patients, len(clinic.classes))


def summand(examples: Examples) -> Compute:
    """A simulated clinic's exact answer to a request."""
    return lambda request: {"sum": examples.answer(**request["arguments"])}


def fit_head(
    total: Callable[[Mapping[str, Any]], Tensor | None],
    noise: float,
    releases: int,
    encoders: Encoders,
    classes: Sequence[str],
    progress: Progress = silent,
) -> Fit:
    """Train on `releases` sums. `total` answers a question, with noise of this deviation.

    If it answers None, the head stays as it is then.
    """
    if len(classes) < 2:
        raise InputError(f"training needs two classes; found {', '.join(classes)}")
    widths = [2 * sum(backbone.channels) for backbone in encoders.backbones]
    head = PrivateHead(sum(widths), len(classes))
    for done in range(1, releases + 1):
        if (answer := total(head.question())) is None:
            break
        head.learn(answer, noise)
        if noise:
            progress("Noised sums", done, releases)
    weights_DC, bias_C = head.linear()
    parts = [torch.cat([own, bias_C[None] / len(widths)]) for own in weights_DC.split(widths)]
    # The head has learnt how common the classes are, and a blend adds that again.
    blend, nothing = Blend(torch.ones(len(parts)), -head.counts.log().float()), torch.zeros(0)
    return Fit(parts, {"ensemble": blend}, head.counts, nothing, 0.0, nothing, nothing)


def logits_on_test(clinic: Clinic, final: Sequence[heads.Head]) -> tuple[Tensor, Tensor]:
    """The members' logits for a clinic's test images, and their classes."""
    rows = clinic.folds == TEST
    pairs = zip(clinic.encoded[1], final, strict=True)
    return torch.stack([heads.logits(x[rows], head) for x, head in pairs]), clinic.labels[rows]


def scores_of(site: Clinic, fits: Mapping[str, Fit]) -> dict[str, Any]:
    """In a simulation: all fits' scores on the test images, and the first one's in full."""
    tested = {name: logits_on_test(site, fit.heads) for name, fit in fits.items()}
    fit, (logits, labels) = next(iter(fits.values())), next(iter(tested.values()))
    reply = {
        "labels": labels,
        "logits": logits,
        "groups": torch.tensor([case.group for case in site.cases if case.fold == TEST]),
        "distances": torch.zeros(len(labels)),
        "overlaps": {"val": [], "test": []},
        "no_box": 0,
    }
    figures = evaluate(replace(fit, logits=logits, labels=labels), [reply])
    figures |= for_small_counts(figures)
    kept = "auc", "balanced_accuracy", "accuracy", "answers", "by_class", "confusion"
    return {key: figures[key] for key in kept} | {
        "census": census(site.cases),
        "models": {name: {"test": brief(fit, *tested[name])} for name, fit in fits.items()},
    }
