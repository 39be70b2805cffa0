"""A script's calls, as a backward pass finds them in autograd's graph."""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn

from thinwire._base.torch_internals import gradient_hooks, node_number, view_base
from thinwire.share._calls.task import Inputs, sources_of
from thinwire.share._script.trees import tensors_of

Edge = tuple[Any, int]
"""A node of the graph, and the position among its results."""

INNER = "the loss uses a value from inside its call that it doesn't return"
DOUBLE = "the script differentiates its gradient"
INSPECTED = "the script reads the gradient of one of its outputs"

_MAX_NODES = 64
"""A longer path from an input to its leaves is that of a model, and not of a few conversions."""


class PlainLeaf(torch.Tensor):
    """The base of thinwire's own classes for an input, which still counts as a plain tensor."""


@dataclass(eq=False)
class MarkedCall:
    """A training call. The nodes of its outputs hold it, so it lives as long as its graph.

    The router makes it by `before`, and calls `mark` once a way has computed the call.

    Attributes:
        model: The `ModelWays`. Weak, since a kept loss must not keep a deleted model alive.
        of_adapters: Whether the model trains LoRA and little else.
        sources: The edges of the graph that lead to its inputs.
        inputs: Those that need a gradient, and their leaves. None if a model has computed one.
        is_training: The model's mode in the call.
        own_hooks: The ids of the hooks that the call itself has put on its outputs. They run
            wherever its backward pass does.
        record: What the call's way needs for the backward pass. Only that way reads it.
    """

    model: weakref.ref[Any]
    of_adapters: bool
    sources: list[Edge]
    inputs: list[weakref.ref[torch.Tensor]] | None
    is_training: bool
    outputs: list[weakref.ref[torch.Tensor]] = field(default_factory=list)
    own_hooks: set[int] = field(default_factory=set)
    record: object = None

    @staticmethod
    def before(model: object, of_adapters: bool, module: nn.Module, inputs: Inputs) -> MarkedCall:
        """Note a call before it runs, since it may write to its inputs."""
        sources = sources_of(inputs)
        leaves = _plain_leaves(sources)
        plain = None if leaves is None else list(map(weakref.ref, [*sources, *leaves]))
        return MarkedCall(weakref.ref(model), of_adapters, _edges(sources), plain, module.training)

    @property
    def plain_inputs(self) -> list[torch.Tensor]:
        """Those of `inputs` that the script still has."""
        return _alive(self.inputs or ())

    def mark(self, outputs: list[torch.Tensor], nodes: range, record: object) -> None:
        """Put this into the call's graph, which has the nodes of these numbers."""
        self.record = record
        self.outputs = [weakref.ref(tensor) for tensor in outputs if tensor.grad_fn is not None]
        self.own_hooks = {key for tensor in outputs for key in gradient_hooks(tensor)}
        for index, tensor in enumerate(outputs):
            # Writing into a view goes back to its base.
            for node, slot in _edges((tensor, view_base(tensor))):
                if node_number(node) in nodes:
                    node.metadata.setdefault(("thinwire", slot), (self, []))[1].append(index)

    def is_inspected(self, wanted: list[torch.Tensor]) -> bool:
        """Whether the script asks for the gradient of one of several outputs."""
        return len(self.outputs) > 1 and any(
            gradient_hooks(x).keys() - self.own_hooks or x.retains_grad or id(x) in map(id, wanted)
            for x in _alive(self.outputs)
        )


def walk(roots: list[torch.Tensor]) -> Iterator[tuple[Edge, tuple[MarkedCall, list[int]] | None]]:
    """The graph's edges, each with its call and outputs if it has a mark. Calls are skipped."""
    pending = _edges(roots)
    seen = set()
    while pending:
        node, slot = edge = pending.pop()
        if node is not None and edge not in seen:
            seen.add(edge)
            mark = node.metadata.get(("thinwire", slot))
            pending += mark[0].sources if mark else node.next_functions
            yield edge, mark


def _plain_leaves(sources: Sequence[torch.Tensor]) -> list[torch.Tensor] | None:
    """The leaves that these inputs come from. None if one is a weight, or they lie far back."""
    leaves = [source for source in sources if source.grad_fn is None]
    pending = [source.grad_fn for source in sources if source.grad_fn is not None]
    seen = set()
    while pending and len(seen) <= _MAX_NODES:
        node = pending.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        pending += [child for child, _ in node.next_functions]
        leaf = getattr(node, "variable", None)
        if leaf is not None:
            leaves.append(leaf)
    is_plain = all(type(leaf) is torch.Tensor or isinstance(leaf, PlainLeaf) for leaf in leaves)
    return leaves if is_plain and not pending else None


def _alive(references: Sequence[weakref.ref[torch.Tensor]]) -> list[torch.Tensor]:
    tensors = (reference() for reference in references)
    return [tensor for tensor in tensors if tensor is not None]


def _edges(tree: Any) -> list[Edge]:
    return [(x.grad_fn, x.output_nr) for x in tensors_of(tree) if x.grad_fn is not None]
