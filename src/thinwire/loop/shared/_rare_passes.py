"""Tells a validation without `eval()` from the passes without gradients of a training itself."""

from __future__ import annotations

_RARE = 8
"""Steps between such passes from which they count as evaluations. Pseudo-labels, a GAN's samples
and generation come more often, and must not cost an exchange each time."""


class RarePasses:
    """Follows a model's forward passes in training mode that record no gradients.

    All passes between two steps get the same answer, and so do ranks that make them alike.
    """

    def __init__(self) -> None:
        self._last_step = 0
        self._own_steps = 0
        self._num_long_gaps = 0
        self._is_rare = False

    def after_step(self) -> None:
        """This rank has taken a step."""
        self._own_steps += 1

    def is_rare(self, step: int) -> bool:
        """Count such a pass after so many global steps, and return whether it is an evaluation."""
        if not self._own_steps:
            return self._is_rare
        # Where steps go by speed, a single one of a slow rank may span many global steps.
        is_long_gap = step - self._last_step >= _RARE and self._own_steps > 1
        # An epoch's end may come soon after one of the regular validations.
        self._is_rare = is_long_gap or self._num_long_gaps >= 2
        self._num_long_gaps = self._num_long_gaps + 1 if is_long_gap else 0
        self._last_step = step
        self._own_steps = 0
        return self._is_rare
