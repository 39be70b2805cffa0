"""AdaComm: local SGD whose rounds get shorter as the loss falls."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import ClassVar

import torch

from thinwire._base.flat import for_mean
from thinwire.errors import InputError
from thinwire.methods.base import Method, Paper, Traits
from thinwire.methods.ranges import check_at_least
from thinwire.methods.rounds import LOCAL
from thinwire.worker import Worker


@dataclass(frozen=True, kw_only=True)
class AdaComm(Method):
    """Local SGD that starts with long rounds for speed and ends with short ones for accuracy.

    Every round waits for the slowest worker. Checks are counted in steps, not in seconds as in the
    paper, so that runs repeat. τ follows the loss alone, not the paper's variant that lengthens
    rounds as the learning rate falls. In your own loop it needs `tw.log(loss=...)`.

    Update rule: that of `localsgd` with rounds of τ steps. At each check `τ ← ⌈τ0 · √(F / F0)⌉`
    if that is smaller than τ, else `τ ← ⌈τ / 2⌉`. F is the mean training loss since the last check
    and F0 that of the first round.

    Args:
        every: τ0, at least 1.
        check: steps between checks, at least `every`; a check waits for the end of its round.

    Example:
        >>> AdaComm(every=16).next_length(16, loss_ratio=0.25)
        8
    """

    every: int = 16
    check: int = 64

    paper: ClassVar[Paper | None] = Paper(
        authors="Wang and Joshi",
        title="Adaptive Communication Strategies to Achieve the Best Error-Runtime Trade-off in "
        "Local-Update SGD",
        venue="MLSys",
        year=2019,
        url="https://arxiv.org/abs/1810.08313",
    )
    traits: ClassVar[Traits] = replace(LOCAL, traffic="8·m·(P−1)/P / τ, τ falling from `every`")
    proposed: ClassVar[bool] = False  # its traffic depends on the loss

    @property
    def period(self) -> int:
        """See `Method`; it holds until the first check."""
        return self.every

    def __post_init__(self) -> None:
        check_at_least(1, every=self.every)
        check_at_least(self.every, check=self.check)

    def next_length(self, length: int, loss_ratio: float) -> int:
        """τ after a check, from τ before it and F / F0."""
        wanted = max(1, math.ceil(self.every * math.sqrt(min(1.0, loss_ratio))))
        return wanted if wanted < length else math.ceil(length / 2)

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        length = w.remember("length", torch.tensor(self.every, device="cpu"), ranks="alike")
        checked = w.remember("checked", torch.tensor(0, device="cpu"), ranks="alike")
        first = w.remember("first_loss", torch.tensor(0.0, device="cpu"), ranks="alike")
        losses = w.remember("losses", torch.tensor(0.0, device="cpu"), ranks="sum")
        counted = w.remember("counted", torch.tensor(0.0, device="cpu"), ranks="sum")

        def own_share() -> float:  # a script's shares may change
            return w.plan.shares[w.rank] / w.plan.global_batch

        def average(step: int) -> None:
            share = own_share()
            with w.phase("apply"):
                w.params.copy_(w.all_reduce_(for_mean(w.params, w.size, share) * share))
            w.evaluate(step)

        def mean_loss() -> torch.Tensor:
            total, count = w.all_reduce(torch.stack([losses, counted]))
            return total / count

        w.evaluate(w.steps)
        for step, batch in enumerate(w.batches(), start=w.steps + 1):
            w.apply(w.gradient(batch))
            if not math.isnan(w.loss):
                losses += own_share() * w.loss
                counted += own_share()
            if (step - checked) % length:
                continue
            average(step)
            if not first > 0:
                first.copy_(mean_loss())
            if step - checked >= self.check:
                loss = mean_loss()
                if not (first > 0 and loss >= 0):
                    raise InputError(
                        f"adacomm needs a positive training loss and has {float(loss)}: call "
                        "tw.log(loss=loss) at each step of your loop, or take localsgd"
                    )
                length.fill_(self.next_length(int(length), float(loss / first)))
                w.log(round_steps=int(length))
                checked.fill_(step)
                losses.zero_()
                counted.zero_()
        if (w.steps - checked) % length:
            average(w.steps)
