"""`thinwire run --resume`: the checkpoints of a task's run."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

from thinwire.checkpoints import Found, Ranks, Store
from thinwire.errors import InputError
from thinwire.loop.runtime import Runner
from thinwire.loop.runtime.checkpoint import (
    changed_setting,
    load_checkpoint,
    refuse_unresumable,
    save_checkpoint,
)
from thinwire.loop.runtime.control import share
from thinwire.loop.runtime.signals import WITHIN, Stopped, Stopping
from thinwire.methods import Method
from thinwire.wire.base import Comm

_PARTS = 20
"""Checkpoints in a run: what an interruption costs is at most one of so many parts of it."""


def refuse_unresumable_run(method: Method) -> None:
    """Raise an InputError for a method whose runs `--resume` can't save."""
    name = type(method).__name__
    refuse_unresumable(method, "--resume")
    if method.num_servers:
        raise InputError(
            f"--resume can't save the server of {name}: use thinwire serve, which saves and "
            "restarts, or tw.save() in a loop of your own"
        )


class TaskCheckpoints:
    """Goes on from the newest checkpoint of a folder, and saves there a twentieth of the run apart,
    and when the run is told to stop.

    Args:
        folder: as given.
        about: what must be as it was, by its name in messages.
        comm: of this rank.
        note: takes what the user should know.

    Attributes:
        first: the steps that were done before.
    """

    def __init__(
        self, folder: str, about: Mapping[str, str], comm: Comm, note: Callable[[str], None]
    ):
        self.first = self._last = 0
        self._about = dict(about)
        self._note = note
        self._store = Store(folder, Ranks(comm.rank, comm.size, partial(share, comm), comm))
        self._stopping = Stopping(comm, WITHIN)
        self.end = self._stopping.leave

    def begin(self, runner: Runner) -> None:
        """Resume from the folder, if it has a checkpoint. All ranks call. Blocks.

        Raises:
            InputError: no checkpoint is complete, or it is another run's.
        """
        self._runner, plan = runner, runner.body.plan
        self._every = max(1, plan.steps // _PARTS)
        found = load_checkpoint(self._store, [runner], self._check)
        if found is None:
            self._note(f"{self._store.folder} holds no checkpoint: the run starts at step 0")
            return
        # With other ranks a step has more or fewer samples.
        self.first = self._last = found.own["samples"] // plan.global_batch
        runner.restart(replace(runner.method_state(), steps=self.first))
        self._note(f"the run resumes after step {self.first}, from {found.path}")
        if found.steps and (batch := found.own["samples"] // found.steps) != plan.global_batch:
            again = found.own["samples"] % plan.global_batch
            self._note(
                f"a step now has {plan.global_batch} samples, and had {batch}"
                + (f": {again} are trained on again" if again else "")
            )

    def _check(self, found: Found) -> None:
        if "about" not in found.own:
            raise InputError(f"{found.path} was not written by thinwire run: give another folder")
        for key, value in self._about.items():
            if (theirs := found.own["about"].get(key, value)) != value:
                raise InputError(
                    f"{found.path} belongs to another run: {changed_setting(key, theirs, value)}. "
                    "Resume with the same data and settings, or give --resume an empty folder"
                )

    def save_if_due(self) -> None:
        """Save if it is due; all ranks call alike.

        Raises:
            Stopped: the run was told to stop.
        """
        runner, steps = self._runner, self._runner.steps
        stops = steps > self.first and self._stopping.due()
        if not stops and steps // self._every == self._last // self._every:
            return
        self._last = steps
        if stops:
            self._store.wait()
        extras = {"about": self._about, "samples": steps * runner.body.plan.global_batch}
        begun = save_checkpoint(self._store, [runner], steps, extras)
        if stops:
            self._store.wait()
            end = Stopped(steps, f"{self._store.folder} has" if begun else "could not be saved")
            self._note(str(end))
            self._store.ranks.share(True, "saved")
            raise end
