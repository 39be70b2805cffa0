"""Imported by the fork server: what the processes forked from it find loaded."""

from __future__ import annotations

import signal
import sys

from thinwire._base.forks import load_compiler
from thinwire._base.system.processes import die_with_starter

IN_SERVER = any("multiprocessing.forkserver" in argument for argument in sys.orig_argv)

if IN_SERVER:
    die_with_starter(signal.SIGTERM)

import thinwire.report  # noqa: E402
import thinwire.run.experiment  # noqa: E402
import thinwire.tasks  # noqa: E402
import thinwire.wire.sockets  # noqa: E402, F401

if IN_SERVER:
    load_compiler()
