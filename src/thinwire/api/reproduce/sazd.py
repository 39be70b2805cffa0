"""SAZD coded training: both claims of its abstract, at the sizes of its public code."""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

import torch

from thinwire.api.reproduce._sazd_bed import decode_error, iteration
from thinwire.api.reproduce._sazd_public import (
    DRAWN,
    HIDDEN,
    INPUTS,
    product_errors,
    trained_accuracy,
)
from thinwire.api.reproduce.base import result_of
from thinwire.api.reproduce.line import Line, Result, resting_on
from thinwire.methods import Paper

_N, _K = 13, 10
_STEPS = 1000
_LEAST_GAIN = 0.02
"""The standard error of an accuracy near 0.86 on 360 test images."""
_PUBLIC = "sazd-rows"
_POLYNOMIALS = {DRAWN: "polynomial, its nodes", "polynomial": "polynomial, our nodes"}
_PUBLIC_GAIN = 0.9442 - 0.7815
"""The accuracies of N-SAZD and of the polynomial code on MNIST, in the public code's notes."""
_PUBLIC_SECONDS = {
    (5, 2): (16235, 1249),
    (6, 3): (11171, 1237),
    (9, 6): (6184, 1221),
    (11, 8): (4829, 1122),
}
"""By (n, k), an epoch of N-SAZD and of DEU-SAZD in the first table of those notes."""
_PUBLIC_RATE = 6 * 2**20
"""Each of those times is a computing time, plus the epoch's bytes at this rate."""


@dataclass(frozen=True)
class SAZDPaper:
    """Rounding errors and accuracy beside polynomial codes, and a step's time and bytes.

    Example:
        >>> SAZDPaper().name
        'sazd'
    """

    name: ClassVar[str] = "sazd"
    title: ClassVar[str] = "SAZD: coded training by shifted sums, with updates at the workers"
    paper: ClassVar[Paper] = Paper(
        authors="The authors listed under the DOI",
        title="Distributed Encoding and Updating for SAZD Coded Distributed Training",
        venue="IEEE Transactions on Parallel and Distributed Systems",
        year=2023,
        url="https://doi.org/10.1109/TPDS.2023.3276888",
    )

    def run(self) -> Result:
        """See `Reproduction`."""
        lines = *_errors(), *_wide_layers(), *_accuracies(), *_speed(), *_traffic()
        return result_of(
            self,
            resting_on("simulated", lines),
            (
                "The paper's body wasn't at hand. The form `sazd-rows`, the sizes and the "
                "published figures come from public code with the paper's names for its schemes. "
                "That it is the authors' code is an inference.",
                f"The network is that code's {INPUTS}-{HIDDEN}-10 with batches of 1. Here it takes "
                f"{_STEPS} steps on enlarged digits, and there 500,000 on MNIST, in float64.",
                "Its polynomial's nodes are j/k times random factors. Ours lie from −1 to 1.",
                "All codes train at a rate of 0.01 here. The public code has 0.01 for SAZD and 0.1 "
                "for the polynomial code.",
                "The published speeds include over 20 ms a step of computing in Python, and count "
                "the bytes of one block. Here the master sends all blocks, by rows and by columns.",
            ),
        )


def _errors() -> Iterator[Line]:
    section = f"Relative error of a product in float32, from any {_K} of {_N} answers"
    medians = {}
    for code in (_PUBLIC, *_POLYNOMIALS, "sazd", "circular"):
        errors = product_errors(code, _N, _K, torch.float32)
        medians[code] = statistics.median(errors)
        title = _POLYNOMIALS.get(code, code)
        yield Line(section=section, name=f"{title}, median", ours=medians[code], kind="beside")
        yield Line(section=section, name=f"{title}, worst", ours=max(errors), kind="beside")
    for code, title in _POLYNOMIALS.items():
        ratio = medians[_PUBLIC] / medians[code]
        yield Line(
            section=section, name=f"SAZD over {title}", ours=ratio, kind="claim", at_most=0.5
        )


def _wide_layers() -> Iterator[Line]:
    for code in (_PUBLIC, "sazd", "circular"):
        for width in (256, 512, 1024):
            yield Line(
                section="Relative error of a product in float32 by width, from 8 of 10 answers",
                name=f"{code}, {width}",
                ours=decode_error(code, width, 8, 2),
                kind="claim",
                # Our own codes promise more than the `max_error` that any layer demands.
                at_most=1e-3 if code == _PUBLIC else 1e-5,
                series=code,
            )


def _accuracies() -> Iterator[Line]:
    """In the public code's setting, in single precision, and with twice as many blocks."""
    for n, k, dtype in (_N, _K, torch.float64), (_N, _K, torch.float32), (23, 20, torch.float32):
        section = f"Accuracy from {k} of {n} answers in {str(dtype).removeprefix('torch.')}"
        titles = {None: "without a code", _PUBLIC: "SAZD", **_POLYNOMIALS}
        accuracy = {code: trained_accuracy(code, n, k, dtype, _STEPS) for code in titles}
        for code, title in titles.items():
            yield Line(section=section, name=title, ours=accuracy[code], kind="beside")
        yield Line(
            section=section,
            name="SAZD's loss against no code",
            ours=accuracy[None] - accuracy[_PUBLIC],
            kind="claim",
            at_most=0.006,
            basis="trained",
        )
        for code, title in _POLYNOMIALS.items():
            yield Line(
                section=section,
                name=f"SAZD's speed-up on {title}",
                ours=accuracy[_PUBLIC] - accuracy[code],
                published=_PUBLIC_GAIN if (code, dtype) == (DRAWN, torch.float64) else None,
                kind="claim",
                at_least=_LEAST_GAIN,
                basis="trained",
            )


def _speed() -> Iterator[Line]:
    for (n, k), (by_master, by_workers) in _PUBLIC_SECONDS.items():
        slow, fast = (
            iteration(
                update,
                n - k,
                k=k,
                inputs=INPUTS,
                width=HIDDEN,
                batch=1,
                code=_PUBLIC,
                rate=_PUBLIC_RATE,
            )[0]
            for update in ("master", "workers")
        )
        yield Line(
            section=f"Speed of DEU-SAZD over N-SAZD, {INPUTS} × {HIDDEN} weights, batch 1, 6 MiB/s",
            name=f"{k} of {n} answers",
            ours=slow / fast,
            published=by_master / by_workers,
            kind="claim",
            at_least=1.0,
        )


def _traffic() -> Iterator[Line]:
    section = "A step at width 512, batch 32, k = 4 on 1 Gbit/s"
    (here, few), (there, many) = (iteration(update, 2) for update in ("workers", "master"))
    yield Line(section=section, name="workers update", ours=1e3 * here, unit="ms", kind="beside")
    yield Line(section=section, name="master updates", ours=1e3 * there, unit="ms", kind="beside")
    yield Line(section=section, name="times faster", ours=there / here, kind="claim", at_least=1.0)
    yield Line(section=section, name="times fewer bytes", ours=many / few, kind="beside")
    for late in (0.0, 0.03, 0.1):
        section = f"The same step, a pause of 30 ms before {100 * late:.0f} % of all products"
        for s, name in ((0, "4 workers, no code"), (2, "6 workers, s = 2")):
            ours = 1e3 * iteration("workers", s, late)[0]
            yield Line(section=section, name=name, ours=ours, unit="ms", kind="beside")
