"""Why a pass, or a joiner's part of it, isn't divided."""

from __future__ import annotations

from thinwire._base import log
from thinwire._base.log.quoting import chain_of
from thinwire._base.observing import one_line

SEPARATE_STAGES = "One script for each stage of the training would help"
"""The advice for a later stage. A joiner stops at the first one, and builds nothing more."""

COMBINE_OUTSIDE = "Computing that outside the model, from its outputs, would help"
# The trials end at the first difference, so there may be further ones.
COMBINE_OUTSIDE_MAY_HELP = (
    "Computing what combines samples, such as a contrastive loss, outside it may help"
)
PASS_NOISE = "Passing that noise in with the batch, or using torch's global generator, would help"
RETURN_IT = "Returning the value would help"
RETURN_INSTEAD = "Returning that value instead would help"
RETURN_TENSORS = "Returning tensors and numbers in their place would help"
USE_COPIES = "Working on copies would help"

EDITS_OF_MODEL = frozenset(
    [
        *(COMBINE_OUTSIDE, COMBINE_OUTSIDE_MAY_HELP, PASS_NOISE, USE_COPIES),
        *(RETURN_IT, RETURN_INSTEAD, RETURN_TENSORS),
    ]
)
"""The advice that only somebody who can edit the model can follow."""


class UndividableError(Exception):
    """Why work stays on the first host, and what would help."""

    def __init__(self, reason: str, advice: str = ""):
        super().__init__(reason)
        self.advice = advice


class SmallBatchError(UndividableError):
    """A batch has too few rows to be cut."""


class LocalNormError(UndividableError):
    """In a split batch, a model's batch norm would see only each host's samples."""

    def __init__(self, cause: str):
        advice = "--local-norm allows that, but can raise the loss"
        super().__init__(
            f"its batch norm would see only a part of a split batch, since {cause}", advice
        )


class UnfitError(UndividableError):
    """A model's hooks or weights, or this release of torch, rule out every way of dividing."""


class SmallJoinersError(UndividableError):
    """None of the present joiners has the memory for the work. One that comes later may."""


class FullGpuError(UndividableError):
    """The first host's GPU lacks the memory for something that dividing needs."""

    def __init__(self, need: str):
        advice = "A smaller batch, or a GPU with more memory as the first host, would help"
        super().__init__(f"this GPU has no room for {need}", advice)


class WritesError(UnfitError):
    """A pass writes to a file or a tracker, which only the script's own, whole pass may do."""

    def __init__(self, name: str):
        advice = (
            "Writing in the loop or in a callback, from values that the pass returns or appends to "
            "a list, would help"
        )
        super().__init__(f"its pass writes to {name}", advice)


def describe_obstacle(error: Exception, with_advice: bool = True) -> str:
    """Why an error leaves work to the first host."""
    if not isinstance(error, UndividableError):
        return f"dividing it fails with {one_line(error)[:300]}"
    return f"{error}. {error.advice}" if error.advice and with_advice else str(error)


class InconclusiveError(Exception):
    """This batch can't show whether the work may be divided, as after an overflow."""


class SurpriseError(Exception):
    """A divided pass has done what it didn't do in the check, and must be repeated undivided."""


class MalformedError(Exception):
    """The other side has sent what the protocol doesn't allow."""


class NotFiniteError(Exception):
    """A gradient or an output has NaN or infinity in it."""


class RepeatError(Exception):
    """A divided pass must be repeated undivided, although nothing speaks against its cut."""


class DoubtError(Exception):
    """This batch tells apart two weightings that all earlier checks have found equal."""


def log_error(what: str, error: BaseException, may_fail: bool = False) -> None:
    """Log what a handler of all errors has caught. `may_fail` is for a trial.

    The package's own classes are no failures, but findings, unless another error has led to them.
    """
    is_foreign = [not type(x).__module__.startswith("thinwire.share.") for x in chain_of(error)]
    if is_foreign[0] and not may_fail:
        log.survived(what, error)
    elif any(is_foreign):
        log.tolerated(what, error)
    else:
        log.said(f"{what} has ended with {one_line(error).removesuffix(': ')}")
