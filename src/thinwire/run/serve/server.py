"""A server's life: start or resume, save, test, and write the trained model.

Its folder holds `state.pt` (replaced atomically), `journal`, `record.jsonl` and at last `model.pt`.
`frozen.pt` has the frozen tensors that workers have taken. While the updates grow quickly,
`good.pt` keeps the last state from before; it becomes `state.pt` again if the model diverges.
"""

from __future__ import annotations

import contextlib
import copy
import math
import secrets
import shutil
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from thinwire._base.files import replacing
from thinwire._base.flat import is_finite
from thinwire._base.system.files import replace
from thinwire.checkpoints._files import is_intact, read_file, write_file
from thinwire.errors import InputError, NonFiniteError, ThinwireError
from thinwire.loop.runtime.frozen import listed
from thinwire.run.experiment import MAX_STEP_LINES
from thinwire.run.serve.center import ShardCenter
from thinwire.run.serve.facts import differences, may_change
from thinwire.run.serve.frozen import FrozenStore, check_resumed
from thinwire.run.serve.job import AbstractSetup
from thinwire.run.serve.log import RunLog
from thinwire.run.serve.peers import Peers
from thinwire.run.serve.protocol import ENDLESS, Offer
from thinwire.run.serve.sessions import Sessions
from thinwire.run.serve.shard import MAX_WORKERS, Shard
from thinwire.run.serve.status import Status
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.invited import Inviter
from thinwire.wire._invitations.listener import Listener
from thinwire.wire.keys import Keys

_MAY_CHANGE = ("epochs", "lr", "evals", "threads")
"""Training settings that may differ when a run is resumed."""


@dataclass(frozen=True, kw_only=True)
class ServerSettings:
    """Where and how a server runs.

    Args:
        listen: its own address.
        shards: the addresses of all shards; empty for a single server.
        shard: this one's index among them.
        save_every: seconds between two saves; None: 100 times what a save takes, 1 to 10 s.
        timeout: seconds of silence after which either side drops a connection.
        wait_for: workers that must have joined before training starts.
    """

    listen: Address
    shards: tuple[Address, ...] = ()
    shard: int = 0
    save_every: float | None = None
    timeout: float = 30.0
    wait_for: int = 1

    def __post_init__(self) -> None:
        for option, value in (("--save-every", self.save_every), ("--timeout", self.timeout)):
            if value is not None and not 0.1 <= value <= 86400:
                raise InputError(f"{option} {value:g}: give 0.1 to 86400 seconds")
        if not 1 <= self.wait_for <= MAX_WORKERS:
            raise InputError(f"--wait-for {self.wait_for}: give 1 to {MAX_WORKERS} workers")


class ElasticServer:
    """One shard, or the only one. It answers workers from its construction until `close`.

    Args:
        setup: the job; its model is used for tests.
        folder: of this shard; a state that is there is resumed.
        keys: see `Keys`.
        settings: see `ServerSettings`.
        say: prints a line of the log.
        inviter: admits workers that have an invitation in place of the keys.

    Raises:
        InputError: the folder or the address is in use, or the state there is of another job.
    """

    def __init__(
        self,
        setup: AbstractSetup,
        folder: Path,
        keys: Keys,
        settings: ServerSettings,
        say: Callable[[str], None],
        inviter: Inviter | None = None,
    ):
        self._setup, self._folder, self._settings = setup, folder, settings
        self._saving = threading.Lock()
        self._saved: int | None = None
        self._interval = 1.0
        self._peers_down = False
        self.model_path: Path | None = None
        index, count = settings.shard, len(settings.shards) or 1
        center = ShardCenter(setup, index, count)
        with contextlib.ExitStack() as stack:
            self.log = stack.enter_context(contextlib.closing(RunLog(folder, setup, say)))
            center.note = self.log.note
            frozen = FrozenStore(folder / "frozen.pt", setup.frozen(), setup.table)
            setup.replace_frozen(restored := frozen.restorable())
            state = self._read_state()
            self._resumed = state is not None
            run = state["run"] if state else secrets.token_hex(16)
            self._offer = offer = Offer(
                run, setup.job, setup.fingerprint, setup.plan.steps, index, count, settings.timeout
            )
            others = () if index else settings.shards
            self._peers = Peers(others, offer, keys, setup, state["peers"] if state else {})
            self.shard = Shard(
                setup,
                center,
                folder / "journal",
                state,
                timeout=settings.timeout,
                last_sample=math.inf if index else setup.plan.samples,
                wait_for=settings.wait_for,
            )
            stack.callback(self.shard.roster.close)
            listener = stack.enter_context(
                contextlib.closing(Listener(settings.listen, "--listen"))
            )
            stack.callback(self.shard.close)
            self.address = listener.address
            sessions = Sessions(listener, self.shard, offer, keys, self.log, frozen, inviter)
            self._begin(state)
            if restored:
                self.log.note(f"restored the run's frozen weights: {listed(restored)}")
            listener.start(sessions.handle)
            self._resources = stack.pop_all()

    def close(self) -> None:
        """Drop all connections and release address and folder, without saving."""
        self._resources.close()

    def run(self) -> None:
        """Block until the training is complete. If interrupted, save first.

        Raises:
            ThinwireError: the model has diverged, or the result can't be written.
        """
        saver = threading.Thread(target=self._save_regularly, daemon=True)
        saver.start()
        try:
            self._observe()
            self._finish()
        except NonFiniteError as error:
            kept = NonFiniteError(f"{error} to continue from commit {self._keep_good_state()}")
            self.log.end(self.status(), kept)
            raise kept from None
        except Exception as error:
            self.log.end(self.status(), error)
            raise
        except KeyboardInterrupt as error:
            self.shard.close()
            self.save()
            self.log.end(self.status(), error)
            self.log.say(f"saved {self._saved} commits; workers will wait for a restart")
            raise
        finally:
            self.shard.complete.set()
            saver.join()
        self._peers.stop()
        self.shard.dismiss()

    def save(self) -> None:
        """Replace the state on the disk, if it has changed. Workers wait only while it is copied.

        Raises:
            ThinwireError: the model is not finite or can't be written; the old state stays.
        """
        with self._saving:
            if self._saved == self.shard.commits and self.shard.failure is None:
                return
            began = time.monotonic()
            state, path = self.shard.snapshot(), self._folder / "state.pt"
            if not is_finite(state["center"]["params"]):
                raise NonFiniteError(
                    "the model has diverged to NaN or infinity; restart with a smaller train.lr"
                )
            own = {"run": self._offer.run, "job": self._identity(), "elapsed": self._elapsed()}
            own |= {"tensors": self._setup.table, "changeable": self._changeable()}
            good = self._folder / "good.pt"
            try:
                if state["growing"] and not good.exists():
                    _duplicate(path, good)
                write_file(path, {**state, **own, "peers": dict(self._peers.runs)})
                if not state["growing"]:
                    good.unlink(missing_ok=True)
            except OSError as error:
                raise ThinwireError(f"{path} cannot be written: {error.strerror}") from error
            self._interval = min(10.0, max(1.0, 100 * (time.monotonic() - began)))
            self.shard.mark_saved(state)
            self._saved = state["commits"]

    def _keep_good_state(self) -> int:
        """After a divergence, have the last good state resume; returns its number of commits."""
        with self._saving:
            self.shard.fail(NonFiniteError("the model has diverged"))  # nothing more is saved
            if not (good := self._folder / "good.pt").exists():
                return self._saved or 0
            return read_file(replace(good, self._folder / "state.pt"))["commits"]

    def status(self) -> Status:
        """A copy of the counters."""
        shard, offer = self.shard, self._offer
        which = f", shard {offer.shard} of {offer.num_shards}" if offer.num_shards > 1 else ""
        with shard.lock:
            return Status(
                title=f"{self.log.label} on {offer.job.task}{which}",
                elapsed=self._elapsed(),
                samples=shard.center.samples,
                total=self._setup.plan.samples if self._setup.plan.steps < ENDLESS else 0,
                commits=shard.commits,
                saved=self._saved or 0,
                lost=shard.roster.missing,
                dropped=shard.dropped,
                sent=shard.sent,
                members=[copy.copy(member) for member in shard.roster.members.values()],
                tested=self.log.last_eval,
                losses=list(self.log.losses),
                recent=list(self.log.recent),
            )

    def _elapsed(self) -> float:
        began = self.shard.began
        return self.log.elapsed + (0.0 if began is None else time.monotonic() - began)

    def _identity(self) -> dict[str, Any]:
        """What must be the same to resume."""
        job, settings = self._setup.job, self._settings
        return {
            "--task": job.task.rpartition(":")[2],
            "--method": self.log.label,
            "--seed": job.seed,
            "--shard": f"{settings.shard} of {len(settings.shards) or 1}",
            "model": self._setup.fingerprint.model,
            "frozen weights": self._setup.fingerprint.base,
            "data": self._setup.fingerprint.data,
            **{k: v for k, v in self._setup.fingerprint.facts.items() if not may_change(k)},
            **{f"train.{k}": value for k, value in job.train.items() if k not in _MAY_CHANGE},
        }

    def _changeable(self) -> dict[str, str]:
        """What may differ when the run is resumed."""
        train, facts = self._setup.job.train, self._setup.fingerprint.facts
        found = {f"train.{k}": str(value) for k, value in train.items() if k in _MAY_CHANGE}
        return found | {k: value for k, value in facts.items() if may_change(k)}

    def _read_state(self) -> dict[str, Any] | None:
        path = self._folder / "state.pt"
        if not path.exists():
            if (self._folder / "record.jsonl").stat().st_size:
                raise InputError(f"--out {self._folder} holds another run; give another folder")
            return None
        if not is_intact(path) or "job" not in (state := read_file(path)):
            raise InputError(f"{path} is damaged; restore a copy, or give --out another folder")
        identity = self._identity()
        if "tensors" in state and state["job"]["--task"] == identity["--task"]:
            # Before the first commit, no worker may have asked for a random frozen layer.
            check_resumed(self._folder, state["tensors"], self._setup.table, bool(state["commits"]))
            del identity["frozen weights"]  # this one digest is all that older folders have
        for key, value in identity.items():
            if state["job"].get(key, value) != value:
                raise InputError(
                    f"--out {self._folder} holds a run with {key} {state['job'][key]}, not "
                    f"{value}; use the same settings to resume, or give another folder"
                )
        return state

    def _begin(self, state: dict[str, Any] | None) -> None:
        if state is None:
            self.save()  # the run's id must survive a crash before workers learn it
        self.log.begin()
        self.log.clock = self._elapsed
        if state is not None:
            self._saved = state["commits"]
            self.log.elapsed = max(self.log.elapsed, state["elapsed"])
            missing = self.shard.roster.missing
            lost = f"; {missing} commits are lost unless their workers resend them" * bool(missing)
            self.log.note(f"resumed at commit {self._saved}{lost}")
            if found := differences(state.get("changeable", {}), self._changeable()):
                self.log.note(f"the stored run and this one differ in {found}; the new values hold")

    def _save_regularly(self) -> None:
        while not self.shard.complete.wait(self._settings.save_every or self._interval):
            try:
                self.save()
            except Exception as error:
                if isinstance(error.__cause__, OSError):
                    self.log.note(f"{error}; training continues without checkpoints")
                    self._interval = 10.0
                else:
                    self.shard.fail(error)

    def _observe(self) -> None:
        """Record losses and test the model until the last commit has come."""
        plan, center = self._setup.plan, self.shard.center
        tested, logged = self.log.last_eval.step // plan.eval_every if self.log.last_eval else -1, 0
        while not self.shard.complete.is_set():
            plan = self._setup.plan  # a script's workers change it
            whole = plan.samples if plan.steps < ENDLESS else 10 * logged
            if center.samples > logged + whole // MAX_STEP_LINES:
                logged = center.samples
                self.log.step(self.status(), dict(center.logged))
            due = center.samples // (plan.eval_every * plan.global_batch)
            if due > tested and not self._settings.shard and self._test():
                tested = due
            self.shard.complete.wait(1.0 if self._peers_down else 0.05)

    def _test(self, final: Status | None = None) -> bool:
        """Load the whole model into the setup's and test it; False if a shard is down."""
        with self.shard.lock:
            status, (buffers, params) = final or self.status(), self.shard.model()
        try:
            others = self._peers.collect(final.samples if final else 0)
        except ConnectionError as error:
            if not self._peers_down:
                self.log.say(str(error))
            self._peers_down = True
            return False
        self._peers_down = False
        with torch.no_grad():
            self._setup.load(buffers, torch.cat([params, *others]))
            if (found := self._setup.evaluate()) is not None:
                self.log.tested(status, *found)
        return True

    def _finish(self) -> None:
        status = self.status()
        self.save()
        self.shard.finish()
        if self.shard.failure is not None:
            raise self.shard.failure
        if not self._settings.shard:
            while not self._test(status):
                time.sleep(1.0)
            self.model_path = self._setup.save(self._folder)
        if remark := self.shard.remark():
            self.log.note(remark, always=True)
        if self._resumed:
            self.log.note(f"{status.lost} commits were lost in restarts", always=True)
        (self._folder / "good.pt").unlink(missing_ok=True)
        self.log.end(status)


def _duplicate(file: Path, name: Path) -> None:
    """Give a file a second name, or copy it where the file system has no hard links."""
    try:
        name.hardlink_to(file)
    except OSError:
        with replacing(name) as target, file.open("rb") as source:
            shutil.copyfileobj(source, target)
