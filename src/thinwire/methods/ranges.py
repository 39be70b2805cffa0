"""Range checks of methods' settings."""

from __future__ import annotations

import math

from thinwire.errors import InputError


def check_at_least(least: float, **settings: float) -> None:
    """Raise an InputError that names the first setting that is too small or not finite."""
    for key, value in settings.items():
        if not least <= value < math.inf:
            raise InputError(f"{key} = {value}: a finite number of at least {least} is needed")
