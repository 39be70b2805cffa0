"""What a rank of `thinwire compare SCRIPT` does so that all methods train on equal terms."""

from __future__ import annotations

import contextlib
import json
import os
import random
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from thinwire._base.advice import advise_for_comparison
from thinwire._base.flat import digest
from thinwire._base.parts import Parts
from thinwire.run._unedited._frameworks import redirect_outputs, when_trainer_imported
from thinwire.run._unedited._imposed import impose
from thinwire.run.settings import MethodSpec

NEEDS_DISTRIBUTE = (
    "compare needs a script that calls tw.distribute(model, optimizer), or that trains with "
    "DistributedDataParallel, Transformers' Trainer, Lightning, Accelerate or Fabric. For a plain "
    "loop, add `model, optimizer = tw.distribute(model, optimizer)` before it"
)

_VARIABLE = "THINWIRE_IMPOSED"
_OUTPUT = "output"


@contextlib.contextmanager
def comparing(method: str, start: Path, parts: Parts | None = None) -> Iterator[None]:
    """Ranks that are started within use this method.

    Args:
        method: as `MethodSpec.parse` reads it.
        start: where rank 0 writes a digest of the weights that its training starts from.
            Trainers save beside it.
        parts: the ranks' shares of each global batch; None keeps them equal.
    """
    start.unlink(missing_ok=True)
    shutil.rmtree(start.with_name(_OUTPUT), ignore_errors=True)  # of a run that was stopped
    os.environ[_VARIABLE] = json.dumps([method, str(start.absolute()), parts])
    try:
        yield
    finally:
        del os.environ[_VARIABLE]


def join_comparison(rank: int) -> None:
    """Called in a rank's process before the script; does nothing outside a comparison."""
    if _VARIABLE not in os.environ:
        return
    method, file, parts = json.loads(os.environ.pop(_VARIABLE))
    if isinstance(parts, list):  # JSON has no tuples
        parts = tuple(parts)
    start = Path(file)

    def note_start(model: nn.Module) -> None:
        if rank == 0 and not start.exists():
            trained = (p.detach().flatten() for p in model.parameters() if p.requires_grad)
            start.write_text(" ".join(map(digest, trained)), "utf-8")

    advise_for_comparison()
    impose(MethodSpec.parse(method), note_start, parts or "equal")
    when_trainer_imported(lambda internals: internals.wrap_train(None, _evaluate_first))
    redirect_outputs(start.with_name(_OUTPUT))
    # A script without seeds of its own still gives every method the same model and data.
    for seed in (torch.manual_seed, np.random.seed, random.seed):
        seed(rank)


def _evaluate_first(trainer: Any, train: Any, checkpoint: Any) -> Any:
    """The comparison's target is a share of the fall from the loss before the first step."""
    if trainer.args.eval_strategy != "no":
        trainer.args.eval_on_start = True
    return train(checkpoint)
