"""What a site remembers over restarts and runs: with whom it summed, and what budget it spent.

The file has a JSON line for each event, which is on the disk before the event's reply leaves.
"""

from __future__ import annotations

import hashlib
import json
import os
import secrets
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

from thinwire._base.system.files import lock, open_descriptor
from thinwire.errors import InputError
from thinwire.federated.privacy.budget import Budget, epsilon_of
from thinwire.federated.privacy.masks import derive
from thinwire.federated.privacy.refusals import Kind, RefusalError
from thinwire.federated.privacy.terms import Limits

_SAMPLE = 8
_ENDS = 16 << 10


def ledger_file(name: str) -> Path:
    """A site's file. It is not in --out, so that a run in another folder finds it too."""
    home = os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state"
    return Path(home, "thinwire", "sites", f"{quote(name, safe='')}.jsonl")


def content_digest(path: str) -> str:
    """A hash of a file's size and both ends, which a copy under another name shares."""
    with open(path, "rb") as file:
        head, size = file.read(_ENDS), file.seek(0, os.SEEK_END)
        file.seek(max(0, size - _ENDS))
        return hashlib.sha256(b"%d %b%b" % (size, head, file.read())).hexdigest()[:16]


def sample_of(paths: Iterable[str]) -> list[str]:
    """The smallest hashes of these images. Sets that have most images in common share some."""
    return sorted({content_digest(path) for path in paths if os.path.exists(path)})[:_SAMPLE]


class Ledger:
    """A site's memory. Without a file it lasts as long as the object, as a simulation needs."""

    def __init__(self, file: Path | None = None):
        self.file = file
        self._lines: list[dict[str, Any]] = []

    def check_sum(self, subject: str, images: Sequence[str], sites: Sequence[str]) -> None:
        """Refuse a sum whose difference from an earlier one would show single sites' values.

        Args:
            subject: what is computed from the images.
            images: see `sample_of`.
            sites: all that are in the sum.
        """
        with self._opened() as lines:
            self._earlier(lines, subject, images, sites)

    def record_sum(self, subject: str, images: Sequence[str], sites: Sequence[str]) -> None:
        """Check a sum again, and remember it."""
        with self._opened() as lines:
            if not self._earlier(lines, subject, images, sites):
                lines.append({"summed": subject, "images": list(images), "sites": sorted(sites)})

    def check_budget(self, budget: Budget, limits: Limits) -> None:
        """Refuse a run that, with all earlier ones, would spend more than the site allows."""
        with self._opened() as lines:
            self._check_limit(lines, budget, limits)

    def spend(self, budget: Budget, limits: Limits, release: str) -> bytes:
        """Charge a release, and return the secret seed of its noise.

        `release` is a hash of the request and of the exact values. A repeated round has the same
        hash and so the same noise: it shows nothing new, and costs nothing.
        """
        with self._opened() as lines:
            if not any("secret" in line for line in lines):
                lines.append({"secret": secrets.token_hex(32)})
            spent = [line["release"] for line in lines if line.get("run") == budget.run]
            if release not in spent:
                if len(spent) >= budget.releases:
                    raise RefusalError(
                        Kind.BUDGET,
                        f"the run has used all {budget.releases} releases of its budget. A round "
                        "that is repeated on changed images counts again; start a new run",
                    )
                self._check_limit(lines, budget, limits)
                lines.append({"run": budget.run, "noise": budget.noise, "release": release})
            secret = next(line["secret"] for line in lines if "secret" in line)
        return derive(bytes.fromhex(secret), "noise", release)

    def spent(self, delta: float) -> float:
        """The ε of all releases so far."""
        with self._opened() as lines:
            return epsilon_of(_history(lines), delta)

    def _earlier(
        self, lines: list[dict[str, Any]], subject: str, images: Sequence[str], sites: Sequence[str]
    ) -> bool:
        same = [x for x in lines if x.get("summed") == subject and {*images} & {*x["images"]}]
        for line in same:
            if line["sites"] != sorted(sites):
                raise RefusalError(
                    Kind.OTHERS,
                    f"this site has summed these values among {', '.join(line['sites'])}. A sum "
                    f"among {', '.join(sorted(sites))} would show the difference to the server. "
                    "Run with the same sites, or with --epsilon; `fed` can also take another "
                    f"--seed. The record is in {self.file or 'memory'}",
                )
        return bool(same)

    def _check_limit(self, lines: list[dict[str, Any]], budget: Budget, limits: Limits) -> None:
        if limits.epsilon is None:
            return
        done = sum(line.get("run") == budget.run for line in lines)
        history = _history(lines)
        total = epsilon_of([*history, (budget.noise, max(0, budget.releases - done))], limits.delta)
        if total > limits.epsilon:
            raise RefusalError(
                Kind.BUDGET,
                f"this run would bring the site's ε from {epsilon_of(history, limits.delta):.3g} "
                f"to {total:.3g} at δ = {limits.delta:g}, above its --epsilon {limits.epsilon:g}. "
                f"Earlier runs are recorded in {self.file or 'memory'}",
            )

    @contextmanager
    def _opened(self) -> Iterator[list[dict[str, Any]]]:
        """The lines, under a lock. Those that are appended to the list are written."""
        if self.file is None:
            yield self._lines
            return
        try:
            self.file.parent.mkdir(parents=True, exist_ok=True)
            with open(open_descriptor(self.file, os.O_RDWR | os.O_CREAT, 0o600), "r+b") as file:
                lock(file.fileno(), wait=True)
                data = file.read()
                whole = data[: data.rfind(b"\n") + 1]  # a kill may have cut the last line short
                lines = [dict(json.loads(line)) for line in whole.splitlines()]
                count = len(lines)
                yield lines
                if lines[count:]:
                    file.truncate(file.seek(len(whole)))
                    file.writelines(json.dumps(line).encode() + b"\n" for line in lines[count:])
                    file.flush()
                    os.fsync(file.fileno())
        except RefusalError:
            raise
        except (OSError, ValueError, TypeError, KeyError) as error:
            raise InputError(
                f"{self.file} can't be used ({error}). It records this site's secure sums and "
                "spent budget: restore it, or set XDG_STATE_HOME to a folder that can be written"
            ) from None


def _history(lines: Iterable[dict[str, Any]]) -> list[tuple[float, int]]:
    counts: dict[float, int] = {}
    for line in lines:
        if "release" in line:
            counts[line["noise"]] = counts.get(line["noise"], 0) + 1
    return list(counts.items())
