"""The packages that a program needs on the first host, and how a joiner's differ from them."""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import re
import sys
from collections.abc import Mapping, Sequence
from importlib import metadata

from thinwire._base.installing import BUILT_FOR_TORCH, install_command
from thinwire.errors import InputError
from thinwire.hosts._messages import Package

_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,98}[A-Za-z0-9])?")
_ARCHIVE = re.compile(r".*\.(whl|zip|tar|tgz|tbz|txz|tlz|gz|bz2|xz|lz|lzma)", re.I)
"""pip takes such a name for a file."""
_VERSION = re.compile(r"[0-9][A-Za-z0-9.!_-]{0,49}")

_LOADED_BY = {
    "transformers": ("accelerate",),
    "peft": ("transformers", "accelerate"),
    "trl": ("transformers", "accelerate", "datasets", "peft"),
    "llamafactory": ("transformers", "accelerate", "datasets", "peft", "trl"),
}
"""Libraries that load others only when they train, so that no script names those."""


_owners = functools.cache(metadata.packages_distributions)
"""Takes a second, so it is asked only for a module that is not named as its distribution."""


def packages_of(modules: Mapping[str, bool]) -> list[Package]:
    """The installed distributions that bring these top-level modules, and torch.

    Args:
        modules: each module, with whether the program can't start without it.
    """
    implied = {other: False for name in modules for other in _LOADED_BY.get(name, ())}
    wanted = {**implied, **modules, "torch": True}
    packages: dict[str, Package] = {}
    for module, required in sorted(wanted.items(), key=lambda pair: (pair[1], pair[0])):
        if module in sys.stdlib_module_names or module == "thinwire":
            continue
        if not _is_importable(module):
            continue
        name = module if _version(module) else next(iter(_owners().get(module, ())), module)
        if version := _version(name):
            packages[name] = Package(
                name, version, module, required, _is_from_source(name), _oldest_python(name)
            )
    return sorted(filter(_is_plain, packages.values()), key=lambda package: package.name.lower())


def compare_packages(
    packages: Sequence[Package],
    first: str,
    own: str,
    *,
    strict: bool,
    python: tuple[int, int] | None = None,
) -> str:
    """Name what is missing or unlike here, with the command that mends it. Imports nothing.

    Args:
        packages: as the first host has sent them.
        first: the first host's name.
        own: this host's name.
        strict: whether a missing package that the program requires is an error.
        python: The first host's version of Python. Under another, the command leaves out the
            versions that may not exist for this one.

    Returns:
        A warning, or nothing.

    Raises:
        InputError: such a package is missing, or a name is not that of a package.
    """
    if strange := [package for package in packages if not _is_plain(package)]:
        raise InputError(f"{first} names a package that can't be one: {strange[0]!r}")
    differences, pins, sources, fatal = [], [], [], False
    own_python = sys.version_info[:2]
    other_python = python if python != own_python else None
    unmatched = []
    for package in packages:
        version = _version(package.name)
        if not version and not _is_importable(package.module):
            differences.append(f"{package.name} is missing")
            fatal |= strict and package.required
        elif version and version != package.version:
            differences.append(f"{package.name} is {version}, not {package.version}")
        else:
            continue
        if package.name.lower() in BUILT_FOR_TORCH:  # this host's torch decides their versions
            pins += [] if version else [package.name.lower()]
        elif package.from_source:
            sources.append(f"install {package.name} from the same source as on {first}")
        elif other_python and not (package.oldest_python and package.oldest_python <= own_python):
            pins += [] if version else [package.name]
            unmatched.append(f"{package.name} {package.version}")
        else:
            pins.append(f"{package.name}=={package.version}")
    if not differences:
        return ""
    commands = [install_command(*pins)] if pins else []
    steps = "".join(f"\n  {step}" for step in (*commands, *sources))
    text = f"{own}'s packages differ from {first}'s: {'; '.join(differences)}."
    if other_python:
        theirs, ours = (f"Python {major}.{minor}" for major, minor in (other_python, own_python))
        text += f" {first} has {theirs}, and {own} has {ours}."
        if unmatched:
            text += f" To get {', '.join(unmatched)}, use {theirs} on {own} too."
    if fatal:
        raise InputError(f"{text} Run this on {own}, and join again:{steps}")
    if unmatched and not steps:
        return f"{text} The run starts all the same."
    if not steps:
        return f"{text} The run starts all the same: each host keeps the torch that suits its GPU."
    aim = "For the rest" if unmatched else "To match them"
    return f"{text} The run starts all the same. {aim}, run this on {own}:{steps}"


def _is_from_source(name: str) -> bool:
    distribution = metadata.distribution(name)
    by_conda = (distribution.read_text("INSTALLER") or "").strip() == "conda"
    return not by_conda and distribution.read_text("direct_url.json") is not None


def _oldest_python(name: str) -> tuple[int, int] | None:
    """None unless its wheel suits any Python, and it names a floor and nothing else."""
    distribution = metadata.distribution(name)
    if "Tag: py3-none-" not in (distribution.read_text("WHEEL") or ""):
        return None
    (required, *_) = distribution.metadata.get_all("Requires-Python") or [">=3.0"]
    floor = re.fullmatch(r">= *(\d+)\.(\d+)(\.\d+)?", required)
    return (int(floor[1]), int(floor[2])) if floor else None


def _version(name: str) -> str:
    """Without the build, as in +cpu: a host's own build suits its own cards."""
    with contextlib.suppress(metadata.PackageNotFoundError, ValueError):
        return (metadata.version(name) or "").partition("+")[0]
    return ""


def _is_importable(module: str) -> bool:
    """Another distribution may bring the module, as opencv-python-headless does."""
    with contextlib.suppress(ImportError, ValueError):
        spec = importlib.util.find_spec(module)
        return spec is not None and spec.origin is not None  # a folder of data has no origin
    return False


def _is_plain(package: Package) -> bool:
    """Whether pip would read a name and a version, and no option, address or file."""
    return bool(
        _NAME.fullmatch(package.name)
        and _VERSION.fullmatch(package.version)
        and not _ARCHIVE.fullmatch(package.version)
        and package.module.isidentifier()
    )
