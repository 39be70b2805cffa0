"""The files between a launcher and its ranks, and the one thread that polls them."""

import os
import queue
import threading

import pytest

from thinwire.errors import InputError
from thinwire.run._unedited import _mailbox
from thinwire.run._unedited._mailbox import MAX_ERROR, Failure, Mailbox
from thinwire.testing.processes import run_processes


@pytest.fixture
def launcher(tmp_path, monkeypatch):
    monkeypatch.setattr(_mailbox, "_HEAD_START", 0.0)
    mailbox = Mailbox(str(tmp_path))
    for name, value in mailbox.variables(3).items():
        monkeypatch.setenv(name, value)
    return mailbox


@pytest.mark.parametrize(
    ("message", "heard", "is_printed"),
    [
        ('two\nlines of "é" and \udcff', 'two\nlines of "é" and ?', True),
        ("\x01" * 3 * MAX_ERROR, "\x01" * MAX_ERROR, False),
    ],
    ids=["whole", "cut off"],
)
def test_a_ranks_first_error_reaches_the_launcher_in_the_reserved_room(
    launcher, tmp_path, message, heard, is_printed
):
    launcher.error(3).reserve()
    [room] = [file.stat() for file in tmp_path.glob("*.room")]
    rank = Mailbox.of_rank()
    assert rank.tell_error(InputError(message)) == is_printed
    assert not rank.tell_error(InputError("a later one"))
    assert Failure(*launcher.error(3).read()) == Failure(heard, 2, False)
    [written] = [file.stat() for file in tmp_path.glob("error*")]
    assert written.st_ino == room.st_ino
    assert written.st_size <= room.st_size


def test_a_rank_of_another_launcher_hears_and_writes_nothing(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "stop").touch()
    mailbox = Mailbox.of_rank()
    mailbox.started.write()
    assert not mailbox.tell_error(InputError("wrong"))
    assert not mailbox.stop.exists()
    assert os.listdir() == ["stop"]


def watched(rank, size, folder):
    """In a process of its own, since the polling thread never ends."""
    mailbox = Mailbox(folder)
    events = queue.SimpleQueue()
    never = threading.Event()

    def look_and_block():
        events.put("blocks")
        return never.wait

    def look_for_stop():
        return (lambda: events.put("stopped")) if mailbox.stop.exists() else None

    mailbox.watch(look_and_block)
    mailbox.watch(look_for_stop)
    first = events.get(timeout=60)
    mailbox.stop.write("SIGINT")
    return [first, *(events.get(timeout=60) for _ in range(3))]


@pytest.mark.distributed
def test_a_job_that_blocks_is_not_repeated_and_holds_up_no_other(tmp_path):
    assert run_processes(watched, 1, str(tmp_path)) == [["blocks", *["stopped"] * 3]]
