"""The tensors of a model that commits never carry: compared one by one, and sent if they are small.

A layer that a script makes at random and then freezes, such as the head under a LoRA classifier,
differs in every process. The server's copy counts. The server stores each tensor that a worker has
asked for, because after a restart its own script would make yet another one.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import TypeAlias

import msgspec
import torch

from thinwire._base.flat import Flat
from thinwire.checkpoints._files import is_intact, read_file, write_file
from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.errors import InputError
from thinwire.loop.runtime.frozen import listed
from thinwire.run.serve.protocol import ProtocolError
from thinwire.units import format_size

MAX_SENT = 32 * 10**6
"""Bytes of frozen tensors that a worker may take from the server."""

MAX_TABLE = 64 * 10**6
"""Bytes of a `Table` on the wire."""

Table: TypeAlias = dict[str, tuple[str, str]]
"""By name, each tensor's role, dtype and shape in words, and its digest if it is frozen."""

_SAME_BASE = (
    "Load the same base model in the same dtype. If the script makes these weights at random, seed "
    "it before it builds the model (torch.manual_seed, or set_seed of transformers)"
)


def frozen_tensors(flat: Flat, averaged: Collection[str]) -> dict[str, torch.Tensor]:
    """The parameters that are not trained, and the stored buffers that are not `averaged`."""
    trained, stored = {id(param) for param in flat.params}, flat.model.state_dict()
    found: dict[str, torch.Tensor] = {
        name: param for name, param in flat.model.named_parameters() if id(param) not in trained
    }
    for name, buffer in flat.model.named_buffers():
        if name in stored and name not in averaged and not name.endswith("num_batches_tracked"):
            found[name] = buffer
    return {k: x for k, x in found.items() if type(x.data) is torch.Tensor and not x.is_sparse}


def tabulate(flat: Flat, averaged: Collection[str]) -> Table:
    """The table of a model; `averaged` names the buffers that travel with each commit."""

    def form(role: str, x: torch.Tensor) -> str:
        return f"{role} {str(x.dtype).removeprefix('torch.')} {list(x.shape)}"

    pairs = zip(flat.layers, flat.params, strict=True)
    table = {layer.name: (form("trained", param), "") for layer, param in pairs}
    table |= {name: (form("buffer", flat.model.get_buffer(name)), "") for name in averaged}
    frozen = frozen_tensors(flat, averaged)
    return table | {name: (form("frozen", x), fingerprint(x)) for name, x in frozen.items()}


def shape_difference(theirs: Table, own: Table) -> str:
    """The first tensor with another role, dtype or shape, in words; "" if there is none.

    >>> shape_difference({"w": ("frozen float32 [2]", "a")}, {})
    "the role, dtype or shape of 'w': frozen float32 [2] against no such tensor"
    """
    absent = ("no such tensor", "")
    forms = {k: (theirs.get(k, absent)[0], own.get(k, absent)[0]) for k in {**theirs, **own}}
    names = [name for name, (first, second) in forms.items() if first != second]
    if not names:
        return ""
    return f"the role, dtype or shape of {listed(names)}: {' against '.join(forms[names[0]])}"


def other_values(theirs: Table, own: Table) -> list[str]:
    """The names of the frozen tensors that have the same form in both, and other values."""
    both = ((name, theirs[name], row) for name, row in own.items() if name in theirs)
    return [name for name, first, second in both if first[0] == second[0] and first != second]


def why_not_sent(tensors: Mapping[str, torch.Tensor]) -> str:
    """Why the server can't send these tensors, which differ on a worker; "" if it can."""
    largest = sorted(tensors, key=lambda name: -tensors[name].nbytes)
    if packed := [name for name in largest if type(tensors[name]).__module__.startswith("bitsand")]:
        return f"the quantised weights {listed(packed)}. Load the same base model"
    if (size := sum(x.nbytes for x in tensors.values())) <= MAX_SENT:
        return ""
    return (
        f"the frozen weights {listed(largest)}, which have {format_size(size)}; at most "
        f"{format_size(MAX_SENT)} are sent. {_SAME_BASE}"
    )


def as_bytes(x: torch.Tensor) -> torch.Tensor:
    """A tensor's memory in row-major order, on the host."""
    return x.data.cpu().contiguous().view(-1).view(torch.uint8)


def decode_table(tensors: tuple[torch.Tensor, ...]) -> Table:
    """The inverse of `FrozenStore.answer` without names."""
    try:
        (text,) = tensors
        return msgspec.json.decode(text.numpy().tobytes(), type=Table)
    except (ValueError, TypeError, msgspec.DecodeError):
        raise ProtocolError("the server sent a malformed table of tensors") from None


class FrozenStore:
    """The server's frozen tensors, and the file with those that workers have taken.

    Args:
        file: need not exist.
        tensors: the model's, by name.
        table: the model's.

    Raises:
        InputError: the file is damaged.
    """

    def __init__(self, file: Path, tensors: Mapping[str, torch.Tensor], table: Table):
        self._file, self._tensors, self.table = file, tensors, table
        self._lock = threading.Lock()
        self._stored: dict[str, torch.Tensor] = {}
        if file.exists():
            if not is_intact(file):
                raise InputError(f"{file} is damaged; restore a copy, or give --out another folder")
            self._stored = read_file(file)["tensors"]

    def restorable(self) -> dict[str, torch.Tensor]:
        """The stored tensors that fit the model and differ from its own."""
        return {
            name: x
            for name, x in self._stored.items()
            if (own := self._tensors.get(name)) is not None
            and (own.shape, own.dtype) == (x.shape, x.dtype)
            and fingerprint(x) != self.table[name][1]
        }

    def answer(self, wanted: tuple[torch.Tensor, ...]) -> torch.Tensor:
        """The table; or, for a mask over its rows, the bytes of those tensors one after another.

        Raises:
            ProtocolError: the mask is malformed or asks for too much, or the file can't be written.
        """
        if not wanted:
            return torch.frombuffer(bytearray(msgspec.json.encode(self.table)), dtype=torch.uint8)
        if [(x.shape, x.dtype) for x in wanted] != [((len(self.table),), torch.uint8)]:
            raise ProtocolError("malformed request for frozen tensors")
        names = [name for name, asked in zip(self.table, wanted[0].tolist(), strict=True) if asked]
        tensors = {name: self._tensors[name] for name in names if name in self._tensors}
        if not names or len(tensors) < len(names) or why_not_sent(tensors):
            raise ProtocolError("these tensors are not frozen, or too large to be sent")
        with self._lock:
            if tensors.keys() - self._stored.keys():
                stored = self._stored | {k: x.data.to("cpu", copy=True) for k, x in tensors.items()}
                try:
                    write_file(self._file, {"tensors": stored})
                except OSError as error:
                    raise ProtocolError(f"the server can't store them: {error.strerror}") from None
                self._stored = stored
        return torch.cat([as_bytes(x) for x in tensors.values()])


def check_resumed(folder: Path, saved: Table, own: Table, trained: bool) -> None:
    """Raise an InputError unless a restarted server has the tensors of its run. Their values count
    only if the run has `trained` on them."""
    if difference := shape_difference(saved, own):
        raise InputError(
            f"--out {folder} holds a run that differs in {difference}; build the same model to "
            "resume, or give another folder"
        )
    if trained and (names := other_values(saved, own)):
        raise InputError(
            f"--out {folder} holds a run with frozen weights that differ: {listed(names)}. "
            + _SAME_BASE
        )
