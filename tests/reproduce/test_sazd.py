"""The form of SAZD's public code, and the two claims of the abstract."""

from __future__ import annotations

import math

import pytest
import torch

from thinwire.api.reproduce import load_reproduction, sazd
from thinwire.api.reproduce._sazd_bed import decode_error, iteration
from thinwire.api.reproduce._sazd_public import trained_accuracy
from thinwire.coded import make_code


def test_the_public_form_keeps_plain_blocks_and_shifts_block_j_of_sum_i_by_i_times_j_rows():
    code = make_code("sazd-rows", rows=6, k=3, s=2, max_overhead=math.inf)
    held = code.encode(torch.tensor([1, 2, 10, 20, 100, 200]))
    assert [block.tolist() for block in held] == [
        [1, 2],
        [10, 20],
        [100, 200],
        [1, 12, 120, 200],
        [1, 2, 10, 20, 100, 200],
    ]


@pytest.mark.slow
def test_sazd_errs_less_and_deu_is_faster_but_float64_shows_no_gain_in_accuracy(monkeypatch):
    monkeypatch.setattr(sazd, "_STEPS", 10)
    result = load_reproduction("sazd").run()
    assert all(line.name.startswith("SAZD's speed-up") for line in result.failed)
    assert [line.ours for line in result.failed if "float64" in line.section] == [0, 0]


@pytest.mark.slow
def test_with_many_blocks_sazd_learns_as_without_a_code_and_the_polynomial_code_does_not():
    plain, shifted, polynomial = (
        trained_accuracy(code, 26, 24, torch.float32, 200)
        for code in (None, "sazd-rows", "polynomial")
    )
    assert shifted == pytest.approx(plain, abs=0.006)
    assert polynomial < plain - 0.1


def test_errors_without_plain_blocks_grow_with_the_width():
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
