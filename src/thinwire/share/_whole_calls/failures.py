"""What can go wrong in a backward pass that runs after the script's `backward()` has returned."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import torch

from thinwire._base.observing import one_line
from thinwire.share._errors import UndividableError, log_error
from thinwire.share._pool.workload import Workload
from thinwire.share._script.gradients import gradients_aside
from thinwire.share._script.handlers import Handler, Statement
from thinwire.share._script.marks import Path, name_of
from thinwire.share._transport.stream import accumulate


class LateErrors:
    """Gives such an error the end that it would have had at its own statement, as far as it can.

    Raised elsewhere, it would end a script that was prepared for it, or have a handler skip the
    wrong batch. So an error that the script would have caught only costs its batch, and ends the
    whole calls. Any other error ends the training.

    The way calls `origin` in each `backward()` that only hands over, and `raise_fatal` whenever the
    script has called it.

    Attributes:
        has_overwritten: Whether the script has changed, unnoticed, what a waiting pass has needed.
    """

    def __init__(self, workload: Workload):
        self.has_overwritten = False
        self._workload = workload
        self._fatal: tuple[Exception, Handler | None] | None = None

    def origin(self) -> Origin:
        """The present backward pass of the script."""
        return Origin(self, Statement.here(), self._workload.pool.clock.passes + 1)

    def note(self, origin: Origin, error: Exception) -> None:
        """A pass has failed on the first host too."""
        workload = self._workload
        batch = f"the backward pass of batch {origin.number:,} ({origin.statement})"
        handler = origin.statement.handler_of(error)
        # A handler around the whole training loop is still there to get the error.
        if handler and not (handler.spans_loop and Statement.here().is_inside(handler)):
            workload.pool.say(
                f"warning: {batch} has failed with {one_line(error)[:200]}. It ran after "
                "backward() had returned, so the script's handler has not run. The training goes "
                "on without the rest of that batch's gradient"
            )
        else:
            error.add_note(f"thinwire: this is from {batch}, which ran after backward() returned.")
            self._fatal = self._fatal or (error, handler)
            workload.pool.say(f"{batch} has failed with {one_line(error)[:200]}")
        if not workload.is_refused:
            reason = "a backward pass has failed, and the script must get such errors at once"
            workload.refuse(UndividableError(reason))

    def note_overwritten(self, origin: Origin, path: Path) -> None:
        """A waiting pass goes on with a tensor that is too large to be put back."""
        if not self.has_overwritten:
            self._workload.pool.say(
                f"warning: the script has written to {name_of(path)} before the backward pass of "
                f"batch {origin.number:,} had ended, so that one gradient may differ from one "
                "PC's. From now on, this machine runs its backward passes at once"
            )
        self.has_overwritten = True

    @property
    def is_waiting(self) -> bool:
        """Whether an error has yet to end the script."""
        return self._fatal is not None

    def raise_fatal(self) -> None:
        """Raise an error that ends the training, unless a wrong handler would catch it here."""
        if self._fatal is None:
            return
        error, handler = self._fatal
        if Statement.here().handler_of(error) in (None, handler):
            self._fatal = None
            raise error


class Origin:
    """The script's `backward()` that has handed a pass over.

    Attributes:
        number: Its position among the run's backward passes, from 1.
    """

    def __init__(self, errors: LateErrors, statement: Statement, number: int):
        self.statement = statement
        self.number = number
        self._errors = errors
        self._anomalies = torch.is_anomaly_enabled(), torch.is_anomaly_check_nan_enabled()

    def detecting_anomalies(self) -> contextlib.AbstractContextManager[None]:
        """A context with the anomaly detection that the script had at its `backward()`."""
        return torch.autograd.set_detect_anomaly(*self._anomalies)

    def note_overwritten(self, path: Path) -> None:
        """The script has written to a large tensor of the model since."""
        self._errors.note_overwritten(self, path)

    @contextlib.contextmanager
    def running(self, params: Sequence[torch.Tensor]) -> Iterator[None]:
        """Around the pass, which adds to these parameters' `.grad`. No error gets out."""
        try:
            if not self.statement.has_clearing_handler:
                yield  # as on one PC, a pass that fails leaves what it has computed so far
                return
            with gradients_aside(params):
                yield
                gradients = [param.grad for param in params]
            accumulate(params, ((i, x) for i, x in enumerate(gradients) if x is not None))
        except Exception as error:
            log_error(f"the backward pass of batch {self.number:,}", error)
            self._errors.note(self, error)
