"""What a script's source divides a variable by. Most totals are divided only after an epoch."""

from __future__ import annotations

import ast
import functools
import linecache
from types import CodeType
from typing import NamedTuple

from thinwire.loop.base._code import calls_in, last_name


class Uses(NamedTuple):
    """The products and quotients in which a name stands.

    Attributes:
        divisors: the names in each divisor below it.
        divides: whether it stands in a divisor itself.
        is_scaled: whether it is multiplied by more than a literal, such as the number of ranks.
    """

    divisors: list[list[str]]
    divides: bool
    is_scaled: bool


def uses_of(name: str, code: CodeType | str | None) -> Uses:
    """Look for a variable, an attribute or a key in a function or a file."""
    operations = _operations(code) if code else []
    quotients = [(left, right) for is_product, left, right in operations if not is_product]
    return Uses(
        divisors=[sorted(right) for left, right in quotients if name in left],
        divides=any(name in right for _, right in quotients),
        is_scaled=any(
            x and left and right and name in left | right for x, left, right in operations
        ),
    )


@functools.cache
def _operations(code: CodeType | str) -> list[tuple[bool, set[str], set[str]]]:
    """Whether each is a product, and the names on its two sides."""
    lines = linecache.getlines(code if isinstance(code, str) else code.co_filename)
    inside = range(len(lines) + 1) if isinstance(code, str) else {x[2] for x in code.co_lines()}
    operations = []
    for node in ast.walk(ast.parse("".join(lines))):
        if not isinstance(node, ast.BinOp | ast.AugAssign) or node.lineno not in inside:
            continue
        if isinstance(node.op, ast.Mult | ast.Div | ast.FloorDiv):
            sides = (
                (node.left, node.right)
                if isinstance(node, ast.BinOp)
                else (node.target, node.value)
            )
            left, right = map(_variables_in, sides)
            operations.append((isinstance(node.op, ast.Mult), left, right))
    return operations


def _variables_in(expression: ast.expr) -> set[str]:
    """A meter's `self.sum` has nothing to do with a call of `x.sum()`."""
    called = [node.func for node in calls_in([expression])]
    return {last_name(node) for node in ast.walk(expression) if node not in called} - {""}
