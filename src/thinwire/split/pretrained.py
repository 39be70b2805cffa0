"""`tw.split_pretrained`: a Hugging Face model of which each rank holds some layers."""

from __future__ import annotations

import copy
import gc
import importlib.util
import itertools
import os
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import torch

from thinwire.errors import InputError
from thinwire.extras import needs
from thinwire.planner.pipeline import Pipeline, best_pipeline
from thinwire.split._gradients import catch_up, watch
from thinwire.split._layout import layout_of
from thinwire.split._machines import costs_of, measure, memory_in_use, own_device
from thinwire.split._miniature import miniature_of
from thinwire.split._proof import prove
from thinwire.split._ranks import newest, own_channel
from thinwire.split._split import Split
from thinwire.split._stage import Stage
from thinwire.split._telling import say, stages_text
from thinwire.units import format_size
from thinwire.wire.rendezvous import place_from_environment
from thinwire.wire.virtual.remote import session

__all__ = ["split_pretrained"]

_numbers = itertools.count()


def split_pretrained(
    name: str | os.PathLike[str],
    *,
    cuts: Sequence[int] | None = None,
    bits: Literal["auto", "exact", 8, 4] = "auto",
    tokens: int = 512,
    full: bool = False,
    deadline: float = 300.0,
    interface: str | None = None,
    **options: Any,
) -> Any:
    """Load a causal language model with its layers spread over the ranks, as a pipeline. Blocks.

        model = tw.split_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")

    It replaces `AutoModelForCausalLM.from_pretrained`. Each rank loads and holds only its own
    layers. The rest of the script stays the same, with PEFT, the Trainer, TRL's SFTTrainer or your
    own loop. All ranks must see the same batches, and make the same calls of the model. Gradient
    accumulation lets the ranks work at the same time. Rank 0 holds the output layer, computes the
    training loss and saves the model. In one process this is the plain model.

    Args:
        name: the model's name on Hugging Face, or its folder.
        cuts: the indices of the layers before which the model is cut, one fewer than there are
            ranks. The last rank holds the first layers. By default the cuts follow from each rank's
            speed and memory.
        bits: how many bits are sent for each activation and for its gradient. "auto" is exact while
            the link keeps up with the machines. Evaluation and generation are always exact.
        tokens: about how many tokens a batch has. It is used only to choose cuts and bits.
        full: whether all weights will be trained, instead of adapters. It is used only to choose
            cuts and bits.
        deadline: seconds for which a rank may be silent before the others give up.
        interface: name or address of the network to use.
        options: further arguments of `from_pretrained`, such as `dtype` or `quantization_config`.

    Raises:
        InputError: an argument is wrong, the weights don't fit, or the model can't be split. A
            model is also refused if splitting changes the gradients of a miniature copy of it.
    """
    _check(cuts, bits, tokens)
    with needs("transformers", "split_pretrained"):
        from transformers import AutoModelForCausalLM
    place = session() or place_from_environment()
    if place is None or place.size == 1:
        return AutoModelForCausalLM.from_pretrained(name, **options)
    from thinwire.split._loading import class_and_config, load_stage
    from thinwire.split._model import add_anchor, split_class
    from thinwire.split._saving import patch_peft

    if importlib.util.find_spec("accelerate"):  # no Trainer can be made without it
        from thinwire.split._trainer import patch_trainer

        patch_trainer()
    patch_peft()
    channel, name = own_channel(deadline, interface), os.fspath(name)
    catch_up()
    newest.clear()
    base, config, options = class_and_config(name, options)
    device = own_device(options.get("device_map"))
    packed = options.get("quantization_config") or getattr(config, "quantization_config", None)
    if packed is not None or options.get("device_map") is not None:
        options["device_map"] = {"": device}
    dtype = _dtype_of(options, config)
    settings = {"cuts": cuts and list(cuts), "bits": bits, "tokens": tokens, "full": full}
    settings |= {"dtype": dtype, "bits of the weights": _bits_of(packed)}
    channel.compare("split_pretrained", settings | _facts_of(config))

    with torch.random.fork_rng(devices=[]):  # the script's draws stay those of one process
        torch.default_generator.manual_seed(0)
        with torch.device("meta"):
            skeleton = base._from_config(copy.deepcopy(config), dtype=dtype)
        miniature = miniature_of(base, config)
        layout = layout_of(miniature)
        _check_cuts(name, cuts, len(layout.layers), channel.size)
        costs = costs_of(skeleton, layout, _bits_of(packed), full)
        machines, hops = measure(channel, device, dtype, costs.width, tokens)
        wanted = None if bits == "exact" else bits
        pipeline = best_pipeline(costs, machines, hops, tokens, cuts=cuts, bits=wanted)
        _check_memory(name, pipeline)
        prove(miniature, layout, pipeline.cuts)
    del miniature
    gc.collect()
    if channel.rank == 0:
        say(stages_text(name, pipeline, bits == "auto"))

    memory_before = memory_in_use(device)
    absent = layout.absent(channel.size - 1 - channel.rank, pipeline.cuts)
    model = load_stage(split_class(base), name, skeleton, absent, options | {"config": config})
    own = next(p for p in model.parameters() if not p.is_meta)
    add_anchor(model, own.new_empty(0, dtype=dtype))
    stage = Stage(model, layout, pipeline.cuts, channel, own.device)
    model._split = Split(next(_numbers), stage, pipeline, bits == "auto", memory_before)
    watch(model._split)
    newest.append(model._split)
    channel.share("the end of loading")
    return model


def _check(cuts: Any, bits: Any, tokens: Any) -> None:
    if bits not in ("auto", "exact", 8, 4):
        raise InputError(f"bits = {bits!r}; valid: 'auto', 'exact', 8, 4")
    if not isinstance(tokens, int) or tokens < 1:
        raise InputError(f"tokens = {tokens!r}; allowed: the tokens of a batch, 1 or more")
    if cuts is not None and not (
        isinstance(cuts, list | tuple | range) and all(isinstance(cut, int) for cut in cuts)
    ):
        raise InputError(f"cuts = {cuts!r}; allowed: a list of layer numbers, such as [16]")


def _check_cuts(name: str, cuts: Sequence[int] | None, num_layers: int, size: int) -> None:
    if num_layers < size:
        raise InputError(f"{name} has {num_layers} layers, too few for {size} ranks")
    if cuts is None:
        return
    rising = all(a < b for a, b in itertools.pairwise([0, *cuts, num_layers]))
    if len(cuts) != size - 1 or not rising:
        even = [num_layers * stage // size for stage in range(1, size)]
        raise InputError(
            f"cuts = {list(cuts)}: {size} ranks need {size - 1} rising layer number"
            f"{'s' * (size > 2)} from 1 to {num_layers - 1}, such as {even}"
        )


def _check_memory(name: str, pipeline: Pipeline) -> None:
    for stage, (part, machine) in enumerate(zip(pipeline.parts, pipeline.machines, strict=True)):
        if part.held > machine.memory:
            raise InputError(
                f"{name} doesn't fit with cuts={list(pipeline.cuts)}: rank "
                f"{len(pipeline.machines) - 1 - stage} ({machine.name}) would hold "
                f"{format_size(part.held)}, and has {format_size(machine.memory)} free. Add a "
                "machine, or load it with dtype='bfloat16' or a 4-bit quantization_config"
            )


def _facts_of(config: Any) -> dict[str, Any]:
    """What says which model it is, and not where it lies or who wrote it."""
    values = config.get_text_config().to_dict().items()
    own = ("_name_or_path", "transformers_version", "quantization_config")
    return {f"the model's {key}": value for key, value in values if key not in own}


def _dtype_of(options: Mapping[str, Any], config: Any) -> torch.dtype:
    asked = options.get("dtype") or options.get("torch_dtype") or "auto"
    found = (config.dtype or torch.float32) if asked == "auto" else asked
    found = getattr(torch, found, None) if isinstance(found, str) else found
    if not isinstance(found, torch.dtype):
        raise InputError(f"dtype = {asked!r}; valid: 'auto', or one dtype such as torch.bfloat16")
    return found


def _bits_of(packed: Any) -> float | None:
    """Of a quantized weight, with its scales."""
    if packed is None:
        return None
    values = packed if isinstance(packed, Mapping) else packed.to_dict()
    return (values.get("bits") or (4 if values.get("load_in_4bit") else 8)) + 0.5
