"""The protection that a run offers its sites, and the protection that a site insists on."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from thinwire.errors import InputError
from thinwire.federated.privacy.budget import DELTA, Budget, check_budget, epsilon_of


@dataclass(frozen=True, kw_only=True)
class Terms:
    """What the server states in each of its requests. With `classes`, no site names its own."""

    secure: bool = False
    budget: Budget | None = None
    # A ledger knows a repeated release by a hash of this class's repr, which must never change.
    classes: tuple[str, ...] = field(default=(), repr=False)

    @staticmethod
    def of(request: Mapping[str, Any]) -> Terms:
        """The terms of a request; one that names none is plain."""
        found = request.get("terms", {})
        return found if isinstance(found, Terms) else msgspec.convert(found, Terms)

    def summary(self) -> dict[str, Any]:
        """The figures for results.json, from which anybody can repeat the accounting."""
        if (budget := self.budget) is None:
            return {"secure": self.secure, "epsilon": None}
        return {
            "secure": self.secure,
            "epsilon": epsilon_of([(budget.noise, budget.releases)], budget.delta),
            "delta": budget.delta,
            "accountant": "rdp",
            "sample_rate": 1,
            "releases": budget.releases,
            "noise_multiplier": budget.noise,
            "noise_shared_by": budget.shared_by,
        }

    def sentences(self) -> list[str]:
        """The protection, for reports and closing lines."""
        masked = (
            "Secure aggregation: the server saw updates and scores only as sums over the sites."
        )
        found = [masked] if self.secure else []
        if budget := self.budget:
            whose = f"any {budget.shared_by} sites together" if self.secure else "each site"
            found.append(
                f"Privacy budget: ε = {budget.epsilon:g} and δ = {budget.delta:g} for each "
                "patient, or for each image where the data name no patient. It covers "
                f"{budget.releases} sums, to which {whose} added noise of deviation "
                f"{budget.noise:.3g}."
            )
        return found or ["No secure aggregation or noise: the server saw each site's own replies."]


@dataclass(frozen=True, kw_only=True)
class Limits:
    """A site's own conditions.

    Args:
        secure: take part only in runs with secure aggregation.
        epsilon: take part only in runs with a budget, and only up to this ε for all runs together.
        delta: at which that ε is counted.
        min_sites: take part only in sums of at least so many sites, this one included.
        own_noise: add all the noise that the budget needs, instead of a share of it.
        accept_disclosure: send values without noise although, with earlier ones, they reveal a
            site's values.
    """

    secure: bool = False
    epsilon: float | None = None
    delta: float = DELTA
    min_sites: int | None = None
    own_noise: bool = False
    accept_disclosure: bool = False

    def __post_init__(self) -> None:
        if self.epsilon is not None:
            check_budget(self.epsilon, self.delta)
            if self.accept_disclosure:
                raise InputError("--accept-disclosure has no effect with --epsilon")
        elif self.delta != DELTA:
            raise InputError("delta has no effect without epsilon")
        elif self.own_noise:
            raise InputError("--own-noise has no effect without --epsilon")
        if self.min_sites is not None and self.min_sites < 2:
            raise InputError(f"--min-sites {self.min_sites}: secure aggregation needs at least 2")

    @property
    def needs_secure_sums(self) -> bool:
        """Whether the site refuses a run without them."""
        return self.secure or self.min_sites is not None
