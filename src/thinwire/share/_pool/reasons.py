"""The line that says why a model trains alone, and the line that takes it back."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum

_MAX_TAKEN_BACK = 3
"""A model that is shared and alone by turns would otherwise get two lines each time."""


class Certainty(IntEnum):
    """How firmly a reason keeps a model on the first host."""

    FOR_NOW = 1
    """The measured times speak against sharing, and may change."""

    UNTIL_LOOP_CHANGES = 2
    """No way fits the loop as it is, but the loop may begin to accumulate."""

    FOR_GOOD = 3


@dataclass(frozen=True)
class _Told:
    name: str
    reason: str
    certainty: Certainty
    line: str


class Reasons:
    """Keeps the reason that each model's user has been told.

    A model gets one line. It gets another only if a firmer reason turns up, since the earlier
    advice would then not help. `note_shared` takes the line back.

    Args:
        first: The first host's name.
        say: Prints a line on all hosts.
    """

    def __init__(self, first: str, say: Callable[[str], None]):
        self._first = first
        self._say = say
        self._told: dict[str, _Told] = {}
        self._said: set[str] = set()
        self._num_taken_back: Counter[str] = Counter()

    @property
    def lines(self) -> list[str]:
        """The lines that still hold, for a joiner that comes later."""
        return [told.line for told in self._told.values() if told.certainty > Certainty.FOR_NOW]

    def reason_of(self, name: str) -> str:
        """Why the model of this name can't be divided. Empty if that isn't known."""
        firm = (told for told in self._told.values() if told.certainty > Certainty.FOR_NOW)
        return next((told.reason for told in firm if told.name == name), "")

    def is_news(self, model: str, certainty: Certainty) -> bool:
        """Whether `tell` would say such a reason."""
        if self._num_taken_back[model] >= _MAX_TAKEN_BACK and certainty < Certainty.FOR_GOOD:
            return False
        return model not in self._told or certainty > self._told[model].certainty

    def tell(self, model: str, name: str, reason: str, certainty: Certainty) -> None:
        """Say why a model trains alone, unless as firm a reason has been said.

        Args:
            model: Tells the model from others of its name, and is equal for the folds of a search.
            name: What the user calls it.
            reason: The obstacle, and what would help.
            certainty: How long that holds.
        """
        if not self.is_news(model, certainty):
            return
        for_now = " for now" if certainty is Certainty.FOR_NOW else ""
        line = f"{name} trains on {self._first} alone{for_now}: {reason}"
        if self._num_taken_back[model] >= _MAX_TAKEN_BACK and line in self._said:
            return
        is_standing = any(told.line == line for told in self._told.values())
        self._told[model] = _Told(name, reason, certainty, line)
        self._said.add(line)
        if not is_standing:
            self._say(line)

    def note_shared(self, model: str, is_attempt: bool = False) -> None:
        """A joiner has computed some of this model's work. An attempt has yet to prove faster."""
        told = self._told.get(model)
        if told is not None and not (is_attempt and told.certainty is Certainty.FOR_NOW):
            del self._told[model]
            self._num_taken_back[model] += 1
            self._say(f"{told.name} is shared now, so the line that said otherwise no longer holds")
