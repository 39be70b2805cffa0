"""Judges a program's metric by pairs of runs, of which each has one seed on both sides."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean, stdev

from common._stored_rows import Row
from common._tables import markdown
from public_ddp._case import LOSS, Case
from public_ddp._verdicts import RIGHT

SEEDS = range(8)
STANDARD_ERRORS = 2
"""By Student's t with seven degrees of freedom, 4.3 % of harmless programs are worse by more."""


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """One program's results on both sides.

    Args:
        controls: torchrun's results, by their seeds.
        results: thinwire's results with one version of its code, by their seeds.
    """

    case: Case
    controls: Mapping[int, Row]
    results: Mapping[int, Row]

    def difference(self) -> tuple[float, float] | None:
        """The mean of thinwire's metric minus torchrun's, and its standard error.

        It is None unless all pairs are there, so that nobody can stop at a lucky seed.
        """
        controls = _metrics(self.controls)
        results = _metrics(self.results)
        if len(controls) < len(SEEDS) or len(results) < len(SEEDS):
            return None
        differences = [results[seed] - controls[seed] for seed in SEEDS]
        return fmean(differences), stdev(differences) / math.sqrt(len(differences))


def _metrics(results: Mapping[int, Row]) -> dict[int, float]:
    """The finite metrics, by their seeds."""
    metrics = {seed: result.get("metric", math.nan) for seed, result in results.items()}
    return {seed: metric for seed, metric in metrics.items() if math.isfinite(metric)}


def verdict_of(comparison: Comparison) -> str:
    """`RIGHT`, or the first reason against it."""
    metrics = _metrics(comparison.results)
    for seed, result in comparison.results.items():
        if seed not in metrics:
            return f"wrong with seed {seed}: {result.get('failure', 'its metric is not finite')}"
    difference = comparison.difference()
    if difference is None:
        num_pairs = len(metrics.keys() & _metrics(comparison.controls).keys())
        return f"open: {num_pairs} of {len(SEEDS)} pairs are stored"
    mean, error = difference
    harm = mean if comparison.case.metric == LOSS else -mean
    if harm > STANDARD_ERRORS * error:
        return f"wrong: worse by over {STANDARD_ERRORS} standard errors"
    return RIGHT


def _mean_and_range(results: Mapping[int, Row]) -> str:
    metrics = _metrics(results).values()
    if not metrics:
        return ""
    return f"{fmean(metrics):#.3g} ({min(metrics):#.3g} to {max(metrics):#.3g})"


def _row(comparison: Comparison) -> dict[str, str]:
    runs = [result["whole"] for result in comparison.results.values() if "metric" in result]
    shares = [run["shares"][0] for run in runs]
    num_waited = sum(run["has_waited"] for run in runs)
    difference = comparison.difference()
    verdict = verdict_of(comparison)
    return {
        "program": comparison.case.program.title,
        "fast rank's share, %": f"{100 * fmean(shares):.0f}" if runs else "",
        "runs that waited": f"{num_waited} of {len(runs)}" if runs else "",
        "metric": comparison.case.metric,
        "torchrun": _mean_and_range(comparison.controls),
        "thinwire": _mean_and_range(comparison.results),
        "difference": f"{difference[0]:+.3f} ± {difference[1]:.3f}" if difference else "",
        "verdict": verdict if verdict == RIGHT else f"**{verdict}**",
    }


def table(comparisons: Sequence[Comparison]) -> str:
    """A row for each program."""
    return markdown([_row(comparison) for comparison in comparisons])
