"""Errors as they travel: a kind from a fixed list, and never a text that might name a patient."""

from __future__ import annotations

from enum import StrEnum

from thinwire.errors import InputError, ThinwireError
from thinwire.vision.decode import ImageError

ACCEPT = "start each site that refuses with `fed client --accept-disclosure`"
WAYS_ON = (
    "Run with the same sites, images and --secure or --no-secure as in the last run that finished "
    f"with these values, or {ACCEPT}. A classifier on a frozen backbone, but no other model, can "
    "also train with --epsilon and new --out folders"
)
WITHHELD_BY = (
    "Test counts are withheld by {}, because with those of an earlier run they would reveal a "
    "single site's. Each site has printed the model's score on its own test images. To get the "
    f"scores all the same, {ACCEPT}."
)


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
    OTHERS = f"has summed the same values with other sites before, or sent them alone. {WAYS_ON}"
    CLEAR = (
        "has sent the same values in the clear before, and sums them only with sites that have "
        f"done so too. {WAYS_ON}"
    )
    NOT_CLEAR = "has not sent these values in the clear before"
    WITHHELD = "withholds its test counts, which with those of an earlier run would reveal a site's"
    BUDGET = "has a limit on epsilon that this run would exceed; its own log has the figures"
    SPENT = "has reached its own or the run's limit on epsilon"
    WITHDRAWN = "no longer has all the images that the run began with"
    UNSCORED = "sends no scores, because its images have changed"
    FOLDER = "has weights of another run in its --out, and needs another"
    RARE = "has a class of too few patients to name it under --epsilon; give the server --classes"
    QUESTION = "refuses a question whose arguments don't have the expected shapes"


class RefusalError(InputError):
    """A site's error of a known kind. Only the kind travels; the text stays at the site."""

    def __init__(self, kind: Kind, text: str = ""):
        super().__init__(text or f"this site {kind}")
        self.kind = kind


class DeclinedError(ThinwireError):
    """The site's staff have not confirmed. The site leaves without a reply."""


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
