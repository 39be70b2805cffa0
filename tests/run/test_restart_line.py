"""The line about a restart names the error that began the failure, and a place in the program."""

import runpy
import sys

import pytest

from thinwire.run._unedited.restarts.restart import describe_cause

TRAINER = """\
import contextlib, torch
@contextlib.contextmanager
def timed():
    yield
def check():
    raise ArithmeticError("the gradients differ")
def multiply():
    torch.nn.Linear(2, 2)(torch.ones(3))
@timed()
def with_failing_handler():
    try:
        check()
    except ArithmeticError:
        {}["layer"]
def with_translation():
    try:
        {}["layer"]
    except KeyError:
        raise ValueError("no such layer") from None
def in_next_epoch():
    try:
        next(iter(()))
    except StopIteration:
        check()
def in_group():
    try:
        check()
    except ArithmeticError as error:
        errors = [error]
    raise ExceptionGroup("some tasks have failed", errors)
"""

DIFFER = "ArithmeticError: the gradients differ, at "


@pytest.fixture
def trainer(tmp_path):
    (tmp_path / "site-packages").mkdir()
    (file := tmp_path / "site-packages" / "drill.py").write_text(TRAINER)
    return file


def error_of(call):
    """Without this file's frames, as for a tool that has no script."""
    try:
        call()
    except Exception as error:
        return error.with_traceback(error.__traceback__.tb_next)
    raise AssertionError


@pytest.mark.parametrize(
    ("function", "line"),
    [
        ("with_failing_handler", DIFFER + "drill.py:6"),
        ("in_next_epoch", DIFFER + "drill.py:6"),
        ("in_group", DIFFER + "drill.py:6"),
        ("with_translation", "ValueError: no such layer, at drill.py:19"),
        ("multiply", "(1x3 and 2x2), at drill.py:8"),
    ],
)
def test_an_installed_program_gets_its_first_error_and_its_own_line(trainer, function, line):
    call = runpy.run_path(str(trainer), run_name="drill")[function]
    assert describe_cause(error_of(call)).endswith(line)


def test_the_users_line_comes_before_a_librarys(trainer, tmp_path):
    (script := tmp_path / "train.py").write_text("\ncheck()\n")
    names = runpy.run_path(str(trainer), run_name="drill")
    error = error_of(lambda: runpy.run_path(str(script), names))
    assert describe_cause(error) == DIFFER + "train.py:2"


def test_an_installed_main_module_hides_no_line_of_its_package(trainer):
    (main := trainer.with_name("__main__.py")).write_text("check()\n")
    names = runpy.run_path(str(trainer), run_name="drill")
    error = error_of(lambda: runpy.run_path(str(main), names, "__main__"))
    error.with_traceback(error.__traceback__.tb_next)  # the lambda is this file's too
    assert describe_cause(error) == DIFFER + "drill.py:6"


def test_an_error_in_whose_handler_the_training_runs_is_no_cause(trainer, tmp_path):
    check = runpy.run_path(str(trainer), run_name="drill")["check"]
    try:
        (tmp_path / "checkpoint.pt").read_bytes()
    except FileNotFoundError:
        assert describe_cause(error_of(check), sys.exception()) == DIFFER + "drill.py:6"
