"""Finds a line of the script that takes its rank's own total for that of equal batches.

    right / (len(data) / world)         a total over the samples that the rank has under DDP
    right / (steps * batch_size)        likewise
    seen += len(x) * world              the rank's samples as a measure of all ranks'

Most such lines first run after an epoch, when it is too late for equal batches. So they are looked
for in the source. Names say little, so a factor is judged by its value in the running script, or
else by the assignments that lead to it. Their order is ignored, and all attributes of one name
count as one variable.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import operator
import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from enum import Flag, auto
from types import FrameType, MemberDescriptorType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, Sampler

from thinwire._base.own_code import is_installed
from thinwire.loop.base._code import (
    Code,
    Function,
    Names,
    adds_constant,
    calls_in,
    last_name,
    updated_by,
    walk,
)
from thinwire.loop.base._frames import homes_of, variables_of
from thinwire.loop.core._division import Cause, Obstacle

_LONGEST = 1 << 19
"""Characters of the files beside the running ones that are read. That many take about a second."""

_JOINING = re.compile("reduce|gather")
"""Functions that give all ranks' total."""

_STEPS_OF_FRAMEWORKS = ("training_step", "compute_loss", "on_train_batch_end")

_WORLD = re.compile("world_?size|num_processes|num_replicas", re.IGNORECASE)
"""Functions and properties that give the number of ranks. They are never called."""

_RANKS = re.compile(r"world|gpu|proc|rank|replica|node|device|host|\b(size|ws|w|n)$", re.IGNORECASE)
"""Two ranks are as many as two accumulated batches, so the name has to fit too."""

_BATCH = re.compile(r"batch|bs|\bb$|^\d+$", re.IGNORECASE)
"""An interval or a width may be as large as the batch by chance."""

_KEEPING = re.compile(
    "item|float|double|int|long|round|ceil|floor|max|sum|cpu|to|detach|clone|numpy|tolist"
    "|(as_)?tensor|array|stack|cat"
)
"""Functions whose result grows with what they are given."""

_COUNTING = re.compile(r"==|!=|[<>]|\.(eq|ne)\(|mask")
"""A sum of such values counts samples or tokens."""

_SIZED = (DataLoader, Dataset, Sampler, torch.Tensor, np.ndarray, list, tuple, range)
_ARITHMETIC = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
}


class Factor(Flag):
    """What a number is proportional to."""

    NONE = 0
    STEPS = auto()  # the steps so far
    TOTAL = auto()  # a sum over them
    OWN_BATCH = auto()  # the size of the batch that the rank has really got
    HITS = auto()  # a count inside that batch, as of its right answers
    BATCH = auto()  # the script's batch size
    RANK_SAMPLES = auto()  # an epoch's samples of a rank under DDP
    ALL_SAMPLES = auto()  # those of all ranks
    JOINT = auto()  # a total that the script sums over the ranks somewhere
    WORLD = auto()  # the number of ranks


_MEASURED = Factor.OWN_BATCH | Factor.HITS


class Counts(NamedTuple):
    """The numbers of the running training.

    Attributes:
        world: the number of ranks.
        batch: the script's batch size.
        own_batch: this rank's samples in the present step.
        samples: the length of the data set; 0 if it has none.
    """

    world: int
    batch: int
    own_batch: int
    samples: int


class Scope(NamedTuple):
    """A function or a file that is running, with its variables and its present line, or 0."""

    file: str
    name: str
    line: int
    variables: dict[str, Any]


def unequal_total(counts: Counts, model: nn.Module) -> Obstacle | None:
    """Read the script's files to which the caller's stack, its variables and the model lead."""
    frames = [frame for frame in _stack() if _is_own(frame.f_globals)]
    homes = {frame.f_code.co_filename: frame.f_globals for frame in frames}
    scopes = [
        Scope(x.f_code.co_filename, x.f_code.co_name, x.f_lineno, dict(variables_of(x)[::-1]))
        for x in frames
    ]
    sources = {file: "".join(linecache.getlines(file, home)) for file, home in homes.items()}
    room = _LONGEST
    for value in [model, *(x for scope in scopes for x in scope.variables.values())]:
        for home in filter(_is_own, homes_of(value)):
            if (file := home["__file__"]) not in homes and file.endswith(".py") and room > 0:
                homes[file] = home
                sources[file] = "".join(linecache.getlines(file, home))
                room -= len(sources[file])
    # A framework calls the model's methods, which may keep totals too.
    for method in filter(inspect.isfunction, vars(type(model)).values()):
        if (file := method.__code__.co_filename) in homes:
            scopes.append(Scope(file, method.__name__, 0, {"self": model}))
    scopes += [Scope(file, "<module>", 0, home) for file, home in homes.items()]
    return Totals(sources, scopes, counts).obstacle()


def _stack() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def _is_own(home: dict[str, Any]) -> bool:
    name, file = str(home.get("__name__")), home.get("__file__")
    if name.startswith("thinwire.") or not isinstance(file, str):
        return False
    return name == "__main__" or not is_installed(file)


class Totals:
    """Reads a script's products and quotients.

    Args:
        sources: the script's code by file.
        scopes: what is running inside a step, the innermost first.
        counts: those of the training.
    """

    def __init__(self, sources: dict[str, str], scopes: Sequence[Scope], counts: Counts):
        self._counts = counts
        self._trees = {file: ast.parse(source) for file, source in sources.items()}
        self._parents = {
            child: node
            for node in walk(self._trees.values())
            for child in ast.iter_child_nodes(node)
        }
        self._variables: dict[ast.AST, dict[str, Any]] = {}
        for scope in scopes:
            for node in self._nodes_of(scope):
                self._variables.setdefault(node, scope.variables)
        self._steps = self._step_code(scopes)
        no_names = frozenset[str]()
        names = Names(loaders=no_names, optimizers=no_names, libraries=no_names, foreign=no_names)
        self._code = Code(self._trees, self._steps, names)
        self._in_step = set(walk([*self._steps, *self._code.in_step]))
        self._bound = {
            (self._scope_of(node), node.arg if isinstance(node, ast.arg) else node.id)
            for node in self._parents
            if isinstance(node, ast.arg) or (isinstance(node, ast.Name) and _is_stored(node))
        }
        self._bound -= {
            (self._scope_of(node), name)
            for node in self._parents
            if isinstance(node, ast.Global | ast.Nonlocal)
            for name in node.names
        }
        self._assigned: dict[Any, list[ast.expr]] = defaultdict(list)
        self._changing: dict[Any, Factor] = defaultdict(lambda: Factor.NONE)
        self._factors: dict[Any, Factor] = {}
        self._joint: set[Any] = set()
        self._evaluating: set[Any] = set()
        for node in self._parents:
            self._note(node)
        # A count that each step sets anew only gives that step's rate.
        for statement in (x for unit in self._steps for x in unit.body):
            for target in statement.targets if isinstance(statement, ast.Assign) else ():
                if isinstance(statement.value, ast.Constant):
                    self._changing[self._key(target)] = Factor.NONE

    def obstacle(self) -> Obstacle | None:
        """What the first such line does; None without one."""
        obstacles = []
        for file, tree in self._trees.items():
            for node in ast.walk(tree):
                is_product = isinstance(node, ast.BinOp | ast.AugAssign) and _is_product(node)
                if is_product and _is_product(self._parents[node]):
                    continue  # a part of a longer one
                if (is_product or node in self._code.carried) and (how := self._fault(node)):
                    reason = f"{os.path.basename(file)}:{getattr(node, 'lineno', 0)} {how}"
                    # Where steps go by speed, this length is the number that the rank has had.
                    is_length = re.search(r"/ len\(\S*sampler\)$", ast.unparse(node))
                    obstacles.append(Obstacle(reason, Cause.BATCH if is_length else Cause.TOTALS))
        return max(obstacles, key=lambda obstacle: obstacle.cause is Cause.TOTALS, default=None)

    def _fault(self, node: Any) -> str:
        if _is_product(node):
            above, below = self._fraction(node)
        else:
            above, below = self._factor(updated_by(node)), Factor.NONE
        if below & (_MEASURED | Factor.WORLD) or above & Factor.BATCH:
            return ""  # a true mean, a mean over all ranks, or one that counts equal batches twice
        if above & _MEASURED and above & Factor.WORLD and above & (Factor.TOTAL | Factor.STEPS):
            return "counts all ranks' samples as its own times the number of ranks"
        is_own = above & _MEASURED and not above & Factor.JOINT
        is_share = below & Factor.ALL_SAMPLES and (is_own or above & Factor.WORLD)
        is_by_equal = is_share or below & (Factor.RANK_SAMPLES | Factor.BATCH)
        if above & (Factor.TOTAL | Factor.HITS) and is_by_equal:
            return "divides the rank's own total by a number that holds only for equal batches"
        return ""

    # The code.

    def _nodes_of(self, scope: Scope) -> list[ast.AST]:
        tree = self._trees[scope.file]
        if scope.name == "<module>":
            return [tree]
        named = [x for x in ast.walk(tree) if isinstance(x, Function) and x.name == scope.name]
        return [node for node in named if not scope.line or _holds(node, scope.line)]

    def _step_code(self, scopes: Sequence[Scope]) -> list[Any]:
        """The loop over the batches, and the methods that a framework calls for each."""
        loops: list[ast.AST] = []
        whole: list[ast.AST] = []  # an inner loop may only go through the optimizers
        has_backward = False
        for scope in (scope for scope in scopes if scope.line):
            nodes = ast.walk(self._trees[scope.file])
            around = [x for x in nodes if isinstance(x, ast.For | ast.While)]
            around = [loop for loop in reversed(around) if _holds(loop, scope.line)]
            loops += around
            whole += [loop for loop in around if has_backward or _calls_backward([loop])]
            has_backward |= _calls_backward(self._nodes_of(scope))
        methods = [x for x in self._parents if isinstance(x, Function)]
        return [*(whole or loops)[:1], *(x for x in methods if x.name in _STEPS_OF_FRAMEWORKS)]

    def _scope_of(self, node: ast.AST) -> ast.AST:
        node = self._parents[node]
        while not isinstance(node, Function | ast.Module):
            node = self._parents[node]
        return node

    def _key(self, node: ast.AST) -> Any:
        """Names the variable that an expression reads or sets."""
        if isinstance(node, ast.Name):
            scope = self._scope_of(node)
            while (scope, node.id) not in self._bound and scope in self._parents:
                scope = self._scope_of(scope)
            return scope, node.id
        if isinstance(node, ast.Subscript) and not last_name(node):
            return self._key(node.value)
        return None, last_name(node)

    def _note(self, node: ast.AST) -> None:
        """Take in what a statement or a call gives to a variable."""
        if node in self._code.carried and (target := updated_by(node)) is not None:
            self._changing[self._key(target)] |= (
                Factor.STEPS if adds_constant(node) else Factor.TOTAL
            )
            if isinstance(node, ast.Call):
                self._assigned[self._key(target)] += node.args
        if isinstance(node, ast.Assign):
            for target in node.targets:
                self._assign(target, node.value)
        elif isinstance(node, ast.AugAssign | ast.AnnAssign | ast.NamedExpr):
            is_dividing = isinstance(getattr(node, "op", None), ast.Div | ast.FloorDiv)
            if node.value is not None and not is_dividing:
                self._assign(node.target, node.value)
        elif isinstance(node, ast.Return) and node.value is not None:
            self._assigned[self._scope_of(node), "return"].append(node.value)
        elif isinstance(node, ast.For):
            for name in (x for x in ast.walk(node.target) if isinstance(x, ast.Name)):
                self._changing[self._key(name)] |= Factor.STEPS
        elif isinstance(node, ast.Call):
            if _JOINING.search(last_name(node.func)):
                self._joint.update(map(self._key, filter(last_name, node.args[:2])))
            for function in self._code.callees(node):
                given = zip(self._code.parameters(function), node.args, strict=False)
                for name, value in (*given, *((x.arg, x.value) for x in node.keywords)):
                    self._assigned[function, name].append(value)

    def _assign(self, target: ast.expr, value: ast.expr) -> None:
        if not isinstance(target, ast.Tuple | ast.List):
            self._assigned[self._key(target)].append(value)
        elif isinstance(value, ast.Tuple) and len(value.elts) == len(target.elts):
            for part, part_of_value in zip(target.elts, value.elts, strict=True):
                self._assign(part, part_of_value)
        else:  # of a shape, only the first entry counts samples
            for part in target.elts[: 1 if _sized_by(value) else None]:
                self._assign(part, value)

    # What an expression is proportional to.

    def _fraction(self, node: Any) -> tuple[Factor, Factor]:
        """The factors above and below the line."""
        if not _is_product(node) or self._number(node) is not None:
            return self._factor(node), Factor.NONE
        is_update = isinstance(node, ast.AugAssign)
        above, below = self._fraction(node.target if is_update else node.left)
        right_above, right_below = self._fraction(node.value if is_update else node.right)
        if isinstance(node.op, ast.Mult):
            return above | right_above, below | right_below
        return above | right_below, below | right_above

    def _factor(self, node: Any) -> Factor:
        if measured := self._measured(node):
            return measured
        if isinstance(node, ast.Name | ast.Attribute | ast.Subscript):
            followed = self._variable(self._key(node))
            if followed & (_MEASURED | Factor.TOTAL | Factor.STEPS):
                return followed  # its present value says nothing
            number = self._number(node)
            if number is None or (followed == Factor.WORLD and number == self._counts.world):
                return followed
            return self._by_value(number, node)
        if (number := self._number(node)) is not None:
            return self._by_value(number, node)
        if _is_product(node):
            above, below = self._fraction(node)
            is_rate = not isinstance(node.op, ast.Mult) and self._number(node.right) is None
            return Factor.NONE if below or is_rate else above  # a mean or a rate is no total
        parts: list[Any] = []
        if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add | ast.Sub):
            parts = [x for x in (node.left, node.right) if not isinstance(x, ast.Constant)]
        elif isinstance(node, ast.Tuple | ast.List):
            parts = node.elts
        elif isinstance(node, ast.Call) and _KEEPING.fullmatch(last_name(node.func)):
            parts = [x for x in node.args[:2] if not isinstance(x, ast.Constant)]
            parts += [node.func.value] if isinstance(node.func, ast.Attribute) else []
        factor = Factor.NONE
        for part in parts:
            factor |= self._factor(part)
        if isinstance(node, ast.Call):
            factor |= self._result(node)
        return factor

    def _result(self, call: ast.Call) -> Factor:
        name = last_name(call.func)
        if name == "len" and call.args and last_name(call.args[0]).endswith("sampler"):
            return Factor.RANK_SAMPLES  # it can't be evaluated, as behind a framework's property
        factor = Factor.NONE
        if not _JOINING.search(name):
            for function in self._code.callees(call):
                factor |= self._variable((function, "return"))
        return factor

    def _variable(self, key: Any) -> Factor:
        if key not in self._factors:
            self._factors[key] = self._changing[key]  # for an assignment that reads it
            self._factors[key] |= Factor.JOINT if key in self._joint else Factor.NONE
            for value in self._assigned[key]:
                if not isinstance(value, ast.Constant):
                    self._factors[key] |= self._factor(value)
        return self._factors[key]

    def _measured(self, node: ast.expr) -> Factor:
        if node not in self._in_step:
            return Factor.NONE
        if (holder := _sized_by(node)) is not None:
            length = self._length(holder)
            is_epoch = re.search("sampler$|loader$|dataset$", last_name(holder))
            is_batch = not is_epoch and length in (None, self._counts.own_batch)
            return Factor.OWN_BATCH if is_batch else Factor.NONE
        name = last_name(node.func) if isinstance(node, ast.Call) else ""
        if name == "numel":
            return Factor.OWN_BATCH
        return Factor.HITS if name == "sum" and _COUNTING.search(ast.unparse(node)) else Factor.NONE

    def _by_value(self, number: float, node: ast.expr) -> Factor:
        world, batch, _, samples = self._counts
        text = ast.unparse(node)
        if number == batch and _BATCH.search(text) and not text.startswith("len("):
            return Factor.BATCH
        if number == batch * world and (_BATCH.search(text) or _is_product(node)):
            return Factor.BATCH | Factor.WORLD
        if number == world and _RANKS.search(text):
            return Factor.WORLD
        # An epoch's last batch may be dropped, or be counted as a whole one.
        if abs(number - samples / world) < batch < samples / world:
            return Factor.RANK_SAMPLES
        if abs(number - samples) < batch * world < samples:
            return Factor.ALL_SAMPLES
        return Factor.NONE

    # Present values. No code of the script runs for them, but for the `__len__` of its data.

    def _number(self, node: Any) -> float | None:
        value = self._value(node)
        return value if type(value) in (int, float) else None

    def _length(self, node: ast.expr) -> int | None:
        value = self._value(node)
        try:
            return len(value) if issubclass(type(value), _SIZED) else None
        except (TypeError, NotImplementedError):  # a stream, or a single number
            return None

    def _value(self, node: Any) -> Any:
        """None if it is unknown, or changes from step to step."""
        if isinstance(node, ast.Constant):
            return node.value
        if _WORLD.search(last_name(node.func if isinstance(node, ast.Call) else node)):
            return self._counts.world
        if isinstance(node, ast.BinOp) and type(node.op) in _ARITHMETIC:
            left, right = self._number(node.left), self._number(node.right)
            return _ARITHMETIC[type(node.op)](left, right) if left and right else None
        if isinstance(node, ast.Call) and len(node.args) == 1 and not self._measured(node):
            if last_name(node.func) == "len":
                return self._length(node.args[0])
            is_kept = last_name(node.func) in ("int", "float", "ceil", "floor", "round")
            return self._number(node.args[0]) if is_kept else None
        if not isinstance(node, ast.Name | ast.Attribute | ast.Subscript):
            return None
        key = self._key(node)
        if self._changing[key] or key in self._evaluating:
            return None
        self._evaluating.add(key)
        try:
            if any(map(self._measured, self._assigned[key])):
                return None
            value = self._held_by(node)
            if value is None and len(self._assigned[key]) == 1:  # the line is still to come
                value = self._value(self._assigned[key][0])
            return value
        finally:
            self._evaluating.remove(key)

    def _held_by(self, node: ast.Name | ast.Attribute | ast.Subscript) -> Any:
        if isinstance(node, ast.Name):
            return self._variables.get(self._key(node)[0], {}).get(node.id)
        holder = self._value(node.value)
        if issubclass(type(holder), dict) and last_name(node) in dict.keys(holder):
            return dict.__getitem__(holder, last_name(node))
        if holder is None or isinstance(node, ast.Subscript):
            return None
        value = inspect.getattr_static(holder, node.attr, None)
        return getattr(holder, node.attr, None) if type(value) is MemberDescriptorType else value


def _is_product(node: ast.AST) -> bool:
    return isinstance(getattr(node, "op", None), ast.Mult | ast.Div | ast.FloorDiv)


def _calls_backward(nodes: Sequence[ast.AST]) -> bool:
    return any(last_name(call.func) == "backward" for call in calls_in(nodes))


def _is_stored(name: ast.Name) -> bool:
    return isinstance(name.ctx, ast.Store)


def _holds(node: Any, line: int) -> bool:
    return node.lineno <= line <= node.end_lineno


def _sized_by(node: ast.expr) -> ast.expr | None:
    """The `x` of `len(x)`, `x.size(0)`, `x.shape[0]`, or of a whole shape."""
    if isinstance(node, ast.Subscript) and ast.unparse(node.slice) in ("0", ":2"):
        node = node.value
    if isinstance(node, ast.Attribute) and node.attr == "shape":
        return node.value
    if not isinstance(node, ast.Call):
        return None
    if last_name(node.func) == "len" and node.args:
        return node.args[0]
    if not isinstance(node.func, ast.Attribute) or node.func.attr != "size":
        return None
    is_first = [ast.unparse(x) for x in node.args] in ([], ["0"])
    return node.func.value if is_first else None
