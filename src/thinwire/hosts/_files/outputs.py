"""The strings of a program that only name what it writes, such as the file of its model."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence

_WRITER = re.compile(r"save.*|.*_save|dump|to_(csv|json|parquet|pickle|excel)|imwrite|write_.*")

_ONLY_SHOWS = ("print", "info", "debug")


def only_written(nodes: Sequence[ast.AST]) -> set[str]:
    """The strings that a file gives only to calls which write, directly or by a variable or option.

    Args:
        nodes: All of the file's syntax tree.

    >>> code = "out = 'a.pt'; save(m, out); load('b.pt'); save(m, 'b.pt'); open('log', 'w')"
    >>> sorted(only_written(list(ast.walk(ast.parse(code)))))
    ['a.pt', 'log', 'w']
    """
    calls = [node for node in nodes if type(node) is ast.Call]
    written = {node for call in calls if writes(call) for node in _operands(call)}
    if not written:
        return set()
    shown = {x for call in calls if name_of(call.func) in _ONLY_SHOWS for x in _operands(call)}
    uses = [x for x in nodes if isinstance(x, ast.Name | ast.Attribute) and type(x.ctx) is ast.Load]
    outputs = {name_of(use) for use in uses if use in written}
    outputs -= {name_of(use) for use in uses if use not in written and use not in shown}
    for name, value in _bindings(nodes):
        if name in outputs:
            written.update(_operands(value))
    texts = [x for x in nodes if type(x) is ast.Constant and type(x.value) is str]
    others = {text.value for text in texts if text not in written and text not in shown}
    return {str(text.value) for text in texts if text in written and text.value not in others}


def writes(call: ast.Call) -> bool:
    """Whether a call writes a file."""
    function = name_of(call.func)
    if function != "open":
        return _WRITER.fullmatch(function) is not None
    arguments = [*call.args, *(keyword.value for keyword in call.keywords)]
    modes = [x.value for x in arguments if type(x) is ast.Constant and type(x.value) is str]
    return any(re.fullmatch("[wax][bt]?", mode) for mode in modes)


def _operands(node: ast.AST) -> Iterator[ast.AST]:
    """An expression's parts, without those of calls that do more than to build a path."""
    yield node
    for child in ast.iter_child_nodes(node):
        if type(child) is not ast.Call or name_of(child.func) in ("Path", "join", "str"):
            yield from _operands(child)


def _bindings(nodes: Sequence[ast.AST]) -> Iterator[tuple[str, ast.AST]]:
    """Each variable or option of argparse with its value."""
    for node in nodes:
        match node:
            case ast.Assign([target], value) | ast.AnnAssign(target, _, ast.expr() as value):
                if type(value) is not ast.Call or name_of(value.func) in ("Path", "join"):
                    yield name_of(target), value
            case ast.Call(ast.Attribute(attr="add_argument"), [*_, ast.Constant(str(flag))]):
                defaults = [keyword.value for keyword in node.keywords if keyword.arg == "default"]
                yield from ((flag.lstrip("-").replace("-", "_"), value) for value in defaults)


def name_of(expression: ast.AST) -> str:
    """The last name in `out` or in `args.out`."""
    return getattr(expression, "id", None) or getattr(expression, "attr", "")
