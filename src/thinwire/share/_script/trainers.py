"""What is read from a Trainer of Transformers."""

from __future__ import annotations

from typing import Any

from torch import nn

from thinwire.share._errors import UndividableError
from thinwire.share._script.data_parallel import chunking_of
from thinwire.share._script.modules import read_modules, unwrapped
from thinwire.share._script.placeholders import original_of
from thinwire.share._script.rows import Cut, cuts_of
from thinwire.share._script.state import State

WHOLE_NORMS = "its batch norm must see each batch whole, unless the run has --local-norm"

ACCUMULATE = "With gradient_accumulation_steps of 2 or more, whole micro-batches could be shared"
"""The advice for a Trainer whose single micro-batch can't be cut."""


def trainer_state(trainer: Any) -> State:
    """With the Trainer's attributes and its further modules, such as a reference or a loss."""
    model = unwrapped(trainer.model)
    held = {name: original_of(value) for name, value in vars(trainer).items()}
    for name, table in list(held.items()):
        if isinstance(table, dict):  # such as a loss for each data set
            held.update((f"{name}.{key}", original_of(value)) for key, value in table.items())
    others = {
        f"trainer.{name}": value
        for name, value in held.items()
        if isinstance(value, nn.Module) and unwrapped(value) is not model
    }
    groups = getattr(trainer.optimizer, "param_groups", [])
    stepped = {id(param): param for group in groups for param in group["params"]}
    if not others:  # as a rule, so that a large model is read only once
        state = State({"": model, "<trainer>": trainer})
        if stepped.keys() <= set(map(id, state.params)):
            return state
    own = set(map(id, read_modules(model).parameters()))
    known = own | {id(x) for module in others.values() for x in read_modules(module).parameters()}
    # Only some batches may use these, so a check need not notice them.
    if strays := [param for key, param in stepped.items() if key not in known]:
        if not all(isinstance(param, nn.Parameter) for param in strays):
            reason = "its optimizer trains a tensor that is no parameter"
            raise UndividableError(reason, "Making it an nn.Parameter would help")
        others["trainer.optimizer"] = nn.ParameterList(strays)
    untrained = known - own - stepped.keys()
    return State({"": model, **others, "<trainer>": trainer}, untrained)


def cuts_for(trainer: Any, batch: Any) -> list[Cut]:
    """A micro-batch's `cuts_of`. Under DataParallel, a piece has the same rows of each chunk.

    The Trainer takes the mean of the chunks' losses, so unequal chunks would weigh rows wrongly.
    """
    num_chunks, _ = chunking_of(trainer.model_wrapped)
    cuts = [
        Cut(cut.dims, tuple(num_chunks * stacked for stacked in cut.stacked))
        for cut in cuts_of(batch, in_trainer=True)
    ]
    return [cut for cut in cuts if cut.count(batch) > 1]


def scale_of(trainer: Any) -> float:
    """The factor by which this host's gradients are too large."""
    scaler = trainer.accelerator.scaler
    return (scaler and scaler.get_scale()) or 1.0
