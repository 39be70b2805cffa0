"""The one way in which thinwire changes another library while it runs.

    patch("torch.GradScaler.scale", around)                      # for the whole process
    patch("transformers.Trainer.train", around, on=trainer)      # for one object
    with substitute("torch.autocast", other): ...                # another value, for a while

Every target must be in the registry (`patches.py`). Its row says what happens if a release of the
library lacks the name: an error or a warning that names the lost feature.
"""

from __future__ import annotations

import contextlib
import functools
import glob
import inspect
import os
import pkgutil
import sys
import threading
import warnings
import weakref
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import compress, filterfalse
from types import BuiltinFunctionType, ModuleType
from typing import Any, TypeAlias

from thinwire._base.patches import row_of
from thinwire._base.system.kind import in_forked_children
from thinwire.errors import InputError

_ABSENT: Any = object()


class Patch:
    """A change that is in place. Call it, or leave its `with` block, to undo it.

    Patches may be undone in any order. One that another library has wrapped since stays in place,
    and then only passes calls on.
    """

    def __init__(self, owner: Any = None, name: str = ""):
        self._owner, self._name, self._key = owner, name, (id(owner), name)
        self._value = self._before = _ABSENT
        self._below: Patch | None = None
        self.undone = False

    def apply(self, value: Any) -> Patch:
        """Put the value in place."""
        self._value, self._before = value, vars(self._owner).get(self._name, _ABSENT)
        self._below, _topmost[self._key] = _topmost.get(self._key), self
        self._assign(value)
        return self

    @property
    def wrapper(self) -> Any:
        """The value that is in place; None if the library lacks the name."""
        return None if self._value is _ABSENT else self._value

    def _assign(self, value: Any) -> None:
        if isinstance(self._owner, type):
            if value is _ABSENT:
                delattr(self._owner, self._name)
            else:
                setattr(self._owner, self._name, value)
        elif value is _ABSENT:
            del vars(self._owner)[self._name]
        else:
            vars(self._owner)[self._name] = value  # past the object's own `__setattr__`

    def __call__(self) -> None:
        self.undone, top = True, _topmost.get(self._key)
        while top and top.undone and vars(top._owner).get(top._name, _ABSENT) is top._value:
            top._assign(top._before)
            top._value = None  # a wrapper and its patch would wait for the collector of cycles
            top = top._below
        if top is None:
            _topmost.pop(self._key, None)
        else:
            _topmost[self._key] = top

    def __enter__(self) -> None:
        return None

    def __exit__(self, *_: Any) -> None:
        self()


# Weak, because a patch that nobody holds is never undone, and must not keep its object alive.
_topmost: weakref.WeakValueDictionary[tuple[int, str], Patch] = weakref.WeakValueDictionary()


def patch(target: str, around: Callable[..., Any], *, on: Any = None, needs: str = "") -> Patch:
    """Make a function or method call `around(plain, *args, **kwargs)`.

    Args:
        target: the dotted name under which the registry lists the function.
        around: gets `self` as an argument where a class is patched, and not where an object is.
        on: the object, class or module to change; by default the one that `target` names.
        needs: names of parameters that the function must have, separated by spaces.

    Raises:
        InputError: the library lacks the function, and its row doesn't allow that.
    """
    owner, name = _locate(target, on, needs)
    applied = Patch(owner, name)
    if owner is None:
        return applied
    if owner is os:
        _let_glob_follow(name)
    declared = inspect.getattr_static(owner, name) if isinstance(owner, type) else None
    kind = type(declared) if isinstance(declared, classmethod | staticmethod) else None
    plain = getattr(owner, name).__func__ if kind is classmethod else getattr(owner, name)

    @functools.wraps(plain)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return plain(*args, **kwargs) if applied.undone else around(plain, *args, **kwargs)

    return applied.apply(kind(wrapper) if kind else wrapper)


def _let_glob_follow(name: str) -> None:
    """`Path.glob` of Python 3.13 keeps the functions of `os` that it has found at its import."""
    kept = getattr(getattr(glob, "_StringGlobber", None), name, None)
    if isinstance(kept, BuiltinFunctionType):
        patch(f"glob._StringGlobber.{name}", lambda _, path: getattr(os, name)(path))


def substitute(target: str, value: Any, *, on: Any = None) -> Patch:
    """Give an attribute another value. The arguments and errors are those of `patch`."""
    owner, name = _locate(target, on)
    return Patch() if owner is None else Patch(owner, name).apply(value)


@contextlib.contextmanager
def unpatched(owner: Any) -> Iterator[None]:
    """Within, an object has its own attributes again, so that it can be stored."""
    with contextlib.ExitStack() as undo:
        for top in [each for each in _topmost.values() if each._owner is owner]:
            lowest = top
            while lowest._below is not None:
                lowest = lowest._below
            if vars(owner).get(top._name, _ABSENT) is top._value:
                top._assign(lowest._before)
                undo.callback(top._assign, top._value)
        yield


def _locate(target: str, owner: Any, needs: str = "") -> tuple[Any, str]:
    """The target's owner and attribute. The owner is None where a name may be missing, and is."""
    row, (home, _, name) = row_of(target), target.rpartition(".")
    if owner is None:
        try:
            owner = pkgutil.resolve_name(home)
        except (ImportError, AttributeError):
            owner = None
    if owner is not None and hasattr(owner, name) and _takes(getattr(owner, name), needs):
        return owner, name
    if row.if_missing != "skip":
        library = target.partition(".")[0]
        release = f"{library} {getattr(sys.modules.get(library), '__version__', '')}".strip()
        problem = (
            f"{release} has no {target}{needs and ' with the expected arguments'}, which thinwire "
            f"changes {row.why}. Update thinwire, or install the release of {library} that "
            "thinwire's requirements pin"
        )
        if row.if_missing == "raise":
            raise InputError(problem)
        warnings.warn(f"thinwire: {problem}", stacklevel=3)
    return None, name


def _takes(function: Any, parameters: str) -> bool:
    return not parameters or set(parameters.split()) <= set(inspect.signature(function).parameters)


# Functions that scripts import by name.

_wrappers: dict[Any, Callable[..., Any]] = {}
"""By plain function. A module that imports a wrapper keeps it, so each is made only once."""

_arounds: dict[Any, list[Callable[..., Any]]] = {}
"""By wrapper."""

_Place: TypeAlias = tuple[dict[str, Any], str, Callable[..., Any]]
"""A module's names, one of them, and the wrapper that belongs there."""

_searched: dict[Any, tuple[set[str], dict[str, list[_Place]]]] = {}
"""By the wrappers of one call: the modules searched, and the places in those that have any."""

_indexed: dict[int, tuple[dict[str, Any], int, Sequence[int]]] = {}
"""By the id of a module's names: those, their number, and the identities of the callables."""

_identity = object.__hash__
"""In place of `id`, of which each call also calls any audit hook."""


def patch_everywhere(
    module: str, names: Iterable[str], around: Callable[..., Any], all_threads: bool = False
) -> Callable[[], None]:
    """Patch a module's public functions, also in every module that has imported them by name.

    Calls from thinwire itself, from other threads and from forked children are not routed.

    Args:
        module: the dotted name of the functions' module.
        names: the functions, each of which the registry lists.
        around: called as `around(name, plain, *args, **kwargs)`.
        all_threads: whether to route the calls of other threads and of forked children after all.

    Returns:
        How to undo it.
    """
    home, thread = pkgutil.resolve_name(module), this_thread()

    def here(name: str, plain: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if all_threads or this_thread() == thread:
            return around(name, plain, *args, **kwargs)
        return plain(*args, **kwargs)

    present = [name for name in names if _locate(f"{module}.{name}", home)[0]]
    wrappers = [_wrapper_of(name, getattr(home, name)) for name in present]
    for wrapper in wrappers:
        _arounds[wrapper].append(here)
    for namespace, key, wrapper in _places(home, wrappers):
        if namespace.get(key) is vars(wrapper)["__wrapped__"]:
            namespace[key] = wrapper

    def undo() -> None:
        for wrapper in wrappers:
            _arounds[wrapper].remove(here)
        for namespace, key, wrapper in _places(home, wrappers):
            if namespace.get(key) is wrapper and not _arounds[wrapper]:
                namespace[key] = vars(wrapper)["__wrapped__"]

    return undo


def this_thread() -> tuple[int, int]:
    """Tells the caller from other threads and from forked children."""
    return _pid, threading.get_ident()


def _note_fork() -> None:
    global _pid
    _pid = os.getpid()


# Each step asks several times, and `os.getpid` is a system call.
_pid = os.getpid()
in_forked_children(_note_fork)


def _wrapper_of(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    import torch

    from thinwire._base.torch_internals import never_compile

    if function in _arounds:
        return function
    if function not in _wrappers:

        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling():
                return function(*args, **kwargs)
            call = function
            if not sys._getframe(1).f_globals.get("__name__", "").startswith("thinwire."):
                for around in _arounds[wrapper]:
                    call = functools.partial(around, name, call)
            return call(*args, **kwargs)

        # A graph may hold a collective. Where it ends at the call, this runs as Python.
        never_compile(wrapper)
        _wrappers[function], _arounds[wrapper] = wrapper, []
    return _wrappers[function]


def _places(home: ModuleType, wrappers: Sequence[Callable[..., Any]]) -> list[_Place]:
    """Where modules name these functions, wrapped or not. torch's own modules are left out, so that
    a function which calls another is seen once."""
    seen, by_module = _searched.setdefault(tuple(wrappers), (set(), {}))
    meant = {_identity(x): own for own in wrappers for x in (own, vars(own)["__wrapped__"])}
    # A script may import anything at any time; a library has done so when it is loaded.
    for name in [*filterfalse(seen.__contains__, list(sys.modules)), "__main__", home.__name__]:
        seen.add(name)
        module: Any = sys.modules.get(name)
        if not issubclass(type(module), ModuleType) or (
            module is not home and name[:6] == "torch."
        ):
            continue
        names = ModuleType.__getattribute__(module, "__dict__")  # a lazy module stays unloaded
        if name == "__main__" or module is home or not meant.keys().isdisjoint(_callables(names)):
            now = names.copy()
            keys = compress(now, map(meant.__contains__, map(_identity, now.values())))
            by_module[name] = [(names, key, meant[_identity(now[key])]) for key in keys]
    return [place for places in by_module.values() for place in places]


def _callables(names: dict[str, Any]) -> Sequence[int]:
    """The identities of what a module can call. One search serves all groups of functions."""
    _, size, identities = _indexed.get(id(names), (names, -1, ()))
    if size != len(names):
        identities = array("q", map(_identity, filter(callable, list(names.values()))))
        _indexed[id(names)] = names, len(names), identities
    return identities
