"""`multigpu.py` of PyTorch's tutorial on DDP, which spawns a worker for each GPU that it counts.

Its placeholders get ten classes, as those of `multinode.py` do. It can't resume.
"""

from __future__ import annotations

from dataclasses import replace

from public_ddp._case import LOSS, Case
from public_ddp._programs import PROGRAMS

CASE = Case(
    program=replace(
        PROGRAMS["multinode"],
        title="PyTorch's `multigpu.py`",
        command="multigpu.py {epochs} 1 --batch_size {batch}",
    ),
    shipped="checkpoint.pt",
    resume=None,
    starts_ranks=True,
    needs_cuda=True,
    metric=LOSS,
)
