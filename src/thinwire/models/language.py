"""Open language models by name: their layer tables follow from their shapes, without torch."""

from __future__ import annotations

import math
import re
from functools import partial
from itertools import accumulate
from typing import Any

from thinwire.errors import InputError
from thinwire.models.table import LOSS_COPIES, ModelTable, Storage, TensorRow, make_layers

SEQUENCE = 1024
"""Tokens of a sample, unless another length is asked for."""

_shape = partial(dict[str, Any], kv_heads=0, head_width=0, gated=0, positions=0, norm="gain",
                 head_norm=False, bias="none", tied=False)  # fmt: skip
_nanochat = partial(_shape, vocabulary=65_536, norm="nothing")
_qwen3 = partial(_shape, vocabulary=151_936, kv_heads=8, head_width=128, head_norm=True)
_llama3 = partial(_shape, vocabulary=128_256, kv_heads=8)

SHAPES = {
    "gpt2": _shape(vocabulary=50_257, width=768, depth=12, heads=12, positions=1024,
                   norm="gain and bias", bias="all", tied=True),
    "nanochat-d12": _nanochat(width=768, depth=12, heads=6, kv_heads=6),
    "nanochat-d20": _nanochat(width=1280, depth=20, heads=10, kv_heads=10),
    "qwen2.5-0.5b": _shape(vocabulary=151_936, width=896, depth=24, heads=14, kv_heads=2,
                           gated=4864, bias="qkv", tied=True),
    "qwen3-0.6b": _qwen3(width=1024, depth=28, heads=16, gated=3072, tied=True),
    "qwen3-1.7b": _qwen3(width=2048, depth=28, heads=16, gated=6144, tied=True),
    "qwen3-4b": _qwen3(width=2560, depth=36, heads=32, gated=9728, tied=True),
    "qwen3-8b": _qwen3(width=4096, depth=36, heads=32, gated=12_288),
    "llama3.2-1b": _llama3(width=2048, depth=16, heads=32, gated=8192, tied=True),
    "llama3.2-3b": _llama3(width=3072, depth=28, heads=24, gated=8192, tied=True),
    "llama3.1-8b": _llama3(width=4096, depth=32, heads=32, gated=14_336),
    "mistral-7b": _shape(vocabulary=32_768, width=4096, depth=32, heads=32, kv_heads=8,
                         gated=14_336),
}  # fmt: skip
"""Arguments of `tasks.decoder.Shape`. nanochat as it was first released, Mistral in version 0.3."""


def split_lora(name: str) -> tuple[str, int]:
    """The base model of a name, and the rank of its adapters; 0 without any.

    >>> split_lora("gpt2+LoRA16"), split_lora("c++/model")
    (('gpt2', 16), ('c++/model', 0))
    """
    found = re.fullmatch(r"(.+)\+lora([^/]*)", name.strip(), re.IGNORECASE)
    if found is None:
        return name.strip(), 0
    if not re.fullmatch(r"[1-9][0-9]{0,3}", found[2]):
        raise InputError(f"model = {name!r}: write the adapters' rank as in {found[1]}+lora16")
    return found[1], int(found[2])


def language_table(name: str, tokens: int = SEQUENCE) -> ModelTable:
    """The table of one sample for a key of `SHAPES`, with or without "+lora16".

    A test holds it to what is counted on `tasks.decoder.Decoder`.
    """
    base, rank = split_lora(name)
    s = SHAPES[base]
    width, heads, hidden = s["width"], s["heads"], s["gated"] or 4 * s["width"]
    each, bias = s["head_width"] or width // heads, s["bias"] == "all"
    query, key = heads * each, (s["kv_heads"] or heads) * each
    rows: list[tuple[str, int, int, int]] = []
    tensors: list[tuple[str, int, tuple[int, ...]]] = []
    frozen = 0

    def layer(
        path: str, weight: tuple[int, ...] = (), bias: bool = False, macs: int = 0, kept: int = 0
    ) -> None:
        """Append a layer; `macs` and the `kept` values are per token."""
        nonlocal frozen
        shapes = {"weight": weight, "bias": weight[:1] if bias else ()}
        fixed = bool(rank) and "lora" not in path and not path.endswith("attention")
        for part, shape in shapes.items():
            if shape and fixed:
                frozen += math.prod(shape)
            elif shape:
                tensors.append((f"{path}.{part}", len(rows), shape))
        first = bool(rank) and path.startswith("blocks.0.attention.qkv") and path[-1] != "B"
        gradients = (not fixed) + (not first)  # of the weights and of the input
        rows.append((path, 2 * macs * tokens, 2 * macs * tokens * gradients, 4 * kept * tokens))

    def norm(path: str, size: int, kept: int) -> None:
        layer(path, () if s["norm"] == "nothing" else (size,), "bias" in s["norm"], kept=kept)

    def linear(path: str, inputs: int, outputs: int, bias: bool, keeps: bool = True) -> None:
        layer(path, (outputs, inputs), bias, inputs * outputs, inputs * keeps)
        if rank:
            layer(f"{path}.lora_A", (rank, inputs), macs=inputs * rank)
            layer(f"{path}.lora_B", (outputs, rank), macs=outputs * rank, kept=rank)

    layer("tokens", (s["vocabulary"], width))
    if s["positions"]:
        layer("positions", (s["positions"], width))
    for block in (f"blocks.{i}" for i in range(s["depth"])):
        norm(f"{block}.attention_norm", width, width)
        for i, outputs in enumerate((query, key, key) if s["kv_heads"] else (3 * query,)):
            linear(f"{block}.attention.qkv.{i}", width, outputs, s["bias"] != "none", i == 0)
        if s["head_norm"]:
            norm(f"{block}.attention.query_norm", each, query)
            norm(f"{block}.attention.key_norm", each, key)
        layer(f"{block}.attention", macs=2 * tokens * query, kept=3 * query + heads * tokens)
        linear(f"{block}.attention.out", query, width, bias)
        norm(f"{block}.norm", width, width)
        if s["gated"]:
            linear(f"{block}.gate", width, hidden, bias)
            layer(block, kept=3 * hidden)
        linear(f"{block}.up", width, hidden, bias, not s["gated"])
        linear(f"{block}.down", hidden, width, bias)
    norm("norm", width, width)
    head = () if s["tied"] else (s["vocabulary"], width)
    layer("head", head, macs=width * s["vocabulary"], kept=0 if rank else width)

    done = list(accumulate(row[2] for row in reversed(rows)))[::-1]
    trained = tuple(
        TensorRow(name=path, layer=at, shape=shape, order=len(tensors) - i, ready_flops=done[at])
        for i, (path, at, shape) in enumerate(tensors, start=1)
    )
    return ModelTable(
        name=name,
        batch=1,
        sample=f"sequence of {tokens} tokens",
        source="its published shape",
        layers=make_layers(rows, trained),
        tensors=trained,
        notes=(f"{frozen:,} frozen parameters are not in the table",) if frozen else (),
        storage=Storage(
            frozen_params=frozen,
            frozen_bytes=4 * frozen,
            loss_bytes=LOSS_COPIES * 4 * tokens * s["vocabulary"],
            attention_bytes=4 * tokens * s["depth"] * (2 * (query - key) + heads * tokens),
            width=width,
            vocabulary=s["vocabulary"],
            tied=s["tied"],
        ),
    )
