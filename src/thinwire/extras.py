"""Optional packages: the error for one that is not installed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from thinwire._base.installing import install_command
from thinwire.errors import InputError


@contextmanager
def needs(package: str, purpose: str) -> Iterator[None]:
    """Turn a failed import into an `InputError` with the command that installs the package.

    The command names this Python, since `make` installs into an environment that is not activated.
    It names the package and not the extra, since thinwire is not on PyPI.
    """
    try:
        yield
    except ImportError as error:
        command = install_command(package)
        raise InputError(f"{purpose} needs {package} ({error}). Install it: {command}") from error
