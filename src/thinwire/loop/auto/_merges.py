"""Whether an optimizer keeps a merge, which is what a method writes into the weights between steps.

Most optimizers add their update to the weights that they find. One with master weights overwrites
them, and MADGRAD pulls them towards a point that its own state gives. The ranks' models then never
come together.

A probe shifts a few weights just before a step that the script takes anyway, sees how much of the
shift is left after it, and takes that back. No forward pass sees the shift. A step on trial would
instead need a copy of the optimizer's state, which may not fit, and may lie anywhere.

Shape suffixes: P all parameters, S the sampled ones.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch

from thinwire._base.advice import method_words
from thinwire._base.torch_internals import STEP_SCHEDULED
from thinwire.loop.base._optimizer import script_hooks
from thinwire.loop.core._loop import Loop

_SAMPLES = 4096
"""Weights that are read. Half of them are shifted, and the others show the step's own update."""

_FEWEST = 4
"""A step says nothing if fewer of them have a gradient."""

_SHIFT = 32
"""The size of a shift, in updates. A smaller one drowns in them. A larger one would stay in the
state of some optimizers, as in the step size that Prodigy estimates."""

_LEAK = 0.06
"""The share of a shift that a step may undo. Weight decay undoes far less, and MADGRAD a tenth."""

_PROBES = 4
"""Steps in a row that must undo the shift. Lookahead does so only now and then, and a schedule-free
optimizer less in each step."""

_PATIENCE = 8
"""Steps for which a learning rate above zero is awaited. It may be zero for a whole epoch."""


class _Leak(NamedTuple):
    """The share of a shift that one step has undone, and three times its standard error."""

    share: float
    margin: float


class MergeCheck:
    """Watches the steps of one loop's optimizer, and warns if it undoes the method's merges.

    It begins by itself under local steps. For an optimizer that isn't torch's own, `auto` starts it
    before it leaves exact gradients. All ranks then shift the same weights alike, so their replicas
    stay equal.

    Args:
        loop: a loop of several ranks, which has just begun.

    Attributes:
        undoes_merges: whether the optimizer has been found to do so.
    """

    def __init__(self, loop: Loop):
        self.undoes_merges = False
        self._is_autos = False
        self._loop = loop
        self._is_started = False
        self._is_over = False
        self._num_steps = 0
        self._update_size: float | None = None
        self._leaks: list[_Leak] = []
        loop.body.around_step = self._around_step
        loop.body.is_probed = self._may_probe

    @property
    def is_open(self) -> bool:
        """Whether it takes further steps to know if this optimizer can be trusted."""
        return not self._is_over and (self._is_started or _may_undo(self._loop))

    @property
    def needs_exact_steps(self) -> bool:
        """Whether those must be exact. A hook nearly always only times or logs, and two exchanges
        of all gradients can take minutes."""
        return self.is_open and not _is_torchs_own(self._loop)

    @property
    def cause(self) -> str:
        """What an optimizer that undoes merges does, for a message."""
        name = type(self._loop.optimizer).__name__
        return f"{name} computes the weights from its own state, such as master weights"

    def start(self) -> None:
        """Probe the next steps for `auto`, which acts on the verdict."""
        self._is_started = self._is_autos = True

    def _may_probe(self) -> bool:
        return not self._is_over and (self._is_started or self._loop.body.weighs_updates)

    @contextlib.contextmanager
    def _around_step(self) -> Iterator[None]:
        loop = self._loop
        if not (self._is_started or self._is_over) and loop.body.weighs_updates:
            # A resumed run must have the bits of the whole one, where the method promises that.
            may_probe = not loop.worker.steps or loop.method.in_background
            self._is_started = may_probe and _may_undo(loop)
            self._is_over = not self._is_started
        if self._is_over or not self._is_started:
            yield
            return
        self._num_steps += 1
        rates = [group.get("lr") for group in loop.optimizer.param_groups]
        is_idle = all(rate is not None and rate == 0 for rate in rates)
        if is_idle and self._num_steps <= _PATIENCE:  # it may leave the weights alone
            yield
            return
        with self._probe():
            yield
        self._judge()

    @contextlib.contextmanager
    def _probe(self) -> Iterator[None]:
        """Within, the optimizer steps. The first step is only watched, since it may make the master
        weights. Waits for an accelerator."""
        flat = self._loop.flat
        # An odd stride follows no column of a matrix.
        stride = len(flat.params_P) // _SAMPLES | 1
        weights_S = flat.params_P.data[::stride]
        before_S = _on_host(weights_S)
        if self._update_size is None:
            yield
            self._update_size = _typical(_on_host(weights_S) - before_S)
            return
        # A shift points towards zero, and the largest weights get none, so no clamp cuts it.
        size_S = before_S.abs()
        grad_S = _on_host(flat.scattered_grad().gather(stride))
        is_usable_S = (grad_S != 0) & (size_S > 0) & (size_S < size_S.max())
        precision = max(torch.finfo(param.dtype).eps for param in flat.params)
        length_S = (8 * precision * size_S).clamp(min=_SHIFT * self._update_size)
        shift_S = -before_S.sign() * length_S.minimum(size_S / 2) * is_usable_S
        usable = is_usable_S.nonzero().flatten()
        if len(usable) < _FEWEST:
            yield
            self._is_over = self._num_steps >= _PATIENCE
            return
        generator = torch.Generator().manual_seed(self._num_steps)
        usable = usable[torch.randperm(len(usable), generator=generator, device="cpu")]
        shifted, others = usable.chunk(2)
        _write(weights_S, shifted, (before_S + shift_S)[shifted])
        flat.push()  # a parameter of half precision rounds its shift
        flat.pull()
        shift_S[shifted] = (_on_host(weights_S) - before_S)[shifted]
        yield
        change_S = _on_host(weights_S) - before_S
        kept, kept_error = _slope(change_S[shifted], shift_S[shifted])
        drift, drift_error = _slope(change_S[others], shift_S[others])
        leak = _Leak(1 - (kept - drift), 3 * math.hypot(kept_error, drift_error))
        self._leaks.append(leak)
        self._update_size = _typical(change_S[others])
        if leak.share <= leak.margin:
            update_S = change_S - shift_S
        elif leak.share < 1 - leak.margin:
            # An optimizer may keep the shift of some weights only.
            longest = 2 * float(change_S[others].abs().max())
            update_S = (change_S - (1 - leak.share) * shift_S).clamp(-longest, longest)
        else:  # the optimizer has left nothing to take back
            return
        _write(weights_S, shifted, (before_S + update_S)[shifted])

    def _judge(self) -> None:
        if not self._leaks:
            return
        if not self._leaks[-1].share - self._leaks[-1].margin > _LEAK:  # also for NaN
            self._is_over = True
        elif len(self._leaks) == _PROBES:
            self._is_over = True
            self.undoes_merges = not _is_fading(self._leaks)
        if self.undoes_merges and not self._is_autos and self._loop.body.weighs_updates:
            self._loop.cautions.warn(
                f"can't keep the ranks' models together, because {self.cause}, and so undoes "
                f"each average. Use {method_words('auto')} or {method_words('ssgd')}"
            )


def _may_undo(loop: Loop) -> bool:
    """Whether anything but an optimizer of torch runs in a step."""
    return bool(script_hooks(loop.optimizer)) or not _is_torchs_own(loop)


def _is_torchs_own(loop: Loop) -> bool:
    """Those add to the weights that they find."""
    optimizer = loop.optimizer
    step = loop.body.plain_step
    is_plain = getattr(step, "__func__", None) is type(optimizer).step
    is_plain = is_plain or getattr(step, STEP_SCHEDULED, False)
    return type(optimizer).__module__.startswith("torch.optim.") and is_plain


def _is_fading(leaks: Sequence[_Leak]) -> bool:
    """Whether the last step has undone clearly less than the first."""
    first, last = leaks[0], leaks[-1]
    return first.share - last.share > max(math.hypot(first.margin, last.margin), first.share / 50)


def _slope(changes: torch.Tensor, shifts: torch.Tensor) -> tuple[float, float]:
    """The multiple of the shifts that fits the changes best, and its standard error."""
    norm = shifts.square().sum()
    slope = (changes * shifts).sum() / norm
    error = ((changes - slope * shifts) * shifts).norm() / norm
    return float(slope), float(error)


def _typical(updates: torch.Tensor) -> float:
    """The root mean square of the updates that aren't zero."""
    return float(updates.norm()) / math.sqrt(max(int(updates.count_nonzero()), 1))


def _on_host(values: torch.Tensor) -> torch.Tensor:
    return values.to("cpu", copy=True).double()


def _write(weights: torch.Tensor, places: torch.Tensor, values: torch.Tensor) -> None:
    weights[places.to(weights.device)] = values.to(weights.dtype).to(weights.device)
