"""The personalized models of a run on images: their folders, and their scores beside the others."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from thinwire._base.files import write_whole
from thinwire._base.outputs import Outputs
from thinwire._base.system.names import unstorable
from thinwire.errors import InputError
from thinwire.report.record import Scores
from thinwire.report.scores import share
from thinwire.units import format_size
from thinwire.vision import ImageSet
from thinwire.vision._answers import Shifts, shifted
from thinwire.vision.assessment import assess, assess_classifier, parts_of
from thinwire.vision.metrics import tally_labels
from thinwire.vision.task import VisionTask

FOLDER = "personalized"
"""In a simulated run it holds a model's folder for each client. At a site it is that folder."""

_INDEX = "clients.json"


def folder_names(clients: Iterable[str]) -> dict[str, str]:
    """A folder's name for each client. They differ even where the file system ignores case.

    >>> folder_names(["client 1", "../North", "north", "aux"])
    {'client 1': 'client_1', '../North': 'North', 'north': 'north-2', 'aux': 'aux-2'}
    """
    names, taken = {}, set[str]()
    for client in clients:
        name = stem = re.sub(r"\W+", "_", client).strip("_")[:50] or "client"
        count = 1
        while name.casefold() in taken or unstorable([name]):
            name = f"{stem}-{(count := count + 1)}"
        taken.add(name.casefold())
        names[client] = name
    return names


def check_room(folder: Path, task: VisionTask, num_clients: int) -> None:
    """Refuse before the rounds if the disk can't hold a whole model for each client."""
    needed = (num_clients + 1) * sum(x.nbytes for x in task.network.state_dict().values())
    present = sum(file.stat().st_size for file in folder.glob(f"{FOLDER}/*/model.safetensors"))
    if needed > (free := shutil.disk_usage(folder).free + present):
        raise InputError(
            f"the personalized models of {num_clients:,} clients need {format_size(needed)}, and "
            f"{folder} has room for {format_size(free)}: give another --out, or fewer clients"
        )


def new_folders(folder: Path, clients: Iterable[str]) -> dict[str, Path]:
    """Where each client's model goes in a run's folder; clients.json there says the same."""
    names = folder_names(clients)
    try:
        (folder / FOLDER).mkdir(exist_ok=True)
        write_whole(folder / FOLDER / _INDEX, json.dumps(names, indent=2).encode())
    except OSError as error:
        raise InputError(f"{folder / FOLDER} cannot be written: {error.strerror}") from None
    return {client: folder / FOLDER / name for client, name in names.items()}


def remove_earlier(folder: Path, outputs: Outputs) -> None:
    """Remove the job's own personalized models, of which a new set may lack some."""
    for file in outputs.own(FOLDER):
        if Path(file).name in ("config.json", "model.safetensors", "model.py", _INDEX):
            (folder / file).unlink()
            with contextlib.suppress(OSError):
                (folder / file).parent.rmdir()


class PooledScores:
    """The scores of a test set whose images are answered by different models."""

    def __init__(self, task: VisionTask, test: ImageSet, metric: str):
        self._task, self._test, self._metric = task, test, metric
        parts = parts_of(test)
        self._part_of = {id(record): i for i, part in enumerate(parts) for record in part}
        self._tallies = [task.evaluate([])] * len(parts)
        self._by_client: dict[str, float] = {}
        self._tested: dict[str, int] = {}
        self._by_rule: dict[str, np.ndarray] = {}

    def add(
        self, rows: Iterable[int], client: str | None = None, shifts: Shifts | None = None
    ) -> None:
        """Answer these test images with the task's model as it is now, and with its `shifts`."""
        task = self._task
        places = [int(i) for i in rows]
        records = [self._test[i] for i in places]
        if shifts and records:
            shape = len(self._test), len(task.settings.classes)
            self._by_rule = self._by_rule or {rule: np.zeros(shape) for rule in shifts}
            for rule, probabilities in shifted(task.probabilities(records).numpy(), shifts).items():
                self._by_rule[rule][places] = probabilities
        total = task.evaluate([])
        for i in sorted({self._part_of[id(record)] for record in records}):
            tally = task.evaluate(r for r in records if self._part_of[id(r)] == i)
            self._tallies[i] += tally
            total += tally
        score = total.scores(task.settings.classes).overall.get(self._metric)
        if client is not None and score is not None:
            self._by_client[client], self._tested[client] = score, total.images

    def scores(self, run: str) -> Scores:
        """Of all images together, with intervals, and of each client's."""
        first, *rest = parts = self._tallies
        classes = self._task.settings.classes
        if self._by_rule:
            scores = assess_classifier(self._test, self._by_rule, next(iter(self._by_rule)), run)
        else:
            scores = assess(first.merge(*rest), classes, run, test=self._test, parts=parts)
        return replace(scores, by_client=self._by_client, tested=self._tested)


def commonest_class_scores(
    test: ImageSet, tests: Mapping[str, np.ndarray], counts: Mapping[str, np.ndarray], metric: str
) -> dict[str, float]:
    """What each client scores by always answering the class that it has most images of."""
    found, classes, labels = {}, test.classes_of("classification"), test.labels()
    for name, rows in tests.items():
        answers = np.full(len(rows), counts[name].argmax())
        tally = tally_labels("classification", labels[rows], answers, len(classes))
        if len(rows):
            found[name] = tally.scores(classes).overall[metric]
    return found


def comparison(own: Scores, others: Mapping[str, Mapping[str, float]]) -> str:
    """The personalized models beside others, which have scores by client. The first is the global.

    All means are over the same clients: those that every model has a score for.
    """
    columns = {"its personalized model": own.by_client} | {k: x for k, x in others.items() if x}
    names = [name for name in own.by_client if all(name in each for each in columns.values())]
    if not names:
        return "No client has test images of its own, so the models can't be compared by client."
    weights = [own.tested[name] for name in names]

    def mean(scores: Mapping[str, float]) -> float:
        return float(np.average([scores[name] for name in names], weights=weights))

    (first, ours), *rest = [(title, share(mean(each))) for title, each in columns.items()]
    listed = ", ".join(f"{title} {score}" for title, score in rest)
    shared = next(iter(others.values()))
    gains = [own.by_client[name] - shared[name] for name in own.by_client if name in shared]
    return (
        f"On a client's own test images, {first} averages {ours} {own.metric}, {listed}. "
        f"These means weigh {_clients(names)} by their {sum(weights):,} test images. "
        f"Personalizing raises the score of {_clients([x for x in gains if x > 0])} and lowers "
        f"that of {sum(x < 0 for x in gains):,}."
    )


def _clients(which: Sequence[object]) -> str:
    return f"{len(which):,} client{'s' * (len(which) != 1)}"
