"""Scores equal scikit-learn's and COCO's, however the images are spread over clients."""

import numpy as np
import pytest

from thinwire.errors import InputError
from thinwire.vision.metrics import Tally, tally_boxes, tally_labels

NONE = np.zeros((0, 6))


def merged(tallies):
    return Tally.merge(*(Tally.from_arrays(tally.arrays()) for tally in tallies))


@pytest.mark.slow
def test_merged_masks_and_labels_score_as_in_scikit_learn():
    from sklearn import metrics

    rng = np.random.default_rng(0)
    truth = rng.choice([-1, 0, 0, 0, 1, 3], (9, 6, 6))
    guess = np.where(rng.random(truth.shape) < 0.6, truth.clip(0), rng.choice([0, 1, 3], (9, 6, 6)))
    pooled = truth[truth >= 0], guess[truth >= 0]
    masks, labels = (
        merged(tally_labels(task, truth[s], guess[s], 4) for s in np.s_[:2, 2:]).scores("abcd")
        for task in ("segmentation", "classification")
    )
    assert masks.value == pytest.approx(metrics.jaccard_score(*pooled, average="macro"), abs=1e-9)
    assert masks.overall["Dice"] == pytest.approx(metrics.f1_score(*pooled, average="macro"))
    assert (masks.by_class["c"], masks.images) == (None, 9)
    assert list(labels.overall.values()) == pytest.approx(
        [metrics.accuracy_score(*pooled), metrics.balanced_accuracy_score(*pooled)]
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_merged_boxes_with_crowds_and_ties_score_as_in_coco(seed):
    from faster_coco_eval import COCO, COCOeval_faster

    def entry(image, row, **more):
        box = [*row[:2].tolist(), *(row[2:4] - row[:2]).tolist()]
        return dict(image_id=image, category_id=int(row[4]), bbox=box, area=box[2] * box[3], **more)

    rng = np.random.default_rng(seed)
    tallies, annotations, results = [], [], []
    for image in range(20):
        corner = rng.integers(0, 20, (8, 2))
        far = corner + rng.integers(10, 40, (8, 2))
        boxes = np.c_[corner, far, rng.integers(0, 3, 8), rng.random(8) < 0.2].astype(float)
        truth = boxes[: rng.integers(9)]
        found = boxes[rng.integers(0, 8, rng.integers(15) if image else 400)]
        found[:, :4] += rng.integers(-3, 4, (len(found), 4))
        found[:, 5] = rng.random(len(found)).round(2)
        tallies.append(tally_boxes(truth, found, 4))
        annotations += [entry(image, row, iscrowd=int(row[5])) for row in truth]
        results += [entry(image, row, score=float(row[5])) for row in found]
    coco = COCO(
        {
            "images": [{"id": i} for i in range(20)],
            "categories": [{"id": i, "name": str(i)} for i in range(4)],
            "annotations": [one | {"id": i + 1} for i, one in enumerate(annotations)],
        }
    )
    theirs = COCOeval_faster(coco, coco.loadRes(results), "bbox")
    theirs.run()
    ours = merged(tallies).scores("abcd")
    assert list(ours.overall.values()) == pytest.approx(list(theirs.stats[:3]), abs=1e-9)
    assert ours.value > 0
    assert ours.by_class["d"] is None


def test_no_detections_score_zero_and_no_truth_has_no_score():
    box = np.array([[0, 0, 1, 1, 0, 0.0]])
    assert tally_boxes(box, NONE, 1).scores("a").value == 0
    assert tally_boxes(box, box, 1).scores("a").value == 1
    assert tally_boxes(NONE, box, 1).scores("a").value is None


@pytest.mark.parametrize("name", ["header", "counts", "detections"])
@pytest.mark.parametrize("spoil", [lambda x: x * np.nan, lambda x: x - 9, lambda x: x[None], str])
def test_malformed_tallies_are_refused(name, spoil):
    arrays = tally_boxes(NONE, np.ones((1, 6)), 2).arrays()
    with pytest.raises(InputError, match="malformed"):
        Tally.from_arrays(arrays | {name: spoil(arrays[name])})


def test_tallies_of_other_classes_are_not_merged():
    with pytest.raises(InputError, match="different"):
        tally_boxes(NONE, NONE, 1) + tally_boxes(NONE, NONE, 2)
