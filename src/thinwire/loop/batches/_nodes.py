"""What a node of autograd's graph tells about itself by torch's private names."""

from __future__ import annotations

import functools
from typing import Any

import torch

from thinwire._base.torch_internals import find

_builtin_nodes = find("_C._functions")


def gradient_shapes(node: Any) -> list[tuple[int, ...]]:
    """The shapes of the gradients that a node takes, and so of the forward operation's results."""
    return [tuple(metadata.shape) for metadata in getattr(node, "_input_metadata", ())]


def is_builtin_node(node: Any) -> bool:
    """Whether a node is torch's own, and no `autograd.Function`, extension or compiled graph."""
    return getattr(_builtin_nodes, type(node).__name__, None) is type(node)


def has_saving_hooks(node: Any) -> bool:
    """Whether a hook supplies the tensors that a node has saved, as under checkpointing. It is
    taken to do so if torch doesn't tell."""
    for name in _saved_names(type(node)):
        saved = getattr(node, name)
        for tensor in saved if isinstance(saved, tuple | list) else [saved]:
            if tensor is not None and getattr(tensor, "unpack_hook", True) is not None:
                return True
    return False


def saved_constants(node: Any) -> list[torch.Tensor]:
    """The tensors without a gradient that a node has saved, if no hook supplies them."""
    saved = [getattr(node, name.removeprefix("_raw")) for name in _saved_names(type(node))]
    return [x for x in saved if isinstance(x, torch.Tensor) and not x.requires_grad]


@functools.cache
def _saved_names(kind: type) -> list[str]:
    return [name for name in vars(kind) if name.startswith("_raw_saved_")]
