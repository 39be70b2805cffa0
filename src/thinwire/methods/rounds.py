"""What methods with local steps share: rounds, and the model that a round begins with.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal, Protocol, TypeAlias, runtime_checkable

from thinwire._base.flat import for_mean
from thinwire.errors import InputError
from thinwire.methods.base import LONGER, Look, Method, Wishes, local_model_traits
from thinwire.wire.staging import to_host
from thinwire.worker import Worker
from thinwire.worker.batches import split_batch

Pace: TypeAlias = Literal["equal", "speed"]

LOCAL = local_model_traits(traffic="8·m·(P−1)/P / every", staleness="up to `every` local steps")
"""Of a method that ends each round with one all-reduce."""

ELASTIC = replace(LOCAL, elastic=True, agree_after_rounds=True)
"""Of one that has equal models, and nothing under way, between two rounds."""


@dataclass(frozen=True, kw_only=True)
class Round:
    """Local steps that all workers have taken.

    Args:
        done: steps of the plan at its end.
        shares: each worker's part of its samples; their sum is 1.
    """

    done: int
    shares: tuple[float, ...]


@runtime_checkable
class DealsSteps(Protocol):
    """A method by speed whose rounds have several stretches, at whose ends no worker waits."""

    def steps_by_speed(self, done: int, speeds: Sequence[float]) -> Sequence[int]:
        """Each worker's steps from `done` steps of the plan to the end of that stretch. Their mean
        is a whole number."""
        ...


def local_rounds(
    w: Worker,
    every: int,
    pace: Pace = "equal",
    stepped: Callable[[], object] | None = None,
    lr_scale: float = 1.0,
    lr_ramp: int = 0,
) -> Iterator[Round]:
    """Take local steps, and stop after each round for the caller's exchange. The model is tested
    after the exchange. The last round may be shorter.

    Args:
        w: the worker.
        every: mean number of steps in a round over the workers.
        pace: "speed" gives faster workers more of them.
        stepped: called after each step.
        lr_scale: multiplies the learning rate.
        lr_ramp: see `ramped`.
    """
    speeds = w.plan.speeds if pace == "speed" else None
    done = w.steps
    w.evaluate(done)
    while done < w.plan.steps:
        length = min(every - done % every, w.plan.steps - done)
        steps = split_batch(length * w.size, speeds, w.size)
        if speeds is not None:
            own = done * split_batch(every * w.size, speeds, w.size)[w.rank] // every
            # After no steps at all, a worker would take its own weights for the global model.
            w.keep_pace(done, max(own, done > 0), (length, steps[w.rank]))
        for taken, batch in enumerate(w.batches(steps[w.rank]), start=1):
            step = done + (taken * length - 1) // steps[w.rank]
            w.apply(w.gradient(batch), ramped(lr_scale, lr_ramp, step))
            if stepped is not None:
                stepped()
        if w.plan.steps == done and not done % every:  # a user's loop ended with the round before
            return
        samples = [h * b for h, b in zip(steps, w.plan.shares, strict=True)]
        done, total = min(done + length, w.plan.steps), sum(samples)
        yield Round(done=done, shares=tuple(each / total for each in samples))
        w.evaluate(done)


def ramped(lr_scale: float, lr_ramp: int, step: float) -> float:
    """The factor on the rate after so many steps of the plan. It reaches `lr_scale` at `lr_ramp`.

    >>> [ramped(1.5, 100, step) for step in (0, 50, 200)], ramped(1.5, 0, 0)
    ([1.0, 1.25, 1.5], 1.5)
    """
    return lr_scale if step >= lr_ramp else 1 + (lr_scale - 1) * step / lr_ramp


def average_models(w: Worker, ended: Round) -> None:
    """Replace the parameters by their weighted mean, without a copy of them. Blocks."""
    x_P, share = w.params, ended.shares[w.rank]
    if w.size > 1:
        w.all_reduce_in_pieces(
            for_mean(x_P[:1], w.size, share).expand(len(x_P)),
            lambda part: for_mean(to_host(x_P[part])[0], w.size, share) * share,
            lambda part, mean: x_P[part].copy_(mean),
        )


def long_look(wishes: Wishes) -> Look:
    """Long rounds, by speed where machines differ."""
    pace = {"pace": "speed"} if wishes.by_speed else {}
    return Look(settings={"every": LONGER * wishes.every, **pace}, longer=True)


def check_rounds(every: int, pace: str = "equal", lr_scale: float = 1.0, lr_ramp: int = 0) -> None:
    """Raise an InputError for settings that `local_rounds` doesn't take."""
    if every < 1:
        raise InputError(f"every = {every}: at least 1 is needed")
    if pace not in ("equal", "speed"):
        raise InputError(f"pace = {pace!r}; valid: equal, speed")
    check_lr_scale(lr_scale)
    if lr_ramp < 0:
        raise InputError(f"lr_ramp = {lr_ramp}: a number of steps, 0 or more, is needed")
    if lr_ramp and lr_scale == 1:
        raise InputError(
            "lr_ramp has no effect without lr_scale: add lr_scale=1.4, or leave it out"
        )


def check_lr_scale(lr_scale: float) -> None:
    """Raise an InputError for what is no factor on a learning rate."""
    if not 0 < lr_scale < math.inf:
        raise InputError(f"lr_scale = {lr_scale}: a finite number above 0 is needed")


def scales_beta2(method: Method) -> bool:
    """Whether the method has the setting `scale_beta2`, and it is on. All its steps are local."""
    return getattr(method, "scale_beta2", False) is True


def check_outer(outer_lr: float, outer_momentum: float = 0.0) -> None:
    """Raise an InputError for an outer optimizer's settings out of their range."""
    if not 0 < outer_lr < math.inf:
        raise InputError(f"outer_lr = {outer_lr}: a finite number above 0 is needed")
    if not 0 <= outer_momentum < 1:
        raise InputError(f"outer_momentum = {outer_momentum}: at least 0 and below 1 is needed")
