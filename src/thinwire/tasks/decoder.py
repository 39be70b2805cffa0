"""A decoder-only Transformer in plain torch, from the shape that its publication gives.

Shape suffixes: B batch, T tokens, C width.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import torch
import torch.nn.functional as F
from torch import nn


@dataclass(frozen=True, kw_only=True)
class Shape:
    """The sizes of a language model.

    Args:
        vocabulary: different tokens.
        width: of the residual stream.
        depth: blocks.
        heads: query heads.
        kv_heads: key and value heads; 0: as many as `heads`, from one matrix with the queries.
        head_width: 0 is `width / heads`.
        gated: width of a gated feed-forward layer; 0: a plain one, four times `width`.
        positions: rows of a learned table of positions. 0: none. Rotary positions have neither
            parameters nor matrix products and are left out, so such a model is for counting only.
        norm: what normalisations learn: "nothing", a "gain", or "gain and bias".
        head_norm: whether queries and keys are normalised by head.
        bias: the matrices that have one: "none", "qkv" or "all" in the blocks.
        tied: whether the output layer is the table of tokens.
    """

    vocabulary: int
    width: int
    depth: int
    heads: int
    kv_heads: int = 0
    head_width: int = 0
    gated: int = 0
    positions: int = 0
    norm: Literal["nothing", "gain", "gain and bias"] = "gain"
    head_norm: bool = False
    bias: Literal["none", "qkv", "all"] = "none"
    tied: bool = False


class Decoder(nn.Module):
    """From tokens (B, T) to the scores of each next token (B, T, vocabulary).

    >>> shape = Shape(vocabulary=65, width=16, depth=1, heads=2, positions=8)
    >>> Decoder(shape)(torch.zeros(3, 8, dtype=torch.long)).shape
    torch.Size([3, 8, 65])
    """

    def __init__(self, shape: Shape):
        super().__init__()
        self.tokens = nn.Embedding(shape.vocabulary, shape.width)
        self.positions = nn.Embedding(shape.positions, shape.width) if shape.positions else None
        self.blocks = nn.Sequential(*(_Block(shape) for _ in range(shape.depth)))
        self.norm = _norm(shape, shape.width)
        self.head = nn.Linear(shape.width, shape.vocabulary, bias=False)
        for table in (self.tokens, self.positions):
            if table is not None:
                nn.init.normal_(table.weight, std=shape.width**-0.5)
        if shape.tied:
            self.head.weight = self.tokens.weight

    def forward(self, input_ids: torch.Tensor) -> torch.Tensor:
        """See the class."""
        x_BTC = self.tokens(input_ids)
        if self.positions is not None:
            x_BTC = x_BTC + self.positions(torch.arange(x_BTC.shape[1], device=x_BTC.device))
        return self.head(self.norm(self.blocks(x_BTC)))


def _norm(shape: Shape, width: int) -> nn.Module:
    learns = shape.norm != "nothing"
    return nn.LayerNorm(width, elementwise_affine=learns, bias=shape.norm == "gain and bias")


class _Block(nn.Module):
    def __init__(self, shape: Shape):
        super().__init__()
        width, hidden, bias = shape.width, shape.gated or 4 * shape.width, shape.bias == "all"
        self.attention_norm = _norm(shape, width)
        self.attention = _Attention(shape)
        self.norm = _norm(shape, width)
        self.gate = nn.Linear(width, hidden, bias) if shape.gated else None
        self.up = nn.Linear(width, hidden, bias)
        self.down = nn.Linear(hidden, width, bias)

    def forward(self, x_BTC: torch.Tensor) -> torch.Tensor:
        x_BTC = x_BTC + self.attention(self.attention_norm(x_BTC))
        normed = self.norm(x_BTC)
        if self.gate is None:
            return x_BTC + self.down(F.relu(self.up(normed)))
        return x_BTC + self.down(F.silu(self.gate(normed)) * self.up(normed))


class _Attention(nn.Module):
    def __init__(self, shape: Shape):
        super().__init__()
        self._head_width = each = shape.head_width or shape.width // shape.heads
        heads = (shape.heads, *[shape.kv_heads] * 2) if shape.kv_heads else (3 * shape.heads,)
        bias = shape.bias != "none"
        self.qkv = nn.ModuleList(nn.Linear(shape.width, n * each, bias) for n in heads)
        self.query_norm = _norm(shape, each) if shape.head_norm else nn.Identity()
        self.key_norm = _norm(shape, each) if shape.head_norm else nn.Identity()
        self.out = nn.Linear(shape.heads * each, shape.width, shape.bias == "all")

    def forward(self, x_BTC: torch.Tensor) -> torch.Tensor:
        parts = [m(x_BTC).unflatten(2, (-1, self._head_width)).transpose(1, 2) for m in self.qkv]
        query, key, value = parts if len(parts) == 3 else parts[0].chunk(3, dim=1)
        grouped = key.shape != query.shape
        mixed = F.scaled_dot_product_attention(
            self.query_norm(query), self.key_norm(key), value, is_causal=True, enable_gqa=grouped
        )
        return self.out(mixed.transpose(1, 2).flatten(2))
