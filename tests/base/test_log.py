"""The log is bounded, keeps secrets out, and neither needs nor disturbs anything."""

import logging
import re
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from survived_errors import logs_in, pytest_runtest_call

from thinwire._base import log
from thinwire._base.log import file, quoting
from thinwire._base.system import files
from thinwire.errors import InputError

pytestmark = pytest.mark.survives("planted")


@pytest.fixture
def terminal():
    lines = []
    log.start("share", "0.0", lines.append)
    return lines


def written():
    return Path(log.path()).read_text("utf-8")


def survive(message="75"):
    with log.surviving("the planted step"):
        raise ValueError(message)


def test_an_error_has_its_place_and_the_file_is_named_once_for_all_processes(terminal):
    with log.tolerating("a trial"):
        raise KeyError
    assert not terminal
    for _ in range(20):
        survive()
    place = f'test_log.py", line {survive.__code__.co_firstlineno + 2}, in survive'
    assert (written().count(place), "has failed 10 times" in written()) == (2, True)
    log.attach(log.path(), "child", terminal.append)
    survive()
    assert terminal == [f"thinwire: an error's details are in {log.path()}"]


def test_a_hidden_cause_is_written_too(terminal):
    with log.surviving("the planted step"):
        try:
            {}["first"]
        except KeyError:
            raise ValueError("second") from None
    assert re.search("KeyError: 'first'.*ValueError: second", written(), re.S)


@pytest.mark.parametrize(
    "secret",
    [
        "tw1" + "quiz" * 20,
        "hf_" + "quiz" * 9,
        "https://me:quiz-word@example.org/data",
        "Bearer quiz0f3a9c1e77b24d050f3a9c1e",
        "quiz of the variable",
        "typed quiz",
        repr("typed\\quiz"),
        repr(torch.full((3, 30), 71717.0, requires_grad=True) * 1),
        repr(torch.tensor(71717)),
        repr(torch.full((900,), 71717))[:300],
        str(np.full((2, 3), 0.71717)),
        str([71717] * 20),
    ],
    ids=lambda text: text[:12],
)
def test_a_message_loses_its_secrets_and_tensors(terminal, monkeypatch, secret):
    monkeypatch.setenv("DB_PASSWORD", "quiz of the variable")
    monkeypatch.setattr(quoting, "_secrets", set())
    for answer in ("typed quiz", "typed\\quiz", "3", ""):
        log.hide(answer)
    kept = "Wav2Vec2ForSequenceClassification wants [16, 3, 224, 224], not"
    survive(f"{kept} {secret}")
    log.said(secret)
    assert kept in written()
    assert not re.search("quiz|71717", written())


def test_a_joiners_text_stays_one_record(terminal):
    log.follow()
    forged = "a\x1b[2J\r2027-01-01 00:00:00.000 ERROR b\ud800"
    log.received("bob", file.Record(logging.INFO, forged + "x" * 10**6))
    [record] = log.follow()
    assert record.text.startswith("[share] from bob: a?[2J\n2027-01-01 00:00:00.000 ERROR b?x")
    assert len(record.text) < 20_000


def test_a_full_log_keeps_its_versions_its_errors_and_its_end(terminal, monkeypatch):
    monkeypatch.setattr(file, "MAX_SIZE", 20_000)
    for step in range(2000):
        log.note(f"step {step}.")
        if step == 700:
            survive()
        assert Path(log.path()).stat().st_size <= 20_000
    assert all(x in written() for x in ("thinwire 0.0, Python 3", "ValueError: 75", "step 1999."))


def test_old_logs_are_deleted():
    for _ in range(file.MAX_FILES + 3):
        log.start("share", "0.0", print)
    assert (len(logs_in()), Path(log.path()).exists()) == (file.MAX_FILES, True)


def test_the_scripts_logging_neither_gets_records_nor_stops_them(terminal, monkeypatch):
    seen = []
    handler = logging.Handler()
    handler.emit = seen.append
    monkeypatch.setattr(logging.root, "handlers", [handler])
    monkeypatch.setattr(logging.root.manager, "disable", logging.CRITICAL)
    for own in log.writing.logger.handlers:
        own.close()  # as `dictConfig` does
    survive()
    assert (seen, "ValueError: 75" in written()) == ([], True)


def test_a_log_that_cannot_be_written_says_and_raises_nothing(tmp_path, monkeypatch, capsys):
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "file"))
    log.start("share", "0.0", print)
    survive()
    log.attach("/dev/full", "share", print)
    survive()
    assert (log.follow(), *capsys.readouterr()) == ([], "", "")


@pytest.mark.parametrize(("level", "count"), [("DEBUG", 3), ("", 2), (" error", 1), ("off", 0)])
def test_one_variable_sets_the_level(monkeypatch, level, count):
    monkeypatch.setenv("THINWIRE_LOG_LEVEL", level)
    log.start("share", "0.0", print)
    log.detail(lambda: "a plan")
    survive()
    assert (len(log.follow()), bool(logs_in())) == (count, count > 0)


def test_an_unknown_level_is_refused(monkeypatch):
    monkeypatch.setenv("THINWIRE_LOG_LEVEL", "loud")
    with pytest.raises(InputError, match="'loud'; allowed: debug, info"):
        log.start("share", "0.0", print)


def test_a_survived_error_fails_a_test_that_does_not_expect_it(request):
    hook = pytest_runtest_call(request.node)
    next(hook)
    log.survived("another step", KeyError(75))
    with pytest.raises(pytest.fail.Exception, match="another step has failed: KeyError: 75"):
        next(hook)


def test_on_windows_a_record_waits_for_another_processes_append(tmp_path, monkeypatch):
    path, calls = tmp_path / "log", []

    def note(call):
        return lambda *_, **options: not calls.append((call, options, path.read_text("utf-8")))

    monkeypatch.setattr("filelock.lock_descriptor", note("lock"))
    monkeypatch.setattr("filelock.unlock_descriptor", note("unlock"))
    monkeypatch.setattr(files, "sys", SimpleNamespace(platform="win32"))
    handler = file.LogFile(str(path))
    for text in ("first", "second"):
        handler.emit(logging.makeLogRecord({"msg": text, "levelno": logging.ERROR}))
    turn = [(call, options.get("blocking"), "first" in text) for call, options, text in calls[:2]]
    assert turn == [("lock", True, False), ("unlock", None, True)]
    assert [record.text for record in handler.news()] == ["first", "second"]
    assert [call for call, *_ in calls] == ["lock", "unlock"] * 3  # the lock keeps readers out
    handler.close_file()
