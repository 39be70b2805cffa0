"""The protection that a run offers its sites, and the protection that a site insists on."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from thinwire.errors import InputError
from thinwire.federated.privacy.budget import DELTA, Budget, check_budget, epsilon_of


@dataclass(frozen=True, kw_only=True)
class Terms:
    """What the server states in each of its requests."""

    secure: bool = False
    budget: Budget | None = None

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
        masked = "Secure sums: the server saw updates and scores only as sums over the sites."
        found = [masked] if self.secure else []
        if budget := self.budget:
            whose = f"any {budget.shared_by} sites together" if self.secure else "each site"
            found.append(
                f"Privacy budget: ε = {budget.epsilon:g} and δ = {budget.delta:g} for each "
                "patient, or for each image where the data name no patient. It covers "
                f"{budget.releases} sums, to which {whose} added noise of deviation "
                f"{budget.noise:.3g}."
            )
        return found or ["No secure sums and no noise: the server saw each site's own replies."]


@dataclass(frozen=True, kw_only=True)
class Limits:
    """A site's own conditions.

    Args:
        secure: take part only in runs with secure sums.
        epsilon: take part only in runs with a budget, and only up to this ε for all runs together.
        delta: at which that ε is counted.
    """

    secure: bool = False
    epsilon: float | None = None
    delta: float = DELTA

    def __post_init__(self) -> None:
        if self.epsilon is not None:
            check_budget(self.epsilon, self.delta)
        elif self.delta != DELTA:
            raise InputError("delta has no effect without epsilon")
