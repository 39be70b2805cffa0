"""`thinwire run` takes a Python program as people type it, and says what to type for any other."""

import os
import sys

import pytest
import typer

from thinwire.cli.main import app
from thinwire.errors import InputError
from thinwire.hosts import first

posix = pytest.mark.skipif(os.name == "nt", reason="needs the programs of a Unix")

TORCHRUN = 'torchrun --standalone \\\n    --nproc_per_node 2 train.py "$@"'
SHELL_SCRIPT = (
    f"#!/bin/bash\n# torchrun old.py\npython prepare.py\nGPUS=2 {TORCHRUN}\npython plot.py\n"
)
ADVICE = 'thinwire run --hosts 3 torchrun --standalone --nproc_per_node 2 train.py "$@"'


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Returns the command for which the hosts would be invited."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    requests = []
    monkeypatch.setattr(first, "host_run", requests.append)

    def typed(*words):
        typer.main.get_command(app)(["run", *words], standalone_mode=False)
        return list(requests.pop().command)

    return typed


@pytest.mark.parametrize("where", ["--hosts", "--processes"])
@pytest.mark.parametrize("python", ["python", "python3", "python -u", sys.executable])
@pytest.mark.parametrize("program", ["train.py -u --out x", "-m lab.train --hosts 5"])
def test_the_word_python_is_left_out(run, where, python, program):
    python = [python] if python == sys.executable else python.split()
    assert run(where, "2", *python, *program.split()) == program.split()


def test_a_python_script_without_a_suffix_is_a_program(run, tmp_path):
    (tmp_path / "train").write_text("#!/usr/bin/env python3\n")
    assert run("--hosts", "2", "./train") == ["./train"]


@posix
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
@pytest.mark.parametrize("typed", ["./ddp.sh", "ddp.sh 5", "bash ddp.sh", "sh -e ddp.sh", "./ddp"])
def test_a_shell_script_is_refused_with_its_own_line(run, tmp_path, typed, line_end):
    for name in ("ddp.sh", "ddp"):
        (tmp_path / name).write_text(SHELL_SCRIPT, newline=line_end)
    with pytest.raises(InputError, match="is no Python program") as refusal:
        run("--hosts", "3", *typed.split())
    assert str(refusal.value).endswith(f"\n  {ADVICE}")


@pytest.mark.parametrize(
    ("name", "text", "advice"),
    [
        (
            "a.sh",
            "pip install x\npython -m pip list\npython3 -u t.py > log",
            "python3 -u t.py > log",
        ),
        ("a.sh", "accelerate launch t.py\necho python done", "accelerate launch t.py"),
        ("a.sh", "python -m torch.distributed.run t.py", "python -m torch.distributed.run t.py"),
        ("a.bat", "python t.py ^\n --epochs 3", "python t.py --epochs 3"),
        ("a.sh", "make train", "torchrun train.py"),
        ("a.sh", "python t.py \x1b[2J", "python t.py ?[2J"),
    ],
)
def test_the_advice_has_the_command_that_trains(run, tmp_path, name, text, advice):
    (tmp_path / name).write_text(text)
    with pytest.raises(InputError) as refusal:
        run("--hosts", "2", name)
    assert str(refusal.value).endswith(f"\n  thinwire run --hosts 2 {advice}")


@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("python -O train.py", "can't take -O. Leave it out"),
        ("python", "python needs a script, as in thinwire run --processes 2 python train.py"),
        pytest.param(
            "--hosts 2 nice -n 5 python train.py",
            "after it: nice -n 5 thinwire run --processes 2 --hosts 2 python train.py",
            marks=posix,
        ),
    ],
)
def test_other_commands_are_refused_with_a_cure(run, typed, advice):
    with pytest.raises(InputError, match=advice):
        run("--processes", "2", *typed.split())


@posix
def test_another_python_is_told_to_get_thinwire(run, tmp_path):
    (tmp_path / "python").symlink_to(sys.executable)
    with pytest.raises(InputError, match=r"type: \./python -m thinwire run --hosts 2 train\.py"):
        run("--hosts", "2", "./python", "train.py")
