"""A script's variables go when its function returns, and never in a forked worker."""

import gc
import os
import weakref

import pytest

from thinwire.hosts._files.interfaces import running_interface
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited.restarts._created import note_creations
from thinwire.wire._deadlock import ScriptWatch


class Batch:
    pass


@pytest.fixture(autouse=True)
def no_collections():
    gc.disable()
    yield
    gc.enable()


def outlives(action):
    """Whether a function's variable is still there after the function has called this."""

    def train_one_epoch():
        batch = Batch()
        action()
        return weakref.ref(batch)

    return train_one_epoch()() is not None


def test_a_heartbeat_in_the_scripts_thread_keeps_no_frame():
    watch = ScriptWatch()
    assert not outlives(lambda: watch.position(0.0, 0, True))


def test_noting_a_new_file_keeps_no_frame(tmp_path):
    mailbox = Mailbox(str(tmp_path))
    stop = note_creations(mailbox)
    try:
        assert not outlives(lambda: (tmp_path / "log.txt").write_text("loss"))
    finally:
        stop()
    assert "log.txt" in mailbox.created(mailbox.rank).read_text()


def test_looking_for_a_gui_keeps_no_frame():
    assert not outlives(running_interface)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_worker_collects_its_own_garbage_and_not_its_parents():
    def garbage():
        batch = Batch()
        batch.itself = batch
        return weakref.ref(batch)

    parents = garbage()
    if not (child := os.fork()):
        own = garbage()
        gc.collect()
        os._exit(int(parents() is None or own() is not None))
    assert os.waitpid(child, 0)[1] == 0
