"""Walks autograd's graph from a script's loss."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any


def nodes_behind(outputs: Iterable[Any]) -> Iterator[Any]:
    """The nodes of autograd's graph behind some tensors, the nearest first. A leaf's node has the
    tensor as `variable`."""
    nodes = deque(getattr(output, "grad_fn", None) for output in outputs)
    seen = set()
    while nodes:
        node: Any = nodes.popleft()
        if node is not None and node not in seen:
            seen.add(node)
            nodes.extend(parent for parent, _ in node.next_functions)
            yield node
