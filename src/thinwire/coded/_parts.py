"""Makes several backward passes over one graph leave the gradients that a single pass would.

`Master.backward` reaches a leaf once for each coded layer above it on a residual stream. Two things
then differ from a single pass. An addition hands one tensor to both operands, so two leaves' `grad`
can share memory, and the next part would add to both. And a parameter's hooks would see each part
of its gradient, and not the sum.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch


@contextmanager
def summing_parts(roots: Iterable[torch.Tensor]) -> Iterator[None]:
    """Within, backward passes from the roots add up correctly; hooks run at the end."""
    with ExitStack() as stack:
        for leaf in _leaves(roots):
            if isinstance(leaf, torch.nn.Parameter) and hook_tables(leaf):
                stack.enter_context(_hooks_deferred(leaf))
            stack.enter_context(leaf.register_hook(partial(_unshared, leaf)))
        yield


def _leaves(roots: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """The tensors whose `grad` a backward pass from the roots fills."""
    pending = [torch.autograd.graph.get_gradient_edge(x).node for x in roots if x.requires_grad]
    nodes = {}
    while pending:
        if (node := pending.pop()) is not None and node not in nodes:
            nodes[node] = getattr(node, "variable", None)
            pending += [earlier for earlier, _ in node.next_functions]
    return [leaf for leaf in nodes.values() if leaf is not None and leaf.requires_grad]


def _unshared(leaf: torch.Tensor, grad: torch.Tensor | None) -> torch.Tensor | None:
    """Torch keeps a first gradient as it is, and adds later ones to it in place."""
    return grad.clone() if leaf.grad is None and grad is not None else grad


def hook_tables(param: torch.Tensor) -> list[dict[int, Any]]:
    """The tables of a parameter's gradient hooks, where it has any."""
    names = ("_backward_hooks", "_post_accumulate_grad_hooks")
    return [table for name in names if (table := getattr(param, name, None))]


@contextmanager
def _hooks_deferred(param: torch.Tensor) -> Iterator[None]:
    tables = [(table, dict(table)) for table in hook_tables(param)]
    earlier, param.grad = param.grad, None
    for table, _ in tables:
        table.clear()
    try:
        yield
    finally:
        total, param.grad = param.grad, earlier
        for table, hooks in tables:
            table.update(hooks)
    if total is not None:
        param.backward(total)
