"""How long a model's passes and layers took on machines: a file beside a cluster's description.

Nothing here loads torch. `thinwire probe` writes such files.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from thinwire._base.files import read_text
from thinwire._base.toml_text import toml_text
from thinwire.errors import InputError, nearest
from thinwire.models.table import SCHEMA, parse_file

_NONE = -1.0


class TimedTensor(msgspec.Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    """A trainable parameter tensor: its name as in `named_parameters()`, and its elements."""

    name: str
    numel: int


_TENSORS = "name and elements of each trainable tensor, in the order of model.parameters()"
_NOTES = {
    "forward": "seconds, median",
    "disturbed": "of no use: measure again",
    "needed": "by tensor: seconds into the forward pass until its layer begins (or -1)",
    "ready": "by tensor: seconds into the backward pass until its gradient is there (or -1)",
}


@dataclass(frozen=True, kw_only=True)
class NodeTimes:
    """One machine's times, all in seconds, medians over training steps.

    Args:
        name: of the node in the cluster's description.
        forward: forward pass with the loss.
        backward: backward pass.
        step: the optimizer's step.
        needed: by tensor: from the beginning of the forward pass until the layer that owns it
            begins; None where it never does.
        ready: by tensor: from the beginning of the backward pass until its gradient is complete;
            None where it gets none.
        count: training steps of which these are the medians, 1 or more.
        spread: relative, half of the middle half's width of a whole step, 0 or more.
        disturbed: whether other programs had the cores so long that the times are of no use.
    """

    name: str
    forward: float
    backward: float
    step: float
    needed: tuple[float | None, ...]
    ready: tuple[float | None, ...]
    count: int
    spread: float
    disturbed: bool = False


@dataclass(frozen=True, kw_only=True)
class LayerTimes:
    """A model's layer times on the machines of a cluster.

    Args:
        model: its name.
        batch: samples of a step, 1 or more.
        source: how they were obtained.
        tensors: in the order of `model.parameters()`.
        nodes: by machine, in the order of the cluster's nodes.
    """

    model: str
    batch: int
    source: str
    tensors: tuple[TimedTensor, ...]
    nodes: tuple[NodeTimes, ...]

    def of(self, node: str) -> NodeTimes:
        """A machine's times.

        Raises:
            InputError: no such machine.
        """
        for found in self.nodes:
            if found.name == node:
                return found
        names = [found.name for found in self.nodes]
        raise InputError(f"layer times of node {node!r}: {nearest(node, names)}")

    def to_toml(self) -> str:
        """The times as schema 1; `from_toml` makes equal ones of it.

        Equal to a tenth of a microsecond, to which they are rounded.
        """
        nodes = [
            {
                "name": node.name,
                "forward": _seconds(node.forward),
                "backward": _seconds(node.backward),
                "step": _seconds(node.step),
                "count": node.count,
                "spread": round(node.spread, 4),
                "disturbed": True if node.disturbed else None,
                "needed": list(map(_seconds, node.needed)),
                "ready": list(map(_seconds, node.ready)),
            }
            for node in self.nodes
        ]
        values = {"schema": SCHEMA, "model": self.model, "batch": self.batch, "source": self.source}
        values["tensors"] = [[tensor.name, tensor.numel] for tensor in self.tensors]
        comments = {("nodes", i, key): [x] for i in range(len(nodes)) for key, x in _NOTES.items()}
        return toml_text(values | {"nodes": nodes}, {("tensors",): [_TENSORS], **comments})

    @classmethod
    def from_toml(cls, text: str, source: str = "layer times") -> LayerTimes:
        """Read what `to_toml` has written.

        Args:
            text: the TOML.
            source: named in errors.

        Raises:
            InputError: not TOML, a missing or unknown key, a value out of range.
        """
        read = parse_file(text, _File, source, strict=False)
        if not read.nodes:
            raise InputError(f"{source}: nodes is empty; allowed: at least one")
        for tensor in read.tensors:
            if tensor.numel < 0:
                raise InputError(f"{source}: tensor {tensor.name!r}: {tensor.numel} elements")
        return cls(
            model=read.model,
            batch=read.batch,
            source=read.source,
            tensors=tuple(read.tensors),
            nodes=tuple(_checked(node, len(read.tensors), source) for node in read.nodes),
        )


def layers_beside(cluster: Path) -> Path:
    """Where a cluster's layer times are that nobody has named a file for.

    >>> layers_beside(Path("lab.toml")).name
    'lab.layers.toml'
    """
    return cluster.with_name(f"{cluster.stem}.layers.toml")


def load_layer_times(path: str | Path) -> LayerTimes:
    """Layer times from a file that `thinwire probe` has written.

    Raises:
        InputError: no such file, or a mistake in it.
    """
    return LayerTimes.from_toml(read_text(path), source=str(path))


class _Node(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: str
    forward: float
    backward: float
    step: float
    count: int
    spread: float
    needed: list[float]
    ready: list[float]
    disturbed: bool = False


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    schema: int
    model: str
    batch: int
    source: str
    tensors: list[TimedTensor]
    nodes: list[_Node]


def _checked(node: _Node, num_tensors: int, source: str) -> NodeTimes:
    if node.count < 1:
        raise InputError(f"{source}: node {node.name!r}: count = {node.count}; allowed: 1 or more")
    for key in ("forward", "backward", "step", "needed", "ready", "spread"):
        value = getattr(node, key)
        values: Sequence[float] = value if isinstance(value, list) else (value,)
        if isinstance(value, list) and len(value) != num_tensors:
            raise InputError(
                f"{source}: node {node.name!r}: {key} has {len(value)} numbers for {num_tensors} "
                "tensors; allowed: one each"
            )
        for seconds in values:
            never = isinstance(value, list) and seconds == _NONE
            if not never and not (math.isfinite(seconds) and seconds >= 0):
                raise InputError(
                    f"{source}: node {node.name!r}: {key} holds {seconds!r}; allowed: seconds, 0 "
                    "or more" + (", or -1 for never" if isinstance(value, list) else "")
                )
    fields = msgspec.structs.asdict(node)
    for key in ("needed", "ready"):
        fields[key] = tuple(None if seconds == _NONE else seconds for seconds in fields[key])
    return NodeTimes(**fields)


def _seconds(value: float | None) -> float:
    return -1 if value is None else round(value, 7)
