"""The published accelerator benchmark beside our list and other measurements."""

from __future__ import annotations

import pytest

from thinwire.api.reproduce.accelerators import AcceleratorsPaper
from thinwire.errors import InputError
from thinwire.planner.bench import Card
from thinwire.planner.bench.card import list_name
from thinwire.planner.bench.measure import Row
from thinwire.planner.bench.mode import Mode


def card(*, large: bool) -> str:
    row = Row(name="ResNet", kind="model", mode=Mode(), samples=64, times=[0.1] * 3, watts=320.0)
    return Card(device="mine", about={}, rows=(row,), list_=list_name(large=large)).to_json()


@pytest.mark.slow
def test_sizes_and_resnets_figures_hold_and_a_card_stands_beside_the_v100(tmp_path):
    (tmp_path / "a.json").write_text(card(large=True))
    result = AcceleratorsPaper(tmp_path).run()
    assert [line.holds for line in result.lines if line.judged] == [True] * 14
    mine = result.sections()["The published V100 beside mine (a.json)"]
    assert [(line.published, line.ours) for line in mine] == [(311.25, 640.0), (0.62, 0.5)]


def test_a_processors_small_networks_are_not_compared_with_the_published_ones(tmp_path):
    with pytest.raises(InputError, match="no result"):
        AcceleratorsPaper(tmp_path).run()
    (tmp_path / "a.json").write_text(card(large=False))
    with pytest.raises(InputError, match="on an accelerator"):
        AcceleratorsPaper(tmp_path).run()
