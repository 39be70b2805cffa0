"""PyTorch Geometric's pcqm4m_ogb.py: spawn with a data set as an argument, and graphs as batches.

    pip install --no-deps --target CLONES/site-pyg torch_geometric==2.8.1 ogb==1.3.6 pyparsing

It is the only example for several GPUs that needs no compiled extension. It divides its data
without a sampler, and resumes from its folder without a flag. Random chains of atoms stand for the
download, which the script processes before it spawns. The metric is the mean absolute error.
The library needs `torch.jit.script` and an older `typing`, so the shim lets both do nothing.
"""

from __future__ import annotations

from public_ddp import _data
from public_ddp._case import LOSS, Case
from public_ddp._programs import Program

CASE = Case(
    program=Program(
        title="PyTorch Geometric's `pcqm4m_ogb.py`",
        repository="pyg-team/pytorch_geometric",
        commit="45d0d08c6",
        folder="examples/multi_gpu",
        paths=("pcqm4m_ogb.py",),
        command="pcqm4m_ogb.py --num_devices 2 --num_layers 2 --emb_dim 16 --batch_size {batch} "
        "--epochs {epochs}",
        write_data=_data.nothing,
        batch=16,
    ),
    flags="--checkpoint_dir out",
    shipped="out/checkpoint.pt",
    resume="",
    starts_ranks=True,
    needs_cuda=True,
    metric=LOSS,
)
