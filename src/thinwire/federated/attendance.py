"""Who is in a result: each site's rounds, and the classes that left with a site."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from thinwire.federated.server import Round

_LISTED = 20


@dataclass(frozen=True, kw_only=True)
class Attendance:
    """One site's part in a run.

    Attributes:
        rounds: the numbers of those whose sum it is in.
        missing: why it wasn't there at the end; empty if it was.
        lost_classes: its classes that no remaining site has.
    """

    rounds: list[int]
    missing: str = ""
    lost_classes: Sequence[str] = ()


def attendance(
    rounds: Sequence[Round],
    classes: Mapping[str, Collection[str]],
    left: Mapping[str, str] | None = None,
) -> dict[str, Attendance]:
    """Every site's part, by name.

    Args:
        rounds: of the run.
        classes: those that each site has.
        left: the sites that are known to have left, with the reasons.
    """
    taken: dict[str, list[int]] = {name: [] for name in (*classes, *(left or {}))}
    missing = dict.fromkeys(taken, "was in no round")
    for each in rounds:
        for name in each.left_out:
            taken.setdefault(name, [])
        for name in each.clients:
            taken.setdefault(name, []).append(each.number)
            missing.pop(name, None)
        missing |= each.left_out
    last = rounds[-1].clients if rounds else ()
    missing |= {name: why for name, why in (left or {}).items() if name not in last}
    kept = {label for name, own in classes.items() if name not in missing for label in own}
    return {
        name: Attendance(
            rounds=numbers,
            missing=missing.get(name, ""),
            lost_classes=[label for label in classes.get(name, ()) if label not in kept],
        )
        for name, numbers in sorted(taken.items())
    }


def spans(numbers: Iterable[int]) -> str:
    """Round numbers, in short.

    >>> spans([1, 2, 3, 7]), spans([])
    ('1-3, 7', 'none')
    """
    runs = itertools.groupby(enumerate(numbers), lambda pair: pair[1] - pair[0])
    found = [[number for _, number in run] for _, run in runs]
    return ", ".join(f"{x[0]}-{x[-1]}" if x[1:] else str(x[0]) for x in found) or "none"


def warnings(sites: Mapping[str, Attendance]) -> list[str]:
    """A sentence for each site that wasn't there at the end, and one for the lost classes."""
    gone = {name: own for name, own in sites.items() if own.missing}
    found = [
        f"{name} is missing at the end: it {own.missing}. Its rounds: {spans(own.rounds)}."
        for name, own in list(gone.items())[:_LISTED]
    ]
    if len(gone) > _LISTED:
        found.append(f"{len(gone) - _LISTED:,} more sites are missing at the end.")
    if lost := list(dict.fromkeys(label for own in gone.values() for label in own.lost_classes)):
        owners = [name for name, own in gone.items() if own.lost_classes]
        found.append(
            f"Classes lost with {_some(owners)}: {_some(lost)}. No remaining site has them, so the "
            "model may have forgotten them or never learnt them."
        )
    return found


def sentences(sites: Mapping[str, Attendance], num_rounds: int) -> list[str]:
    """Who took part in which rounds, and then the `warnings`."""
    alike: dict[str, list[str]] = {}
    for name, own in sites.items():
        if not own.missing:
            alike.setdefault(spans(own.rounds), []).append(name)
    found = [f"In rounds {text} of {num_rounds}: {', '.join(own)}." for text, own in alike.items()]
    return [*found, *warnings(sites)]


def _some(names: Sequence[str]) -> str:
    return ", ".join(names[:_LISTED]) + (
        f" and {len(names) - _LISTED:,} more" * bool(names[_LISTED:])
    )
