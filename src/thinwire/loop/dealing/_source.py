"""Whether a script's loop takes as many batches as its loader gives.

Most obstacles to dealing show in the first steps. A loop that stops at a count of its own shows
nothing until the fastest rank stops, when it is too late. So that is read from the source.
"""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
import os
from collections.abc import Iterator

from thinwire.loop.dealing._counters import line_using_count

_LIMITING = ("zip", "islice", "takewhile")


def why_loop_counts(is_strict: bool) -> str:
    """Why the loop that is asking for a batch may not run to its loader's end; "" if it will.

    Args:
        is_strict: whether any use of the loop's count is a reason too, but to print or accumulate.
    """
    frame = inspect.currentframe()
    # Progress bars and loggers pass the batches on as generators.
    while frame is not None and (
        frame.f_code.co_flags & inspect.CO_GENERATOR
        or frame.f_globals.get("__name__", "").startswith("thinwire.")
    ):
        frame = frame.f_back
    assert frame is not None
    file = frame.f_code.co_filename
    source = "".join(linecache.getlines(file, frame.f_globals))
    reason = why_line_counts(source, frame.f_lineno, is_strict)
    return reason and f"the loop at {os.path.basename(file)}:{frame.f_lineno} {reason}"


@functools.lru_cache(maxsize=8)
def why_line_counts(source: str, line: int, is_strict: bool = False) -> str:
    """See `why_loop_counts`.

    >>> why_line_counts("for x in loader: train(x)", 1)
    ''
    >>> why_line_counts("for step in range(9): train(next(batches))", 1)
    "isn't a `for` over the loader"
    """
    try:
        nodes = list(ast.walk(ast.parse(source)))
    except SyntaxError:  # the file has been edited since the start
        nodes = []
    loops = [node for node in nodes if isinstance(node, ast.For | ast.While)]
    around = [loop for loop in loops if loop.lineno <= line <= (loop.end_lineno or 0)]
    inner = around[-1] if around else None
    if not isinstance(inner, ast.For) or line > (inner.iter.end_lineno or 0):
        return "isn't a `for` over the loader"
    calls = [node.func for node in ast.walk(inner.iter) if isinstance(node, ast.Call)]
    names = [ast.unparse(call).rpartition(".")[2] for call in calls]
    if names[:1] == ["range"]:
        return "isn't a `for` over the loader"
    if any(name in _LIMITING for name in names) or any(_exits(inner)):
        return "can stop before the loader's end"
    if any(isinstance(loop, ast.While) for loop in around):
        return "is inside a `while`, which may count steps"
    if is_strict and (used := line_using_count(inner, around[0], nodes[0])):
        return f"goes by its own count of steps in line {used}"
    return ""


def _exits(parent: ast.AST, nested: bool = False) -> Iterator[ast.AST]:
    """The statements that leave a loop."""
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.Return) or (isinstance(node, ast.Break) and not nested):
            yield node
        elif not isinstance(node, ast.FunctionDef):
            yield from _exits(node, nested or isinstance(node, ast.For | ast.While))
