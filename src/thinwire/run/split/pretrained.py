"""`tw.split_pretrained`: a Hugging Face model of which each rank holds some layers."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from thinwire._base.installing import refuse_old_torch
from thinwire.errors import InputError
from thinwire.extras import needs
from thinwire.wire.rendezvous import place_from_environment
from thinwire.wire.virtual.remote import session


def split_pretrained(
    name: str | os.PathLike[str],
    *,
    cuts: Sequence[int] | None = None,
    bits: Literal["auto", "exact", 8, 4] = "auto",
    tokens: int | None = None,
    full: bool = False,
    head: int | None = None,
    proof: bool = True,
    deadline: float = 300.0,
    interface: str | None = None,
    **options: Any,
) -> Any:
    """Load a causal language model with its layers spread over the ranks, as a pipeline. Blocks.

        model = tw.split_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")

    It replaces `AutoModelForCausalLM.from_pretrained`. Each rank loads and holds only its own
    layers. The rest of the script stays the same, with PEFT, the Trainer, TRL's SFTTrainer and
    DPOTrainer, or your own loop. All ranks must see the same batches, and make the same calls of
    the model. Gradient accumulation lets the ranks work at the same time. Rank 0 holds the output
    layer, computes the training loss and saves the model. In one process this is the plain model.

    Args:
        name: the model's name on Hugging Face, or its folder.
        cuts: the indices of the layers before which the model is cut, one fewer than there are
            ranks. The last rank holds the first layers. By default the cuts follow from each rank's
            speed and memory. A resumed run keeps its cuts while they fit.
        bits: how many bits are sent for each activation and for its gradient. "auto" is exact while
            the link keeps up with the machines. Evaluation and generation are always exact.
        tokens: about how many tokens a batch has. It is used only to choose the cuts. By default it
            is that of the same command's last start, or follows from the TrainingArguments.
        full: whether all weights will be trained, instead of adapters. It is used only to choose
            the cuts.
        head: the rank that holds the last layers and the output layer, and has the training loss.
            By default it is rank 0, unless the model fits only with another rank.
        proof: False skips the trial on a miniature copy, with a warning. A model that the trial
            would refuse then trains wrongly.
        deadline: seconds for which a rank may be silent before the others give up.
        interface: name or address of the network to use.
        options: further arguments of `from_pretrained`, such as `dtype` or `quantization_config`.

    Raises:
        InputError: an argument is wrong, the weights don't fit, or the model can't be split. A
            model is also refused if splitting changes the gradients of a miniature copy of it.
    """
    refuse_old_torch("splitting a model")
    arguments = {"cuts": cuts, "bits": bits, "tokens": tokens, "full": full, "head": head}
    arguments |= {"proof": proof, "deadline": deadline, "interface": interface}
    check_arguments(arguments)
    with needs("transformers", "split_pretrained"):
        from transformers import AutoModelForCausalLM
    place = session() or place_from_environment()
    if place is None or place.size == 1:
        return AutoModelForCausalLM.from_pretrained(name, **options)
    from thinwire.run.split._starting import start_split

    return start_split(os.fspath(name), arguments, options)


def check_arguments(arguments: Mapping[str, Any]) -> None:
    """Raise an InputError if one of `split_pretrained`'s own arguments is wrong."""
    cuts, bits, tokens = arguments["cuts"], arguments["bits"], arguments["tokens"]
    for key in ("full", "proof"):
        if arguments[key] not in (True, False):
            raise InputError(f"{key} = {arguments[key]!r}; valid: True, False")
    if bits not in ("auto", "exact", 8, 4):
        raise InputError(f"bits = {bits!r}; valid: 'auto', 'exact', 8, 4")
    if tokens is not None and (not isinstance(tokens, int) or tokens < 1):
        raise InputError(f"tokens = {tokens!r}; allowed: the tokens of a batch, 1 or more")
    if cuts is not None and not (
        isinstance(cuts, list | tuple | range) and all(isinstance(cut, int) for cut in cuts)
    ):
        raise InputError(f"cuts = {cuts!r}; allowed: a list of layer numbers, such as [16]")
