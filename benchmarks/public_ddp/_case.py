"""What slow_link.py must know of a program: how it resumes, and which file it ships."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from public_ddp._programs import Program

TOP_1 = "top-1, %"
MEAN_IOU = "mean IoU, %"
LOSS = "loss"


@dataclass(frozen=True, kw_only=True)
class Case:
    """A program with its own means to resume.

    Args:
        flags: What its command needs besides, so that it saves in each epoch.
        shipped: A pattern for the file that a user would take. The newest match counts.
        checkpoint: A pattern for what it resumes from, if that isn't the shipped file.
        resume: The flags of the resumed run, in which {checkpoint} is filled in. They are empty if
            it finds its checkpoint itself, and None if it can't resume.
        mixed_precision: The flags of its run on the CUDA stand-in, or None if it has no mixed
            precision.
        cpu: The flags of all other runs.
        send: What thinwire gets as `--send`. A run fails unless thinwire itself names these.
        start_folder: The subfolder of its files in which the first host's command is typed.
        python_path: What the program's manual puts first on PYTHONPATH for that command.
        variables: The further variables that its manual sets for that command.
        starts_ranks: Whether it starts its own ranks. Its control is then its plain command on one
            machine, which is stored as the side "torchrun".
        needs_cuda: Whether all its runs are on the CUDA stand-in. Each of thinwire's hosts then has
            one GPU, and the control's machine has two.
        metric: The name of what the shipped file is judged by.
        is_sharded: Whether it uses FSDP.
    """

    program: Program
    flags: str = ""
    shipped: str
    checkpoint: str = ""
    resume: str | None = "--resume {checkpoint}"
    mixed_precision: str | None = None
    cpu: str = ""
    send: tuple[str, ...] = ()
    start_folder: str = ""
    python_path: str = ""
    variables: Mapping[str, str] = field(default_factory=dict)
    starts_ranks: bool = False
    needs_cuda: bool = False
    metric: str = TOP_1
    is_sharded: bool = False
