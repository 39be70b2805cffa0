"""Finds operations that combine rows, also where a trial's batch has hidden their effect.

A batch without the rare class doesn't show that a loss divides by the sum of its class weights. The
operations do. They are traced on the whole batch and on parts of other sizes. One whose input's
shape changes with the rows, and whose output's shape doesn't, has *pooled* the rows. A cut is right
only if what is pooled is a sum, is divided by a known count at most, and never returns to the rows.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch
import torch.nn.functional as F

from thinwire.share._checking.tracing import Operation, Ref, Trace
from thinwire.share._errors import COMBINE_OUTSIDE, UndividableError
from thinwire.share._script.rows import Weighting

_MOVES = (
    *("to", "type", "type_as", "cpu", "cuda", "float", "double", "half", "bfloat16", "long", "int"),
    *("bool", "detach", "clone", "contiguous", "view", "view_as", "reshape", "reshape_as"),
    *("flatten", "unflatten", "squeeze", "unsqueeze", "expand", "expand_as", "repeat", "transpose"),
    *("permute", "t", "get", "getitem", "narrow", "roll", "pad", "split", "chunk", "requires_grad"),
)
_SUMS = (
    *("sum", "nansum", "mean", "count_nonzero", "matmul", "mm", "bmm", "mv", "dot", "einsum"),
    *("linear", "index_add", "scatter_add", "bincount", "histc", "trace"),
)
_LINEAR = (
    *_MOVES,
    "add",
    "radd",
    "sub",
    "rsub",
    "neg",
    "sum",
    "mean",
    "stack",
    "cat",
    "nan_to_num",
)
_PRODUCTS = ("mul", "rmul", "multiply")
_QUOTIENTS = ("div", "truediv", "divide", "true_divide")
_GUARDS = ("clamp", "clamp_min", "clip", "add", "radd", "max", "maximum")
"""By these, a script keeps a count from being 0."""

_EXTREMES = ("max", "min", "amax", "amin", "aminmax", "median", "quantile", "topk", "kthvalue")
_SELECTIONS = ("nonzero", "argwhere", "masked_select")
_SCATTERS = ("setitem", "index_put", "index_add", "index_copy", "masked_scatter", "scatter")
_FILLS = ("setitem", "masked_fill", "where")
_BY_CLASS = ("cross_entropy", "nll_loss", "linear_cross_entropy")
_UNKNOWN = Weighting("unknown")


@dataclass(frozen=True)
class _Value:
    """What is known of a tensor that comes from the rows.

    Attributes:
        kind: "rows" until it is pooled. A "count" is the sum of `source`, a "test" is a bool,
            and "other" is anything else that was pooled, by the function `origin`.
        has_rows: Whether its shape changes with the rows.
        source: What its sum would count, if it is an input, or says where an input isn't padding.
        is_inverted: Whether it says where that input is padding instead.
        selection: What counts its entries, if the data have chosen them.
        fills: Each number that was written into some entries, with what counts the others.
        divisors: The counts by which it has been divided.
        fault: Why a part's value can't be combined with the others'.
    """

    kind: Literal["rows", "sum", "count", "test", "other"] = "rows"
    has_rows: bool = True
    origin: str = ""
    source: Weighting | None = None
    is_inverted: bool = False
    selection: Weighting | None = None
    fills: tuple[tuple[Any, Weighting], ...] = ()
    divisors: frozenset[Weighting] = frozenset()
    fault: str = ""

    def counted(self, where: bool) -> Weighting:
        """What counts the entries in which this mask is true, or false."""
        source = self.source
        if source is None or self.is_inverted == where:
            return _UNKNOWN
        return Weighting("labels", source.tensor, 0) if source.over == "values" else source


class Veto:
    """What the traces of one batch show.

    Args:
        whole: The trace of all rows.
        parts: Those of fewer rows.

    Attributes:
        numbers: By the script's lines that read a pooled number, all that they have read.
    """

    def __init__(self, whole: Trace, parts: Sequence[Trace]):
        self.numbers: dict[str, set[Any]] = {}
        self._others = [_by_place(part) for part in parts if part.rows != whole.rows]
        self._own = _by_place(whole)
        self._values = {
            x.number: _Value(source=Weighting("values", x.number)) for x in whole.inputs
        }
        self._varied: set[int] = set()
        self._fault = ""
        positions: Counter[int] = Counter()
        for operation in whole.operations:
            self._follow(operation, positions[operation.place])
            positions[operation.place] += 1
        self._results = [self._values[ref.number] if ref else _Value() for ref in whole.results]

    @staticmethod
    def of(whole: Any, parts: Iterable[Any]) -> Veto:
        """From passes that have a `trace`."""
        return Veto(whole.trace, [part.trace for part in parts])

    @property
    def divisors(self) -> list[Weighting]:
        """The counts by which the results are divided."""
        return sorted({x for value in self._results for x in value.divisors} - {_UNKNOWN}, key=repr)

    def confirm(self, weightings: Iterable[Sequence[Weighting]]) -> None:
        """Raise an UndividableError unless each result is right under its weightings."""
        for value, allowed in zip(self._results, weightings, strict=False):
            known = {dataclasses.replace(weighting, shifted=False) for weighting in allowed}
            fault = value.fault or self._fault
            if value.kind == "other":
                fault = fault or f"takes `{value.origin}` over the batch"
            if value.divisors - known:
                fault = fault or "divides by a count of samples that the data choose"
            if fault:
                raise UndividableError(
                    f"it {fault}, so its samples depend on each other", COMBINE_OUTSIDE
                )

    def _follow(self, operation: Operation, position: int) -> None:
        runs = [others[operation.place] for others in self._others if operation.place in others]
        twins = [run[position] for run in runs if position < len(run)]
        inputs = [self._values[ref.number] for ref in operation.inputs]
        if operation.line and inputs[0].kind != "rows":
            numbers = {x.numbers for run in [self._own[operation.place], *runs] for x in run}
            self.numbers.setdefault(operation.line, set()).update(numbers)
            # Where a plain number goes can't be traced. A floor may hide it, as in max(3, number).
            if inputs[0].kind == "other" and inputs[0].origin in _EXTREMES:
                self._fault = f"reads `{inputs[0].origin}` over the batch as a plain number"
        # A loop over the rows takes them one by one, which pools nothing.
        is_loop = any(len(run) != len(self._own[operation.place]) for run in runs) or any(
            len(twin.outputs) != len(operation.outputs) for twin in twins
        )
        for index, ref in enumerate(operation.outputs):
            shapes = {twin.outputs[index].shape for twin in twins if index < len(twin.outputs)}
            selection = self._selection(operation, inputs)
            has_rows = bool(shapes - {ref.shape}) or (bool(ref.shape) and not twins)
            has_rows |= bool(selection and ref.shape) and not _drops_entries(operation)
            if any(twin.numbers != operation.numbers for twin in twins):
                self._varied.update([] if "pack" in operation.name else [ref.number])
            value = _Value(
                has_rows=has_rows,
                selection=selection if has_rows else None,
                fills=self._fills(operation, inputs),
                divisors=frozenset().union(*(x.divisors for x in inputs)),
                fault=next((x.fault for x in inputs if x.fault), _pairs(ref, shapes)),
            )
            if any(x.kind != "rows" for x in inputs):
                value = self._use_pooled(operation, value)
            elif any(x.has_rows for x in inputs) and not (has_rows or (is_loop and not selection)):
                value = self._pool(operation, value, selection)
            else:
                value = self._with_source(operation, value)
            if value.kind != "rows" and ref.dtype == torch.bool:
                value = dataclasses.replace(value, kind="test")
            self._values[ref.number] = value
            if operation.base:
                before, after = operation.base
                earlier = self._values[before.number] if before else _Value()
                self._values[after.number] = dataclasses.replace(
                    earlier,
                    fills=earlier.fills + value.fills,
                    divisors=earlier.divisors | value.divisors,
                    fault=earlier.fault or value.fault,
                )

    def _pool(self, operation: Operation, value: _Value, selection: Weighting | None) -> _Value:
        """The result of an operation that has combined rows."""
        name = operation.name
        first = self._value_of(operation.args[0]) if operation.args else None
        is_loss = name.endswith("loss") or "cross_entropy" in name or name == "kl_div"
        spellings = (name, f"_{name}", f"__{name}__")
        if not any(hasattr(home, x) for home in (torch, torch.Tensor, F) for x in spellings):
            return value  # a library's own kernel, which only the comparison can judge
        if not (name in _SUMS or is_loss):
            return dataclasses.replace(value, kind="other", origin=name)
        if name in ("sum", "count_nonzero") and first and first.source and not first.is_inverted:
            return dataclasses.replace(value, kind="count", source=first.source)
        divisors = set(value.divisors)
        fault = value.fault
        is_mean = name == "mean" or (is_loss and operation.kwargs.get("reduction") != "sum")
        if selection and (is_mean or not math.prod(operation.inputs[0].shape)):
            divisors.add(selection)
        labels = next((x for x in operation.inputs if not x.dtype.is_floating_point), None)
        if is_mean and name in _BY_CLASS and labels:
            if operation.kwargs.get("weight") is not None:
                fault = fault or "divides by the sum of the batch's class weights"
            divisors |= self._labelled(labels, operation.kwargs.get("ignore_index"))
        return dataclasses.replace(value, kind="sum", divisors=frozenset(divisors), fault=fault)

    def _labelled(self, labels: Ref, ignored: int | None) -> set[Weighting]:
        """What counts the labels that a loss doesn't ignore."""
        value = self._values[labels.number]
        ignored = -100 if ignored is None else ignored
        counts = {others for number, others in value.fills if number == ignored}
        if value.source and value.source.over == "values":
            counts.add(Weighting("labels", value.source.tensor, None if ignored < 0 else ignored))
        elif ignored >= 0 and not counts:
            counts.add(_UNKNOWN)
        return counts

    def _use_pooled(self, operation: Operation, value: _Value) -> _Value:
        """The result of an operation that has a pooled input."""
        name = operation.name
        name = name[1:] if name in ("iadd", "isub", "imul", "itruediv", "idiv") else name
        refs = [ref for ref in operation.inputs if self._values[ref.number].kind != "rows"]
        pooled = [self._values[ref.number] for ref in refs]
        meets_rows = value.has_rows or any(
            self._values[x.number].has_rows for x in operation.inputs
        )
        divisor = self._value_of(operation.args[1]) if len(operation.args) > 1 else None
        if name in _QUOTIENTS and divisor and divisor.kind == "count" and divisor.source:
            kinds = {x.kind for x in pooled}
            if kinds <= {"sum", "count"}:
                kind = "rows" if meets_rows else "sum"
                divisors = value.divisors | {divisor.source}
                return dataclasses.replace(value, kind=kind, divisors=divisors)
        if name in _SELECTIONS and pooled[0].kind == "test":
            return value  # which experts a layer calls
        if meets_rows:
            # Whole numbers that have differed between the parts were put to the test.
            if hidden := [ref for ref in refs if ref.number not in self._varied]:
                origin = self._values[hidden[0].number].origin or "sum"
                fault = f"gives each sample the result of `{origin}` over the batch"
                return dataclasses.replace(value, fault=value.fault or fault)
            return value
        is_kept = name in _MOVES or (name in _GUARDS and pooled[0].kind == "count")
        if is_kept and len(operation.inputs) == 1:
            return pooled[0]
        is_scaled = len(operation.inputs) == 1 and (
            name in _PRODUCTS or (name in _QUOTIENTS and not divisor)
        )
        if (name in _LINEAR or is_scaled) and all(x.kind in ("sum", "count") for x in pooled):
            return dataclasses.replace(value, kind="sum")
        origin = next((x.origin for x in pooled if x.origin), "")
        if name in (*_QUOTIENTS, "rtruediv", "rdiv", "reciprocal"):
            fault = value.fault or "divides by a number that is taken over the batch"
            return dataclasses.replace(value, kind="other", origin=name, fault=fault)
        return dataclasses.replace(value, kind="other", origin=origin or name)

    def _with_source(self, operation: Operation, value: _Value) -> _Value:
        """Follow an input, or a mask of its padding, through an operation on rows."""
        first = self._value_of(operation.args[0]) if operation.args else None
        if first is None or first.source is None:
            return value
        name = operation.name
        source = first.source
        is_inverted = first.is_inverted
        other = operation.args[1] if len(operation.args) > 1 else None
        if name in ("invert", "logical_not"):
            source = first.counted(not is_inverted)
            is_inverted = not is_inverted
        elif source.over == "values" and type(other) is int and name in ("ne", "eq"):
            source = Weighting("labels", source.tensor, None if other < 0 else other)
            is_inverted = name == "eq"
        elif source.over == "values" and other == 0 and name in ("gt", "ge", "lt"):
            source = Weighting("labels", source.tensor, 0 if name == "gt" else None)
            is_inverted = name == "lt"
        elif name not in _MOVES:
            return value
        return dataclasses.replace(value, source=source, is_inverted=is_inverted)

    def _selection(self, operation: Operation, inputs: Sequence[_Value]) -> Weighting | None:
        """What counts the entries that the data have chosen for an operation, if they have."""
        name = operation.name
        if name.removesuffix("_add") in _SCATTERS or name in _SCATTERS:
            first = self._value_of(operation.args[0])
            return first and first.selection
        earlier = next((x.selection for x in inputs if x.selection), None)
        masks = [
            x for x in operation.inputs if x.dtype == torch.bool and x is not operation.args[0]
        ]
        if name in _SELECTIONS or (name == "where" and len(operation.args) == 1):
            masks = operation.inputs[-1:]
        elif name != "getitem" or not masks:
            return earlier
        return _UNKNOWN if earlier else self._values[masks[0].number].counted(True)

    def _fills(self, operation: Operation, inputs: Sequence[_Value]) -> tuple[Any, ...]:
        fills = {fill: None for value in inputs for fill in value.fills}
        masks = [ref for ref in operation.inputs if ref.dtype == torch.bool]
        if operation.name in _FILLS and masks and not operation.outputs[0].dtype.is_floating_point:
            mask = self._values[masks[0].number]
            for place, number in enumerate(operation.args):
                if type(number) is int:
                    is_kept = operation.name == "where" and place == 2
                    fills[number, mask.counted(is_kept)] = None
        return tuple(fills)

    def _value_of(self, argument: Any) -> _Value | None:
        return self._values[argument.number] if isinstance(argument, Ref) else None


def update_pins(pins: dict[str, float | None], numbers: Mapping[str, set[Any]]) -> None:
    """Pin each line that has only ever read one number. None stands for several."""
    for line, values in numbers.items():
        number, *others = values | {pins[line]} if line in pins else values
        pins[line] = None if others or number is None else float(number)


def _by_place(trace: Trace) -> dict[int, list[Operation]]:
    operations = defaultdict(list)
    for operation in trace.operations:
        operations[operation.place].append(operation)
    return operations


def _drops_entries(operation: Operation) -> bool:
    """Whether chosen entries are added up. Their number may be equal in all traces."""
    dim = operation.kwargs.get("dim", operation.args[1] if len(operation.args) > 1 else None)
    return operation.name in ("sum", "mean", "amax", "amin", "max", "min") and dim == 0


def _pairs(whole: Ref, shapes: set[tuple[int, ...]]) -> str:
    """The fault of a tensor with two dimensions that both grow in proportion to the rows."""
    others = [shape for shape in shapes - {whole.shape} if len(shape) == len(whole.shape)]
    for a, b in itertools.combinations(range(len(whole.shape)), 2) if len(others) > 1 else ():
        size_a, size_b = whole.shape[a], whole.shape[b]
        if all(0 < x[a] < size_a and x[a] * size_b == x[b] * size_a for x in others):
            return "compares each sample with all others"
    return ""
