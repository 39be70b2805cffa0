"""On a joiner, what takes the place of a value that the script has changed and that can't be sent.

Most such values never enter a pass, as a new `compute_metrics` or a long list of losses doesn't.
No comparison of results can prove that, since a new threshold changes only some batches. So the
joiner hides its outdated value behind a *placeholder*, and a pass that uses one doesn't count.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from typing import Any, NoReturn, Self

from thinwire.share._errors import UndividableError
from thinwire.share._script.devices import is_out_of_memory
from thinwire.share._script.globals import is_of_script

_used: list[str] = []
"""The names of the placeholders that the present pass has used. A joiner runs one at a time."""

_inspected: list[str] = []
"""The last one whose class or private attribute a library has asked for, as a rule harmlessly."""


def unfollowed(name: str) -> UndividableError:
    """The refusal of a pass that needs a value which hasn't reached the joiner."""
    return UndividableError(
        f"the script has changed {name}, which joiners can't follow",
        "Setting it before the training, and changing only numbers or tensors later, would help",
    )


class Placeholder:
    """Raises an `UndividableError` at any use. A reading of the model sees the value behind it.

    Args:
        name: The path, as the user would write it.
        original: The joiner's own value, to which the script may return.
        is_true: The truth of the first host's value, for `if self.compute_metrics:`.
    """

    __slots__ = ("_is_true", "_name_of_path", "_original")

    def __init__(self, name: str, original: Any, is_true: bool):
        self._name_of_path = name
        self._original = original
        self._is_true = is_true

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        _used.append(self._name_of_path)
        raise unfollowed(self._name_of_path)

    __call__ = __iter__ = __len__ = __contains__ = __getitem__ = __setitem__ = _refuse
    __eq__ = __enter__ = __exit__ = __fspath__ = _refuse
    __hash__ = object.__hash__

    def _note_inspection(self) -> None:
        if not str(sys._getframe(2).f_globals.get("__name__")).startswith("thinwire."):
            _inspected[:] = [self._name_of_path]

    def __str__(self) -> str:
        self._refuse()

    def __bool__(self) -> bool:
        return self._is_true

    def __deepcopy__(self, _: object) -> Self:
        return self

    def __getattribute__(self, name: str) -> Any:
        # Libraries run `isinstance` over all attributes. The script's own test decides something.
        if name == "__class__":
            if is_of_script(sys._getframe(1).f_globals.get("__name__")):
                self._refuse()
            self._note_inspection()
        return object.__getattribute__(self, name)

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # as when torch asks each argument whether it is a tensor's kin
            self._note_inspection()
            raise AttributeError(name)
        self._refuse()


def original_of(value: Any) -> Any:
    """The value behind a placeholder. Any other value stays as it is."""
    return value._original if type(value) is Placeholder else value


@contextlib.contextmanager
def refusing_placeholders(names: list[str]) -> Iterator[None]:
    """Raises an `UndividableError` if the block uses a placeholder, even if it catches the error.

    Args:
        names: Those of the placeholders that lie in the model.
    """
    _used.clear()
    _inspected.clear()
    try:
        yield
    except Exception as error:
        # Native code calls no method of an argument, and only complains of its type.
        is_complaint = isinstance(error, TypeError | ValueError | RuntimeError)
        if names and is_complaint and Placeholder.__name__ in str(error):
            _used.append(" or ".join(names))
        is_ours = type(error).__module__.startswith("thinwire.")
        if not (is_ours or is_out_of_memory(error)):
            _used.extend(_inspected)  # as when a library asserts the class of what it holds
        if not _used:
            raise
    if _used:
        raise unfollowed(_used[0])
