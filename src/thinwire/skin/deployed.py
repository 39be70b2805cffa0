"""The server of `thinwire fed server --app skin`.

It stops if a clinic fails or stays away, unless a run with a budget has `min_sites`.
"""

from __future__ import annotations

import uuid
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from torch import Tensor

from thinwire._base.outputs import Outputs
from thinwire.errors import InputError, ThinwireError
from thinwire.federated.attendance import attendance, sentences
from thinwire.federated.privacy.classes import check_named_classes, checked_classes
from thinwire.federated.privacy.head import NUM_SCALING
from thinwire.federated.privacy.refusals import WITHHELD_BY, Kind
from thinwire.federated.privacy.sums import EndedEarlyError, TooFewSitesError
from thinwire.federated.privacy.terms import Terms
from thinwire.federated.settings import Settings
from thinwire.federated.summed import terms_of
from thinwire.skin import private, summed
from thinwire.skin.clinic import Clinic
from thinwire.skin.encoders import Encoders, frozen_encoders
from thinwire.skin.fitting import Fit, classes_of, fit_detector, fit_heads, pooled
from thinwire.skin.noised_sums import NoisedSums
from thinwire.skin.private_results import protection, write_private_folder
from thinwire.skin.report import headline
from thinwire.skin.scores import brief, evaluate
from thinwire.skin.settings import NOTICE, Member, members_of
from thinwire.skin.simulated import size_of
from thinwire.skin.site import ClinicSite
from thinwire.skin.training import FILES, make_folder, write_figures
from thinwire.vision.images import ImageSet

_NO_PATIENTS = "training images name no patient. Scores are too high if one is on both sides."
_UNSCORED = "The clinics' scores stay with them: each prints its own."


def check(settings: dict[str, str]) -> list[Member]:
    """The members that `--set ensemble=NAME` or `--set backbones=A,B` ask for."""
    if unknown := sorted(set(settings) - {"ensemble", "backbones"}):
        raise InputError(f"--set {unknown[0]}: the skin app takes ensemble=NAME or backbones=A,B")
    backbones = settings["backbones"].split(",") if "backbones" in settings else []
    return members_of(settings.get("ensemble"), backbones)


def check_privacy(
    privacy: Settings, num_clinics: int, out: Path, classes: Sequence[str] = ()
) -> None:
    """Refuse, before any clinic is waited for, what the run could not keep."""
    checked_classes(classes, privacy.epsilon)
    if privacy.epsilon is not None:
        NoisedSums.check_folder(out)
    elif 0 < privacy.min_sites < num_clinics:
        raise InputError(
            f"--min-sites {privacy.min_sites} has no effect without --epsilon: skin then fits its "
            f"model from sums that all need the same {num_clinics} clinics"
        )
    _outputs(out).check(*FILES)


def _outputs(out: Path) -> Outputs:
    return Outputs("--out", out, "fed server --app skin", resumed=NoisedSums.has_run(out))


def serve(
    sites: Any,
    settings: dict[str, str],
    out: Path,
    say: Callable[[str], object],
    privacy: Settings | None = None,
    names: Sequence[str] = (),
    classes: Sequence[str] = (),
) -> None:
    """Train with the clinics, and write the folder.

    Args:
        sites: a `flower.sites.Sites`.
        settings: see `check`.
        out: a folder.
        say: prints a line.
        privacy: its secure, epsilon, delta and min_sites apply.
        names: the clinics that must answer; by default those that answer the first request.
        classes: with epsilon, the model's classes. The clinics then don't name theirs.
    """
    members, privacy = check(settings), privacy or Settings()
    check_privacy(privacy, len(names), out, classes)
    make_folder(out)
    run = _Run(sites, members, out, say, list(names))
    try:
        if privacy.epsilon is not None:
            results = run.within_budget(privacy, classes)
        else:
            results = run.on_secure_sums() if privacy.secure else run.in_the_clear()
    except TooFewSitesError as error:
        raise run.stopped(error.left_out) from None
    count = len(results["sites"][run.names[0]]["rounds"])
    lines = run.attended or [f"In all {count} rounds: {', '.join(run.names)}."]
    lines += run.terms.sentences()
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
    attended: list[str] = field(default_factory=list)

    def in_the_clear(self) -> dict[str, Any]:
        """Six rounds, in which the server gets each clinic's sums and each image's scores."""
        censuses = zip(self._ask("census"), self._ask("test_census"), self.names, strict=True)
        clinics = {name: {"test": {}} | train | test for train, test, name in censuses}
        withheld = [name for name, own in clinics.items() if own.get("withheld")]
        counts = pooled(clinics.values())
        classes = _checked(sorted({name for own in clinics.values() for name in own["classes"]}))
        _check_counts(counts, withheld)
        encoders = self._choose(classes, counts["annotated"] > 0)

        def ask(step: str, **arguments: Any) -> list[Any]:
            replies = self._ask(step, **arguments)
            return [reply["sums"] for reply in replies] if step.endswith("_sums") else replies

        if counts["annotated"]:
            self.common["weights"] = fit_detector(ask)
        fit = fit_heads(ask, encoders.members)
        if withheld:
            return self._without_scores(classes, encoders, fit, withheld, self.rounds)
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
        figures = about | evaluate(fit, replies)
        with self._writing():
            return write_figures(self.out, site, fit, figures)

    def on_secure_sums(self) -> dict[str, Any]:
        """The same model, from sums over all clinics."""
        self.terms, self.common["run"] = Terms(secure=True), uuid.uuid4().hex
        total = self._totals(classes := self._classes())
        counts = summed.count_images(total, classes)
        unnamed, withheld = counts.pop("no_patient"), counts.pop("withheld")
        _check_counts(counts, withheld)
        encoders = self._choose(classes, counts["annotated"] > 0)
        if encoders.for_detector is not None:
            self.say("Asking the clinics: detector sums")
            self.common["weights"] = summed.fit_detector(total, encoders.for_detector.channels)
        self.say("Asking the clinics: head sums")
        fit, picked = summed.fit_heads(total, encoders.members, self._progress)
        if withheld:
            return self._without_scores(classes, encoders, fit, withheld, total.count)
        figures = summed.evaluate(total, fit, picked)
        about = self._about(counts, [f"{unnamed:,} {_NO_PATIENTS}"] * bool(unnamed), total.count)
        site = Clinic([], classes, encoders, self.common["weights"])
        with self._writing():
            return write_figures(self.out, site, fit, about | figures)

    def within_budget(self, privacy: Settings, given: Sequence[str]) -> dict[str, Any]:
        """A linear head, from noised sums."""
        done = NoisedSums(self.out, self.names, self.members, privacy, given)
        self.terms = terms_of(privacy, len(self.names), done.run, given)
        if done.rounds:
            self.say(f"Resuming after {len(done.rounds)} noised sums")
        classes = done.classes = done.classes or self._classes()
        budget, total = self.terms.budget, self._totals(classes, privacy.min_sites, done.unmasking)
        assert budget is not None
        encoders, notes = self._choose(classes, False), [private.LEFT_OUT]
        done.save()

        def answer(question: Mapping[str, Any]) -> Tensor | None:
            if total.count < len(done.totals):
                total.count += 1
                return done.totals[total.count - 1]
            try:
                latest = total.take("sum", question=question)
            except EndedEarlyError as error:
                if len(done.totals) <= NUM_SCALING:
                    raise ThinwireError(str(error.without_model())) from None
                notes.append(error.sentence(f"after {len(done.totals)} of {budget.releases} sums"))
                return None
            done.add(latest)
            total.names = latest.sites
            for name, why in latest.left_out.items():
                self.sites.dismiss(name, why)
            return latest.values["sum"]

        noise = budget.site_noise * len(self.names) ** 0.5
        fit = private.fit_head(answer, noise, budget.releases, encoders, classes, self._progress)
        sites = attendance(done.rounds, dict.fromkeys(self.names, ()))
        if any(len(own.rounds) < len(done.rounds) for own in sites.values()):
            self.attended = sentences(sites, len(done.rounds))
        about = protection(self.terms, self.names, len(done.rounds))
        about["sites"] = {name: vars(own) for name, own in sites.items()}
        about |= {"verdict": _UNSCORED, "notes": notes}
        with _outputs(self.out).writing(*FILES):  # its checkpoint says that it is the same run
            results = write_private_folder(self.out, classes, encoders, fit, about)
        if len(done.totals) == budget.releases:
            done.remove()
        self._hand_out(fit)
        return results

    def stopped(self, reasons: Mapping[str, str]) -> ThinwireError:
        """The error for clinics that gave no answer."""
        who = "the same clinics" if self.terms.secure else "or without them"
        lines = [f"no answer from {', '.join(reasons)}, so no model was written."]
        lines += [f"  {name} {why}" for name, why in reasons.items() if why]
        if {Kind.OTHERS, Kind.CLEAR}.isdisjoint(reasons.values()):
            lines.append(f"Start the server again with {who}; they keep their features.")
        return ThinwireError("\n".join(lines))

    def _without_scores(
        self,
        classes: Sequence[str],
        encoders: Encoders,
        fit: Fit,
        withheld: Sequence[str],
        rounds: int,
    ) -> dict[str, Any]:
        about = protection(self.terms, self.names, rounds)
        about |= {"verdict": _UNSCORED, "notes": [WITHHELD_BY.format(", ".join(withheld))]}
        detector = self.common["weights"]
        with self._writing():
            results = write_private_folder(self.out, classes, encoders, fit, about, detector)
        self._hand_out(fit)
        return results

    def _writing(self) -> AbstractContextManager[object]:
        """A server can't tell whether the clinics have the images of an earlier model."""
        outputs = _outputs(self.out)
        if earlier := outputs.set_aside(*FILES):
            self.say(f"The earlier model of this folder is now in {earlier}")
        return outputs.writing(*FILES)

    def _hand_out(self, fit: Fit) -> None:
        """Each clinic prints the model's score, and sends nothing."""
        self.say("Asking the clinics: score")
        model = {"final": fit.heads, "blends": [fit.blends["ensemble"]], "counts": fit.counts}
        self.sites.ask({"step": "score", "arguments": model, "terms": self.terms, **self.common})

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
        named = {name for own in self._ask("classes") for name in own.get("classes", ())}
        if self.terms.budget and not self.terms.classes:
            check_named_classes(named)
            self.common["classes"] = sorted(named)
            self._ask("classes")  # a clinic that has a further class refuses before anybody spends
        return list(self.terms.classes) or _checked(sorted(named))

    def _totals(
        self, classes: list[str], fewest: int = 0, file: Path | None = None
    ) -> summed.Totals:
        total = summed.Totals(self.sites, self.names, self.terms, self.sites.patience, fewest, file)
        self.common["classes"], total.common = classes, self.common
        return total

    def _about(self, counts: dict[str, Any], notes: list[str], rounds: int) -> dict[str, Any]:
        about = {"data": ", ".join(self.names), "seed": 0, "census": counts, "notes": notes}
        return about | protection(self.terms, self.names, rounds)

    def _progress(self, stage: str, done: int, total: int) -> None:
        self.say(f"{stage}: {done} of {total}")


def _check_counts(counts: dict[str, Any], withheld: Sequence[str]) -> None:
    """There must be something to learn and, unless clinics withhold it, something to score."""
    classes_of(counts | {"test": counts["train"]} if withheld else counts)


def _checked(classes: list[str]) -> list[str]:
    if len({name.casefold() for name in classes}) < len(classes):
        raise InputError(f"the clinics spell a class in different ways: {', '.join(classes)}")
    return classes
