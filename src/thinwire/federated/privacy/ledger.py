"""What a site remembers over restarts and runs: what it sent, with whom, and what budget it spent.

A line is on the disk before the reply that it describes leaves. A site writes to the file of its
name, but counts the lines of every name that concern its images. The kinds of line, by their key:

    marks     an `Inventory`, to which other lines refer by "set"
    began     a run, the images that it is fixed to, and the "rules" by which they were read
    sent      the subjects of a reply; "peers" are the other sites of its sum, none in the clear;
              "accepted" says that it left only because the site accepted a disclosure
    unmasked  the site has revealed its seeds for that upload
    secret    the seed of the noise of the releases after it
    release   a noised sum
    claimed   a set that has run under a name whose releases name none (0.4.0)
    summed    a secure sum, with up to eight hashes of its images (0.4.0)
"""

from __future__ import annotations

import datetime
import secrets
import uuid
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

from thinwire.federated.privacy.budget import Budget, epsilon_of
from thinwire.federated.privacy.inventory import HASH_LENGTH, Inventory, short_hash
from thinwire.federated.privacy.ledger_files import Line, opened
from thinwire.federated.privacy.masks import derive
from thinwire.federated.privacy.refusals import WAYS_ON, Kind, RefusalError
from thinwire.federated.privacy.terms import Limits
from thinwire.vision.images import RULES

TEST_COUNTS = "test counts"
"""The subject of all scores. Whatever the model and the app, they count the test images."""

DESCRIPTION = "description"
"""The subject of what is never summed, such as the names of a site's classes."""


class _Release(NamedTuple):
    """An earlier reply. `upload` names a masked one whose seeds this site has not revealed."""

    subjects: Collection[str]
    name: str
    peers: list[str]
    same_images: bool
    upload: str
    file: Path
    accepted: bool = False


class Ledger:
    """A site's memory. Without a file it lasts as long as the object, as a simulation needs.

    Attributes:
        name: the site's, once `use` has been called.
    """

    def __init__(self, file: Path | None = None):
        self.file, self.name = file, ""
        self._own = file or Path("memory")
        self._lines: list[Line] = []
        self._images, self._set, self._contents = Inventory(), "", ""
        self._old_contents = ""
        self._marks: frozenset[str] = frozenset()
        self._overlap: dict[str, bool] = {}

    def use(self, name: str, images: Inventory, *, claim: bool = True) -> None:
        """Say which images all further calls are about. Without any, the site's own lines count.

        With `claim`, the budget that 0.4.0 has recorded under this name follows them to others.
        """
        self.name, self._images, self._overlap = name, images, {}
        self._set = short_hash(sorted(images.marks), images.entries)
        self._contents = short_hash(sorted(images.entries))
        self._old_contents = short_hash(sorted(images.old_entries or images.entries))
        self._marks = images.marks | images.old_marks
        if claim and images.marks:
            with self._opened() as files:
                lines = files[self._own]
                if _without_set(lines) and all(line.get("set") != self._set for line in lines):
                    self._append(files, {"claimed": True})

    def list_of(self, run: str) -> list[str] | None:
        """The entries of the images that a run began with, if it has begun here."""
        with self._opened(write=False) as files:
            lines = files[self._own]
            began = next((line["set"] for line in lines if line.get("began") == run), None)
            sets = (line for line in lines if "marks" in line and line["set"] == began)
            return next((_hashes(line["entries"]) for line in sets), None)

    def begin(self, run: str, rules: int = RULES) -> None:
        """Fix a run to the images in use, which were read by these rules."""
        with self._opened() as files:
            self._append(files, {"began": run, "rules": rules})

    def rules_of(self, run: str) -> int | None:
        """The rules of reading of a run that has begun here."""
        if self.began_without_hashes(run):
            return 2
        with self._opened(write=False) as files:
            began = (line for line in files[self._own] if line.get("began") == run)
            return next((line.get("rules", 3) for line in began), None)

    def release(
        self,
        subjects: Sequence[str],
        peers: Sequence[str] = (),
        *,
        known: bool = False,
        accepted: bool = False,
    ) -> str:
        """Record values before they leave, and return the name by which `unmask` knows them.

        The difference of two sums of the same values is the values of the sites that are in only
        one of them. Values in the clear are a sum without peers.

        Args:
            subjects: what is computed from the images. Replies that share one have the same values.
            peers: the other sites of the sum.
            known: the server says that every site of the sum has sent its values in the clear.
            accepted: record the values whatever they disclose.

        Raises:
            RefusalError: with an earlier release, this one would reveal a site's values.
        """
        peers = sorted(peers)
        with self._opened() as files:
            earlier = [x for x in self._releases(files) if not {*x.subjects}.isdisjoint(subjects)]
            clear = any(x.same_images and not x.peers for x in earlier)
            # The own name counts too, or three sites could be summed in pairs under changing names.
            alike = [x for x in earlier if x.peers == peers and (x.name == self.name or not peers)]
            others = [x for x in earlier if x not in alike and (x.peers or not clear)]
            # An upload is unmasked only if all sites but one reveal their seeds. A peer that has
            # done so refuses the new sum, so at most one of the two sums is ever complete.
            replaced = [x for x in others if x.upload and {*x.peers} & {*peers}]
            # A release that is repeated shows nothing new, so a disclosure is accepted only once.
            repeated = [x for x in alike if x.same_images and not x.upload]
            conflicts = [] if repeated else [x for x in others if x not in replaced]
            mixed = bool(peers) and clear != known and not any(x.accepted for x in repeated)
            if conflicts and not accepted:
                raise RefusalError(Kind.OTHERS, _conflict(conflicts[-1], peers))
            if mixed and not accepted:
                raise RefusalError(Kind.CLEAR if clear else Kind.NOT_CLEAR)
            if clear and known:
                peers, alike = [], [x for x in earlier if not x.peers]
            done = (x for x in alike if x.same_images and not x.upload)
            if not (replaced or mixed) and any({*subjects} <= {*x.subjects} for x in done):
                return ""
            line: Line = {"sent": list(subjects), "name": self.name, "peers": peers}
            if conflicts or mixed:
                line["accepted"] = True
            if peers:
                line |= {"upload": uuid.uuid4().hex, "replaces": [x.upload for x in replaced]}
            self._append(files, line)
            return line.get("upload", "")

    def unmask(self, upload: str) -> None:
        """Record that the seeds of an upload leave. They can't, once another has replaced it."""
        if not upload:
            return
        with self._opened() as files:
            if any(upload in line.get("replaces", ()) for own in files.values() for line in own):
                raise RefusalError(Kind.RESTARTED)
            files[self._own].append({"unmasked": upload})

    def check_budget(self, budget: Budget, limits: Limits) -> None:
        """Refuse a new run that, with all earlier ones, would spend more than the site allows."""
        with self._opened(write=False) as files:
            spent = self._spendings(files)
            if not any(line["run"] == budget.run for line in spent):
                self._check_limit(spent, budget, limits)

    def has_spent_on(self, run: str) -> bool:
        """Whether noised sums of this run have left."""
        with self._opened(write=False) as files:
            return any(line["run"] == run for line in self._spendings(files))

    def began_without_hashes(self, run: str) -> bool:
        """Whether 0.4.0 has sent noised sums of this run."""
        with self._opened(write=False) as files:
            return any(line.get("run") == run and "set" not in line for line in files[self._own])

    def spend(self, budget: Budget, limits: Limits, release: str) -> bytes:
        """Charge a release, and return the secret seed of its noise.

        `release` is a hash of the request and of the exact values. A repeated round has the same
        hash and so the same noise: it shows nothing new, and costs nothing.
        """
        with self._opened() as files:
            secret, count = "", 0
            for line in files[self._own]:
                secret = line.get("secret", secret)
                count += line.get("run") == budget.run
                if (line.get("run"), line.get("release")) == (budget.run, release):
                    break
            else:
                if count >= budget.releases:
                    raise RefusalError(
                        Kind.SPENT,
                        f"the run has used all {budget.releases} releases of its budget, because a "
                        "repeated sum had other values. It ends with the last model that it had",
                    )
                self._check_limit(self._spendings(files), budget, limits)
                if not secret:
                    files[self._own].append({"secret": (secret := secrets.token_hex(32))})
                self._append(files, {"run": budget.run, "noise": budget.noise, "release": release})
        return derive(bytes.fromhex(secret), "noise", release)

    def spent(self, delta: float) -> float:
        """The ε of all releases so far."""
        with self._opened(write=False) as files:
            return epsilon_of(_history(self._spendings(files)), delta)

    def earlier_peers(self) -> list[list[str]]:
        """The other sites of each earlier sum without noise; none for values in the clear."""
        with self._opened(write=False) as files:
            harmless = {DESCRIPTION, *(line["release"] for line in self._spendings(files))}
            exact = (x for x in self._releases(files) if harmless.isdisjoint(x.subjects))
            return [list(peers) for peers in sorted({tuple(x.peers) for x in exact})]

    def notes_on_unclaimed(self) -> list[str]:
        """A warning for each other name whose budget may have been spent on these images."""
        with self._opened(write=False) as files:
            counted = {id(line) for line in self._spendings(files)}
            return [
                f"Warning: thinwire 0.4.0 has recorded a spent budget for the site "
                f"{unquote(path.stem)!r}, but not on which images, so it doesn't count here. If "
                f"they were these images, move the lines of {path} to the end of {self._own}."
                for path, lines in files.items()
                if any(id(line) not in counted for line in _without_set(lines))
            ]

    def _check_limit(self, spent: list[Line], budget: Budget, limits: Limits) -> None:
        """A new run must fit as a whole. One that has begun goes on as far as the limit allows."""
        if limits.epsilon is None:
            return
        begun, history = any(line["run"] == budget.run for line in spent), _history(spent)
        more = budget.noise, 1 if begun else budget.releases
        if (total := epsilon_of([*history, more], limits.delta)) > limits.epsilon:
            raise RefusalError(
                Kind.SPENT if begun else Kind.BUDGET,
                f"this {'sum' if begun else 'run'} would bring the ε of these images from "
                f"{epsilon_of(history, limits.delta):.3g} to {total:.3g} at δ = {limits.delta:g}, "
                f"above the site's --epsilon {limits.epsilon:g}. "
                + "The run ends with the last model that it had. " * begun
                + f"Earlier runs are recorded in {self.file.parent if self.file else 'memory'}",
            )

    def _releases(self, files: dict[Path, list[Line]]) -> Iterator[_Release]:
        for path, lines in files.items():
            sets = self._sets(path, lines)
            unmasked = {line["unmasked"] for line in lines if "unmasked" in line}
            for line in lines:
                if "sent" in line and line["set"] in sets:
                    upload = "" if line.get("upload") in unmasked else line.get("upload", "")
                    same = sets[line["set"]] in (self._contents, self._old_contents)
                    sent = line["sent"], line["name"], line["peers"]
                    yield _Release(*sent, same, upload, path, "accepted" in line)
                elif "summed" in line and not self._marks.isdisjoint(line["images"]):
                    name = self.name if path == self._own else unquote(path.stem)
                    scored = line["summed"] == "skin" or line["summed"].startswith("scores of")
                    subjects = [line["summed"], *[TEST_COUNTS] * scored]
                    peers = [site for site in line["sites"] if site != name]
                    yield _Release(subjects, name, peers, False, "", path)

    def _spendings(self, files: dict[Path, list[Line]]) -> list[Line]:
        """The noised sums of all runs that had one of these images or patients."""
        spent = []
        for path, lines in files.items():
            sets = self._sets(path, lines)
            summed = (line["images"] for line in lines if "summed" in line)
            recognized = any(not self._marks.isdisjoint(hashes) for hashes in summed)
            # Nobody knows the images of 0.4.0, so they may be any that have run under that name.
            under_this_name = path == self._own or bool(sets) or recognized
            for line in lines:
                if "release" in line and (
                    line["set"] in sets if "set" in line else under_this_name
                ):
                    spent.append(line)
        return spent

    def _sets(self, path: Path, lines: list[Line]) -> dict[str, str]:
        """A file's sets that overlap the images in use, each with a hash of its entries."""
        sets, marks = {}, self._marks
        for line in (line for line in lines if "marks" in line):
            if line["set"] not in self._overlap:
                self._overlap[line["set"]] = not marks.isdisjoint(_hashes(line["marks"]))
            if self._overlap[line["set"]] or (path == self._own and not (marks and line["marks"])):
                sets[line["set"]] = line["contents"]
        return sets

    def _append(self, files: dict[Path, list[Line]], line: Line) -> None:
        lines = files[self._own]
        if not any("marks" in old and old["set"] == self._set for old in lines):
            marks, entries = "".join(sorted(self._images.marks)), "".join(self._images.entries)
            hashes = {"contents": self._contents, "marks": marks, "entries": entries}
            lines.append({"set": self._set, **hashes})
        now = datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")
        lines.append(line | {"set": self._set, "time": now})

    @contextmanager
    def _opened(self, *, write: bool = True) -> Iterator[dict[Path, list[Line]]]:
        if self.file is None:
            yield {self._own: self._lines}
        else:
            with opened(self.file, write=write) as files:
                yield files


def _conflict(earlier: _Release, peers: Sequence[str]) -> str:
    def how(others: Sequence[str]) -> str:
        return f"by secure aggregation with {', '.join(others)}" if others else "in the clear"

    changed = "" if earlier.peers or earlier.same_images else ", before its images changed"
    changed += f", under the name {earlier.name}" * (earlier.peers == peers)
    return (
        f"this site has sent these values {how(earlier.peers)}{changed}. If it now sent them "
        f"{how(peers)}, the server could get a single site's values by subtraction. {WAYS_ON}. "
        f"The record is in {earlier.file}"
    )


def _without_set(lines: list[Line]) -> list[Line]:
    return [line for line in lines if "release" in line and "set" not in line]


def _hashes(text: str) -> list[str]:
    return [text[i : i + HASH_LENGTH] for i in range(0, len(text), HASH_LENGTH)]


def _history(spent: Iterable[Line]) -> list[tuple[float, int]]:
    return list(Counter(line["noise"] for line in spent).items())
