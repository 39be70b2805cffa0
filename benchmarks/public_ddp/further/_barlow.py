"""Barlow Twins: spawn, its own LARS, and a loss that sums a matrix over the ranks.

It needs no further package, and resumes from its folder without a flag. A tiny CNN stands for its
ResNet-50, its projector has one layer, and its crops are small. Tensor operations stand for the
kernels of its synchronized batch norm. It is judged by its own loss on held-out images.
"""

from __future__ import annotations

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program
from public_ddp.further._moco import stripes

CASE = Case(
    program=Program(
        title="Barlow Twins",
        repository="facebookresearch/barlowtwins",
        commit="8e8d284",
        paths=("main.py",),
        # All three epochs lie in its warm-up, so the rate is high.
        command="main.py {data} --workers 0 --epochs {epochs} --batch-size 32 --projector 8 "
        "--learning-rate-weights 50 --lambd 0.2",
        write_data=stripes,
        batch=16,
    ),
    shipped="checkpoint/checkpoint.pth",
    resume="",
    starts_ranks=True,
    needs_cuda=True,
    metric=LOSS,
)
