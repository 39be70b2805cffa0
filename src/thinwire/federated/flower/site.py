"""A site of a deployed `fed` run: what it declares, and how it computes that."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from thinwire._base.outputs import Outputs
from thinwire.errors import InputError
from thinwire.federated import _answer_counts, client_models, summed, tallies
from thinwire.federated.client import Client, State, without_optimizer
from thinwire.federated.flower.sites import Say
from thinwire.federated.images import ImageWorkload
from thinwire.federated.message import Message, group, numbered
from thinwire.federated.personal import FineTuner, Personalization
from thinwire.federated.privacy.classes import (
    FEW,
    class_names,
    rare_classes,
    refuse_rare_classes,
    small_classes,
    with_given_classes,
)
from thinwire.federated.privacy.gate import Field, Gate, Steps
from thinwire.federated.privacy.head import Examples
from thinwire.federated.privacy.image_list import ImageList
from thinwire.federated.privacy.inventory import short_hash
from thinwire.federated.privacy.ledger import TEST_COUNTS
from thinwire.federated.privacy.patients import split_by_patient, whom_the_budget_protects
from thinwire.federated.privacy.refusals import Kind, RefusalError
from thinwire.federated.privacy.shapes import check_shapes
from thinwire.federated.privacy.sharing import weights_in
from thinwire.federated.privacy.terms import Terms
from thinwire.federated.settings import Settings, name_of_average
from thinwire.federated.store import Store
from thinwire.federated.weights import checksum
from thinwire.federated.workload import build_model
from thinwire.report.scores import answers_lines, overlooked
from thinwire.units import format_size
from thinwire.vision import usage
from thinwire.vision._answers import Shifts, shifts_for
from thinwire.vision._rules import Rules
from thinwire.vision.assessment import assess
from thinwire.vision.holdout import hold_out
from thinwire.vision.images import OWN_EXTREMES, TASKS, ImageSet
from thinwire.vision.metrics import Tally
from thinwire.vision.splits import train_test
from thinwire.vision.task import ModelSettings, VisionTask

MODELS = ("model", client_models.FOLDER)
"""The subfolders into which a site saves."""


def declared(terms: Terms, classes: Collection[str] = (), words: Collection[str] = ()) -> Steps:
    """All that a site sends. `words` are the kinds of error and the layout of its model."""
    names = Field(class_names(classes), (*classes, *TASKS))
    steps: dict[str, Mapping[str, Field]] = {
        "labels": {
            "classes": names,
            "category_ids": Field("their numbers, if its label files give any", classes),
        }
    }
    if terms.budget:
        steps = {"prepare": {}} if terms.classes else steps | {"prepare": {"classes": names}}
        return steps | {**summed.steps_of(terms), "evaluate": {}}
    samples = Field("the number of its training images")
    steps["prepare"] = {"classes": names, "samples": samples}
    if terms.secure:
        scores = tallies.FIELDS | _answer_counts.FIELDS
        return steps | {**summed.steps_of(terms), "evaluate": scores}
    update = Field("each round's number, model update, loss and number of samples")
    steps["train"] = dict.fromkeys(
        ("round", "params", "change", "buffers", "loss", "seen", "resend"), update
    ) | {
        "samples": samples,
        "error": Field("the kind of an error, without its text", words),
        "layout": Field("the names and shapes of its model's tensors, if they differ", words),
    }
    counts = Field(tallies.FIELDS["counts"].text)
    detections = Field("with boxes or findings, each answer's class, confidence and outcome")
    scores = dict.fromkeys(("header", "counts"), counts) | {"detections": detections}
    scores |= {name: Field(field.text) for name, field in _answer_counts.FIELDS.items()}
    return steps | {"evaluate": scores}


def _name_of(job: Message) -> str:
    return name_of_average(job.info["round"], job.info.get("averages", 1))


class Site:
    """A site's side.

    Args:
        images: all that it has; it divides them into a training and a test set.
        folder: keeps what `State` holds over a restart, and gets the final models.
        device: where it computes.
        model: its own name for the server's model, such as a local folder.
        say: prints a line.
        gate: all replies pass it.
        as_before: reads the images again with `legacy`, for a run whose plan stores no rules.
        read_by: reads them again by other `RULES`, for a run whose plan stores those.
    """

    def __init__(
        self,
        images: ImageSet,
        folder: Path,
        device: str,
        model: str | None,
        say: Say,
        gate: Gate | None = None,
        as_before: Callable[[], ImageSet] | None = None,
        read_by: Callable[[int], ImageSet] | None = None,
    ):
        self._images, self._folder, self._device = images, folder, device
        self._model, self._say, self._gate = model, say, gate or Gate("site", say=say)
        self._as_before = as_before or (lambda: replace(images, rules=1))
        self._read_by = read_by or (lambda rules: replace(images, rules=rules))
        self._store = Store(folder / "checkpoints" / "site", {})
        self._classes = {task: list(images.classes_of(task)) for task in images.tasks}
        self._list = ImageList(images, self._gate, say)
        self._prepared: tuple[dict[str, Any], Terms] | None = None
        self._words = {kind.value for kind in Kind}

    def declare(self, terms: Terms) -> Steps:
        """All that this site sends."""
        classes = dict.fromkeys(name for own in self._classes.values() for name in own)
        return declared(terms, classes, self._words)

    def answer(self, request: dict[str, Any]) -> Any:
        """The reply to a request of `Coordinator`."""
        # Since 0.5.0, a run lists its images with the labels and patients that its rules gave them.
        rules = request.get("plan", {}).get("rules")
        if rules in range(self._images.rules) and Rules(rules).stored_by_skin_and_ledgers:
            self._list = ImageList(self._read_by(rules), self._gate, self._say)
        if self._list.select(request):
            self._images, self._prepared = self._list.images, None
        reply = self._gate.answer(request, self.declare, self._compute)
        if request["step"] != "train":
            return reply
        tensors = {name: reply.pop(name) for name in ("params",) if name in reply}
        for name in ("change", "buffers"):
            tensors |= numbered(name, reply.pop(name))
        return Message(tensors, reply).to_bytes()

    def _compute(self, request: Mapping[str, Any]) -> Mapping[str, Any]:
        step, terms = request["step"], Terms.of(request)
        if step == "labels":
            return self._labels(terms)
        if step in ("update", "sum"):
            self._list.check()
        # Every request has the plan, so a site that was restarted can answer at once.
        # The number of averages is chosen once the sites are prepared, and each job names it.
        plan = request["plan"] | {"settings": request["plan"]["settings"] | {"averages": 1}}
        num_pooled = plan.pop("images", 0)  # also known only once the sites are prepared
        check_shapes({"images": num_pooled}, {"images": int})
        if (wanted := (plan, terms)) != self._prepared:
            self._prepared = None
            self._prepare(*wanted)
            self._prepared = wanted
        self._workload.num_pooled = num_pooled
        self._workload.balance_as_in(plan.get("rules", 1))
        if step == "prepare":
            own = self._classes_of(self._task.settings.task, terms)
            return {"classes": own, "samples": len(self._records)}
        if step == "train":
            return self._train(Message.from_bytes(request["job"]))
        if step == "update":
            return self._update(request)
        if request["model"] != self._client.weights.digest:
            raise RefusalError(Kind.MODEL)
        if step == "sum":
            return {"sum": self._examples.answer(**request["arguments"])}
        return self._evaluate(request, terms)

    def _labels(self, terms: Terms) -> dict[str, Any]:
        classes = {task: self._classes_of(task, terms) for task in self._images.tasks}
        named = {name for own in classes.values() for name in own}
        ids = {name: i for name, i in self._images.category_ids.items() if name in named}
        return {"classes": classes, "category_ids": ids}

    def _classes_of(self, task: str, terms: Terms) -> list[str]:
        if terms.budget and task != "classification":  # the names would leave for nothing
            return []
        hidden = rare_classes(self._images) if terms.budget else ()
        own = self._images.classes_of(task) if task in self._images.tasks else ()
        return [name for name in own if name not in hidden]

    def _prepare(self, plan: dict[str, Any], terms: Terms) -> None:
        private = bool(terms.budget)
        if terms.budget:
            self._claim_folder(terms.budget.run)
            if not terms.classes:
                refuse_rare_classes(self._images, plan["model"]["classes"])
        chosen, settings = ModelSettings(**plan["model"]), Settings(**plan["settings"])
        source, colon, _ = chosen.model.partition(":")
        if colon and source not in ("torchvision", "hf", "hf-hub") and not self._model:
            raise RefusalError(
                Kind.FUNCTION,
                f"the model {chosen.model} is a Python function. A site only runs it if its own "
                "command names it with --model",
            )
        legacy = "rules" not in plan and not private
        images = self._list.without_waiting(self._as_before()) if legacy else self._images
        try:
            if not legacy and (rules := plan.get("rules", 2)) != images.rules:
                images = self._list.without_waiting(self._read_by(rules))
            images, notes = with_given_classes(images, terms.classes)
            whole, images = images, images.for_task(chosen.task)
            if chosen.task == "segmentation":  # tools call it background, _background_ or void
                images = replace(images, mask_classes=(chosen.classes[0], *images.mask_classes[1:]))
            images = images.with_classes(chosen.task, chosen.classes)
        except InputError as error:
            raise RefusalError(Kind.CLASSES, str(error)) from None
        if why := usage.refusal(whole, chosen.task):
            raise RefusalError(Kind.UNREAD, why)
        if private:
            train, test = split_by_patient(images, settings.seed)
        elif legacy:
            train, test = train_test(images, seed=settings.seed, task=chosen.task)
        else:
            train, test = hold_out(images, task=chosen.task, seed=settings.seed)
        for line in (*notes, *train.notes[len(images.notes) :]):
            self._say(line)
        self._account = usage.account(whole, chosen.task, [*train, *test])
        self._say(f"Preparing {len(train):,} training and {len(test):,} test images")
        chosen = replace(chosen, model=self._model or chosen.model)
        try:
            self._task = task = VisionTask(chosen, settings.seed, self._device, legacy=legacy)
        except InputError as error:
            raise RefusalError(Kind.LOADING, str(error)) from None
        self._origin = short_hash([checksum(x) for x in task.network.state_dict().values()])
        self._records, self._test = task.prepare(train), task.prepare(test)
        for path, why in task.skipped.items():
            self._say(f"{path}: {why}; skipped")
        self._workload = workload = ImageWorkload(task, self._records)
        self._settings = settings
        self._client = Client(workload, build_model(workload, settings), settings)
        self._words |= {text for pair in self._client.weights.layout.items() for text in pair}
        if private:
            if not self._records:
                raise RefusalError(Kind.EMPTY)
            examples = workload.examples(torch.arange(len(self._records)))
            self._examples, task.levels = Examples(*examples, len(chosen.classes)), OWN_EXTREMES
            self._say(whom_the_budget_protects(self._records))
        elif chosen.task == "classification":
            for line in small_classes(self._records, FEW):
                self._say(line)
        kept = self._store.load()
        fresh = {"run": plan["run"], "round": 0, "before": {}, "after": {}}
        self._kept = kept if kept and kept["run"] == plan["run"] else fresh

    def _claim_folder(self, run: str) -> None:
        """Another run's weights would be replaced, or would stay beside this run's."""
        outputs = self._outputs(run, resumed=self._gate.ledger.has_spent_on(run))
        if weights := weights_in(self._folder, outputs.own("model")):
            raise RefusalError(
                Kind.FOLDER,
                f"--out {self._folder} holds weights of another run, such as {weights[0]}, which "
                "the budget would not cover. Give another --out; nothing was deleted",
            )
        outputs.claim("model")

    def _outputs(self, run: str, *, resumed: bool = False) -> Outputs:
        return Outputs("--out", self._folder, ["fed client", run], resumed=resumed)

    def _make_room(self, plan: Mapping[str, Any]) -> None:
        """A site learns of a run only once it takes part. If it refused then, the run would go on
        without its images, so it keeps an earlier run's models under another name."""
        outputs = self._outputs(plan["run"])
        names = list(MODELS) if any(outputs.foreign(*MODELS)) else []
        if not (names or plan.get("personalize")):
            names = [client_models.FOLDER]
        if earlier := outputs.set_aside(*names):
            self._say(f"The earlier models of this folder are now in {earlier}")
        client_models.remove_earlier(self._folder, outputs)

    def _save(self, folder: Path, shifts: Shifts) -> None:
        self._task.overfavours_rare = self._workload.overfavours_rare(self._settings)
        self._task.held_back = self._workload.held_back(self._settings)
        with self._outputs(self._kept["run"]).writing(folder.name):
            self._task.save(folder, self._images.category_ids, shifts)

    def _check_job(self, job: Message) -> None:
        """A job for another model is answered with this one's layout."""
        info = {key: job.info.get(key) for key in ("round", "seed")}
        info["averages"] = job.info.get("averages", 1)
        check_shapes(info, dict.fromkeys(info, int))
        if job.info.get("model") == self._client.weights.digest:
            self._check_weights(job.tensors.get("params"), group("buffers", job.tensors))

    def _check_weights(self, params_P: Any, buffers: Any) -> None:
        own_P, own_buffers = self._client.weights.read()
        check_shapes(
            {"params": own_P if params_P is None else params_P, "buffers": buffers},
            {"params": own_P.shape, "buffers": [x.shape for x in own_buffers]},
        )

    def _subjects(self, job: Message) -> list[str]:
        """Runs from one start stay close to each other, although rounding changes their weights."""
        return [summed.subject_of(job), f"round {job.info['round']} from {self._origin}"]

    def _state_before(self, number: int) -> State:
        # A round that is repeated must start from the same state.
        return self._kept["after" if number > self._kept["round"] else "before"]

    def _keep(self, number: int, after: State) -> None:
        self._kept |= {"round": number, "before": self._state_before(number), "after": after}
        if after:
            self._store.save(self._kept)

    def _forget_optimizer(self) -> None:
        self._kept |= {key: without_optimizer(self._kept[key]) for key in ("before", "after")}
        if self._store.load():
            self._store.save(self._kept)

    def _train(self, job: Message) -> dict[str, Any]:
        self._check_job(job)
        number = job.info["round"]
        reply, after = self._client.train(
            job, range(len(self._records)), self._state_before(number)
        )
        self._keep(number, after)
        info = dict(reply.info)
        outcome = info.get("traceback") or info.get("error", "its model differs from the server's")
        if "loss" in info:
            outcome = f"loss {info['loss']:.4f}, sending {format_size(reply.nbytes)}"
        self._say(f"{_name_of(job)}: {outcome}")
        if "traceback" in info:
            self._gate.record("train", {}, not_sent=info["traceback"])
            info["error"] = Kind.TRAINING.value
        lists = {name: group(name, reply.tensors) for name in ("change", "buffers")}
        subject = self._subjects(job) if "loss" in info else None
        return {**reply.tensors, **info, **lists, "subject": subject}

    def _update(self, request: Mapping[str, Any]) -> dict[str, Any]:
        self._check_job(job := Message(request["tensors"], request["info"]))
        sizes = {key: request.get(key) for key in ("samples", "own_samples")}
        check_shapes(sizes, dict.fromkeys(sizes, int))
        number, index = job.info["round"], range(len(self._records))
        before = self._state_before(number)
        values, after = summed.weighted_update(self._client, request, index, before)
        self._keep(number, after)
        self._say(f"{_name_of(job)}: loss {values['loss']:.4f}")
        return values | {"subject": self._subjects(job)}

    def _evaluate(self, request: Mapping[str, Any], terms: Terms) -> Mapping[str, Any]:
        self._check_weights(*request["weights"])
        shifts = self._shifts(request, terms)
        self._client.weights.write(*request["weights"])
        self._client.personalize(self._kept["after"])
        self._forget_optimizer()
        self._make_room(request["plan"])
        if self._list.is_incomplete():
            self._save(self._folder / "model", shifts)
            self._say(f"Model: {self._folder / 'model'}. It is not scored, as the images changed")
            if terms.budget:
                return {}
            raise RefusalError(Kind.UNSCORED)
        tally, counts = self._save_and_score("Model", self._folder / "model", shifts)
        self._personalize(request["plan"])
        values = tallies.summable(tally) if terms.secure else tally.arrays()
        return {**values, **counts, "subject": TEST_COUNTS}

    def _shifts(self, request: Mapping[str, Any], terms: Terms) -> Shifts:
        """By this site's class shares. A model within a budget gets the server's noised ones."""
        if not terms.budget:
            return self._workload.answer_shifts(self._settings)
        shape = (len(self._task.settings.classes),)
        check_shapes({"divisors": request.get("divisors")}, {"divisors": shape})
        divisors = request["divisors"].nan_to_num(1).clamp(min=1)
        return shifts_for(divisors.tolist(), balanced=self._settings.balance)

    def _count_answers(self, shifts: Shifts) -> _answer_counts.Counts:
        classes = self._task.settings.classes
        probabilities = np.zeros((0, len(classes)))
        if self._test:
            probabilities = self._task.probabilities(self._test).numpy()
        truth = np.array([classes.index(record.label) for record in self._test], int)
        trained = self._workload.class_counts()
        return _answer_counts.count_answers(probabilities, truth, shifts, trained)

    def _save_and_score(
        self, title: str, folder: Path, shifts: Shifts
    ) -> tuple[Tally, _answer_counts.Counts]:
        self._save(folder, shifts)
        tally = self._task.evaluate(self._test)
        scores = tally.scores(self._task.settings.classes).overall
        listed = (
            ", ".join(f"{name} {100 * value:.1f} %" for name, value in scores.items()) or "no score"
        )
        self._say(f"On this site's {tally.images:,} test images: {listed}")
        counts = _answer_counts.NO_COUNTS
        if shifts:
            counts = self._count_answers(shifts)
            for line in answers_lines(_answer_counts.figures_of_counts(counts)):
                self._say(line)
            classes = self._task.settings.classes
            assessed = assess(tally, classes)
            aucs = _answer_counts.class_aucs(counts, classes)
            for line in overlooked(assessed.by_class, aucs, assessed.class_counts):
                self._say(line)
        if not self._account.startswith(usage.ALL_USED):
            self._say(self._account)
        self._say(f"{title}: {folder}")
        return tally, counts

    def _personalize(self, plan: Mapping[str, Any]) -> None:
        """Neither the model, nor its scores, nor a failure of it change what the site replies."""
        if not plan.get("personalize"):
            return
        how, settings = Personalization(**plan["personalize"]), Settings(**plan["settings"])
        self._say("Fine-tuning a personalized model. It stays here, and so do its scores")
        workload = self._workload.for_one_client()
        shifts = workload.answer_shifts(settings)
        tuner = FineTuner(workload, self._task.model, settings, how)
        if problem := tuner.tune(self._gate.name, range(len(self._records))):
            self._say(f"There is no personalized model: this site {problem}")
            return
        try:
            self._save_and_score("Personalized model", self._folder / client_models.FOLDER, shifts)
        except InputError as error:
            self._say(f"There is no personalized model: {error}")
