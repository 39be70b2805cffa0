"""Tensors inside the containers and objects that models take and return."""

from __future__ import annotations

import copy
import io
import itertools
import pickle
import types
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum
from typing import Any

import torch

from thinwire._base.torch_internals import add_each, copy_each
from thinwire.share._memory.copies import is_staged, staged
from thinwire.wire.staging import on_accelerator, to_host

PLAIN = (bool, int, float, str, bytes, type(None))

_MAX_DEPTH = 8

_get_data: Any = torch.Tensor.data.__get__  # pyright: ignore[reportAttributeAccessIssue]


def map_leaves(function: Callable[[Any], Any], tree: Any, depth: int = 0) -> Any:
    """The tree with a function applied to its leaves. Only containers that change are copied.

    A leaf is a tensor, a list of plain values, or anything that holds nothing.
    """
    children = children_of(tree) if depth < _MAX_DEPTH else None
    if children is None:
        return function(tree)
    mapped = {key: map_leaves(function, child, depth + 1) for key, child in children.items()}
    if all(mapped[key] is child for key, child in children.items()):
        return tree
    return with_children(tree, mapped)


def with_children(tree: Any, mapped: dict[Any, Any]) -> Any:
    """A copy of a container, with these values for its `children_of`."""
    if isinstance(tree, list | tuple):
        return getattr(tree, "_make", type(tree))(list(mapped.values()))
    duplicate = copy.copy(tree)
    table = duplicate if isinstance(tree, dict) else vars(duplicate)
    for key, child in mapped.items():
        table[key] = child
    return duplicate


def leaves_of(tree: Any) -> list[Any]:
    """The leaves, in the order of `map_leaves`."""
    leaves: list[Any] = []
    map_leaves(lambda leaf: leaves.append(leaf) or leaf, tree)
    return leaves


def tensors_of(tree: Any) -> list[torch.Tensor]:
    """The leaves that are tensors."""
    return [leaf for leaf in leaves_of(tree) if isinstance(leaf, torch.Tensor)]


def map_tensors(function: Callable[[torch.Tensor], Any], tree: Any) -> Any:
    """`map_leaves` for the tensors alone."""
    return map_leaves(lambda x: function(x) if isinstance(x, torch.Tensor) else x, tree)


def with_tensors(tree: Any, tensors: Sequence[torch.Tensor]) -> Any:
    """The tree with these tensors in place of its own."""
    remaining = iter(tensors)
    return map_tensors(lambda _: next(remaining), tree)


def detached(tree: Any) -> Any:
    """A copy whose tensors have no history, and need gradients where the original's do."""
    return map_tensors(lambda x: x.detach().clone().requires_grad_(x.requires_grad), tree)


def outline(tree: Any, depth: int = 0, *, is_output: bool = False) -> Any:
    """What stays equal from batch to batch: containers, types, dimensions and switches."""
    if isinstance(tree, torch.Tensor):
        return tree.ndim, tree.dtype, tree.requires_grad
    children = children_of(tree) if depth < _MAX_DEPTH else None
    if children is None:
        if isinstance(tree, float) and not is_output:  # the factor of a loss
            return float, tree == 0
        return tree if isinstance(tree, bool | str | Enum) else type(tree)
    return tuple((key, outline(x, depth + 1, is_output=is_output)) for key, x in children.items())


def children_of(tree: Any) -> dict[Any, Any] | None:
    """What a container holds, by key. None for a leaf."""
    if isinstance(tree, dict):
        return dict(tree.items())
    if isinstance(tree, list) and all(isinstance(item, PLAIN) for item in tree):
        return None
    if type(tree) is tuple and tree and all(isinstance(item, str) for item in tree):
        return None
    if isinstance(tree, list | tuple):
        return dict(enumerate(tree))
    if isinstance(tree, torch.Tensor | Enum | types.ModuleType) or callable(tree):
        return None
    return getattr(tree, "__dict__", None)


def dump(value: Any, device: torch.device) -> tuple[bytes, list[torch.Tensor]]:
    """A value for a joiner, and copies of its tensors. `device` is that of the model."""
    stream = io.BytesIO()
    pickler = _Pickler(stream, device)
    pickler.dump(value)
    return stream.getvalue(), _copies_on_host(pickler.tensors)


# A class inside `dump` would keep each batch on the GPU until the next garbage collection.
class _Pickler(pickle.Pickler):
    def __init__(self, stream: io.BytesIO, device: torch.device):
        super().__init__(stream, 5)
        self.tensors: list[torch.Tensor] = []
        self._device = device

    def persistent_id(self, obj: Any) -> Any:
        if isinstance(obj, torch.nn.Module):
            raise pickle.PicklingError("a module is among the inputs")
        if isinstance(obj, torch.device):
            return None, obj.type == self._device.type, False
        if isinstance(obj, torch.Generator):  # whose state fits only its own kind of device
            return obj.device.type, obj.get_state().numpy().tobytes()
        if not isinstance(obj, torch.Tensor):
            return None
        if obj.layout != torch.strided:
            entries = obj.detach().to_sparse_coo().coalesce()
            return entries.indices(), entries.values(), tuple(obj.shape), str(obj.layout)
        self.tensors.append(obj.detach())
        if is_staged(obj):  # an earlier `dump` has made this copy, and only `load` reads it
            return len(self.tensors) - 1, None, False
        return len(self.tensors) - 1, obj.device.type == self._device.type, obj.requires_grad


def _copies_on_host(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Waits once for each card, and not for each tensor."""
    copies = staged(tensors)
    on_cards: dict[torch.device, list[int]] = {}
    for index, tensor in enumerate(tensors):
        if index not in copies and on_accelerator(tensor):
            on_cards.setdefault(tensor.device, []).append(index)
    for indices in on_cards.values():
        copies.update(zip(indices, to_host(*(tensors[index] for index in indices)), strict=True))
    return [copies[i] if i in copies else x.to("cpu", copy=True) for i, x in enumerate(tensors)]


def load(data: bytes, tensors: Sequence[torch.Tensor], device: torch.device) -> Any:
    """On a joiner, what `dump` was given. What lay beside the model does so here."""
    return _Unpickler(data, tensors, device).load()


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: bytes, tensors: Sequence[torch.Tensor], device: torch.device):
        super().__init__(io.BytesIO(data))
        self._tensors = tensors
        self._device = device

    def persistent_load(self, pid: Any) -> Any:
        if isinstance(pid[0], torch.Tensor):
            sparse = torch.sparse_coo_tensor(*pid[:3], check_invariants=False).coalesce()
            return sparse.to_sparse(layout=getattr(torch, pid[3].removeprefix("torch.")))
        if isinstance(pid[0], str):
            return self._generator(*pid)
        index, beside_model, requires_grad = pid
        place = self._device if beside_model else torch.device("cpu")
        if index is None:
            return place
        if beside_model is None:
            return self._tensors[index]
        return self._tensors[index].to(place, copy=True).requires_grad_(requires_grad)

    def _generator(self, kind: str, state: bytes) -> torch.Generator:
        generator = torch.Generator("cpu" if kind == "cpu" else self._device)
        if generator.device.type != kind:  # so it draws other numbers, as dropout does there
            return generator.manual_seed(zlib.crc32(state))
        return generator.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))


def as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """A tensor's values as a vector of bytes."""
    flat = tensor.resolve_conj().resolve_neg().contiguous()
    return flat.as_strided((flat.numel(),), (1,)).view(torch.uint8)


def plain_data(tensor: torch.Tensor) -> torch.Tensor:
    """The same memory, without a class of its own. Autograd doesn't see writes to it."""
    # A parameter's `.data` may be watched, which costs more than getting it.
    data = _get_data(tensor) if type(tensor) is torch.nn.Parameter else tensor.data
    return data if type(data) is torch.Tensor else data.as_subclass(torch.Tensor)


def dense_tensors(values: Iterable[Any]) -> Iterator[torch.Tensor]:
    """The ordinary tensors among an operator's arguments or results."""
    for value in values:
        if isinstance(value, list | tuple):
            yield from dense_tensors(value)
        elif isinstance(value, torch.Tensor) and value.layout == torch.strided:
            yield value


def assign(targets: Sequence[torch.Tensor], values: Sequence[torch.Tensor], add: bool) -> None:
    """Copy or add each value to its target. Those of one type and device share their kernels."""
    pairs = zip(targets, values, strict=True)
    for (kind, *_), run in itertools.groupby(
        pairs, lambda x: (type(x[0]), x[0].dtype, x[0].device)
    ):
        own_targets, own_values = map(list, zip(*run, strict=True))
        if kind is torch.Tensor:
            (add_each if add else copy_each)(own_targets, own_values)
            continue
        for target, value in zip(own_targets, own_values, strict=True):
            (target.add_ if add else target.copy_)(value)
