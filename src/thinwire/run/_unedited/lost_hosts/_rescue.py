"""Saves the weights when a host is lost, and the training can't go on without it.

A joiner is lost. No rank knows which exchange is the script's last. So the first host's script goes
on until it needs the lost rank. If it never does, it ends well. Otherwise rank 0 saves its weights
before it ends.

The first host is lost. A joiner's script is unlikely to save anything, so its first rank saves at
once. Only its launcher can tell that case from a run that has gone on without this joiner.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import signal
import sys
import tempfile
import threading
import time
import traceback
import weakref
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn

import torch
from torch import nn

from thinwire._base import log
from thinwire._base.fibers import inside_backward
from thinwire._base.observing import one_line, tell
from thinwire._base.system.signals import TERMINATE
from thinwire.errors import (
    DeadlineError,
    PeerDiedError,
    RendezvousError,
    ThinwireError,
    WorkerFailedError,
)
from thinwire.loop import rank
from thinwire.loop.interface import (
    Listener,
    LocalShards,
    ddp_in,
    observer,
    open_hooks,
    optimizers_of,
    running,
)
from thinwire.run._unedited._disk import full_disk_behind
from thinwire.run._unedited._mailbox import TURN, Job, Mailbox
from thinwire.run._unedited.sharding._shard_files import ShardFiles
from thinwire.wire._lost import needs_lost_rank
from thinwire.wire._place import local_rank
from thinwire.wire._waiting import is_meeting, is_waiting

_WAITING_TURNS = round(5 / TURN)
"""Turns in a row inside an exchange, after which the script is taken to wait for the lost rank."""

_STILL_TURNS = round(300 / TURN)
"""The same for standing at any one line. NCCL's waits show wherever a result is read."""

_VERDICT_TURNS = round(5 / TURN)
"""Turns for which a joiner's failed script waits until its launcher has learnt of the cause."""

_PREFER = "so prefer a recent checkpoint of the script, if it has one"
_BEGIN_ANEW = f"The optimizer and the schedule then begin anew, {_PREFER}"


class _LostError(ThinwireError):
    """The training needs a rank that the launcher has reported as lost."""


class _UnsavedError(Exception):
    """No folder has taken the weights."""


class Rescue:
    """Keeps a host of `run --hosts` from losing its work. Elsewhere it does nothing.

    Args:
        mailbox: Leads to the launcher.
        before_exit: Called before a process ends whose script can't be woken from its wait.

    Attributes:
        outlived: Whether the script has ended well, and the method has then missed a rank.
    """

    def __init__(self, mailbox: Mailbox, before_exit: Callable[[], None]):
        self._mailbox = mailbox
        self._is_first_host = bool(mailbox.folder) and os.environ.get("GROUP_RANK") == "0"
        self._leads_joiner = bool(mailbox.folder) and not (self._is_first_host or local_rank(0))
        self._before_exit = before_exit
        self._folder = Path.cwd()
        self._models: list[weakref.ref[nn.Module]] = []
        self._shard_files = ShardFiles(mailbox)
        self._watching = False
        self._script_ended = False
        self.outlived = False
        self._passes = 0
        self._reason = ""
        self._went_on_because = ""
        self._saving = threading.Lock()
        self._advice: list[str] = []
        self._has_saved = False
        self._stack: list[tuple[FrameType, int]] = []
        self._num_waiting = 0
        self._num_still = 0

    def on_start(self, model: nn.Module | None) -> None:
        """A method has begun to train this model. None is a split model, which no rank holds."""
        if not self._mailbox.started.exists():  # its time tells results from data
            self._mailbox.started.write()
        if isinstance(model, LocalShards):
            self._shard_files.add(model)
        if not (self._is_first_host or self._leads_joiner):
            return
        if self._script_ended:  # only a worker of the program has, and now it starts another
            self._script_ended = False
            self._has_saved = False
        # An empty module stands for the unknown model of a script with an exchange of its own.
        if model is not None and next(model.parameters(), None) is not None:
            ddp = ddp_in(model)
            reference = weakref.ref(model if ddp is None else ddp.module)
            self._models += [] if reference in self._models else [reference]
        if not self._watching:
            self._watching = True
            observer.loss.listen(Listener.RESCUE, self._on_backward)
            observer.gradient.listen(Listener.RESCUE, self._on_gradient)
            script = threading.get_ident()
            look = self._look_for_request if self._leads_joiner else lambda: self._look(script)
            self._mailbox.watch(look)

    def on_going_on(self, reason: str) -> None:
        """The run goes on without a joiner. Any later failure may follow from that."""
        self._went_on_because = reason

    def give_up(self, reason: str) -> None:
        """A joiner is lost, and the run doesn't go on without it."""
        self._reason = reason

    @property
    def has_lost_host(self) -> bool:
        """Whether a joiner is lost, with or without the run going on."""
        return bool(self._reason or self._went_on_because) or self._mailbox.alone.exists()

    def finish(self, finish: Callable[[], None]) -> None:
        """The script has ended well, so nothing is lost if the method's end fails. Blocks."""
        self._script_ended = True
        try:
            finish()
        except Exception as error:
            if not (self._is_first_host and self._follows_from_lost_rank(error)):
                raise
            log.tolerated("the method's end", error)
            self.outlived = True
            tell(f"the script has run to its end on this host, although {error}")
        if self._leads_joiner:
            with self._saving:  # the process's end would cut a save short
                self._has_saved = True

    def save_after(self, error: BaseException | None) -> None:
        """Save the weights if this error ends a training, or follows a rank's end. Blocks."""
        if error is not None:
            self._offer_shards()
        is_training = self._watching and bool(open_hooks or running)
        if self._leads_joiner:
            self._await_request(error)
        elif error is not None and self._follows_from_lost_rank(error):
            self.save()
        elif isinstance(error, Exception) and self._went_on_because:
            self.save("the script has failed after a joiner was lost")
        elif isinstance(error, Exception) and is_training and not full_disk_behind(error):
            self.save("the script has failed in the midst of its training")

    def save_elsewhere(self, error: BaseException | None) -> None:
        """Save the weights on another disk if this error comes from a full one."""
        if isinstance(error, Exception) and self._watching and full_disk_behind(error):
            self.save("the script has failed on a full disk")

    def _offer_shards(self) -> None:
        """This rank may end before its host's first one knows that it must save."""
        try:
            self._shard_files.offer()
        except (OSError, RuntimeError) as error:  # the disk is full, or the GPU has failed
            log.tolerated("saving this rank's shards", error)

    def advise(self) -> None:
        """Say what was saved, and how to go on."""
        while self._advice:
            tell(self._advice.pop(0))

    def models(self) -> list[nn.Module]:
        """Those that this rank has trained and may have to save, and that still exist."""
        return [model for reference in self._models if (model := reference()) is not None]

    def has_other_cause(self, error: Exception) -> bool:
        """Whether a lost rank or a full disk explains this error, and not the way of training."""
        is_lost = self.has_lost_host or self._follows_from_lost_rank(error)
        return is_lost or bool(full_disk_behind(error))

    def _follows_from_lost_rank(self, error: BaseException) -> bool:
        if not self._watching or not isinstance(error, Exception):
            return False
        of_wire = PeerDiedError | WorkerFailedError | DeadlineError | RendezvousError
        frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
        of_torch = isinstance(error, RuntimeError) and (is_waiting(frames) or "gloo" in str(error))
        of_torch = of_torch and not isinstance(error, ThinwireError)  # the backend's are both
        return bool(self._reason) or isinstance(error, of_wire) or of_torch

    def _on_gradient(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """A loop may never call `backward`."""
        gradients = plain(*args, **kwargs)
        if running and running[0].steps and not inside_backward():
            self._on_backward(None)
        return gradients

    def _on_backward(self, _: torch.Tensor | None) -> None:
        with self._saving:  # no step may change the weights that another thread is saving
            self._passes += 1
        if self._passes == 2 and self._models:
            self._mailbox.can_save.write()
        if self._reason and (open_hooks or running):  # the round's end may be minutes away
            raise _LostError(self._reason)

    def _look(self, script: int) -> Job | None:
        """A host that sleeps closes no connection, and nothing wakes a wait of gloo or NCCL. So
        this looks where the script's thread stands, and ends the process in its place."""
        if not self._reason and (reason := self._mailbox.alone.read()):
            self._reason = reason
        if not self._reason:
            meets = self._went_on_because and is_meeting(script)
            self._num_waiting = self._num_waiting + 1 if meets else 0
            return self.exit if self._num_waiting >= _WAITING_TURNS else None
        if (frame := sys._current_frames().get(script)) is None:
            return None
        stack = list(traceback.walk_stack(frame))[::-1]
        waits = is_waiting([frame for frame, _ in stack])
        self._num_waiting = self._num_waiting + 1 if waits else 0
        self._num_still = self._num_still + 1 if stack == self._stack else 0
        self._stack = stack
        is_stuck = self._num_still >= _STILL_TURNS and (open_hooks or running)
        if is_stuck or self._num_waiting >= _WAITING_TURNS:
            return self.exit
        # After the training it may as well be a long upload, so the script goes on.
        return self._save_and_advise if self._num_still == _STILL_TURNS else None

    def _save_and_advise(self) -> None:
        self.save()
        self.advise()

    def exit(self) -> NoReturn:
        """End the process from another thread than the script's, which waits in vain."""
        try:
            if not self._script_ended:
                self._save_and_advise()
                again = f"the script waits for all ranks, but {self._went_on_because}"
                self._mailbox.tell_error(_LostError(self._reason or again))
            self._before_exit()
            sys.stdout.flush()
        finally:
            os._exit(0 if self._script_ended else 1)

    def save(self, why: str = "") -> None:
        """Save rank 0's weights, once; by default for a lost rank. Any thread may call. Blocks."""
        self._offer_shards()
        with self._saving:
            if self._passes < 2 or rank() or self._has_saved:
                return
            cause = why or "the script can't go on without the lost rank"
            last = "" if why else ". Under `thinwire share`, joiners may leave"
            self._save_models(self._folder, "", cause, last)

    def _save_models(self, folder: Path, suffix: str, cause: str, last: str) -> None:
        """Save in this folder, or else on another disk. The caller holds `_saving`."""
        self._has_saved = True
        models = [getattr(model, "_orig_mod", model) for model in self.models()]  # torch.compile
        name = time.strftime("rescued-%Y%m%d-%H%M%S") + suffix
        rescued: list[tuple[nn.Module, Path, str]] = []
        self._mailbox.saving.write()
        try:
            for number, model in enumerate(models, start=1):
                weights = f"the weights of {_name_of(model)}"
                path = folder / (f"{name}-{number}" if len(models) > 1 else name)
                try:
                    saved, line = self._write_anywhere(model, path)
                except _UnsavedError as error:
                    where = f"in {folder} or elsewhere"
                    self._advice.append(f"{weights} couldn't be saved {where}: {error}")
                    continue
                rescued.append((model, saved, line))
            if rescued and self._is_first_host:
                self._mailbox.saved.write([str(saved) for _, saved, _ in rescued])
            # These are larger and matter less, so they come after all weights.
            for model, saved, line in rescued:
                when = "shards the model" if isinstance(model, LocalShards) else "trains"
                self._advice.append(
                    f"{cause}, so the weights of {_name_of(model)} are saved in {saved}. To "
                    f"go on from them, {self._move_words(saved)}have the script call {line} before "
                    f"it {when}, and start it with --send {saved.name}. "
                    f"{_save_optimizers(model, saved)}{last}"
                )
        finally:
            with contextlib.suppress(OSError):
                self._mailbox.saving.remove()

    def _write_anywhere(self, model: nn.Module, path: Path) -> tuple[Path, str]:
        """As `_write_weights`, but on another disk if this path fails."""
        problem = ""
        state_dict = model.state_dict
        if isinstance(model, LocalShards):
            state_dict = functools.partial(self._shard_files.whole_weights, model)
            model = _inside_fsdp(model)
        for folder in (lambda: path.parent, Path.home, tempfile.gettempdir):
            try:
                return _write_weights(model, state_dict(), Path(folder(), path.name))
            except Exception as error:
                log.tolerated("saving the weights", error)
                problem = problem or full_disk_behind(error) or one_line(error)
                if isinstance(error, TimeoutError):  # no other disk has the missing shards
                    break
        raise _UnsavedError(problem)

    def _move_words(self, saved: Path) -> str:
        if self._leads_joiner:
            return "copy them to the script's folder on the next run's first host, "
        return "" if saved.parent == self._folder else f"move them to {self._folder}, "

    # On a joiner.

    def _look_for_request(self) -> Job | None:
        return self._save_for_first_host if self._is_asked else None

    @property
    def _is_asked(self) -> bool:
        return bool(self._mailbox.rescue.read()) and not self._mailbox.saved.exists()

    def _save_for_first_host(self) -> None:
        """Never in the script's thread, whose `state_dict` would ask for the ranks' mean."""
        try:
            folder, first = self._mailbox.rescue.read()
            with self._saving:
                if self._passes >= 2 and not self._has_saved:
                    last = f". If only the link has failed, {first} has newer weights"
                    # Two joiners on one PC may have been started in one folder.
                    self._save_models(Path(folder), f"-rank{rank()}", f"{first} is lost", last)
                self.advise()
        finally:
            self._mailbox.saved.write()

    def _await_request(self, error: BaseException | None) -> None:
        """The script may fail of the first host's end before the launcher knows of that."""
        mailbox = self._mailbox
        if error is None or mailbox.stop.exists():
            return
        if self._follows_from_lost_rank(error) and not needs_lost_rank(error):
            # The script is over. The wire's handler would raise a second error in this one's path.
            signal.signal(TERMINATE, signal.SIG_DFL)
            for _ in range(_VERDICT_TURNS):
                if mailbox.rescue.exists() or mailbox.stop.exists():
                    break
                time.sleep(TURN)
        while self._watching and self._is_asked:
            time.sleep(TURN)  # the launcher limits this wait


def _save_optimizers(model: nn.Module, weights: Path) -> str:
    """Write the states of a model's optimizers beside its weights. Returns the advice on them."""
    if isinstance(model, LocalShards):  # no plain optimizer could load the state's DTensors
        return _BEGIN_ANEW
    files: list[Path] = []
    try:
        optimizers = optimizers_of(model, frozen=True)
        for number, optimizer in enumerate(optimizers, start=1):
            suffix = f".optimizer-{number}.pth" if len(optimizers) > 1 else ".optimizer.pth"
            files.append(weights.with_suffix(suffix))
            torch.save(optimizer.state_dict(), files[-1])
    except Exception as error:  # the disk is full, or other ranks hold a part of the state
        log.tolerated("saving the optimizer's state", error)
        for file in files:
            with contextlib.suppress(OSError):
                file.unlink()
        return _BEGIN_ANEW
    if not files:
        return _BEGIN_ANEW
    lines = " and ".join(
        f'{type(optimizer).__name__}\'s by optimizer.load_state_dict(torch.load("{file.name}", '
        'map_location="cpu"))'
        for optimizer, file in zip(optimizers, files, strict=True)
    )
    return (
        f"The optimizer's state lies beside them: send it too, and load {lines}. The schedule "
        f"begins anew, {_PREFER}"
    )


def _inside_fsdp(shards: LocalShards) -> nn.Module:
    model = shards.original
    is_wrapper = type(model).__name__ == "FullyShardedDataParallel"
    return next(model.children()) if is_wrapper else model


def _name_of(model: nn.Module) -> str:
    """That of the script's class. FSDP2 gives a model a subclass."""
    if isinstance(model, LocalShards):
        model = _inside_fsdp(model)
    return type(model).__name__.removeprefix("FSDP")


def _write_weights(model: Any, weights: dict[str, Any], path: Path) -> tuple[Path, str]:
    """Write the form that the model's library loads. Returns the path, and the line that loads."""
    library = {base.__module__.partition(".")[0] for base in type(model).__mro__}
    file = path.with_suffix(".pt")
    try:
        if not (library & {"peft", "transformers"} and hasattr(model, "save_pretrained")):
            torch.save(weights, file)
            return file, f'model.load_state_dict(torch.load("{file.name}", map_location="cpu"))'
        model.save_pretrained(path, state_dict=weights)
    except BaseException:
        # Half a file would pass for the weights, and keep the disk full.
        file.unlink(missing_ok=True)
        shutil.rmtree(path, ignore_errors=True)
        raise
    if hasattr(model, "peft_config"):
        return path, f'PeftModel.from_pretrained(base_model, "{path.name}", is_trainable=True)'
    return path, f'{_name_of(model)}.from_pretrained("{path.name}")'
