"""Ignite's example for CIFAR-10.

    pip install --no-deps --target CLONES/site-ignite pytorch-ignite==0.5.5 fire==0.7.1

It trains a tiny CNN on the data of MMEngine's entry. Each start writes into a new folder, whose
name has the time. It ships its best model, which it saves only in the second half of the training.
So the metric at the stop is that of its checkpoint.
"""

from __future__ import annotations

from public_ddp._case import Case
from public_ddp._programs import Program
from public_ddp.further._mmengine import cifar

CASE = Case(
    program=Program(
        title="Ignite's CIFAR-10 example",
        repository="pytorch/ignite",
        commit="v0.5.5",
        folder="examples/cifar10",
        paths=("main.py", "utils.py"),
        # Its batch is that of all ranks.
        command="main.py run --backend=gloo --data_path={data}/cifar10 --output_path=out "
        "--model=tiny --batch_size=64 --num_workers=0 --num_epochs={epochs} "
        "--num_warmup_epochs=1 --learning_rate=0.03",
        write_data=cifar,
    ),
    flags="--checkpoint_every=50",
    shipped="out/*/*.pt",
    checkpoint="out/*/training_checkpoint_*.pt",
    resume="--resume_from={checkpoint}",
)
