"""Between `backward` and `optimizer.step()`: what a loop may want of gradients that ranks share."""

from __future__ import annotations

import torch

from thinwire.loop._running import ended, running, running_loops
from thinwire.loop._stats import Stats, together


def exchange(optimizer: torch.optim.Optimizer | None = None) -> None:
    """Exchange the gradients now, and leave only the update to `optimizer.step()`. Blocks.

        loss.backward()
        tw.exchange()
        for p in model.parameters():
            p.grad.clamp_(-0.1, 0.1)
        optimizer.step()

    The parameters' `grad` then hold what the method applies, alike on all ranks where it is
    synchronous, and may be read and changed. `torch.nn.utils.clip_grad_norm_` and its kin need no
    such call: see `clipping` of `distribute`. A loop that doesn't step after it skips the step; all
    ranks must. With methods that don't step each time, the gradient is taken as it is now.

    Args:
        optimizer: of the pair that is meant, where there are several.

    Raises:
        InputError: no such pair is being trained.
    """
    for loop in running_loops("exchange()", optimizer):
        loop.exchange()


def weigh(amount: float, optimizer: torch.optim.Optimizer | None = None) -> None:
    """Let this rank's next step count by its samples or tokens; all ranks call, each step. Blocks.

        tw.weigh(len(batch))
        optimizer.step()

    The loss is to be a mean over that many. The direction is then the mean over all samples of all
    ranks, however they are divided; without this call it is the mean over the ranks.

    Args:
        amount: at least 0; a rank may have none.
        optimizer: of the pair that is meant, where there are several.

    Raises:
        InputError: no such pair, or a method that doesn't add gradients up.
    """
    for loop in running_loops("weigh()", optimizer):
        loop.weigh(amount)


def stats(optimizer: torch.optim.Optimizer | None = None) -> Stats:
    """What this rank has done and sent since `distribute`; also after `finish`. The bytes of a
    model's several optimizers are added up.

        print(tw.stats().sent, tw.stats().grad_norm)

    Args:
        optimizer: of the pair that is meant, where there are several.

    Raises:
        InputError: no such pair.
    """
    if not running:
        found = [each.stats for each in ended if optimizer in (None, each.optimizer())]
        if found:
            return together(found)
    return together([loop.stats() for loop in running_loops("stats()", optimizer)])
