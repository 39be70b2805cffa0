"""thinwire's errors as they leave the backend.

Scripts catch `RuntimeError` or `DistBackendError` around a collective, as torch documents. So each
of these is both torch's error and thinwire's of the same name. Elsewhere thinwire's errors are no
`RuntimeError`s, or the many handlers for torch's failures would swallow them.
"""

from __future__ import annotations

from torch.distributed import DistBackendError  # pyright: ignore[reportPrivateImportUsage]

from thinwire import errors
from thinwire.wire._place import is_encrypted


class BackendError(errors.ThinwireError, DistBackendError):
    """The base class, and the class of an error that has no other."""


class InputError(errors.InputError, BackendError):
    """An argument is wrong, or the ranks' arguments don't match."""


class DeadlineError(errors.DeadlineError, BackendError):
    """A rank hasn't come in time."""


class DeadlockError(errors.DeadlockError, BackendError):
    """The ranks wait for each other."""


class PeerDiedError(errors.PeerDiedError, BackendError):
    """A rank has failed, or is lost."""


class PeerFinishedError(errors.PeerFinishedError, BackendError):
    """A rank has ended without taking part."""


class WorkerFailedError(errors.WorkerFailedError, BackendError):
    """The communication thread has failed."""


class UnsupportedError(InputError, NotImplementedError):
    """The backend lacks an operation."""

    def __init__(self, what: str):
        advice = ". With --no-tls the script keeps gloo or NCCL, but is not encrypted"
        super().__init__(
            f"thinwire's backend of torch.distributed doesn't support {what}"
            + (advice if is_encrypted() else "")
        )


_KINDS = {kind.__bases__[0]: kind for kind in BackendError.__subclasses__()}
"""By thinwire's class."""


def for_script(error: BaseException) -> BaseException:
    """A copy of one of thinwire's errors that is also torch's. Any other error stays as it is.

    The copy has no traceback, whose frames would keep tensors alive.
    """
    if not isinstance(error, errors.ThinwireError):
        return error
    kind = type(error) if isinstance(error, BackendError) else _KINDS.get(type(error), BackendError)
    copy = kind.__new__(kind, *error.args)
    copy.__dict__.update(vars(error))
    copy.args = error.args
    copy.__cause__ = error.__cause__
    return copy
