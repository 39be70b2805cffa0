"""The files of a simulation: each client's state, and the checkpoint that refers to them.

Clients' states are as large as the model, so they stay on disk: memory then depends on the clients
of one round only. A state's file is removed once no checkpoint needs it.
"""

from __future__ import annotations

import io
import pickle
import time
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from thinwire._base.files import write_whole
from thinwire.errors import InputError, ThinwireError
from thinwire.federated.client import State


class Store:
    """A folder that a killed simulation resumes from.

    Args:
        folder: made when first written.
        identity: what a resumed run must have in common with the saved one.
        defaults: the values of keys that a checkpoint lacks, since it is older than they are.
    """

    def __init__(
        self, folder: Path, identity: Mapping[str, Any], defaults: Mapping[str, Any] | None = None
    ):
        self._folder, self._identity, self._defaults = folder, dict(identity), defaults or {}
        self._files: dict[str, str] = {}
        self._saved: dict[str, str] = {}
        self._next_save = 0.0

    def state_of(self, client: str) -> State:
        """Empty for a client that has not trained."""
        return self._read(self._files[client]) if client in self._files else {}

    def keep(self, client: str, state: State) -> None:
        """Replace a client's state."""
        old = self._files.pop(client, None)
        if state:
            self._files[client] = f"{uuid.uuid4().hex}.client"
            self._write(self._files[client], state)
        if old is not None and old != self._saved.get(client):
            (self._folder / old).unlink()

    @property
    def save_is_cheap(self) -> bool:
        """Whether checkpoints stay below a twentieth of the run's time if one is written now."""
        return time.monotonic() >= self._next_save

    def save(self, run: Mapping[str, Any]) -> None:
        """Replace the checkpoint."""
        began = time.monotonic()
        self._write("server.pt", {"identity": self._identity, "files": self._files, "run": run})
        self._saved, needed = dict(self._files), set(self._files.values())
        for path in self._folder.glob("*.client"):
            if path.name not in needed:
                path.unlink()
        self._next_save = began + 20 * (time.monotonic() - began)

    def saved_identity(self) -> dict[str, Any] | None:
        """That of the run which the folder holds, if any."""
        return (
            self._read("server.pt")["identity"] if (self._folder / "server.pt").exists() else None
        )

    def load(self) -> dict[str, Any] | None:
        """What was saved, if anything. Raises `InputError` if it belongs to another run."""
        if not (self._folder / "server.pt").exists():
            return None
        saved = self._read("server.pt")
        for key, value in self._identity.items():
            if (old := saved["identity"].get(key, self._defaults.get(key))) != value:
                raise InputError(
                    f"{self._folder} holds a run with {key} = {old}, not {value}: "
                    "repeat its settings to resume it, or use another folder"
                )
        self._files, self._saved = dict(saved["files"]), saved["files"]
        return saved["run"]

    def _read(self, name: str) -> Any:
        try:
            return torch.load(self._folder / name, weights_only=True)
        except (OSError, RuntimeError, EOFError, LookupError, pickle.UnpicklingError):
            raise InputError(
                f"{self._folder / name} is missing or damaged: remove {self._folder} to start over"
            ) from None

    def _write(self, name: str, value: Any) -> None:
        torch.save(value, data := io.BytesIO())
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            write_whole(self._folder / name, data.getvalue())
        except OSError as error:
            raise ThinwireError(f"{self._folder} cannot be written: {error.strerror}") from None
