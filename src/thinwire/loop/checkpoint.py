"""Resuming a loop: by `save` and `load`, or by `state_dict` in a script's own checkpoint."""

from __future__ import annotations

import contextlib
import copy
import os
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from thinwire._base.observing import tell
from thinwire._base.torch_internals import mark_stepped
from thinwire.checkpoints import Found, Ranks, Store, refuse_unsavable
from thinwire.errors import InputError
from thinwire.loop.base._settings import (
    apply_settings,
    ignored_arguments,
    note_settings,
    settings_of,
)
from thinwire.loop.core._catching_up import before_waiting, catch_up
from thinwire.loop.core._extras import Randomness, has_state, inner, restore, state_of
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._running import running, running_loop
from thinwire.loop.core._states import State
from thinwire.loop.data._checks import warn_of_unequal
from thinwire.loop.hooks._base import open_hooks
from thinwire.loop.launch import current_launch
from thinwire.loop.public import finish
from thinwire.loop.record._stats import own_grads
from thinwire.loop.runtime.checkpoint import load_checkpoint, refuse_unresumable, save_checkpoint
from thinwire.loop.runtime.frozen import listed, unwrapped
from thinwire.loop.runtime.signals import WITHIN, Stopped, Stopping
from thinwire.loop.sharding import ShardedLoader
from thinwire.loop.shared._own_loop import keep_own_weights, restore_own_weights, sharings
from thinwire.wire.virtual.remote import RemoteComm

_PATIENCE = 60.0
"""Seconds for which a checkpoint that was asked for waits for the one before it."""

_FORMAT = 1
"""Of `state_dict`."""


class Start:
    """Where a training begins, as `load` has found it. Numbers and texts that were saved by name
    are attributes too.

    Attributes:
        steps: optimizer steps done; 0 where there was nothing to go on with.
        path: the checkpoint; None where there was none.
    """

    steps: int
    path: Path | None

    def __init__(self, steps: int, path: Path | None, values: Mapping[str, Any]):
        vars(self).update(values, steps=steps, path=path)

    def __getattr__(self, name: str) -> Any:
        """Only called for what isn't there."""
        raise AttributeError(f"nothing was saved as {name!r}, and load() was given no {name}=")

    def __repr__(self) -> str:
        return f"Start({', '.join(f'{key}={value!r}' for key, value in vars(self).items())})"


def save(folder: str | os.PathLike[str], *, every: int = 0, keep: int = 2, **values: Any) -> bool:
    """Write a checkpoint in the background. Call it on all ranks, at the end of the loop's body.

        tw.save("checkpoints", every=500, loader=loader, scheduler=scheduler)

    The model, the optimizer, the method's state and the global random generators are always saved.
    Where the ranks' models differ, `model.pt` gets their mean, for which the call waits.
    A checkpoint is either complete or absent. A write that fails gives a warning, and the training
    goes on with the earlier checkpoints in place.

    After SIGTERM, all ranks save within the next three calls, finish, and exit with code 143. After
    25 seconds they exit in any case. If the script has its own SIGTERM handler, it is left alone.

    Args:
        folder: where checkpoints are written. The hosts may share it, or each have their own.
        every: steps from one checkpoint to the next. A checkpoint is skipped while the previous
            one is still being written. With 0, each call waits for the previous one and saves.
        keep: how many checkpoints are kept, at least 1. The last two are kept in any case.
        values: further objects with a state (a loader from `shard`, schedulers, a GradScaler, an
            average of the model, generators), and numbers, texts and tensors.

    Returns:
        Whether a checkpoint has been begun.

    Raises:
        InputError: the call is between backward and step, the method can't be resumed, or a value
            can't be saved.
    """
    if (role := current_launch().role) is not None:
        role.skip_checkpoint()
        return False
    if every < 0:
        raise InputError(f"every = {every}: a number of steps, or 0 for each call")
    if keep < 1:
        raise InputError(f"keep = {keep}: at least 1 checkpoint is needed")
    return _under_way("save()").save(folder, every, keep, values)


def load(folder: str | os.PathLike[str], **values: Any) -> Start:
    """Resume from the newest complete checkpoint, if there is one. Call it on all ranks, after
    `distribute` and before the first step. Blocks.

        start = tw.load("checkpoints", loader=loader, scheduler=scheduler, best=0.0)
        for epoch in range(loader.epoch, epochs): ...

    With a synchronous method and as many ranks as before, the result is bitwise equal to that of an
    uninterrupted training. With another number of ranks, the saved error feedback is divided among
    the new ranks, so that no part of a gradient is lost. If the script has changed its settings or
    data since the checkpoint, the changes are applied or named in a warning.

    Args:
        folder: the folder that was given to `save`, or one checkpoint in it. Missing files are
            fetched from other hosts.
        values: the objects that were given to `save`; their states are restored in place. Pass
            None to leave one out. Numbers, texts and tensors are the defaults for a first run.

    Returns:
        An object with the number of steps done and the values by name, such as `start.best`.

    Raises:
        InputError: no checkpoint is intact, or the checkpoint belongs to another training. All
            ranks raise it.
    """
    if (role := current_launch().role) is not None:
        role.skip_checkpoint()
        return Start(0, None, {k: v for k, v in values.items() if not has_state(v)})
    return _under_way("load()").load(folder, values)


def state_dict(optimizer: torch.optim.Optimizer | None = None) -> dict[str, Any]:
    """Return this rank's method state, for a checkpoint that you write yourself.

        parts = {"model": model, "optimizer": optimizer, "method": tw}
        torch.save({k: v.state_dict() for k, v in parts.items()}, f"rank{tw.rank()}.pt")

    It holds the error feedback, the step count and the method's generators. Each rank must save
    its own, after an `optimizer.step()`. A file that holds it keeps this rank's own weights, also
    inside a round of local steps.

    Args:
        optimizer: selects one, where several optimizers are distributed.

    Raises:
        InputError: a method that can't be resumed, or no such optimizer, or inside a step.
    """
    loop = running_loop("state_dict()", optimizer)
    refuse_unresumable(loop.method, "state_dict()")
    if loop.method.num_servers:
        raise InputError(
            f"state_dict(): {type(loop.method).__name__} keeps the model on a server, whose state "
            "this doesn't save; use tw.save() and tw.load()"
        )
    if not _can_save(loop):
        raise InputError(
            "state_dict() inside a step: call it after optimizer.step() and before the next "
            "forward pass, and before tw.finish()"
        )
    state = vars(copy.deepcopy(loop.runner.method_state()))
    if own := keep_own_weights(loop):
        state["own_weights"] = own
    return {**_identity(loop), **state, "layers": _trained_layers(loop)}


def load_state_dict(
    state: Mapping[str, Any], optimizer: torch.optim.Optimizer | None = None
) -> None:
    """Restore the method state saved by `state_dict`, right after `distribute`. Load the model's
    and the optimizer's state after `distribute`, too. Call it on all ranks. Blocks.

        tw.load_state_dict(torch.load(f"rank{tw.rank()}.pt")["method"])

    If the data also continue where they stopped, the result is bitwise equal to that of an
    uninterrupted training.

    Args:
        state: what `state_dict` returned on this rank, in a run with the same method and number of
            ranks.
        optimizer: selects one, where several optimizers are distributed.

    Raises:
        InputError: the state is another run's, method's or rank's, or a step has been taken.
    """
    loop = running_loop("load_state_dict()", optimizer)
    _check_can_load(loop, "load_state_dict()")
    loop.adopt(str(state.get("method")), loop.comm.size, state.get("steps", 0))
    for key, value in _identity(loop).items():
        if state.get(key) != value:
            raise InputError(
                f"the checkpoint has {key} {state.get(key)}, but this process has {key} {value}. "
                "Each rank must load its own state, saved with the same method and world size "
                "(tw.save() and tw.load() allow another world size)"
            )
    steps = int(state["steps"])
    if loop.comm.size > 1 and loop.method.steps_together:
        loop.compare_steps(steps)
    _match_layers(loop, state.get("layers"))
    mark_stepped(loop.optimizer)  # or a scheduler warns after the empty rest of an epoch
    if own := state.get("own_weights"):
        restore_own_weights(loop, own)
    loop.restart(steps, state["state"], state["rng"], state["shared_rng"])


class _Training:
    """What is between `distribute` and `finish`, and its checkpoints.

    Args:
        first: the loop that was begun first, over whose wire the ranks control.
    """

    def __init__(self, first: Loop):
        self.first = first
        self._ranks = Ranks(first.comm.rank, first.comm.size, first.control.share, first.comm)
        self._randomness = Randomness(first.flat.params_P.device)
        self._savers = first.decisions.savers = first.control.gather("savers")
        self._stores: dict[str, Store] = {}
        self._seen = [0] * len(running)
        self._checked = False
        self._told: list[str] = []
        self._stopping: Stopping | None = None
        if not isinstance(first.comm, RemoteComm):
            self._stopping = Stopping(first.comm, WITHIN)
            first.stops.append(self._stopping.leave)

    @property
    def _steps(self) -> list[int]:
        return [loop.steps for loop in running]

    def _store(self, folder: str | os.PathLike[str]) -> Store:
        key = os.path.abspath(folder)
        if key not in self._stores:
            self._stores[key] = Store(key, self._ranks)
        return self._stores[key]

    def _others(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """The values that aren't saved anyway."""
        for name in ("steps", "path"):
            if name in values:
                raise InputError(
                    f"{name} is a reserved key in what load() returns; use another name"
                )
        known = [id(part) for loop in running for part in (inner(loop.model), loop.optimizer)]
        return {k: inner(v) for k, v in values.items() if id(inner(v)) not in known}

    # Saving.

    def save(
        self, folder: str | os.PathLike[str], every: int, keep: int, values: Mapping[str, Any]
    ) -> bool:
        if not every:
            catch_up()
        steps = self._steps
        if every and steps == self._seen:  # accumulation: no step has come since
            return False
        self._seen = steps
        self._check_place()
        values = self._others(values)
        if not self._checked:
            self._checked = True
            for name, value in values.items():
                refuse_unsavable(state_of(value, name), name)
        stops = self._stopping is not None and self._stopping.due()
        if not stops and every and max(steps) % every:
            return False
        loaders = {k: v for k, v in values.items() if isinstance(v, ShardedLoader)}
        reports = [each.report() for each in loaders.values()]
        places = {k: [v.epoch, v.state_dict()["done"]] for k, v in loaders.items()}
        for call in before_waiting if every else ():
            call(False)
        told = self._savers.share([self._ranks.rank, reports, places, max(steps)])
        # Asynchronous ranks may have skipped different steps, and need one name for the folder.
        going, reports, places, steps = zip(*told, strict=True)
        if len(going) < self._ranks.size:
            self._tell_once("a rank's loop has ended", "no more checkpoints are written", going[0])
            return False
        store = self._store(folder)
        store.keep = keep
        if not (self._ranks.rank or "data" in self._told) and warn_of_unequal(reports):
            self._told.append("data")
        if stops or not every:
            store.wait(_PATIENCE)
        # On a slow link the mean may take longer than a run that is told to stop has left.
        shared = {} if stops else self._shared_model(store)
        begun = shared is not None and self._write(store, max(steps), values, places, shared)
        if stops:
            store.wait()
            finish()
            end = Stopped(max(steps), f"{store.folder} has" if begun else "could not be saved")
            self._say(str(end))
            raise end
        if not begun and every:
            self._tell_once(
                f"every = {every}",
                f"the checkpoint of step {max(steps)} is skipped, because the previous one is "
                "still being written",
            )
        return begun

    def _check_place(self) -> None:
        for loop in running:
            refuse_unresumable(loop.method, "save()")
            if not _can_save(loop):
                raise InputError(
                    "save() inside a step: call it after optimizer.step() and before the next "
                    "forward pass; with tw.rounds(), in the outer loop"
                )

    def _shared_model(self, store: Store) -> dict[int, torch.Tensor] | None:
        """See `Sharing.mean_tensors`; None if the checkpoint is skipped, since the previous one is
        still being written. All ranks call. Blocks."""
        shared: dict[int, torch.Tensor] = {}
        apart = [sharing for sharing in sharings if not sharing.loop.method.traits.lockstep]
        if apart and any(self._ranks.share(store.busy, "checkpoint wanted")):
            return None
        for sharing in apart:
            shared |= sharing.mean_tensors()
        return shared

    def _write(
        self,
        store: Store,
        steps: int,
        values: Mapping[str, Any],
        places: Any,
        shared: Mapping[int, torch.Tensor],
    ) -> bool:
        extras = {
            "settings": [note_settings(loop.optimizer) for loop in running],
            "classes": {name: type(value).__name__ for name, value in values.items()},
            "layers": [_trained_layers(loop) for loop in running],
            "places": places,
            "randomness": self._randomness.state_dict(),
            "objects": {k: state_of(v, k) for k, v in values.items() if has_state(v)},
            "values": {k: v for k, v in values.items() if not has_state(v)},
        }
        return save_checkpoint(store, [loop.runner for loop in running], steps, extras, shared)

    def _tell_once(self, what: str, text: str, speaker: int = 0) -> None:
        if what not in self._told:
            self._told.append(what)
            if self._ranks.rank == speaker:
                warnings.warn(f"{what}: {text}", stacklevel=4)

    # Loading.

    def load(self, folder: str | os.PathLike[str], values: Mapping[str, Any]) -> Start:
        for loop in running:
            _check_can_load(loop, "load()")
        given, values = values, self._others(values)
        for each in values.values():
            if isinstance(each, ShardedLoader):
                each.make_resumable()
        for loop in running:
            note_settings(loop.optimizer, anew=True)
        fresh = [settings_of(loop.optimizer) for loop in running]
        store = self._store(folder)
        runners = [loop.runner for loop in running]
        found = load_checkpoint(store, runners, lambda found: self._check(found, given))
        plain = {k: v for k, v in values.items() if not has_state(v) and v is not None}
        if found is None:
            self._say(f"{store.folder} holds no checkpoint: the training begins at its first step")
            return Start(0, None, plain)
        again = found.size == self._ranks.size and not found.lost
        restored = {k: values[k] for k in found.own["objects"] if values.get(k) is not None}
        declined = [x for k, x in found.own["objects"].items() if k not in restored]
        anew = any(isinstance(x, dict) and "_last_lr" in x for x in declined)
        built = found.own.get("settings") or [None] * len(running)
        for loop, then, now in zip(running, built, fresh, strict=True):
            applied, ignored = apply_settings(loop.optimizer, then, now, restored, anew)
            if applied:
                self._say(f"changed since the checkpoint, and applied: {applied}")
            if ignored:
                self._tell_once("the checkpoint's optimizer settings stay", ignored)
        for name, value in restored.items():
            state = found.own["objects"][name] if again else self._common_state(found, name)
            if ignored := ignored_arguments(value, state, found.own.get("classes", {}).get(name)):
                way = f"Pass {name}=None to load() to start the new one"
                self._tell_once(
                    f"the checkpoint's {name} replaces the script's", f"{ignored}. {way}"
                )
            restore(value, state)
        if again or found.taken:
            self._randomness.load_state_dict(found.own["randomness"])
        else:
            self._randomness.begin_anew(found.steps, self._ranks.rank)
        self._seen = self._steps
        merged = "" if again else f", which {found.size} ranks wrote, on {self._ranks.size}"
        self._say(f"the training resumes after step {found.steps}, from {found.path}{merged}")
        return Start(found.steps, found.path, {**plain, **found.own["values"]})

    def _common_state(self, found: Found, name: str) -> Any:
        """An object's state for another number of ranks; of a loader, the slowest rank's."""
        part, places = found.own, [each.get(name, []) for each in found.own.get("places", ())]
        if places and min(places) != max(places):
            part = found.parts.get(places.index(min(places)), part)
            self._tell_once(
                f"the saved ranks were at different positions of {name}",
                "with another number of ranks, some samples may be repeated or skipped",
            )
        return part["objects"][name]

    def _check(self, found: Found, values: Mapping[str, Any]) -> None:
        if (objects := found.own.get("objects")) is None:
            raise InputError(f"{found.path} was not written by tw.save(): give another folder")
        if left := [name for name in objects if name not in values]:
            raise InputError(
                f"{found.path} has the state of {', '.join(left)}, which load() was not given: add "
                f"{left[0]}={left[0]}, or {left[0]}=None to start it from scratch"
            )
        for loop, layers in zip(running, found.own.get("layers", ()), strict=False):
            _match_layers(loop, layers)
        if absent := [
            k for k, v in self._others(values).items() if has_state(v) and k not in objects
        ]:
            self._say(f"{found.path} has no {', '.join(absent)}, which stays as it is")
        for loop, saved in zip(running, found.own["runners"], strict=True):
            loop.adopt(saved["identity"].get("method", ""), found.size, found.steps)

    def _say(self, text: str) -> None:
        if self._ranks.rank == 0:
            tell(text)


_training: _Training | None = None


def _under_way(what: str) -> _Training:
    """The training under way.

    Raises:
        InputError: there is none.
    """
    global _training
    if not running and open_hooks:
        raise InputError(
            f"{what} can't be used with this ddp_hook: save the model, the optimizer (which "
            "carries the method's state) and loader.state_dict() with torch.save"
        )
    if not running:
        raise InputError(
            f"{what} found no training: call it between distribute() and finish(). After "
            "finish(), torch.save(model.state_dict(), file) keeps the model"
        )
    if _training is None or _training.first is not running[0]:
        _training = _Training(running[0])
    return _training


def _check_can_load(loop: Loop, what: str) -> None:
    refuse_unresumable(loop.method, what)
    if loop.steps or loop.inside_step:
        raise InputError(f"{what} after a step: call it right after distribute()")


def _can_save(loop: Loop) -> bool:
    """Whether the loop is between two steps, of which the first may have been skipped."""
    begun = loop.inside_step or (loop.in_rounds and loop.global_step.stride is not None)
    if not (begun or (loop.flat.has_news() and any(bool(x.any()) for x in own_grads(loop.flat)))):
        return True
    if loop.in_rounds:
        return False
    if loop.inside_step and not (
        loop.state is State.COMPUTING and (loop.decisions.skipped or loop.comm.size == 1)
    ):
        return False
    sizes = [grad.abs().sum() for grad in own_grads(loop.flat)]
    return loop.decisions.skipping or not any(sizes) or not all(size.isfinite() for size in sizes)


def _trained_layers(loop: Loop) -> list[str]:
    """The parameters that the method's state is laid out for."""
    return list(unwrapped({layer.name: layer for layer in loop.flat.layers}))


def _match_layers(loop: Loop, saved: Sequence[str] | None) -> None:
    """Lay the loop out as the saved one, which may have frozen or unfrozen layers on its way.

    Raises:
        InputError: the method can't change its layers.
    """
    params, own = unwrapped(dict(loop.model.named_parameters())), _trained_layers(loop)
    differ = sorted(set(saved or own) ^ set(own))
    matters = vars(loop.worker.state) or not loop.method.traits.lockstep
    if not (saved and differ and matters and params.keys() >= set(saved)):
        return
    vars(loop.worker.state).clear()  # the checkpoint's follows
    words = f"the checkpoint and this model differ in what is frozen: {listed(differ)}"
    flags = {name: params[name].requires_grad for name in (*saved, *own)}
    try:
        for name in flags:
            params[name].requires_grad_(name in saved)
        with contextlib.suppress(InputError):
            loop.unfreeze()
    finally:
        for name, flag in flags.items():
            params[name].requires_grad_(flag)
    if set(_trained_layers(loop)) != set(saved):
        raise InputError(f"{words}. Freeze the same parameters before distribute()")
    if not loop.comm.rank:
        tell(f"{words}. The script's requires_grad is used")


def _identity(loop: Loop) -> dict[str, Any]:
    """What a checkpoint and the run that it is loaded into must have in common."""
    comm = loop.comm
    return {"format": _FORMAT, "method": repr(loop.method), "rank": comm.rank, "size": comm.size}
