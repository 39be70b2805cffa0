"""The one way out of a site. A reply is built from a declared list of fields, and nothing else.

The gate prints that list, holds the server to the site's limits, adds noise and masks where a field
asks for them, and logs what it let through.
"""

from __future__ import annotations

import datetime
import hashlib
import json
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import torch

from thinwire.errors import InputError
from thinwire.federated.privacy.ledger import Ledger, sample_of
from thinwire.federated.privacy.masks import FixedPoint, Masker, fingerprint
from thinwire.federated.privacy.noise import gaussian
from thinwire.federated.privacy.refusals import Kind, RefusalError, kind_of
from thinwire.federated.privacy.terms import Limits, Terms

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
"""A site's values for a request. For a secure sum, "subject" says what they were computed from,
beside the images; two sums with the same subject must have the same sites."""


def descriptions(terms: Terms, steps: Steps) -> list[str]:
    """What the fields hold, and how each is protected."""
    found = []
    for field in (field for fields in steps.values() for field in fields.values()):
        how = ["with noise"] * field.noised + ["masked"] * bool(field.summed and terms.secure)
        found.append(f"{field.text} ({' and '.join(how)})" if how else field.text)
    return list(dict.fromkeys(found))


class Gate:
    """A site's gate.

    Args:
        name: the site's.
        paths: its image files.
        limits: what it insists on.
        ledger: its memory.
        log: the file that gets a line for each reply.
        say: prints a line.
    """

    def __init__(
        self,
        name: str,
        paths: Iterable[str] = (),
        limits: Limits | None = None,
        ledger: Ledger | None = None,
        log: Path | None = None,
        say: Callable[[str], object] = lambda _: None,
    ):
        self.name, self.ledger, self._limits = name, ledger or Ledger(), limits or Limits()
        self._paths, self._log, self._say = paths, log, say
        self._announced = self._fingerprint = ""
        self._accepted: Terms | None = None
        self._upload: tuple[str, str, dict[str, bytes]] | None = None

    @cached_property
    def _masker(self) -> Masker:
        return Masker()

    @cached_property
    def _images(self) -> list[str]:
        return sample_of(self._paths) or ["simulated"]

    def announce(self, terms: Terms, steps: Steps) -> None:
        """Print what may leave under these terms, unless that has been printed already."""
        lines = ["This site sends the server the following, and nothing else:"]
        lines.append(f"  its name, {self.name}, and its version of thinwire")
        lines += [f"  {text}" for text in descriptions(terms, steps)]
        if terms.secure:
            lines.append("  a public key, and the seeds that unmask a sum once it is complete")
        lines.append("  the kind of an error, without its text")
        if budget := terms.budget:
            lines.append(f"The run's budget is ε = {budget.epsilon:g} at δ = {budget.delta:g}.")
        elif not terms.secure:
            lines.append("The run has no secure sums and no noise: this can reveal single images.")
        if self._log:
            lines.append(f"Each reply is logged in {self._log}")
        if (text := "\n".join(dict.fromkeys(lines))) != self._announced:
            self._announced = text
            self._say(text)

    def answer(
        self, request: Mapping[str, Any], declare: Callable[[Terms], Steps], compute: Compute
    ) -> dict[str, Any]:
        """The reply to a request. Of an error that is raised here, `kind_of` may travel."""
        try:
            reply = self._answer(request, declare, compute)
        except Exception as error:
            self.record(request.get("step"), {"error": kind_of(error)}, not_sent=str(error))
            raise
        masked = {"masked_among": sorted(request["keys"])} if "keys" in request else {}
        self.record(request["step"], reply, **masked)
        return reply

    def record(self, step: Any, reply: Mapping[str, Any], **remarks: Any) -> None:
        """Log a reply: small values in full, large ones by shape and hash."""
        if self._log is None:
            return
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
        if summed:
            assert subject is not None
            keys = request["keys"]
            self.ledger.check_sum(subject, self._images, list(keys))
            arrays = {n: form.encode(np.asarray(reply[n]), len(keys)) for n, form in summed.items()}
            seeds = self._masker.mask(arrays, self.name, keys, request["label"])
            # This forgets the seeds of any earlier attempt, which can then never be unmasked.
            self._upload = request["label"], subject, seeds
            reply |= arrays
        return reply

    def _accept(self, terms: Terms) -> None:
        if terms == self._accepted:
            return
        if self._limits.secure and not terms.secure:
            raise RefusalError(Kind.INSECURE, "this site has --secure, and the server doesn't")
        if terms.budget:
            self.ledger.check_budget(terms.budget, self._limits)
        elif self._limits.epsilon is not None:
            raise RefusalError(Kind.BUDGET, "this site has --epsilon, and the server doesn't")
        if terms.budget and terms.budget.shared_by > 1 and not terms.secure:
            raise RefusalError(Kind.INSECURE, "sites can share the noise only in a secure sum")
        self._accepted = terms

    def _check_keys(self, keys: Mapping[str, bytes], terms: Terms) -> None:
        if keys.get(self.name) != self._masker.public:
            raise RefusalError(Kind.RESTARTED)
        if len(set(keys.values())) < max(2, terms.budget.shared_by if terms.budget else 0):
            raise RefusalError(Kind.FEW)
        if (found := fingerprint(keys)) != self._fingerprint:
            self._fingerprint = found
            self._say(
                f"Secure sums among {', '.join(sorted(keys))}. Compare this fingerprint with the "
                f"other sites, by phone or mail: {found}"
            )

    def _unmask(self, label: str) -> dict[str, Any]:
        if self._upload is None or self._upload[0] != label:
            raise RefusalError(Kind.RESTARTED)
        _, subject, seeds = self._upload
        self.ledger.record_sum(subject, self._images, list(seeds))
        return {"seeds": seeds}

    def _noised(
        self, exact: torch.Tensor, request: Mapping[str, Any], terms: Terms
    ) -> tuple[str, torch.Tensor]:
        """The name of the release, and its values."""
        assert terms.budget is not None
        question = request["arguments"]["question"]
        named = json.dumps([repr(terms), question, exact], default=_hashed, sort_keys=True)
        release = hashlib.sha256(named.encode()).hexdigest()
        seed = self.ledger.spend(terms.budget, self._limits, release)
        noisy = exact.double() + terms.budget.site_noise * gaussian(seed, len(exact))
        return release, ((noisy / NOISED.step).round() * NOISED.step).float()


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
