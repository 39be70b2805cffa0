"""The comparison that `thinwire compare` makes without arguments, and when it is meant."""

from __future__ import annotations

TASK = "shakespeare"
CLUSTER = "three-pcs"
SLOW_CLUSTER = "three-pcs-vpn"
PROMPT = "ROMEO:\nI will"
METHODS = (
    "alone",
    "ddp",
    "ssgd:accumulate=4",
    "localsgd:pace=speed",
    "diloco:pace=speed",
    "sparseloco:pace=speed",
)


def default_task(cluster: str, customized: bool) -> str:
    """The task of a comparison that names none.

    The example is tuned for its own three machines. Commands with another cluster, or with their
    own methods, settings or target, were written for the digits and keep that meaning.

    Args:
        cluster: as named, or "".
        customized: whether methods, settings or a target are given.

    >>> default_task("", False), default_task("", True), default_task("three-pcs", True)
    ('shakespeare', 'digits', 'shakespeare')
    """
    return TASK if cluster in (CLUSTER, SLOW_CLUSTER) or not (cluster or customized) else "digits"
