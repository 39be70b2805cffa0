"""The limit that the ranks' drift sets on the steps of a round."""

from __future__ import annotations

import pytest
import torch

from thinwire.loop.auto._following import Following, Report, following_from


def review(following, apart, *, seed, ranks=2, every=32):
    """Reports of ranks whose changes are about so far from their mean. Equal seeds repeat them."""
    noise = torch.randn(ranks, 256, generator=torch.Generator().manual_seed(seed))
    changes = 1 + (noise - noise.mean(0)) * apart / (1 - 1 / ranks) ** 0.5
    reports = [Report(True, 1.0, 0.0, [], 350, [1.0, *row]) for row in changes.tolist()]
    return following.follow_drift(reports, every, 350)


@pytest.mark.parametrize("ranks", [2, 3, 8])
def test_a_small_drift_harms_only_if_it_keeps_its_direction(ranks):
    like, unlike = Following(), Following()
    assert not any(review(like, 0.08, seed=seed, ranks=ranks) for seed in range(6))
    assert any(review(unlike, 0.08, seed=0, ranks=ranks) for _ in range(3))
    assert (like.longest, like.unlike, unlike.unlike) == (0, False, True)
    assert 4 <= unlike.longest <= 8


@pytest.mark.parametrize("unlike", [False, True])
def test_the_limit_rises_when_the_drift_falls_unless_the_data_differ(unlike):
    following = Following()
    for seed in range(3):
        review(following, 0.3, seed=0 if unlike else seed)
    short = following.longest
    assert 4 <= short <= 8
    told = [review(following, 0.005, seed=seed, every=short) for seed in range(3, 7)]
    assert any("less" in text for text in told) != unlike
    assert (following.longest >= 2 * short) != unlike


def test_a_state_without_a_drift_opens():
    state = Following(review=32).state_dict()
    for name in ("direction", "drifts", "longest", "unlike"):
        del state[name]
    assert following_from(state) == Following(review=32)
