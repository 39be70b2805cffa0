"""Fails a test in which thinwire has survived an error that the test doesn't expect.

`@pytest.mark.survives("KeyError: 75")` expects those whose record matches this regular expression.
A fixture's errors count for the test that first uses it.
"""

import logging
import os
import re
from pathlib import Path

import pytest

from thinwire._base import log
from thinwire._base.log.file import records_in
from thinwire._base.log.writing import logger

_num_read = {}


def pytest_configure(config):
    config.addinivalue_line("markers", "survives(pattern): an error that thinwire may survive")


def logs_in(*state_folders):
    """The log files below these values of XDG_STATE_HOME, by default the present one."""
    folders = state_folders or [os.environ["XDG_STATE_HOME"]]
    return [file for x in folders for file in sorted(Path(x).glob("thinwire/logs/*.log"))]


def _new_errors(file):
    records = records_in(file.read_bytes())
    new = records[_num_read.get(file, 0) :]
    _num_read[file] = len(records)
    return [record.text for record in new if record.level == logging.ERROR]


@pytest.fixture(scope="session", autouse=True)
def _own_log(tmp_path_factory):
    """The log of this process. The hosts of `share_lab` write to it too."""
    file = tmp_path_factory.mktemp("log") / "pytest.log"
    log.attach(str(file), "pytest")
    return file


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    fixtures = getattr(item, "funcargs", {})
    if "_state_folders" not in fixtures:  # a doctest of src
        return (yield)
    folders = [fixtures["_state_folders"], os.environ.get("XDG_STATE_HOME", "")]
    try:
        result = yield
    finally:
        files = [fixtures["_own_log"], *logs_in(*folders, os.environ.get("XDG_STATE_HOME", ""))]
        if "tmp_path" in fixtures:
            files += logs_in(*fixtures["tmp_path"].glob("*/home"))  # of `pcs`
        errors = [error for file in files for error in _new_errors(file)]
        ending = fixtures["_own_log"].read_text("utf-8")[-4000:]
        item.add_report_section("call", "thinwire's log", "\n".join([*errors, ending]))
        fixtures["_own_log"].write_bytes(b"")
        _num_read[fixtures["_own_log"]] = 0
        log.attach(str(fixtures["_own_log"]), "pytest")
        logger.level = logging.INFO  # whatever variable this test has set
    expected = [mark.args[0] for mark in item.iter_markers("survives")]
    if others := [x for x in errors if not any(re.search(pattern, x) for pattern in expected)]:
        ends = sorted({f"{x.splitlines()[0]}: {x.splitlines()[-1]}" for x in others})
        pytest.fail("\n".join(f"unexpected, but survived: {end}" for end in ends), pytrace=False)
    return result
