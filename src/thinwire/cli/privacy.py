"""What the verbs of `fed` and `skin` have in common about privacy."""

from __future__ import annotations

import sys

from thinwire._base.printing import progress
from thinwire.errors import InputError

CLASSES_HELP = (
    "With --epsilon, name the model's classes, separated by commas, so that they don't depend on "
    "the data. Without this, a class of fewer than five patients is refused."
)


def class_list(text: str) -> list[str]:
    """The names in the value of --classes."""
    if not (names := [name.strip() for name in text.split(",") if name.strip()]):
        raise InputError("--classes names no class: give NAME,NAME")
    return names


def ask_staff(question: str) -> bool:
    """Wait for yes or no on the standard input. Its end counts as no."""
    while True:
        progress().print(f"{question} Type yes or no, then Enter:")
        line = sys.stdin.readline() if sys.stdin else ""
        if (answer := line.strip().lower()) in ("y", "yes", "n", "no") or not line:
            return answer.startswith("y")
