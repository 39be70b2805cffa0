"""A simulated federation on images, beside central training and each client alone."""

from __future__ import annotations

import contextlib
import copy
import itertools
import math
import os
import tempfile
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, TypeAlias

import msgspec
import numpy as np
import torch
from PIL import Image

from thinwire._base.outputs import Outputs, refuse_existing
from thinwire.cluster import Cluster, cluster_to_toml
from thinwire.errors import InputError, ThinwireError
from thinwire.federated import attendance, client_models, summed
from thinwire.federated.fixed_images import Data, FixedImages
from thinwire.federated.images import ImageWorkload, averages_for, settings_of_run
from thinwire.federated.machines import SITES
from thinwire.federated.personal import Personalization, personalization_of, personalized
from thinwire.federated.privacy import sharing
from thinwire.federated.privacy.classes import (
    checked_classes,
    refuse_rare_classes,
    with_given_classes,
)
from thinwire.federated.privacy.image_list import sentence_on_waiting, sentence_on_withdrawn
from thinwire.federated.privacy.names import Names, all_names
from thinwire.federated.privacy.patients import (
    on_own_scales,
    split_by_patient,
    whom_the_budget_protects,
)
from thinwire.federated.server import Round
from thinwire.federated.settings import Settings
from thinwire.federated.simulation import Result, alone, central, simulate
from thinwire.federated.store import Store
from thinwire.report import private_page
from thinwire.report.heading import header
from thinwire.report.record import Clients, Header, Run, Scores
from thinwire.report.recorder import Recorder
from thinwire.report.scores import uneven
from thinwire.report.writer import RunWriter, Totals
from thinwire.tasks.digits import load_digits
from thinwire.vision import ImageSet, read_images, usage
from thinwire.vision._answers import Shifts, shifted, shifts_for, unevenness
from thinwire.vision._rules import Rules
from thinwire.vision.assessment import (
    assess,
    assess_classifier,
    leading_metric,
    parts_of,
    with_constant_from,
)
from thinwire.vision.examples import draw_examples
from thinwire.vision.holdout import SCORES_TOO_HIGH, compare_classes, compare_copies, hold_out
from thinwire.vision.images import OWN_EXTREMES, RULES
from thinwire.vision.readers.account import SPLIT_NOT_READ
from thinwire.vision.splits import (
    LIKE_IID,
    class_counts,
    column_of,
    skew_note,
    skews,
    split_clients,
    train_test,
)
from thinwire.vision.task import ModelSettings, VisionTask

__all__ = ["Study", "train_images"]

MAX_ALONE = 10
"""Clients that are also trained alone."""

_RULES = "rules of reading"
"""Stored with a run, so that it resumes on the same images when these rules change again."""

_CHECKSUM = "data checksum"

_STRENGTH = "strength of balancing"
"""Stored with a run whose nearly even classes are balanced only in part."""

_BALANCED = (
    "The model is trained to answer as if all classes were equally common, and so are its "
    "probabilities. A class of very few images is favoured less. --no-balance keeps the classes' "
    "own shares."
)

_DIGITS_MODEL = {"model": "small", "size": 8}

_COVERED = ("model", "checkpoints/federated")
"""The weights in a run's folder that its budget covers."""

Progress: TypeAlias = Callable[[str, int, int, str], None]
"""Takes a stage's name, how much of it is done, its total, and a remark."""


@dataclass(frozen=True, kw_only=True)
class Study:
    """What `train_images` found. `task` holds the federated model.

    `parts` and `tests` are the positions of each client's training and test images.
    `personalized` has the scores of the personalized models, each on its client's test images.
    """

    task: VisionTask
    settings: Settings
    federated: Result
    central: Result | None
    alone: dict[str, Result]
    parts: dict[str, np.ndarray] = field(default_factory=dict)
    tests: dict[str, np.ndarray] = field(default_factory=dict)
    personalized: Scores | None = None


def train_images(
    data: str | Path | ImageSet | tuple[ImageSet, ImageSet] | None = None,
    *,
    columns: Mapping[str, Any] | None = None,
    task: str | None = None,
    model: Mapping[str, Any] | None = None,
    split: str = "auto",
    clients: int | None = None,
    baselines: Collection[str] = ("central", "alone"),
    cluster: Cluster | None = None,
    device: str | torch.device = "cpu",
    out: str | Path | None = None,
    eval_every: int | None = None,
    personalize: int = 0,
    personal_lr: float | None = None,
    classes: Sequence[str] = (),
    progress: Progress = lambda *_: None,
    warn: Callable[[str], None] = lambda _: None,
    **rounds: Any,
) -> Study:
    """`thinwire fed train`, without its printing.

    Args:
        data: images, or training and test images; by default the digits that ship with thinwire.
        columns: arguments of `read_images`, such as label, image, group and accept_loss.
        task: by default the first that the images have labels for.
        model: fields of `ModelSettings`.
        split: a rule of `split_clients`.
        clients: how many to draw.
        baselines: "central", "alone", both or none.
        cluster: see `simulate`.
        device: where all clients compute.
        out: the folder for record, model and checkpoints; a run that is there is resumed.
            Test images and the notes that name files go to `OUT-private.html` beside it.
        eval_every: rounds between evaluations; by default there are ten.
        personalize: epochs for which each client then fine-tunes the global model; see
            `Personalization`. The models are saved in the folder `personalized` of `out`.
        personal_lr: their learning rate.
        classes: with epsilon, the model's classes. Images of other classes are left out.
        progress: see `Progress`.
        warn: takes flaws of the data, and clients as they are first left out.
        **rounds: fields of `Settings`; the defaults depend on the model.
    """
    if unknown := sorted(set(baselines) - {"central", "alone"}):
        raise InputError(f"baselines = {unknown[0]!r}; valid: central, alone, none")
    # Checks the settings before any image is read.
    given = Settings(**{key: value for key, value in rounds.items() if value is not None})
    personalization = personalization_of(personalize, personal_lr, given)
    private = given.epsilon is not None
    classes = checked_classes(classes, given.epsilon)
    folder = None if out is None else Path(out)
    stored = _stored_run(folder)
    if private and folder:  # 0.4.0 has kept its baselines in `checkpoints`
        sharing.refuse_other_weights(folder, ["model", "checkpoints"] * (stored is not None))
    outputs = _checked_outputs(folder) if folder else None
    if data is None and columns:
        option = next(iter(columns)).replace("_", "-")
        raise InputError(f"--{option} has no effect on the digits: give PATH")

    with contextlib.ExitStack() as stack:
        if shipped := data is None:
            data = _write_digits(Path(stack.enter_context(tempfile.TemporaryDirectory())))
            model = model if "model" in (model or {}) else {**_DIGITS_MODEL, **(model or {})}
            split = "dirichlet:0.5" if split == "auto" else split
        assert data is not None
        rules = Rules(_stored_rules(folder) or RULES)
        job = _Job(given, split, shipped, folder, stored, rules, progress, warn)
        images = _divide(job, _read(job, data, columns), task, classes, clients)
        if images.num_gone:
            baselines, personalization = (), None
        rounds["balance"], strength = _balancing(job, images, rounds.get("balance"))
        notes, warnings = _notes(job, images, balanced=bool(rounds["balance"]))
        for line in notes:
            warn(line)

        chosen = ModelSettings(task=images.task, classes=images.classes, **model or {})
        vision = VisionTask(chosen, given.seed, device, legacy=not rules.stored_by_fed)
        settings = _settings(job, images, vision, rounds)
        about = _identity(job, images, vision, strength)
        log = _Log(vision, settings, images.metric, (images.train, images.test), progress, warn)
        if folder:
            log.recorder = stack.enter_context(_open_record(folder))
            log.names = all_names(images.found)
            shown = about | asdict(settings)
            if personalization:
                shown["personalize"] = asdict(personalization)
                client_models.check_room(folder, vision, len(images.parts))
            log.header = header(shown, cluster_to_toml(cluster or SITES))
            if job.is_protected and not stored:
                fixed = FixedImages.of(images.listed, images.train, images.test, images.parts)
                fixed.save(folder, about[_CHECKSUM])
        workload = _workload(job, images, vision, settings, strength)
        log.shifts = workload.answer_shifts(settings)

        tests = _test_parts(images.test, images.task, split, images.counts, given.seed)
        if eval_every is None:
            eval_every = math.ceil(settings.rounds / 10)
        options = {"cluster": cluster, "eval_every": eval_every, "about": about}
        runs = _Runs(job, images, tests, workload, settings, log, options)
        federated = runs.federate(notes, warnings)
        if folder and outputs:
            with outputs.writing("model"):
                _export(vision, federated, images.test, folder, log.shifts_of(federated))
            shown = {} if private else draw_examples(vision, images.test)
            _write_private_page(folder, log.private_notes, shown, warn)
            if personalization:
                client_models.remove_earlier(folder, outputs)
            elif earlier := outputs.set_aside(client_models.FOLDER):
                warn(f"The earlier personalized models are now in {earlier}.")
        personal = None
        if personalization:
            with outputs.writing(client_models.FOLDER) if outputs else contextlib.nullcontext():
                personal = runs.personalize(federated, personalization)
        pooled = runs.train_centrally() if "central" in baselines else None
        singles = runs.train_each_alone() if "alone" in baselines else {}
        if personal:
            runs.compare(personal, federated, singles.values())
        for line in _warnings_on_folder(folder, images.found, private=private) if folder else ():
            warn(line)
            log.writer_of(settings.name).note(federated.time, log.names.cut(line))
    vision.model.load_state_dict(federated.model.state_dict())
    return Study(
        task=vision,
        settings=settings,
        federated=federated,
        central=pooled,
        alone=singles,
        parts=images.parts,
        tests=tests,
        personalized=personal,
    )


@dataclass(frozen=True)
class _Job:
    """What is known before any image is read.

    Attributes:
        given: The user's settings, without the model's defaults.
        shipped: Whether the images are thinwire's digits.
        stored: The settings of the run that is resumed.
    """

    given: Settings
    split: str
    shipped: bool
    folder: Path | None
    stored: dict[str, Any] | None
    rules: Rules
    progress: Progress
    warn: Callable[[str], None]

    @property
    def is_private(self) -> bool:
        return self.given.epsilon is not None

    @property
    def is_protected(self) -> bool:
        return self.is_private or self.given.secure

    def counter(self, stage: str) -> Callable[[int, int], None]:
        return lambda done, total: self.progress(stage, done, total, "")


@dataclass(frozen=True)
class _Division:
    """A run's images, divided into the test set and the clients' parts of the training set.

    Attributes:
        found: All images that were read.
        listed: The same without the new images, which wait if the run `is_fixed` to a list.
        num_gone: The images of that list that have been withdrawn.
    """

    task: str
    train: ImageSet
    test: ImageSet
    parts: dict[str, np.ndarray]
    found: ImageSet
    listed: Data
    is_fixed: bool
    num_waiting: int
    num_gone: int

    @property
    def classes(self) -> tuple[str, ...]:
        return self.train.classes_of(self.task)

    @cached_property
    def counts(self) -> dict[str, np.ndarray]:
        """Each client's class counts."""
        return {
            name: class_counts(self.train.subset(part), self.task).sum(0)
            for name, part in self.parts.items()
        }

    @cached_property
    def metric(self) -> str:
        return leading_metric(self.task, class_counts(self.test, self.task).sum(0))

    @cached_property
    def skews(self) -> tuple[float, float]:
        """The skew of this split, and that of a random one."""
        return skews(self.train, self.task, self.parts.values())


def _read(job: _Job, data: str | Path | Data, columns: Mapping[str, Any] | None) -> Data:
    if isinstance(data, str | Path):
        reading = {"client": column_of(job.split), "rules": job.rules.number, **(columns or {})}
        data = read_images(data, progress=job.counter("read"), **reading)
    elif columns:
        raise InputError(f"{', '.join(columns)}: columns can be chosen only for a path")
    if isinstance(data, ImageSet):
        return replace(data, rules=min(data.rules, job.rules.number))
    return data


def _divide(
    job: _Job, data: Data, task: str | None, classes: Sequence[str], clients: int | None
) -> _Division:
    stored, seed = job.stored, job.given.seed
    legacy = not job.rules.stored_by_fed
    found = _joined(data)
    fixed = None
    if job.folder and stored and job.is_protected:
        fixed = FixedImages.load(job.folder, stored.get(_CHECKSUM, 0))
    listed, num_waiting = fixed.narrow(data) if fixed else (data, 0)
    if isinstance(listed, ImageSet) and not stored:
        usage.check_loss(listed, task or next(iter(listed.tasks), "classification"))
    usable = listed
    if job.is_private:
        task = task or next(iter(found.tasks), "classification")
        summed.check_typed(task, {}, {})  # the images may have chosen the task
        usable = _within_budget(listed, task, classes, seed, resumed=stored is not None)
    task, train, test = _train_and_test(
        usable, task, seed, job.counter("compare"), as_before=legacy, shipped=job.shipped
    )
    num_gone = 0
    if fixed:
        train, test, num_gone = fixed.divide(train, test)
    if fixed and stored and num_gone:
        train, test = (side.with_classes(task, stored["classes"]) for side in (train, test))
        parts = fixed.remaining_parts(train)
    else:
        parts = split_clients(train, job.split, clients, seed=seed, task=task, legacy=legacy)
    return _Division(task, train, test, parts, found, listed, bool(fixed), num_waiting, num_gone)


def _balancing(job: _Job, images: _Division, balance: bool | None) -> tuple[bool | None, float]:
    """Whether the run balances its classes, and how strongly. `balance` is the user's choice."""
    if balance is None and job.stored and images.num_gone:
        balance = job.stored["balance"]
    strength = 1.0
    if balance is None and job.rules.balances_by_default and images.task == "classification":
        if not job.is_private:
            strength = _default_strength(images.train, images.parts, job.split, job.rules)
        balance = strength > 0
    return balance, job.stored.get(_STRENGTH, 1.0) if job.stored else strength


def _notes(job: _Job, images: _Division, *, balanced: bool) -> tuple[list[str], list[str]]:
    """All notes on the images, and those of them that belong beside the score."""
    train, task = images.train, images.task
    notes = [*train.notes, skew_note(job.split, *images.skews), *usage.causes(train, task)]
    if balanced and unevenness(class_counts(train, task).sum(0)):
        notes.append(_BALANCED)
    unused = []
    if isinstance(images.listed, ImageSet):
        account = usage.account(images.listed, task, [*train, *images.test])
        if not account.startswith(usage.ALL_USED):
            unused.append(account)
    if images.num_waiting:
        unused.append(sentence_on_waiting(images.num_waiting))
    if images.num_gone:
        unused.append(f"Some {sentence_on_withdrawn(images.num_gone)} and repeat the command.")
    notes = [*train.warnings(notes=notes), *unused]
    return notes, [
        note
        for note in notes
        if SCORES_TOO_HIGH in note or LIKE_IID in note or note in (*unused, SPLIT_NOT_READ)
    ]


def _settings(
    job: _Job, images: _Division, vision: VisionTask, rounds: Mapping[str, Any]
) -> Settings:
    settings = settings_of_run(vision, rounds, job.stored)
    sizes = [len(part) for part in images.parts.values()]
    if not job.stored:
        settings = replace(settings, averages=averages_for(vision, rounds, settings, lambda: sizes))
    settings.check_clients(len(sizes))
    return settings


def _identity(job: _Job, images: _Division, vision: VisionTask, strength: float) -> dict[str, Any]:
    """What a run stores beside its settings, and must find unchanged when it resumes."""
    about = asdict(vision.settings) | {"split": job.split}
    if job.stored and images.is_fixed:
        # A list knows its images by their contents, so their files may have new names.
        about[_CHECKSUM] = job.stored[_CHECKSUM]
    else:
        about[_CHECKSUM] = _checksum(images.task, images.train, images.test)
    if job.rules.stored_by_fed:
        about[_RULES] = job.rules.number
    if 0 < strength < 1:
        about[_STRENGTH] = strength
    return about


def _workload(
    job: _Job, images: _Division, vision: VisionTask, settings: Settings, strength: float
) -> ImageWorkload:
    """Prepares `vision` for these images, which computes a frozen backbone's features."""
    _prepare(vision, images.train, images.test, job.progress)
    if job.is_private:  # as deep images are scaled, whether or not there are any
        vision.levels = OWN_EXTREMES
    workload = ImageWorkload(vision, images.train, images.test)
    workload.num_pooled = len(images.train) if job.rules.limits_balancing else 0
    workload.balance_as_in(job.rules.number)
    workload.max_strength = strength if settings.balance else 1.0
    vision.held_back = workload.held_back(settings)
    vision.overfavours_rare = workload.overfavours_rare(settings)
    return workload


@dataclass(frozen=True)
class _Runs:
    """The trainings of a study. They share one model, and write to the log one after the other."""

    job: _Job
    images: _Division
    tests: dict[str, np.ndarray]
    workload: ImageWorkload
    settings: Settings
    log: _Log
    options: dict[str, Any]

    def _options_of(self, kind: str) -> dict[str, Any]:
        is_kept = kind == "federated" or not self.job.is_private  # baselines have no noise
        folder = self.job.folder / "checkpoints" / kind if self.job.folder and is_kept else None
        return self.options | {"tests": self.tests, "folder": folder, "on_round": self.log}

    def federate(self, notes: list[str], warnings: list[str]) -> Result:
        images, log = self.images, self.log
        table = Clients(
            run=self.settings.name,
            metric=images.metric,
            classes=list(images.classes),
            sizes={name: len(part) for name, part in images.parts.items()},
            counts=[row.tolist() for row in images.counts.values()],
            data="digits" if self.job.shipped else images.train.root.name,
            notes=notes,
            warnings=warnings,
            skews={"split": images.skews[0], "iid": images.skews[1]},
        )
        log.begin("federated", self.settings.name, list(images.parts), log.without_names(table))
        options = self._options_of("federated")
        options["ended"] = images.num_gone > 0
        result = simulate(self.workload, images.parts, self.settings, trace=True, **options)
        held = {
            name: [images.classes[i] for i in np.flatnonzero(counts).tolist()]
            for name, counts in images.counts.items()
        }
        result.notes.extend(attendance.warnings(attendance.attendance(result.rounds, held)))
        if self.job.is_private:
            result.notes.append(whom_the_budget_protects(images.train))
        result = log.end(result)
        if not any(closed.clients for closed in result.rounds):
            raise ThinwireError("\n".join(["no client delivered an update.", *result.notes]))
        return result

    def personalize(self, federated: Result, how: Personalization) -> Scores:
        single = self.workload.for_one_client()
        models = personalized(single, self.images.parts, self.settings, federated, how)
        shifts = {
            name: single.answer_shifts(self.settings, single.class_counts(part))
            for name, part in self.images.parts.items()
        }
        return self.log.personalize(models, shifts, self.tests, self.job.folder)

    def train_centrally(self) -> Result:
        self.log.begin("central", "central", ["central"])
        options = self._options_of("central")
        return self.log.end(central(self.workload, self.images.parts, self.settings, **options))

    def train_each_alone(self) -> dict[str, Result]:
        parts = self.images.parts
        options = self._options_of("alone") | {"eval_every": 0}
        runs = alone(self.workload.for_one_client(), parts, self.settings, **options)
        results = {}
        for name in itertools.islice((name for name in parts if len(parts[name])), MAX_ALONE):
            self.log.begin("alone", f"{name} alone", [name])
            results[name] = self.log.end(next(runs)[1])
        return results

    def compare(self, personal: Scores, federated: Result, singles: Iterable[Result]) -> None:
        """Note how the personalized models score beside the others."""
        images = self.images
        others = {
            "the global model": _by_client([federated], images.metric),
            "the client alone": _by_client(singles, images.metric),
        }
        if images.task == "classification":
            others["always answering its commonest class"] = client_models.commonest_class_scores(
                images.test, self.tests, images.counts, images.metric
            )
        comparison = client_models.comparison(personal, others)
        self.log.writer_of(personal.run).note(federated.time, comparison)


def _joined(data: ImageSet | tuple[ImageSet, ImageSet]) -> ImageSet:
    if isinstance(data, ImageSet):
        return data
    return replace(data[0], records=(*data[0], *data[1]), flaws=(*data[0].flaws, *data[1].flaws))


def _within_budget(
    data: ImageSet | tuple[ImageSet, ImageSet],
    task: str,
    classes: Sequence[str],
    seed: int,
    *,
    resumed: bool,
) -> tuple[ImageSet, ImageSet]:
    """Training and test images, such that no patient changes the classes or another's images."""
    if not (classes or resumed):
        refuse_rare_classes(_joined(data).for_task(task))

    def chosen(images: ImageSet) -> ImageSet:
        images, notes = with_given_classes(images, classes)
        return on_own_scales(replace(images, notes=(*images.notes, *notes)).for_task(task))

    if isinstance(data, tuple):
        return chosen(data[0]), chosen(data[1])
    return split_by_patient(chosen(data), seed)


def _warnings_on_folder(folder: Path, images: ImageSet, *, private: bool) -> list[str]:
    """What keeps the written folder from being safe to share."""
    warnings = sharing.warnings_on_names(folder, images)
    if private and (weights := sharing.weights_in(folder, _COVERED)):
        warnings.append(
            f"Warning: the budget doesn't cover {weights[0]}, which was trained without noise. "
            "Leave out 'checkpoints' if you share the folder."
        )
    return warnings


def _write_digits(folder: Path) -> Path:
    for i, (row, label) in enumerate(zip(*load_digits(), strict=True)):
        (folder / str(label)).mkdir(exist_ok=True)
        pixels = (row.reshape(8, 8) * 255 / 16).astype(np.uint8)
        Image.fromarray(pixels).save(folder / str(label) / f"{i}.png")
    return folder


def _stored_run(folder: Path | None) -> dict[str, Any] | None:
    """The settings of the run that the folder holds, if any."""
    return folder and Store(folder / "checkpoints" / "federated", {}).saved_identity()


def _stored_rules(folder: Path | None) -> int | None:
    """Its rules of reading. The first version stored none."""
    return stored.get(_RULES, 1) if (stored := _stored_run(folder)) else None


def _default_strength(
    train: ImageSet, parts: Mapping[str, np.ndarray], split: str, rules: Rules
) -> float:
    """How strongly a run balances, from 0 to 1, unless `Settings.balance` is given.

    A server can't see its sites' class counts and always balances, so a simulation of real sites
    does too. Clients that are drawn from even classes are left with the skew that they should show.
    """
    named = split == "folder" or column_of(split) or parts.keys() & {r.client for r in train}
    if named:
        return 1.0
    counts = class_counts(train, "classification").sum(0)
    return unevenness(counts) if rules.balances_by_degrees else float(uneven(counts))


def _train_and_test(
    data: ImageSet | tuple[ImageSet, ImageSet],
    task: str | None,
    seed: int,
    progress: Callable[[int, int], None],
    *,
    as_before: bool,
    shipped: bool,
) -> tuple[str, ImageSet, ImageSet]:
    """The task and both sets. The training set's notes say how they compare."""
    first = data[0] if isinstance(data, tuple) else data
    task = task or next(iter(first.tasks), "classification")
    if isinstance(data, tuple):
        train, test = (each.for_task(task) for each in data)
        test = test.with_classes(task, train.classes_of(task))
    elif as_before or shipped:
        train, test = train_test(data, seed=seed, task=task)
    else:
        train, test = hold_out(data, task=task, seed=seed, progress=progress)
    if not len(train) or not len(test):
        raise InputError(f"{first.root}: too few images for both a training and a test set")
    notes = compare_classes(train, test, task)
    if isinstance(data, tuple) or (as_before and not shipped):  # these sets are not ours to change
        notes += compare_copies(train, test, task, leave_out=False, progress=progress)[1]
    return task, replace(train, notes=(*train.notes, *notes)), test


def _checksum(task: str, *sets: ImageSet) -> int:
    """Of file names, sizes and labels; it stays the same when the folder is moved."""
    found = 0
    for r in itertools.chain(*sets):
        facts = os.path.basename(r.path), os.path.getsize(r.path), r.label, r.boxes
        facts += (r.findings, r.uncertain) if task == "findings" else ()
        found = zlib.crc32(ascii(facts).encode(), found)
    return found


def _checked_outputs(folder: Path) -> Outputs:
    """The checkpoint decides later whether a run in the folder is the same job."""
    resumed = (folder / "checkpoints" / "federated").is_dir()
    if not resumed:
        names = ["record.jsonl", "report.html", "model", client_models.FOLDER]
        refuse_existing("--out", folder, names)
    outputs = Outputs("--out", folder, "fed train", resumed=resumed)
    outputs.check("model", client_models.FOLDER)
    private_page.check_private_page(folder)
    return outputs


def _open_record(folder: Path) -> Recorder:
    recorder = Recorder(folder)
    (folder / "checkpoints" / "federated").mkdir(parents=True, exist_ok=True)
    return recorder


def _prepare(vision: VisionTask, train: ImageSet, test: ImageSet, progress: Progress) -> None:
    records, done = [*train, *test], 0

    def advance(count: int) -> None:
        nonlocal done
        done += count
        progress("features", done, len(records), "")

    vision.prepare(records, advance if vision.settings.frozen else None)
    for path, why in vision.skipped.items():
        raise InputError(f"{path}: {why}. Run again to have it skipped, or remove it")


def _test_parts(
    test: ImageSet, task: str, split: str, counts: Mapping[str, np.ndarray], seed: int
) -> dict[str, np.ndarray]:
    """Each client's own test images where the data say so; else some with its mix of classes."""
    kind = split.partition(":")[0]
    if kind in ("auto", "client", "column", "folder"):
        with contextlib.suppress(InputError):
            own = split_clients(test, "client" if kind == "auto" else split)
            if own.keys() & counts.keys():
                return {name: own[name] for name in counts if name in own}
    shares, rng = np.array(list(counts.values())) + 1e-9, np.random.default_rng(seed)
    rarest = ((class_counts(test, task) > 0) / shares.sum(0, dtype=np.float32)).argmax(1)
    shares /= shares.sum(0)
    owners = np.array([rng.choice(len(shares), p=shares[:, c]) for c in rarest])
    return {name: np.flatnonzero(owners == i) for i, name in enumerate(counts)}


def _export(
    vision: VisionTask, result: Result, test: ImageSet, folder: Path, shifts: Shifts
) -> None:
    vision.save(folder / "model", test.category_ids, shifts)
    if result.local:
        torch.save(result.local, folder / "model" / "local_layers.pt")


def _write_private_page(
    folder: Path, notes: Sequence[str], shown: Mapping[str, Any], say: Callable[[str], None]
) -> None:
    if moved := private_page.move_private_files(folder):
        say(moved)
    if notes or shown.get("examples"):
        page = private_page.federated_page(notes, {"examples": [], **shown})
        say(private_page.write_private_page(folder, page))


def _known(scores: Mapping[str, float | None]) -> dict[str, float]:
    return {key: value for key, value in scores.items() if value is not None}


def _by_client(results: Iterable[Result], metric: str) -> dict[str, float]:
    """The score on each client's test images, where they have one."""
    pairs = (pair for result in results for pair in result.by_client.items())
    return _known({name: scores["overall"].get(metric) for name, scores in pairs})


def _assessed(vision: VisionTask, test: ImageSet, run: str, shifts: Shifts) -> Scores:
    """The scores of the task's model as it is now, with their intervals."""
    task, classes = vision.settings.task, vision.settings.classes
    if task != "classification":
        parts = [vision.evaluate(part) for part in parts_of(test)]
        return assess(parts[0].merge(*parts[1:]), classes, run, test=test, parts=parts)
    by_rule = shifted(vision.probabilities(test).numpy(), shifts)
    return assess_classifier(test, by_rule, next(iter(shifts)), run)


class _Log:
    """Passes the rounds of one run after another to the record and to the user."""

    def __init__(
        self,
        task: VisionTask,
        settings: Settings,
        metric: str,
        sets: tuple[ImageSet, ImageSet],
        progress: Progress,
        warn: Callable[[str], None],
    ):
        self._metric, (self._train, self._test) = metric, sets
        self._task, self._settings, self._progress, self._warn = task, settings, progress, warn
        self.recorder: Recorder | None = None
        self.header: Header | None = None
        self.shifts: Shifts = {}
        self.names, self.private_notes = Names(()), list[str]()

    def shifts_of(self, result: Result) -> Shifts:
        """A model within a budget must not show the exact class counts."""
        if result.divisors:
            return shifts_for(result.divisors, balanced=self._settings.balance)
        return self.shifts

    def without_names(self, table: Clients) -> Clients:
        """The table for the record. Its notes are kept whole for the private page."""
        notes, warnings = (
            [cut for note in own if (cut := self.names.cut(note)) != "…"]
            for own in (table.notes, table.warnings)
        )
        self.private_notes = table.notes if notes != table.notes else []
        return msgspec.structs.replace(table, notes=notes, warnings=warnings)

    def writer_of(self, label: str) -> RunWriter:
        return RunWriter(label, *([self.recorder.write] if self.recorder else []))

    def _start(self, kind: str, label: str, clients: list[str]) -> Run:
        size = sum(p.numel() for p in self._task.model.parameters() if p.requires_grad)
        return Run(
            run=label,
            label=label,
            method=kind,
            seed=self._settings.seed,
            mode="virtual",
            settings={},
            nodes=clients,
            num_params=size,
        )

    def begin(self, kind: str, label: str, clients: list[str], *lines: Clients) -> None:
        self._writer = self.writer_of(label)
        self._seen, self._bytes, self._warned = 0, 0, set[tuple[str, str]]()
        self._first = [self._start(kind, label, clients), *lines]
        self._networked, self._alone = kind == "federated", kind == "alone"
        self._progress(label, 0, self._settings.rounds, "")

    def __call__(self, closed: Round) -> None:
        writer, number, time = self._writer, closed.number, closed.time
        # A resumed run replays its rounds; one that is refused never gets here.
        if self.recorder and self.header:
            os.truncate(self.recorder.path, 0)
            self.recorder.write(self.header)
            self.header = None
        while self._first:
            writer.write(self._first.pop(0))
        self._seen += closed.seen
        self._bytes += (closed.up + closed.down) * self._networked
        writer.step(number, time, closed.loss, sent=self._bytes)
        loss = "noised gradient" if math.isnan(closed.loss) else f"loss {closed.loss:.3g}"
        remark = loss if closed.clients else "no update"
        if closed.scores:
            score = closed.scores["overall"][self._metric]
            writer.evaluation(
                number, time, samples=self._seen, sent=self._bytes, accuracy=score, loss=math.nan
            )
            remark += f", {self._metric} {100 * score:.1f} %"
        for name, why in closed.left_out.items():
            if (name, why) not in self._warned:
                self._warned.add((name, why))
                self._warn(f"round {number}: {name} is left out: it {why}")
        self._progress(writer.run, number, self._settings.rounds, remark)

    def personalize(
        self,
        models: Iterable[tuple[str, Any, str]],
        shifts_by_client: Mapping[str, Shifts],
        tests: Mapping[str, np.ndarray],
        folder: Path | None,
    ) -> Scores:
        """Score and save the models of `personalized`, as one run. The task has the global one."""
        clients = list(shifts_by_client)
        label, task, test = "personalized", self._task, self._test
        writer, pooled = self.writer_of(label), client_models.PooledScores(task, test, self._metric)
        writer.write(self._start(label, label, clients))
        owned = {i for rows in tests.values() for i in rows.tolist()}
        pooled.add((i for i in range(len(test)) if i not in owned), shifts=self.shifts)
        folders = client_models.new_folders(folder, clients) if folder else {}
        self._progress(label, 0, len(clients), "")
        for done, (name, _, problem) in enumerate(models, start=1):
            if problem:
                self._warn(text := f"{name} keeps the global model: it {problem}")
                writer.note(0.0, self.names.cut(text))
            shifts = self.shifts if problem else shifts_by_client[name]
            pooled.add(tests.get(name, ()), name, shifts)
            if folders:
                task.save(folders[name], test.category_ids, shifts)
            self._progress(label, done, len(clients), "")
        writer.write(scores := pooled.scores(label))
        writer.end(0.0, [Totals()] * len(clients))
        return scores

    def _scores(self, result: Result) -> Scores:
        run, task = self._writer.run, self._task
        if self._alone:  # ten more passes over the test images aren't worth their intervals
            overall, by_class = (_known(result.scores[key]) for key in ("overall", "by_class"))
            return Scores(
                run=run,
                overall=overall,
                by_class=by_class,
                by_client={},
                tested={},
                metric=self._metric,
            )
        task.model.load_state_dict(result.model.state_dict())
        scores = _assessed(task, self._test, run, self.shifts_of(result))
        if self._networked:
            scores = with_constant_from(scores, self._train, self._test, task.settings.task)
        return scores

    def end(self, result: Result) -> Result:
        """Returns the result with a copy of the model, which the next run overwrites."""
        writer, by_client, networked = self._writer, result.by_client, self._networked
        for note in result.notes:
            writer.note(result.time, self.names.cut(note))
        if result.world.spans and not result.resumed:
            writer.timeline(result.world.spans, len(result.sent))
        if self.recorder:
            own = _by_client([result], self._metric)
            tested = {name: each["images"] for name, each in by_client.items()}
            scores = self._scores(result)
            writer.write(msgspec.structs.replace(scores, by_client=own, tested=tested))
        totals = [
            Totals(sent=result.sent[name] * networked, computed=busy, waited=result.time - busy)
            for name, busy in result.computed.items()
        ]
        used = Counter(name for each in result.rounds for name in each.clients)
        writer.end(
            result.time,
            totals,
            steps=len(result.rounds),
            samples=self._seen,
            server_sent=result.down * networked,
            commits=[used[name] for name in result.sent],
        )
        return replace(result, model=copy.deepcopy(result.model).cpu())
