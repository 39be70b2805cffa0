"""What the ranks' counters say about a training: how far it is, and whether the hosts helped.

The time of a host alone comes from the run itself (`_script_clock.py`). That host would take the
same steps, each with all ranks' samples. Its first step, its optimizer's steps and its files count
once, and the rest of its time grows with the samples. A part of that rest is the same for any
batch, but a run can't tell how much. So the result is an upper bound.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import msgspec

from thinwire.loop.record._journal import Summary
from thinwire.report.words import join_words, percent_words, size_words, time_words

_HELPS = 1.05
"""A smaller gain is within the error of the estimate."""

_SURELY_HELPS = 1.33
"""If the bound is below this, there may be no speed-up. In the benchmarks, a batch of twice the
size has made one host up to a third faster than a rank, for reasons that no counter shows."""

_SHORT_STEP = 0.02
"""Seconds. thinwire's own Python takes about 2 ms of a step, which a lone host would save and the
counters can't tell from the script's. With shorter steps, the bound on the speed-up says little."""

_HIDDEN = 0.5
"""The part of a step behind which DDP can hide its exchange, which is most of the backward pass."""

_SAME_BYTES = 0.1

_FELT_OVERHEAD = 0.1
"""The share of a host's time from which the progress names thinwire's own work."""

_FELT_SETUP = 2.0
"""Seconds. Loading kernels that are compiled already takes less, and isn't worth a sentence."""


class Counters(msgspec.Struct, kw_only=True):
    """One rank's work since its first forward pass.

    Attributes:
        samples: that it has trained on. A stage of a split counts its share of each sample.
        steps: of its own optimizer.
        elapsed: seconds.
        setup: the seconds of thinwire's set-up, which `elapsed` leaves out.
        busy: those seconds in which it did what it would also do alone.
        overhead: those in which it neither did that nor waited: it coded, sent and merged, or its
            processor served thinwire's threads.
        first_samples, first_elapsed, first_setup, first_busy, first_overhead: the same for the
            first step.
        updating, evaluating, writing: the busy seconds after the first step that went into the
            optimizer's steps, into evaluations and into saving files.
        eval_samples: those of these evaluations.
        sent: bytes, by the method and by torch's group on the wire.
        final: whether the rank's training has ended.
    """

    samples: float = 0.0
    steps: float = 0.0
    elapsed: float = 0.0
    setup: float = 0.0
    busy: float = 0.0
    overhead: float = 0.0
    first_samples: float = 0.0
    first_elapsed: float = 0.0
    first_setup: float = 0.0
    first_busy: float = 0.0
    first_overhead: float = 0.0
    updating: float = 0.0
    evaluating: float = 0.0
    writing: float = 0.0
    eval_samples: float = 0.0
    sent: int = 0
    final: bool = False

    @property
    def wall_time(self) -> float:
        """Seconds with the set-up. One rank's set-up may take long, while the others train."""
        return self.elapsed + self.setup

    @property
    def first_step(self) -> Counters:
        """The counters at the end of the first step, which the ranks reach together. They begin it
        apart, and one of them then waits for the other."""
        return Counters(
            samples=self.first_samples,
            steps=1,
            elapsed=self.first_elapsed,
            setup=self.first_setup,
            busy=self.first_busy,
            overhead=self.first_overhead,
        )

    @property
    def later_steps(self) -> float:
        """The steps after the first one, which warms up."""
        return self.steps - 1 if self.first_elapsed else self.steps

    @property
    def rate_alone(self) -> float:
        """Samples a second, in the time that grows with the samples; 0 before the second step."""
        seconds = self.busy - self.first_busy - self.updating - self.evaluating - self.writing
        return (self.samples - self.first_samples) / seconds if seconds > 0 else 0.0

    def minus(self, earlier: Counters, factor: float = 1.0) -> Counters:
        """The work since earlier counters, times a factor."""
        return Counters(
            samples=factor * (self.samples - earlier.samples),
            steps=factor * (self.steps - earlier.steps),
            elapsed=factor * (self.elapsed - earlier.elapsed),
            setup=factor * (self.setup - earlier.setup),
            busy=factor * (self.busy - earlier.busy),
            overhead=factor * (self.overhead - earlier.overhead),
            updating=factor * (self.updating - earlier.updating),
            evaluating=factor * (self.evaluating - earlier.evaluating),
            writing=factor * (self.writing - earlier.writing),
            eval_samples=factor * (self.eval_samples - earlier.eval_samples),
        )


@dataclass(frozen=True)
class Host:
    """A machine's name, and the counters of its ranks."""

    name: str
    ranks: Sequence[Counters]

    @property
    def rate(self) -> float:
        """Samples a second in this run."""
        return sum(rank.samples / rank.elapsed for rank in self.ranks if rank.elapsed)

    @property
    def wall_rate(self) -> float:
        """Samples a second, if the set-up counts too."""
        return sum(rank.samples / rank.wall_time for rank in self.ranks if rank.elapsed)

    @property
    def lost_time(self) -> float:
        """The share of its time that went into waiting and exchanging."""
        elapsed = sum(rank.elapsed for rank in self.ranks)
        return max(0.0, 1 - sum(rank.busy for rank in self.ranks) / elapsed) if elapsed else 0.0

    @property
    def overhead(self) -> float:
        """The part of that share which is thinwire's own work, and no waiting."""
        elapsed = sum(rank.elapsed for rank in self.ranks)
        share = sum(rank.overhead for rank in self.ranks) / elapsed if elapsed else 0.0
        return min(max(0.0, share), self.lost_time)

    @property
    def step_time(self) -> float:
        """Seconds of a rank's mean step after its first, without waiting and exchanging."""
        steps = sum(rank.later_steps for rank in self.ranks)
        return sum(rank.busy - rank.first_busy for rank in self.ranks) / max(steps, 1)

    def seconds_for_steps(self, samples: float, later_steps: float) -> float:
        """The most that it would take for a first step and so many later ones, which together have
        so many samples. Infinite if unknown."""
        rate = sum(rank.rate_alone for rank in self.ranks)
        if not rate:
            return math.inf
        rest = samples - sum(rank.first_samples for rank in self.ranks)
        update = max(rank.updating / max(rank.later_steps, 1) for rank in self.ranks)
        return max(rank.first_busy for rank in self.ranks) + rest / rate + later_steps * update

    def seconds_alone(self, ranks: Sequence[Counters], samples: float, later_steps: float) -> float:
        """The same with the evaluations and the files of all these ranks."""
        seconds = self.seconds_for_steps(samples, later_steps) + max(x.writing for x in ranks)
        # The ranks may divide an evaluation, or each repeat it. The former takes one host longer.
        # A host that has left the evaluations to others is taken to be as fast as they are.
        rate = sum(_eval_rates(self.ranks)) or min(_eval_rates(ranks), default=math.inf)
        return seconds + sum(rank.eval_samples for rank in ranks) / rate


def _eval_rates(ranks: Sequence[Counters]) -> list[float]:
    return [x.eval_samples / x.evaluating for x in ranks if x.eval_samples and x.evaluating > 0]


def _later_steps(ranks: Sequence[Counters], has_lost: bool = False) -> float:
    """Those of the global batch. Where steps go by speed, each rank takes a number of its own."""
    steps = [rank.later_steps for rank in ranks]
    return max(steps) if has_lost else sum(steps) / len(steps)


def _fastest(hosts: Sequence[Host], later_steps: float) -> tuple[Host, float]:
    """The host that would do all hosts' work soonest, and the most seconds that it would take."""
    ranks = [rank for host in hosts for rank in host.ranks]
    samples = sum(rank.samples for rank in ranks)
    times = [(host, host.seconds_alone(ranks, samples, later_steps)) for host in hosts]
    return min(times, key=lambda pair: pair[1])


def aligned(counters: Sequence[Counters], rank: int, history: Iterable[Counters]) -> list[Counters]:
    """All ranks' counters, with this rank's as old as the oldest that it has of another.

    After a silent link, its own would hold the whole pause, and the others' none of it.
    """
    oldest = min((other.wall_time for other in counters if other.elapsed), default=0.0)
    own = min([counters[rank], *history], key=lambda earlier: abs(earlier.wall_time - oldest))
    return [*counters[:rank], own, *counters[rank + 1 :]]


def since(counters: Sequence[Counters], earlier: Sequence[Counters] = ()) -> list[Counters]:
    """All ranks' work since earlier counters. Without those, or if a rank that works was unheard
    then or has no news, it is the work since the first step."""
    pairs = list(zip(counters, earlier, strict=False))
    if not pairs or any(now.elapsed and not 0 < then.elapsed < now.elapsed for now, then in pairs):
        pairs = [(now, now.first_step) for now in counters]
    # The counters of a lost rank are empty.
    return [now.minus(then) if now.elapsed else now for now, then in pairs]


def progress_line(
    step: int,
    length: int,
    seconds_left: float,
    hosts: Sequence[Host],
    own: int,
    loss: float | None = None,
    is_scheduled: bool = False,
) -> str:
    """The step, the time left, the loss, and one host's share of the work and its waiting.

    Args:
        step: The steps done.
        length: The steps of the whole training; 0 if they are unknown.
        seconds_left: Until the last of those.
        hosts: The counters of all hosts; none while some are unknown.
        own: The index of the host that prints the line.
        loss: The latest, if any is known.
        is_scheduled: Whether the length is a learning-rate schedule's. A script may end elsewhere,
            as when it resumes with a new schedule.

    >>> fast = Counters(samples=60, elapsed=10, busy=9)
    >>> slow = Counters(samples=20, elapsed=10, busy=10)
    >>> progress_line(40, 100, 15.0, [Host("a", [fast]), Host("b", [slow])], 0, 1.5)
    'step 40 of 100, 15 s left, loss 1.5; a does 75 % and waits 10 %'
    >>> coding = Counters(samples=20, elapsed=10, busy=6, overhead=3.7)
    >>> progress_line(40, 0, 0.0, [Host("a", [coding]), Host("b", [slow])], 0)
    'step 40; a does 50 % and waits 3.0 %, overhead 37 %'
    >>> progress_line(40, 100, 15.0, [], 0, is_scheduled=True)
    "step 40 of the schedule's 100, 15 s left"
    """
    text = f"step {step}"
    if step <= length:
        whose = "the schedule's " if is_scheduled else ""
        text += f" of {whose}{length}, {time_words(float(math.ceil(seconds_left)))} left"
    if loss is not None:
        text += f", loss {loss:.4g}"
    if len(hosts) > 1:  # a single host has nobody to be compared with
        host = hosts[own]
        share = percent_words(host.wall_rate / (sum(other.wall_rate for other in hosts) or 1.0))
        waiting = percent_words(host.lost_time - host.overhead)
        text += f"; {host.name} does {share} and waits {waiting}"
        if host.overhead >= _FELT_OVERHEAD:
            text += f", overhead {percent_words(host.overhead)}"
    return text


def slowdown_line(hosts: Sequence[Host], first_step: int, step: int) -> str:
    """A line that says so if one host alone would have been sooner, and otherwise nothing.

    Args:
        hosts: The counters of all hosts for one stretch of time.
        first_step: The steps that were done when that stretch began.
        step: Those that are done now.
    """
    ranks = [rank for host in hosts for rank in host.ranks]
    seconds = max(rank.elapsed for rank in ranks)
    fastest, alone = _fastest(hosts, _later_steps(ranks))
    if alone >= seconds:
        return ""
    others = join_words([host.name for host in hosts if host is not fastest])
    return (
        f"from step {first_step} to {step}, {others} did not help: that took {_duration(seconds)}, "
        f"and {fastest.name} alone would have been sooner, with at most about {_duration(alone)}"
    )


def summarize(
    hosts: Sequence[Host],
    is_split: bool = False,
    same_samples: bool | None = True,
    has_lost: bool = False,
    ddps_exchanges: float = 0.0,
    scripts_waits: float = 0.0,
) -> Summary:
    """Whether the other hosts helped, and what they sent.

    Args:
        hosts: The counters of all hosts.
        is_split: Whether each host holds only a part of the model.
        same_samples: Whether one host would have trained on as many samples. None is unknown.
        has_lost: Whether a rank is lost. Its counters then lack its last seconds.
        ddps_exchanges: The seconds in which the link would carry all steps' gradients, if known.
        scripts_waits: The latency of the script's own collectives, which DDP would have too.
    """
    ranks = [rank for host in hosts for rank in host.ranks]
    samples, seconds = sum(rank.samples for rank in ranks), max(rank.elapsed for rank in ranks)
    details = f"{size_words(sum(rank.sent for rank in ranks))} were sent."
    if not (is_split or has_lost):
        details = f"{_shares_words(ranks)}{details}"
    later_steps = _later_steps(ranks, has_lost)
    fastest, alone = _fastest(hosts, later_steps)
    if seconds and not samples and any(rank.steps for rank in ranks):
        verdict = (
            f"The ranks trained for {_duration(seconds)}. The model's inputs hold no tensor that "
            "counts the samples, so the speed-up is unknown."
        )
        return Summary(verdict=verdict, details=details, seconds=seconds)
    if not seconds or alone == float("inf"):
        return Summary(verdict="The training was too short to be timed.", details=details)
    trained = f"trained for {_duration(seconds)}"
    details = f"The ranks trained on {_number(samples / seconds)} samples a second. {details}"
    if len(hosts) == 1:
        verdict = f"{len(ranks)} rank{'s' * (len(ranks) > 1)} on one host {trained}."
        return Summary(verdict=verdict, details=details, seconds=seconds)
    gain = alone / seconds
    speedup = 0.0
    verdict = f"{len(hosts)} hosts {trained}"
    if same_samples is False:
        own_samples = samples * len(fastest.ranks) / len(ranks)
        verdict += (
            ". The script fixes its steps, so unless it divides its batch, they saved no time: "
            f"{fastest.name} alone would take at most about "
            f"{_duration(fastest.seconds_alone(ranks, own_samples, later_steps))}."
        )
        details += (
            f" With all {_number(samples)} samples, {fastest.name} alone would take at most about "
            f"{_duration(alone)}."
        )
    else:
        verdict += f", and {fastest.name} alone would take "
        if is_split:  # a stage's share of the work is itself an estimate, so this is no bound
            verdict += f"roughly {_duration(alone)} if the model fitted there."
        else:
            verdict += f"at most about {_duration(alone)} at this global batch."
            details += f" The global batch had {_number(samples / (later_steps + 1))} samples."
            details += _small_batch_words(fastest, ranks, later_steps, alone)
        if fastest.step_time < _SHORT_STEP and gain >= _HELPS:
            details += (
                f" Steps of {time_words(fastest.step_time)} are too short to tell the speed-up."
            )
        else:
            speedup = gain
            verdict += f" The speed-up is {'roughly' if is_split else 'at most'} {gain:.2f}×."
    others = join_words([host.name for host in hosts if host is not fastest])
    if gain < _HELPS and not has_lost:
        verdict += f" {others} did not help{' the speed' * is_split}."
        details += (
            f" {fastest.name} lost {percent_words(fastest.lost_time)} of its time to exchanges."
        )
    elif gain < _SURELY_HELPS and not (has_lost or is_split or same_samples is False):
        verdict += f" {others} may not have helped."
        details += " One host is often faster than its bound, since large batches are efficient."
    ddps = 0.0
    if ddps_exchanges:
        # It lacks DDP's broadcasts of buffers, its further buckets, and the collectives' bytes.
        ddps = _seconds_of_ddp(ranks, ddps_exchanges) + scripts_waits
        verdict += f" DDP would take about {_duration(ddps)} or more."
    if same_samples is None and gain >= _HELPS:
        details += (
            " The hosts save time only if the script takes fewer steps than on one host, or "
            "divides its batch by the number of ranks."
        )
    return Summary(
        verdict=verdict,
        details=details,
        seconds=seconds,
        seconds_alone=alone,
        seconds_ddp=ddps,
        fastest_host=fastest.name,
        speedup=speedup,
    )


def _small_batch_words(
    host: Host, ranks: Sequence[Counters], later_steps: float, alone: float
) -> str:
    """A script that doesn't divide its batch among the ranks takes more steps on one host. This is
    its time there, if that differs from the time `alone` for the same steps."""
    samples = sum(rank.samples for rank in ranks)
    steps = (later_steps + 1) * len(ranks) / len(host.ranks)
    seconds = host.seconds_alone(ranks, samples, steps - 1)
    if seconds < _HELPS * alone:
        return ""
    return (
        f" With more steps of {_number(samples / steps)} samples, {host.name} alone would take at "
        f"most about {_duration(seconds)}."
    )


def _seconds_of_ddp(ranks: Sequence[Counters], exchanges: float) -> float:
    """Each rank would train on an equal share, and each step would wait for the slowest one.

    >>> fast, slow = Counters(samples=90, busy=10), Counters(samples=30, busy=10)
    >>> _seconds_of_ddp([fast, slow], 1.0), _seconds_of_ddp([fast, slow], 100.0)
    (20.0, 110.0)
    """
    share = sum(rank.samples for rank in ranks) / len(ranks)
    steps = _later_steps(ranks)
    computing = max(Host("", [x]).seconds_for_steps(share, steps) for x in ranks if x.rate_alone)
    return max(computing, exchanges + (1 - _HIDDEN) * computing)


def setup_words(setup: float, seconds: float) -> str:
    """The time for which the training's clock has stood still, if a user would miss it.

    >>> setup_words(18.0, 30.0), setup_words(0.5, 3.0), setup_words(18.0, 3600.0)
    (' Setting thinwire up took another 18 s.', '', '')
    """
    if setup < max(_FELT_SETUP, (_HELPS - 1) * seconds):
        return ""
    return f" Setting thinwire up took another {_duration(setup)}."


def ddps_bytes_words(ranks: Sequence[Counters], gradient_bytes: int) -> str:
    """What DDP's ring would have sent for all steps' gradients, unless the run has sent as much.

    >>> ddps_bytes_words([Counters(sent=10**6)] * 3, 10**7)
    ' DDP would have sent about 40 MB.'
    """
    ddps = 2 * (len(ranks) - 1) * gradient_bytes
    if not ddps or abs(sum(rank.sent for rank in ranks) / ddps - 1) < _SAME_BYTES:
        return ""
    return f" DDP would have sent about {size_words(ddps)}."


def _shares_words(ranks: Sequence[Counters]) -> str:
    """Each rank's share of the samples as a sentence, unless they are about equal."""
    samples = [rank.samples for rank in ranks]
    if max(samples) <= _HELPS * min(samples):
        return ""
    shares = [percent_words(own / sum(samples)) for own in samples]
    return f"The ranks' shares of the samples were {join_words(shares)}. "


def summarize_untimed(ranks: Sequence[Counters]) -> Summary:
    """The summary of a training whose exchanges thinwire didn't see."""
    samples, seconds = sum(rank.samples for rank in ranks), max(rank.elapsed for rank in ranks)
    verdict = (
        f"{len(ranks)} ranks trained on {_number(samples)} samples in {_duration(seconds)}. The "
        "script's own hook sent the gradients, so the speed-up and the bytes are unknown."
    )
    return Summary(verdict=verdict, seconds=seconds)


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _duration(seconds: float) -> str:
    return time_words(float(round(seconds)) if seconds >= 10 else seconds)
