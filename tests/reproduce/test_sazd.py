"""The published code's cliff, and what has none."""

from __future__ import annotations

import pytest

from thinwire.reproduce import load_reproduction
from thinwire.reproduce._sazd_bed import decode_error, iteration


@pytest.mark.slow
def test_the_published_form_is_no_better_than_a_polynomial_code_and_fails_at_width_1024():
    result = load_reproduction("sazd").run()
    names = [line.name for line in result.failed]
    assert names == ["SAZD over the polynomial code", "published form", "published form"]
    assert result.failed[-1].ours < 0.7  # chance has a say in how badly it fails
    ours = {line.name: line.ours for line in result.lines}
    assert ours["polynomial code with nodes 1, 2, 3, ..."] == 0.0
    assert ours["SAZD, published form"] > 0.85


def test_errors_of_the_published_form_grow_with_the_width():
    small, large = (decode_error("dense", width, 4, 2) for width in (128, 512))
    assert large > 20 * small
    assert decode_error("circular", 512, 4, 2) < 1e-5


def test_a_step_is_twice_as_fast_where_workers_update():
    here, there = (iteration(update, 2) for update in ("workers", "master"))
    assert there[0] > 2 * here[0]
    assert here[1] == pytest.approx(4 * 32 * (6 * 1024 + 2 * 6 * 128), rel=0.02)


@pytest.mark.slow
def test_with_late_answers_a_step_takes_less_than_two_thirds_of_waiting_for_all():
    waiting, coded = (iteration("workers", s, 0.1)[0] for s in (0, 2))
    assert coded < 0.65 * waiting
