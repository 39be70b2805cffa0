"""A *graft* is a copy of a library's object that a joiner lacks, such as the node of a new setting.

Values reach a joiner by their paths, so only the objects that it has can take them. A sweep over
groups of settings also adds some.
"""

from __future__ import annotations

import io
import pickle
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from thinwire._base import log
from thinwire.share._script.libraries import Alias
from thinwire.share._script.marks import SMALL, Absent, Path, name_of
from thinwire.share._script.placeholders import original_of
from thinwire.share._script.state import State

_MAX_SIZE = 1 << 16
"""The bytes of a graft, apart from its tensors."""


@dataclass(frozen=True)
class Graft:
    """An object with all that only it holds.

    Attributes:
        kind: The name of its class.
        links: Its tensors, and its ways to objects outside it, such as a node's parent.
    """

    kind: str
    content: bytes
    links: list[torch.Tensor | Alias]

    @staticmethod
    def of(state: State, path: Path) -> Graft | None:
        """None unless the path has a small object of a library, and nothing else leads into it."""
        if path not in state.inner or not isinstance(state.identities.get(path), type):
            return None
        for other, identity in state.identities.items():
            if type(identity) is Alias and _is_in(identity.path, path) and not _is_in(other, path):
                return None
        value = state.get(path)
        stream = io.BytesIO()
        pickler = _Pickler(stream, state, path)
        with log.tolerating(f"copying {name_of(path)}"):  # which runs a library's own code
            pickler.dump(value)
            content = stream.getvalue()
            may_be_secret = b"token" in content.lower() or name_of(path).lower().endswith("token")
            if len(content) <= _MAX_SIZE and not may_be_secret:
                return Graft(type(value).__qualname__, content, pickler.links)
        return None

    def put_if_missing(self, state: State, path: Path) -> bool:
        """On a joiner. An object of the right class stays, since it gets all values anyway."""
        if type(original_of(state.get(path))).__qualname__ == self.kind:
            return False
        with log.tolerating(f"building {name_of(path)}"):
            state.put(path, _Unpickler(self, state).load())
            return True
        return False


def _is_in(path: Path, holder: Path) -> bool:
    return path[: len(holder)] == holder


class _Pickler(pickle.Pickler):
    def __init__(self, stream: io.BytesIO, state: State, path: Path):
        super().__init__(stream, 5)
        self.links: list[torch.Tensor | Alias] = []
        self._aliases = state.aliases
        self._path = path

    def persistent_id(self, obj: Any) -> int | None:
        alias = self._aliases.get(id(obj))
        if alias and not _is_in(alias.path, self._path):
            self.links.append(alias)
        elif type(obj) is torch.Tensor and not obj.requires_grad and obj.numel() <= SMALL:
            self.links.append(obj)
        elif isinstance(obj, torch.Tensor | nn.Module):
            raise pickle.PicklingError("a copy of a module or a weight would not be followed")
        else:
            return None
        return len(self.links) - 1


class _Unpickler(pickle.Unpickler):
    def __init__(self, graft: Graft, state: State):
        super().__init__(io.BytesIO(graft.content))
        self._links = graft.links
        self._state = state

    def persistent_load(self, pid: Any) -> Any:
        link = self._links[pid]
        value = self._state.get(link.path) if isinstance(link, Alias) else link
        if value is Absent:
            raise pickle.UnpicklingError("it leads to an object that this host lacks")
        return value
