"""The server's side of a sum over sites, with or without masks. `Gate` is the sites' side.

A secure sum takes two round trips, upload and unmasking, and one more when keys are new. A site
that fails before the unmasking is left out, and the others upload again under new masks. From the
unmasking on, the sites of that sum are fixed.
"""

from __future__ import annotations

import json
import math
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch

from thinwire._base.files import write_whole
from thinwire.errors import ThinwireError
from thinwire.federated.privacy.gate import Steps
from thinwire.federated.privacy.masks import joined, mask_like
from thinwire.federated.privacy.refusals import Kind
from thinwire.federated.privacy.terms import Terms

_MAX_RESTARTS = 20
_ENDING = (Kind.WITHDRAWN, Kind.SPENT)
_ON_CLEAR = (Kind.CLEAR, Kind.NOT_CLEAR)


class Event(NamedTuple):
    """A site's reply; or, with `problem`, the reason why none will come."""

    name: str
    reply: Any = None
    problem: str = ""


class Reachable(Protocol):
    """Sites over a network, on the virtual cluster or in this process."""

    def gather(self, requests: Mapping[str, Any], deadline: float = math.inf) -> Iterator[Event]:
        """Send each site its request, and yield one event for each within `deadline` seconds."""
        ...


class TooFewSitesError(ThinwireError):
    """A sum can't be taken with the sites that are left. `left_out` has the others' reasons."""

    def __init__(self, text: str, left_out: Mapping[str, str]):
        super().__init__("\n".join([text, *(f"  {n} {why}" for n, why in left_out.items())]))
        self.left_out = dict(left_out)


class EndedEarlyError(TooFewSitesError):
    """A site can give no further sum in this run: an image was withdrawn, or a budget is spent."""

    def sentence(self, when: str) -> str:
        """Why the run has a model that is not the planned one, for its summary."""
        reasons = "; ".join(f"{name} {why}" for name, why in self.left_out.items())
        return f"The run ended early, {when}, with the last model that it had: {reasons}."

    def without_model(self) -> ThinwireError:
        """The error for a run that ends before its first step of training."""
        return TooFewSitesError(
            "the run ends before its first step of training, so no model was written. To go on, "
            "undo the change at the site and start both again; another --out begins a new run",
            self.left_out,
        )


class Total(NamedTuple):
    """A sum by field, in float64; the sites that are in it; and why the others aren't."""

    values: dict[str, torch.Tensor]
    sites: list[str]
    left_out: dict[str, str]


Request = Callable[[str, Sequence[str], int], Mapping[str, Any]]
"""Makes the request for one site, from its name, all sites of the sum and the attempt's number."""


class Sums:
    """Takes the sums of one run.

    Args:
        sites: answer through their `Gate`.
        terms: of the run.
        steps: the fields that the sites declare.
        fewest: sites that a sum needs.
        file: remembers the sites of the sum that is being unmasked, for a server that is restarted.
    """

    def __init__(
        self, sites: Reachable, terms: Terms, steps: Steps, fewest: int, file: Path | None = None
    ):
        self._sites, self._terms, self._steps, self._file = sites, terms, steps, file
        self._fewest = max(fewest, 1 + terms.secure, terms.budget.shared_by if terms.budget else 0)
        self._keys: dict[str, bytes] = {}
        self._fixed: dict[str, list[str]] = {}
        self._known = False
        self._has_summed = False
        if file and file.exists():
            self._fixed = json.loads(file.read_bytes())

    def total(
        self, what: str, request: Request, names: Sequence[str], deadline: float = math.inf
    ) -> Total:
        """Sum the replies of these sites.

        Args:
            what: names the sum, in errors and over a restart of the server.
            request: see `Request`.
            names: the sites to ask.
            deadline: seconds for each round trip.

        Raises:
            TooFewSitesError: fewer than `fewest` sites are left, or one of a fixed sum is missing.
            EndedEarlyError: a site can't go on with this run.
        """
        left_out: dict[str, str] = {}
        not_all_known: list[str] = []
        doubtful: list[str] = []
        for attempt in range(len(names) + _MAX_RESTARTS):
            sites = self._remaining(what, names, left_out)
            if self._terms.secure and (problems := self._fetch_keys(sites, deadline)):
                left_out |= problems
                continue
            requests = {n: {**request(n, sites, attempt), "terms": self._terms} for n in sites}
            if self._terms.secure:
                values, problems = self._secure(what, requests, deadline, doubtful)
            else:
                added, problems = self._add(requests, deadline)
                values = {name: torch.from_numpy(x) for name, x in added.items()}
            if ended := {name: why for name, why in problems.items() if why in _ENDING}:
                raise EndedEarlyError(f"the run ends at {what}", ended)
            # Values that every site has sent in the clear may be summed: they reveal nothing new.
            # A site that accepts the disclosure counts as one of those, but doesn't say so.
            reasons = list(problems.values())
            if Kind.NOT_CLEAR in reasons or (Kind.CLEAR in reasons and sites != not_all_known):
                not_all_known = sites if self._known else []
                doubtful = [] if self._known else [name for name in sites if name not in problems]
                self._known = not self._known
                problems = {name: why for name, why in problems.items() if why not in _ON_CLEAR}
            if not self._has_summed and {Kind.OTHERS, Kind.CLEAR} & {*problems.values()}:
                # A sum of the other sites would enter their ledgers, and bar the run of all.
                raise TooFewSitesError(f"{what} is refused by a site's ledger", left_out | problems)
            for name, why in problems.items():
                self._keys.pop(name, None)
                if why not in (Kind.RESTARTED, Kind.BEHIND):
                    left_out[name] = why
            if values:
                self._has_summed = True
                return Total(values, self._remaining(what, sites, left_out), left_out)
        raise ThinwireError(f"{what}: sites have restarted {_MAX_RESTARTS} times during one sum")

    def _remaining(self, what: str, names: Sequence[str], left_out: dict[str, str]) -> list[str]:
        sites = sorted(name for name in names if name not in left_out)
        if fixed := self._fixed.get(what):
            if missing := [name for name in fixed if name not in sites]:
                raise TooFewSitesError(
                    f"{what} can't be finished without {', '.join(missing)}: its unmasking has "
                    "begun, so its sites are fixed. Start them again, then the server",
                    left_out,
                )
            return fixed
        if len(sites) < self._fewest:
            raise TooFewSitesError(
                f"{what} needs {self._fewest} sites (--min-sites), and has {len(sites)}", left_out
            )
        return sites

    def _fetch_keys(self, sites: Sequence[str], deadline: float) -> dict[str, str]:
        asked = {n: {"step": "key", "terms": self._terms} for n in sites if n not in self._keys}
        problems = {}
        for name, reply, problem in self._sites.gather(asked, deadline):
            if not problem and isinstance(reply, dict) and _is_key(reply.get("key")):
                self._keys[name] = reply["key"]
            else:
                problems[name] = problem or "sent a malformed key"
        return problems

    def _add(
        self, requests: Mapping[str, Mapping[str, Any]], deadline: float, first: Sequence[str] = ()
    ) -> tuple[dict[str, np.ndarray], dict[str, str]]:
        """Uploads are added as they arrive. All lie on a grid, so their order changes no bit.

        If one of the sites in `first` refuses, the others are not asked.
        """
        fields = self._steps[next(iter(requests.values()))["step"]]
        total: dict[str, np.ndarray] = {}
        problems = {}

        def events() -> Iterator[Event]:
            for early in (True, False):
                asked = {name: x for name, x in requests.items() if (name in first) == early}
                if asked and not problems:
                    yield from self._sites.gather(asked, deadline)

        for name, reply, problem in events():
            if problem:
                problems[name] = problem
                continue
            try:
                arrays = {}
                for key, field in fields.items():
                    assert field.summed is not None
                    x = np.asarray(reply[key])
                    if self._terms.secure:
                        x = x.astype(field.summed.dtype, casting="no")
                    else:
                        x = np.asarray_chkfinite(x, np.float64).copy()
                    if x.shape != total.get(key, x).shape:
                        raise ValueError(f"{key} has the shape {x.shape}")
                    arrays[key] = x
            except (KeyError, TypeError, ValueError, IndexError) as error:
                problems[name] = f"sent a malformed reply: {error}"
                continue
            total = {k: np.add(x, total[k], out=x) if total else x for k, x in arrays.items()}
        return total, problems

    def _secure(
        self,
        what: str,
        requests: Mapping[str, Mapping[str, Any]],
        deadline: float,
        first: Sequence[str],
    ) -> tuple[dict[str, torch.Tensor], dict[str, str]]:
        """One attempt: its sum, or else the reasons why there is none."""
        sites, label = list(requests), secrets.token_hex(16)
        keys = {name: self._keys[name] for name in sites}
        masks = {"keys": keys, "label": label, "known": self._known}
        uploads = {name: {**request, **masks} for name, request in requests.items()}
        total, problems = self._add(uploads, deadline, first)
        if problems:
            return {}, problems
        self._fixed = {what: sites}
        if self._file:
            self._file.parent.mkdir(parents=True, exist_ok=True)
            write_whole(self._file, json.dumps(self._fixed).encode())
        unmask, seeds = {"step": "unmask", "label": label, "terms": self._terms}, {}
        for name, reply, problem in self._sites.gather(dict.fromkeys(sites, unmask), deadline):
            found = reply.get("seeds") if isinstance(reply, dict) else None
            if isinstance(found, dict) and all(_is_key(found.get(each)) for each in sites):
                seeds[name] = found
            else:
                problems[name] = problem or "sent malformed seeds"
        if len(problems) > 1:
            return {}, problems
        for name in sites:
            own = seeds[name][name] if name in seeds else joined(s[name] for s in seeds.values())
            for key, x in total.items():
                x -= mask_like(x, own, key)
        for name in problems:
            del self._keys[name]
        fields = self._steps[requests[sites[0]]["step"]]
        forms = {key: field.summed for key, field in fields.items() if field.summed}
        return {key: torch.from_numpy(forms[key].decode(x)) for key, x in total.items()}, {}


def _is_key(value: Any) -> bool:
    return isinstance(value, bytes) and len(value) == 32
