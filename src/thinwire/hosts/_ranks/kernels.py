"""Compiles thinwire's kernels beside a launcher, while the hosts wait for each other."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections.abc import Iterator

from thinwire._base.compiled import are_compiled
from thinwire._base.observing import explain
from thinwire._base.system.processes import ProcessTree, lower_priority

_COMPILE = "from thinwire.compress._native import load_all; load_all()"


@contextlib.contextmanager
def compiling_ahead() -> Iterator[None]:
    """Within, another process fills numba's cache, unless an earlier one has.

    Nobody waits for that process. A rank that needs a kernel sooner compiles it, and numba keeps
    each kernel that either has finished.
    """
    with contextlib.ExitStack() as stack:
        if not are_compiled():
            explain("compiling kernels for this processor in the background. That happens once")
            quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
            with contextlib.suppress(OSError):
                # With -P, no file of the user's folder is taken for a module.
                compiler = ProcessTree([sys.executable, "-P", "-c", _COMPILE], **quiet)
                stack.callback(compiler.kill)
                lower_priority(compiler.process.pid)
        yield
