"""The comparisons that come with `thinwire compare`, and when each is meant."""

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

# The published methods on uneven hosts, as in benchmarks/published/time_to_loss.py.
UNEVEN_TASK = "characters"
UNEVEN_CLUSTER = "uneven-hosts"
UNEVEN_TUNED = {
    "alone": {"lr": 0.14, "epochs": 0.236},
    "ddp": {"lr": 0.57, "epochs": 0.25},
    "auto": {"lr": 0.57, "epochs": 0.269},
    "ashl": {"lr": 0.28, "epochs": 0.296},
    "adsp": {"lr": 0.4, "epochs": 0.289},
    "diloco": {"lr": 0.57, "epochs": 0.271},
    "lags": {"lr": 0.57, "epochs": 0.272},
    "gtopk": {"lr": 0.4, "epochs": 0.264},
    "odsgd": {"lr": 0.4, "epochs": 0.257},
    "saps": {"lr": 0.4, "epochs": 0.282},
}
"""Its methods, with the rates and lengths at which all end at about the same loss."""

UNEVEN_TUNED_WITH_PARTS = {
    "auto": {"lr": 0.4, "epochs": 0.268},
    "diloco": {"lr": 0.57, "epochs": 0.278},
    "lags": {"lr": 0.57, "epochs": 0.282},
    "gtopk": {"lr": 0.4, "epochs": 0.254},
    "odsgd": {"lr": 0.4, "epochs": 0.266},
    "saps": {"lr": 0.4, "epochs": 0.296},
}
"""The same for the methods that get unequal batches from `--parts auto`."""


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
    if cluster == UNEVEN_CLUSTER:
        return UNEVEN_TASK
    return TASK if cluster in (CLUSTER, SLOW_CLUSTER) or not (cluster or customized) else "digits"
