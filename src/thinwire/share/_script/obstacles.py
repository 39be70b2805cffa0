"""What speaks against dividing a model's work, as far as that shows without a trial."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from typing import Any

import torch

from thinwire._base.torch_internals import FOR_SHARING, accumulation_hooks, find
from thinwire.share._errors import UndividableError, UnfitError
from thinwire.share._script.data_parallel import ONE_GPU_EACH, has_chunks
from thinwire.share._script.state import State
from thinwire.share._script.trees import tensors_of

_STEPS_IN_BACKWARD = ("its optimizer steps inside backward", "A usual one would help")


def obstacle_in_torch(
    paths: Sequence[str], kind: type[UndividableError] = UndividableError
) -> UndividableError | None:
    """An obstacle if this torch lacks one of these private names."""
    for path in paths:
        if find(path) is None:
            reason = f"torch {torch.__version__} has no torch.{path}"
            return kind(reason, "A newer thinwire, or torch 2.16, would help")
    return None


def refuse_unfit(state: State) -> None:
    """Raise an `UnfitError` if a model's hooks or weights, or this torch, keep it on one host."""
    if obstacle := obstacle_in_torch(FOR_SHARING, UnfitError):
        raise obstacle
    if any(map(accumulation_hooks, state.params)):
        raise UnfitError(*_STEPS_IN_BACKWARD)
    if not all(map(operator.attrgetter("is_leaf"), state.params)):
        raise UnfitError("its weights are computed from other weights")
    if state.norms and has_chunks(state.modules.values()):  # joiners follow only an outer wrapper
        raise UnfitError("it has batch norm, and DataParallel around a part of it", ONE_GPU_EACH)
    if state.hooked:
        raise UnfitError(
            f"the script's hook on {state.hooked[0] or 'it'} would see only some of the samples",
            "Returning what the hook collects would help",
        )


def refuse_unfit_step(trainer: Any, inputs: Any) -> None:
    """The same for a Trainer's step. `inputs` is its micro-batch, if the loader has given that."""
    if not tensors_of(inputs):
        raise UndividableError("its Trainer makes its inputs inside the step")
    if getattr(trainer.accelerator, "has_lomo_optimizer", False):
        raise UndividableError(*_STEPS_IN_BACKWARD)
