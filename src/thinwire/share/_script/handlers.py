"""Whether the script would have survived an error at one of its statements.

That is asked only after a backward pass has failed away from its `backward()`. The stack of that
moment is gone by then, so the answer is read from the source of its lines.
"""

from __future__ import annotations

import ast
import builtins
import functools
import linecache
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from thinwire.share._script.devices import is_out_of_memory
from thinwire.share._script.globals import is_of_script

_EXITS = ("exit", "_exit", "quit", "abort")


@dataclass(frozen=True)
class _Line:
    file: str
    number: int
    names: dict[str, Any]


@dataclass(frozen=True)
class Handler:
    """A `try` inside a loop, by its first line.

    Attributes:
        spans_loop: Whether it also has a loop inside, as around each training of a search.
    """

    file: str
    line: int
    spans_loop: bool = field(compare=False)


@dataclass(frozen=True)
class Statement:
    """The lines of a stack, the innermost first. It keeps no frame, and so no tensor."""

    lines: Sequence[_Line]

    @staticmethod
    def here() -> Statement:
        """The statement at which the script stands."""
        lines = []
        frame = sys._getframe(1)
        while frame is not None:
            # thinwire's contexts run inside contextlib, which catches everything to pass it on.
            package = str(frame.f_globals.get("__name__")).partition(".")[0]
            is_ours = package in ("thinwire", "contextlib")
            # A lambda's line is where it was written, and not where it was called.
            if not is_ours and frame.f_code.co_name != "<lambda>":
                lines.append(_Line(frame.f_code.co_filename, frame.f_lineno, frame.f_globals))
            frame = frame.f_back
        return Statement(lines)

    def __str__(self) -> str:
        own = (line for line in self.lines if is_of_script(line.names.get("__name__")))
        line = next(own, self.lines[0])
        return f"line {line.number} of {line.file}"

    def handler_of(self, error: Exception) -> Handler | None:
        """The block at which the script would catch the error here, and go on with a loop."""
        blocks = list(self._enclosing())
        is_loop = [isinstance(node, ast.For | ast.While) for _, node in blocks]
        for depth, (line, node) in enumerate(blocks):
            if _catches(node, line, error):
                handler = Handler(line.file, node.lineno, spans_loop=any(is_loop[:depth]))
                return handler if any(is_loop[depth:]) else None
        return None

    def is_inside(self, handler: Handler) -> bool:
        """Whether that handler's block encloses this statement too."""
        places = ((line.file, node.lineno) for line, node in self._enclosing())
        return (handler.file, handler.line) in places

    @property
    def has_clearing_handler(self) -> bool:
        """Whether a handler around it calls `zero_grad`, so that half a gradient wouldn't count."""
        tries = (node for _, node in self._enclosing() if isinstance(node, ast.Try))
        handlers = [handler for node in tries for handler in node.handlers]
        return any(_name_of(node) == "zero_grad" for node in _walk(handlers))

    def _enclosing(self) -> Iterator[tuple[_Line, ast.stmt]]:
        for line in self.lines:
            source = "".join(linecache.getlines(line.file, line.names))
            for node in reversed(_blocks_around(_parsed(source), line.number)):
                yield line, node


@functools.lru_cache(maxsize=16)
def _parsed(source: str) -> ast.AST:
    try:
        return ast.parse(source)
    except (SyntaxError, ValueError):  # the file has changed, or is a notebook
        return ast.Module([], [])


def _blocks_around(node: ast.AST, number: int) -> list[ast.stmt]:
    """The statements of one function that hold a line, the outermost first."""
    blocks: list[ast.stmt] = []
    while inner := next((x for x in _statements_in(node) if _holds([x], number)), None):
        node = inner
        if isinstance(inner, ast.FunctionDef | ast.AsyncFunctionDef):
            blocks.clear()
        else:
            blocks.append(inner)
    return blocks


def _statements_in(node: ast.AST) -> Iterator[ast.stmt]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.stmt):
            yield child
        elif isinstance(child, ast.ExceptHandler | ast.match_case):
            yield from child.body


def _holds(body: Sequence[ast.stmt], number: int) -> bool:
    return body[0].lineno <= number <= (body[-1].end_lineno or 0)


def _catches(node: ast.AST, line: _Line, error: Exception) -> bool:
    if isinstance(node, ast.With):
        calls = [x.context_expr for x in node.items if isinstance(x.context_expr, ast.Call)]
        kinds = [kind for x in calls if _name_of(x.func) == "suppress" for kind in x.args]
        return any(_matches(kind, line, error) for kind in kinds)
    if not isinstance(node, ast.Try) or not _holds(node.body, line.number):
        return False
    for handler in node.handlers:
        if handler.type is None or _matches(handler.type, line, error):
            return _goes_on(handler, error)
    return False


def _matches(kind: ast.expr, line: _Line, error: Exception) -> bool:
    """Whether an error is of the class that this expression names."""
    if isinstance(kind, ast.Tuple):
        return any(_matches(item, line, error) for item in kind.elts)
    try:
        return isinstance(error, _value_of(kind, line.names))
    except (AttributeError, TypeError):  # a function has imported it, so only its name is known
        return _name_of(kind) in [base.__name__ for base in type(error).__mro__]


def _value_of(node: ast.expr, names: dict[str, Any]) -> Any:
    if isinstance(node, ast.Attribute):
        return getattr(_value_of(node.value, names), node.attr)
    if isinstance(node, ast.Name):
        return names[node.id] if node.id in names else getattr(builtins, node.id)
    return None


def _goes_on(handler: ast.ExceptHandler, error: Exception) -> bool:
    """Whether a handler ends without raising again. Its tests can only be guessed."""
    nodes = list(_walk(handler.body))
    if not any(map(_is_exit, nodes)):
        return True
    has_jump = any(isinstance(node, ast.Continue | ast.Break | ast.Return) for node in nodes)
    if any(map(_is_exit, handler.body)) and not has_jump:
        return False
    # A handler that raises some errors again nearly always looks for a lack of memory.
    tests = [node.test for node in nodes if isinstance(node, ast.If)]
    texts = [x.value for x in _walk(tests) if isinstance(x, ast.Constant) and type(x.value) is str]
    return is_out_of_memory(error) or any(x and x.lower() in str(error).lower() for x in texts)


def _is_exit(node: ast.AST) -> bool:
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        return _name_of(node.value.func) in _EXITS
    return isinstance(node, ast.Raise)


def _name_of(node: ast.AST) -> str:
    """The last name of a dotted one. Empty for any other node."""
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""


def _walk(nodes: Sequence[ast.AST]) -> Iterator[ast.AST]:
    for node in nodes:
        yield from ast.walk(node)
