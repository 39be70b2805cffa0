"""The settings of `continuous`, and its program."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar, Literal

from thinwire.compress.rounding import MeanForm
from thinwire.errors import InputError, check_choices
from thinwire.methods.base import Method, Paper, Traits, repr_without_defaults
from thinwire.methods.continuous._stream import Stream
from thinwire.methods.rounds import check_lr_scale
from thinwire.methods.streaming import StreamingDiLoCo
from thinwire.worker import Batch, Worker


@dataclass(frozen=True, kw_only=True)
class Continuous(Method):
    """Every worker takes local steps, while their updates are averaged in the background.

    A *round* follows every step, and is merged after the next one. It carries the model in 4 bits,
    which is an eighth of the bytes of one of DDP's steps. Where that would take longer than a step,
    it carries only the signs of the largest entries, as many as the link allows. The workers
    measure what the late merge costs. While that is over 2 % of the loss, each step waits for its
    own round. The method keeps one float32 copy of the weights, on the GPU if there is room. Its
    messages depend on timing, so real runs don't repeat bit for bit.

    Update rule: worker r sends `c_r = round(x_r − θ)`, without what it has under way. When the sum
    `Δ = Σ_r s_r · c_r` has arrived, `θ ← θ + Δ` and `x_r ← x_r + Δ − c_r`. Here s_r is the worker's
    share of a step's samples. So x_r is always the common model θ plus what has yet to arrive. A
    worker that has no new step sends nothing. With signs, `round` reads the weights as a table. It
    gives the largest entry of each column 1.5 times the mean size of its neighbours, and all others
    zero. One dense round then ends the training, unless a
    decaying learning rate has let the signs catch up.

    It is no paper's method, but draws on six. The fragments and their 4 bits are from Streaming
    DiLoCo. The merge that keeps the local progress is from LOSCAR-SGD. Taking whatever work is
    ready is from Anytime Minibatch and Decoupled DiLoCo. The signs take a density that follows the
    link from LAGS, and a second selection from the sum from gTop-k.

    Args:
        max_steps: a worker waits when it has taken so many steps since an average. Signs count
            as one when they have carried a bit for each weight. With equal steps, it also bounds
            the lead over a worker that pauses.
        min_steps: a worker begins a round at most once in so many steps. More than 1 saves time
            for coding, but the merge then comes later. It doesn't hold while the steps wait.
            Steps of under 20 ms share a round by themselves, while the loss doesn't suffer.
        fragments: the least number of parts of the model that are coded apart, as far as each
            has 8 million weights. A large model gets more. Smaller ones need less memory.
        lr_scale: multiplies the learning rate of the local steps, as in `localsgd`. With unequal
            batches, a worker's rate also goes with the square root of its batch.
        scale_beta2: gives Adam's second moment as many samples as under DDP, as in `localsgd`.
        pace: with "speed", faster workers take more steps. With "equal" they never get more work.
            With "auto", a script's faster ranks get larger batches, or more steps where the batches
            must stay equal. In a task both mean more steps, unless it keeps checkpoints.
        signs: whether a slow link gets signs. Without them, its rounds get longer.

    Example:
        >>> Continuous(pace="speed").follows_speed, Continuous().follows_speed
        (True, False)
    """

    max_steps: int = 32
    min_steps: int = 1
    fragments: int = 4
    lr_scale: float = 1.0
    scale_beta2: bool = False
    pace: Literal["auto", "equal", "speed"] = "auto"
    signs: bool = True

    paper: ClassVar[Paper | None] = StreamingDiLoCo.paper
    traits: ClassVar[Traits] = Traits(
        traffic="at most m·(P−1)/P a step",
        staleness="a step or two, and at most `max_steps` local steps",
        agree=True,
        evaluate_at="call",
        packets_only=True,
        resumable=True,
    )
    proposed: ClassVar[bool] = False  # a plan's rule advises it by a formula

    def __post_init__(self) -> None:
        if not 1 <= self.min_steps < self.max_steps:
            raise InputError(
                f"min_steps = {self.min_steps} and max_steps = {self.max_steps}: min_steps must be "
                "at least 1, and less than max_steps"
            )
        if self.fragments < 1:
            raise InputError(f"fragments = {self.fragments}: at least 1 is needed")
        check_lr_scale(self.lr_scale)
        check_choices(self)

    def __repr__(self) -> str:
        return repr_without_defaults(self, "signs", "scale_beta2")

    @property
    def period(self) -> int:
        """See `Method`."""
        return self.max_steps

    @property
    def mean_form(self) -> MeanForm:
        """See `Method`."""
        return "e3m0"

    @property
    def steps_together(self) -> bool:
        """See `Method`."""
        return True

    @property
    def in_background(self) -> bool:
        """See `Method`."""
        return True

    @property
    def equal_steps(self) -> bool:
        """See `Method`."""
        return self.pace != "speed"

    @property
    def follows_speed(self) -> bool:
        """See `Method`."""
        return self.pace == "speed"

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        if w.size == 1:
            for batch in _in_step(w):
                w.apply(w.gradient(batch))
        else:
            self._train_beside_stream(w)
        w.evaluate(w.plan.steps)

    def _train_beside_stream(self, w: Worker) -> None:
        """A script's loop assigns its batches itself. In a task, the method does."""
        is_task = w.plan.steps < math.inf
        # A task's checkpoints need steps that all workers pass.
        is_on_demand = is_task and self.pace != "equal" and w.before_step is None
        is_by_speed = is_on_demand or (self.pace == "speed" and not is_task)
        with Stream(w, self, is_by_speed) as stream:
            for batch in _on_demand(w, stream) if is_on_demand else _in_step(w):
                stream.begin_step()
                grad_P = w.gradient(batch)
                w.apply(grad_P, stream.rate_factor)
                stream.end_step(batch.weight, grad_P)
            stream.flush()


def _in_step(w: Worker) -> Iterator[Batch]:
    """A batch for every step of the plan."""
    w.evaluate(w.steps, of="mean")
    for done, batch in enumerate(w.batches(), w.steps + 1):
        yield batch
        if done < w.plan.steps:
            w.evaluate(done, of="mean")


def _on_demand(w: Worker, stream: Stream) -> Iterator[Batch]:
    """Batches until all workers together have had the plan's samples."""
    first = w.steps
    w.evaluate(first)
    for batch in w.batches(math.inf):
        yield batch
        done = first + round(stream.global_steps)
        if done >= w.plan.steps:
            return
        w.evaluate(done)
