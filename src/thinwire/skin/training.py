"""`thinwire skin train`: in one place, or over simulated clinics."""

from __future__ import annotations

import json
import math
import os
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import torch

from thinwire import loop
from thinwire._base.files import write_whole
from thinwire._base.outputs import Outputs
from thinwire._base.progress import Progress, silent
from thinwire._version import __version__
from thinwire.errors import InputError
from thinwire.federated.privacy.classes import (
    checked_classes,
    refuse_rare_classes,
    small_classes,
    with_given_classes,
)
from thinwire.federated.privacy.inventory import entry_of
from thinwire.federated.privacy.patients import note_on_shared, whom_the_budget_protects
from thinwire.federated.privacy.sharing import refuse_other_weights, warnings_on_names
from thinwire.federated.privacy.terms import Terms
from thinwire.federated.settings import Settings
from thinwire.federated.summed import terms_of
from thinwire.methods.table import load_method
from thinwire.report.private_page import check_private_page, write_private_page
from thinwire.skin import object_detector, private, summed
from thinwire.skin._central import has_enough_images, with_hidden_layers
from thinwire.skin._estimate import sentence_on_time
from thinwire.skin.calibration import FEW_IMAGES
from thinwire.skin.clinic import Clinic, census
from thinwire.skin.encoders import frozen_encoders
from thinwire.skin.finetune import add_tuned, fine_tune
from thinwire.skin.fitting import Fit, TooFewError, ask_locally, classes_of, fit_detector, fit_heads
from thinwire.skin.folds import NUM_FOLDS, TEST, Case, check_images, split_cases
from thinwire.skin.intervals import for_small_counts
from thinwire.skin.model import save_model
from thinwire.skin.private_results import protection, write_private_folder
from thinwire.skin.report import examples_of, headline, on_overlooked, report_page
from thinwire.skin.scores import brief, evaluate
from thinwire.skin.settings import NOTICE, Detection, FineTuning, Member
from thinwire.skin.simulated import SimulatedClinics, size_of
from thinwire.vision import usage
from thinwire.vision._diagnoses import with_classes_of_boxes
from thinwire.vision._rules import Rules
from thinwire.vision.images import RULES, ImageSet
from thinwire.vision.splits import split_clients
from thinwire.vision.task import VisionTask

FEW_PATIENTS = 3 * NUM_FOLDS
"""Sums go by fold and class, so a class with fewer patients has under three in some sum."""

FILES = ("skin.json", "heads.safetensors", "backbones", "detector", "results.json", "report.html")
"""What a finished training has written into its folder."""

_MAX_CLINICS = 100
_RULES_MARK = ".rules-{}"
"""An empty file beside checkpoints, which says by which rules their images were read."""


def train(
    images: ImageSet,
    out: Path,
    members: Sequence[Member],
    *,
    clinic: str | None = None,
    fine_tuning: FineTuning | None = None,
    tuned: Sequence[Member] = (),
    detection: Detection | None = None,
    seed: int = 0,
    device: str = "cpu",
    progress: Progress = silent,
    classes: Sequence[str] = (),
    say: Callable[[str], object] | None = None,
    **privacy: Any,
) -> dict[str, Any]:
    """Train, write model and report to `out`, and return the results; {} on ranks other than 0.

    Args:
        images: labelled; boxes or masks add the detector.
        out: a folder. A model of other images in it is refused, and one of other settings is set
            aside. Test images and notes that name files go to `OUT-private.html` beside it.
        members: see `members_of`.
        clinic: the column that names simulated clinics. By default the data's own, if they have
            one and the backbones are frozen. "none" trains in one place.
        fine_tuning: None keeps the backbones frozen.
        tuned: further members. If there are any, only these are fine-tuned, and `members` stay
            frozen.
        detection: a detector with classes to train beside the ensemble, in one place. Its backbone
            trains too if those of `members` do.
        seed: of the folds, of the hidden layers, of fine-tuning and of that detector.
        device: where backbones compute.
        progress: see `Progress`.
        classes: with epsilon, the model's classes. Images of other classes are left out.
        say: takes an estimate of the time, before the long work begins.
        **privacy: secure, epsilon and delta, as in `federated.Settings`.
    """
    if unknown := sorted(set(privacy) - {"secure", "epsilon", "delta"}):
        raise TypeError(f"train() got an unexpected keyword argument {unknown[0]!r}")
    protected = Settings(**privacy)
    images = with_classes_of_boxes(images)
    check_images(images)
    given = checked_classes(classes, protected.epsilon)
    fine_tuning = fine_tuning or (FineTuning() if tuned else None)
    flag = "--add-tuned" if tuned else "--fine-tune"
    if fine_tuning and (protected.secure or protected.epsilon):
        raise InputError(f"--secure and --epsilon need frozen backbones: leave out {flag}")
    if fine_tuning and clinic not in (None, "none"):
        raise InputError(
            "--clinic needs frozen backbones. `thinwire fed train` federates a whole network"
        )
    if detection and (protected.secure or protected.epsilon):
        raise InputError("--secure and --epsilon don't cover --detector: leave one of them out")
    if loop.size() > 1 and not fine_tuning:
        raise InputError("several ranks help only with --fine-tune; run this without torchrun")
    if fine_tuning:
        load_method(fine_tuning.method)  # a typo is refused before the long work
    if protected.epsilon is None:
        options = [
            list(members),
            clinic,
            fine_tuning,
            list(tuned),
            detection,
            seed,
            protected.secure,
        ]
        outputs = _outputs(out, images, options)
        check_private_page(out)
    else:
        refuse_other_weights(out)
        outputs = Outputs("--out", out, None)  # with noise, no training gives its model again
    outputs.check(*FILES)
    if protected.epsilon is None:
        cases, notes = split_cases(images, seed, progress)
    else:
        chosen, notes = with_given_classes(images, given)
        cases = private.private_cases(chosen, seed)
        if not given:
            refuse_rare_classes(case.record for case in cases)
    parts = {} if fine_tuning else _parts(images, cases, clinic)
    if protected.secure and not parts:
        raise InputError("--secure needs several clinics: name their column with --clinic")
    counts = census(cases)
    present = classes_of(counts)  # which also checks that there is something to learn
    classes = list(given) or present
    if detection and parts:
        raise InputError(
            "--detector trains in one place, and these images have clinics: give --clinic none. "
            "`thinwire fed train --task detection` federates a detector"
        )
    if detection and not counts["annotated"]:
        raise InputError(
            "--detector needs boxes or masks on images outside the val and test splits"
        )
    named = detection and object_detector.new_detector(
        detection, classes, bool(fine_tuning) and not tuned, seed, device
    )
    encoders = frozen_encoders(members, counts["annotated"] > 0 and not protected.epsilon, device)
    if tuned:
        frozen_encoders(tuned, False, "cpu")  # an unknown name is refused before the long work
    make_folder(out)
    rules = min(images.rules, rules_of_run(out))
    site = Clinic(cases, classes, encoders, progress=progress)
    tries_hidden_layers = not (parts or fine_tuning or protected.epsilon)
    if say and not loop.rank():
        further = {"fine-tuning": fine_tuning, "--detector": detection, "the clinics": parts}
        untimed = [name for name, wanted in further.items() if wanted]
        say(sentence_on_time(site, hidden_layers=tries_hidden_layers, untimed=untimed))
    if protected.epsilon:
        results = _within_budget(out, site, parts, protected, [*images.warnings(), *notes])
        return _with_names_checked(results, out, images)
    if (fine_tuning or detection) and Rules(rules).stored_by_skin_and_ledgers:
        (out / _RULES_MARK.format(rules)).touch()
    if counts["annotated"]:
        site = replace(site, weights=fit_detector(ask_locally(site)))
    if fine_tuning:
        how = fine_tuning, seed, out / "checkpoints"
        site = replace(
            site, encoders=add_tuned(site, tuned, *how) if tuned else fine_tune(site, *how)
        )
        if loop.rank():
            return {}
    fit = fit_heads(
        ask_locally(site),
        site.encoders.members,
        progress,
        fine_tuned=bool(fine_tuning),
        frozen=len(encoders.members) if tuned else 0,
        shrink_means=Rules(rules).shrinks_class_means or not fine_tuning,
    )
    if tries_hidden_layers:
        fit = with_hidden_layers(fit, site, seed)
    if fit.has_hidden_layers:
        notes.append("Cross-validation has chosen heads with a hidden layer.")
    elif parts and has_enough_images(fit.counts):
        notes.append(
            "Clinics fit linear heads, and so does the central training beside them. "
            "--clinic none also tries heads with a hidden layer, which may be more accurate."
        )
    about = {
        "data": images.root.name,
        "seed": seed,
        "census": counts,
        "account": usage.account(images, "classification", [case.record for case in cases]),
        "notes": notes,
        "hidden_layers": fit.has_hidden_layers,
        "fine_tuning": fine_tuning and asdict(fine_tuning),
    }
    if tuned:
        about["tuned"] = list(map(str, site.encoders.members[len(encoders.members) :]))
    if parts:
        about["central"] = tested(fit, site)
        site, fit, sent, rounds = (_on_secure_sums if protected.secure else _federate)(site, parts)
        about |= protection(Terms(secure=protected.secure), list(parts), rounds)
        about["clinics"] = _each_alone(site, parts, sent, progress)
        for name, own in parts.items():
            warnings = small_classes((case.record for case in own), FEW_PATIENTS)
            notes += [f"{name}: {line}" for line in warnings]
    replies = [site.test(fit.heads, fit.gaussian)]
    if detection and named:
        object_detector.train_detector(named, site, detection.epochs, seed, out / "checkpoints")
        found = object_detector.figures(named, site, fit, replies[0])
        about["object_detector"] = asdict(detection) | found
    with outputs.writing(*FILES) as earlier:
        results = write_folder(out, site, fit, replies, about, images.warnings(), named)
    if earlier:
        results["notes"].append(f"The earlier model of this folder is now in {earlier}.")
    return _with_names_checked(results, out, images)


def _outputs(out: Path, images: ImageSet, options: Sequence[Any]) -> Outputs:
    """The images count by their contents and labels, wherever they lie. Other options may follow in
    the same folder, because a further tuned member takes the others from its checkpoints."""
    entries = sorted((entry_of(record), record.client or "") for record in images)
    job = ["skin train", [entry for entry, _ in entries]]
    return Outputs("--out", out, job, variant=[repr(options), [client for _, client in entries]])


def _with_names_checked(results: dict[str, Any], out: Path, images: ImageSet) -> dict[str, Any]:
    return results | {"notes": [*results["notes"], *warnings_on_names(out, images)]}


def rules_of_run(out: Path) -> int:
    """The rules of reading for a run in `out`. One that an earlier version began keeps its own."""
    stopped = (out / "checkpoints").is_dir() and not (out / "results.json").exists()
    marked = (rules for rules in range(3, RULES + 1) if (out / _RULES_MARK.format(rules)).exists())
    return max(marked, default=2) if stopped else RULES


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


_Federated = tuple[Clinic, Fit, Mapping[str, int], int]
"""All images under the shared detector, the fit, the bytes that each clinic sent, the rounds."""


def _federate(central: Clinic, parts: Mapping[str, list[Case]]) -> _Federated:
    """Run the rounds of a deployment."""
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
    return site, fit_heads(ask, site.encoders.members), sent, 2 + (central.weights is not None)


def _on_secure_sums(central: Clinic, parts: Mapping[str, list[Case]]) -> _Federated:
    """Run the rounds of a deployment with --secure, masks included."""

    def clinics_of(site: Clinic) -> dict[str, summed.Summands]:
        return {name: summed.Summands(replace(site, cases=own)) for name, own in parts.items()}

    site = replace(central, progress=silent)
    clinics = clinics_of(site)
    network = SimulatedClinics({name: own.answer for name, own in clinics.items()})
    total = summed.Totals(network, list(parts), Terms(secure=True), math.inf)
    if (backbone := site.encoders.for_detector) is not None:
        site = replace(site, weights=summed.fit_detector(total, backbone.channels))
        clinics = clinics_of(site)
        network.computes = {name: own.answer for name, own in clinics.items()}
    fit, picked = summed.fit_heads(total, site.encoders.members, central.progress)
    # Whoever simulates has all images, so the report's scores come straight from them.
    logits = torch.cat([own.held[0][picked] for own in clinics.values()], 1)
    labels = torch.cat([own.held[1] for own in clinics.values()])
    return site, replace(fit, logits=logits, labels=labels), network.sent, total.count


def _each_alone(
    site: Clinic, parts: Mapping[str, list[Case]], sent: Mapping[str, int], progress: Progress
) -> dict[str, Any]:
    rows = {}
    for name, own in parts.items():
        scores = alone(replace(site, cases=own, progress=silent), site)
        rows[name] = {"images": len(own), "sent": sent[name], "alone": scores}
        progress("Clinics: each alone", len(rows), len(parts))
    return rows


def _within_budget(
    out: Path, site: Clinic, parts: Mapping[str, list[Case]], privacy: Settings, flaws: list[str]
) -> dict[str, Any]:
    """Train on noised sums, beside the same head without noise and each clinic alone."""
    training = [case for case in site.cases if case.fold != TEST]
    site.encoded  # noqa: B018 (with the progress of all images; the clinics then read the cache)
    examples = {
        name: private.examples_of(replace(site, cases=own, progress=silent))
        for name, own in (parts or {"one site": training}).items()
    }
    terms = terms_of(privacy, len(examples), "simulated")
    budget = terms.budget
    assert budget is not None
    network = SimulatedClinics({name: private.summand(own) for name, own in examples.items()})
    total = summed.Totals(network, list(examples), terms, math.inf)

    def fitted(answer: Any, noise: float = 0.0) -> Fit:
        return private.fit_head(
            answer, noise, budget.releases, site.encoders, site.classes, site.progress
        )

    fit = fitted(
        lambda question: total("sum", question=question)["sum"],
        budget.site_noise * len(examples) ** 0.5,
    )
    fits = {
        f"ε = {budget.epsilon:g}": fit,
        "without noise": fitted(private.examples_of(site).answer),
    }
    fits |= {f"{name} alone, without noise": fitted(examples[name].answer) for name in parts}
    about = private.scores_of(site, fits) | protection(terms, list(examples), total.count)
    about |= {"verdict": headline(about), "notes": [private.LEFT_OUT, private.NOT_COVERED]}
    about["notes"] += on_overlooked(about | {"classes": site.classes})
    about["notes"].append(whom_the_budget_protects(case.record for case in training))
    about["notes"] += note_on_shared((c.record.group for c in own) for own in parts.values())
    with Outputs("--out", out, None).writing(*FILES):
        results = write_private_folder(out, site.classes, site.encoders, fit, about)
    return results | {"notes": [*flaws, *results["notes"]]}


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
    out: Path,
    site: Clinic,
    fit: Fit,
    replies: Sequence[dict[str, Any]],
    about: dict[str, Any],
    private_notes: Sequence[str] = (),
    detector: VisionTask | None = None,
) -> dict[str, Any]:
    """`write_figures` for the replies to `test`. Examples come from `site`'s test images."""
    examples = examples_of(site, fit, replies[0]) if site.cases else {}
    figures = about | evaluate(fit, replies)
    return write_figures(out, site, fit, figures, examples, private_notes, detector)


def write_figures(
    out: Path,
    site: Clinic,
    fit: Fit,
    figures: dict[str, Any],
    examples: dict[str, Any] | None = None,
    private_notes: Sequence[str] = (),
    detector: VisionTask | None = None,
) -> dict[str, Any]:
    """Write the model, results.json and report.html, and return the results.

    Examples and private notes may name files and patients. They go only to a second report,
    beside the folder. `detector` is that of `--detector`.
    """
    results = {"notice": NOTICE, "version": __version__, "classes": list(site.classes), **figures}
    results |= for_small_counts(results)
    counts = zip(site.classes, fit.counts, strict=True)
    if rare := [f"{c} ({n:.0f})" for c, n in counts if n < FEW_IMAGES]:
        results["notes"].append(
            f"Classes with under {FEW_IMAGES} training images are rarely recognized: "
            + ", ".join(rare[:8])
            + (f" and {len(rare) - 8} more." if rare[8:] else ".")
        )
    results["notes"] += on_overlooked(results)
    full = results | {"notes": [*private_notes, *results["notes"]]}
    page = report_page(results | {"private": False}, {})
    if site.cases:  # a server has none, and its model scales images as the clinics did
        site.encoders.keep_levels(case.record for case in site.cases)
    try:
        save_model(out, site.classes, site.encoders, site.weights, fit, detector)
        write_whole(out / "results.json", json.dumps(results).encode())
        write_whole(out / "report.html", page.encode(errors="replace"))
    except OSError as error:
        raise InputError(f"--out {out}: cannot be written: {error.strerror}") from None
    if examples or private_notes:
        private_page = report_page(full | {"private": True}, examples or {})
        full["private_report"] = write_private_page(out, private_page)
    return full
