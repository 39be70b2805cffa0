"""Errors as they travel: a kind from a fixed list, and never a text that might name a patient."""

from __future__ import annotations

from enum import StrEnum

from thinwire.errors import InputError
from thinwire.vision.decode import ImageError


class Kind(StrEnum):
    """Why a site gives no answer, in the words that the server prints after the site's name."""

    IMAGE = "can't read one of its images; its own log names the file"
    CLASSES = "has a class that the model lacks, or no labels for the task"
    UNREAD = "can't read more than a fifth of its images; its own log says why"
    MODEL = "holds another model, or other pretrained weights"
    LOADING = "can't load the server's model; it can give a local copy with --model"
    FUNCTION = "runs a model that is a Python function only if its own --model names it"
    STEP = "doesn't know this step; install the server's version of thinwire"
    EMPTY = "has no training samples"
    DIVERGED = "reached NaN or infinite values; check its data, lower lr or set clip"
    TRAINING = "raised an error in training; its own log has the text"
    BEHIND = "needs the whole model"
    RESTARTED = "has restarted, and needs new keys"
    RANGE = "has values outside the range of a secure sum; lower lr or set clip"
    INSECURE = "insists on --secure"
    FEW = "was asked for a secure sum with too few sites"
    OTHERS = "has summed the same values with other sites before; its own log names them"
    BUDGET = "has a limit on epsilon that this run would exceed; its own log has the figures"


class RefusalError(InputError):
    """A site's error of a known kind. Only the kind travels; the text stays at the site."""

    def __init__(self, kind: Kind, text: str = ""):
        super().__init__(text or f"this site {kind}")
        self.kind = kind


def kind_of(error: BaseException) -> str:
    """All that the server learns of an error.

    >>> kind_of(FileNotFoundError("photos/Jane Doe.png"))
    'raised FileNotFoundError; its own log has the text'
    """
    if isinstance(error, RefusalError):
        return error.kind.value
    if isinstance(error, ImageError):
        return Kind.IMAGE.value
    return f"raised {type(error).__name__}; its own log has the text"
