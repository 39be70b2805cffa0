"""`thinwire skin train`: in one place, or over simulated clinics."""

from __future__ import annotations

import json
import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from torch import Tensor

from thinwire import loop
from thinwire._base.files import write_whole
from thinwire._version import __version__
from thinwire.errors import InputError
from thinwire.methods.table import load_method
from thinwire.skin.clinic import Clinic, census
from thinwire.skin.encoders import frozen_encoders
from thinwire.skin.finetune import fine_tune
from thinwire.skin.fitting import Fit, TooFewError, ask_locally, classes_of, fit_detector, fit_heads
from thinwire.skin.folds import TEST, Case, split_cases
from thinwire.skin.model import save_model
from thinwire.skin.progress import Progress, silent
from thinwire.skin.report import examples_of, report_page
from thinwire.skin.scores import brief, evaluate
from thinwire.skin.settings import NOTICE, FineTuning, Member
from thinwire.vision.images import ImageSet
from thinwire.vision.splits import split_clients

_MAX_CLINICS = 100


def train(
    images: ImageSet,
    out: Path,
    members: Sequence[Member],
    *,
    clinic: str | None = None,
    fine_tuning: FineTuning | None = None,
    seed: int = 0,
    device: str = "cpu",
    progress: Progress = silent,
) -> dict[str, Any]:
    """Train, write model and report to `out`, and return the results; {} on ranks other than 0.

    Args:
        images: labelled; boxes or masks add the detector.
        out: a folder.
        members: see `members_of`.
        clinic: the column that names simulated clinics. By default the data's own, if they have
            one and the backbones are frozen. "none" trains in one place.
        fine_tuning: None keeps the backbones frozen.
        seed: of the folds and of fine-tuning.
        device: where backbones compute.
        progress: see `Progress`.
    """
    if fine_tuning and clinic not in (None, "none"):
        raise InputError(
            "--clinic needs frozen backbones. `thinwire fed train` federates a whole network"
        )
    if loop.size() > 1 and not fine_tuning:
        raise InputError("several ranks help only with --fine-tune; run this without torchrun")
    if fine_tuning:
        load_method(fine_tuning.method)  # a typo is refused before the long work
    cases, notes = split_cases(images, seed, progress)
    parts = {} if fine_tuning else _parts(images, cases, clinic)
    counts = census(cases)
    classes = classes_of(counts)
    encoders = frozen_encoders(members, counts["annotated"] > 0, device)
    make_folder(out)
    site = Clinic(cases, classes, encoders, progress=progress)
    if counts["annotated"]:
        site = replace(site, weights=fit_detector(ask_locally(site)))
    if fine_tuning:
        site = replace(site, encoders=fine_tune(site, fine_tuning, seed, out / "checkpoints"))
        if loop.rank():
            return {}
    fit = fit_heads(ask_locally(site), encoders.members, progress, fine_tuned=bool(fine_tuning))
    about = {
        "data": images.root.name,
        "seed": seed,
        "census": counts,
        "notes": [*images.warnings(), *notes],
        "fine_tuning": fine_tuning and asdict(fine_tuning),
    }
    if parts:
        about["central"] = tested(fit, site)
        site, fit, about["clinics"] = _federate(site, parts)
    return write_folder(out, site, fit, [site.test(fit.heads, fit.gaussian)], about)


def _parts(images: ImageSet, cases: Sequence[Case], column: str | None) -> dict[str, list[Case]]:
    """The training images of each simulated clinic."""
    cases = [case for case in cases if case.fold != TEST]
    if column == "none" or not (column or len({case.record.client for case in cases}) > 1):
        return {}
    training = replace(images, records=tuple(case.record for case in cases))
    parts = split_clients(training, f"column:{column}" if column else "client")
    if not 2 <= len(parts) <= _MAX_CLINICS:
        raise InputError(
            f"the column {column or 'clinic'!r} gives {len(parts):,} clinics; 2 to {_MAX_CLINICS} "
            "can be simulated. Give --clinic another column, or none"
        )
    return {name: [cases[i] for i in rows] for name, rows in parts.items()}


def _federate(central: Clinic, parts: Mapping[str, list[Case]]) -> tuple[Clinic, Fit, dict]:
    """Run the rounds of a deployment, then train each clinic alone."""
    sent = Counter[str]()
    clinics = {name: replace(central, cases=own, progress=silent) for name, own in parts.items()}

    def ask(step: str, **arguments: Any) -> Iterator[Any]:
        for done, (name, clinic) in enumerate(clinics.items(), 1):
            reply = getattr(clinic, step)(**arguments)
            sent[name] += size_of(reply)
            central.progress(f"Clinics: {step.replace('_', ' ')}", done, len(parts))
            yield reply

    site = central
    if central.weights is not None:
        site = replace(central, weights=fit_detector(ask), progress=silent)
        clinics = {name: replace(site, cases=own) for name, own in parts.items()}
    fit, rows = fit_heads(ask, site.encoders.members), {}
    for name, clinic in clinics.items():
        rows[name] = {"images": len(clinic.cases), "sent": sent[name], "alone": alone(clinic, site)}
        central.progress("Clinics: each alone", len(rows), len(parts))
    return site, fit, rows


def size_of(reply: Any) -> int:
    """The bytes of the tensors in a reply."""
    if isinstance(reply, dict | list | tuple):
        return sum(map(size_of, reply.values() if isinstance(reply, dict) else reply))
    return reply.nbytes if isinstance(reply, Tensor) else 0


def tested(fit: Fit, site: Clinic) -> dict[str, Any]:
    """The ensemble's main scores on a site's test images."""
    reply = site.test(fit.heads, fit.gaussian)
    return brief(fit, reply["logits"], reply["labels"])


def alone(clinic: Clinic, site: Clinic) -> dict[str, Any] | None:
    """How heads from one clinic's images score at `site`; None if it can't fit any."""
    try:
        return tested(fit_heads(ask_locally(clinic), clinic.encoders.members), site)
    except TooFewError:
        return None


def make_folder(out: Path) -> None:
    """Fail before the long work if the result can't be written."""
    try:
        out.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise InputError(f"--out {out}: can't make this folder: {error.strerror}") from None
    if not os.access(out, os.W_OK):
        raise InputError(f"--out {out}: this folder is not writable")


def write_folder(
    out: Path, site: Clinic, fit: Fit, replies: Sequence[dict[str, Any]], about: dict[str, Any]
) -> dict[str, Any]:
    """Write the model, results.json and report.html. Examples come from `site`'s test images."""
    results = {"notice": NOTICE, "version": __version__, "classes": list(site.classes), **about}
    results |= evaluate(fit, replies)
    if rare := [f"{c} ({n:.0f})" for c, n in zip(site.classes, fit.counts, strict=True) if n < 10]:
        results["notes"].append(
            f"Classes with under 10 training images are rarely recognized: {', '.join(rare[:8])}"
            + (f" and {len(rare) - 8} more." if rare[8:] else ".")
        )
    examples = examples_of(site, fit, replies[0]) if site.cases else {}
    try:
        save_model(out, site.classes, site.encoders, site.weights, fit)
        write_whole(out / "results.json", json.dumps(results).encode())
        write_whole(out / "report.html", report_page(results, examples).encode(errors="replace"))
    except OSError as error:
        raise InputError(f"--out {out}: cannot be written: {error.strerror}") from None
    return results
