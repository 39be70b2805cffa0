"""The first host: runs the script as `python` would, and has joiners compute parts of its steps."""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from thinwire._base.collecting import long_lived
from thinwire._base.folders import claim_folder
from thinwire._base.importing import when_imported
from thinwire._base.observing import one_line
from thinwire._base.patching import patch
from thinwire.errors import InputError
from thinwire.share import _time
from thinwire.share._errors import log_error
from thinwire.share._record import Unshared
from thinwire.share._report import Outcome
from thinwire.share._settings import Sharing
from thinwire.share._transport.link import Link

if TYPE_CHECKING:
    from thinwire.share._gaps import Gaps
    from thinwire.share._outlook import Outlook
    from thinwire.share._pool.pool import Pool
    from thinwire.share._script.watcher import Watcher


class FirstHost:
    """Shares what trains inside its `with` block.

    Args:
        name: This host's.
        say: Prints a line.
        on_training: Called once, at the script's first training pass.
        link: Makes the link of a connection.

    Attributes:
        pool: None until the script imports torch, as `gaps` is.
    """

    def __init__(
        self,
        settings: Sharing,
        name: str,
        say: Callable[[str], None],
        on_training: Callable[[], None],
        link: Callable[..., Link] = Link,
    ):
        self._link = link
        self.pool: Pool | None = None
        self.gaps: Gaps | None = None
        self._outlook: Outlook | None = None
        self._settings = settings
        self._name = name
        self._say = say
        self._on_training = on_training
        self._arrivals: deque[tuple[str, Link]] = deque()
        self._links: weakref.WeakValueDictionary[str, Link] = weakref.WeakValueDictionary()
        self._failed: set[str] = set()
        self._hooks = contextlib.ExitStack()
        self._has_joiner = False
        self._is_over = False
        self._folder = Path.cwd()
        self._process = os.getpid()
        self._began = _time.now()
        self._started = datetime.now().astimezone()
        self._own_seconds = 0.0
        self._own_before_training = 0.0

    def __enter__(self) -> Self:
        when_imported("torch", self._on_torch)
        return self

    def __exit__(self, _kind: object, error: object, _trace: object) -> None:
        self._is_over = True
        self._hooks.close()
        if os.getpid() != self._process:
            return
        script_began = self._began + self._own_before_training
        unshared = Unshared()
        if self.gaps is not None and self.pool is not None:
            unshared = self.gaps.finish(script_began, self.pool.journal.evaluation_seconds)
        if self._outlook is not None and error is None:
            self._outlook.conclude()
        if self.pool is not None and self.pool.journal.points:
            self._conclude(self.pool, unshared, error)
        elif error is None or (isinstance(error, SystemExit) and not error.code):
            self._say(
                "thinwire: nothing was shared, since neither the program nor a Python that it has "
                "started has run a backward pass of torch outside a compiled function"
            )
        if self.pool is not None:
            self.pool.close()
        for _name, link in list(self._arrivals):
            link.close()

    def note_start(self, seconds: float) -> None:
        """Before the script's first line: thinwire's start has taken so long, which is a loss."""
        self._began = _time.now() - seconds
        self._started = datetime.now().astimezone() - timedelta(seconds=seconds)
        self._own_seconds = seconds
        if self.pool is not None:
            self.pool.journal.began = self._began

    def serve(self, sock: socket.socket, name: str) -> None:
        """Take a joiner's connection, in any thread. Blocks until the connection is over."""
        link = self._link(sock, limit=0)
        self._links[name] = link
        self._arrivals.append((name, link))
        if self._is_over:
            link.close()
        link.closed.wait()

    def drop(self, name: str, reason: str) -> None:
        """End a joiner's connection, if it has one. It may connect again. For any thread."""
        if link := self._links.pop(name, None):
            link.close(reason=reason)

    def expect_joiner(self) -> None:
        """A PC has connected, and will take part once its script has started. For any thread."""
        self._has_joiner = True
        if self._outlook is not None:
            self._outlook.cancel()

    def stop_expecting(self, name: str) -> None:
        """A joiner has failed for good, so the training needn't wait for it. For any thread."""
        self._failed.add(name)

    @contextlib.contextmanager
    def _own_time(self) -> Iterator[None]:
        """Around work that the script would be spared under `python`."""
        began = _time.now()
        try:
            yield
        finally:
            self._own_seconds += _time.now() - began

    def _on_torch(self, _: object) -> None:
        if not self._is_over:
            with self._own_time(), long_lived():
                self._watch()

    def _begin_training(self) -> None:
        self._own_before_training = self._own_seconds
        with self._own_time():
            self._on_training()

    def _watch(self) -> None:
        from torch.optim.optimizer import (
            register_optimizer_step_post_hook,
            register_optimizer_step_pre_hook,
        )

        from thinwire.share._gaps import Gaps
        from thinwire.share._nap import Nap
        from thinwire.share._outlook import Outlook
        from thinwire.share._pool.pool import Pool
        from thinwire.share._router import Router
        from thinwire.share._script.watcher import Watcher

        pool = Pool(self._settings, self._name, self._say, self._arrivals, self._begin_training)
        pool.failed = self._failed
        pool.journal.began = self._began
        self.pool = pool
        gaps = self.gaps = Gaps(pool.clock)
        nap = Nap(pool, gaps, self._arrivals)
        router = Router(pool, gaps, nap, lambda: watcher.paused(), lambda: watcher.is_paused)
        outlook = self._outlook = Outlook(pool, gaps, router.prospect_of)
        router.is_observed = outlook.is_watching
        if self._has_joiner:
            outlook.cancel()
        on_call = outlook.around_call(router.on_call)
        watcher = Watcher(
            on_call, outlook.around_backward(router.on_backward), router.on_other_call, nap
        )
        self._hooks.callback(watcher.close)
        self._hooks.enter_context(patch("torch.GradScaler.scale", router.on_scale))
        self._hooks.enter_context(patch("torch.optim.Optimizer.__init__", router.on_new_optimizer))
        self._hooks.enter_context(patch("torch.GradScaler.step", router.on_scaled_step))
        self._hooks.enter_context(patch("torch.nn.Module.to", router.on_move))
        self._hooks.enter_context(patch("torch.nn.Module.cuda", router.on_move))
        self._hooks.enter_context(patch("torch.cuda.empty_cache", router.on_empty_cache))
        self._hooks.enter_context(register_optimizer_step_pre_hook(router.before_step))
        self._hooks.enter_context(register_optimizer_step_post_hook(router.on_step))
        self._hooks.callback(router.close)

        def on_trainer(module: Any) -> None:
            if not self._is_over:
                with self._own_time(), long_lived():
                    self._watch_trainers(module.Trainer, pool, gaps, outlook, watcher)

        when_imported("transformers.trainer", on_trainer)

    def _watch_trainers(
        self, trainer_class: type, pool: Pool, gaps: Gaps, outlook: Outlook, watcher: Watcher
    ) -> None:
        from thinwire.share._evaluation.trainers import Evaluations
        from thinwire.share._trainer.steps import SharedTrainer

        evaluations = Evaluations()

        def train(plain: Callable[..., Any], trainer: Any, *args: Any, **kwargs: Any) -> Any:
            run = functools.partial(plain, trainer, *args, **kwargs)
            if not hasattr(trainer, "get_batch_samples"):  # an old release's calls are divided
                return run()

            def timed() -> Any:
                with gaps.watching(trainer):  # last, so that it sees no piece of a shared step
                    return run()

            with watcher.paused(), outlook.watching(trainer):
                on_begin = functools.partial(evaluations.add, trainer)
                return SharedTrainer(pool, trainer, on_begin).train(timed)

        self._hooks.enter_context(patch("transformers.Trainer.train", train, on=trainer_class))
        self._hooks.enter_context(evaluations.watching(trainer_class))
        self._hooks.enter_context(gaps.watching_evaluations(trainer_class))

    def _conclude(self, pool: Pool, unshared: Unshared, error: object) -> None:
        # The first page loads libraries and templates, so a draft lets the summary count them.
        with self._own_time(), long_lived(), contextlib.suppress(Exception):
            self._outcome(pool, unshared, error).record.page()
        pool.poll()  # so that no line on a joiner follows the closing line
        outcome = self._outcome(pool, unshared, error)
        try:
            with contextlib.chdir(self._folder):
                report = f"report: {outcome.write(claim_folder(self._settings.out, 'share'))}"
        except Exception as failure:  # the exit code is the script's
            log_error("writing the report", failure)
            reason = failure if isinstance(failure, InputError) else one_line(failure)
            report = f"no report was written: {reason}"
        pool.say(outcome.record.summary)
        self._say(f"thinwire: {report}")

    def _outcome(self, pool: Pool, unshared: Unshared, error: object) -> Outcome:
        saving = pool.clock.saving
        return Outcome(
            journal=pool.journal,
            seconds=_time.now() - self._began,
            saved=saving and saving.seconds,
            spread=saving.spread if saving else (0.0, 0.0),
            checks=pool.clock.overhead,
            own=self._own_seconds,
            unshared=unshared,
            traffic=pool.traffic,
            program=self._settings.program,
            arguments=self._settings.arguments,
            started=self._started,
            step_states={state.value: n for state, n in pool.scheduler.counts.most_common()},
            error=error,
        )
