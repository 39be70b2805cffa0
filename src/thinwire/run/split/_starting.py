"""The start of a split: the ranks meet, choose the cuts, prove them, and load their stages."""

from __future__ import annotations

import copy
import functools
import gc
import importlib.util
import itertools
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch

from thinwire.errors import InputError
from thinwire.loop.launch import current_launch
from thinwire.run.split._cards import own_device
from thinwire.run.split._channel import Channel
from thinwire.run.split._costs import Shapes
from thinwire.run.split._cutting import Cutting, likely_usage
from thinwire.run.split._files import patch_files
from thinwire.run.split._gradients import catch_up, watch
from thinwire.run.split._hollow import layout_without_weights
from thinwire.run.split._layout import Layout, layout_of
from thinwire.run.split._leading import asking_forward
from thinwire.run.split._loading import class_and_config, load_stage
from thinwire.run.split._machines import measure, memory_in_use
from thinwire.run.split._miniature import miniature_of
from thinwire.run.split._model import add_anchor, mark_state_dicts, split_class
from thinwire.run.split._peft import patch_peft
from thinwire.run.split._proof import prove
from thinwire.run.split._random import adopt_all_states, draw_in_turn
from thinwire.run.split._ranks import newest, own_channel
from thinwire.run.split._saving import fetch_values
from thinwire.run.split._split import Split
from thinwire.run.split._stage import Stage
from thinwire.run.split._telling import say, stages_text

_numbers = itertools.count()


def start_split(
    name: str, arguments: Mapping[str, Any], options: Mapping[str, Any], base: Any = None
) -> Any:
    """This rank's part of a model. All ranks call. Blocks.

    Args:
        name: the model's name or folder.
        arguments: the keyword arguments of `split_pretrained` itself.
        options: the arguments of `from_pretrained`.
        base: the model's class; by default that of `AutoModelForCausalLM`.
    """
    given = {key: arguments[key] for key in ("bits", "tokens", "full", "head")}
    given["cuts"], proof = arguments["cuts"] and list(arguments["cuts"]), arguments["proof"]
    if importlib.util.find_spec("accelerate"):  # a loop of one's own does without it
        from thinwire.run.split._trainer import patch_trainer

        patch_trainer()
    patch_peft()
    patch_files()
    channel = own_channel(arguments["deadline"], arguments["interface"])
    catch_up()
    base, config, options = class_and_config(name, options, base)
    packed = options.get("quantization_config") or getattr(config, "quantization_config", None)
    dtype, weight_bits = _dtype_of(options, config), _bits_of(packed)
    settings = {**given, "dtype": dtype, "bits of the weights": weight_bits}
    channel.compare("split_pretrained", settings | _facts_of(config))
    newest.clear()  # not before rank 0 is here, which may have been saving the model before
    device = own_device(channel, options.get("device_map"))
    if packed is not None or options.get("device_map") is not None:
        options["device_map"] = {"": device}

    cards = [] if device.type == "cpu" else [device]
    with torch.random.fork_rng(cards, device_type=device.type):  # the script's draws stay its own
        torch.default_generator.manual_seed(0)
        with torch.device("meta"):
            skeleton = base._from_config(copy.deepcopy(config), dtype=dtype)
        miniature, layout = _miniature_and_layout(base, config, skeleton, device, proof)
        _check_cuts(name, given["cuts"], len(layout.layers), channel.size)
        shapes = Shapes(skeleton, layout, weight_bits)
        cutting = _choose(name, shapes, channel, device, dtype, weight_bits, given)
        if proof:
            prove(miniature, layout, cutting.pipeline.cuts)
    del miniature
    gc.collect()
    if channel.rank == 0:
        _announce(cutting, given["bits"] == "auto", proof)

    memory_before, cuts = memory_in_use(device), cutting.pipeline.cuts
    absent = layout.absent(cutting.order.index(channel.rank), cuts)
    adopt_all_states(channel)
    in_turn = functools.partial(draw_in_turn, channel, cutting.order)
    options["config"] = config
    model = load_stage(split_class(base), name, skeleton, absent, options, in_turn)
    _adopt(model, layout, cutting, channel, dtype, given["bits"] == "auto", memory_before)
    channel.share("the end of loading")
    current_launch().on_start(model)
    return model


def _miniature_and_layout(
    base: Any, config: Any, skeleton: Any, device: torch.device, proof: bool
) -> tuple[Any, Layout]:
    """Without the proof, a model may lack a miniature."""
    try:
        miniature = miniature_of(base, config, device)
    except InputError:
        if proof:
            raise
        return None, layout_without_weights(skeleton)
    return miniature, layout_of(miniature)


def _choose(
    name: str,
    shapes: Shapes,
    channel: Channel,
    device: torch.device,
    dtype: torch.dtype,
    weight_bits: float | None,
    given: Mapping[str, Any],
) -> Cutting:
    head = given["head"]
    if head is not None and head not in range(channel.size):
        raise InputError(f"head = {head!r}; allowed: a rank from 0 to {channel.size - 1}")
    guess = likely_usage(dtype, weight_bits is not None, given["full"])
    machines, hops = measure(channel, device, dtype, shapes.width, given["tokens"] or guess.tokens)
    cutting = Cutting(name, shapes, channel, device, machines, hops)
    least = replace(guess, value_bytes=dtype.itemsize)
    bits = None if given["bits"] == "exact" else given["bits"]
    cutting.choose(guess, least, {**given, "bits": bits}, [dtype, weight_bits, shapes.width])
    return cutting


def _announce(cutting: Cutting, chosen_bits: bool, proof: bool) -> None:
    remark = ", as in its last saved run" * cutting.resumed + "."
    remark += " A miniature of it has the same gradients whole and split." * proof
    say(stages_text(cutting.name, cutting.pipeline, cutting.order, chosen_bits, remark))
    if not proof:
        warnings.warn(
            f"thinwire: with proof=False, nothing has shown that {cutting.name} can be split. If "
            "its layers need more than the hidden states of the layer before, it trains wrongly",
            stacklevel=4,
        )


def _adopt(
    model: Any,
    layout: Layout,
    cutting: Cutting,
    channel: Channel,
    dtype: torch.dtype,
    chosen_bits: bool,
    memory_before: int,
) -> None:
    """Make a loaded stage a part of the split model."""
    own = next(p for p in model.parameters() if not p.is_meta)
    add_anchor(model, own.new_empty(0, dtype=dtype))
    stage = Stage(model, layout, cutting.pipeline.cuts, channel, own.device, cutting.order)
    split = model._split = Split(next(_numbers), stage, cutting, chosen_bits, memory_before)
    stage.ask = functools.partial(asking_forward, split)
    split.fetch = functools.partial(fetch_values, split)
    split.mark_placeholders()
    mark_state_dicts(model)
    watch(split)
    newest.append(split)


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
