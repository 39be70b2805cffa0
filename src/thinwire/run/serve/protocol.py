"""The messages between a worker and a server. They are typed JSON; nothing is unpickled.

    server: Challenge     worker: Proof     server: Proof, Offer
    worker: Join          server: Welcome
    worker: Fetch, Commit, Draw or Poll     server: State           (repeated)

Either side may send a `Refusal` instead, and close. Shard 0 sends the other shards `Collect` in
place of `Join`, and a new worker whose model differs sends `Inspect` there. Tensors travel as
the model's buffers first, then the method's own.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, TypeAlias

from msgspec import Meta, Struct

from thinwire._base import printing

MAX_NAME = 64

ENDLESS = 2**31
"""`Offer.steps` of a script whose length the server doesn't know."""

DIVERGED = (
    "the loss or gradient is NaN, infinite or exploding; restart with a smaller train.lr (or "
    "script's rate)"
)
"""A worker's reason for leaving. When the last worker gives it, the run fails."""

NOT_FINITE = "a commit holds NaN or infinity; lower the learning rate"

_Count = Annotated[int, Meta(ge=0, le=2**53)]
_Seconds = Annotated[float, Meta(ge=0, le=1e9)]
_Loss = Annotated[float, Meta(ge=-1e39, le=1e39)]
_Id = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
_Settings = dict[str, bool | int | float | str | list[int | float] | None]


class ProtocolError(Exception):
    """This side refuses what the peer has sent."""


class RefusedError(Exception):
    """The peer won't go on, and trying again won't help."""


def printable(text: str, limit: int = 400) -> str:
    r"""A peer's text on one line, without control characters.

    >>> printable("a\x1b[2J\nb")
    'a?[2J?b'
    """
    return printing.printable(text[:limit], lines=False)


def pack_numbers(numbers: Mapping[str, float]) -> dict[str, str]:
    """A method's numbers as text, since JSON has no NaN or infinity."""
    return {name: repr(float(value)) for name, value in numbers.items()}


def unpack_numbers(numbers: Mapping[str, str]) -> dict[str, float]:
    """The inverse of `pack_numbers`."""
    try:
        return {name: float(value) for name, value in numbers.items()}
    except ValueError:
        raise ProtocolError("malformed number") from None


class _Message(Struct, tag=True, frozen=True, forbid_unknown_fields=True):
    pass


class Job(_Message, frozen=True):
    """What is trained: names, the method's settings and the `TrainSettings`; a script has none."""

    task: str
    method: str
    settings: _Settings
    train: _Settings
    seed: _Count


class Fingerprint(_Message, frozen=True, omit_defaults=True):
    """A model's layout, a training set and any frozen weights, in a few words and digests.

    `tensors` is the digest of the table of all tensors, and `base` that of the frozen parameters
    as older folders store it. `facts` must be equal everywhere; other `remarks` earn a warning.
    """

    model: str
    data: str
    base: str = ""
    facts: dict[str, str] = {}
    tensors: str = ""
    remarks: dict[str, str] = {}


class Refusal(_Message, frozen=True):
    """Why the sender closes the connection."""

    reason: str


class Challenge(_Message, frozen=True):
    """The only message that is never encrypted.

    Attributes:
        nonce: for the proofs of the token.
        tls: whether the server has key files, whose certificate the caller must know.
        is_local: whether the call seems to come from the server's machine, and may stay plain.
    """

    nonce: _Id
    tls: bool
    is_local: bool


class Proof(_Message, frozen=True):
    """The sender's nonce, and its signature of both nonces."""

    nonce: _Id
    signature: str


class Offer(_Message, frozen=True):
    """What a server is. `run` is random and stays the same when it restarts from its folder."""

    run: _Id
    job: Job
    fingerprint: Fingerprint
    steps: Annotated[int, Meta(ge=1)]
    shard: _Count
    num_shards: _Count
    timeout: Annotated[float, Meta(gt=0, le=1e6)]


class Join(_Message, frozen=True):
    """`session` is random and identifies one worker process over all its connections.

    A script adds the samples of its step, the steps of the run, `facts` that must equal the other
    workers', `remarks` that should, and the digest of a batch that must not. `gradient` is the
    largest norm in its trial steps.
    """

    session: _Id
    name: Annotated[str, Meta(min_length=1, max_length=MAX_NAME)]
    model: str
    batch: Annotated[int, Meta(ge=0, le=2**22)] = 0
    steps: Annotated[int, Meta(ge=1, le=ENDLESS)] = ENDLESS
    facts: dict[str, str] = {}
    first_batch: str = ""
    remarks: dict[str, str] = {}
    gradient: Annotated[float, Meta(ge=0, le=1e39)] = 0.0


class Welcome(_Message, frozen=True):
    """The worker's number, its last commit in the model, and its last that was ever applied.

    `outdated`: the training went on without it for longer than the timeout, so it must discard what
    it has computed. `warning` names a harmless difference from the other workers.
    """

    worker: _Count
    applied: _Count
    reached: _Count
    outdated: bool
    warning: str = ""


class Inspect(_Message, frozen=True):
    """Asks for the table of the model's tensors; with a mask over its rows, for those tensors."""


class Fetch(_Message, frozen=True):
    """Asks for the model."""


class Poll(_Message, frozen=True, omit_defaults=True):
    """A heartbeat; also asks for a reply that the rule has held back. `done`: a loop is over."""

    done: bool = False


class Draw(_Message, frozen=True):
    """Reserves the next batches of the order that all workers share, none before `least`."""

    count: Annotated[int, Meta(ge=1, le=2**20)]
    least: Annotated[int, Meta(ge=0, le=2**48)]


class Commit(_Message, frozen=True):
    """An update, numbered from 1 by its worker; with samples and seconds since the last.

    `resent` is 0, or the `State.position` that the commit had before the server restarted. `rates`
    are what a script's schedulers have set in its optimizer, and `lr` is the largest learning rate
    behind the update. `loss` is the last step's, `mean_loss` that of all steps since the last
    commit. `skipped` says why the worker has left out a step of its own.
    """

    sequence: _Count
    samples: Annotated[int, Meta(ge=0, le=2**32)]
    loss: _Loss | None = None
    computed: _Seconds = 0.0
    waited: _Seconds = 0.0
    numbers: dict[str, str] = {}
    resent: _Count = 0
    rates: list[Annotated[float, Meta(ge=-1e9, le=1e9)]] = []
    lr: Annotated[float, Meta(ge=0, le=1e9)] | None = None
    mean_loss: _Loss | None = None
    skipped: str = ""


class State(_Message, frozen=True):
    """The answer to every request; it has tensors if the model or the rule's reply is ready.

    `applied` and `saved` are the worker's last commits in the model and on the disk, `position` the
    place of the former among all workers' commits, `samples` all workers' in the model, and `drawn`
    the end of the reserved batches. With `over`, a script gets the final model. `dropped` says why
    the commit was not applied; the worker then starts again from the server's model, unless it is
    `dismissed`.
    """

    applied: _Count = 0
    saved: _Count = 0
    position: _Count = 0
    samples: _Count = 0
    over: bool = False
    numbers: dict[str, str] = {}
    drawn: _Count = 0
    dropped: str = ""
    dismissed: bool = False


class Collect(_Message, frozen=True):
    """Shard 0 asks for another shard's parameters, or tells it that the run is over.

    The other waits a little to reach `samples`: its part of the last commit may be on its way.
    """

    stop: bool = False
    samples: _Count = 0


_Request: TypeAlias = Fetch | Poll | Draw | Commit | Collect | Inspect
AnyMessage: TypeAlias = Refusal | Challenge | Proof | Offer | Join | Welcome | State | _Request
