"""Output reaches whoever reads it: any encoding, any width, a pipe that is closed."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow


def said(command: str, **environment: str) -> str:
    """What a shell with `thinwire` prints."""
    text = command.replace("thinwire", f"{sys.executable} -m thinwire")
    found = subprocess.run(
        ["bash", "-c", f"set -o pipefail; {text}"],
        env={**os.environ, **environment},
        capture_output=True,
        check=False,
    )
    return found.stdout.decode("ascii") + found.stderr.decode("ascii")


def test_a_stream_without_our_characters_gets_others():
    text = said("thinwire plan --cluster office --task digits", PYTHONIOENCODING="ascii")
    assert "Traceback" not in text
    assert "x faster than plain DDP" in " ".join(text.split())


def test_a_narrow_terminal_cuts_no_number():
    wide, narrow = (
        said("thinwire methods", PYTHONIOENCODING="ascii", COLUMNS=width) for width in ("80", "30")
    )
    assert narrow == wide


def test_a_reader_that_leaves_is_no_error():
    assert len(said("thinwire methods | head -n 1", PYTHONIOENCODING="ascii").splitlines()) == 1
