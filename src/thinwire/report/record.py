"""The run record: JSON lines, append-only, schema 1.

One file `record.jsonl` in a run folder holds one or more runs (a comparison has many). Each line is
one of the structs below, told apart by its `kind`; times are seconds on the run's own clock,
virtual or real. A reader must skip unknown kinds and fields. Fields are only ever added within a
schema.
"""

from __future__ import annotations

from typing import Any, TypeAlias

import msgspec

SCHEMA = 1


class Header(msgspec.Struct, tag_field="kind", tag="header", kw_only=True):
    """First line: what was asked for, and on what it ran.

    `command` is the command line, `settings` every setting in force, `cluster` the cluster as its
    TOML text, `versions` package to version, `machine` cores, memory, platform.
    """

    schema: int = SCHEMA
    created: str
    command: list[str]
    settings: dict[str, Any]
    cluster: str
    versions: dict[str, str]
    machine: dict[str, Any]


class Run(msgspec.Struct, tag_field="kind", tag="run", kw_only=True):
    """A run begins: `run` is its id in this file, `label` groups the seeds of one method.

    `mode` is "virtual" or "real"; `nodes` is the cluster node of each worker. `wire_model` says
    how the network was modelled ("fair", "queue"), empty on a real one. `predicted` is what was
    foreseen before it began, where it was asked for: `step_time` in seconds, `computing` for rank
    0's forward and backward, `bytes_per_step` sent per worker, `waiting` as a share of the workers'
    time, 0..1.
    """

    run: str
    label: str
    method: str
    seed: int
    mode: str
    settings: dict[str, Any]
    nodes: list[str]
    num_params: int
    wire_model: str = ""
    predicted: dict[str, float] = {}


class Step(msgspec.Struct, tag_field="kind", tag="step", kw_only=True):
    """A worker's step: training loss, and so far: bytes sent, and seconds of forward and backward
    (0 where nobody counted them)."""

    run: str
    rank: int
    step: int
    time: float
    loss: float
    sent: int = 0
    computed: float = 0.0
    values: dict[str, float] = {}


class MeanLoss(msgspec.Struct, tag_field="kind", tag="mean_loss", kw_only=True):
    """The mean of all training losses of a script's rank since its last such line, up to and with
    `step`. They are of so many `samples`. `local` says that the ranks took local steps."""

    run: str
    rank: int
    step: int
    samples: float
    loss: float
    local: bool = False


class Values(msgspec.Struct, tag_field="kind", tag="values", kw_only=True):
    """What a method logged on a worker but 0, whose numbers are in its `Step` lines, or on a
    server, whose rank follows the workers'."""

    run: str
    rank: int
    step: int
    time: float
    values: dict[str, float]


class Eval(msgspec.Struct, tag_field="kind", tag="eval", kw_only=True):
    """Test accuracy (0..1) and loss after `step` steps, `samples` training samples of the whole
    cluster and `sent` bytes of the evaluating endpoint's own sending."""

    run: str
    step: int
    time: float
    samples: int
    sent: int
    accuracy: float
    loss: float


class Span(msgspec.Struct, tag_field="kind", tag="span", kw_only=True):
    """What an endpoint did from `start` to `end`: `what` is "compute", "wait" or "send".

    `peer` is the other end (-1: anyone), `nbytes` a message's size. Kept for the first seed only,
    and only up to a limit.
    """

    run: str
    rank: int
    what: str
    start: float
    end: float
    peer: int = -1
    nbytes: int = 0


class Activity(msgspec.Struct, tag_field="kind", tag="activity", kw_only=True):
    """What a worker did in each `interval` of seconds from 0 on, in per cent: it computed, it sent
    without computing, or it only waited. Kept for the first seed."""

    run: str
    rank: int
    interval: float
    compute: list[int]
    send: list[int]
    wait: list[int]


class Sample(msgspec.Struct, tag_field="kind", tag="sample", kw_only=True):
    """The `text` with which a run's language model continued a `prompt`, after `steps` steps and
    `time` seconds of training in all, at a test `loss` (each 0 if unknown).

    It may follow the run's end, in any file of the folder."""

    run: str
    prompt: str
    text: str
    steps: int = 0
    time: float = 0.0
    loss: float = 0.0


class Clients(msgspec.Struct, tag_field="kind", tag="clients", kw_only=True):
    """The run is a federation: `sizes` is each client's training images, `counts` its labels by
    class. In this record a step is a round, `sent` of a step or evaluation counts both directions,
    and `Eval.accuracy` is the `metric`. `data` names the images' folder and `notes` say how they
    were read and divided; `warnings` are the notes that belong beside the result. `skews` has that
    of the clients' classes as "split", and that of a random split as "iid"."""

    run: str
    metric: str
    classes: list[str]
    sizes: dict[str, int]
    counts: list[list[int]]
    data: str = ""
    notes: list[str] = []
    warnings: list[str] = []
    skews: dict[str, float] = {}


class Scores(msgspec.Struct, tag_field="kind", tag="scores", kw_only=True):
    """A final model's scores in 0..1, absent where there was nothing to score. `tested` is the
    number of each client's test images.

    `metric` is the key of `overall` that leads, and `images` counts the test images. `intervals`
    and `class_intervals` are at 95 %. `class_counts` has the test images, pixels or boxes of each
    class. `constant_scores` are those of always giving the `constant_answer`. `confusion` has a
    true class, an answer and their count, for the pairs that occur. `answers` has a classifier's
    scores under each rule for answering, each with the ends of its interval. `class_aucs` has the
    AUC of each of its classes against the rest."""

    run: str
    overall: dict[str, float]
    by_class: dict[str, float]
    by_client: dict[str, float]
    tested: dict[str, int]
    metric: str = ""
    images: int = 0
    intervals: dict[str, tuple[float, float]] = {}
    class_intervals: dict[str, tuple[float, float]] = {}
    class_counts: dict[str, int] = {}
    constant_answer: str = ""
    constant_scores: dict[str, float] = {}
    confusion: list[tuple[int, int, int]] = []
    answers: dict[str, dict[str, list[float]]] = {}
    class_aucs: dict[str, float] = {}


class Note(msgspec.Struct, tag_field="kind", tag="note", kw_only=True, omit_defaults=True):
    """Something a reader should know: a warning, a peer that left. With a `mark`, the curves have
    a line of that name at its time."""

    run: str
    time: float
    text: str
    mark: str = ""


class End(msgspec.Struct, tag_field="kind", tag="end", kw_only=True):
    """A run ended: `status` is "ok", "failed" or "interrupted", `error` says why.

    Lists are per worker: seconds waited and computed, bytes and messages sent; `server_sent` is
    the servers' bytes together. `phases` is where the time of each worker's program went: seconds
    by the names in `thinwire._base.phases.PHASES`, those without any left out. `digest` is the
    parameters' digest, equal on all ranks or not as `agree` says.
    `interfaces` is, of a script's real run, the network interface used
    with the bytes that it sent and received meanwhile, of all programs, by the system's counters.
    `own_steps` is how many batches each worker has learnt from, and `shares` its share of the
    samples, in a script's real run. Where there are servers, `commits`
    is how often each has sent them a tensor, `staleness` how many other models they had given out
    meanwhile, on average, and `stalest` at most. `nodes` names the workers of a run that they
    joined as it went, and replaces `Run.nodes`. `outcome` is the summary of a script's run:
    whether the other hosts helped. Its figures are `training_time`, from the first forward pass to
    the last step, and `time_alone`, the most that the fastest host would take for the same steps.
    `time_ddp` is the least that DDP would take, and `speedup` the bound on the speed-up over the
    `fastest_host`. Each is 0 where the summary lacks it.

    `joules` is per node, of a real run per host; empty where nothing measures or states power.
    `energy_source` says whether a real run's are "measured" or "estimated", `sensors` has the
    joules of each sensor, and `energy_notes` what was read, or why nothing was.

    A run that failed says what was known then: `failed_rank` is the rank it failed on (-1: none in
    particular), and the lists of a real run hold rank 0 alone, which couldn't ask the others.
    """

    run: str
    status: str
    time: float
    steps: int = 0
    samples: int = 0
    sent: list[int] = []
    messages: list[int] = []
    waited: list[float] = []
    computed: list[float] = []
    server_sent: int = 0
    digest: str = ""
    agree: bool = True
    joules: list[float] = []
    wall: float = 0.0
    error: str = ""
    failed_rank: int = -1
    phases: list[dict[str, float]] = []
    interfaces: list[tuple[str, int, int]] = []
    own_steps: list[int] = []
    shares: list[float] = []
    commits: list[int] = []
    staleness: list[float] = []
    stalest: list[int] = []
    energy_source: str = ""
    sensors: dict[str, float] = {}
    energy_notes: list[str] = []
    nodes: list[str] = []
    outcome: str = ""
    training_time: float = 0.0
    time_alone: float = 0.0
    time_ddp: float = 0.0
    fastest_host: str = ""
    speedup: float = 0.0


Line: TypeAlias = (
    Header
    | Run
    | Step
    | MeanLoss
    | Values
    | Eval
    | Span
    | Activity
    | Sample
    | Clients
    | Scores
    | Note
    | End
)


def waits_of(end: End) -> list[tuple[float, float]]:
    """Of each worker, the seconds in which its program waited, and all of its seconds."""
    if end.phases:
        return [(each.get("wait", 0.0), sum(each.values())) for each in end.phases]
    return [(waited, end.time) for waited in end.waited]
