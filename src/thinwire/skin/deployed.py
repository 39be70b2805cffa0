"""The app of `thinwire fed server --app skin`: `serve` runs on the server, `answer` in clinics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from thinwire.errors import InputError, ThinwireError
from thinwire.skin.clinic import Clinic, census
from thinwire.skin.encoders import frozen_encoders
from thinwire.skin.fitting import classes_of, fit_detector, fit_heads, pooled
from thinwire.skin.folds import split_cases
from thinwire.skin.progress import Progress, shown
from thinwire.skin.report import headline
from thinwire.skin.scores import brief
from thinwire.skin.settings import NOTICE, Member, members_of
from thinwire.skin.training import alone, make_folder, size_of, write_folder
from thinwire.vision.images import ImageSet

_STEPS = ("detector_sums", "head_sums", "validate", "test")


def check(settings: dict[str, str]) -> list[Member]:
    """The members that `--set ensemble=NAME` or `--set backbones=A,B` ask for."""
    if unknown := sorted(set(settings) - {"ensemble", "backbones"}):
        raise InputError(f"--set {unknown[0]}: the skin app takes ensemble=NAME or backbones=A,B")
    backbones = settings["backbones"].split(",") if "backbones" in settings else []
    return members_of(settings.get("ensemble"), backbones)


def serve(sites: Any, settings: dict[str, str], out: Path, say: Callable[[str], object]) -> None:
    """Train with the clinics that answer the first round, and write the folder."""
    members = check(settings)
    make_folder(out)
    say("Asking the clinics: class counts")
    clinics = dict(sorted(sites.ask({"step": "census"}).items()))
    if not clinics:
        raise ThinwireError("no clinic answered with labelled images")
    counts, sent = pooled(clinics.values()), Counter[str]()
    classes, encoders = classes_of(counts), frozen_encoders(members, counts["annotated"] > 0, "cpu")
    if len({name.casefold() for name in classes}) < len(classes):
        raise InputError(f"the clinics spell a class in different ways: {', '.join(classes)}")
    common: dict[str, Any] = {
        "members": [list(member) for member in members],
        "digests": encoders.digests(),
        "classes": classes,
        "with_detector": counts["annotated"] > 0,
        "weights": None,
    }

    def ask(step: str, **arguments: Any) -> list[Any]:
        say(f"Asking the clinics: {step.replace('_', ' ')}")
        replies = sites.ask({"step": step, "arguments": arguments, **common})
        if missing := [name for name in clinics if name not in replies]:
            raise ThinwireError(
                f"no answer from {', '.join(missing)}. Start the server again, with or without "
                "them; the clinics keep the features that they have computed"
            )
        sent.update({name: size_of(replies[name]) for name in clinics})
        return [replies[name] for name in clinics]

    if counts["annotated"]:
        common["weights"] = fit_detector(ask)
    fit = fit_heads(ask, encoders.members)
    replies = ask("test", final=fit.heads, gaussian=fit.gaussian)
    rows = {
        name: {
            "images": sum(own["train"].values()),
            "sent": sent[name],
            "alone": reply["alone"],
            "federated": brief(fit, reply["logits"], reply["labels"]),
        }
        for (name, own), reply in zip(clinics.items(), replies, strict=True)
    }
    notes = [f"{name}: {note}" for name, own in clinics.items() for note in own["notes"]]
    about = {"data": ", ".join(clinics), "seed": 0, "census": counts, "clinics": rows}
    site = Clinic([], classes, encoders, common["weights"])
    results = write_folder(out, site, fit, replies, about | {"notes": notes})
    say(f"{headline(results)}\nReport: {out / 'report.html'}\n{NOTICE}")


def answer(request: dict[str, Any], images: ImageSet, folder: Path, device: str) -> Any:
    """One step at a clinic. Its features stay in the user's cache, shared with `skin train`."""
    with shown() as progress:
        return _answer(request, images, device, progress)


def _answer(request: dict[str, Any], images: ImageSet, device: str, progress: Progress) -> Any:
    step = request["step"]
    if step not in ("census", *_STEPS):
        raise InputError(f"unknown step {step!r}: install the server's version of thinwire")
    cases, notes = split_cases(images, progress=progress)
    if step == "census":
        return census(cases) | {"notes": notes}
    members = [Member(*member) for member in request["members"]]
    encoders = frozen_encoders(members, request["with_detector"], device)
    if encoders.digests() != list(request["digests"]):
        raise InputError(
            "this clinic's pretrained weights differ from the server's: fetch them again"
        )
    clinic = Clinic(cases, request["classes"], encoders, request["weights"], progress)
    reply = getattr(clinic, step)(**request["arguments"])
    return reply | {"alone": alone(clinic, clinic)} if step == "test" else reply
