"""Whether a script could tell from its own variables that its rank takes more or fewer steps.

An evaluation every so many steps would come at different times, a stored count would resume at the
wrong place, and a loss's weight that grows with the count would differ. None of that shows in the
first steps. So whatever a step carries to the next is followed through the script's own code, into
its functions and out of them. It may be printed, choose the batches that make one step, and give a
mean. Whatever else isn't known to be harmless keeps the steps equal.

The order of statements is mostly ignored, and all attributes of one name count as one variable.
Both only add doubts.
"""

from __future__ import annotations

import ast
import functools
import operator
import os
from collections.abc import Iterable, Sequence
from enum import Flag, auto
from typing import Any, NamedTuple

from thinwire.loop.base._code import (
    APPENDING,
    CALLED_BY_OBJECT,
    Code,
    Function,
    adds_constant,
    calls_in,
    last_name,
    root_of,
    variables_in,
    walk,
)
from thinwire.loop.dealing._harmless import KEEPING_LISTS, harmless

_USES = "depends on a count or a sum over the rank's own steps"
_DIVIDES = "divides by a length that holds only for equal steps"
_GATHERS = "gathers what each rank has collected in its own steps"
_SETS_RATE = "sets the learning rate inside an epoch"

_CONTAINERS = ast.Dict | ast.List | ast.DictComp | ast.ListComp
_COMPREHENSIONS = ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp


class Kind(Flag):
    """What a value has to do with the rank's steps."""

    NONE = 0
    INDEX = auto()  # counts them
    TOTAL = auto()  # is summed or changed in each
    PHASE = auto()  # tells the place among a few, or the epoch's last
    COUNT = INDEX | TOTAL | PHASE
    HOLDER = auto()  # has a count among its items or attributes
    LIST = auto()  # has an item for each
    JOINT = auto()  # is a count that has been summed over the ranks
    LENGTH = auto()  # is the loader's or the sampler's length, as asked in this very expression
    KEPT = auto()  # is that length, as asked earlier


class _At(NamedTuple):
    """A place in the code. `is_timed` says that a count decides whether it runs."""

    file: str
    scopes: tuple[ast.AST, ...]
    in_step: bool = False
    is_timed: bool = False


class Counters:
    """Follows the counts of a loop.

    Attributes:
        reasons: each line by which the script could tell, with how.
        own_lengths: the files and lines whose `len` must be the rank's own, since they compute a
            mean or look for the last batch. All other lines get DDP's.
    """

    def __init__(self, code: Code):
        self.reasons: dict[str, None] = {}
        self.own_lengths: set[tuple[str, int]] = set()
        self._code = code
        self._kinds: dict[tuple[Any, str], dict[int, Kind]] = {}  # by the line from which on
        self._timed: set[Function] = set()
        self._containers: set[tuple[Any, str]] = set()
        self._has_changed = False
        # A quotient is harmless only if both its counts are known by then.
        self._is_seeding = True
        self._read()
        self._is_seeding = False
        while self._read():
            pass

    def _read(self) -> bool:
        self._has_changed = False
        for file, tree in self._code.trees.items():
            self._all(tree.body, _At(file, (tree,)))
        return self._has_changed

    def _tell(self, node: Any, at: _At, how: str = _USES) -> None:
        self.reasons[f"{os.path.basename(at.file)}:{node.lineno} {how}"] = None

    # Variables.

    def _key(self, node: ast.AST, at: _At) -> tuple[Any, str]:
        if isinstance(node, ast.Name):
            binding = (scope for scope in reversed(at.scopes) if node.id in _bound_in(scope))
            return next(binding, at.scopes[0]), node.id
        if isinstance(node, ast.Subscript) and not last_name(node):
            return self._key(node.value, at)
        return None, last_name(node)

    def _get(self, key: tuple[Any, str], line: int = 0) -> Kind:
        if self._is_seeding or key not in self._kinds:
            return Kind.NONE
        return _union(kind for first, kind in self._kinds[key].items() if first <= line)

    def _add(self, key: tuple[Any, str], kind: Kind, line: int = 0) -> None:
        if kind & Kind.LENGTH:
            kind = kind & ~Kind.LENGTH | Kind.KEPT
        if kind and key[1]:
            known = self._kinds.setdefault(key, {})
            self._has_changed |= kind not in known.get(line, Kind.NONE)
            known[line] = known.get(line, Kind.NONE) | kind

    def _mark(self, target: ast.expr, kind: Kind, at: _At) -> None:
        is_renewed = target in self._code.renewed and isinstance(target, ast.Name)
        self._add(self._key(target, at), kind, target.lineno if is_renewed else 0)
        if kind & Kind.COUNT and isinstance(target, ast.Attribute | ast.Subscript):
            self._add(self._key(target.value, at), Kind.HOLDER)

    def _store(self, target: ast.expr, kind: Kind, at: _At, is_carried: bool = False) -> None:
        if isinstance(target, ast.Tuple | ast.List):
            for part in target.elts:
                self._store(part.value if isinstance(part, ast.Starred) else part, kind, at)
            return
        kind |= Kind.INDEX if at.is_timed else Kind.NONE
        self._mark(target, kind, at)
        if self._is_seeding or not isinstance(target, ast.Attribute | ast.Subscript):
            return
        if self._key(target.value, at) in self._containers:
            return
        if at.in_step and isinstance(target, ast.Subscript) and last_name(target) == "lr":
            self._tell(target, at, _SETS_RATE)
        # The script's code shows all that reads its own attributes, but not what reads others'.
        is_own = is_carried or ast.unparse(target.value) == "self"
        if kind & Kind.COUNT and not is_own and last_name(target) != "require_backward_grad_sync":
            self._tell(target, at)

    # Statements and expressions.

    def _all(self, nodes: Iterable[ast.AST | None], at: _At) -> Kind:
        return _union([self._visit(node, at) for node in nodes if node is not None])

    def _visit(self, node: ast.AST, at: _At) -> Kind:
        if isinstance(node, ast.Name):
            return self._get(self._key(node, at), node.lineno)
        if isinstance(node, ast.Attribute | ast.Subscript):
            return self._part(node, at)
        if isinstance(node, ast.Call):
            return self._call(node, at)
        if isinstance(node, ast.BinOp):
            return self._operation(node, at)
        if isinstance(node, ast.Compare):
            return self._comparison(node, at)
        if isinstance(node, ast.If | ast.IfExp | ast.While):
            return self._choice(node, at)
        if isinstance(node, ast.BoolOp):
            first = self._visit(node.values[0], at)
            is_timed = at.is_timed or bool(first & Kind.COUNT)
            return first | self._all(node.values[1:], at._replace(is_timed=is_timed))
        if isinstance(node, ast.Assign | ast.AugAssign | ast.AnnAssign | ast.NamedExpr):
            return self._assignment(node, at)
        if isinstance(node, _COMPREHENSIONS):
            inner = at._replace(scopes=(*at.scopes, node))
            for each in node.generators:
                self._store(each.target, self._visit(each.iter, inner) & Kind.COUNT, inner)
            return self._all(ast.iter_child_nodes(node), inner)
        if isinstance(node, ast.For):
            self._loop(node, at)
        elif isinstance(node, Function):
            is_timed = node in self._timed
            self._all(
                node.body, _At(at.file, (*at.scopes, node), node in self._code.in_step, is_timed)
            )
        elif isinstance(node, ast.Return | ast.Yield | ast.Break | ast.Continue | ast.Raise):
            self._exit(node, at)
        else:
            return self._all(ast.iter_child_nodes(node), at)
        return Kind.NONE

    def _part(self, node: ast.Attribute | ast.Subscript, at: _At) -> Kind:
        kind = self._all(ast.iter_child_nodes(node), at) & ~Kind.HOLDER
        name = last_name(node)
        properties = (self._get((function, "return")) for function in self._code.named(name))
        return kind | self._get((None, name)) | _union(properties)

    def _assignment(
        self, node: ast.Assign | ast.AugAssign | ast.AnnAssign | ast.NamedExpr, at: _At
    ) -> Kind:
        kind, value = self._all([node.value], at), node.value
        is_carried = node in self._code.carried
        for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
            key = self._key(target, at)
            made_by = last_name(value.func) if isinstance(value, ast.Call) else ""
            is_list = isinstance(value, _CONTAINERS) or made_by in (
                "dict",
                "list",
                "defaultdict",
                "tolist",
            )
            if is_carried and is_list:
                kind |= Kind.LIST
            elif is_carried:
                kind |= Kind.INDEX if adds_constant(node) else Kind.TOTAL
            elif is_list:
                self._containers.add(key)
            elif value is not None and self._get(key) & Kind.INDEX and _reads_file(value):
                self._tell(node, at)  # so it was stored, if only by `print`
            self._store(target, kind, at, is_carried)
        return kind

    def _loop(self, node: ast.For, at: _At) -> None:
        over = self._visit(node.iter, at)
        if node in self._code.loops:
            if isinstance(node.target, ast.Tuple) and _enumerates(node, at.scopes[0]):
                self._store(node.target.elts[0], Kind.INDEX, at)
            self._all(node.body, at._replace(in_step=True))
        else:
            inner = at._replace(scopes=(*at.scopes, node))
            self._store(node.target, over & Kind.COUNT, inner)
            self._all(node.body, inner._replace(is_timed=at.is_timed or bool(over & Kind.INDEX)))
        self._all(node.orelse, at)

    def _choice(self, node: ast.If | ast.IfExp | ast.While, at: _At) -> Kind:
        count = self._visit(node.test, at) & Kind.COUNT
        # The global step is DDP's, but a rank sees only some of its values.
        if at.in_step and "last_epoch" in map(last_name, ast.walk(node.test)):
            count |= Kind.INDEX
        branches = [x for x in ast.iter_child_nodes(node) if x is not node.test]
        if count == Kind.PHASE and self._code.steps_optimizer(branches):
            count = Kind.NONE  # whole steps are dealt, so this runs once in each
        return count | self._all(branches, at._replace(is_timed=at.is_timed or bool(count)))

    def _exit(self, node: ast.AST, at: _At) -> None:
        kind = self._all(ast.iter_child_nodes(node), at)
        function = next((x for x in reversed(at.scopes) if isinstance(x, Function)), None)
        is_timed = at.is_timed and function not in self._timed  # else its callers are looked at
        if function is not None and isinstance(node, ast.Return | ast.Yield):
            self._add((function, "return"), kind)
            is_timed |= function.name in CALLED_BY_OBJECT and bool(kind & Kind.COUNT)
        if is_timed or (at.is_timed and isinstance(node, ast.Raise)):
            self._tell(node, at)

    # Means, and the last batch.

    def _operation(self, node: ast.BinOp, at: _At) -> Kind:
        left, right = self._visit(node.left, at), self._visit(node.right, at)
        if isinstance(node.op, ast.Mod) and left & Kind.COUNT and not right & Kind.COUNT:
            return Kind.PHASE
        if not isinstance(node.op, ast.Div) or self._is_seeding:
            return left | right
        if left & Kind.COUNT and right & Kind.COUNT:
            is_mean = self._counts_in(node.left, at).isdisjoint(self._counts_in(node.right, at))
            return Kind.NONE if is_mean else left | right
        if not right & (Kind.LENGTH | Kind.KEPT) or left & (Kind.LENGTH | Kind.KEPT):
            return left | right
        if left & Kind.INDEX and not left & Kind.TOTAL:
            if not at.in_step:  # where it isn't the progress, but a share, as of correct answers
                self._take_own_length([node.right], at)
            return left
        is_summed_later = at.in_step and not left & Kind.TOTAL
        if is_summed_later or left & Kind.JOINT or (left & Kind.TOTAL and right & Kind.KEPT):
            self._tell(node, at, _DIVIDES)
        elif variables_in([node.left]):  # which may be a sum that a library has kept
            self._take_own_length([node.right], at)
        return Kind.NONE

    def _counts_in(self, node: ast.expr, at: _At) -> set[str]:
        if isinstance(node, ast.Call):  # `sum(losses)` and `len(losses)` are two counts
            return {ast.unparse(node)}
        if isinstance(node, ast.BinOp):
            return self._counts_in(node.left, at) | self._counts_in(node.right, at)
        return {ast.unparse(node)} if self._visit(node, at) & Kind.COUNT else set()

    def _comparison(self, node: ast.Compare, at: _At) -> Kind:
        kind = self._all([node.left, *node.comparators], at)
        if kind & Kind.COUNT and kind & Kind.LENGTH and not kind & Kind.KEPT:
            self._take_own_length([node], at)
            return Kind.PHASE
        return kind & Kind.COUNT

    def _take_own_length(self, nodes: Sequence[ast.AST], at: _At) -> None:
        lines = (call.lineno for call in calls_in(nodes) if self._is_length(call))
        self.own_lengths.update((at.file, line) for line in lines)

    def _is_length(self, call: ast.Call) -> bool:
        is_len = last_name(call.func) == "len" and len(call.args) == 1
        return is_len and last_name(call.args[0]) in self._code.names.loaders

    # Calls.

    def _call(self, node: ast.Call, at: _At) -> Kind:
        if self._is_length(node):
            return Kind.LENGTH
        code, name = self._code, last_name(node.func)
        owner = node.func.value if isinstance(node.func, ast.Attribute) else None
        given = [self._visit(x, at) for x in node.args]
        named = {x.arg: self._visit(x.value, at) for x in node.keywords}
        kind = _union([*given, *named.values()])
        if owner is not None and node in code.carried:
            self._mark(owner, Kind.TOTAL if name == "add_" else Kind.LIST, at)
        if owner is not None and name in APPENDING and kind & (Kind.COUNT | Kind.HOLDER):
            self._mark(owner, Kind.HOLDER, at)
        callees = code.callees(node)
        result = _union([self._enter(x, given, named, at) for x in callees])
        if callees and last_name(owner or node.func) not in code.names.foreign:
            return result
        if owner is not None:
            kind |= self._visit(owner, at) & ~Kind.HOLDER
        return result | self._library_call(node, kind, at)

    def _enter(
        self, function: Function, given: list[Kind], named: dict[Any, Kind], at: _At
    ) -> Kind:
        places, arguments = self._code.parameters(function), function.args
        for place, kind in enumerate(given):
            rest = arguments.vararg.arg if arguments.vararg else ""
            self._add((function, places[place] if place < len(places) else rest), kind)
        for name, kind in named.items():
            rest = arguments.kwarg.arg if arguments.kwarg else ""
            is_known = name in (*places, *(x.arg for x in arguments.kwonlyargs))
            for each in [name] if is_known else [rest] if name else _bound_in(function):
                self._add((function, each), kind)
        if at.is_timed and function not in self._timed:
            self._timed.add(function)
            self._has_changed = True
        return self._get((function, "return"))

    def _library_call(self, node: ast.Call, kind: Kind, at: _At) -> Kind:
        name = last_name(node.func)
        if name in ("len", "sum") and kind & Kind.LIST:
            return Kind.TOTAL
        if "gather" in name and "object" not in name and kind & Kind.LIST:
            self._tell(node, at, _GATHERS)
        if name == "all_reduce" and node.args and not at.is_timed:
            self._mark(node.args[0], Kind.JOINT if kind & Kind.COUNT else Kind.NONE, at)
        elif name == "next" and node.args and root_of(node.args[0]):
            if at.in_step:  # an iterator counts, too
                self._tell(node, at)
        elif name in harmless():
            return kind if name in KEEPING_LISTS else kind & ~Kind.LIST
        elif at.is_timed or kind & (Kind.COUNT | Kind.HOLDER):
            self._tell(node, at)
        return kind & Kind.LIST if name in KEEPING_LISTS else Kind.NONE


def _union(kinds: Iterable[Kind]) -> Kind:
    return functools.reduce(operator.or_, filter(None, kinds), Kind.NONE)


def _bound_in(scope: Any) -> frozenset[str]:
    """The names that belong to a function. A loop or comprehension gets its targets, since scripts
    use `i` again and again."""
    if "bound" not in vars(scope):
        parts = [x.target for x in getattr(scope, "generators", [scope]) if hasattr(x, "target")]
        nodes = list(walk(parts or [scope]))
        names = {x.id for x in nodes if isinstance(x, ast.Name) and isinstance(x.ctx, ast.Store)}
        names |= {x.arg for x in nodes if isinstance(x, ast.arg)}
        outer = (x for x in getattr(scope, "body", ()) if isinstance(x, ast.Global | ast.Nonlocal))
        scope.bound = frozenset(names.difference(*(x.names for x in outer)))
    return scope.bound


def _reads_file(value: ast.expr) -> bool:
    return any(last_name(call.func).startswith(("load", "read")) for call in calls_in([value]))


def _enumerates(loop: ast.For, file: ast.AST) -> bool:
    """Also by way of a name, as after `bar = tqdm(enumerate(loader))`."""
    names = {"enumerate"}
    for node in ast.walk(file):
        if isinstance(node, ast.Assign) and "enumerate" in variables_in([node.value]):
            names.update(map(ast.unparse, node.targets))
    return not names.isdisjoint(variables_in([loop.iter]))
