"""Any model as a layer table: by name, as a torch module, or made by a function."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from thinwire.errors import InputError
from thinwire.models.language import SEQUENCE, SHAPES, language_table, split_lora
from thinwire.models.published import PUBLISHED, published_table
from thinwire.models.table import ModelTable

if TYPE_CHECKING:
    import torch
    from torch import nn


_BATCH = 32


def describe(
    model: str | nn.Module,
    *,
    batch: int | None = None,
    sequence: int | None = None,
    image: int | None = None,
    inputs: Any = None,
    loss: Callable[[Any], torch.Tensor] | None = None,
) -> ModelTable:
    """The layer table of a model: no weights are downloaded or allocated.

    The published models (`PUBLISHED`) at their own sizes come from tables that are shipped, and
    language models (`SHAPES`) from formulas. All else is counted by one forward and one backward
    pass in training mode on the meta device.

    Only products of matrices and convolutions count as operations, as in `FlopCounterMode`;
    attention as it is written out, causal or not. Where activations are recomputed (checkpointing),
    totals and `ready_flops` hold, but the layer rows don't tell whose backward it is.

    Args:
        model: a name in `PUBLISHED` or `SHAPES`; a Hugging Face "owner/name" or folder, which like
            the latter may end in "+lora16"; a torchvision model; "module:function",
            which returns a torch module or a module and its inputs, and is given `batch` if it has
            a parameter of that name; or a torch module, which is left alone. The inputs of a
            function without that parameter are counted as they are, and scaled to `batch`.
        batch: samples of a step, 1 or more; where `inputs` are given, how many samples they hold.
            Default: the length of the first of `inputs`, or else 32.
        sequence: length of token or vector sequences, 1 or more. Default: as published, or 64.
        image: height and width of images, 1 or more. Default: as published, or 224.
        inputs: a tensor, a tuple of positional arguments or a dict of named ones, on any device,
            where they don't follow from forward's `input_ids` or `pixel_values` or the first layer.
        loss: from the model's outputs to a scalar. Default: their sum, which costs nothing.

    Raises:
        InputError: an unknown name, sizes without effect, a model that does not run without data.

    >>> table = describe("resnet20", batch=128)
    >>> table.num_params, table.macs
    (269722, 40551040)
    """
    if isinstance(model, str):
        name = model.strip().lower().replace("_", "-")
        size = _BATCH if batch is None else batch
        if name in PUBLISHED and inputs is loss is sequence is image is None:
            return published_table(name).at_batch(size)
        usual = sequence is None or (type(sequence) is int and sequence > 0)
        if split_lora(name)[0] in SHAPES and usual and inputs is loss is image is None:
            return language_table(name, sequence or SEQUENCE).at_batch(size)
    return count_model(model, batch=batch, sequence=sequence, image=image, inputs=inputs, loss=loss)


def count_model(
    model: str | nn.Module,
    *,
    batch: int | None = None,
    sequence: int | None = None,
    image: int | None = None,
    inputs: Any = None,
    loss: Callable[[Any], torch.Tensor] | None = None,
) -> ModelTable:
    """As `describe`, but always counted, never read from a shipped table."""
    from thinwire.models._count import count
    from thinwire.models._subject import Sizes, count_samples, subject_of

    if batch is None:
        module = None if isinstance(model, str) else model
        batch = _BATCH if inputs is None else count_samples(module, inputs) or 1
    subject = subject_of(model, Sizes(batch, sequence, image), inputs)
    try:
        return count(subject, loss).at_batch(batch)
    except InputError as error:
        raise InputError(f"model {subject.name}: {error}") from error
