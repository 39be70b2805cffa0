"""The figures of `scores`, from counts that clinics can add, so that no image's score leaves.

An AUC comes from histograms of the positive and the negative images. Intervals come from a second
sum: each patient's influence on a figure, squared (DeLong et al. 1988, clustered by patient).

Shapes: N images, C classes, B blends, K bins, M members.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from thinwire._base.intervals import share_with_ends
from thinwire.skin.fitting import Blend, Fit, divisors
from thinwire.vision._answers import (
    ANSWERS,
    count_hits,
    figures_of_hits,
)

_BINS = 1024
_FINEST, _REACH = 0.01, 9.3  # bins are 2 % wide in the log odds, from ±0.01 to ±55
_TOP_BINS = 200
_DISTANCE_BINS, _LOG_NEAREST, _LOG_FARTHEST = 8192, -4.0, 12.0
_Z = 1.96


def _binned(blend: Blend, logits_MNC: Tensor, counts_C: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """The probabilities, their bins by the log odds against the class's share, and the answers."""
    p_NC = blend.probabilities(logits_MNC, counts_C)
    odds = p_NC.logit(1e-300) - (counts_C / counts_C.sum()).logit(1e-12)
    bins = ((odds / _FINEST).asinh() / _REACH + 1) * _BINS / 2
    return p_NC, bins.clamp(0, _BINS - 1).long(), (p_NC / divisors(counts_C)).argmax(1)


def _counted(cells: Tensor, *shape: int, weights: Tensor | None = None) -> Tensor:
    return cells.flatten().bincount(weights, minlength=int(np.prod(shape))).view(shape)


def class_histograms(
    blends: Sequence[Blend], logits_MNC: Tensor, labels: Tensor, counts_C: Tensor
) -> dict[str, Tensor]:
    """Each blend's "histograms" of negatives and positives (B × C × 2 × K), and "hits" (B × C)."""
    size, histograms, hits = len(counts_C), [], []
    rows = 2 * torch.arange(size) + F.one_hot(labels, size)
    for blend in blends:
        _, bins, calls = _binned(blend, logits_MNC, counts_C)
        histograms.append(_counted(rows * _BINS + bins, size, 2, _BINS))
        hits.append(_counted(labels[calls == labels], size))
    return {"histograms": torch.stack(histograms), "hits": torch.stack(hits)}


def distance_histogram(distances: Tensor) -> Tensor:
    """Of the distances from the training images, in bins that are 0.2 % wide."""
    places = (distances.double().log() - _LOG_NEAREST) / (_LOG_FARTHEST - _LOG_NEAREST)
    return _counted((places * _DISTANCE_BINS).clamp(0, _DISTANCE_BINS - 1).long(), _DISTANCE_BINS)


def distance_quantile(histogram: Tensor, share: float) -> float:
    """The upper edge of the bin that holds this quantile."""
    rank = np.ceil(share * (float(histogram.sum()) - 1))
    place = (int((histogram.cumsum(0) <= rank).sum()) + 1) / _DISTANCE_BINS
    return float(np.exp(_LOG_NEAREST + place * (_LOG_FARTHEST - _LOG_NEAREST)))


def further_counts(
    blend: Blend, reply: Mapping[str, Any], counts_C: Tensor, limit: float
) -> dict[str, Tensor]:
    """The ensemble's further counts, from the result of `Clinic.test`."""
    labels, groups, size = reply["labels"], reply["groups"], len(counts_C)
    p_NC, _, calls = _binned(blend, reply["logits"], counts_C)
    top, best = p_NC.max(1)
    bins = (top * _TOP_BINS).long().clamp(max=_TOP_BINS - 1)
    sums = torch.ones_like(top), (best == labels).double(), top
    overlaps = [x for own in reply["overlaps"].values() for x in (sum(own), len(own))]
    by_rule = (p_NC / divisors(counts_C)).numpy(), p_NC.numpy()
    return {
        "answers": torch.from_numpy(count_hits(by_rule, labels.numpy())),
        "patients": torch.tensor([len(groups.unique())]),
        "confusion": _counted(labels * size + calls, size, size),
        "groups": torch.tensor(
            [
                [len(groups[side].unique()) for side in (labels != c, labels == c)]
                for c in range(size)
            ]
        ),
        "calibration": torch.stack([_counted(bins, _TOP_BINS, weights=x).double() for x in sums]),
        "boxes": torch.tensor([*overlaps, reply["no_box"]], dtype=torch.float64),
        "unfamiliar": (reply["distances"] > limit).sum()[None],
    }


def _placements(histograms: Tensor) -> tuple[Tensor, Tensor]:
    """The AUCs, and the AUC that a single negative or positive image in each bin would have."""
    shares = histograms / histograms.sum(-1, keepdim=True)
    below = shares.cumsum(-1) - shares / 2
    placed = torch.stack([1 - below[..., 1, :], below[..., 0, :]], -2)
    return (shares[..., 1, :] * placed[..., 1, :]).sum(-1), placed


def squared_influences(
    blends: Sequence[Blend],
    reply: Mapping[str, Any],
    counts_C: Tensor,
    histograms: Tensor,
    hits_BC: Tensor,
) -> Tensor:
    """A clinic's part of the variances of the figures that `_contrasts` lists.

    `histograms` and `hits_BC` are those of all clinics, for these three blends.
    """
    labels, (auc_BC, placed) = reply["labels"], _placements(histograms.double())
    classes, hot_NC = torch.arange(len(counts_C)), F.one_hot(labels, len(counts_C))
    sizes_C2, areas, rates = histograms[0].double().sum(-1), [], []
    for b, blend in enumerate(blends):
        _, bins, calls = _binned(blend, reply["logits"], counts_C)
        areas.append((placed[b, classes, hot_NC, bins] - auc_BC[b]) / sizes_C2[classes, hot_NC])
        right = (calls == labels)[:, None].double()
        rates.append(hot_NC * (right - hits_BC[b] / sizes_C2[:, 1]) / sizes_C2[:, 1])
    each = _contrasts(torch.stack(areas), torch.stack(rates)).nan_to_num(0)
    by_patient = each.new_zeros(len(labels), each.shape[1]).index_add_(0, reply["groups"], each)
    return by_patient.square().sum(0)


def _contrasts(auc: Tensor, rate: Tensor) -> Tensor:
    """Figures from the AUCs and sensitivities of the ensemble, its best member and its whole views.

    They are the mean AUC, the balanced accuracy, the ensemble's gain, and then by class the AUC and
    what the crops add to it and to the sensitivity. All are linear, so influences combine alike.
    """
    means = [x.nanmean(-1, keepdim=True) for x in (auc[0], rate[0], auc[0] - auc[1])]
    return torch.cat([*means, auc[0], auc[0] - auc[2], rate[0] - rate[2]], -1)


def _number(value: Tensor) -> float | None:
    return None if value.isnan() else float(value)


def _briefs(total: Mapping[str, Tensor]) -> list[dict[str, Any]]:
    areas, rates = _placements(total["histograms"])[0], _rates(total)
    return [
        {
            "auc": _number(auc.nanmean()),
            "auc_by_class": [_number(value) for value in auc],
            "balanced_accuracy": _number(rate.nanmean()),
        }
        for auc, rate in zip(areas, rates, strict=True)
    ]


def _rates(total: Mapping[str, Tensor]) -> Tensor:
    return total["hits"] / total["histograms"][:, :, 1].sum(-1)


def _roc(histograms_2K: Tensor) -> list[list[float]]:
    used = histograms_2K[:, histograms_2K.sum(0) > 0].flip(1)
    return F.pad(used.cumsum(1) / used.sum(1, keepdim=True), (1, 0)).round(decimals=3).tolist()


def _calibration(sums_3K: Tensor) -> dict[str, Any]:
    """In up to ten bins of about equal size."""
    size = float(sums_3K[0].sum())
    parts = int(np.clip(size // 20, 1, 10))
    middle = sums_3K[0].cumsum(0) - sums_3K[0] / 2
    bins = (middle / size * parts).long().clamp(max=parts - 1)
    rows = [
        row for row in sums_3K.new_zeros(3, parts).index_add_(1, bins, sums_3K).T.tolist() if row[0]
    ]
    return {
        "stated": [stated / count for count, _, stated in rows],
        "observed": [share_with_ends(right, count, count) for count, right, _ in rows],
        "error": sum(abs(stated - right) for _, right, stated in rows) / size,
    }


def evaluate(
    fit: Fit,
    validation: Mapping[str, Tensor],
    test: Mapping[str, Tensor],
    variances_of: Callable[[list[int]], Tensor],
) -> dict[str, Any]:
    """The figures of `scores.evaluate`.

    Args:
        fit: its blends are those of the histograms.
        validation: the total of `class_histograms` in the folds.
        test: the same on the test images, and the total of `further_counts`.
        variances_of: gives the total of `squared_influences` for the blends with these numbers.
    """
    names, size = list(fit.blends), len(fit.counts)
    pairs = zip(names, _briefs(validation), _briefs(test), strict=True)
    models = {name: {"validation": held, "test": tested} for name, held, tested in pairs}
    chosen = max(names[: len(fit.heads)], key=lambda name: models[name]["validation"]["auc"])
    cropped = "crop" in names
    three = [names.index(n) for n in ("ensemble", chosen, "whole" if cropped else "ensemble")]
    values = _contrasts(_placements(test["histograms"][three])[0], _rates(test)[three])
    errors = _Z * variances_of(three).clamp(min=0).sqrt()

    def interval(i: int, least: float = 0.0) -> list[float] | None:
        value, error = float(values[i]), float(errors[i])
        return (
            None if np.isnan(value) else [value, max(least, value - error), min(1, value + error)]
        )

    confusion, by_class = test["confusion"], []
    images = float(confusion.sum())
    for c, (other_groups, groups) in enumerate(test["groups"].tolist()):
        own, called, right = (
            float(x.sum()) for x in (confusion[c], confusion[:, c], confusion[c, c])
        )
        row = {
            "groups": round(groups),
            "sensitivity": share_with_ends(right, own, groups),
            "specificity": share_with_ends(
                images - own - called + right, images - own, other_groups
            ),
            "auc": (auc := interval(3 + c)),
            "roc": auc and _roc(test["histograms"][three[0], c]),
        }
        if cropped and groups >= 5:  # fewer give intervals that are far too narrow
            row["auc_gain"] = interval(3 + size + c, -1)
            row["sensitivity_gain"] = interval(3 + 2 * size + c, -1)
        by_class.append(row)
    *overlaps, no_box = test["boxes"].tolist()
    boxes = zip(("val", "test"), overlaps[::2], overlaps[1::2], strict=True)
    tested = confusion.sum(1).numpy(), test["groups"][:, 1].numpy(), float(test["patients"])
    hits = zip(ANSWERS, test["answers"].numpy(), strict=True)
    return {
        "answers": {rule: figures_of_hits(own, *tested) for rule, own in hits},
        "auc": interval(0),
        "balanced_accuracy": interval(1),
        "accuracy": float(confusion.trace()) / images,
        "models": models,
        "chosen_member": chosen,
        "ensemble_gain": interval(2, -1),
        "by_class": by_class,
        "confusion": confusion.long().tolist(),
        "calibration": _calibration(test["calibration"]),
        "unfamiliar": float(test["unfamiliar"]) / images,
        "box_iou": {split: [total / n, round(n)] for split, total, n in boxes if n},
        "no_box": round(no_box),
    }
