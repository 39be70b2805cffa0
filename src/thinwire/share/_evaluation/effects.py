"""What an evaluation's step does beside returning its result.

Only the lists in which TRL's trainers collect their metrics are followed. Any other effect keeps
the batches on the first host, since a later batch, a callback or the script may read it.
"""

from __future__ import annotations

import contextlib
import gc
import inspect
import io
import itertools
import logging
import types
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import nn

from thinwire._base.torch_internals import version
from thinwire.share._errors import SEPARATE_STAGES, UndividableError
from thinwire.share._joiner.written import noting_files
from thinwire.share._script.globals import is_of_script, methods_of
from thinwire.share._script.marks import MAX_ITEMS, Items, Path, name_of
from thinwire.share._script.random import generator_digests
from thinwire.share._script.state import State
from thinwire.share._script.trainers import trainer_state
from thinwire.share._script.trees import PLAIN
from thinwire.share._trainer.effects import Kind, Record, apply_record

_METRICS = [("<trainer>", "_metrics"), ("<trainer>", "_stored_metrics")]

_ADVICE = "Returning that from `prediction_step`, and using it in `compute_metrics`, would help"

_MAX_DEPTH = 4
_MAX_OBJECTS = 2000

_SKIPPED = (type, types.ModuleType, types.FunctionType, nn.Module, torch.Tensor, logging.Logger)


def changed(name: str | Path) -> UndividableError:
    """The refusal of a step that changes something."""
    text = name if isinstance(name, str) else name_of(name)
    return UndividableError(f"its step changes {text}, which joiners can't follow", _ADVICE)


def count_writes(state: State) -> int:
    """A number that grows with each write to a trained weight, which has no mark."""
    return sum(map(version, state.params))


class Effects:
    """The first host's state during an evaluation, from the moment at which joiners get it.

    Attributes:
        watched: The lists of metrics that a step extends.
        is_known: Whether a step has shown them.

    Raises:
        UndividableError: From any method, if joiners' results would no longer be the first host's.
    """

    def __init__(self, trainer: Any, structure: str):
        self.state = trainer_state(trainer)
        self.watched: dict[Path, Kind] = {}
        self.is_known = False
        self._num_writes = count_writes(self.state)
        self._changes_between = True
        if self.state.structure != structure:
            raise UndividableError(
                "its layers have changed since the training began", SEPARATE_STAGES
            )
        if self.state.hooked:
            name = self.state.hooked[0] or "it"
            raise UndividableError(f"the script's hook on {name} would see only some batches")

    def before_step(self) -> None:
        """A collator or `compute_metrics` may change the script's state, but not the model."""
        if not self._changes_between:
            return
        paths = [path for path in self._advance() if path not in self.watched]
        self._changes_between = bool(paths)
        if in_model := [path for path in paths if not path[0].startswith("<")]:
            raise UndividableError(f"the script changes {name_of(in_model[0])} between batches")

    def after_step(self) -> None:
        """After one of the first host's own steps."""
        before = self.state.marks
        for path, mark in self._advance().items():
            if not self.is_known and path[:2] in _METRICS and _has_grown(before.get(path), mark):
                self.watched[path] = "append"
            elif path not in self.watched:
                raise changed(path)
        if count_writes(self.state) != self._num_writes:
            raise changed("a trained weight")
        self.is_known = True

    def apply(self, record: Record) -> None:
        """Have the effects of a joiner's step."""
        apply_record(self.state, self.watched, (), record)

    def _advance(self) -> dict[Path, Any]:
        earlier = self.state
        self.state = earlier.again()
        return earlier.changes(self.state)


def _has_grown(before: Any, after: Any) -> bool:
    are_lists = isinstance(before, Items) and isinstance(after, Items) and after.kind is list
    return are_lists and after.length > before.length


class Unmarked:
    """Notices effects that a `State` doesn't show: random numbers, files, libraries' objects."""

    def __init__(self, trainer: Any):
        self.has_drawn = False
        self._obstacle: UndividableError | None = None
        self._trainer = trainer
        self._objects = _objects_in_reach(trainer)
        self._is_first = True

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Around a step. In the first one, a library's object may fill its caches."""
        device = self._trainer.args.device
        objects = {} if self._is_first else self._objects
        self._is_first = False
        traces = {name: self._trace(value) for name, value in objects.items()}
        generators = generator_digests(device)
        with noting_files(self._note_file):
            yield
        if generator_digests(device) != generators:
            self.has_drawn = True
            self._note(UndividableError("its step draws random numbers, as sampling does"))
        for name, value in objects.items():
            if self._trace(value) != traces[name]:
                self._note(changed(name))

    def refuse(self) -> None:
        """Raise an UndividableError if a step has had such an effect."""
        if self._obstacle is not None:
            raise self._obstacle

    def _note(self, obstacle: UndividableError) -> None:
        self._obstacle = self._obstacle or obstacle

    def _note_file(self, *_: object) -> None:
        self._note(UndividableError("its step writes to a file", _ADVICE))

    def _trace(self, root: Any) -> list[Any]:
        """Plain values that change with an object: its numbers, lengths and files' positions."""
        trace: list[Any] = []
        level = [root]
        for _ in range(_MAX_DEPTH):
            trace += map(_extent, level)
            inner = (_contents(x) for x in level if x is not self._trainer)
            level = list(itertools.islice(itertools.chain.from_iterable(inner), _MAX_OBJECTS))
        return trace


def _extent(value: Any) -> Any:
    if type(value) in PLAIN:
        return repr(value) if type(value) is float else value  # NaN differs from itself
    if issubclass(type(value), io.IOBase):
        with contextlib.suppress(OSError, ValueError):
            return value.tell()
    return len(value) if issubclass(type(value), list | dict | set) else None


def _contents(value: Any) -> Iterable[Any]:
    kind = type(value)
    if issubclass(kind, (*_SKIPPED, io.IOBase)):
        return ()
    if issubclass(kind, list | tuple | dict | set) and len(value) > MAX_ITEMS:
        return ()
    with contextlib.suppress(TypeError):
        return list(vars(value).values())
    return gc.get_referents(value)  # as the file behind a CSV writer


def _objects_in_reach(trainer: Any) -> dict[str, Any]:
    """What the script's own code for this Trainer names, such as a metric or an open file."""
    classes = methods_of(type(trainer)) + methods_of(type(trainer.model))
    functions = [method for _, methods in classes for method in methods]
    hooks = ("prediction_step", "preprocess_logits_for_metrics", "compute_loss_func")
    functions += [getattr(trainer, name, None) for name in hooks]
    objects = dict(vars(trainer).get("_gen_kwargs", {}))  # such as a streamer
    for function in map(inspect.unwrap, filter(None, functions)):
        if not (inspect.isfunction(function) and is_of_script(function.__module__)):
            continue
        with contextlib.suppress(ValueError):  # a variable has no value yet
            variables = inspect.getclosurevars(function)
            objects.update({**variables.globals, **variables.nonlocals})
        for name in function.__code__.co_names:
            if name in vars(trainer) and name not in ("accelerator", "_metrics", "_stored_metrics"):
                objects[f"trainer.{name}"] = vars(trainer)[name]
    return {name: x for name, x in objects.items() if not issubclass(type(x), _SKIPPED)}
