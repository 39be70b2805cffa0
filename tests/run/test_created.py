"""Before a second attempt, the first one's results are moved aside, and nothing else."""

import os
import subprocess
import sys
import textwrap

import pytest

from thinwire.run._file_accesses import watch_own_files
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited.restarts._created import _Notes, _Originals, set_aside

BEFORE = {"notes.txt": "mine", "runs/exp/log": "old", "output/.keep": "", "archive.bin": "x" * 99}

RANK = """
import contextlib, os, shutil, subprocess, sys, tempfile, urllib.request
from pathlib import Path
from thinwire.run._unedited.restarts._created import note_creations
from thinwire.run._unedited._mailbox import Mailbox

mailbox = Mailbox(sys.argv[1], 0)
stop = note_creations(mailbox)

def train():
    mailbox.started.write()
    began = mailbox.started.time()
    while Path(sys.argv[1], "tick").touch() or os.stat(sys.argv[1] + "/tick").st_mtime <= began:
        pass

def by_another_program(name):
    subprocess.run([sys.executable, "-s"], input=f"open({name!r}, 'w')".encode(), check=True)
"""

CASES = {
    "a folder": ("os.makedirs('a/b')", ["a"]),
    "an exclusive file": ("open('lock', 'x')", ["lock"]),
    "a number": ("Path('runs/exp2').mkdir(exist_ok=True)", ["runs/exp2"]),
    "an output folder": ("Path('output/args.json').write_text('{}')", ["output/args.json"]),
    "a shell's folder": ("os.system('mkdir -p a/b && cp -r runs a/b/code')", ["a"]),
    "a link": ("os.symlink('runs', 'latest')", ["latest"]),
    "a database": (
        "import sqlite3; sqlite3.connect('a.db').execute('create table t(x)')",
        ["a.db"],
    ),
    "a checkpoint that is read again": (
        """
        train()
        descriptor, name = tempfile.mkstemp(dir='.')
        os.write(descriptor, b'weights')
        os.replace(name, 'last.pt')
        open('last.pt').read()
        """,
        ["last.pt"],
    ),
    "a folder that gets its name last": (
        "os.mkdir('tmp'); Path('tmp/w').write_text('1'); os.rename('tmp', 'step-1')",
        ["step-1"],
    ),
    "settings that are read again": (
        "os.mkdir('a'); Path('a/args').write_text('1'); open('a/args').read()",
        ["a"],
    ),
    "older files, before the training": (
        "open('notes.txt', 'a').write('!'); open('archive.bin', 'w')",
        [],
    ),
    "another program's": (
        """
        os.makedirs('a/own')
        by_another_program('a/theirs')
        by_another_program('beside')
        """,
        ["a/own"],
    ),
    "a download": (
        """
        os.makedirs('data', exist_ok=True)
        urllib.request.urlretrieve(Path('archive.bin').absolute().as_uri(), 'data/raw')
        os.makedirs('a')
        """,
        ["a"],
    ),
    "prepared data": (
        """
        if not os.path.exists('data'):
            os.makedirs('data')
            Path('data/train').write_text('123')
        for name in ('train.bin', 'val.bin'):
            Path(name).write_text('123')
        open('data/train').read(), open('train.bin').read()
        os.makedirs('a', exist_ok=True)
        """,
        ["a"],
    ),
    "data that are read through links": (
        """
        os.makedirs('sets/x', exist_ok=True); os.makedirs('other', exist_ok=True)
        Path('sets/x/train').write_text('123'); Path('other/val').write_text('123')
        os.symlink('runs', 'current')
        with contextlib.suppress(OSError):
            open('current/train')
        os.remove('current'); os.symlink('sets/x', 'current'); os.symlink('other/val', 'val')
        open('current/train').read(), open('val').read()
        os.remove('current'); os.remove('val')
        """,
        [],
    ),
    "caches": (
        """
        train()
        os.environ['HF_HOME'] = os.path.abspath('models')
        for name in (os.path.expanduser('~/.triton'), 'models', 'token_cache', tempfile.mkdtemp()):
            os.makedirs(name + '/x')
        """,
        [],
    ),
    "after the watch": ("stop(); os.mkdir('a')", []),
}


def attempt(tmp_path, code):
    """Returns the working folder, the paths that have left their place, and the lines."""
    work = tmp_path / "work"
    for name, text in BEFORE.items():
        (work / name).parent.mkdir(parents=True, exist_ok=True)
        (work / name).write_text(text)
    for name in ("mailbox", "home", "temporary"):
        (tmp_path / name).mkdir()
    (script := tmp_path / "rank.py").write_text(RANK + textwrap.dedent(code))
    env = os.environ | {"HOME": str(tmp_path / "home"), "TMPDIR": str(tmp_path / "temporary")}
    subprocess.run([sys.executable, script, tmp_path / "mailbox"], cwd=work, env=env, check=True)
    before = set(tmp_path.rglob("*"))
    lines = set_aside(Mailbox(str(tmp_path / "mailbox")), work)
    gone = {x for x in before if not (os.path.lexists(x) or "originals-" in str(x))}
    gone.discard(work / ".set-aside")
    assert len(list(work.glob(".set-aside/*/**/*"))) >= len(gone)
    return work, sorted(path for path in gone if path.parent not in gone), lines


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_only_the_ranks_own_results_are_moved(tmp_path, case):
    code, names = CASES[case]
    work, moved, lines = attempt(tmp_path, code)
    assert moved == [work / name for name in names]
    for name in names:
        (aside,) = work.glob(".set-aside/*")
        assert os.path.lexists(aside / name)
        assert lines[0].endswith(f"{aside}: {name}")
    assert len(lines) == bool(names) + (case == "another program's")


ROTATIONS = {
    "renamed twice": """
        for _ in range(2):
            os.replace('notes.txt', 'previous.txt')
            Path('notes.txt').write_text('newer')
    """,
    "killed between the rename and the save": "os.replace('notes.txt', 'previous.txt')",
    "killed in the midst of the save": "open('notes.txt', 'w')",
    "replaced": "Path('tmp').write_text('newer'); os.replace('tmp', 'notes.txt')",
    "removed after a newer one": "os.mkdir('runs/next'); shutil.rmtree('runs/exp')",
    "a folder": "os.rename('runs', 'earlier'); os.makedirs('runs/exp'); open('runs/exp/log', 'w')",
}


@pytest.mark.slow
@pytest.mark.parametrize("when", ["train()", "open('notes.txt'), open('runs/exp/log')"])
@pytest.mark.parametrize("case", ROTATIONS)
def test_a_second_attempt_finds_the_checkpoint_that_the_first_has_replaced(tmp_path, case, when):
    work, _, lines = attempt(tmp_path, f"{when}\n{textwrap.dedent(ROTATIONS[case])}")
    files = [x for x in work.rglob("*") if x.is_file() and ".set-aside" not in x.parts]
    assert {x.relative_to(work).as_posix(): x.read_text() for x in files} == BEFORE
    assert "what the first attempt has replaced or removed is back" in lines[-1]
    assert not list(work.glob(".set-aside/originals-*"))


REMOVALS = {
    "a job": "Path('notes.txt').unlink()",
    "an empty file, and its folder": "os.remove('output/.keep'); os.removedirs('output')",
    "a tree": "shutil.rmtree('runs')",
    "a job that is moved and then edited": """
        shutil.move('notes.txt', 'runs')
        Path('runs/notes.txt').write_text('begun')
    """,
    "a line of a queue": "open('notes.txt', 'r+').truncate(1)",
    "by a shell": "os.system('rm *.txt && rm -r runs')",
    "by a program": "subprocess.run(['mv', 'notes.txt', 'taken.txt'], check=True)",
    "by a forked worker": "os.waitpid(os.fork() or os._exit(os.remove('notes.txt') or 0), 0)",
    "data that are prepared anew, with a mark": """
        os.remove('runs/exp/log')
        for name in ('part', 'done'):
            Path('runs/exp', name).write_text('123'); Path('runs/exp', name).read_text()
    """,
    "the same in a new folder": """
        shutil.rmtree('runs'); os.makedirs('runs/cache', exist_ok=True)
        Path('runs/cache/done').write_text('123'); Path('runs/cache/done').read_text()
    """,
}


@pytest.mark.slow
@pytest.mark.parametrize("case", REMOVALS)
def test_a_second_attempt_finds_what_the_first_has_removed_unread(tmp_path, case):
    work, _, _ = attempt(tmp_path, REMOVALS[case])
    files = [x for x in work.rglob("*") if x.is_file() and ".set-aside" not in x.parts]
    assert {x.relative_to(work).as_posix(): x.read_text() for x in files} == BEFORE
    assert not list(work.glob(".set-aside/originals-*"))


def test_removed_links_and_empty_folders_come_back_and_a_cache_stays(tmp_path, monkeypatch):
    for name in ("work/empty", "mailbox"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.chdir(work := tmp_path / "work")
    os.symlink("empty", "latest")
    mailbox = Mailbox(str(tmp_path / "mailbox"), 0)
    stop_watching = watch_own_files(_Notes(mailbox.created(0), _Originals(mailbox)).on_access)
    try:
        os.rmdir("empty")
        os.remove("latest")
        os.makedirs("data_cache", exist_ok=True)
    finally:
        stop_watching()
    set_aside(mailbox, work)
    assert sorted(os.listdir()) == ["data_cache", "empty", "latest"]
    assert os.readlink("latest") == "empty"


@pytest.mark.slow
def test_the_kept_files_go_when_nothing_can_start_again(tmp_path):
    work, _, lines = attempt(tmp_path, "train(); Path('notes.txt').write_text('newer'); stop()")
    assert ((work / "notes.txt").read_text(), lines) == ("newer", [])
    assert not (work / ".set-aside").exists()


@pytest.mark.distributed
def test_files_of_native_writers_and_outside_the_working_folder_are_moved_too(tmp_path):
    code = """
    import safetensors.torch, torch
    os.mkdir('../results')
    torch.save(torch.ones(1), '../results/model.pt')
    safetensors.torch.save_file({'a': torch.ones(1)}, 'model.safetensors')
    """
    work, moved, _ = attempt(tmp_path, code)
    assert moved == [tmp_path / "results", work / "model.safetensors"]
    (file,) = work.glob(".set-aside/*/outside/**/model.pt")
    assert file.stat().st_size
