"""What is reproduced of methods with few rounds."""

from __future__ import annotations

import pytest

from thinwire.api.reproduce.diloco import DiLoCoPaper
from thinwire.api.reproduce.wan_grid import WanGrid

pytestmark = pytest.mark.slow


def test_bytes_and_overlap_are_as_published():
    losses, *others = DiLoCoPaper(steps=30).run().sections().values()
    assert [line.holds for lines in others for line in lines] == [True] * 5
    assert losses[1].at_most == pytest.approx(losses[0].ours / 2, abs=0.005)


def test_a_grid_that_others_measured_is_predicted_and_ddps_gap_is_shown():
    result = WanGrid().run()
    assert [line.holds for line in result.lines if line.judged] == [True] * 16
    assert min(line.ratio for line in result.sections()["A step of DDP"]) < 0.75
