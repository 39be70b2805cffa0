"""Whether a loop's own count of steps decides more than what it prints and accumulates.

Dealing makes that count differ between the ranks. An evaluation or a checkpoint every so many steps
would come at different times, and a loss's weight that grows with the count would differ. None of
that shows in the first steps, so the count is followed through the loop's source. Whatever isn't
known to be harmless keeps the steps equal.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator

_REPORTING = frozenset(
    [
        "print",
        "info",
        "debug",
        "warning",
        "log",
        "write",
        "flush",
        "format",
        "join",
        "dumps",
        "append",
        "add_scalar",
        "set_description",
        "set_postfix",
        "item",
        "get_last_lr",
        "get_rank",
        "time",
        "monotonic",
        "perf_counter",
        "sleep",
        "len",
        "float",
        "int",
        "round",
        "min",
        "max",
        "sum",
        "str",
        "dict",
    ]
)
"""Functions that may get the count."""

_STEPPING = frozenset(
    [
        "step",
        "zero_grad",
        "update",
        "unscale_",
        "clip_grad_norm_",
        "clip_grad_value_",
        "parameters",
        "no_sync",
        "nullcontext",
    ]
)
"""Functions that the count may choose the time of, as in gradient accumulation."""


def line_using_count(loop: ast.For, outermost: ast.AST, file: ast.AST) -> int:
    """The first line at which the loop's count may change the training; 0 if there is none."""
    counts = {
        ast.unparse(node.target)
        for node in ast.walk(loop)
        if isinstance(node, ast.AugAssign) and isinstance(node.value, ast.Constant)
        if isinstance(node.op, ast.Add)
    }
    for node in (node for node in ast.walk(outermost) if isinstance(node, ast.If)):
        if _mentions(node.test, counts) and not loop.lineno <= node.lineno <= (
            loop.end_lineno or 0
        ):
            return node.lineno
    if isinstance(loop.target, ast.Tuple) and _enumerates(loop, file):
        counts.add(ast.unparse(loop.target.elts[0]))
    # Twice, since a value may reach an earlier line in the next step.
    return min((line for x in 2 * loop.body for line in _uses(x, counts, False)), default=0)


def _enumerates(loop: ast.For, file: ast.AST) -> bool:
    """Also by way of a name, as after `bar = tqdm(enumerate(loader))`."""
    names = {"enumerate"}
    for node in ast.walk(file):
        if isinstance(node, ast.Assign) and _mentions(node.value, {"enumerate"}):
            names.update(map(ast.unparse, node.targets))
    return _mentions(loop.iter, names)


def _uses(node: ast.AST, counts: set[str], is_timed: bool) -> Iterator[int]:
    """Add what depends on the count to `counts`. `is_timed` says that it decides if `node` runs."""
    if isinstance(node, ast.If | ast.IfExp):
        is_timed |= _mentions(node.test, counts)
    elif isinstance(node, ast.Call):
        name = ast.unparse(node.func).rpartition(".")[2]
        is_other = name == "next" or (is_timed and name not in _STEPPING)  # an iterator counts too
        if name not in _REPORTING and (is_other or _mentions(node, counts)):
            yield node.lineno
    elif isinstance(node, ast.Raise | ast.Continue) and is_timed:
        yield node.lineno
    elif isinstance(node, ast.Assign | ast.AugAssign | ast.AnnAssign):
        targets = node.targets if isinstance(node, ast.Assign) else [node.target]
        for target in targets if is_timed or _mentions(node, counts) else ():
            for part in target.elts if isinstance(target, ast.Tuple) else [target]:
                text = ast.unparse(part)
                if isinstance(part, ast.Name):
                    counts.add(text)
                elif text not in counts and not text.endswith("require_backward_grad_sync"):
                    yield node.lineno
    for child in ast.iter_child_nodes(node):
        yield from _uses(child, counts, is_timed)


def _mentions(node: ast.AST, names: set[str]) -> bool:
    named = (x for x in ast.walk(node) if isinstance(x, ast.Name | ast.Attribute | ast.Subscript))
    return any(ast.unparse(x) in names for x in named)
