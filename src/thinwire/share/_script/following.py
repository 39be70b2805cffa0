"""How a joiner follows a model's state, apart from the trained weights."""

from __future__ import annotations

import functools
import inspect
import operator
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn

from thinwire._base import log
from thinwire.share._errors import MalformedError, UndividableError
from thinwire.share._script.consumables import Consumable, is_consumable
from thinwire.share._script.fingerprints import CONTAINERS, fingerprint_of, hooks_of, plain_bytes
from thinwire.share._script.grafts import Graft
from thinwire.share._script.libraries import Alias
from thinwire.share._script.marks import (
    SMALL,
    Absent,
    Array,
    Code,
    Drawn,
    Items,
    Kept,
    Marks,
    Path,
    differences,
    name_of,
)
from thinwire.share._script.placeholders import Placeholder, original_of, unfollowed
from thinwire.share._script.reading import HOOKS
from thinwire.share._script.rounding import (
    WeightSketch,
    is_rounding,
    may_be_merged_into,
    sketch_length,
    sketch_of,
)
from thinwire.share._script.state import State
from thinwire.share._script.trees import as_bytes, assign, plain_data
from thinwire.units import format_size

MAX_DIFFERENCE = 256 * 10**6
"""The bytes of frozen weights that a joiner gets at most, where its own differ."""

_BLOCK = 1 << 16
"""Bytes that have one digest."""

MAX_DIGESTS = 1 << 27
"""The bytes of a joiner's `digests_of`. Sketches may fill half, which covers 30 billion weights."""

_MAX_LASTING = 3
"""Lasting changes in a row after which a weight travels unexamined, as an averaged teacher's do."""

_MAX_NESTED = 1 << 14
"""The bytes up to which a long or nested container of plain values travels, at each change."""

_TRAINERS_LOGS = [
    ("<trainer>", name) for name in ("state", "control", "_metrics", "_stored_metrics")
]
"""Of these, joiners follow only numbers, tensors and short lists. They keep their own rest."""

_dtype_of = operator.attrgetter("dtype")


@dataclass(frozen=True)
class Unsent:
    """What a joiner learns of a changed value that can't travel.

    Attributes:
        is_first: See `History.is_first`.
        alias: Set if the first host has the same object at another path too.
        graft: A copy after all, for a joiner that has no such object.
    """

    fingerprint: bytes | None
    is_true: bool
    is_first: bool
    alias: Alias | None = None
    graft: Graft | None = None


@dataclass
class Changes:
    """What brings a joiner's model up to date.

    Attributes:
        blocks: For a large tensor, the bytes of each block that differs.
        unsent: What has changed too, and can't travel.
        trained: The trained parameters with their types, if those have changed.
        statistics: The batch norms' running statistics, as one vector.
    """

    values: dict[Path, Any] = field(default_factory=dict)
    blocks: dict[Path, dict[int, torch.Tensor]] = field(default_factory=dict)
    unsent: dict[Path, Unsent] = field(default_factory=dict)
    trained: dict[Path, torch.dtype] | None = None
    statistics: torch.Tensor | None = None


class History:
    """Which paths the script has changed since a model of this structure first trained.

    Texts and what lies outside the model travel only once they have changed. Until then the joiner
    keeps its own, since they may name its device, its paths or a token.

    Attributes:
        changed: Those paths, also if they have differed only in an evaluation.
        last_trainer: The number of the Trainer's model that joiners have last been offered.
    """

    def __init__(self, state: State):
        self.changed: dict[Path, None] = {}
        self.last_trainer: int | None = None
        self._marks = state.marks
        self._identities = state.identities
        self._first_identities = dict(state.identities)
        self._checked: set[Path] = set()
        self._revision = 0

    def note(self, state: State) -> int:
        """Returns a number that grows when something changes for the first time.

        That calls for a check: a loss over pairs of rows may have had the factor 0 until now.
        """
        paths = self.note_evaluation(state)
        self._marks = state.marks
        self._identities = state.identities
        notable = [path for path in paths if not _is_bookkeeping(path)]
        self._revision += any(
            isinstance(state.marks.get(path), Code) or path not in self._checked for path in notable
        )
        self._checked.update(paths)
        return self._revision

    def note_evaluation(self, state: State) -> list[Path]:
        """Let all travel that differs from the last training pass, and return those paths.

        This calls for no check, since the next training pass may find all as it was.
        """
        paths = differences(self._marks, state.marks)
        replaced = _replaced(self._identities, state.identities)
        for path in replaced:
            self._first_identities.setdefault(path, state.identities.get(path))
        self.changed.update(dict.fromkeys(paths + replaced))
        return paths

    def is_first(self, state: State, path: Path) -> bool:
        """Whether a path has an object that is no function, and was never seen with another."""
        is_object = path in state.identities and path not in state.marks
        return is_object and state.identities[path] == self._first_identities.get(path)

    def travels(self, state: State, path: Path) -> bool:
        """Whether joiners get the first host's value."""
        mark = state.marks.get(path, Absent)
        if not (_can_travel(mark) or (path in self.changed and _is_small_data(state, path))):
            return False
        if isinstance(mark, str) and name_of(path).lower().endswith("token"):
            return False
        if path in self.changed or path[-1] == "training" or isinstance(mark, Consumable):
            return True
        if isinstance(mark, Items) and mark.kind not in (list, tuple, set, deque):
            return False  # a library's own list may hold what can't be sent
        if isinstance(mark, str | bytes | Drawn | None) or "device" in str(path[1:]):
            return False
        if isinstance(mark, Kept):
            return not state.is_data(path)
        if path[:-1] in state.inner and not (isinstance(mark, Array) or mark is Absent):
            return False  # a library's number may be a handle, or the id of a process
        if path[:2] in state.attached:
            return False  # how a quantised weight is packed goes by the device
        is_progress = path[:2] == ("<trainer>", "state") or path[0].startswith("<fit_loop")
        return is_progress or not path[0].startswith("<")


def _can_travel(mark: Any) -> bool:
    if isinstance(mark, Array):
        return mark.size <= MAX_DIFFERENCE
    return not isinstance(mark, Code) and (not isinstance(mark, Items) or mark.is_whole)


def _is_small_data(state: State, path: Path) -> bool:
    mark = state.marks[path]
    if not isinstance(mark, Items) or mark.length > _MAX_NESTED or path[:2] in _TRAINERS_LOGS:
        return False
    content = plain_bytes(state.objects[path])
    return content is not None and len(content) <= _MAX_NESTED and b"token" not in content.lower()


def _replaced(before: dict[Path, object], after: dict[Path, object]) -> list[Path]:
    """The paths whose `identities` differ."""
    if before is after or before == after:
        return []
    return [path for path in before | after if before.get(path) != after.get(path)]


def _fingerprint_at(state: State, path: Path) -> bytes | None:
    value = original_of(state.get(path))
    if path[-1] == HOOKS:
        value = hooks_of(state.holder(path[:-1]))
    with log.tolerating(f"describing {name_of(path)}"):  # which runs a library's own code
        return fingerprint_of(value)
    return None


def _unsent(state: State, path: Path, is_first: bool) -> Unsent:
    value = original_of(state.get(path))
    is_true = not isinstance(value, CONTAINERS) or bool(value)
    identity = state.identities.get(path)
    alias = identity if type(identity) is Alias else None
    return Unsent(_fingerprint_at(state, path), is_true, is_first, alias, Graft.of(state, path))


def _is_bookkeeping(path: Path) -> bool:
    """Whether a path is a framework's counter or log, or an item of a list."""
    if path[0] == "<trainer>" and (path[1] in ("state", "control") or path[1][0] == "_"):
        return True
    is_progress = path[0].startswith("<fit_loop") or (
        path[0] == "<trainer>" and path[1].startswith("current_")
    )
    return is_progress or any(isinstance(key, int) for key in path)


@dataclass
class _Frozen:
    """A large frozen weight of a joiner, into which the script may merge an adapter.

    Attributes:
        theirs: The joiner's values. Rounding errors can't add up unseen, since this stays.
        last: The first host's values when they were last examined.
        digest: The digests of those values.
        num_lasting: The changes in a row that have travelled.
    """

    label: str
    theirs: WeightSketch
    last: WeightSketch
    digest: torch.Tensor
    num_lasting: int = 0


class Follower:
    """The first host's record of what one joiner has.

    Args:
        state: The first host's model now.
        digests: The joiner's `digests_of`.
        on_rounding: Called whenever a weight isn't sent, because only rounding has changed it.

    Raises:
        UndividableError: The frozen weights differ too much.
    """

    def __init__(
        self,
        state: State,
        digests: Mapping[str, torch.Tensor],
        on_rounding: Callable[[], None] = lambda: None,
    ):
        self._on_rounding = on_rounding
        self._frozen: dict[Path, _Frozen] = {}
        marks: dict[Path, Any] = {}
        self._marks: dict[Path, Any] | Marks = marks
        self._identities: dict[Path, object] | None = None
        self._trained: dict[Path, torch.dtype] = {}
        self._blocks: dict[Path, list[int]] = {}
        other_types = {label.rpartition(" ")[0] for label in digests}
        size = 0
        for path, tensor in _weights_of(state).items():
            label = _label(path, tensor)
            if label in digests:
                if blocks := self._blocks_lacking(path, tensor, digests):
                    self._blocks[path] = blocks
                size += len(blocks) * _BLOCK
            elif tensor.numel() <= SMALL or label.rpartition(" ")[0] not in other_types:
                continue
            # Weights in another precision have no equal bits, so only the check can judge them.
            marks[path] = state.marks[path]
            if size > MAX_DIFFERENCE:
                raise UndividableError(
                    f"its frozen weights differ by more than {format_size(MAX_DIFFERENCE)}, first "
                    f"in {name_of(next(iter(self._blocks)))}",
                    "Load the same revision of the model on both machines. If the script merges "
                    "an adapter for good, join before it does",
                )

    def _blocks_lacking(
        self, path: Path, tensor: torch.Tensor, digests: Mapping[str, torch.Tensor]
    ) -> list[int]:
        """The blocks of a weight that a new joiner needs."""
        label = _label(path, tensor)
        expected = _digest(tensor)
        if (digests[label].shape, digests[label].dtype) != (expected.shape, expected.dtype):
            raise MalformedError("digests of a wrong size")
        blocks = (expected != digests[label]).nonzero()[:, 0].tolist()
        vector = digests.get(_sketch_label(label))
        if vector is None or not may_be_merged_into(tensor):
            return blocks
        if (vector.shape, vector.dtype) != ((sketch_length(tensor),), torch.float32):
            raise MalformedError("a sketch of a wrong size")
        sketch = WeightSketch.unpack(vector.clone())
        self._frozen[path] = _Frozen(label, sketch, sketch, digests[label].clone())
        return [] if blocks and self._may_stay(path, tensor, expected) else blocks

    def _may_stay(self, path: Path, tensor: torch.Tensor, digest: torch.Tensor) -> bool:
        """Whether the joiner keeps its values of a weight. If not, they count as sent. Blocks."""
        frozen = self._frozen[path]
        changed = float((digest != frozen.digest).float().mean())
        if not changed:
            return True
        sketch = WeightSketch.unpack(sketch_of(tensor))
        # A merge leaves traces all over. An edit of a few values may be too small for a sketch.
        may_stay = changed > 0.25 and all(
            is_rounding(earlier, sketch, tensor.dtype) for earlier in (frozen.last, frozen.theirs)
        )
        frozen.last = sketch
        frozen.digest = digest
        if may_stay:
            frozen.num_lasting = 0
            self._on_rounding()
        else:
            frozen.theirs = sketch
            frozen.num_lasting += 1
        return may_stay

    def _must_travel(self, path: Path, value: Any) -> bool:
        """Whether the joiner needs a value that has changed."""
        frozen = self._frozen.get(path)
        if frozen is None:
            return True
        is_alike = may_be_merged_into(value) and _label(path, value) == frozen.label
        if not is_alike or frozen.num_lasting >= _MAX_LASTING:
            del self._frozen[path]
            return True
        return not self._may_stay(path, value, _digest(value))

    def forget(self, paths: Iterable[Path]) -> None:
        """Send these again, since the joiner's own pass changes them."""
        unknown = dict.fromkeys(paths, object())
        self._marks = self._marks | unknown
        for path in unknown:
            self._frozen.pop(path, None)

    def changes(self, state: State, history: History) -> Changes:
        """What the joiner lacks. It counts as sent."""
        changes = Changes(statistics=flat_statistics(state))
        for path in self._outdated(state, history):
            mark = state.marks.get(path, Absent)
            is_unknown = mark is Absent and path not in state.identities
            if is_unknown and (
                state.holder(path[:-1]) is Absent or isinstance(state.get(path), torch.Tensor)
            ):
                self._frozen.pop(path, None)
                continue  # it is out of reach or trained now, or is a batch norm's statistic
            is_unmarked = path[-1] == HOOKS or (mark is Absent and state.get(path) is not Absent)
            if is_unmarked or not history.travels(state, path):
                if path in history.changed and path[:2] not in _TRAINERS_LOGS:
                    changes.unsent[path] = _unsent(state, path, history.is_first(state, path))
                continue
            value: Any = mark if isinstance(mark, Consumable) else state.objects.get(path, mark)
            # A tensor with a history is left from the last pass, as weight norm's weight is.
            if getattr(value, "grad_fn", None) is None and self._must_travel(path, value):
                is_dense = isinstance(mark, Kept) and value.layout == torch.strided
                changes.values[path] = plain_data(value) if is_dense else value
        for path, indices in self._blocks.items():
            if path in state.marks and path not in changes.values:
                blocks = as_bytes(plain_data(state.objects[path])).split(_BLOCK)
                changes.blocks[path] = {index: blocks[index] for index in indices}
        trained = dict(zip(state.trained, map(_dtype_of, state.trained.values()), strict=True))
        if trained != self._trained:
            changes.trained = self._trained = trained
        self._blocks = {}
        self._marks = state.marks
        self._identities = state.identities
        return changes

    def _outdated(self, state: State, history: History) -> Iterable[Path]:
        paths = differences(self._marks, state.marks)
        if self._identities is None:  # a new joiner also has what the script has since deleted
            paths += (path for path in history.changed if path not in state.marks)
        else:
            paths += _replaced(self._identities, state.identities)
        # A list is compared only when the joiner has got its new items.
        return dict.fromkeys(sorted(paths, key=lambda x: type(state.marks.get(x)) is Items))


def apply_changes(state: State, changes: Changes) -> None:
    """On a joiner, make the changes, except for the statistics and what is unsent."""
    # From the end, since a list's later items move up when one is deleted.
    deleted = [(path, value) for path, value in changes.values.items() if value is Absent]
    others = [(path, value) for path, value in changes.values.items() if value is not Absent]
    for path, value in [*reversed(deleted), *others]:
        present = state.get(path)
        if isinstance(present, torch.Tensor) and isinstance(value, torch.Tensor):
            if isinstance(present, nn.Parameter):
                plain_data(present).copy_(value)
                continue
            # A new tensor, because an earlier call may still need the old one for its backward.
            both_float = present.is_floating_point() and value.is_floating_point()
            value = value.to(present.device, present.dtype if both_float else value.dtype)
        elif isinstance(present, np.ndarray) and isinstance(value, np.ndarray):
            value = np.array(value)  # a pickled array may be read-only
        elif isinstance(value, Consumable):  # a pass that would use it must meet a guard
            value = present if is_consumable(present) else iter(())
        try:
            state.put(path, value)
        except Exception as error:  # a library's own dict may refuse any write
            raise unfollowed(name_of(path)) from error
    for path, blocks in changes.blocks.items():
        tensor = plain_data(state.get(path))
        content = as_bytes(tensor)
        for index, block in blocks.items():
            content[index * _BLOCK : (index + 1) * _BLOCK].copy_(block)
        if not tensor.is_contiguous():
            tensor.copy_(content.view(tensor.dtype).view(tensor.shape))
    if changes.trained is not None:
        for param in state.params:
            param.requires_grad_(False)
        for path in changes.trained:
            state.get(path).requires_grad_(True)


def hide_if_outdated(state: State, path: Path, unsent: Unsent) -> bool:
    """On a joiner, whether its value differs from the first host's. A placeholder then hides it.

    Hooks can't be hidden. Neither can a tuple's item, which counts in its owner's fingerprint.
    """
    holder = state.holder(path[:-1])
    if holder is Absent or isinstance(holder, tuple):
        return False
    if unsent.graft and unsent.graft.put_if_missing(state, path):
        return False
    present = state.get(path)
    if unsent.alias:
        is_same = original_of(present) is original_of(state.get(unsent.alias.path))
        is_outdated = not is_same or type(original_of(present)).__qualname__ != unsent.alias.kind
    else:
        own = _fingerprint_at(state, path)
        is_outdated = unsent.fingerprint is None or own != unsent.fingerprint
    if isinstance(holder, type):  # so that a static method stays one
        present = inspect.getattr_static(holder, path[-1], Absent)
    # A list keeps its length, so that it fits again if the script takes the new item out.
    is_hidable = path[-1] != HOOKS and not (isinstance(holder, list) and present is Absent)
    if is_outdated and is_hidable:
        if type(present) is not Placeholder or bool(present) != unsent.is_true:
            state.put(path, Placeholder(name_of(path), original_of(present), unsent.is_true))
    elif type(present) is Placeholder:
        state.put(path, original_of(present))
    return is_outdated


def flat_statistics(state: State) -> torch.Tensor:
    """The batch norms' running statistics as one new vector, which may be empty."""
    parts = [tensor.to(state.device, torch.float32) for tensor in state.statistics]
    return torch.cat(parts) if parts else torch.zeros(0, dtype=torch.float32, device="cpu")


def set_statistics(state: State, vector: torch.Tensor) -> None:
    """The reverse of `flat_statistics`."""
    if tensors := state.statistics:
        assign(list(map(plain_data, tensors)), vector.split(list(map(len, tensors))), add=False)


def save_statistics(state: State) -> Callable[[], None]:
    """Returns how to put the batch norms' buffers back as they are now."""
    saved = [(plain_data(x), x.clone()) for norm in state.norms for x in norm.buffers(False)]

    def undo() -> None:
        for buffer, value in saved:
            buffer.copy_(value)

    return undo


def merge_statistics(state: State, others: Sequence[tuple[float, torch.Tensor]]) -> None:
    """Give the running statistics the joiners' rows too. Each vector comes with its share."""
    if state.norms and others:
        here = flat_statistics(state)
        set_statistics(state, here + sum(share * (x.to(here) - here) for share, x in others))


def digests_of(state: State) -> dict[str, torch.Tensor]:
    """A digest of each block of each large tensor, by the tensor's name, shape and type.

    The frozen weights into which an adapter may be merged also get a sketch.
    """
    frozen = _weights_of(state)
    tensors = frozen | state.trained
    digests = {_label(path, x): _digest(x) for path, x in tensors.items() if x.numel() > SMALL}
    room = MAX_DIGESTS // 2
    for path, tensor in frozen.items():
        if may_be_merged_into(tensor) and 4 * sketch_length(tensor) <= room:
            room -= 4 * sketch_length(tensor)
            digests[_sketch_label(_label(path, tensor))] = sketch_of(tensor)
    return digests


def _weights_of(state: State) -> dict[Path, torch.Tensor]:
    return {path: tensor for path, tensor in state.tensors.items() if not state.is_data(path)}


def _label(path: Path, tensor: torch.Tensor) -> str:
    return f"{name_of(path)} {list(tensor.shape)} {tensor.dtype}"


def _sketch_label(label: str) -> str:
    return f"sketch of {label}"


def _digest(tensor: torch.Tensor) -> torch.Tensor:
    """Computed where the tensor lies, so that gigabytes on a card take no time."""
    factors = _factors().to(tensor.device)
    sums = []
    for chunk in as_bytes(plain_data(tensor)).split(16 * _BLOCK):
        words = F.pad(chunk, (0, -len(chunk) % _BLOCK)).view(torch.int16).view(-1, len(factors))
        sums.append(words.int().mul_(factors).sum(1, dtype=torch.int32))
    return torch.cat(sums).cpu()


@functools.cache
def _factors() -> torch.Tensor:
    drawn = np.random.RandomState(0).randint(0, 1 << 31, _BLOCK // 2, dtype=np.dtype("int32"))
    return torch.from_numpy(drawn | 1)
