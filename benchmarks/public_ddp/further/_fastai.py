"""fastai's distrib.py, with the library's own loader and optimizer, which aren't torch's.

    pip install --target CLONES/site-fastai --no-deps fastai==2.8.12 fastcore==2.3.49 \
        fastdownload==0.0.12 fastprogress==1.0.3 fasttransform==0.0.5 plum-dispatch==2.9.0 \
        beartype==0.23.1

The stored runs had the script alone, in a local repository with its commit's name as a tag.

The script has no flags, so the shim sets its sizes, its epochs and its learning rate. The model has
two convolutions, with synchronized batch norm. Each host makes its images in the place of the
download. The script saves nothing and can't resume, so the shim calls `Learner.save` after the fit.
"""

from __future__ import annotations

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program

CASE = Case(
    program=Program(
        title="fastai's `distrib.py`",
        repository="fastai/fastai",
        commit="f8b74ef5",
        folder="nbs/examples",
        paths=("distrib.py",),
        command="distrib.py",
        write_data=lambda folder, num_samples: None,
        batch=16,
    ),
    shipped="models/model.pth",
    resume=None,
    metric=LOSS,
)
