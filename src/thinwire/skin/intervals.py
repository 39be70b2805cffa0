"""The intervals of a result, corrected for small counts."""

from __future__ import annotations

from typing import Any

from thinwire._base.intervals import allowing_for_unseen, mean_of_shares


def for_small_counts(results: dict[str, Any]) -> dict[str, Any]:
    """The entries of `results` whose intervals must be wider than resampling makes them.

    Resampling 12 right answers gives 100 % every time. Counts are those of patients.
    """
    tested = [row for row in results["by_class"] if row["groups"] and row["sensitivity"]]
    if not tested:
        return {}
    counts = [row["groups"] for row in tested]
    wider: dict[str, Any] = {"by_class": [dict(row) for row in results["by_class"]]}
    if balanced := results["balanced_accuracy"]:
        low, high = mean_of_shares([row["sensitivity"][0] for row in tested], counts)
        wider["balanced_accuracy"] = [balanced[0], min(low, balanced[1]), max(high, balanced[2])]
        if answers := results.get("answers"):  # one figure has one interval
            own = answers["balanced"] | {"balanced_accuracy": wider["balanced_accuracy"]}
            wider["answers"] = answers | {"balanced": own}
    # An image counts in the AUC of its own class and in those of the others, hence the half.
    wider["auc"] = _widened(results["auc"], len(counts) ** 2 / sum(1 / n for n in counts) / 2)
    for row in wider["by_class"]:
        row["auc"] = _widened(row["auc"], min(row["groups"], sum(counts) - row["groups"]))
    return wider


def _widened(score: list[float] | None, count: float) -> list[float] | None:
    return score and [score[0], *allowing_for_unseen(score[0], (score[1], score[2]), count)]
