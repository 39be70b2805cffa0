"""How a method's state gets into a framework's checkpoint, and back.

A checkpoint that is a folder (Trainer, Accelerate) gets a file from each rank, so nothing crosses
the link. One that is a single file (Lightning, Fabric) gets all ranks' states from rank 0. A plain
DDP script saves what it likes, but always its optimizer: that state dict carries the rank's.
"""

from __future__ import annotations

import contextlib
import io
import itertools
import os
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from thinwire._base.advice import worded
from thinwire._base.observing import tell
from thinwire._base.patching import patch, substitute, this_thread
from thinwire._base.torch_internals import tree_leaves, tree_map_only
from thinwire.checkpoints._files import read_file, write_file
from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.loop.base._control import Control
from thinwire.loop.base._equalize import PIECE
from thinwire.loop.base._wrappers import alive, asked_by_thinwire
from thinwire.loop.core._refuse import SavedOnBuckets
from thinwire.loop.hooks._base import AbstractHook, Part
from thinwire.loop.hooks._checkpoint_files import (
    check_same_folder,
    complete_file,
    complete_folder,
    part_name,
)
from thinwire.loop.hooks._group import has_lost_a_rank, share
from thinwire.loop.hooks._torch_checkpoints import fit_planners
from thinwire.loop.launch import current_launch
from thinwire.loop.observer._calls import Forward
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._model_hooks import members
from thinwire.loop.observer._observer import observer
from thinwire.loop.runtime.control import gather
from thinwire.wire.base import Comm

KEY = "thinwire"

load_watchers: list[Callable[[str], None]] = []
"""Called with the folder before Accelerate's `load_state` waits for the other ranks. May block."""

_HELD = "thinwire: rank 0 holds "
"""Travels with a digest in the place of a tensor."""

_gathered: weakref.WeakKeyDictionary[AbstractHook, list[Part]] = weakref.WeakKeyDictionary()
"""On rank 0, the other ranks' states of the last checkpoint, until the training goes on."""

_loaded_from: weakref.WeakKeyDictionary[Any, tuple[str, set[int]]] = weakref.WeakKeyDictionary()
"""By Accelerator, the folder that it has loaded, and the indices of the hooks that have read it."""

_indices_in: weakref.WeakKeyDictionary[Any, set[int]] = weakref.WeakKeyDictionary()
"""By Accelerator, the indices of its open hooks, by the order in which they began."""

_keys_in: weakref.WeakKeyDictionary[Optimizer, set[str]] = weakref.WeakKeyDictionary()
"""The keys that hooks use in an optimizer's state. With `topk`, each of its models has a hook."""


def part_file(folder: str | os.PathLike[str], rank: int, index: int = 0) -> Path:
    """Where a rank's state lies in a checkpoint's folder."""
    return Path(folder, part_name(rank, index))


def write_part(hook: AbstractHook, folder: str | os.PathLike[str], index: int = 0) -> None:
    """Add this rank's state to a checkpoint's folder."""
    part = hook.part()
    if part is not None:
        Path(folder).mkdir(parents=True, exist_ok=True)
        write_file(part_file(folder, hook.comm.rank, index), {"part": part})


def read_parts(
    hook: AbstractHook, folder: str | os.PathLike[str], index: int = 0
) -> dict[int, Part]:
    """This rank's state in a checkpoint's folder, or else rank 0's."""
    for rank in (hook.comm.rank, 0):
        if (file := part_file(folder, rank, index)).exists():
            return {rank: read_file(file)["part"]}
    return {}


def unless_stale(hook: AbstractHook, parts: dict[int, Part]) -> dict[int, Part]:
    """What `read_parts` has found, unless this rank's state was saved with other weights than the
    loaded ones. Another run has then left it on this host, or the run went on without the host."""
    own = parts.get(hook.comm.rank)
    is_stale = own is not None and not set(own["weights"]) <= set(hook.digests())
    return {} if hook.comm.rank and is_stale else parts


def gather_parts(hook: AbstractHook) -> dict[int, Part]:
    """All ranks' states, on rank 0. All ranks call. Blocks.

    They go from main memory to main memory over thinwire's own wire, which is opened once more for
    a save after the training's end. NCCL would hold all of them on rank 0's GPU.

    A tensor that rank 0 has is not sent: the weights at the end of a round, and everything in a
    second checkpoint of the same step, as Lightning writes it with `save_last`.
    """
    own = hook.part()
    if own is None:
        return {}
    rank, simulated = hook.comm.rank, hook.comm.simulated
    if hook.closed and hook.comm.may_lose and has_lost_a_rank():  # new connections need all ranks
        return {} if rank else {0: own}
    leaves = () if rank else tree_leaves([own, _gathered.get(hook)])
    held = {fingerprint(x): x for x in leaves if _worth_comparing(x)}

    def unless_held(x: torch.Tensor) -> torch.Tensor | str:
        digest = fingerprint(x) if _worth_comparing(x) else ""
        return _HELD + digest if digest in digests else x.cpu()

    def filled_in(text: str) -> torch.Tensor | str:
        # A copy, because tensors that share memory in the file would share it after a resume.
        x = held.get(text.removeprefix(_HELD)) if text.startswith(_HELD) else None
        return text if x is None else x.detach().to("cpu", copy=True)

    with contextlib.ExitStack() as undo:
        comm = undo.enter_context(hook.reconnect()) if hook.closed and not simulated else hook.comm
        digests = set((share([*held]) if simulated else Control(comm).share([*held], "held"))[0])
        lean = [state | {"alike": {}} for state in own["state"]]
        sent = own | {"state": tree_map_only(torch.Tensor, unless_held, lean)} if rank else None
        parts = share(sent) if simulated else _gather(comm, sent)
    if rank:
        return {}
    others = tree_map_only(str, filled_in, parts[1:])
    _keep_until_next_step(hook, others)
    return {rank: part for rank, part in enumerate([own, *others]) if part is not None}


def _worth_comparing(x: Any) -> bool:
    dense = type(x) is torch.Tensor and x.layout is torch.strided
    return dense and x.nbytes > 256


def _keep_until_next_step(hook: AbstractHook, parts: list[Part]) -> None:
    def on_forward(forward: Forward) -> None:
        if forward.has_gradients:
            forget.close()

    forget = contextlib.ExitStack()
    if hook not in _gathered and not hook.closed:
        forget.callback(_gathered.pop, hook, None)
        forget.callback(observer.before_forward(hook.model, Listener.CHECKPOINTS, on_forward))
        hook.undo.callback(forget.close)
    _gathered[hook] = parts


def _gather(comm: Comm, sent: Part | None) -> list[Any]:
    """What the other ranks have sent, on rank 0; None for one that is lost. Blocks."""
    streams = [io.BytesIO() for _ in range(comm.size)]
    if comm.rank:
        torch.save(sent, streams[comm.rank])
    data = streams[comm.rank].getbuffer() if comm.rank else b""
    sizes = Control(comm).share(len(data), "size of the part")
    lost = {rank for rank in range(1, comm.size) if not sizes[rank]}  # it has got rank 0's size
    for start in range(0, max(sizes), PIECE):
        for rank, piece in enumerate(gather(comm, data[start : start + PIECE], "part")):
            if piece is None:
                lost.add(rank)
            else:
                streams[rank].write(piece)
        Control(comm).share(None, "piece of the part")  # or all of it would queue for a slow link
    for stream in streams:
        stream.seek(0)
    if comm.rank:
        return []
    return [
        None if not rank or rank in lost else torch.load(stream, weights_only=True)
        for rank, stream in enumerate(streams)
    ]


def watch_loads(accelerator: Any) -> None:
    """Have an Accelerator's `load_state` complete the checkpoint on hosts that lack it, and note
    the folder for a hook that begins later."""
    if "load_state" in vars(accelerator):
        return

    is_named = True

    def complete(folder: str) -> None:
        for watcher in load_watchers:
            watcher(folder)
        check_same_folder(Path(folder))
        complete_folder(Path(folder).expanduser())

    def load_state(load: Any, input_dir: str | None = None, *args: Any, **kwargs: Any) -> Any:
        nonlocal is_named
        is_named = input_dir is not None
        if input_dir is not None:
            complete(input_dir)
        return load(input_dir, *args, **kwargs)

    def note(models: Any, folder: str) -> None:
        if not is_named:  # Accelerate has looked for its newest checkpoint
            complete(folder)
        _loaded_from[accelerator] = folder, set()

    patch("accelerate.Accelerator.load_state", load_state, on=accelerator)
    accelerator.register_load_state_pre_hook(note)


def _encode_without(
    group: dict[str, Any], key: str, thread: object, plain: Any, /, *args: Any, **kwargs: Any
) -> Any:
    """Leave the method's state out where a script writes its parameter groups as JSON. That can't
    hold tensors, and its reader may refuse a further key."""
    if this_thread() != thread or key not in group:  # the script's thread may be pickling the group
        return plain(*args, **kwargs)
    parts = group.pop(key)
    try:
        return list(plain(*args, **kwargs))
    finally:
        group[key] = parts


class ScriptCheckpoints:
    """Carries a hook's state in the checkpoints of a script that owns its loop.

    Args:
        hook: the hook whose state is carried.
        wrapped: the model as Accelerate, Fabric or the script has wrapped it.
        optimizers: the model's optimizers, at least one.
    """

    def __init__(self, hook: AbstractHook, wrapped: nn.Module, optimizers: Sequence[Optimizer]):
        self._hook, self._optimizer = hook, optimizers[0]
        self._loaded: dict[int, Part] | None = None
        self._saving: dict[int, Part] | None = None
        self._trained = self._by_thinwire = False
        self._until_training = hook.undo.enter_context(contextlib.ExitStack())
        fit_planners(KEY)
        taken = _keys_in.setdefault(self._optimizer, set())
        keys = (f"{KEY} {index}" if index else KEY for index in itertools.count())
        self._key = next(key for key in keys if key not in taken)
        taken.add(self._key)
        hook.undo.callback(taken.discard, self._key)
        handles = [
            self._optimizer.register_state_dict_post_hook(self._embed),
            self._optimizer.register_load_state_dict_post_hook(self._on_load),
        ]
        is_first = self._key == KEY  # a framework's checkpoint has a place for one hook
        accelerators = alive("accelerate.accelerator", "Accelerator", self._optimizer)
        for accelerator in accelerators if is_first else ():
            models = vars(accelerator).get("_models", ())
            if any(part in members(hook.model) for model in models for part in model.modules()):
                watch_loads(accelerator)
                indices = _indices_in.setdefault(accelerator, set())
                index = next(index for index in itertools.count() if index not in indices)
                indices.add(index)
                hook.undo.callback(indices.discard, index)
                write, read = partial(self._write, index), partial(self._read, index)
                handles.append(accelerator.register_save_state_pre_hook(write))
                handles.append(accelerator.register_load_state_pre_hook(read))
                folder, readers = _loaded_from.get(accelerator, ("", {index}))
                if index not in readers:
                    read(None, folder)
        for handle in handles:
            hook.undo.callback(handle.remove)
        strategy = vars(wrapped).get("_strategy")  # Fabric's
        if strategy is not None and is_first:
            self._save, self._load = strategy.save_checkpoint, strategy.load_checkpoint
            for name, ours in ("save", self._save_gathered), ("load", self._load_completed):
                target = f"lightning.fabric.strategies.Strategy.{name}_checkpoint"
                hook.undo.callback(substitute(target, ours, on=strategy))

    def _write(self, index: int, models: Any, weights: Any, folder: str) -> None:
        self._hook.before_saving()
        write_part(self._hook, folder, index)
        self._saving = {}

    def _read(self, index: int, models: Any, folder: str) -> None:
        parts = read_parts(self._hook, folder, index)
        # A critic may have begun to train only after that checkpoint.
        self._loaded = parts if parts or not index else None
        for _, readers in _loaded_from.values():
            readers.add(index)

    def _save_gathered(self, *args: Any, **kwargs: Any) -> None:
        with self._hook.shared(), contextlib.ExitStack() as undo:
            self._saving = gather_parts(self._hook)
            undo.callback(setattr, self, "_saving", None)
            self._save(*args, **kwargs)

    def _load_completed(self, path: Any, *args: Any, **kwargs: Any) -> Any:
        return self._load(complete_file(str(path)), *args, **kwargs)

    def _embed(self, optimizer: Optimizer, state: dict[str, Any]) -> None:
        """In the first parameter group, whose keys `load_state_dict` keeps: so it doesn't matter
        whether a script loads before or after its `ddp_hook`."""
        if self._trained and self._hook.stateful and not asked_by_thinwire():
            parts, self._saving = self._saving, None
            if parts is None:
                self._hook.before_saving()
                parts = {self._hook.comm.rank: self._hook.part()}
            if parts:
                group = state["param_groups"][0]
                group.setdefault(self._key, parts)
                self._until_training.close()
                hide = partial(_encode_without, group, self._key, this_thread())
                self._until_training.callback(patch("json.JSONEncoder.iterencode", hide))

    def _on_load(self, optimizer: Optimizer) -> None:
        self._by_thinwire = asked_by_thinwire()

    def before_training(self) -> None:
        """Resume from what was loaded since the last step: by now the model is loaded, too."""
        self._until_training.close()
        in_folder = self._loaded and unless_stale(self._hook, self._loaded)
        parts = self._optimizer.param_groups[0].pop(self._key, in_folder)
        lacks = not (self._trained or self._by_thinwire) and self._optimizer.state
        self._loaded, self._trained = None, True
        if parts is not None:
            try:
                self._hook.resume(parts)
            except SavedOnBuckets:
                self._optimizer.param_groups[0][self._key] = parts  # for the next hook
                raise
        elif lacks and self._hook.stateful and self._hook.comm.rank == 0:
            advice = worded(
                code=". If this run resumes, load its checkpoint after tw.ddp_hook()", flags=""
            )
            tell(
                "the optimizer keeps the state that it has, but the method itself starts without "
                f"one{advice if current_launch().method is None else ''}"
            )
