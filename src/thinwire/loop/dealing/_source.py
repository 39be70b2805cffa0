"""The one check, for all methods, of whether a script's loop could tell that its steps differ.

Some obstacles to dealing show in the first steps (`_epoch.py`). A loop that goes by a count of its
own shows nothing until it is too late, so that is read from the source.
"""

from __future__ import annotations

import ast
import functools
import linecache
import os
from collections.abc import Iterator, Mapping, Sequence
from types import ModuleType
from typing import Any

from torch.optim import Optimizer

from thinwire._base.advice import method_words
from thinwire.loop.base._code import Code, Names, calls_in, last_name
from thinwire.loop.core._loop import Loop
from thinwire.loop.dealing._averages import Averages
from thinwire.loop.dealing._counters import Counters
from thinwire.loop.dealing._surroundings import Surroundings
from thinwire.methods import Method
from thinwire.methods.table import settings_of

_LIMITING = ("zip", "islice", "takewhile")

_LONGEST = 1 << 20
"""Characters of the script's own code that are read. That many take some seconds."""


class LoopCheck:
    """Checks the loops of one training. Its methods look at the loop that is asking for a batch.
    The ranks may find different reasons, since their scripts hold different objects.

    Args:
        loop: has yet to take its first step.
        asked: the method as the user has named it.

    Attributes:
        own_lengths: see `Counters`.
    """

    def __init__(self, loop: Loop, asked: Method):
        self.own_lengths: set[tuple[str, int]] = set()
        self._loop = loop
        self._is_overruled = getattr(asked, "pace", "") == "speed"
        self._averages = None if self._is_overruled else Averages(loop)
        self._reasons: dict[tuple[str, int], str] = {}

    def why_it_tells(self, loader: Any) -> str:
        """How the loop could tell that its steps differ; "" if it can't, or if the user says so."""
        around = Surroundings()
        if self._reasons:  # after an epoch, a new copy of the weights is rather the best model
            self._averages = None
        key = around.loops[-1].f_code.co_filename, around.loops[-1].f_lineno
        if key not in self._reasons:
            self._reasons[key] = self._read(around, loader)
        return self._with_remedy(self._reasons[key] or self._average(around))

    def why_it_averages(self) -> str:
        """The part of that answer which may change in the first steps."""
        return self._with_remedy(self._average(Surroundings()))

    def _read(self, around: Surroundings, loader: Any) -> str:
        sources = around.sources()
        if sum(map(len, sources.values())) > _LONGEST:
            return f"the loop at {loop_place()} has too much code around it to be checked"
        places = [(frame.f_code.co_filename, frame.f_lineno) for frame in around.loops]
        try:
            counters = counters_in(sources, places, _names(around, loader))
        except RecursionError:
            return f"the loop at {loop_place()} has code around it that is nested too deeply"
        self.own_lengths |= counters.own_lengths
        return next(iter(counters.reasons), "")

    def _average(self, around: Surroundings) -> str:
        holder = self._averages and self._averages.holder(around)
        if not holder:
            return ""
        return f"the loop at {loop_place()} may keep a moving average of the weights, in `{holder}`"

    def _with_remedy(self, reason: str) -> str:
        if self._is_overruled or not reason:
            return ""
        method = self._loop.method
        if method.num_servers:
            name, settings = type(method).__name__.lower(), settings_of(method)
        else:
            name, settings = "continuous", {}
        return f"{reason} ({method_words(name, **settings, pace='speed')} overrules that)"


def counters_in(
    sources: Mapping[str, str], places: Sequence[tuple[str, int]], names: Names
) -> Counters:
    """Follow the counts of the loops that begin in these files and lines."""
    trees = {file: _Unpaired().visit(_parsed(source)) for file, source in sources.items()}
    found = (_loops_around(trees[file], line)[-1:] for file, line in places)
    loops = [loop for inner in found for loop in inner if isinstance(loop, ast.For)]
    return Counters(Code(trees, loops, names))


class _Unpaired(ast.NodeTransformer):
    """Turns `a, b = c, d` into two assignments, so that each name gets only its own value."""

    def visit_Assign(self, node: ast.Assign) -> ast.AST | list[ast.AST]:
        target, value = node.targets[0], node.value
        if node.targets[1:] or not (isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple)):
            return node
        has_star = any(isinstance(x, ast.Starred) for x in (*target.elts, *value.elts))
        if has_star or len(target.elts) != len(value.elts) or not value.elts:
            return node
        pairs = zip(target.elts, value.elts, strict=True)
        return [ast.copy_location(ast.Assign([name], part), node) for name, part in pairs]


def _names(around: Surroundings, loader: Any) -> Names:
    named = [(held.name, held.value) for held in around.objects if held.name]
    parts = {id(x) for x in (loader, loader.sampler, loader.batch_sampler)}
    foreign = [(name, value) for name, value in named if not around.owns(value)]
    return Names(
        loaders=frozenset(["sampler", "batch_sampler", *(n for n, x in named if id(x) in parts)]),
        optimizers=frozenset(name for name, x in named if issubclass(type(x), Optimizer)),
        libraries=frozenset(name for name, x in foreign if issubclass(type(x), ModuleType)),
        foreign=frozenset(name for name, _ in foreign),
    )


def loop_place() -> str:
    """The file and line of the loop that is asking for a batch."""
    frame = Surroundings().loops[-1]
    return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


def why_loop_stops() -> str:
    """Why the loop that is asking for a batch may not run to its loader's end; "" if it will. The
    answer is equal on all ranks, and no setting overrules it."""
    frame = Surroundings().loops[-1]
    source = "".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals))
    reason = why_line_stops(source, frame.f_lineno)
    return reason and f"the loop at {loop_place()} {reason}"


@functools.lru_cache(maxsize=8)
def why_line_stops(source: str, line: int) -> str:
    """See `why_loop_stops`.

    >>> why_line_stops("for x in loader: train(x)", 1)
    ''
    >>> why_line_stops("for step in range(9): train(next(batches))", 1)
    "isn't a `for` over the loader"
    """
    around = _loops_around(_parsed(source), line)
    inner = around[-1] if around else None
    if not isinstance(inner, ast.For) or line > (inner.iter.end_lineno or 0):
        return "isn't a `for` over the loader"
    names = [last_name(call.func) for call in calls_in([inner.iter])]
    if names[:1] == ["range"]:
        return "isn't a `for` over the loader"
    if any(name in _LIMITING for name in names) or any(_exits(inner)):
        return "can stop before the loader's end"
    if any(isinstance(loop, ast.While) for loop in around):
        return "is inside a `while`, which may count steps"
    return ""


def _parsed(source: str) -> ast.Module:
    try:
        return ast.parse(source)
    except (SyntaxError, ValueError):  # the file has been edited since the start
        return ast.Module([], [])


def _loops_around(tree: ast.Module, line: int) -> list[ast.For | ast.While]:
    loops = [node for node in ast.walk(tree) if isinstance(node, ast.For | ast.While)]
    return [loop for loop in loops if loop.lineno <= line <= (loop.end_lineno or 0)]


def _exits(parent: ast.AST, nested: bool = False) -> Iterator[ast.AST]:
    """The statements that leave a loop."""
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.Return) or (isinstance(node, ast.Break) and not nested):
            yield node
        elif not isinstance(node, ast.FunctionDef):
            yield from _exits(node, nested or isinstance(node, ast.For | ast.While))
