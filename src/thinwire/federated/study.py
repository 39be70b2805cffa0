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
from pathlib import Path
from typing import Any, TypeAlias

import msgspec
import numpy as np
import torch
from PIL import Image

from thinwire.cluster import Cluster, cluster_to_toml
from thinwire.errors import InputError, ThinwireError
from thinwire.federated import attendance, client_models, summed
from thinwire.federated.fixed_images import FixedImages
from thinwire.federated.images import ImageWorkload, averages_for, settings_of_run
from thinwire.federated.machines import SITES
from thinwire.federated.personal import personalization_of, personalized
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
from thinwire.report.heading import header
from thinwire.report.private_notes import write_private_notes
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
from thinwire.vision.examples import write_examples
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
    seed, how = given.seed, personalization_of(personalize, personal_lr, given)
    private, classes = given.epsilon is not None, checked_classes(classes, given.epsilon)
    folder = None if out is None else Path(out)
    stored = _stored_run(folder)
    resumed, protected = stored is not None, private or given.secure
    if private and out is not None:  # 0.4.0 has kept its baselines in `checkpoints`
        sharing.refuse_other_weights(Path(out), ["model", "checkpoints"] * resumed)
    if data is None and columns:
        option = next(iter(columns)).replace("_", "-")
        raise InputError(f"--{option} has no effect on the digits: give PATH")

    def counter(stage: str) -> Callable[[int, int], None]:
        return lambda done, total: progress(stage, done, total, "")

    with contextlib.ExitStack() as stack:
        rules = _stored_rules(folder) or RULES
        legacy = not Rules(rules).stored_by_fed
        if shipped := data is None:
            data = _write_digits(Path(stack.enter_context(tempfile.TemporaryDirectory())))
            model = model if "model" in (model or {}) else {**_DIGITS_MODEL, **(model or {})}
            split = "dirichlet:0.5" if split == "auto" else split
        if isinstance(data, str | Path):
            reading = {"client": column_of(split), "rules": rules, **(columns or {})}
            data = read_images(data, progress=counter("read"), **reading)
        elif columns:
            raise InputError(f"{', '.join(columns)}: columns can be chosen only for a path")
        assert data is not None
        if isinstance(data, ImageSet) and rules < data.rules:
            data = replace(data, rules=rules)
        both, fixed, waiting, gone = _joined(data), None, 0, 0
        if folder and stored and protected:
            fixed = FixedImages.load(folder, stored.get(_CHECKSUM, 0))
            data, waiting = fixed.narrow(data) if fixed else (data, 0)
        read, whole = data, data if isinstance(data, ImageSet) else None
        if whole is not None and not stored:
            usage.check_loss(whole, task or next(iter(whole.tasks), "classification"))
        if private:
            task = task or next(iter(both.tasks), "classification")
            summed.check_typed(task, {}, {})  # the images may have chosen the task
            data = _within_budget(data, task, classes, seed, resumed=resumed)
        task, train, test = _train_and_test(
            data, task, seed, counter("compare"), as_before=legacy, shipped=shipped
        )
        if fixed:
            train, test, gone = fixed.divide(train, test)
        if fixed and stored and gone:
            train, test = (each.with_classes(task, stored["classes"]) for each in (train, test))
            parts, baselines, how = fixed.remaining_parts(train), (), None
            if rounds.get("balance") is None:
                rounds["balance"] = stored["balance"]
        else:
            parts = split_clients(train, split, clients, seed=seed, task=task, legacy=legacy)
        skew = skews(train, task, parts.values())
        strength = 1.0
        if (
            Rules(rules).balances_by_default
            and task == "classification"
            and rounds.get("balance") is None
        ):
            if given.epsilon is None:
                strength = _default_strength(train, parts, split, rules)
            rounds["balance"] = strength > 0
        notes = [*train.notes, skew_note(split, *skew), *usage.causes(train, task)]
        account = usage.account(whole, task, [*train, *test]) if whole else usage.ALL_USED
        beside_score = [] if account.startswith(usage.ALL_USED) else [account]
        beside_score += [sentence_on_waiting(waiting)] * bool(waiting)
        if gone:
            beside_score.append(f"Some {sentence_on_withdrawn(gone)} and repeat the command.")
        if rounds.get("balance") and unevenness(class_counts(train, task).sum(0)):
            notes.append(_BALANCED)
        notes = [*train.warnings(notes=notes), *beside_score]
        for line in notes:
            warn(line)
        counts = {name: class_counts(train.subset(p), task).sum(0) for name, p in parts.items()}
        chosen = ModelSettings(task=task, classes=train.classes_of(task), **model or {})
        vision = VisionTask(chosen, seed, device, legacy=legacy)
        settings = settings_of_run(vision, rounds, stored)
        if not stored:
            averages = averages_for(vision, rounds, settings, lambda: [*map(len, parts.values())])
            settings = replace(settings, averages=averages)
        settings.check_clients(len(parts))
        about = asdict(vision.settings) | {"split": split}
        # A list knows its images by their contents, so their files may have new names.
        checksum = stored[_CHECKSUM] if stored and fixed else _checksum(task, train, test)
        about |= {_CHECKSUM: checksum} | ({} if legacy else {_RULES: rules})
        if stored:
            strength = stored.get(_STRENGTH, 1.0)
        if 0 < strength < 1:
            about[_STRENGTH] = strength
        metric = leading_metric(task, class_counts(test, task).sum(0))
        log = _Log(vision, settings, metric, (train, test), progress, warn)
        if folder:
            log.recorder, log.names = stack.enter_context(_open_record(folder)), all_names(both)
            shown = about | asdict(settings) | ({"personalize": asdict(how)} if how else {})
            log.header = header(shown, cluster_to_toml(cluster or SITES))
            if how:
                client_models.check_room(folder, vision, len(parts))
            if protected and not stored:
                FixedImages.of(read, train, test, parts).save(folder, checksum)
        _prepare(vision, train, test, progress)
        if private:  # as deep images are scaled, whether or not there are any
            vision.levels = OWN_EXTREMES

        workload = ImageWorkload(vision, train, test)
        workload.num_pooled = len(train) if Rules(rules).limits_balancing else 0
        workload.balance_as_in(rules)
        workload.max_strength = strength if settings.balance else 1.0
        log.shifts = workload.answer_shifts(settings)
        vision.held_back = workload.held_back(settings)
        vision.overfavours_rare = workload.overfavours_rare(settings)
        tests = _test_parts(test, task, split, counts, seed)
        options = {
            "tests": tests,
            "cluster": cluster,
            "eval_every": math.ceil(settings.rounds / 10) if eval_every is None else eval_every,
            "about": about,
        }

        def stage(kind: str) -> dict[str, Any]:
            kept = folder and (kind == "federated" or not private)  # baselines have no noise
            own = folder / "checkpoints" / kind if folder and kept else None
            return options | {"folder": own, "on_round": log}

        table = Clients(
            run=settings.name,
            metric=metric,
            classes=list(chosen.classes),
            sizes={name: len(part) for name, part in parts.items()},
            counts=[row.tolist() for row in counts.values()],
            data="digits" if shipped else train.root.name,
            notes=notes,
            warnings=[
                n
                for n in notes
                if SCORES_TOO_HIGH in n or LIKE_IID in n or n in (*beside_score, SPLIT_NOT_READ)
            ],
            skews={"split": skew[0], "iid": skew[1]},
        )
        log.begin("federated", settings.name, list(parts), log.without_names(table))
        result = simulate(
            workload, parts, settings, trace=True, ended=gone > 0, **stage("federated")
        )
        held = {
            name: [chosen.classes[i] for i in np.flatnonzero(n).tolist()]
            for name, n in counts.items()
        }
        result.notes.extend(attendance.warnings(attendance.attendance(result.rounds, held)))
        result.notes.extend([whom_the_budget_protects(train)] * private)
        federated = log.end(result)
        if not any(each.clients for each in federated.rounds):
            raise ThinwireError("\n".join(["no client delivered an update.", *federated.notes]))
        if folder:
            shifts = log.shifts_of(federated)
            _export(vision, federated, test, folder, shifts, with_pictures=not private)
            if client_models.remove_earlier(folder) and not how:
                warn("The personalized models of the earlier run in this folder are removed.")
        pooled, singles, own = None, {}, None
        if how:
            single = workload.for_one_client()
            models = personalized(single, parts, settings, federated, how)
            by_client = {
                name: single.answer_shifts(settings, single.class_counts(part))
                for name, part in parts.items()
            }
            own = log.personalize(models, by_client, tests, folder)
        if "central" in baselines:
            log.begin("central", "central", ["central"])
            pooled = log.end(central(workload, parts, settings, **stage("central")))
        if "alone" in baselines:
            each = stage("alone") | {"eval_every": 0}
            runs = alone(workload.for_one_client(), parts, settings, **each)
            for name in itertools.islice((n for n in parts if len(parts[n])), MAX_ALONE):
                log.begin("alone", f"{name} alone", [name])
                singles[name] = log.end(next(runs)[1])
        if own:
            others = {
                "the global model": _by_client([federated], metric),
                "the client alone": _by_client(singles.values(), metric),
            }
            if task == "classification":
                constant = client_models.commonest_class_scores(test, tests, counts, metric)
                others["always answering its commonest class"] = constant
            log.writer_of(own.run).note(federated.time, client_models.comparison(own, others))
        for line in _warnings_on_folder(folder, both, private=private) if folder else ():
            warn(line)
            log.writer_of(settings.name).note(federated.time, log.names.cut(line))
    vision.model.load_state_dict(federated.model.state_dict())
    return Study(
        task=vision,
        settings=settings,
        federated=federated,
        central=pooled,
        alone=singles,
        parts=parts,
        tests=tests,
        personalized=own,
    )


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
    """What keeps the written folder from being safe to share, beside its report."""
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
    train: ImageSet, parts: Mapping[str, np.ndarray], split: str, rules: int
) -> float:
    """How strongly a run balances, from 0 to 1, unless `Settings.balance` is given.

    A server can't see its sites' class counts and always balances, so a simulation of real sites
    does too. Clients that are drawn from even classes are left with the skew that they should show.
    """
    named = split == "folder" or column_of(split) or parts.keys() & {r.client for r in train}
    if named:
        return 1.0
    counts = class_counts(train, "classification").sum(0)
    return unevenness(counts) if Rules(rules).balances_by_degrees else float(uneven(counts))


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


def _open_record(folder: Path) -> Recorder:
    own = folder / "checkpoints" / "federated"
    for name in () if own.is_dir() else ("record.jsonl", "model", "predictions", "personalized"):
        if (folder / name).exists():
            raise InputError(f"{folder / name} belongs to another run; give another folder")
    recorder = Recorder(folder)
    own.mkdir(parents=True, exist_ok=True)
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
    vision: VisionTask,
    result: Result,
    test: ImageSet,
    folder: Path,
    shifts: Shifts,
    *,
    with_pictures: bool,
) -> None:
    vision.save(folder / "model", test.category_ids, shifts)
    if result.local:
        torch.save(result.local, folder / "model" / "local_layers.pt")
    if with_pictures:
        write_examples(vision, test, folder / "predictions")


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
        self.names, self._private_notes = Names(()), list[str]()

    def shifts_of(self, result: Result) -> Shifts:
        """A model within a budget must not show the exact class counts."""
        if result.divisors:
            return shifts_for(result.divisors, balanced=self._settings.balance)
        return self.shifts

    def without_names(self, table: Clients) -> Clients:
        """The table for the record. Its notes are kept whole for the page."""
        notes, warnings = (
            [cut for note in own if (cut := self.names.cut(note)) != "…"]
            for own in (table.notes, table.warnings)
        )
        self._private_notes = table.notes if notes != table.notes else []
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
            if self._private_notes:
                write_private_notes(Path(self.recorder.path).parent, self._private_notes)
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
