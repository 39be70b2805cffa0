"""The server of `thinwire fed server --app skin`. It stops if a clinic fails or stays away."""

from __future__ import annotations

import hashlib
import uuid
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from thinwire._base.files import write_whole
from thinwire.errors import InputError, ThinwireError
from thinwire.federated.privacy.sums import TooFewSitesError
from thinwire.federated.privacy.terms import Terms
from thinwire.federated.settings import Settings
from thinwire.federated.summed import terms_of
from thinwire.skin import private, summed
from thinwire.skin.clinic import Clinic
from thinwire.skin.encoders import Encoders, frozen_encoders
from thinwire.skin.fitting import classes_of, fit_detector, fit_heads, pooled
from thinwire.skin.private_results import protection, write_private_folder
from thinwire.skin.report import headline
from thinwire.skin.scores import brief, evaluate
from thinwire.skin.settings import NOTICE, Member, members_of
from thinwire.skin.simulated import size_of
from thinwire.skin.site import ClinicSite
from thinwire.skin.training import make_folder, write_figures
from thinwire.vision.images import ImageSet

_NO_PATIENTS = "images name no patient. Scores are too high if one is on both sides."


def check(settings: dict[str, str]) -> list[Member]:
    """The members that `--set ensemble=NAME` or `--set backbones=A,B` ask for."""
    if unknown := sorted(set(settings) - {"ensemble", "backbones"}):
        raise InputError(f"--set {unknown[0]}: the skin app takes ensemble=NAME or backbones=A,B")
    backbones = settings["backbones"].split(",") if "backbones" in settings else []
    return members_of(settings.get("ensemble"), backbones)


def serve(
    sites: Any,
    settings: dict[str, str],
    out: Path,
    say: Callable[[str], object],
    privacy: Settings | None = None,
    names: Sequence[str] = (),
) -> None:
    """Train with the clinics, and write the folder.

    Args:
        sites: a `flower.sites.Sites`.
        settings: see `check`.
        out: a folder.
        say: prints a line.
        privacy: its secure, epsilon, delta and min_sites apply.
        names: the clinics that must answer; by default those that answer the first request.
    """
    members, privacy = check(settings), privacy or Settings()
    make_folder(out)
    run = _Run(sites, members, out, say, list(names))
    try:
        if privacy.epsilon is not None:
            results = run.within_budget(privacy)
        else:
            results = run.on_secure_sums() if privacy.secure else run.in_the_clear()
    except TooFewSitesError as error:
        raise run.stopped(error.left_out) from None
    count = len(results["sites"][run.names[0]]["rounds"])
    lines = [f"In all {count} rounds: {', '.join(run.names)}.", *run.terms.sentences()]
    lines += [*results["notes"], results.get("verdict") or headline(results)]
    say("\n".join([*lines, f"Report: {out / 'report.html'}", NOTICE]))


def answer(request: dict[str, Any], images: ImageSet, folder: Path, device: str) -> Any:
    """One step of a run without secure sums, at a clinic that keeps nothing in memory."""
    return ClinicSite(images, device).answer(request)


@dataclass
class _Run:
    sites: Any
    members: list[Member]
    out: Path
    say: Callable[[str], object]
    names: list[str]
    terms: Terms = field(default_factory=Terms)
    common: dict[str, Any] = field(default_factory=dict)
    sent: Counter[str] = field(default_factory=Counter)
    rounds: int = 0

    def in_the_clear(self) -> dict[str, Any]:
        """Five rounds, in which the server gets each clinic's sums and each image's scores."""
        censuses = self._ask("census")
        clinics = dict(zip(self.names, censuses, strict=True))
        counts = pooled(clinics.values())
        classes = _checked(classes_of(counts))
        encoders = self._choose(classes, counts["annotated"] > 0)

        def ask(step: str, **arguments: Any) -> list[Any]:
            replies = self._ask(step, **arguments)
            return [reply["sums"] for reply in replies] if step.endswith("_sums") else replies

        if counts["annotated"]:
            self.common["weights"] = fit_detector(ask)
        fit = fit_heads(ask, encoders.members)
        replies = ask("test", final=fit.heads, gaussian=fit.gaussian)
        rows = {
            name: {
                "images": sum(own["train"].values()),
                "sent": self.sent[name],
                "alone": reply["alone"],
                "federated": brief(fit, reply["logits"], reply["labels"]),
            }
            for (name, own), reply in zip(clinics.items(), replies, strict=True)
        }
        notes = [
            f"{name}: {own['no_patient']:,} {_NO_PATIENTS}"
            for name, own in clinics.items()
            if own["no_patient"]
        ]
        about = self._about(counts, notes, self.rounds) | {"clinics": rows}
        site = Clinic([], classes, encoders, self.common["weights"])
        return write_figures(self.out, site, fit, about | evaluate(fit, replies))

    def on_secure_sums(self) -> dict[str, Any]:
        """The same model, from sums over all clinics."""
        self.terms = Terms(secure=True)
        total = self._totals(classes := self._classes())
        counts = summed.count_images(total, classes)
        unnamed = counts.pop("no_patient")
        classes_of(counts)  # checks that there is something to learn
        encoders = self._choose(classes, counts["annotated"] > 0)
        if encoders.for_detector is not None:
            self.say("Asking the clinics: detector sums")
            self.common["weights"] = summed.fit_detector(total, encoders.for_detector.channels)
        self.say("Asking the clinics: head sums")
        fit, picked = summed.fit_heads(total, encoders.members, self._progress)
        figures = summed.evaluate(total, fit, picked)
        about = self._about(counts, [f"{unnamed:,} {_NO_PATIENTS}"] * bool(unnamed), total.count)
        site = Clinic([], classes, encoders, self.common["weights"])
        return write_figures(self.out, site, fit, about | figures)

    def within_budget(self, privacy: Settings) -> dict[str, Any]:
        """A linear head, from noised sums."""
        marker = self.out / "unfinished-run"
        self.terms = terms_of(privacy, len(self.names), self._resumed(marker, privacy))
        budget, total = self.terms.budget, self._totals(classes := self._classes())
        assert budget is not None
        encoders = self._choose(classes, False)
        fit = private.fit_head(
            lambda question: total("sum", question=question)["sum"],
            budget.site_noise * len(self.names) ** 0.5,
            budget.releases,
            encoders,
            classes,
            self._progress,
        )
        about = protection(self.terms, self.names, total.count) | {
            "verdict": "The clinics' scores stay with them: each prints its own.",
            "notes": [private.LEFT_OUT],
        }
        results = write_private_folder(self.out, classes, encoders, fit, about)
        marker.unlink()
        self.say("Asking the clinics: score")
        model = {"final": fit.heads, "blends": [fit.blends["ensemble"]], "counts": fit.counts}
        self.sites.ask({"step": "score", "arguments": model, "terms": self.terms, **self.common})
        return results

    def stopped(self, reasons: Mapping[str, str]) -> ThinwireError:
        """The error for clinics that gave no answer."""
        who = "the same clinics" if self.terms.secure else "or without them"
        lines = [f"no answer from {', '.join(reasons)}, so no model was written."]
        lines += [f"  {name} {why}" for name, why in reasons.items() if why]
        lines.append(f"Start the server again with {who}; they keep the features that they have.")
        return ThinwireError("\n".join(lines))

    def _ask(self, step: str, **arguments: Any) -> list[Any]:
        self.say(f"Asking the clinics: {step.replace('_', ' ')}")
        request = {"step": step, "arguments": arguments, "terms": self.terms, **self.common}
        replies = self.sites.ask(request)
        self.names, self.rounds = self.names or sorted(replies), self.rounds + 1
        if missing := [name for name in self.names if name not in replies]:
            raise self.stopped(dict.fromkeys(missing, ""))
        self.sent.update({name: size_of(replies[name]) for name in self.names})
        return [replies[name] for name in self.names]

    def _choose(self, classes: Sequence[str], with_detector: bool) -> Encoders:
        """Load the backbones, and name them in all further requests."""
        encoders = frozen_encoders(self.members, with_detector, "cpu")
        self.common |= {
            "members": [list(member) for member in self.members],
            "digests": encoders.digests(),
            "classes": list(classes),
            "with_detector": with_detector,
            "weights": None,
        }
        return encoders

    def _classes(self) -> list[str]:
        """The clinics also load the backbones now, so that none fails at it after the first sum."""
        self._choose([], False)
        return _checked(sorted({name for own in self._ask("classes") for name in own["classes"]}))

    def _totals(self, classes: list[str]) -> summed.Totals:
        total = summed.Totals(self.sites, self.names, self.terms, self.sites.patience)
        self.common["classes"], total.common = classes, self.common
        return total

    def _resumed(self, marker: Path, privacy: Settings) -> str:
        """The run's id. A restart that keeps it gets the same noised sums again, at no cost."""
        same = hashlib.sha256(repr((self.names, self.members, privacy)).encode()).hexdigest()[:16]
        if not (marker.is_file() and marker.read_text("utf-8").startswith(same)):
            write_whole(marker, f"{same}-{uuid.uuid4().hex}".encode())
        return marker.read_text("utf-8")

    def _about(self, counts: dict[str, Any], notes: list[str], rounds: int) -> dict[str, Any]:
        about = {"data": ", ".join(self.names), "seed": 0, "census": counts, "notes": notes}
        return about | protection(self.terms, self.names, rounds)

    def _progress(self, stage: str, done: int, total: int) -> None:
        self.say(f"{stage}: {done} of {total}")


def _checked(classes: list[str]) -> list[str]:
    if len({name.casefold() for name in classes}) < len(classes):
        raise InputError(f"the clinics spell a class in different ways: {', '.join(classes)}")
    return classes
