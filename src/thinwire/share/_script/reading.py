"""The walk through a model and the script's functions that finds the model's state."""

from __future__ import annotations

import contextlib
import functools
import gc
import operator
import random
import types
import weakref
from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, cast

import numpy as np
import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from thinwire._base.torch_internals import BatchNorm
from thinwire.share import _time
from thinwire.share._script.adapters import with_adapters
from thinwire.share._script.consumables import Consumable, is_consumable
from thinwire.share._script.fingerprints import Identity, hooks_of
from thinwire.share._script.flat import FlatAttributes
from thinwire.share._script.globals import (
    class_attributes,
    code_name,
    global_names,
    holds_settings,
    is_of_script,
    may_collect,
    methods_of,
)
from thinwire.share._script.libraries import (
    FRAMEWORKS,
    MAX_OBJECTS,
    Alias,
    followed_attributes,
    is_bulky,
    is_service,
    may_enter,
)
from thinwire.share._script.marks import (
    GENERATORS,
    MAX_ITEMS,
    Absent,
    Array,
    Code,
    Digests,
    Drawn,
    Items,
    Kept,
    Marks,
    Path,
    is_table,
    name_of,
)
from thinwire.share._script.modules import CALL_HOOKS, Modules, read_modules, unwrapped
from thinwire.share._script.placeholders import Placeholder, original_of
from thinwire.share._script.snapshot import Places, Snapshot
from thinwire.share._script.trees import PLAIN, plain_data
from thinwire.share._script.views import Views, has_lasting_view

_MAX_RESTORED = 1 << 18
_USUAL_DEPTH = 5
"""What lies deeper is read as sparingly as a library's object is."""

_MAX_DEPTH = 32
_BATCH = 256
"""Attributes whose marks are made anew when one of them changes."""

_MAX_UPDATES = 64
"""Readings in a row that build on a snapshot. Another thread may have written while it was made."""

_RENEWED = ("objects", "_memory", "_contents", "_leaves", "_holders")
"""The tables to which an update writes. It shares all others with the earlier reading."""

HOOKS = "<hooks>"
OUTSIDE = "<module "
"""Begins the name of a module that the code reaches, and that is no part of the model."""

_FUNCTIONS = (types.FunctionType, types.BuiltinFunctionType, types.MethodType, functools.partial)
_ATOMS = frozenset(PLAIN)
_LEAVES = (*PLAIN, list, tuple, torch.Tensor, np.ndarray, np.number, Enum)
_CONTAINERS = (list, tuple, set, dict, deque)
_GLOBAL_RANDOM = getattr(random.random, "__self__", None)
_LIGHTNING_PROGRESS = (
    "fit_loop.epoch_progress.current",
    "fit_loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total",
    "fit_loop.epoch_loop.manual_optimization.optim_step_progress.total",
)


class _GrownError(Exception):
    """An update has met an object that the earlier reading hasn't walked through."""


@dataclass
class _Memo:
    """What one reading of a model leaves for the next, which verifies it before any use.

    Attributes:
        recent: The last readings. One that somebody still holds only needs an update.
        moves: How often each tensor has been replaced or written to.
    """

    digests: Digests = field(default_factory=Digests)
    flat: dict[Path, FlatAttributes] = field(default_factory=dict)
    recent: list[weakref.ref[Reading]] = field(default_factory=list)
    moves: Counter[Path] = field(default_factory=Counter)


_memos: weakref.WeakKeyDictionary[nn.Module, _Memo] = weakref.WeakKeyDictionary()


@contextlib.contextmanager
def _without_collecting() -> Iterator[None]:
    """Thousands of new marks would reach the oldest generation, whose collection takes 0.3 s."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


class Reading:
    """Finds a model's state, or updates an earlier reading that somebody still holds.

    Args:
        roots: The model under the name "", and then any further modules or holders of attributes.
        untrained: The ids of parameters that need gradients but aren't trained, as a teacher's.

    Attributes:
        marks: For each path, a value that `same` compares. These keep no model alive.
        objects: For each mark that isn't the value itself, the tensor or container.
        identities: For each function or other object, what changes when the script replaces it.
            That is only the class where the object's contents have marks. These keep nothing alive.
        inner: The paths of the libraries' objects that were entered, and of all holders in them.
            Each has the path of its outermost such object.
        aliases: By its id, each object whose attributes have marks.
        stateful: The paths of the objects that have a `state_dict` and no marks, as optimizers do.
        trained: The parameters that need gradients, each once.
        frozen: The other parameters, also those of modules outside the model.
        norms: The batch norms that use the batch's statistics. Their buffers have no marks.
        attached: The paths of the parameters that have attributes, such as quantised scales.
        hooked: The names of the modules that have a hook by which the script may collect values.
        seconds: The time that reading it has taken.
    """

    @_without_collecting()
    def __init__(self, roots: Mapping[str, Any], untrained: Container[int] = ()):
        began = _time.now()
        self.roots = roots
        self._untrained = untrained
        memo = self._memo = _memos.setdefault(roots[""], _Memo())
        memo.digests = Digests(memo.digests)
        earlier = next(filter(None, map(operator.call, reversed(memo.recent))), None)
        if not (earlier and self._update(earlier)):
            earlier = None
            self._read()
        self.marks = self._copy_values(earlier)
        memo.digests.finish()
        memo.recent = [*filter(operator.call, memo.recent), weakref.ref(self)]
        self.seconds = _time.now() - began

    @property
    def consumables(self) -> list[Path]:
        """The paths of the iterators, queues and open files."""
        return [path for path in self._leaves if type(self.marks[path]) is Consumable]

    def _copy_values(self, earlier: Reading | None) -> Marks:
        """The marks that were just made, with copies in place of their views of tensors."""
        marks = self._marks
        self._marks = {}
        leaves = {path: x for path in self._leaves if type(x := marks[path]) is Kept}
        for copies in Views(leaves).copies():
            marks.update(copies.marks())
        lasting = self._views.copies()
        if earlier is not None:
            return earlier.marks.updated(marks, lasting)
        for copies in lasting:
            marks.update(copies.blanks)
        return Marks(marks, lasting)

    def _read(self) -> None:
        self._marks: dict[Path, Any] = {}
        self.objects: dict[Path, Any] = {}
        self.identities: dict[Path, object] = {}
        self.inner: dict[Path, Path] = {}
        self.stateful: list[Path] = []
        self.trained: dict[Path, torch.Tensor] = {}
        self.modules: dict[str, nn.Module] = {}
        self.frozen: dict[Path, nn.Parameter] = {}
        self.norms: list[Any] = []
        self.hooked: list[str] = []
        self.attached: set[Path] = set()
        self._mentioned: set[tuple[int, str]] = set()
        self._holders: dict[Path, Any] = {}
        self._memory: dict[Path, torch.Tensor] = {}
        self._contents: dict[Path, Any] = {}
        self._leaves: dict[Path, Any] = {}  # whose marks may change while they stay the same object
        self._seen: set[int] = set(map(id, self.roots.values()))
        self.aliases: dict[int, Alias] = {}
        self._num_inner: Counter[Path] = Counter()
        self._visited: set[nn.Module] = set()
        self._outside: dict[str, nn.Module] = {}
        self._flat: dict[Path, FlatAttributes] = {}
        self._places = Places()
        self._structure: tuple[list[torch.Size], str] | None = None
        self._num_updates = 0
        self._add_roots()
        self._memo.flat = self._flat
        lasting = {path: self._leaves.pop(path) for path in filter(self._lasts, self._memory)}
        self._views = Views({path: self._marks[path] for path in lasting}, lasting)
        self._snapshot = None
        with contextlib.suppress(Exception):  # TorchScript's tables are no dicts
            self._snapshot = Snapshot(self._places)

    def _lasts(self, path: Path) -> bool:
        return self._memo.moves[path] < 2 and has_lasting_view(self.objects[path])

    def _update(self, earlier: Reading) -> bool:
        """Take over an earlier reading, if no more than values have changed since."""
        roots = [[(name, id(x)) for name, x in state.roots.items()] for state in (self, earlier)]
        is_alike = roots[0] == roots[1] and self._untrained == earlier._untrained
        if not is_alike or earlier._num_updates >= _MAX_UPDATES:
            return False
        if not (renewed := earlier._snapshot and earlier._snapshot.renewed()):
            return False
        snapshot, replaced = renewed
        moved = [*earlier._views.stale(), *(x for x in replaced if x in earlier._views.tensors)]
        self._memo.moves.update(moved)
        if moved or not all(earlier._may_replace(x, *pair) for x, pair in replaced.items()):
            return False
        for name, value in vars(earlier).items():
            vars(self).setdefault(name, value.copy() if name in _RENEWED else value)
        self._snapshot = snapshot
        self._places = Places()
        self._num_updates += 1
        for path in replaced:
            for table in (self.objects, self._memory, self._contents, self._leaves):
                table.pop(path, None)
        leaves = self._leaves | {path: new for path, (_, new) in replaced.items()}
        self._marks = dict.fromkeys(leaves, Absent)
        try:
            for path, value in leaves.items():
                (self._add_tensor if isinstance(value, nn.Parameter) else self._add)(path, value)
            self._add_progress()
        except _GrownError:
            return False
        has_grown = not all(map(earlier.marks.__contains__, self._marks))
        return not has_grown and all(self._marks[path] is not Absent for path in leaves)

    def _may_replace(self, path: Path, old: Any, new: Any) -> bool:
        """Whether no other mark depends on which of the two values lies at a path."""
        are_leaves = all(
            isinstance(x, _LEAVES) and not isinstance(x, nn.Parameter) and id(x) not in self._seen
            for x in (old, new)
        )
        are_leaves |= is_consumable(old) and is_consumable(new)  # as when a guard comes or goes
        return are_leaves and path in self.marks and path[-1] != "training"

    def _enter(self, holder: object) -> None:
        """Before walking through an object for the first time."""
        if self._num_updates:
            raise _GrownError
        self._seen.add(id(holder))

    def _add_roots(self) -> None:
        roots = self.roots
        trees = [self._visit(x, prefix) for prefix, x in roots.items() if isinstance(x, nn.Module)]
        self._tree = trees[0] = with_adapters(trees[0])  # the model's
        self._visited.update(self._tree.modules)
        for tree in trees:
            self.modules.update(zip(tree.names, tree.modules, strict=True))
        # First, since a module that is only reached by an attribute may share these parameters.
        for tree in trees:
            self._add_parameters(tree)
        for tree in trees:
            self._add_modules(tree)
        for prefix, root in roots.items():
            if not isinstance(root, nn.Module):
                self._add_table((prefix,), root, vars(root))
        for cls in dict.fromkeys(map(type, [*self.modules.values(), *roots.values()])):
            self._add_class(cls)
        self._add_progress()

    def _visit(self, root: nn.Module, prefix: str) -> Modules:
        if self._num_updates:
            raise _GrownError
        tree = read_modules(unwrapped(root), prefix, self._visited)
        self._visited.update(tree.modules)
        return tree

    def _add_parameters(self, tree: Modules) -> None:
        params = list(tree.parameters())
        self._places.add_field(params, "requires_grad")
        self._places.sequences += map(vars, params)
        for name, module in tree.having("_parameters"):
            for key, param in vars(module)["_parameters"].items():
                if param is not None and id(param) not in self._seen:
                    self._seen.add(id(param))
                    is_trained = param.requires_grad and id(param) not in self._untrained
                    if is_trained and name in self.modules:
                        self.trained[name, key] = param
                    else:
                        self.frozen[name, key] = param
                        self._add_tensor((name, key), param)
                    if vars(param):
                        self.attached.add((name, key))

    def _add_modules(self, tree: Modules) -> None:
        tree.add_to(self._places)
        for name, module in tree.having("_parameters") if self.attached else ():
            for key, param in vars(module)["_parameters"].items():
                if (name, key) in self.attached:
                    self._add_table((name, key), param, vars(param))
        for start in range(0, len(tree.paths), _BATCH):
            self._add_attributes(*(x[start : start + _BATCH] for x in (tree.paths, tree.values)))
        norms = {}
        if any(issubclass(cls, BatchNorm) for cls in set(map(type, tree.modules))):
            for name, module in zip(tree.names, tree.modules, strict=True):
                if isinstance(module, BatchNorm) and module.training and name in self.modules:
                    norms[name] = module
        self.norms += norms.values()
        for name, module in tree.having("_buffers"):
            if name not in norms:
                self._add_all((name,), module, vars(module)["_buffers"].items())
        for name, module in tree.with_hooks():
            tables = filter(None, map(vars(module).get, CALL_HOOKS))
            hooks = [hook for table in tables for hook in table.values()]
            # Each name once: TRL adds the same hook again in every step.
            self._marks[name, HOOKS] = Code(" ".join(sorted(set(map(code_name, hooks)))))
            if own := hooks_of(module):
                self.identities[name, HOOKS] = list(map(Identity, own))
            self.hooked += [name] if any(map(may_collect, hooks)) else []

    def _add_attributes(self, paths: Sequence[Path], values: Sequence[Any]) -> None:
        flat = self._memo.flat.get(paths[0])
        if flat is None or not flat.fits(paths, values, self._seen):
            flat = FlatAttributes(paths, values, self._seen)
        self._flat[paths[0]] = flat
        self._seen.update(flat.tables)
        self._contents.update(flat.contents)
        self._marks.update(flat.marks)
        self.identities.update(flat.identities)
        self.objects.update(flat.sequences(values))
        containers = flat.containers(values)
        self._places.add_tables(x for x in containers if type(x) is dict)
        self._places.sequences += (x for x in containers if type(x) is list)
        for path, value in flat.others(values):
            self._add(path, value)

    def _add_progress(self) -> None:
        # A LightningModule's `current_epoch` and `global_step` are properties that lead here.
        for name in _LIGHTNING_PROGRESS:
            with contextlib.suppress(AttributeError):
                counter = operator.attrgetter(name)(vars(self.modules[""]).get("_trainer"))
                self._add_all((f"<{name}>",), counter, vars(counter).items())

    def _add_table(self, path: Path, holder: Any, table: Mapping[Any, Any]) -> None:
        self._places.add_tables([table], [path])
        self._add_all(path, holder, table.items())

    def _add_all(self, path: Path, holder: Any, items: Iterable[tuple[Any, Any]]) -> None:
        if len(path) == 1:
            self._holders[path] = holder
        for key, value in items:
            self._add((*path, key), value)

    def _add(self, path: Path, value: Any) -> None:
        # The commonest come first: isinstance is slow for the settings of Transformers.
        if type(value) in _ATOMS:
            self._marks[path] = value
        elif type(value) is Placeholder:
            self._add(path, original_of(value))
        elif is_consumable(value):
            if path[:-1] not in self.inner:  # a library may not take a guard in its place
                self._mark(path, value, Consumable())
        elif path[:-1] in self.inner and is_bulky(value):
            self._add_identity(path, value)
        elif type(value) in (dict, list):
            self._add_container(path, value)
        elif type(value) is torch.device:
            return
        elif type(value) is torch.dtype:
            self.identities[path] = value
        elif id(value) in self.aliases:
            self.identities[path] = self.aliases[id(value)]
        elif isinstance(value, torch.Tensor):
            # A global name that the code mentions may be the script's loss.
            is_foreign = path[0].startswith("<") and value.requires_grad
            if not is_foreign and not isinstance(value, nn.Parameter):
                self._add_tensor(path, value)
        elif isinstance(value, np.number | np.bool_ | Enum):
            self._marks[path] = value
        elif isinstance(value, np.ndarray):
            if not value.dtype.hasobject:
                self._mark(path, value, Array(value))
        elif isinstance(value, _CONTAINERS):
            self._add_container(path, value)
        elif isinstance(value, nn.Module):
            self.identities[path] = Identity(value)
            if value not in self._visited:
                tree = self._visit(value, f"{OUTSIDE}{name_of(path)}>")
                self._outside.update(zip(tree.names, tree.modules, strict=True))
                self._add_parameters(tree)
                self._add_modules(tree)
                for cls in dict.fromkeys(map(type, tree.modules)):
                    self._add_class(cls)
        elif isinstance(value, weakref.ref) and isinstance(value(), nn.Module):
            self._add(path, value())  # an adapter's way to the network that turns it on and off
        elif isinstance(value, _FUNCTIONS):
            self._mark(path, value, Code(code_name(value)))
            self.identities[path] = Identity(value)
            # Callbacks would lead from one library's object to the next, past any limit.
            if not (isinstance(value, types.MethodType) and path[:-1] in self.inner):
                self._add_function(name_of(path), value)
        elif isinstance(value, GENERATORS):
            with contextlib.suppress(NotImplementedError):  # the system's has no position
                self._mark(path, value, Drawn(value))
        elif isinstance(value, type):
            self.identities[path] = value
            defined = cast(type, value)
            if is_of_script(defined.__module__) and not issubclass(defined, nn.Module | Enum):
                self._add_class(defined)
        elif isinstance(value, types.ModuleType):
            if is_of_script(value.__name__):
                self._add_namespace(path, value)
        elif is_table(value):
            self._mark(path, value, Items(value, self._memo.digests))
        elif path[:2] in self.attached or holds_settings(type(value)):
            self._add_object(path, value, is_library=False)
        else:
            self._add_library_object(path, value)

    def _add_library_object(self, path: Path, value: Any) -> None:
        kind = type(value)
        is_inner = path[:-1] in self.inner
        is_loader = hasattr(kind, "__iter__")
        has_state = hasattr(kind, "state_dict") and not is_loader and isinstance(path[-1], str)
        if has_state and not is_inner:
            self.stateful.append(path)
        # A Trainer's step is stopped before it uses such an object.
        is_guarded = has_state and not is_inner and "<trainer>" in self.roots
        if not is_guarded and may_enter(value):
            return self._add_object(path, value, is_library=True)
        # Under a private name, a framework keeps its caches and its way back to its Trainer.
        is_private = str(path[-1]).startswith("_") and str(kind.__module__).startswith(FRAMEWORKS)
        if not (is_private or (is_inner and (is_service(kind) or kind.__module__ == "_thread"))):
            self._add_identity(path, value)

    def _add_identity(self, path: Path, value: Any) -> None:
        """A value into which no reading looks."""
        self.identities[path] = Identity(value)

    def _add_object(self, path: Path, value: Any, is_library: bool) -> None:
        is_root = id(value) in self._seen
        if not (is_root or self._has_room(path)):
            return self._add_identity(path, value)
        self.identities[path] = type(value)
        if not is_root:
            self._enter(value)
            self.aliases[id(value)] = Alias(type(value).__qualname__, path)
            self._note_inner(path, is_library)
            self._add_excerpt(path, value, functools.partial(followed_attributes, value))
        self._add_class(type(value))

    def _has_room(self, path: Path) -> bool:
        """Whether a holder at this path may still be entered."""
        outermost = self.inner.get(path[:-1])
        if outermost is None:
            return True
        return len(path) < _MAX_DEPTH and self._num_inner[outermost] < MAX_OBJECTS

    def _note_inner(self, path: Path, is_library: bool = False) -> None:
        outermost = self.inner.get(path[:-1])
        if outermost is not None or is_library or len(path) >= _USUAL_DEPTH:
            self.inner[path] = outermost or path
            self._num_inner[outermost or path] += 1

    def _add_namespace(self, path: Path, holder: type | types.ModuleType) -> None:
        """One of the script's own classes or Python modules."""
        is_new = id(holder) not in self._seen
        self._descend(path, holder, class_attributes(holder))
        for name, value in vars(holder).items() if is_new else ():
            if callable(value) and (name == "__call__" or not name.startswith("__")):
                self.identities[*path, name] = Identity(value)

    def _add_container(self, path: Path, container: Any) -> None:
        is_short = len(container) <= MAX_ITEMS
        if isinstance(container, dict) and is_short:
            if _ATOMS.issuperset(map(type, container)):
                self.identities[path] = dict
                return self._descend(path, container, container.items())
            self._descend(path, container, [x for x in container.items() if type(x[0]) in _ATOMS])
        first = container[0] if type(container) in (list, tuple) and container else None
        if type(first) is RemovableHandle:
            return None  # the hooks themselves have marks, and TRL renews the handles in each pass
        self._mark(path, container, Items(container, self._memo.digests))
        if not isinstance(container, tuple) and len(container) <= _MAX_RESTORED:
            is_dict = isinstance(container, dict)
            self._contents[path] = (
                dict(container) if is_dict else self._memo.digests.copy(container)
            )
        # A list may also hide a teacher from torch, or hold the functions of a loss.
        has_values = type(container) is list and isinstance(first, torch.Tensor | np.ndarray)
        if is_short and (callable(first) or has_values or self._has_holders(path, container)):
            self._descend(path, container, enumerate(container))

    def _has_holders(self, path: Path, container: Any) -> bool:
        """Whether a list or a tuple has objects. Nested data has a digest, and travels whole."""
        if not isinstance(container, list | tuple):
            return False
        kinds = set(map(type, container)) - _ATOMS
        if dict in kinds and path[:-1] in self.inner:  # such as an optimizer's groups
            return True
        return not all(issubclass(kind, _LEAVES + _CONTAINERS) for kind in kinds)

    def _add_class(self, cls: type) -> None:
        for base, methods in methods_of(cls):
            if id(base) not in self._seen:
                self._add_namespace((f"<{base.__qualname__}>",), base)
                for method in methods:
                    self._add_function(base.__qualname__, method)

    def _add_function(self, name: str, function: Any) -> None:
        """What a function can reach. `name` tells it from others of the same code."""
        if isinstance(function, functools.partial):
            self._descend((f"<{name}: arguments>",), function.keywords, function.keywords.items())
            self._add_constants(f"<{name}: first arguments>", function.args)
            self._add_function(name, function.func)
        elif isinstance(function, types.MethodType):
            self._add_constants(f"<{name}: object>", (function.__self__,))
            self._add_function(name, function.__func__)
        elif isinstance(function, types.BuiltinMethodType):
            # Python's global generator, as in `from random import random`, is set for each pass.
            owner = function.__self__
            if isinstance(owner, random.Random) and owner is not _GLOBAL_RANDOM:
                self._add_constants(f"<{name}: object>", (owner,))
        elif id(function) not in self._seen and isinstance(function, types.FunctionType):
            self._enter(function)
            if (wrapped := vars(function).get("__wrapped__")) is not None:
                self._add_function(name, wrapped)
            if is_of_script(function.__globals__.get("__name__")):
                self._add_variables(name, function)

    def _add_variables(self, name: str, function: types.FunctionType) -> None:
        namespace = function.__globals__
        module = (f"<{namespace['__name__']}>",)
        if self._holders.setdefault(module, namespace) is not namespace:
            module = (f"<{name}: globals>",)
        names = global_names(function.__code__)
        names = [key for key in names if (id(namespace), key) not in self._mentioned]
        self._mentioned.update((id(namespace), key) for key in names)
        self._add_excerpt(module, namespace, functools.partial(_globals_in, namespace, names))
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        for variable, cell in cells:
            if id(cell) not in self._seen:
                self._seen.add(id(cell))
                read = functools.partial(_contents_of, cell)
                self._add_excerpt((f"<{name}: {variable}>",), cell, read)
        self._places.add_field([function], "__defaults__")
        self._add_constants(f"<{name}.{function.__name__}: defaults>", function.__defaults__ or ())
        if attributes := vars(function):
            self._add_table((f"<{name}.{function.__name__}>",), function, attributes)
        else:
            self._places.sequences.append(attributes)

    def _add_excerpt(self, path: Path, holder: Any, read: Callable[[], dict[str, Any]]) -> None:
        self._places.excerpts[read] = path
        self._add_all(path, holder, read().items())

    def _add_constants(self, name: str, values: tuple[Any, ...]) -> None:
        """A tuple's items can't be replaced, but what is in them can."""
        if items := [item for item in enumerate(values) if type(item[1]) not in _ATOMS]:
            self._add_all((name,), values, items)

    def _descend(self, path: Path, holder: Any, items: Iterable[tuple[Any, Any]]) -> None:
        if id(holder) not in self._seen and self._has_room(path):
            self._enter(holder)
            self._note_inner(path)
            if isinstance(holder, list | tuple):
                self._places.sequences.append(holder)
            elif isinstance(holder, dict):
                self._places.add_tables([holder], [path])
            else:
                self._places.excerpts[functools.partial(getattr, holder, "__dict__", {})] = path
            self._add_all(path, holder, items)

    def _add_tensor(self, path: Path, tensor: torch.Tensor) -> None:
        if tensor.is_meta or tensor.is_nested or nn.parameter.is_lazy(tensor):
            return
        is_scale = len(path) > 2 and path[:2] in self.attached and path[:2] not in self.trained
        data = None
        if tensor.layout == torch.strided:
            data = self._memory[path] = plain_data(tensor)
        if not tensor.is_mkldnn:
            self._mark(path, tensor, Kept(tensor, by_version=is_scale, is_copied=False, data=data))

    def _mark(self, path: Path, value: Any, mark: Any) -> None:
        self._marks[path] = mark
        self.objects[path] = value
        if type(mark) is not Code:
            self._leaves[path] = value


def _globals_in(namespace: dict[str, Any], names: Iterable[str]) -> dict[str, Any]:
    return {name: namespace[name] for name in names if name in namespace}


def _contents_of(cell: types.CellType) -> dict[str, Any]:
    try:
        return {"cell_contents": cell.cell_contents}
    except ValueError:  # the variable has no value yet
        return {}
