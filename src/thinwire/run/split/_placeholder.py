"""What a rank has in place of a weight that another rank holds.

A placeholder is a tensor on the meta device that knows which weight it stands for. Torch lets plain
meta tensors pass through files and sums in silence. A placeholder passes only through operations
that need no values:

* The result of a calculation with a placeholder is a placeholder.
* A write into a placeholder does nothing, since the weight's holder makes the same write.
* Whatever needs the values fetches them, which only rank 0 can do, or raises an error.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, Protocol

import torch
from torch import nn

from thinwire._base.torch_internals import tree_leaves, tree_map_only, without_subclasses
from thinwire.errors import InputError

_METADATA = frozenset(
    {"numel", "size", "dim", "is_floating_point", "element_size", "requires_grad_"}
)
"""Frequent functions that need no values, for which `_call` would be slow."""
_ALIASES = frozenset({"data", "detach", "contiguous"})
_TRANSFERS = frozenset({"to", "cpu", "cuda", "xpu", "type", "pin_memory"})
_SILENT_READS = frozenset({"backward", "grad", "numpy", "__array__", "__dlpack__"})
"""Functions that need values, but that the meta device doesn't refuse by name."""
_STORAGE = frozenset({"storage", "untyped_storage", "_typed_storage"})


class Source(Protocol):
    """Where the values of a model's placeholders come from."""

    def name_of(self, weight: torch.Tensor) -> str | None:
        """The present name of a parameter or buffer; None if the model doesn't have it."""
        ...

    fetch: Callable[[list[torch.Tensor]], list[torch.Tensor | None]]
    """Gives the values of parameters and buffers; None where this rank can't get them. Blocks."""


@dataclass(frozen=True, eq=False)
class Origin:
    """The weight behind a placeholder.

    Args:
        source: a weak reference to where its values come from.
        weight: the model's own parameter or buffer.
        name: the weight's name when the placeholder was made.
        rank: the rank that holds the weight.
        role: "alias" shares the weight's values, and so does an "entry" of a state dict. A "result"
            was calculated from them.
    """

    source: weakref.ref[Source]
    weight: torch.Tensor
    name: str
    rank: int
    role: Literal["alias", "entry", "result"] = "alias"

    def describe(self) -> str:
        """The weight and its rank, for a message."""
        source = self.source()
        name = (source and source.name_of(self.weight)) or self.name
        return f"{name}, which only rank {self.rank} of the split model holds"


class Placeholder(torch.Tensor):
    """See the module."""

    origin: Origin

    @classmethod
    def __torch_function__(
        cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        with without_subclasses():
            if func.__name__ in _METADATA:
                return func(*args, **kwargs or {})
            if func.__name__ != "__get__":
                return _call(func, args, kwargs or {})
            out = func(*args)
            if not isinstance(out, torch.Tensor) or func.__self__.__name__ in ("grad", "_base"):
                return out
            return _call(func, args, {}, func.__self__.__name__)

    def __repr__(self, *_: Any, **__: Any) -> str:  # pyright: ignore[reportIncompatibleMethodOverride]
        return f"<placeholder of shape {tuple(self.shape)} for {self.origin.describe()}>"

    def __format__(self, spec: str) -> str:
        return format(self.item(), spec) if spec else repr(self)

    def __deepcopy__(self, memo: dict[int, Any]) -> torch.Tensor:
        return memo.setdefault(id(self), self.detach().clone())

    def __reduce_ex__(self, protocol: Any) -> Any:
        values = _fetched([self]).get(id(self))
        if values is not None:
            return values.__reduce_ex__(protocol)
        if not _pickling_allowed:
            raise refusal(self, "a file")
        return stored_placeholder, (
            tuple(self.shape),
            self.dtype,
            self.origin.name,
            self.origin.rank,
        )


class PlaceholderParameter(Placeholder, nn.Parameter):  # pyright: ignore[reportIncompatibleMethodOverride]
    """A placeholder among a module's parameters."""

    def __deepcopy__(self, memo: dict[int, Any]) -> torch.Tensor:
        copy = nn.Parameter(_plain_meta(self), self.requires_grad)
        return memo.setdefault(id(self), mark(copy, replace(self.origin, role="result")))


def mark(x: torch.Tensor, origin: Origin) -> Placeholder:
    """Turn a tensor on the meta device into a placeholder, in place."""
    kind: Any = PlaceholderParameter if isinstance(x, nn.Parameter) else Placeholder
    x.__class__ = kind
    vars(x)["origin"] = origin
    return x  # pyright: ignore[reportReturnType]


def placeholders_in(tree: Any) -> list[Placeholder]:
    """The placeholders among nested dicts, lists and tuples."""
    return [x for x in tree_leaves(tree) if isinstance(x, Placeholder)]


def _fetched(placeholders: Sequence[Placeholder]) -> dict[int, torch.Tensor]:
    """By `id`, the values of those placeholders for which this rank can get them. Blocks."""
    by_source: dict[Source, list[Placeholder]] = {}
    for x in placeholders:
        if x.origin.role != "result" and (source := x.origin.source()) is not None:
            by_source.setdefault(source, []).append(x)
    values: dict[int, torch.Tensor] = {}
    for source, own in by_source.items():
        pairs = zip(own, source.fetch([x.origin.weight for x in own]), strict=True)
        values |= {id(x): value for x, value in pairs if value is not None}
    return values


def with_values(tree: Any, user: str) -> Any:
    """Nested dicts, lists and tuples with values in place of their placeholders. Blocks.

    Raises:
        InputError: this rank can't get some values. The message begins with `user`.
    """
    placeholders = placeholders_in(tree)
    values = _fetched(placeholders)
    if missing := [x for x in placeholders if id(x) not in values]:
        raise refusal(missing[0], user)
    return tree_map_only(Placeholder, lambda x: values[id(x)], tree) if placeholders else tree


def refusal(x: Placeholder, user: str) -> InputError:
    """The error for a use of a placeholder's values."""
    return InputError(
        f"{user} needs the values of {x.origin.describe()}. To save the model, call "
        "save_pretrained, or torch.save(model.state_dict()) on rank 0. To read a weight, take it "
        "from model.state_dict() on rank 0, or skip the parameters whose is_meta is true. In place "
        "of a penalty on the weights, give the optimizer a weight_decay"
    )


def stored_placeholder(shape: Sequence[int], dtype: torch.dtype, name: str, rank: int) -> Any:
    """What a file holds for another rank's weight. Only a split run can load such a file."""
    x = torch.empty(shape, dtype=dtype, device="meta")
    return mark(x, Origin(lambda: None, x, name, rank, "result"))  # pyright: ignore[reportArgumentType]


_pickling_allowed: list[None] = []
_checks_passing: list[None] = []


@contextlib.contextmanager
def _flag(stack: list[None]) -> Iterator[None]:
    stack.append(None)
    try:
        yield
    finally:
        stack.pop()


def allow_pickling() -> contextlib.AbstractContextManager[None]:
    """Within, a placeholder is pickled as a `stored_placeholder`."""
    return _flag(_pickling_allowed)


def pass_checks() -> contextlib.AbstractContextManager[None]:
    """Within, a placeholder is true. That is for checks of weights, which their holders make."""
    return _flag(_checks_passing)


def _plain_meta(x: torch.Tensor) -> torch.Tensor:
    return torch.empty(x.shape, dtype=x.dtype, device="meta")


def _call(func: Any, args: Sequence[Any], kwargs: dict[str, Any], name: str = "") -> Any:
    """Run a function of torch on arguments among which are placeholders."""
    name = name or func.__name__
    if name in _ALIASES and len(args) == 1 and not kwargs:  # state dicts make many
        alias = func(*args)
        return alias if alias is args[0] else mark(alias, args[0].origin)
    sources = placeholders_in((args, kwargs))
    if not sources:  # they are inside a container that only torch looks into
        return func(*args, **kwargs)
    first = sources[0]

    def call_with_values(strict: bool = True) -> Any:
        tracked = torch.is_grad_enabled() and any(x.requires_grad for x in sources)
        values = {} if tracked else _fetched(sources)
        if missing := [x for x in sources if id(x) not in values]:
            if strict:
                raise refusal(missing[0], f"{name.strip('_')}()")
            return None
        own = next((x.device for x in _tensors((args, kwargs)) if not x.is_meta), "cpu")
        real = tree_map_only(Placeholder, lambda x: values[id(x)].to(own), (args, kwargs))
        return func(*real[0], **real[1])

    if name.startswith("_foreach_"):
        return _one_by_one(func, args, kwargs)
    if name == "__bool__" and _checks_passing:
        return True
    if name in _STORAGE and first.origin.role == "entry":  # all meta tensors would seem tied
        raise refusal(first, "a file")
    target = _written_by(name, args, kwargs)
    if name in _SILENT_READS or (target is not None and not target.is_meta):
        return call_with_values()
    on_meta = tree_map_only(
        torch.Tensor, lambda x: x if x.is_meta else x.to("meta"), (args, kwargs)
    )
    try:
        out = func(*on_meta[0], **on_meta[1])
    except (RuntimeError, TypeError) as error:
        if "meta" not in str(error).lower():
            raise
        if target is not None:
            return target
        if name not in _TRANSFERS:
            return call_with_values()
        # A module that is moved keeps its placeholders, and a copy that nobody reads is harmless.
        out = None if isinstance(first, nn.Parameter) else call_with_values(strict=False)
        return (
            mark(_plain_meta(first), replace(first.origin, role="result")) if out is None else out
        )
    results = [x for x in _tensors(out) if x.is_meta and not isinstance(x, Placeholder)]
    if target is not None or not results:
        return out
    origin = first.origin if name in _ALIASES else replace(first.origin, role="result")
    uses_values = not (name in _ALIASES or name.endswith("_like") or name.startswith("new_"))
    if uses_values and first.origin.role == "entry":
        real = call_with_values(strict=False)
        if real is not None:
            return real
    for x in results:
        mark(x, origin)
    return out


def _tensors(tree: Any) -> list[torch.Tensor]:
    return [x for x in tree_leaves(tree) if isinstance(x, torch.Tensor)]


def _written_by(name: str, args: Sequence[Any], kwargs: dict[str, Any]) -> torch.Tensor | None:
    """The tensor that a call changes in place, if any."""
    in_place = name in ("__set__", "__setitem__") or (name.endswith("_") and name[-2] != "_")
    target = (args[0] if args else kwargs.get("tensor")) if in_place else kwargs.get("out")
    return target if isinstance(target, torch.Tensor) else None


def _one_by_one(func: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> list[Any]:
    """A function of lists of tensors, in which only some are placeholders."""
    name, results = func.__name__.removeprefix("_foreach_"), []
    for index in range(len(args[0])):
        own = [arg[index] if isinstance(arg, list | tuple) else arg for arg in args]
        results.append(_call(getattr(torch.Tensor, name), own, kwargs))
    return results
