"""A simulated script destroys no file that was there before."""

import subprocess
import sys
import textwrap

import pytest

from thinwire.run._simulated._originals import Originals

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

MINE = {"final.pt": "trained", "out/last.pt": "last", "data.bin": "data"}

RANK = """
import os, shutil, sys
from pathlib import Path
from thinwire.run._simulated import _originals
_originals._LARGEST_GUESS = 100
_originals.keep_originals()
run = sys.argv[1]
Path("own.txt").write_text(run)
open("data.bin", "r+").close()
"""

WAYS = {
    "open": ("Path('final.pt').write_text(run)", "final.pt"),
    "in place": ("with open('final.pt', 'r+') as file: file.write(run)", "final.pt"),
    "replace": ("Path('new').write_text(run); os.replace('new', 'final.pt')", "final.pt"),
    "remove": ("os.remove('final.pt'); Path('final.pt').write_text(run)", "final.pt"),
    "rotate": ("os.replace('final.pt', 'old.pt'); Path('final.pt').write_text(run)", "final.pt"),
    "shell": ("os.system(f'echo {run} >final.pt')", "final.pt"),
    "folder": (
        "shutil.rmtree('out'); os.mkdir('out'); Path('out/last.pt').write_text(run)",
        "out/last.pt",
    ),
}


@pytest.fixture
def work(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in MINE.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


def rank(code, run):
    subprocess.run([sys.executable, "-c", RANK + textwrap.dedent(code), run], check=True)


@pytest.mark.parametrize("way", WAYS)
def test_each_method_finds_the_users_files_and_they_come_back(work, capsys, way):
    code, name = WAYS[way]
    with Originals(work / "run") as originals:
        for run in ("first", "second"):
            with originals.run(written=work / "run" / run / "written"):
                rank(code, run)
            assert {name: (work / name).read_text() for name in MINE} == MINE
            assert (work / "run" / run / "written" / name).read_text().startswith(run)
    assert sorted(path.name for path in (work / "run").iterdir()) == ["first", "second"]
    assert f"overwritten or removed {name}. That is undone" in " ".join(
        capsys.readouterr().err.split()
    )


def test_a_large_file_that_is_changed_in_place_is_named(work, capsys):
    (work / "large").write_text("x" * 101)
    with Originals(work / "run") as originals, originals.run():
        rank("with open('large', 'r+') as file: file.write(run)", "once")
    assert "has changed large, which is too large to copy" in capsys.readouterr().err


def test_a_file_that_cant_be_copied_isnt_overwritten(work):
    (work / "run").write_text("no folder")
    with Originals(work / "run"), pytest.raises(subprocess.CalledProcessError):
        rank(WAYS["open"][0], "once")
    assert (work / "final.pt").read_text() == "trained"
