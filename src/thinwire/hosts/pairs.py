"""The lasting pairings of this user, each a private file with the other PC's name and a secret.

A first host with pairings keeps one certificate, by which its joiners know it. Each run still has a
secret of its own, so a plain invitation ends with its run.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import time
from pathlib import Path
from typing import Literal

import msgspec

from thinwire._base.files import write_whole
from thinwire._base.printing import printable
from thinwire._base.system.files import state_folder
from thinwire.errors import InputError
from thinwire.wire._invitations.invitation import Invitation
from thinwire.wire.keys import Keys, make_keys, stored_keys

Role = Literal["first", "joiner"]


class Pairing(msgspec.Struct, frozen=True, kw_only=True):
    """One side's record of a pairing.

    Attributes:
        name: The other PC's name.
        role: The other PC's role.
        word: The lasting invitation, with the secret.
        since: The day on which the users agreed.
    """

    name: str
    role: Role
    word: str
    since: str = msgspec.field(default_factory=lambda: time.strftime("%Y-%m-%d"))

    @property
    def invitation(self) -> Invitation:
        """Where the first host was last seen, its certificate, and the lasting secret."""
        return Invitation.parse(self.word)

    @property
    def mark(self) -> str:
        """Tells pairings with one name apart. It is no secret, and the same on both PCs."""
        return self.invitation.keys.sign("mark")[:8]

    @property
    def path(self) -> Path:
        """The file, whose removal revokes the pairing."""
        return _folder() / f"{self.role}-{self.mark}.json"

    def store(self) -> None:
        """Write the file, which only this user can read."""
        try:
            _folder().mkdir(mode=0o700, parents=True, exist_ok=True)
            write_whole(self.path, msgspec.json.encode(self), 0o600)
        except OSError as error:
            raise InputError(
                f"the pairing can't be stored in {_folder()}: {error.strerror}; set XDG_STATE_HOME "
                "to a folder that can be written"
            ) from None

    def describe(self) -> str:
        """A line for the list."""
        right = "may run code here" if self.role == "first" else "gets this PC's runs and files"
        return printable(f"{self.mark}  {self.name} {right}, since {self.since}", lines=False)


def pairings(role: Role | None = None) -> list[Pairing]:
    """Those in which the other PC has this role, or all. A damaged file gives no right."""
    valid = []
    with contextlib.suppress(OSError):
        for path in sorted(_folder().glob(f"{role or '*'}-*.json")):
            with contextlib.suppress(OSError, ValueError, msgspec.DecodeError, InputError):
                pairing = msgspec.json.decode(path.read_bytes(), type=Pairing)
                if pairing.path == path:
                    valid.append(pairing)
    return valid


def revoke(name: str) -> list[Pairing]:
    """End the pairings with this name or mark, and return them. Raises an InputError for none."""
    known = pairings()
    chosen = [pairing for pairing in known if name.lower() in (pairing.name.lower(), pairing.mark)]
    if not chosen:
        names = ", ".join(pairing.name for pairing in known) or "no other"
        raise InputError(f"--revoke {name}: this PC is paired with {names}")
    for pairing in chosen:
        try:
            pairing.path.unlink(missing_ok=True)
        except OSError as error:
            raise InputError(f"{pairing.path} can't be removed: {error.strerror}") from None
    return chosen


def keys_for_run(pairs: bool) -> Keys:
    """A new secret, and the lasting certificate if this PC has one or `pairs` now."""
    path = _folder() / "host.key"
    if not pairs and not os.path.exists(path):
        return make_keys()
    with contextlib.suppress(OSError):  # the next line says so
        _folder().mkdir(mode=0o700, parents=True, exist_ok=True)
    keys = Keys(secrets.token_hex(16), stored_keys(path).pem)
    if not keys.certificate:
        raise InputError(f"{path} is damaged; remove it, and pair the PCs again")
    return keys


def _folder() -> Path:
    return state_folder() / "pairs"
