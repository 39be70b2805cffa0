"""Images as a federated workload."""

from __future__ import annotations

import copy
import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import Any

import torch
from torch import nn

from thinwire.errors import InputError
from thinwire.federated.settings import Settings
from thinwire.report.scores import uneven
from thinwire.vision._answers import (
    Shifts,
    divisors_by_rank,
    divisors_of,
    held_back,
    least_count,
    needs_limit,
    shifts_for,
    unevenness,
)
from thinwire.vision._rules import Rules
from thinwire.vision.images import Record
from thinwire.vision.task import Recipe, VisionTask

_STEPS_BETWEEN_AVERAGES = 4
_DETECTOR_RATE = 0.0015
_MAX_AVERAGES = 16
"""Large clients take more steps between averages, so that a round's traffic has a limit."""


class ImageWorkload:
    """A `Workload` whose model is always `task.model`, which `task.save` writes.

    Attributes:
        num_pooled: The training images of all clients. With 0, as in runs of 0.5.0, balancing
            favours even the rarest class in full.
        one_limit: Whether all classes have the same least divisor, as in runs of 0.6.0.
        by_rank: Whether a class's rank decides on its least divisor, as in runs of 0.7.0.
            Balancing is then either complete or off.
        max_strength: The most that a client balances, from 0 to 1.
    """

    def __init__(self, task: VisionTask, train: Iterable[Record], test: Iterable[Record] = ()):
        self._task, self._train, self._test = task, list(train), list(test)
        self._initial = {key: x.to("cpu", copy=True) for key, x in task.model.state_dict().items()}
        self._log_shares: torch.Tensor | None = None
        self._favoured: torch.Tensor | None = None
        self._alone = False
        self.num_pooled = 0
        self.one_limit = False
        self.by_rank = False
        self.max_strength = 1.0

    def balance_as_in(self, rules: int) -> None:
        """Keep the balancing that a run with these `RULES` began with."""
        self.one_limit = not Rules(rules).limits_each_class
        self.by_rank = not Rules(rules).balances_by_degrees

    def for_one_client(self) -> ImageWorkload:
        """The same workload, for a model that serves only the client that trains it."""
        workload = copy.copy(self)
        workload._alone = True
        return workload

    def balance_for(self, index: torch.Tensor | None) -> None:
        """See `Balancing`. It is the balanced softmax of Ren et al. (2020), at each client.

        A client's own shares do, so no class counts leave a site. A client then hardly pushes the
        shared model away from a class that it lacks.
        """
        self._log_shares = self._favoured = None
        if index is None:
            return
        counts = self.class_counts(index.tolist())
        divisors = self._divisors(counts, favour_lacking=not self._alone)
        strength = self._strength(divisors)
        if not strength:
            return
        self._log_shares = strength * (torch.tensor(divisors) / sum(divisors)).log()
        if self.by_rank:
            favoured = torch.tensor(list(map(math.isclose, divisors, counts)))
        else:
            # A class stops being favoured by degrees, until its divisor is 1.5 times its size.
            favoured = (3 * torch.tensor(counts) / torch.tensor(divisors) - 2).clamp(0, 1)
        if not self.one_limit and favoured.count_nonzero() > 1 and favoured.sum() < len(counts):
            self._favoured = strength * favoured

    def _strength(self, divisors: Sequence[float]) -> float:
        if self.by_rank:
            return float(uneven(divisors))
        return min(unevenness(divisors), self.max_strength)

    def class_counts(self, index: Iterable[int] | None = None) -> list[int]:
        """The images of each class among these training images, or among all."""
        records = self._train if index is None else (self._train[i] for i in index)
        labels = Counter(record.label for record in records)
        return [labels[name] for name in self._task.settings.classes]

    def _divisors(self, counts: Sequence[int], *, favour_lacking: bool) -> list[float]:
        """What the balanced rule divides by. A client takes its images for a sample of all."""
        lacking = 0.5 if favour_lacking else max(*counts, 1)
        part = sum(counts) / (self.num_pooled or math.inf)
        if self.one_limit or not part:
            least = least_count(len(counts)) * part
            return [max(count or lacking, least) for count in counts]
        # A class that a client lacks, or has once, may be tiny or be the other clients' melanoma.
        # So it counts for no other class's limit, and its own is the lowest.
        estimates = [count / part if count > 1 or part >= 1 else 0 for count in counts]
        lowest = min(least_count(2) * part, max(counts))
        divisors = divisors_by_rank(estimates) if self.by_rank else divisors_of(estimates)
        return [
            divisor * part if estimate else max(1.5 if count else lacking, lowest)
            for count, estimate, divisor in zip(counts, estimates, divisors, strict=True)
        ]

    def answer_shifts(self, settings: Settings, counts: Sequence[int] | None = None) -> Shifts:
        """The shifts of a classifier that was trained on these `class_counts`, or on all images.

        They show the exact counts, so no budget covers them.
        """
        if self._task.settings.task != "classification":
            return {}
        # A class that a site lacks may be another's commonest, so no shift may ever raise it.
        favoured = settings.balance and not self._alone
        divisors = self._divisors(counts or self.class_counts(), favour_lacking=favoured)
        return shifts_for(divisors, balanced=settings.balance, strength=self._strength(divisors))

    def overfavours_rare(self, settings: Settings, counts: Sequence[int] | None = None) -> bool:
        """Whether this is a resumed run of 0.5.0 whose classes need the limit that it lacks."""
        unlimited = settings.balance and settings.epsilon is None and not self.num_pooled
        return unlimited and needs_limit(counts or self.class_counts())

    def held_back(self, settings: Settings, counts: Sequence[int] | None = None) -> list[str]:
        """The classes that a resumed run of 0.6.0 favours too little."""
        counts = counts or self.class_counts()
        if not (self.one_limit and self.num_pooled and any(counts)) or settings.epsilon is not None:
            return []
        pooled = [count * self.num_pooled / sum(counts) for count in counts]
        return held_back(self._task.settings.classes, pooled, least_count(len(counts)))

    def model(self) -> nn.Module:
        """The task's model, reset to its initial weights."""
        self._task.model.load_state_dict(self._initial)
        return self._task.model

    def loss(self, model: nn.Module, index: torch.Tensor) -> torch.Tensor:
        """See `Workload`."""
        assert model is self._task.model
        records = [self._train[i] for i in index.tolist()]
        batch = self._task.batch(records, augment=True)
        return self._task.loss(batch, self._log_shares, self._favoured)

    def examples(self, index: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, list[str | None]]:
        """The frozen backbone's features, the classes and the patients of these training images."""
        records = [self._train[i] for i in index.tolist()]
        batch = self._task.batch(records)
        return batch.inputs[0].cpu(), batch.targets.cpu(), [record.group for record in records]

    def prefetch(self, index: torch.Tensor) -> None:
        """Begin to decode the training images of the next call of `loss`."""
        if not self._task.settings.frozen:  # otherwise their features are there already
            self._task.prefetch([self._train[i] for i in index.tolist()])

    def evaluate(self, model: nn.Module, index: torch.Tensor | None = None) -> dict[str, Any]:
        """See `Workload`. A client whose test images show no object has the score None."""
        assert model is self._task.model
        records = self._test if index is None else [self._test[i] for i in index.tolist()]
        found = self._task.evaluate(records).scores(self._task.settings.classes)
        if found.value is None and index is None:
            raise InputError("the test images have no labels to score the model by")
        keys = ("metric", "overall", "by_class", "images")
        return {"score": found.value} | {key: getattr(found, key) for key in keys}


def settings_for(task: VisionTask, **given: Any) -> Settings:
    """The task's recipe, overridden by the values that aren't None."""
    recipe, given = asdict(task.recipe), {k: v for k, v in given.items() if v is not None}
    sgd = given.get("optimizer", recipe["optimizer"]) == "sgd"
    if sgd != (recipe["optimizer"] == "sgd"):  # Adam's rate would be far too small for SGD
        recipe["lr"] *= (Settings.lr / Recipe.lr) ** (1 if sgd else -1)
    if given.get("balance") and task.settings.task != "classification":
        raise InputError(f"balance is for classification, and the task is {task.settings.task}")
    if given.get("steps"):
        del recipe["epochs"]
    return Settings(**recipe | given)


def settings_of_run(
    task: VisionTask, given: Mapping[str, Any], stored: Mapping[str, Any] | None
) -> Settings:
    """`settings_for`, with a federation's defaults. A new run then asks `averages_for`.

    `stored` are the settings of the run that is resumed, which keeps the defaults that it had.
    """
    defaults: dict[str, Any] = {"keep_optimizer": task.settings.task == "detection", "averages": 1}
    if _has_small_detector(task) and given.get("optimizer") != "sgd":
        defaults["lr"] = _DETECTOR_RATE
    if stored is not None:
        defaults = {key: stored.get(key, getattr(Settings, key)) for key in defaults}
    return settings_for(task, **defaults | {k: x for k, x in given.items() if x is not None})


def averages_for(
    task: VisionTask,
    given: Mapping[str, Any],
    settings: Settings,
    sizes: Callable[[], Sequence[int]],
) -> int:
    """The averages in a round of a new run. `sizes` gives the clients' numbers of images.

    A detector's head starts from random weights, and copies that train apart for long learn
    features that don't average. Only thinwire's own head is small enough to be sent so often.
    """
    chosen = any(given.get(key) for key in ("averages", "steps", "buffer", "astw"))
    if chosen or not _has_small_detector(task):
        return settings.averages
    counts = [size for size in sizes() if size]
    steps = settings.epochs * sum(-(-size // (settings.batch or size)) for size in counts)
    mean = steps / len(counts) if counts[1:] else 0  # one client has nothing to average with
    return max(1, min(_MAX_AVERAGES, round(mean / _STEPS_BETWEEN_AVERAGES)))


def _has_small_detector(task: VisionTask) -> bool:
    """Whether only thinwire's FCOS head trains."""
    spec = task.network.spec
    own = spec["library"] != "torchvision" and "head" not in spec
    return task.settings.task == "detection" and bool(task.settings.frozen) and own
