"""Reading and writing the TOML files of this package."""

from __future__ import annotations

import tomllib
from typing import TypeVar

import msgspec

from thinwire.errors import InputError

T = TypeVar("T")


def parsed(text: str, kind: type[T], source: str, *, strict: bool = True) -> T:
    """A file's text as a struct.

    Args:
        text: the TOML.
        kind: a struct type of msgspec.
        source: named in errors.
        strict: whether a string doesn't do for a number.

    Raises:
        InputError: not TOML, a missing or unknown key, a value of another type.
    """
    try:
        return msgspec.convert(tomllib.loads(text), kind, strict=strict)
    except tomllib.TOMLDecodeError as error:
        raise InputError(f"{source}: not TOML: {error}") from None
    except msgspec.ValidationError as error:
        raise InputError(f"{source}: {error}") from None
