"""What a rank does when its launcher is told to stop, by Ctrl-C or SIGTERM.

The script gets the signal and its time to save, as under torchrun. If it doesn't save, rank 0
rescues the weights. No handler is installed here, since scripts and frameworks look for one and
call it. Instead the launcher announces the signal in the mailbox, and the rank answers.
A signal that comes during a save waits for its end (`_base/held_signals.py`).
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable
from typing import Any

from torch import nn

from thinwire._base.held_signals import held_signals
from thinwire._base.system.signals import CAN_INTERRUPT, TERMINATE
from thinwire.loop import rank
from thinwire.loop.interface import Listener, items_in, observer
from thinwire.run._unedited._mailbox import TIME_TO_SAVE, Job, Mailbox
from thinwire.run._unedited.lost_hosts._rescue import Rescue

_LINGER = 5.0
"""Seconds for the method's end. Until then a slower rank can finish its step and save. But a rank
that was stopped at another step may never come."""

_WHY = "the run was stopped, and the script has not saved since"


class Stopping:
    """Follows a stop. It does nothing under another launcher than that of `run --hosts`.

    Args:
        mailbox: Leads to the launcher.
        rescue: Saves the weights.
    """

    def __init__(self, mailbox: Mailbox, rescue: Rescue):
        self._mailbox = mailbox
        self._rescue = rescue
        self._watching = False
        self._has_noticed = False
        self._models: list[nn.Module] = []
        self._has_saved = False

    @property
    def is_asked(self) -> bool:
        """Whether the launcher has announced the signal."""
        return self._mailbox.stop.exists()

    def on_start(self) -> None:
        """A method has begun to train, so there is work to lose."""
        if not self._mailbox.folder or self._watching:
            return
        self._watching = True
        if rank() == 0:
            observer.write.listen(Listener.STOPPING, self._on_write)
        self._mailbox.watch(self._look)

    def keep_work(self, _: BaseException | None = None) -> None:
        """If the run is being stopped and the script hasn't saved, rescue the weights. Blocks."""
        if self.is_asked and not self._has_saved:
            self._rescue.save(_WHY)

    def after_script(self) -> None:
        """The script has ended well, and the method's end comes next. Blocks."""
        if self.is_asked:
            self._save_and_advise()
            timer = threading.Timer(_LINGER, self._rescue.exit)
            timer.daemon = True
            timer.start()

    def after_error(self) -> None:
        """The script has ended by an exception, such as KeyboardInterrupt. Blocks."""
        if self._mailbox.folder:
            # The launcher's Ctrl-C may come just after another rank's end, with no script to stop.
            signal.signal(signal.SIGINT, signal.SIG_IGN)
        self.keep_work()

    def _on_write(self, write: Callable[..., Any], content: list[Any], file: str) -> Any:
        result = write(content, file)
        if self._models and not self._has_saved:
            written = sum(item.tensor.numel() for item in items_in(content))
            params = (param for model in self._models for param in model.parameters())
            # Half is enough, since a file may leave out tied weights.
            self._has_saved = 2 * written >= sum(x.numel() for x in params if x.requires_grad)
            if self._has_saved:
                self._mailbox.saved.write([os.path.abspath(file)])
        return result

    def _look(self) -> Job | None:
        return self._follow_stop if self.is_asked and not self._has_noticed else None

    def _follow_stop(self) -> None:
        self._has_noticed = True
        self._models = self._rescue.models()  # or they may be gone when the script has returned
        is_interrupt = self._mailbox.stop.read() == signal.SIGINT.name
        if not is_interrupt and held_signals.handler_of(TERMINATE) is signal.SIG_DFL:
            self._save_and_advise()  # the signal will end this process at once
        self._mailbox.ready(self._mailbox.rank).write()
        if is_interrupt and not CAN_INTERRUPT:
            signal.raise_signal(signal.SIGINT)
        time.sleep(TIME_TO_SAVE)
        self._save_and_advise()  # it ignores the signal, or waits where no handler can run

    def _save_and_advise(self) -> None:
        self.keep_work()
        self._rescue.advise()
