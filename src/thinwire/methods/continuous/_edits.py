"""Notices that a script has put other weights into its model between two steps.

Shape suffixes: P all parameters, L layers, S sampled weights of one layer, N steps.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Sequence

import torch

from thinwire._base.flat import Layer
from thinwire.wire.base import Comm
from thinwire.wire.staging import HostCopy, copied_to

_SAMPLES = 1024
"""Weights that are watched, unless the model has many layers."""

_LAYER_SAMPLES = 16
"""Each layer has at least so many, so that a new head is noticed beside a large body."""

_REMEMBERED_STEPS = 7
"""Their median is the measure of an edit, since single steps vary much."""

_CALMER = 10
"""A step that is so many times smaller than those, in most layers, shows that a spike has ended."""

_GOLDEN_RATIO = (5**0.5 - 1) / 2
"""Its multiples spread evenly over a layer, and follow no row or column of a matrix."""


class Edit(enum.Enum):
    """What a script has done to its weights before a step."""

    SMALL = enum.auto()
    """Nothing, or no more than some steps do, as clamping or Lookahead."""
    LARGE = enum.auto()
    PRUNING = enum.auto()
    """It has set weights of a matrix to zero, however small they were, and they have stayed so."""


class EditWatch:
    """Compares a sample of the weights at the end of a step and at the beginning of the next.

    The samples are read after the next backward pass, so nobody waits for a GPU to copy them. What
    a script does after every step belongs to its training, and is never a large edit.

    Args:
        layers: the layers of the flat vector.
        device: that vector's device.
    """

    def __init__(self, layers: Sequence[Layer], device: torch.device):
        layers = [layer for layer in layers if layer.numel]
        count = max(_SAMPLES // len(layers), _LAYER_SAMPLES)
        fraction_S = torch.arange(count, dtype=torch.float64, device="cpu") * _GOLDEN_RATIO % 1
        places = [layer.start + (fraction_S * layer.numel).long() for layer in layers]
        self._index_LS = torch.stack(places)
        self._device_index_LS = copied_to(self._index_LS, device)
        self._is_matrix_L = torch.tensor([len(layer.shape) > 1 for layer in layers], device="cpu")
        is_tiny = [layer.numel < _LAYER_SAMPLES for layer in layers]
        self._is_tiny_L = torch.tensor(is_tiny, device="cpu")
        self._began: HostCopy | None = None
        self._left: HostCopy | None = None
        self._steps: deque[tuple[HostCopy, HostCopy]] = deque(maxlen=_REMEMBERED_STEPS)
        self._last_edit_L = torch.zeros(len(layers), device="cpu")
        self._was_pruning = False

    def begin_step(self, params_P: torch.Tensor) -> None:
        """A step begins with these weights."""
        self._began = self._sample(params_P)

    def end_step(self, params_P: torch.Tensor) -> None:
        """The method leaves these weights to the script."""
        assert self._began is not None
        self._left = self._sample(params_P)
        self._steps.append((self._began, self._left))

    def assume_left(self, params_P: torch.Tensor) -> None:
        """Take these weights for those that were left to the script before the first step."""
        self._left = self._sample(params_P)
        # A weight that began at zero may still be so here, while another rank has trained it.
        self._was_pruning = True

    def find_edit(self, comm: Comm, params_P: torch.Tensor, usual_steps: float) -> Edit:
        """What the script has done before the step that the optimizer has just taken.

        Args:
            comm: of the program that asks.
            params_P: the weights after that step.
            usual_steps: an edit is large if it exceeds the change of so many steps in some layer.
        """
        assert self._began is not None
        assert self._left is not None
        began_LS = self._began.wait(comm)[0]
        left_LS = self._left.wait(comm)[0]
        last_edit_L = self._last_edit_L
        was_pruning = self._was_pruning
        if torch.equal(began_LS, left_LS):  # nearly always
            self._last_edit_L = torch.zeros_like(last_edit_L)
            self._was_pruning = False
            return Edit.SMALL
        self._last_edit_L = edit_L = _distance(began_LS, left_LS)
        is_zeroed_LS = (began_LS == 0) & (left_LS != 0) & self._is_matrix_L[:, None]
        self._was_pruning = bool(is_zeroed_LS.any())
        may_prune = self._was_pruning and not was_pruning
        is_unusual_L = edit_L > usual_steps * last_edit_L
        if not (may_prune or is_unusual_L.any()):
            return Edit.SMALL
        after_LS = self._sample(params_P).wait(comm)[0]  # only here a GPU is waited for
        # If the optimizer moves them again, the script must zero them after every step anyway.
        if may_prune and (after_LS[is_zeroed_LS] == 0).float().mean() > 0.5:
            return Edit.PRUNING
        step_L = self._usual_step(comm, _distance(after_LS, began_LS))
        if not (self._steps or step_L.any()):  # what `assume_left` has given is never exact
            return Edit.SMALL
        # The few sampled weights of a layer may not have moved, as in an embedding.
        is_large_L = edit_L > usual_steps * step_L.clamp(min=float(step_L.mean()))
        return Edit.LARGE if (is_large_L & is_unusual_L).any() else Edit.SMALL

    def _usual_step(self, comm: Comm, newest_L: torch.Tensor) -> torch.Tensor:
        """How far a step moves each layer, given that for the step after the edit."""
        steps = [_distance(began.wait(comm)[0], left.wait(comm)[0]) for began, left in self._steps]
        # A step that was skipped, or had a rate of zero, gives no measure.
        steps = [step_L for step_L in steps if step_L.any()]
        if not steps:
            return newest_L
        # The steps of a few weights, such as a single bias, are often near zero by chance.
        steps_NL = torch.stack(steps)
        usual_L = torch.where(self._is_tiny_L, steps_NL.amax(0), steps_NL.median(0).values)
        # A script that goes back after a spike undoes steps which were as large as the edit.
        is_calmer_L = _CALMER * newest_L < usual_L
        if newest_L.any() and 2 * is_calmer_L.sum() > usual_L.count_nonzero():
            return newest_L
        return usual_L

    def _sample(self, params_P: torch.Tensor) -> HostCopy:
        index_LS = self._index_LS if params_P.is_cpu else self._device_index_LS
        return HostCopy(params_P.take(index_LS).float())


def _distance(first_LS: torch.Tensor, second_LS: torch.Tensor) -> torch.Tensor:
    """By layer."""
    return torch.linalg.vector_norm(first_LS - second_LS, dim=1)
