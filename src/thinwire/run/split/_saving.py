"""Rank 0 writes the ordinary files of one adapter or model, and hands out what they hold."""

from __future__ import annotations

import contextlib
import copy
import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from safetensors.torch import save_file

from thinwire._base.files import write_whole
from thinwire.errors import InputError
from thinwire.run.split._copies import check_copies
from thinwire.run.split._leading import fetch_weights, leading
from thinwire.run.split._placeholder import Placeholder, placeholders_in, with_values
from thinwire.run.split._split import Split

FACTS = "thinwire_split.json"
"""Beside saved weights: the cuts and the bits that they were trained with."""
RESCUING = "saving after an error"

_INDEX, _WHOLE = "model.safetensors.index.json", "model.safetensors"
_SHARD = re.compile(r"model-\d{5}-of-\d{5}\.safetensors")
_SHARD_BYTES = 128 << 20
"""A file is written once it has so many: rank 0 holds no more of the others' weights, but for the
size of one layer."""


def split_of(model: Any) -> Split | None:
    """What a split model, or a wrapper of one, is split by."""
    modules = model.modules() if isinstance(model, torch.nn.Module) else ()
    return next((vars(m)["_split"] for m in modules if "_split" in vars(m)), None)


@contextlib.contextmanager
def saving(split: Split, folder: Path) -> Iterator[None]:
    """Within, rank 0 leads a save into this folder. Blocks.

    Raises:
        InputError: the ranks' copies of a weight differ.
    """
    with leading(split, "save_pretrained"):
        if split.channel.call != RESCUING:
            check_copies(split)
        yield
        facts = {"cuts": list(split.stage.cuts), "bits": split.stage.bits or "exact"}
        write_whole(folder / FACTS, json.dumps(facts).encode())
    split.saved_at_step = split.num_steps
    split.cutting.remember(saved=folder / FACTS)


def save_model(
    split: Split, folder: Path, original_names: bool, state: Mapping[str, Any] | None = None
) -> None:
    """Write the whole model as `save_pretrained` would, a few layers at a time, while rank 0 leads.

    Args:
        split: the model.
        folder: made if it isn't there.
        original_names: whether weights get the names and shapes of the files that they came from,
            where transformers has others for them in memory.
        state: the script's own state dict, to save in place of the model's.
    """
    from transformers.core_model_loading import revert_weight_conversion

    model, written, weight_map, total = split.model, [], {}, 0
    folder.mkdir(parents=True, exist_ok=True)
    for shard in _shards(split) if state is None else _shards_of(split, state):
        shard = revert_weight_conversion(model, shard) if original_names else shard
        written.append(folder / f".part-{len(written)}")
        save_file({k: v.contiguous() for k, v in shard.items()}, written[-1], {"format": "pt"})
        weight_map |= dict.fromkeys(shard, len(written))
        total += sum(x.nbytes for x in shard.values())
    for old in folder.iterdir():
        if old.name in (_INDEX, _WHOLE) or _SHARD.fullmatch(old.name):
            old.unlink()
    file_of = f"model-{{:05d}}-of-{len(written):05d}.safetensors".format
    for number, path in enumerate(written, start=1):
        path.rename(folder / (file_of(number) if len(written) > 1 else _WHOLE))
    if len(written) > 1:
        files = {key: file_of(number) for key, number in weight_map.items()}
        index = {"metadata": {"total_size": total}, "weight_map": files}
        write_whole(folder / _INDEX, json.dumps(index, indent=2).encode())
    model.config.dtype, model.config.architectures = model.dtype, [type(model).__name__]
    model.config.save_pretrained(folder)
    model.generation_config.save_pretrained(folder)


def _shards(split: Split) -> Iterator[dict[str, torch.Tensor]]:
    model, places = split.model, split.stage.layout.places
    state = model.state_dict(keep_vars=True)
    inside = tuple(f"{name}." for name in places)
    dropped = _not_saved(model)
    shard = {k: v.detach() for k, v in state.items() if not k.startswith(inside)}
    for name in places:
        keys = [key for key in state if key.startswith(f"{name}.") and key not in dropped]
        if keys:
            found = fetch_weights(split, [name])
            _check_complete(keys, found, min(split.ranks_of(name)))
            shard |= {k: v for k, v in found.items() if k not in dropped}
        if sum(x.nbytes for x in shard.values()) >= _SHARD_BYTES:
            yield shard
            shard = {}
    if shard:
        yield shard


def _shards_of(split: Split, state: Mapping[str, Any]) -> Iterator[dict[str, torch.Tensor]]:
    dropped, shard = _not_saved(split.model), {}
    for key, x in state.items():
        if key not in dropped:
            shard[key] = with_values(x, "save_pretrained")
        if sum(x.nbytes for x in shard.values()) >= _SHARD_BYTES:
            yield shard
            shard = {}
    if shard:
        yield shard


def _not_saved(model: Any) -> set[str]:
    """The keys that a model's files leave out. A merge of adapters may have untied some weights."""
    state = model.state_dict(keep_vars=True)
    tied = {k for k, v in model.all_tied_weights_keys.items() if state.get(k) is state.get(v)}
    return {*tied, *(model._keys_to_ignore_on_save or ())}


def _check_complete(keys: list[str], weights: dict[str, torch.Tensor], rank: int) -> None:
    if missing := [key for key in keys if key not in weights]:
        raise InputError(
            f"the split model can't be saved: rank {rank} has no {missing[0]}. All ranks must "
            "change the model alike"
        )


def whole_adapters(
    model: Any, state: Mapping[str, Any] | None = None, embeddings: Any = "auto"
) -> dict[str, torch.Tensor]:
    """A state dict with the values of all that PEFT saves of it, while rank 0 leads. Blocks.

    Args:
        model: a model with adapters.
        state: the script's own state dict, in place of the model's.
        embeddings: PEFT's `save_embedding_layers`.
    """
    from peft import get_peft_model_state_dict

    weights: Mapping[str, Any] = model.state_dict() if state is None else state
    saved = [
        get_peft_model_state_dict(model, dict(weights), name, save_embedding_layers=embeddings)
        for name in model.peft_config
    ]
    wanted = {id(x) for x in placeholders_in(saved)}
    remote = {k: x for k, x in weights.items() if isinstance(x, Placeholder) and id(x) in wanted}
    return {**weights, **with_values(remote, "save_pretrained")}


def fetch_values(split: Split, weights: list[torch.Tensor]) -> list[torch.Tensor | None]:
    """The values of other ranks' parameters and buffers, or None for those that this rank can't
    have. Only rank 0 can have any, and none that is quantized. Blocks."""
    if split.channel.rank or split.channel.interrupted:
        return [None] * len(weights)
    by_weight = split.names_by_rank(buffers=True)
    names = [by_weight[x][min(by_weight[x])] if x in by_weight else None for x in weights]
    split.has_fetched = True
    with leading(split, "reading a weight"):
        values = fetch_weights(split, [name for name in names if name])
    pairs = zip(weights, (values.get(name or "") for name in names), strict=True)
    return [
        value.to(x.dtype) if value is not None and _stands_for(x, value) else None
        for x, value in pairs
    ]


def _stands_for(placeholder: torch.Tensor, value: torch.Tensor) -> bool:
    same_kind = value.is_floating_point() == placeholder.is_floating_point()
    return same_kind and value.shape == placeholder.shape


def load_model(split: Split, folder: Path) -> None:
    """Give each rank its weights of a saved model, while rank 0 leads. Blocks.

    Raises:
        InputError: the folder lacks some.
    """
    model, channel = split.model, split.channel
    files = [folder / _WHOLE] if (folder / _WHOLE).exists() else []
    files = files or sorted(path for path in folder.iterdir() if _SHARD.fullmatch(path.name))
    places: dict[str, Path] = {}
    for path in files:
        with safe_open(path, "pt") as file:
            places |= dict.fromkeys(file.keys(), path)
    ties = model.all_tied_weights_keys
    sources = {key: key if key in places else ties.get(key) for key in model.state_dict()}
    if missing := [key for key, source in sources.items() if source not in places]:
        raise InputError(f"{folder} is no checkpoint of this model: it has no {missing[0]}")

    def weights_of(rank: int) -> Iterator[dict[str, torch.Tensor]]:
        for key, source in sources.items():
            if rank in split.ranks_of(key):
                with safe_open(places[source or key], "pt") as file:
                    yield {key: file.get_tensor(source)}

    for weights in weights_of(0):
        model.load_state_dict(weights, strict=False)
    for rank in channel.others:
        channel.post(rank, "set weights")
        channel.send_all(rank, weights_of(rank))


def load_optimizer(split: Split, optimizer: Any, path: Path) -> None:
    """Give each rank its part of one process's optimizer state, while rank 0 leads. Blocks.

    Raises:
        InputError: it is the state of other parameters.
    """
    whole = torch.load(path, map_location="cpu", weights_only=True, mmap=True)
    groups, holders = whole["param_groups"], split.holders()
    params = [param for group in optimizer.param_groups for param in group["params"]]
    numbers = [number for group in groups for number in group["params"]]
    if len(params) != len(numbers):
        raise InputError(
            f"{path} has the state of {len(numbers)} parameters, and {len(params)} are trained now"
        )
    ranks = {number: holders.get(param, ()) for number, param in zip(numbers, params, strict=True)}
    for rank in split.channel.others:
        own = [item for item in whole["state"].items() if rank in ranks[item[0]]]
        split.channel.post(rank, "set optimizer")
        split.channel.send_all(rank, [groups, *own])
    own = {number: state for number, state in whole["state"].items() if 0 in ranks[number]}
    # A copy, since the optimizer would otherwise go on using a file that is soon deleted.
    optimizer.load_state_dict(copy.deepcopy({"param_groups": groups, "state": own}))
