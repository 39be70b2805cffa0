"""SAZD coded training: what its abstract claims, where its code fails, and ours beside it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

from thinwire.methods import Paper
from thinwire.reproduce._sazd_bed import accuracy, decode_error, iteration
from thinwire.reproduce.base import result_of
from thinwire.reproduce.line import Line, Result, resting_on

_K, _S = 8, 2
_WIDTHS = (256, 512, 1024)
_ONE_IMAGE = 0.002
"""The least gain that counts: one of the 360 test images is 0.0028."""
_CLIFF_EPOCHS = 5
"""After fewer, how far the published form has broken down depends on which answers were lost."""
_CODES = {"dense": "published form", "sazd": "with plain blocks", "circular": "around a circle"}


@dataclass(frozen=True)
class SAZDPaper:
    """Digits learned with two of ten answers lost in every product, and a step's time and bytes.

    Example:
        >>> SAZDPaper().name
        'sazd'
    """

    name: ClassVar[str] = "sazd"
    title: ClassVar[str] = "SAZD: coded training by shifted sums, and where they lose accuracy"
    paper: ClassVar[Paper] = Paper(
        authors="The authors listed under the DOI",
        title="Distributed Encoding and Updating for SAZD Coded Distributed Training",
        venue="IEEE Transactions on Parallel and Distributed Systems",
        year=2023,
        url="https://doi.org/10.1109/TPDS.2023.3276888",
    )

    def run(self) -> Result:
        """See `Reproduction`."""
        return result_of(
            self,
            resting_on("simulated", (*_against_polynomials(), *_cliff(), *_traffic())),
            (
                "The abstract gives claims and no figures, and the full text wasn't at hand: the "
                "shifts and the decoding of the published form follow from its description.",
                f"Layers of 64-width-width-10 on the digits, the square one coded with k = {_K}, "
                f"s = {_S} in float32; 69 steps, 115 at width 1024. An accuracy of 0 is a "
                "training that diverged; 0.1 is guessing.",
                "The polynomial code has its nodes between −1 and 1, as `code='polynomial'` has. "
                "The paper's nodes are not known.",
                "Errors of the published form grow with the rows of a block, not with k: decoding "
                "takes each row from the one before it.",
            ),
        )


def _against_polynomials() -> Iterator[Line]:
    section = f"Accuracy with {_S} of {_K + _S} answers lost in every product, width 256"
    plain, published = accuracy(None, 256), accuracy("dense", 256)
    polynomial = accuracy("polynomial", 256)
    rows = {
        "without a code": plain,
        "SAZD, published form": published,
        "polynomial code": polynomial,
        "polynomial code with nodes 1, 2, 3, ...": accuracy("vandermonde", 256),
    }
    for name, ours in rows.items():
        yield Line(section=section, name=name, ours=ours, kind="beside")
    yield Line(
        section=section,
        name="SAZD over the polynomial code",
        ours=published - polynomial,
        kind="claim",
        at_least=_ONE_IMAGE,
        basis="trained",
    )
    yield from _errors_against_polynomials()


def _errors_against_polynomials() -> Iterator[Line]:
    theirs = decode_error("polynomial", 256, _K, _S)
    for code, title in _CODES.items():
        yield Line(
            section="Error of a product over that of the polynomial code, width 256",
            name=title,
            ours=decode_error(code, 256, _K, _S) / theirs,
            kind="claim",
            at_most=0.5,
            basis="simulated",
        )


def _cliff() -> Iterator[Line]:
    section = "Relative error of a product in float32, by width"
    for code, title in _CODES.items():
        for width in _WIDTHS:
            yield Line(
                section=section,
                name=f"{title}, {width}",
                ours=decode_error(code, width, _K, _S),
                kind="beside" if code == "dense" else "claim",
                at_most=None if code == "dense" else 1e-5,
                series=title,
            )
    section = "Accuracy at width 1024"
    plain = accuracy(None, 1024, epochs=_CLIFF_EPOCHS)
    yield Line(section=section, name="without a code", ours=plain, kind="beside")
    for code, title in _CODES.items():
        yield Line(
            section=section,
            name=title,
            ours=accuracy(code, 1024, epochs=_CLIFF_EPOCHS),
            kind="claim",
            at_least=round(plain - 0.006, 4),
            basis="trained",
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
        for s, name in ((0, "4 workers, no code"), (_S, "6 workers, s = 2")):
            ours = 1e3 * iteration("workers", s, late)[0]
            yield Line(section=section, name=name, ours=ours, unit="ms", kind="beside")
