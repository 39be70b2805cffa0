"""What a script makes itself is neither sent nor missed, whichever code makes it."""

import contextlib
import ctypes
import os
import sqlite3
import subprocess
import time

import pytest

from thinwire.hosts._files.bundle import make_bundle
from thinwire.hosts._files.file_list import FileList
from thinwire.hosts._share import overlay


@pytest.fixture
def listed(project):
    """Lists the files of a script that does this before its training."""
    lists = []

    def listed(script, code):
        project({"t.py": code})
        lists.append(files := FileList(["t.py"], (), None))
        files.reads.start()
        try:
            script()
        finally:
            files.reads.stop()
        files.fill()
        return files

    yield listed
    for files in lists:
        files.close()


def sent(files):
    return sorted(file.name for file in files.current(needs_files=True).files)


def create_natively(name):
    os.close(ctypes.CDLL(None).creat(name.encode(), 0o644))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["losses.db", "file:losses.db?mode=rwc", "../losses.db"])
@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_the_scripts_own_database_is_not_sent(listed, name, mode):
    with contextlib.ExitStack() as stack:

        def script():
            connection = stack.enter_context(contextlib.closing(sqlite3.connect(name, uri=True)))
            connection.executescript(f"pragma journal_mode={mode}; create table losses(loss)")

        files = listed(script, f"connect({name!r})")
        assert sent(files) == ["t.py"]
    assert files.current(needs_files=True).remarks == []
    assert any(path.endswith("losses.db") for path in files.reads.made())


@pytest.mark.slow
def test_an_earlier_database_is_sent_with_its_log_as_it_was_at_the_start(listed, project, tmp_path):
    project({})
    with contextlib.closing(sqlite3.connect("data.db")) as writer:
        writer.executescript("pragma journal_mode=wal; create table samples as select 1")
        files = listed(lambda: sqlite3.connect("data.db").close(), "connect('data.db')")
        writer.executescript("insert into samples values(2)")
        assert sent(files) == ["data.db", "data.db-wal", "t.py"]
        bundle = files.current(needs_files=True)
    for file, source in zip(bundle.files, bundle.sources, strict=True):
        (tmp_path / file.name).write_bytes(source)
    with contextlib.closing(sqlite3.connect(tmp_path / "data.db")) as copy:
        assert copy.execute("select * from samples").fetchall() == [(1,)]


@pytest.mark.slow
def test_native_codes_files_are_the_scripts_own_and_another_programs_are_not(listed, project):
    project({"data/old.h5": "1"})

    def script():
        subprocess.run(["touch", "prepared.bin"], check=True)
        for name in ("prepared.bin", "data/old.h5"):
            open(name).close()
        opened_at = time.time()
        while opened_at + 0.05 > os.stat("data").st_ctime:
            os.utime("data")  # until the file system's clock has moved on
        create_natively("data/new.h5")
        create_natively("cache.bin")
        open("cache.bin").close()

    files = listed(script, "File('data/new.h5'), File('data/old.h5')")
    assert sent(files) == ["data/old.h5", "prepared.bin", "t.py"]
    assert {os.path.basename(path) for path in files.reads.made()} >= {"new.h5", "cache.bin"}


@pytest.mark.parametrize(
    ("code", "is_named"),
    [
        ("torch.save(net.state_dict(), 'model.pt'); print('saved', 'model.pt')", False),
        ("OUT = Path('model.pt')\ntorch.save(net, OUT)\nprint(f'saved {OUT}')", False),
        ("p.add_argument('-o', '--to-file', default='model.pt'); save(net, args.to_file)", False),
        ("with open('model.pt', mode='wb') as file: pickle.dump(net, file)", False),
        ("torch.save(net, 'model.pt'); torch.load('model.pt')", True),
        ("out = 'model.pt'; torch.save(net, out); torch.load(out)", True),
        ("torch.save(torch.load('model.pt'), 'other.pt')", True),
        ("open('model.pt', 'rb')", True),
    ],
)
def test_an_earlier_runs_output_is_not_listed_as_missing(project, code, is_named):
    project({"t.py": code, "model.pt": "weights"})
    assert ("model.pt" in " ".join(make_bundle(["t.py"]).remarks)) == is_named


def test_nothing_is_listed_after_the_scripts_end(project):
    project({"t.py": ""})
    files = FileList(["t.py"], (), None)
    files.close()
    files.fill()
    assert not files.listed.is_set()


def test_a_listing_that_starts_just_as_the_script_ends_is_ended_too(project, monkeypatch):
    project({"t.py": ""})
    files = FileList(["t.py"], (), None)
    start = subprocess.Popen

    def close_and_start(*args, **kwargs):
        files.close()
        return start(*args, **kwargs)

    monkeypatch.setattr(subprocess, "Popen", close_and_start)
    files.fill()
    assert not files.listed.is_set()


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_joiners_get_a_database_as_it_was_before_the_script_wrote(listed, project, tmp_path, mode):
    def execute(file, statements):
        with contextlib.closing(sqlite3.connect(file)) as connection:
            connection.executescript(statements)
            return connection.execute("select * from runs").fetchall()

    def script():
        for run in (2, 3):
            execute("runs.db", f"insert into runs values({run})")

    project({})
    execute("runs.db", f"pragma journal_mode={mode}; create table runs as select 1")
    files = listed(script, "connect('runs.db')")
    bundle = files.current(needs_files=True)
    for file, source in zip(bundle.files, bundle.sources, strict=True):
        (tmp_path / file.name).write_bytes(source)
    assert execute(tmp_path / "runs.db", "") == [(1,)]
    overlay.give_databases(scratch := tmp_path / "scratch", files.reads.databases)
    local = overlay._Overlay(scratch, [scratch], [], copies_databases=False)
    assert execute(local.for_reading("runs.db"), "") == [(1,)]
