from __future__ import annotations

import pytest

from thinwire.api.reproduce.saps import SAPSPaper


@pytest.mark.slow
def test_a_short_run_has_the_exact_lines_and_the_best_cells():
    sections = SAPSPaper(rounds=40).run().sections().values()
    trained, exact, contraction, connectivity, cities, *_ = sections
    assert [line.ours for line in exact[:2]] == [0, 0]
    judged = (*trained[1:], *exact[2:], *connectivity, *cities[12:15])
    assert [line.holds for line in judged] == [True] * 9
    for line in contraction:  # a fiftieth of the rounds has seven times the noise
        assert line.ratio == pytest.approx(1, abs=0.07)
