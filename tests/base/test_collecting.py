"""Loading without collections leaves the collector as the script has set it."""

import gc
import weakref

import pytest

from thinwire._base.collecting import long_lived


class Cycle:
    def __init__(self):
        self.itself = self


def test_garbage_of_the_block_is_freed_later():
    with long_lived():
        garbage = weakref.ref(Cycle())
        for _ in range(10_000):
            Cycle()
        assert garbage()
    gc.collect()
    assert garbage() is None


def test_the_collector_runs_again_after_an_error():
    with pytest.raises(ImportError), long_lived():
        raise ImportError
    assert gc.isenabled()


def test_a_disabled_collector_stays_disabled():
    with long_lived():
        with long_lived():
            pass
        assert not gc.isenabled()


def test_frozen_objects_stay_frozen(monkeypatch):
    monkeypatch.setattr(gc, "get_freeze_count", lambda: 1)
    monkeypatch.setattr(gc, "unfreeze", pytest.fail)
    with long_lived():
        pass
