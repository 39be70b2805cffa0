"""What the C library does with memory that is given back.

glibc returns large blocks to the system at once and asks for them again in the next step; the
system clears every page of them each time. A step of training on a CPU frees and takes what it took
before, so that keeping it saves a tenth of the time, for up to an eighth more memory at the peak
(benchmarks/RESULTS.md). thinwire's commands do so; a script asks for it with
THINWIRE_KEEP_MEMORY=1.
"""

from __future__ import annotations

import os

from thinwire._base.system.kind import linux_function

_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3
"""Keys of mallopt(3)."""

_CHOICES = ("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "GLIBC_TUNABLES")
"""By these variables a user says otherwise."""


def keep_freed_memory() -> bool:
    """Have this process keep freed memory for its next use, unless the environment says what else
    to do. Returns whether it will; other C libraries than glibc have no such switch."""
    if any(name in os.environ for name in _CHOICES):
        return False
    mallopt = linux_function("mallopt")
    if mallopt is None:
        return False
    kept = mallopt(_TRIM_THRESHOLD, 2**31 - 1)
    # Older ones refuse more than 32 MB.
    return bool(kept and (mallopt(_MMAP_THRESHOLD, 1 << 30) or mallopt(_MMAP_THRESHOLD, 32 << 20)))
