"""Requests and replies: plain values, arrays and tensors as bytes, without pickle."""

from __future__ import annotations

import io
from typing import Any

import msgspec
import numpy as np
import torch

_ARRAY, _TENSOR = 1, 2


def to_bytes(tree: Any) -> bytes:
    """Encode nested dicts and lists. Tuples become lists."""
    return msgspec.msgpack.encode(tree, enc_hook=_encode)


def from_bytes(data: bytes) -> Any:
    """The inverse of `to_bytes`."""
    return msgspec.msgpack.decode(data, ext_hook=_decode)


def _encode(value: Any) -> Any:
    if isinstance(value, np.generic):
        return value.item()
    tensor = isinstance(value, torch.Tensor)
    np.save(data := io.BytesIO(), value.numpy(force=True) if tensor else value, allow_pickle=False)
    return msgspec.msgpack.Ext(_TENSOR if tensor else _ARRAY, data.getbuffer())


def _decode(kind: int, data: memoryview) -> Any:
    array = np.lib.format.read_array(io.BytesIO(data), allow_pickle=False)
    return torch.from_numpy(array) if kind == _TENSOR else array
