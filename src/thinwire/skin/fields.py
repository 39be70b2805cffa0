"""All that a clinic sends, under each kind of protection."""

from __future__ import annotations

from collections.abc import Collection

from thinwire.federated.privacy import head
from thinwire.federated.privacy.classes import class_names
from thinwire.federated.privacy.gate import Field, Steps, descriptions
from thinwire.federated.privacy.ledger import TEST_COUNTS
from thinwire.federated.privacy.masks import FixedPoint
from thinwire.federated.privacy.terms import Terms

_COUNTS = FixedPoint(64, 1)
_SMALL_COUNTS = FixedPoint(32, 1)
_REALS = FixedPoint(64, 2.0**-32)
_LARGE_REALS = FixedPoint(64, 2.0**-16)
_FRACTIONS = FixedPoint(64, 2.0**-53)  # of values up to 1, at up to 1,000 clinics

_CENSUS = "the number of its images by class, with marked lesions, and without a patient"
_DETECTOR = "with boxes or masks, the sums of the detector's regression"
_MOMENTS = "by fold and class, the sums of the features and of their products"
_SCORES = ("auc", "auc_by_class", "balanced_accuracy")


def declared(terms: Terms, classes: Collection[str] = ()) -> Steps:
    """The fields of each step, for a clinic with these classes."""
    names = {} if terms.classes else {"classes": Field(class_names(classes), classes)}
    if terms.budget:
        return {"classes": names, "sum": head.FIELDS, "score": {}}
    if terms.secure:
        return {"classes": names, **_SUMMED, "score": {}}
    counts = Field(_CENSUS, classes)
    each = Field("for each image its class, the members' scores and its novelty")
    boxes = Field("each unseen image's box IoU, and how many got no box", ("val", "test"))
    return {
        "census": names | dict.fromkeys(("train", "annotated", "no_patient"), counts),
        "test_census": {"test": counts},
        "score": {},
        "detector_sums": {"sums": Field(_DETECTOR)},
        "head_sums": {"sums": Field(_MOMENTS)},
        "validate": dict.fromkeys(("labels", "logits", "distances"), each),
        "test": dict.fromkeys(("labels", "logits", "distances"), each)
        | dict.fromkeys(("overlaps", "no_box"), boxes)
        | {
            "groups": Field("which test images belong to one patient, by running numbers"),
            "alone": Field("the scores of a model from its images alone", _SCORES),
        },
    }


def subject_of(step: str) -> str:
    """For the ledger. Counts and sums of features are the same in every run on the same images."""
    return TEST_COUNTS if step in ("test_census", "test", "variances") else "skin"


def listed(terms: Terms) -> list[str]:
    """What a clinic sends, for the report."""
    return descriptions(terms, declared(terms))


_HISTOGRAMS = {
    "histograms": Field("histograms of the scores by class", summed=_SMALL_COUNTS),
    "hits": Field("histograms of the scores by class", summed=_COUNTS),
}
_TESTED = "on the test images, counts of answers, patients and warnings, and the sum of box IoUs"
_LOSSES = "the sums of the calibration's loss and of its derivatives"
_SUMMED: Steps = {
    "census": {"counts": Field(_CENSUS, summed=_COUNTS)},
    "test_census": {"counts": Field(_CENSUS, summed=_COUNTS)},
    "largest": {"sum": Field("the largest value of each of the next two", summed=_LARGE_REALS)},
    "detector": {"sums": Field(_DETECTOR, summed=_FRACTIONS)},
    "moments": dict.fromkeys(("counts", "sums", "products"), Field(_MOMENTS, summed=_FRACTIONS)),
    "held_out": dict.fromkeys(
        ("labels", "distances"),
        Field("histograms of the held-out images' classes and novelty", summed=_COUNTS),
    ),
    "spreads": {"sums": Field(_LOSSES, summed=_LARGE_REALS)},
    "losses": {"sums": Field(_LOSSES, summed=_REALS)},
    "validate": _HISTOGRAMS,
    "test": _HISTOGRAMS
    | dict.fromkeys(
        ("answers", "patients", "confusion", "groups", "calibration", "boxes", "unfamiliar"),
        Field(_TESTED, summed=_REALS),
    ),
    "variances": {"sums": Field("the sums that give the scores' intervals", summed=_REALS)},
}
