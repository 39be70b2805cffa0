"""What a server keeps of an unfinished run within a budget: its id, and the sums so far."""

from __future__ import annotations

import contextlib
import hashlib
import shutil
import uuid
from collections.abc import Sequence
from pathlib import Path

from torch import Tensor

from thinwire.federated.privacy.sharing import refuse_other_weights
from thinwire.federated.privacy.sums import Total
from thinwire.federated.server import Round
from thinwire.federated.settings import Settings
from thinwire.federated.store import Store
from thinwire.skin.settings import Member

_FOLDER = "checkpoints/sums"
_MARKER = "unfinished-run"
"""Version 0.4.0 kept only this file with the run's id, and asked for all sums again."""


class NoisedSums:
    """The run in `out`, or a new one. Raises `InputError` if that run has other settings.

    Attributes:
        run: its id. Under it, a clinic repeats an interrupted sum at no cost.
        classes: the model's, once they are agreed.
        totals: the sums so far.
        rounds: who is in each.
        unmasking: the file for `Sums`.
    """

    def __init__(
        self,
        out: Path,
        names: Sequence[str],
        members: Sequence[Member],
        privacy: Settings,
        given_classes: Sequence[str],
    ):
        identity = {key: getattr(privacy, key) for key in ("epsilon", "delta", "secure")} | {
            "backbones": list(map(str, members)),
            "classes": list(given_classes),
            "min_sites": privacy.fewest(len(names)) if privacy.secure else "any",
        }
        self._out, self._store = out, Store(out / _FOLDER, identity)
        saved = self._store.load() or {}
        self.run: str = saved.get("run") or _earlier_id(out, names, members, privacy)
        self.classes: list[str] = saved.get("classes", [])
        self.totals: list[Tensor] = saved.get("totals", [])
        self.rounds = [Round(**fields) for fields in saved.get("rounds", [])]
        self.unmasking = out / _FOLDER / "unmasking.json"

    @staticmethod
    def has_run(out: Path) -> bool:
        """Whether the folder holds an unfinished run."""
        return (out / _FOLDER / "server.pt").exists()

    @staticmethod
    def check_folder(out: Path) -> None:
        """Refuse the weights of another run. One that has ended early has written its own."""
        resumed = NoisedSums.has_run(out)
        refuse_other_weights(out, [_FOLDER, "backbones", "heads.safetensors"] * resumed)

    def add(self, total: Total) -> None:
        """Keep a sum."""
        self.totals.append(total.values["sum"])
        left_out = {name: str(why) for name, why in total.left_out.items()}
        self.rounds.append(Round(number=len(self.totals), clients=total.sites, left_out=left_out))
        self.save()

    def save(self) -> None:
        """Call it before the first sum: the id must outlive a kill, or the budget starts anew."""
        rounds = [dict(vars(each)) for each in self.rounds]
        self._store.save(
            {"run": self.run, "classes": self.classes, "totals": self.totals, "rounds": rounds}
        )

    def remove(self) -> None:
        """The run is finished."""
        (self._out / _MARKER).unlink(missing_ok=True)
        shutil.rmtree(self._out / _FOLDER)
        with contextlib.suppress(OSError):
            (self._out / _FOLDER).parent.rmdir()


def _earlier_id(
    out: Path, names: Sequence[str], members: Sequence[Member], privacy: Settings
) -> str:
    """The id of a run of 0.4.0 with these clinics and settings, or else a new one."""
    settings = f"{repr(privacy).partition(', astw_fade=')[0]}, astw_fade={privacy.astw_fade})"
    same = hashlib.sha256(f"({list(names)}, {list(members)}, {settings})".encode()).hexdigest()[:16]
    marker = out / _MARKER
    if marker.is_file() and (earlier := marker.read_text("utf-8")).startswith(same):
        return earlier
    return uuid.uuid4().hex
