"""lightly's distributed SimCLR for Lightning, which starts a rank for each GPU that it counts.

    pip install --no-deps --target CLONES/site-simclr lightly==1.6.0

Its synchronized batch norm and its loss over all ranks' samples make eight collectives in a step,
half of them in the backward pass. The script can't resume. It has no flags, so the shim gives it a
tiny backbone, a narrow head without batch norm, fewer epochs, a smaller batch and no loader's
workers. The stand-in lacks the kernels of SyncBatchNorm, which the shim adds. The metric is the
script's own loss on held-out images. Chance gives 3.43, so it shows only a gross fault.
"""

from __future__ import annotations

from pathlib import Path

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program
from public_ddp.further._mmengine import cifar


def datasets(folder: Path, num_samples: int) -> None:
    """The script looks for CIFAR-10 in this subfolder of its working folder."""
    cifar(folder / "datasets", num_samples)


CASE = Case(
    program=Program(
        title="lightly's SimCLR",
        repository="lightly-ai/lightly",
        commit="v1.6.0",
        folder="examples/pytorch_lightning_distributed",
        paths=("simclr.py",),
        command="../simclr.py",
        write_data=datasets,
        batch=8,
    ),
    shipped="data/lightning_logs/*/checkpoints/*.ckpt",
    resume=None,
    start_folder="data",
    starts_ranks=True,
    needs_cuda=True,
    metric=LOSS,
)
