"""Clusters, methods and seeds, as Python and the command line give them."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

from thinwire.cluster import Cluster, cluster_to_toml
from thinwire.errors import InputError

if TYPE_CHECKING:
    from thinwire.methods import Method

File: TypeAlias = str | os.PathLike[str]


def parse_methods(text: str) -> tuple[str, ...]:
    """The value of --methods."""
    methods = tuple(m.strip() for m in text.split(",") if m.strip())
    if text and not methods:
        raise InputError(f"--methods {text!r}: no method is named; give a list such as ssgd,gtopk")
    return methods


def parse_seeds(text: str) -> tuple[int, ...]:
    """The value of --seeds: a count, or a list. "7," is the list of one seed."""
    try:
        numbers = [int(part) for part in text.removesuffix(",").split(",")]
    except ValueError:
        raise InputError(
            f"--seeds {text!r}: give a count, such as 3, or a list, such as 7,8,9"
        ) from None
    if "," not in text:
        if numbers[0] < 1:
            raise InputError(f"--seeds {text}: at least 1 is needed")
        return tuple(range(numbers[0]))
    return tuple(numbers)


@contextlib.contextmanager
def cluster_name(cluster: File | Cluster) -> Iterator[str]:
    """A preset's name or a path, valid within."""
    if isinstance(cluster, str | os.PathLike):
        yield os.fspath(cluster)
        return
    if not isinstance(cluster, Cluster):
        raise InputError(f"cluster = {cluster!r}: give a preset's name, a TOML file or a Cluster")
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "cluster.toml"
        file.write_text(cluster_to_toml(cluster), "utf-8")
        yield str(file)


def method_specs(
    methods: str | Sequence[str | Method | type[Method]], for_script: bool = False
) -> tuple[str, ...]:
    if isinstance(methods, str):
        return parse_methods(methods)
    return tuple(each if isinstance(each, str) else _spec(each, for_script) for each in methods)


def _spec(method: Method | type[Method], for_script: bool) -> str:
    """A class or an instance as the command line writes it: the settings that differ, and those
    that a script would otherwise replace by its own."""
    from thinwire.methods import METHODS, Method
    from thinwire.methods._fitting import open_keys

    cls = method if isinstance(method, type) else type(method)
    if not issubclass(cls, Method):
        raise InputError(f"method {method!r}: a name, a Method class or an instance is needed")
    name = next((key for key, known in METHODS.items() if known is cls), "") or class_name(cls)
    fields = () if method is cls else dataclasses.fields(cls)
    changed = [f.name for f in fields if getattr(method, f.name) != f.default]
    changed += [key for key in open_keys(cls) if for_script and key not in changed]
    return ":".join([name, *(f"{key}={setting_text(getattr(method, key))}" for key in changed)])


def class_name(cls: type) -> str:
    if "." in cls.__qualname__:
        raise InputError(f"{cls.__qualname__}: define the class at the top level of a file or cell")
    return f"{cls.__module__}:{cls.__name__}"


def setting_text(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value, default=str)
