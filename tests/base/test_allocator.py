"""A process that trains keeps the memory that it will need again."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

STEPS, PAGES = 50, 1024
SCRIPT = f"""
import resource, torch
from thinwire._base.allocator import keep_freed_memory
kept = keep_freed_memory()
torch.ones({PAGES} * 1024)
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range({STEPS}):
    some = [torch.ones({PAGES} * 1024 // 4) for _ in range(4)]  # as layers' activations come and go
    del some
print(kept, resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def taken_anew(**environment: str) -> tuple[bool, int]:
    """Whether the process says that it keeps memory, and pages that it had to ask for again."""
    command = [sys.executable, "-c", SCRIPT]
    env = {**os.environ, **environment}
    out = subprocess.run(command, env=env, capture_output=True, text=True, timeout=60, check=True)
    kept, pages = out.stdout.split()
    return kept == "True", int(pages)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only glibc has such a switch")
def test_freed_memory_is_used_again_unless_the_user_says_otherwise():
    kept, pages = taken_anew()
    assert kept
    assert pages < 4 * PAGES  # once for good, not in every step
    kept, pages = taken_anew(MALLOC_TRIM_THRESHOLD_="131072", MALLOC_MMAP_THRESHOLD_="131072")
    assert not kept
    assert pages > STEPS * PAGES / 2
