"""Tells a validation without `eval()` from the passes without gradients of a training itself."""

from __future__ import annotations

from collections import deque

_RARE = 8
"""Steps between such passes from which they always count as evaluations."""

_HABIT, _REMEMBERED = 3, 16
"""Passes belong to the training if so many of the last so many have come after the very next step.
Pseudo-labels and a GAN's samples always do, and self-conditioning does in a random half of the
steps. They must not cost an exchange each time."""


class RarePasses:
    """Follows a model's forward passes in training mode that record no gradients.

    All passes between two steps get the same answer, and so do ranks that make them alike.
    """

    def __init__(self) -> None:
        self._last_step = 0
        self._own_steps = 0
        self._gaps: deque[int] = deque(maxlen=_REMEMBERED)  # in this rank's own steps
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
        # An epoch's end may come right after one of the regular validations.
        is_regular = len(self._gaps) >= 2 and min(self._gaps[-1], self._gaps[-2]) > 1
        is_habit = self._gaps.count(1) >= _HABIT
        self._is_rare = is_long_gap or ((self._own_steps > 1 or is_regular) and not is_habit)
        self._gaps.append(self._own_steps)
        self._last_step = step
        self._own_steps = 0
        return self._is_rare
