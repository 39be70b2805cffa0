"""The one line that says what `--delay` would save, and at what risk. It is never on by default."""

from __future__ import annotations

from thinwire.share._pool.pool import Pool

WORTH_A_RISK = 1.1
"""The least speed-up for which `--delay` is mentioned."""

RISK = "can raise the loss, or make a training diverge"


def is_open(pool: Pool) -> bool:
    """Whether the line may still come. Fixed parts leave the hosts' speeds unmeasured."""
    return not (pool.settings.delay or pool.fixed or pool.has_said(RISK))


def advise(pool: Pool, subject: str, speed_up: float, in_trainer: bool = False) -> None:
    """Tell the user, if `--delay` would make the `subject`, such as some passes, notably faster."""
    if speed_up >= WORTH_A_RISK:
        means = "stale weights" if in_trainer else "delayed gradients"
        text = f"--delay could make {subject} about {speed_up:.1f}× as fast, but {means} {RISK}"
        pool.say_once(text, RISK)
