"""Errors and other foreign text as the log may quote them. People pass the log on."""

from __future__ import annotations

import functools
import os
import re
import traceback
from collections.abc import Callable, Iterator
from typing import Any

_HIDDEN = "..."
_MAX_TEXT = 2000

_SHORT = 4
"""Fewer characters, as in the answer "y" or "2", are hidden only where they stand in quotes."""

_INVITATION = re.compile(r"tw1[a-z2-7]{20,}", re.I)
# A text may have been cut inside a tensor. Shapes are short lists of integers, and stay.
_TENSOR = re.compile(r"\b(tensor|array)\((?=[-\[\d]|nan|inf|True|False)[^)]*\)?")
_NUMBERS = re.compile(r"\[[\[\]\d\s,.e+-]{12,}")
_LONG_WORD = re.compile(r"[A-Za-z0-9]{20,}")
_CLASS_NAME = re.compile(r"([A-Z]++\d?[a-z]{2,}+\d?)+[A-Z]*")

_secrets: set[str] = set()


def hide(secret: str) -> str:
    """Keep this text out of the log from now on, and return it."""
    if secret.strip():
        _secrets.update([secret.strip(), repr(secret.strip())[1:-1]])
    return secret


@functools.cache
def hide_answers() -> None:
    """Hide whatever this process is told by `input` or `getpass`. An error may repeat it."""
    import getpass

    from thinwire._base.patching import patch

    def ask(plain: Callable[..., str], *args: Any, **kwargs: Any) -> str:
        return hide(plain(*args, **kwargs))

    patch("builtins.input", ask)
    patch("getpass.getpass", ask, on=getpass)


def quoted(text: str) -> str:
    """The text without invitations, tokens, typed answers and the values of tensors.

    >>> quoted("size [16, 3, 224, 224] for tensor([1., 2.]) with password=made-up")
    'size [16, 3, 224, 224] for tensor(...) with ...'
    """
    from thinwire._base.secrets import holds_secret, is_secret_setting

    def unless_secret(word: re.Match[str]) -> str:
        runs = [run for run in _LONG_WORD.findall(word[0]) if not _CLASS_NAME.fullmatch(run)]
        is_random = any(is_secret_setting("pass", run) for run in runs)
        return _HIDDEN if is_random or holds_secret(word[0]) else word[0]

    variables = [value for name, value in os.environ.items() if is_secret_setting(name, value)]
    # The shell's PWD is no password.
    for secret in sorted({*_secrets, *variables} - {os.environ.get("PWD", "")}, key=len)[::-1]:
        text = text.replace(secret if len(secret) >= _SHORT else repr(secret), _HIDDEN)
    text = _INVITATION.sub(_HIDDEN, text[: 2 * _MAX_TEXT])
    text = _NUMBERS.sub(_unless_values, _TENSOR.sub(rf"\1({_HIDDEN})", text))
    return re.sub(r"\S{8,}", unless_secret, text)[:_MAX_TEXT]


def _unless_values(numbers: re.Match[str]) -> str:
    end = numbers[0].rfind("]") + 1 or len(numbers[0])
    inside = numbers[0][:end]
    is_shape = "." not in inside and len(re.findall(r"\d+", inside)) <= 8
    return numbers[0] if is_shape else f"[{_HIDDEN}]{numbers[0][end:]}"


def chain_of(error: BaseException) -> Iterator[BaseException]:
    """An error and those that have led to it, also where `raise ... from None` hides them."""
    seen: set[int] = set()
    cause: BaseException | None = error
    while cause is not None and id(cause) not in seen:
        seen.add(id(cause))
        yield cause
        cause = cause.__cause__ or cause.__context__


def frames_of(error: BaseException) -> str:
    """A line for each frame. The source and the variables are left out, since they hold secrets."""
    return "".join(
        f'  File "{frame.f_code.co_filename}", line {line}, in {frame.f_code.co_name}\n'
        for frame, line in traceback.walk_tb(error.__traceback__)
    )


def traceback_of(error: BaseException) -> str:
    """The tracebacks of an error's causes, and then its own."""
    return "\nThat has led to the next error.\n".join(
        f"Traceback (most recent call last):\n{frames_of(link)}{_message_of(link)}"
        for link in reversed(list(chain_of(error)))
    )


def _message_of(error: BaseException) -> str:
    try:
        return f"{type(error).__name__}: {quoted(str(error))}"
    except Exception:  # printing a tensor fails once its GPU has
        return type(error).__name__
