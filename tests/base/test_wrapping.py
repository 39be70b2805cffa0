"""A terminal's lines break between words, and never inside a command that a user may paste."""

import pytest

from thinwire._base import observing


@pytest.mark.parametrize(
    "command", ["thinwire join tw1abcdefgh --stay", "pip install timm peft", "`torch.load(a, b)`"]
)
@pytest.mark.parametrize("width", [20, 31, 40])
def test_a_command_stays_in_one_row(monkeypatch, command, width):
    monkeypatch.setattr(observing, "columns_of", lambda _: width)
    text = f"To go on, type this on the other PC: {command}. It then takes a few seconds to start"
    rows = observing.wrapped(text).split("\n")
    assert " ".join(rows) == text
    assert [row for row in rows if command in row]
    assert all(len(row) <= width for row in rows if command not in row)
