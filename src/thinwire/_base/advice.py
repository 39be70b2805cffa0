"""Words advice so that its reader can follow it.

Whoever gives `--method`, or runs a script that has no line of thinwire, sets the method on the
command line and may not be able to edit the script. Advice to that user names flags. Advice to all
others names code.
"""

from __future__ import annotations

from typing import Any

_flags = False
_is_compared = False


def advise_flags(flags: bool) -> None:
    """Say whether the command line gives this process its method. Only launchers call this."""
    global _flags
    _flags = flags


def advise_for_comparison() -> None:
    """This process is a run of `thinwire compare`, whose verdict alone recommends a method."""
    global _is_compared
    _is_compared = True


def unless_compared(advice: str) -> str:
    """Return this advice against a loss that is only foreseen. A comparison measures that loss."""
    return "Check its final loss in the table" if _is_compared else advice


def worded(*, code: str, flags: str) -> str:
    """Return the advice for a script that calls thinwire, or for one that got `--method`."""
    return flags if _flags else code


def method_words(name: str, **settings: Any) -> str:
    """Return a method with its settings, as this user writes them.

    >>> method_words("localsgd", every=20, pace="speed")
    'method="localsgd", every=20, pace="speed"'
    >>> advise_flags(True)
    >>> method_words("localsgd", every=20, pace="speed")
    '--method localsgd:every=20:pace=speed'
    >>> advise_flags(False)
    """
    arguments = {"method": name, **settings}
    flags = {key: str(x).lower() if isinstance(x, bool) else x for key, x in settings.items()}
    return worded(
        code=", ".join(f"{key}={value!r}" for key, value in arguments.items()).replace("'", '"'),
        flags=":".join([f"--method {name}", *(f"{key}={x}" for key, x in flags.items())]),
    )
