from __future__ import annotations

import contextlib
import os

import pytest

from thinwire._base.system.kind import WINDOWS
from thinwire.errors import InputError, ThinwireError
from thinwire.report import End, Note, Recorder, read_record
from thinwire.report.recorder import TrainingRecorder, part_name


def _notes(folder):
    return [note.text for run in read_record(folder).runs for note in run.notes]


def _begin(recorder, make_header, make_run):
    recorder.write(make_header())
    recorder.write(make_run("ddp").start)


def test_lines_are_in_the_file_as_soon_as_write_returns(tmp_path, make_header, make_run):
    with Recorder(tmp_path) as recorder:
        _begin(recorder, make_header, make_run)
        recorder.write(Note(run="ddp/0", time=1.0, text="seen"))
        assert _notes(tmp_path) == ["seen"]


def test_a_second_session_appends(tmp_path, make_header, make_run):
    with Recorder(tmp_path) as recorder:
        _begin(recorder, make_header, make_run)
    before = (tmp_path / "record.jsonl").read_bytes()
    with Recorder(tmp_path) as recorder:
        recorder.write(Note(run="ddp/0", time=1.0, text="later"))
    assert (tmp_path / "record.jsonl").read_bytes().startswith(before)
    assert _notes(tmp_path) == ["later"]


def test_a_kill_at_any_byte_loses_at_most_the_line_being_written(tmp_path, make_header, make_run):
    texts = ["one", "zwölf \u2028 and a \n break", "three"]
    with Recorder(tmp_path / "whole") as recorder:
        _begin(recorder, make_header, make_run)
        first = (tmp_path / "whole" / "record.jsonl").stat().st_size
        recorder.write_many(Note(run="ddp/0", time=0.0, text=text) for text in texts)
    data = (tmp_path / "whole" / "record.jsonl").read_bytes()
    for cut in range(first, len(data) + 1):
        folder = tmp_path / str(cut)
        folder.mkdir()
        (folder / "record.jsonl").write_bytes(data[:cut])
        # A last line that lacks only its newline is whole.
        complete = data[:cut].count(b"\n") - 2 + (data[cut : cut + 1] == b"\n")
        assert _notes(folder) == texts[:complete]
        with Recorder(folder) as recorder:
            recorder.write(Note(run="ddp/0", time=0.0, text="continued"))
        assert _notes(folder) == [*texts[:complete], "continued"]


@pytest.mark.skipif(WINDOWS, reason="it has no fork")
def test_a_forked_worker_that_has_the_file_open_doesnt_keep_it_locked(tmp_path):
    with Recorder(tmp_path) as recorder:
        inherited = os.dup(recorder._file)
    Recorder(tmp_path).close()
    os.close(inherited)


def test_a_part_is_written_by_one_process_only(tmp_path):
    first, second = Recorder(tmp_path, 1), Recorder(tmp_path, 2)
    with pytest.raises(InputError, match="being written by another run"):
        Recorder(tmp_path, 1)
    first.close()
    second.close()
    Recorder(tmp_path, 1).close()


def test_parts_have_names_of_their_own(tmp_path):
    with Recorder(tmp_path, 3) as recorder:
        assert recorder.path == tmp_path / part_name(3)
        assert recorder.path.name == "record-3.jsonl"


def test_closing_twice_is_harmless(tmp_path):
    recorder = Recorder(tmp_path)
    recorder.close()
    recorder.close()


def test_a_folder_that_cannot_be_made_is_named(tmp_path):
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(InputError, match=r"file.*cannot be written"):
        Recorder(tmp_path / "file")


@contextlib.contextmanager
def full_after(path, nbytes):
    """The system takes so many more bytes of a file: half a line, say."""
    resource = pytest.importorskip("resource")
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (path.stat().st_size + nbytes, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_a_line_that_cannot_be_written_is_an_error_and_leaves_no_half(
    tmp_path, make_header, make_run
):
    with Recorder(tmp_path) as recorder:
        _begin(recorder, make_header, make_run)
        before = recorder.path.read_bytes()
        with full_after(recorder.path, 20), pytest.raises(ThinwireError, match="cannot be written"):
            recorder.write(Note(run="ddp/0", time=1.0, text="too much"))
        assert recorder.path.read_bytes() == before


def test_a_training_goes_on_without_its_record_and_the_record_says_what_it_lacks(
    tmp_path, make_header, make_run, capsys
):
    recorder = Recorder(tmp_path)
    _begin(recorder, make_header, make_run)
    training = TrainingRecorder(recorder)
    with full_after(recorder.path, 20):
        for time in (1.0, 2.0):
            training.write(Note(run="ddp/0", time=time, text="lost"))
    training.write(Note(run="ddp/0", time=3.0, text="later"))
    training.write(End(run="ddp/0", status="ok", time=4.0))
    training.close()
    training.close()
    record = read_record(tmp_path)
    missing, later = _notes(tmp_path)
    assert (record.warnings, record.runs[0].status, later) == ([], "ok", "later")
    assert missing.startswith("2 lines are missing here: the record")
    assert capsys.readouterr().err.count("The training goes on") == 1


@pytest.mark.skipif(WINDOWS, reason="an open file can't be deleted")
def test_a_record_that_was_deleted_is_told_at_the_end(tmp_path, make_header, make_run, capsys):
    recorder = Recorder(tmp_path)
    _begin(recorder, make_header, make_run)
    recorder.path.unlink()
    training = TrainingRecorder(recorder)
    training.write(End(run="ddp/0", status="ok", time=4.0))
    training.close()
    assert "was deleted while it was written" in capsys.readouterr().err
