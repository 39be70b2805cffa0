"""A host shows each of thinwire's warnings once."""

import contextlib
import warnings

import pytest

from thinwire.run._unedited._warnings import show_warnings_once


class SameOrder(UserWarning):
    pass


def warn_from(module, text, category=UserWarning):
    names = {"__name__": module, "warnings": warnings, "text": text, "category": category}
    exec("warnings.warn(text, category)", names)


@pytest.fixture
def rank(tmp_path):
    @contextlib.contextmanager
    def rank():
        """Yields the warnings that are left to Python."""
        with warnings.catch_warnings():
            warnings.simplefilter("always")
            left = []
            warnings.showwarning = lambda message, *_: left.append(str(message))
            show_warnings_once(str(tmp_path))
            yield left

    return rank


def test_other_ranks_and_epochs_do_not_repeat_a_warning(rank, capsys):
    for number in range(2):
        with rank() as left:
            for epoch in range(3):
                warn_from("thinwire.loop", f"rank {number} repeats epoch {epoch}", SameOrder)
            warn_from("thinwire.loop", f"thinwire: file-{number} is large")
        assert left == []
    assert capsys.readouterr().err.splitlines() == [
        "thinwire: SameOrder: rank 0 repeats epoch 0",
        "thinwire: Warning: file-0 is large",
        "thinwire: Warning: file-1 is large",
    ]


def test_the_scripts_warnings_and_filters_stay_as_they_are(rank, capsys):
    with rank() as left:
        warn_from("__main__", "mine")
        warn_from("__main__", "mine")
        warnings.simplefilter("ignore", SameOrder)
        warn_from("thinwire.loop", "unwanted", SameOrder)
    assert (left, capsys.readouterr().err) == (["mine", "mine"], "")
