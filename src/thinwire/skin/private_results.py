"""The folder of a training within a privacy budget, or of one whose clinics keep their scores."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor

from thinwire._base.files import write_whole
from thinwire._version import __version__
from thinwire.errors import InputError
from thinwire.federated.attendance import Attendance
from thinwire.federated.page import sites_page, sites_table
from thinwire.federated.privacy.terms import Terms
from thinwire.report.scores import ON_ANSWERS, answers_table
from thinwire.report.table import Table
from thinwire.report.words import score_words
from thinwire.skin.encoders import Encoders
from thinwire.skin.fields import listed
from thinwire.skin.fitting import Fit
from thinwire.skin.model import save_model
from thinwire.skin.settings import NOTICE
from thinwire.vision.images import OWN_EXTREMES


def protection(terms: Terms, names: Sequence[str], num_rounds: int) -> dict[str, Any]:
    """The entries of results.json that say who is in a result, and what left them."""
    rounds = list(range(1, num_rounds + 1))
    return {
        "sites": {name: vars(Attendance(rounds=rounds)) for name in names},
        "privacy": terms.summary(),
        "protection": [
            *terms.sentences(),
            *(f"Sent by a clinic: {text}." for text in listed(terms)),
        ],
    }


def write_private_folder(
    out: Path,
    classes: Sequence[str],
    encoders: Encoders,
    fit: Fit,
    about: Mapping[str, Any],
    detector: Tensor | None = None,
) -> dict[str, Any]:
    """Write the model, results.json and report.html.

    `about` has the entries of `protection`, a "verdict", "notes", and in a simulation "models".
    """
    results = {"notice": NOTICE, "version": __version__, "classes": list(classes), **about}
    sites = {name: Attendance(**own) for name, own in results["sites"].items()}
    rounds = "Each round is one noised sum." if results["privacy"]["epsilon"] else ""
    sections = [("Clinics", rounds, sites_table(sites, {}))]
    if "models" in results:
        table = Table("model", "mean AUC", "balanced accuracy")
        for name, row in results["models"].items():
            auc, accuracy = (row["test"][key] for key in ("auc", "balanced_accuracy"))
            table.add_row(name, score_words(auc), score_words(accuracy, ".1%"))
        sections.insert(0, ("Scores", "The clinics are simulated, with one test set.", table))
    if "answers" in results:
        sections.insert(1, ("Answers", ON_ANSWERS, answers_table(results["answers"])))
    page = sites_page(
        "thinwire skin",
        results["verdict"],
        facts={"classes": len(classes)},
        notices=[NOTICE, *results["notes"]],
        sections=sections,
        protection=results["protection"],
        settings={"classes": ", ".join(classes), "members": ", ".join(map(str, encoders.members))},
    )
    for backbone in encoders.distinct:  # as clinics scale deep images, whether or not they have any
        backbone.spec["levels"] = OWN_EXTREMES
    try:
        save_model(out, classes, encoders, detector, fit)
        write_whole(out / "results.json", json.dumps(results).encode())
        write_whole(out / "report.html", page)
    except OSError as error:
        raise InputError(f"--out {out}: cannot be written: {error.strerror}") from None
    return results
