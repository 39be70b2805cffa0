"""Fabric's example of a trainer of one's own, which computes its loss in the optimizer's closure.

It needs no further package. The commit is the last before one after which the trainer refuses the
example's optimizer. The script has no flags and never resumes. Its digits are noisy patterns of 7
by 7 pixels, which aren't pooled. Its limit of 10 batches for each epoch is raised to 50.
It is judged by its loss, since its accuracy hardly rises after the first epoch.
"""

from __future__ import annotations

from public_ddp import _data
from public_ddp._case import LOSS, Case
from public_ddp._programs import Program

CASE = Case(
    program=Program(
        title="Fabric's own trainer",
        repository="Lightning-AI/pytorch-lightning",
        commit="20d19d2f",
        folder="examples/fabric/build_your_own_trainer",
        paths=("run.py", "trainer.py"),
        command="run.py",
        write_data=_data.nothing,
        batch=64,
    ),
    shipped="checkpoints/epoch-*.ckpt",
    resume=None,
    metric=LOSS,
)
