"""A script's own code, with what runs in each step of its loop and what it carries to the next."""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

Function = ast.FunctionDef | ast.AsyncFunctionDef

APPENDING = frozenset(["append", "extend", "add", "appendleft"])

CALLED_BY_OBJECT = ("forward", "__call__")
"""A call of an object leads to these, so the source doesn't show where they are called."""


@dataclass(frozen=True, kw_only=True)
class Names:
    """What the running script's variables and attributes hold.

    Args:
        loaders: the training's loader or one of its samplers.
        optimizers: an optimizer.
        libraries: a library's module.
        foreign: that, or another object of a library.
    """

    loaders: frozenset[str]
    optimizers: frozenset[str]
    libraries: frozenset[str]
    foreign: frozenset[str]


class Code:
    """Functions are found by their names alone, so a call may lead to several.

    Args:
        trees: the script's files.
        loops: the `for` statements through which the batches pass.
        names: of the running script.

    Attributes:
        in_step: the functions that may run in a step.
        carried: the statements that take a variable's value from one step to the next.
        renewed: the targets of assignments to a variable that the same step has set before.
    """

    def __init__(self, trees: Mapping[str, ast.Module], loops: Sequence[ast.For], names: Names):
        self.trees = trees
        self.loops = loops
        self.names = names
        self.in_step: set[Function] = set()
        self.carried: set[ast.AST] = set()
        self.renewed: set[ast.AST] = set()
        self._functions: dict[str, list[Function]] = defaultdict(list)
        self._methods: set[Function] = set()
        hooks: list[ast.AST] = []
        for node in walk(trees.values()):
            if isinstance(node, Function):
                self._functions[node.name].append(node)
            elif isinstance(node, ast.ClassDef):
                methods = [x for x in node.body if isinstance(x, Function)]
                self._methods.update(x for x in methods if x.args.args and _takes_object(x))
                self._functions[node.name] += [x for x in methods if x.name == "__init__"]
            elif isinstance(node, ast.Call) and last_name(node.func).endswith("_hook"):
                hooks += node.args
        unseen = [x for name in CALLED_BY_OBJECT for x in self.named(name)]
        unseen += [x for hook in hooks for x in self.named(last_name(hook))]
        self.in_step = self._called_from([*loops, *hooks], unseen)
        for unit in (*loops, *self.in_step):
            self._find_carried(unit)

    def named(self, name: str) -> list[Function]:
        """The functions with this name, or a class's `__init__`."""
        return self._functions.get(name, [])

    def callees(self, call: ast.Call) -> list[Function]:
        """The script's own functions to which a call may lead."""
        if isinstance(call.func, ast.Attribute) and root_of(call.func) in self.names.libraries:
            return []
        return self.named(last_name(call.func))

    def parameters(self, function: Function) -> list[str]:
        """Those that a call's positional arguments go to."""
        names = [x.arg for x in (*function.args.posonlyargs, *function.args.args)]
        return names[1:] if function in self._methods else names

    def steps_optimizer(self, block: Sequence[ast.AST]) -> bool:
        """Whether these statements, or functions that they call, take the optimizer's step."""
        for call in calls_in([*block, *self._called_from(block)]):
            if isinstance(call.func, ast.Attribute) and call.func.attr == "step":
                named = map(last_name, (call.func.value, *call.args))  # or a GradScaler steps it
                if not self.names.optimizers.isdisjoint(named):
                    return True
        return False

    def _called_from(
        self, nodes: Sequence[ast.AST], more: Sequence[Function] = ()
    ) -> set[Function]:
        found, pending = set(more), [*nodes, *more]
        while pending:
            for call in calls_in([pending.pop()]):
                pending += (new := [x for x in self.callees(call) if x not in found])
                found.update(new)
        return found

    def _find_carried(self, unit: ast.For | Function) -> None:
        arguments = {node.arg for node in ast.walk(unit) if isinstance(node, ast.arg)}
        fresh: set[str] = set()

        def lasts(target: ast.expr, by_constant: bool) -> bool:
            root = root_of(target)
            if ast.unparse(target) in fresh or root in fresh:
                return False
            if root in arguments:  # a batch may be changed in place, but isn't counted up
                return not isinstance(target, ast.Name) and (root == "self" or by_constant)
            return bool(root)

        for node in _in_order(unit):
            if (target := updated_by(node)) is not None:
                if lasts(target, adds_constant(node)):
                    self.carried.add(node)
                else:
                    self.renewed.add(target)
            elif isinstance(getattr(node, "ctx", None), ast.Store):
                if (text := ast.unparse(node)) in fresh:
                    self.renewed.add(node)
                fresh.add(text)


def updated_by(node: ast.AST) -> ast.expr | None:
    """The variable whose new value this computes from its old one."""
    if isinstance(node, ast.AugAssign):
        return node.target
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
        return node.func.value if node.func.attr in (*APPENDING, "add_") else None
    if isinstance(node, ast.Assign) and len(node.targets) == 1:
        operations = [x for x in ast.walk(node.value) if isinstance(x, ast.BinOp)]
        if ast.unparse(node.targets[0]) in variables_in(operations):
            return node.targets[0]
    return None


def adds_constant(node: ast.AST) -> bool:
    """Whether an update is like `n += 1` or `n = n + 1`."""
    if isinstance(node, ast.Assign) and isinstance(node.value, ast.BinOp):
        return isinstance(node.value.op, ast.Add) and isinstance(node.value.right, ast.Constant)
    return isinstance(node, ast.AugAssign) and isinstance(node.value, ast.Constant)


def _in_order(parent: ast.AST) -> Iterator[ast.AST]:
    """The nodes inside, as they stand in the source. An update comes without its target."""
    for node in ast.iter_child_nodes(parent):
        yield node
        if not isinstance(node, ast.stmt) or updated_by(node) is None:
            yield from _in_order(node)


def _takes_object(method: Function) -> bool:
    return "staticmethod" not in map(last_name, method.decorator_list)


def walk(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """These nodes, and all inside them."""
    return (inner for node in nodes for inner in ast.walk(node))


def calls_in(nodes: Iterable[ast.AST]) -> Iterator[ast.Call]:
    """The calls among these nodes and inside them."""
    return (node for node in walk(nodes) if isinstance(node, ast.Call))


def variables_in(nodes: Iterable[ast.AST]) -> set[str]:
    """The text of each name, attribute and item."""
    kinds = ast.Name | ast.Attribute | ast.Subscript
    return {ast.unparse(node) for node in walk(nodes) if isinstance(node, kinds)}


def last_name(node: ast.AST) -> str:
    """The last part of a name, an attribute or an item with a text as its key; otherwise ""."""
    if isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Constant):
        return node.slice.value if isinstance(node.slice.value, str) else ""
    return node.id if isinstance(node, ast.Name) else getattr(node, "attr", "")


def root_of(node: ast.AST) -> str:
    """The name with which a chain of attributes and items begins, or ""."""
    while isinstance(node, ast.Attribute | ast.Subscript):
        node = node.value
    return node.id if isinstance(node, ast.Name) else ""
