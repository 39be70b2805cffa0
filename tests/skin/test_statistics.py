"""Heads, calibration, folds and scores against known answers."""

import random

import numpy as np
import pytest
import torch
from scipy.stats import binomtest
from sklearn.discriminant_analysis import LinearDiscriminantAnalysis
from sklearn.metrics import roc_auc_score

from thinwire.errors import InputError
from thinwire.skin import detector, heads, scores
from thinwire.skin.calibration import calibrate
from thinwire.skin.folds import assign_folds
from thinwire.skin.settings import members_of


def blobs(count, width):
    torch.manual_seed(0)
    labels = torch.multinomial(torch.tensor([0.8, 0.15, 0.05]), count, replacement=True)
    x = 50 + torch.randn(count, width) + 0.4 * torch.randn(3, width)[labels]
    return x, labels, torch.arange(count) % 5


def moments_of(data, *parts):
    total = heads.Moments()
    for rows in parts:
        total.add(*heads.fold_sums(*(column[rows] for column in data), 3))
    return total


def test_a_head_is_a_discriminant_with_equal_priors_that_has_not_seen_its_fold():
    x, labels, folds = data = blobs(1000, 8)
    x[folds == 0] += 9
    ours = heads.logits(x, moments_of(data, slice(None)).heads(0)[0])[folds > 0]
    peer = LinearDiscriminantAnalysis().fit(x[folds > 0], labels[folds > 0])
    theirs = torch.tensor(peer.decision_function(x[folds > 0]) - np.log(peer.priors_))
    assert (ours.softmax(1) - theirs.softmax(1)).abs().max() < 0.01


def test_sums_of_unlike_clinics_give_the_central_head_also_in_padded_blocks():
    x, labels, _ = data = blobs(200, 515)
    parts = labels.argsort().split([2, 150, 48])
    joint, central = (moments_of(data, *p).heads(None)[3] for p in (parts, [slice(None)]))
    assert torch.allclose(joint[:-1], central[:-1], atol=1e-4)
    assert heads.logits(x, joint).argmax(1).equal(labels)


def test_calibration_recovers_the_temperature():
    torch.manual_seed(0)
    true, counts = 2 * torch.randn(4000, 3), torch.tensor([8.0, 1.5, 0.5])
    labels = torch.multinomial((true + counts.log()).softmax(1), 1)[:, 0]
    scale, offsets, _ = calibrate(300 * true, labels, counts)
    assert 300 * scale == pytest.approx(1, abs=0.07)
    assert offsets.abs().max() < 0.1


def test_six_separable_images_give_no_certainty():
    labels = torch.arange(6) % 2
    scale, _, _ = calibrate(torch.eye(2)[labels], labels, torch.ones(2))
    assert 0.8 < torch.tensor(scale).sigmoid() < 0.95


@pytest.mark.parametrize("seed", range(5))
def test_folds_keep_groups_whole_and_spread_every_class(seed):
    groups = np.r_[np.random.default_rng(seed).integers(0, 200, 500), 200, 201, 202]
    labels = np.where(groups < 200, groups % 3, 3)
    folds = assign_folds(labels, groups, seed)
    assert len(set(zip(groups, folds, strict=True))) == len(set(groups))
    assert all(np.ptp(np.bincount(folds[labels == c], minlength=5)) <= 1 for c in range(4))


def test_resampled_auc_is_scikit_learns_with_ties_and_draws_whole_groups():
    rng = np.random.default_rng(0)
    positive, draws = rng.random(80) < 0.3, scores.resamples(np.arange(80) // 2)[:, :6]
    values = (positive + rng.normal(size=80)).round()
    expected = [roc_auc_score(positive, values, sample_weight=w) for w in draws.T]
    assert scores._auc(values, positive, draws) == pytest.approx(expected)
    assert (draws[::2] == draws[1::2]).all()


def test_repeated_images_of_a_patient_do_not_narrow_an_interval():
    expected = [0.7, *binomtest(7, 10).proportion_ci(method="wilson")]
    groups = np.arange(50) // 5
    assert scores._wilson(groups < 7, groups) == pytest.approx(expected, abs=1e-4)


def test_a_draw_that_misses_a_hard_class_does_not_score_higher():
    assert scores.mean_of(np.array([[1, 1], [0, np.nan], [np.nan] * 2])).tolist() == [0.5, 0.5]


def test_two_lesions_get_two_boxes_and_plain_skin_none():
    maps = torch.zeros(2, 1, 16, 16)
    maps[0, 0, 0:4, 2:6] = maps[0, 0, 8:12, 10:16] = maps[0, 0, 15, 0] = 1
    found = detector.detect([maps], torch.eye(5)[0])
    assert found == [[(0.625, 0.5, 1, 0.75), (0.125, 0, 0.375, 0.25)], []]


def test_the_detector_scores_the_inputs_that_it_was_fitted_on():
    torch.manual_seed(0)
    maps, weights = [torch.randn(2, 3, 16, 16), torch.randn(2, 4, 7, 7)], torch.randn(17)
    torch.testing.assert_close(detector._scores(maps, weights), detector._cells(maps) @ weights)


def test_any_backbone_text_is_refused_or_reads_back():
    rng, read = random.Random(0), 0
    for _ in range(500):
        text = "".join(rng.choices(["a/b", "@", "@64", "9", ":", ":crop", ":whole", "²"], k=3))
        try:
            members = members_of(None, [text])
        except InputError:
            continue
        assert members_of(None, [str(member) for member in members]) == members
        read += 1
    assert 50 < read < 450
