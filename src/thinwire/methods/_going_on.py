"""The methods under which a script's training goes on without a lost joiner."""

from __future__ import annotations

from thinwire.methods.adsp import ADSP
from thinwire.methods.ashl import ASHL
from thinwire.methods.auto import Auto
from thinwire.methods.base import Method
from thinwire.methods.continuous import Continuous


def goes_on(kind: type[Method]) -> bool:
    """Whether it is one of them. A user's subclass may exchange in other ways."""
    return kind in (Auto, Continuous, ASHL, ADSP)
