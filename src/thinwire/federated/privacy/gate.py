"""The one way out of a site. A reply is built from a declared list of fields, and nothing else.

The gate prints that list, holds the server to the site's limits, adds noise and masks where a field
asks for them, and logs what it let through.
"""

from __future__ import annotations

import datetime
import hashlib
import json
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import torch

from thinwire.errors import InputError
from thinwire.federated.privacy.inventory import inventory_of
from thinwire.federated.privacy.ledger import DESCRIPTION, TEST_COUNTS, Ledger
from thinwire.federated.privacy.ledger_files import keep_last, read_last
from thinwire.federated.privacy.masks import FixedPoint, Masker, fingerprint
from thinwire.federated.privacy.names import Names
from thinwire.federated.privacy.noise import gaussian
from thinwire.federated.privacy.refusals import (
    ACCEPT,
    WAYS_ON,
    DeclinedError,
    Kind,
    RefusalError,
    kind_of,
)
from thinwire.federated.privacy.terms import Limits, Terms
from thinwire.vision.images import Record

NOISED = FixedPoint(32, 2.0**-10)
"""Of noised sums. The step is far below the noise, and far above the rounding errors of float64,
whose low bits could betray the exact values."""

_LOGGED = 64


class Field(NamedTuple):
    """Something that may leave a site. It holds numbers, arrays, and lists and dicts of those.

    Attributes:
        text: what it is, for the site's staff.
        words: the only strings that it may hold, as values or as keys.
        summed: the field is one array, which leaves only under the masks of a secure sum.
        noised: the field is one vector, to which a patient adds a norm of 1 at most. It answers
            the argument "question" of its request.
    """

    text: str
    words: Collection[str] = ()
    summed: FixedPoint | None = None
    noised: bool = False


Steps: TypeAlias = Mapping[str, Mapping[str, Field]]
"""The fields of each step that a site answers, by name."""

Compute: TypeAlias = Callable[[Mapping[str, Any]], Mapping[str, Any]]
"""A site's values for a request. "subject" says what they were computed from, beside the images,
in one or several ways. Two replies with the same subject must be in sums of the same sites."""

WITHHELD = {"withheld": True}
"""The reply of a site that doesn't send its test counts in the clear."""


def descriptions(terms: Terms, steps: Steps) -> list[str]:
    """What the fields hold, and how each is protected."""
    found = []
    for field in (field for fields in steps.values() for field in fields.values()):
        how = ["with noise"] * field.noised + ["masked"] * bool(field.summed and terms.secure)
        found.append(f"{field.text} ({' and '.join(how)})" if how else field.text)
    return list(dict.fromkeys(found))


def listing(name: str, terms: Terms, steps: Steps) -> list[str]:
    """An indented line for each thing that a site sends."""
    lines = [f"its name, {name}, and its version of thinwire", *descriptions(terms, steps)]
    if terms.secure:
        lines.append("a public key, and the seeds that unmask a sum once it is complete")
    lines.append("the kind of an error, without its text")
    return [f"  {line}" for line in dict.fromkeys(lines)]


class Gate:
    """A site's gate.

    Args:
        name: the site's.
        paths: its image files.
        limits: what it insists on.
        ledger: its memory.
        log: the file that gets a line for each reply.
        say: prints a line.
        confirm: asks the site's staff a question, before a first reply and before a first sum.
    """

    def __init__(
        self,
        name: str,
        paths: Iterable[str] = (),
        limits: Limits | None = None,
        ledger: Ledger | None = None,
        log: Path | None = None,
        say: Callable[[str], object] = lambda _: None,
        confirm: Callable[[str], bool] | None = None,
    ):
        self.name, self.ledger, self._limits = name, ledger or Ledger(), limits or Limits()
        self._paths, self._log, self._say, self._confirm = list(paths), log, say, confirm
        self._announced = self._fingerprint = ""
        self._confirmed: set[str] = set()
        self._accepted: Terms | None = None
        self._upload: tuple[str, str, dict[str, bytes]] | None = None

    @cached_property
    def _masker(self) -> Masker:
        return Masker()

    @cached_property
    def _names(self) -> Names:
        return Names(map(os.path.basename, self._paths))

    def announce(self, terms: Terms, steps: Steps) -> None:
        """Print what may leave under these terms, unless that has been printed already."""
        lines = ["This site sends the server the following, and nothing else:"]
        lines += listing(self.name, terms, steps)
        if budget := terms.budget:
            lines.append(f"The run's budget is ε = {budget.epsilon:g} at δ = {budget.delta:g}.")
            if self._limits.own_noise:
                lines.append("This site adds all the noise that this budget needs.")
            elif budget.shared_by > 1:
                lines.append(
                    "This site adds only a share of the noise, and relies on the other sites for "
                    "the rest. With --own-noise it adds all."
                )
        elif not terms.secure:
            lines.append("Without secure aggregation or noise, this can reveal single images.")
        if self._log:
            lines.append(f"Each reply is logged in {self._log}")
        if (text := "\n".join(lines)) != self._announced:
            self._say(text)
            self._ask(text, "May this site send that?")
            self._announced = text

    def answer(
        self, request: Mapping[str, Any], declare: Callable[[Terms], Steps], compute: Compute
    ) -> dict[str, Any]:
        """The reply to a request. Of an error that is raised here, `kind_of` may travel."""
        try:
            reply = self._answer(request, declare, compute)
        except DeclinedError:
            raise
        except Exception as error:
            self.record(request.get("step"), {"error": kind_of(error)}, not_sent=str(error))
            raise
        masked = {"masked_among": sorted(request["keys"])} if "keys" in request else {}
        self.record(request["step"], reply, **masked)
        return reply

    def record(self, step: Any, reply: Mapping[str, Any], **remarks: Any) -> None:
        """Log a reply: small values in full, large ones by shape and hash, and no file's name."""
        if self._log is None:
            return
        if "not_sent" in remarks:
            remarks["not_sent"] = self._names.cut(remarks["not_sent"])
        now = datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")
        line = json.dumps({"time": now, "step": step, "sent": reply, **remarks}, default=_described)
        try:
            self._log.touch(0o600)
            with self._log.open("a", encoding="utf-8") as file:
                print(line, file=file)
        except OSError as error:
            raise InputError(f"{self._log} cannot be written: {error.strerror}") from None

    def _answer(
        self, request: Mapping[str, Any], declare: Callable[[Terms], Steps], compute: Compute
    ) -> dict[str, Any]:
        step, terms = request["step"], Terms.of(request)
        self.announce(terms, steps := declare(terms))
        if self.ledger.name != self.name:  # a deployed site has named its run's images already
            self.ledger.use(self.name, inventory_of(list(map(Record, self._paths)), self.name))
        self._accept(terms)
        if terms.secure and step == "key":
            return {"key": self._masker.public}
        if terms.secure and step == "unmask":
            return self._unmask(request["label"])
        if step not in steps:
            raise RefusalError(Kind.STEP, f"unknown step {step!r}: install the server's version")
        summed = {name: f.summed for name, f in steps[step].items() if f.summed and terms.secure}
        if summed:
            self._check_keys(request["keys"], terms)
        values = compute(request)
        fields, subject = declare(terms)[step], values.get("subject")  # it may know more words now
        reply = {name: values[name] for name in fields if name in values}
        for name, value in reply.items():
            _check(value, fields[name].words, name)
            if fields[name].noised:
                subject, reply[name] = self._noised(value, request, terms)
        subjects = [subject] if isinstance(subject, str) else list(subject or [DESCRIPTION])
        try:
            if summed:
                assert subject is not None
                return reply | self._masked(
                    {n: reply[n] for n in summed}, summed, subjects, request
                )
            if reply and not any(fields[name].noised for name in reply):
                self.ledger.release(subjects, accepted=self._limits.accept_disclosure)
        except RefusalError as error:
            if error.kind is not Kind.OTHERS or TEST_COUNTS not in subjects:
                raise
            # A run with --epsilon would have no scores either.
            why = str(error).replace(WAYS_ON, f"To send them all the same, {ACCEPT}")
            text = f"the test counts stay here, because {why}"
            if summed:  # zeros would leave the others' counts alone in the sum
                raise RefusalError(Kind.WITHHELD, text) from None
            self._say(f"Note: {text}")
            return dict(WITHHELD)
        return reply

    def _masked(
        self,
        values: Mapping[str, Any],
        forms: Mapping[str, FixedPoint],
        subjects: list[str],
        request: Mapping[str, Any],
    ) -> dict[str, np.ndarray]:
        keys, label, known = request["keys"], request["label"], request.get("known") is True
        arrays = {n: form.encode(np.asarray(values[n]), len(keys)) for n, form in forms.items()}
        # The masks cancel only if the server has told all sites the same about `known`.
        seeds = self._masker.mask(arrays, self.name, keys, f"{label} {known}")
        # A noised sum among other sites would show a site's values under only a share of the noise.
        accepted = self._limits.accept_disclosure and not Terms.of(request).budget
        peers = [name for name in keys if name != self.name]
        upload = self.ledger.release(subjects, peers, known=known, accepted=accepted)
        # This forgets the seeds of any earlier attempt.
        self._upload = label, upload, seeds
        return arrays

    def _ask(self, subject: str, question: str) -> None:
        if self._confirm and subject not in self._confirmed:
            if not self._confirm(question):
                raise DeclinedError("not confirmed, so this site has left without sending it")
            self._confirmed.add(subject)

    def _accept(self, terms: Terms) -> None:
        if terms == self._accepted:
            return
        if self._limits.needs_secure_sums and not terms.secure:
            raise RefusalError(Kind.INSECURE, "this site needs --secure, and the server lacks it")
        if terms.budget:
            self.ledger.check_budget(terms.budget, self._limits)
        elif self._limits.epsilon is not None:
            raise RefusalError(Kind.BUDGET, "this site has --epsilon, and the server doesn't")
        if terms.budget and terms.budget.shared_by > 1 and not terms.secure:
            raise RefusalError(Kind.INSECURE, "sites can share the noise only with --secure")
        self._accepted = terms

    def _check_keys(self, keys: Mapping[str, bytes], terms: Terms) -> None:
        if keys.get(self.name) != self._masker.public:
            raise RefusalError(Kind.RESTARTED)
        count, sharing = len(set(keys.values())), terms.budget.shared_by if terms.budget else 0
        if count < (fewest := max(2, sharing, self._limits.min_sites or 0)):
            raise RefusalError(
                Kind.FEW, f"a sum among {count} sites has too few: this site needs {fewest}"
            )
        if (found := fingerprint(keys)) != self._fingerprint:
            self._say(
                f"Secure aggregation among {', '.join(sorted(keys))}. Check that you know each of "
                f"these sites, and compare this fingerprint with them, by phone or mail: {found}"
            )
            if count == 2:
                self._say(
                    "Warning: in a sum of two sites, each can work out the other's values. With "
                    "--min-sites 3 this site refuses such a sum."
                )
            self._ask(found, "Are these the right sites, and do they have this fingerprint?")
            self._fingerprint = found

    def _unmask(self, label: str) -> dict[str, Any]:
        if self._upload is None or self._upload[0] != label:
            raise RefusalError(Kind.RESTARTED)
        _, upload, seeds = self._upload
        self.ledger.unmask(upload)
        return {"seeds": seeds}

    def _noised(
        self, exact: torch.Tensor, request: Mapping[str, Any], terms: Terms
    ) -> tuple[str, torch.Tensor]:
        """The name of the release, and its values."""
        assert terms.budget is not None
        facts = [repr(terms), request["arguments"]["question"]]
        deviation = terms.budget.noise if self._limits.own_noise else terms.budget.site_noise
        # One draw of noise at two scales would give the exact values away.
        scale = [deviation] * (deviation != terms.budget.site_noise)
        question, release = _named([*facts, *scale]), _named([*facts, exact, *scale])
        # After a restart the exact values may be rounded otherwise, and would be charged again.
        file = self.ledger.file
        if file and (last := read_last(file, question)) and len(last[1]) == 4 * len(exact):
            return last[0], torch.frombuffer(bytearray(last[1]), dtype=torch.float32)
        seed = self.ledger.spend(terms.budget, self._limits, release)
        noisy = exact.double() + deviation * gaussian(seed, len(exact))
        noisy = ((noisy / NOISED.step).round() * NOISED.step).float()
        if file:
            keep_last(file, question, release, noisy.numpy().tobytes())
        return release, noisy


def _named(facts: list[Any]) -> str:
    return hashlib.sha256(json.dumps(facts, default=_hashed, sort_keys=True).encode()).hexdigest()


def _check(value: Any, words: Collection[str], name: str) -> None:
    if isinstance(value, dict):
        value = [*value, *value.values()]
    if isinstance(value, list | tuple):
        for each in value:
            _check(each, words, name)
        return
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biuf":
        return
    if value is None or isinstance(value, int | float | torch.Tensor):
        return
    if not (isinstance(value, str) and value in words):
        raise ValueError(f"the field {name!r} holds {value!r}, which is not declared")


def _hashed(value: Any) -> str:
    return hashlib.sha256(np.ascontiguousarray(value).data).hexdigest()


def _described(value: Any) -> Any:
    if isinstance(value, bytes):
        return f"{len(value)} bytes"
    array = np.asarray(value)
    if array.size <= _LOGGED:
        return array.tolist()
    return f"{array.dtype}{list(array.shape)}, {array.nbytes} bytes, sha256 {_hashed(array)[:16]}"
