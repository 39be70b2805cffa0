"""Leaves a script alone while nobody has joined.

Even a router that sleeps costs each step some tenths of a millisecond, since it looks for joiners
and counts the loop's windows. In a *nap* it only notes each step's loss and time.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sized
from typing import Any

import torch
from torch import nn

from thinwire.share._gaps import Gaps
from thinwire.share._pool.pool import Pool


class Nap:
    """Takes the script's calls and passes in place of the router, until a joiner comes.

    Args:
        arrivals: The connections that the pool has yet to take in.

    Attributes:
        is_on: Whether the router naps. The router sets it.
        models: The ids of the models that the router knows. A new one's call ends a nap.
        scaled: The GradScaler and the loss that it has last scaled, until the backward pass.
    """

    def __init__(self, pool: Pool, gaps: Gaps, arrivals: Sized):
        self.is_on = False
        self.models: Container[int] = ()
        self.scaled: tuple[Any, torch.Tensor] | None = None
        self._pool = pool
        self._gaps = gaps
        self._arrivals = arrivals

    def takes_call(self, module: nn.Module) -> bool:
        """Whether an outermost call is to be a plain one. The router must see an evaluation."""
        if not (id(module) in self.models and module.training and torch.is_grad_enabled()):
            return False
        self._gaps.close()
        return True

    def takes_pass(self) -> bool:
        """Whether the nap goes on, so that `run_pass` is to make the next backward pass."""
        return not (self._arrivals or self._pool.peers)

    def run_pass(self, loss: torch.Tensor, run: Callable[[], Any]) -> Any:
        """Run a backward pass from one tensor, count it, and return its result."""
        self._gaps.close()
        if self.scaled is not None:
            loss = self.scaled[1]
            self.scaled = None
        # Unlike `item`, `tolist` needs no dispatcher, whose code a pass drives out of the cache.
        value: Any = loss.tolist() if loss.is_cpu and not loss.ndim else None
        if type(value) is not float:
            value = copy_of(loss)
        result = run()
        self._pool.scheduler.end_step()
        self._pool.journal.add_alone(value)
        self._gaps.open(None)
        return result


def copy_of(loss: torch.Tensor | None) -> torch.Tensor | None:
    """A loss for the report, if it is a single number. This doesn't wait for a GPU."""
    if loss is None or loss.numel() != 1 or not loss.is_floating_point():
        return None
    return loss.detach().reshape(()).to(torch.float32, copy=True)
