"""A clinic of a deployed run. Its features stay in the user's cache, shared with `skin train`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any

import torch

from thinwire._base.progress import Progress, shown
from thinwire.errors import InputError
from thinwire.federated.privacy.classes import (
    rare_classes,
    refuse_rare_classes,
    small_classes,
    with_given_classes,
)
from thinwire.federated.privacy.gate import Gate, Steps
from thinwire.federated.privacy.head import Examples
from thinwire.federated.privacy.image_list import ImageList
from thinwire.federated.privacy.patients import whom_the_budget_protects
from thinwire.federated.privacy.refusals import Kind, RefusalError
from thinwire.federated.privacy.terms import Terms
from thinwire.report.scores import answers_lines
from thinwire.report.words import score_words
from thinwire.skin import private
from thinwire.skin.clinic import Clinic, census
from thinwire.skin.encoders import Encoders, frozen_encoders
from thinwire.skin.fields import declared, subject_of
from thinwire.skin.fitting import Blend, Fit
from thinwire.skin.folds import TEST, Case, split_cases
from thinwire.skin.questions import check_question
from thinwire.skin.scores import Scores, brief
from thinwire.skin.settings import Member
from thinwire.skin.summed import Summands
from thinwire.skin.training import FEW_PATIENTS, alone
from thinwire.vision._diagnoses import with_classes_of_boxes
from thinwire.vision.images import RULES, ImageSet


class ClinicSite:
    """Answers the requests of `deployed.serve`. Each has all that a restarted clinic needs.

    Args:
        images: all that the clinic has.
        device: where it computes.
        model: its own names for the server's backbones, such as folders, separated by commas.
        say: prints a line.
        gate: all replies pass it.
        read_by: reads the images again by other `RULES`, for a run that an earlier version began.
    """

    def __init__(
        self,
        images: ImageSet,
        device: str,
        model: str | None = None,
        say: Callable[[str], object] = lambda _: None,
        gate: Gate | None = None,
        read_by: Callable[[int], ImageSet] | None = None,
    ):
        self._read_by = read_by
        images = with_classes_of_boxes(images)
        self._images, self._device, self._model, self._say = images, device, model, say
        self._gate = gate or Gate("clinic", say=say)
        self._list = ImageList(images, self._gate, say)
        self._split: tuple[Any, list[Case]] | None = None
        self._progress: Progress = lambda *_: None
        self._encoders = lru_cache(1)(self._load)
        self._key: Any = None
        self._examples: Examples | None = None

    def declare(self, terms: Terms) -> Steps:
        """All that this clinic sends."""
        return declared(terms, self._images.classes)

    def answer(self, request: Mapping[str, Any]) -> Any:
        """The reply to one request."""
        budget = Terms.of(request).budget
        rules = (budget and self._gate.ledger.rules_of(budget.run)) or RULES
        if self._read_by and rules != self._images.rules:
            self._images = with_classes_of_boxes(self._read_by(rules))
            self._list = ImageList(self._images, self._gate, self._say)
        if self._list.select(request):
            self._split = self._key = None
        # A bar would be drawn over the question that the gate may put to the staff.
        return self._gate.answer(request, self.declare, self._compute_with_bars)

    def _compute_with_bars(self, request: Mapping[str, Any]) -> Mapping[str, Any]:
        with shown() as self._progress:
            return self._compute(request)

    def _cases(self, terms: Terms) -> list[Case]:
        kind, images = (bool(terms.budget), terms.classes), self._list.images
        if self._split and self._split[0] == kind:
            return self._split[1]
        if terms.budget:
            images, notes = with_given_classes(images, terms.classes)
            cases = private.private_cases(images)
            notes.append(whom_the_budget_protects(c.record for c in cases if c.fold != TEST))
        else:
            cases, notes = split_cases(images, progress=self._progress)
            notes += small_classes((c.record for c in cases if c.fold != TEST), FEW_PATIENTS)
        for line in notes:
            self._say(line)
        self._split, self._key = (kind, cases), None
        return cases

    def _compute(self, request: Mapping[str, Any]) -> Mapping[str, Any]:
        step, terms = request["step"], Terms.of(request)
        if step not in ("classes", "score"):
            self._list.check()
        cases, subject = self._cases(terms), {"subject": subject_of(step)}
        names = {"classes": sorted({str(case.record.label) for case in cases})}
        if step in ("census", "test_census") and not terms.secure:
            unnamed = sum(not case.record.has_patient for case in cases if case.fold != TEST)
            return names | census(cases) | {"no_patient": unnamed} | subject
        summands = self._summands_for(request, cases)
        clinic, arguments = summands.clinic, request.get("arguments", {})
        check_question(request, clinic)
        if step == "classes":
            budget = terms.budget
            if not budget or terms.classes or self._gate.ledger.has_spent_on(budget.run):
                return names  # a run of 0.4.0 has named them all, and asks again when it resumes
            records = [case.record for case in cases]
            if request["classes"]:
                refuse_rare_classes(records, request["classes"])
            return {"classes": sorted({*names["classes"]} - rare_classes(records).keys())}
        if step == "sum":
            self._examples = self._examples or private.examples_of(clinic)
            return {"sum": self._examples.answer(arguments["question"])}
        if step == "score" or (step == "test" and terms.secure):
            self._say_score(clinic, arguments)
        if step == "score":
            return {}
        if terms.secure:
            return summands.answer(request)
        reply = getattr(clinic, step)(**arguments)
        if step == "test":
            reply |= {"alone": alone(clinic, clinic)}
        return (reply if step in ("test", "validate") else {"sums": reply}) | subject

    def _summands_for(self, request: Mapping[str, Any], cases: Sequence[Case]) -> Summands:
        members, weights = tuple(Member(*own) for own in request["members"]), request["weights"]
        encoders = self._encoders(members, request["with_detector"])
        if encoders.digests() != list(request["digests"]):
            raise RefusalError(
                Kind.MODEL,
                "this clinic's pretrained weights differ from the server's: fetch them again, or "
                "give a copy of the server's with --model",
            )
        key = encoders, id(cases), request["classes"], weights is not None and weights.tolist()
        if key != self._key:
            clinic = Clinic(cases, request["classes"], encoders, weights, self._show)
            self._key, self._summands, self._examples = key, Summands(clinic), None
        return self._summands

    def _show(self, stage: str, done: int, total: int) -> None:
        self._progress(stage, done, total)

    def _load(self, members: Sequence[Member], with_detector: bool) -> Encoders:
        theirs = list(dict.fromkeys(member.backbone for member in members))
        ours = self._model.split(",") if self._model else theirs
        if len(ours) != len(theirs):
            raise RefusalError(
                Kind.MODEL,
                f"--model {self._model}: the server uses {', '.join(theirs)}. Give a folder for "
                "each, in this order and separated by commas",
            )
        own = [member._replace(backbone=ours[theirs.index(member.backbone)]) for member in members]
        try:
            return frozen_encoders(own, with_detector, self._device)
        except InputError as error:
            raise RefusalError(Kind.LOADING, f"{error}. --model takes a local copy") from None

    def _say_score(self, clinic: Clinic, model: Mapping[str, Any]) -> None:
        """The server doesn't learn a single clinic's score, so the clinic prints it."""
        if self._list.is_incomplete():
            return
        logits, labels = private.logits_on_test(clinic, model["final"])
        if len(labels):
            blends, none = {"ensemble": Blend(*model["blends"][-1])}, torch.zeros(0)
            fit = Fit([], blends, model["counts"], none, 0.0, none, none)
            auc = score_words(brief(fit, logits, labels)["auc"])
            self._say(f"On this clinic's {len(labels):,} test images: mean AUC {auc}")
            groups = [case.group for case in clinic.cases if case.fold == TEST]
            scores = Scores(fit, "ensemble", logits, labels)
            for line in answers_lines(scores.answers(groups)) + scores.on_overlooked(
                clinic.classes
            ):
                self._say(line)
