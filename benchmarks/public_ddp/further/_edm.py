"""NVIDIA's EDM: an endless sampler, its own statistics, and a check that the replicas are equal.

It needs no further package. Its U-Net has one narrow block, and its warm-up of ten million images
is cut to 400. It is judged by the moving average in its snapshot. A resumed run begins its sampler
anew. The shim lets `Sampler` take the data set, as it did in older versions of torch.
"""

from __future__ import annotations

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program

CASE = Case(
    program=Program(
        title="EDM",
        repository="NVlabs/edm",
        commit="008a4e5",
        paths=("train.py", "dnnlib", "torch_utils", "training"),
        command="train.py --outdir=training-runs --data={data}/train --cbase=8 --cres=1 --batch=40 "
        "--duration=0.006 --lr=0.005",
        batch=20,
    ),
    flags="--tick=1 --snap=2 --dump=2",
    shipped="training-runs/*/network-snapshot-*.pkl",
    checkpoint="training-runs/*/training-state-*.pt",
    resume="--resume={checkpoint}",
    metric=LOSS,
)
