"""The shipped methods themselves: trained on the digits, or timed with a published model's layers.

A reproduction that models a paper's test bed never runs the method. These lines do, so that its
verdict changes when the method is broken.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from functools import cache

from thinwire.api.reproduce._uneven_bed import Trained, train
from thinwire.api.reproduce.bench import Network
from thinwire.api.reproduce.line import Line
from thinwire.cluster import Cluster
from thinwire.methods import SSGD, Method
from thinwire.models import published_table
from thinwire.planner.simulate import Scene, simulate
from thinwire.planner.timed import load_of_table, paces_of
from thinwire.run.settings import TrainSettings
from thinwire.tasks import Digits

WORKERS, BATCH, EPOCHS = 4, 16, 12
GIGABIT = Network(latency=1e-4, rate=125e6)

_CARD_MEMORY = 300e9
"""Bytes per second at which selecting, merging and updating read and write."""


def digits_note(epochs: int = EPOCHS) -> str:
    """What `learns_like_dense` has trained, for the reader."""
    return (
        f"Trained here: a CNN of 20,122 parameters on the digits, {WORKERS} workers, {epochs} "
        "epochs. Dense S-SGD has two seeds, the method one. That shows a broken method, and says "
        "little about large networks."
    )


def train_digits(
    method: Method, seed: int = 0, epochs: float = EPOCHS, cluster: Cluster | None = None
) -> Trained:
    """One training, with the same recipe for every method. Its rate was chosen on seed 100."""
    settings = TrainSettings(
        batch=BATCH, epochs=epochs, evals=1, lr=0.1, momentum=0, decay="linear"
    )
    return train(method, Digits(), cluster or GIGABIT.cluster(WORKERS), settings, seed)


def _accuracy(run: Trained) -> float:
    """Percent; 0 if the run diverged, was never tested, or ended with different models."""
    return 100 * run.evals[-1].accuracy if run.evals and run.end and run.end.agree else 0.0


def _sent(run: Trained) -> int:
    return sum(run.end.sent) if run.end else 0


@cache
def _dense(epochs: float) -> tuple[Trained, ...]:
    return tuple(train_digits(SSGD(), seed, epochs) for seed in (0, 1))


def learns_like_dense(
    name: str, method: Method, margin: float = 1.0, epochs: float = EPOCHS
) -> Iterator[Line]:
    """A sparse method's accuracy and traffic beside those of dense S-SGD.

    Args:
        name: of the method.
        method: is trained once.
        margin: points that it may lose, beyond the gap between the seeds of S-SGD.
        epochs: of all three trainings.
    """
    run, dense = train_digits(method, 0, epochs), [_accuracy(run) for run in _dense(epochs)]
    least = round(statistics.mean(dense) - margin - (max(dense) - min(dense)), 1)
    section, dense_bytes = "The shipped method trains on the digits", _sent(_dense(epochs)[0])
    yield Line(section=section, name="test accuracy of dense S-SGD", ours=statistics.mean(dense),
               unit="%", kind="beside", note=f"{min(dense):.1f} to {max(dense):.1f}")  # fmt: skip
    yield Line(section=section, name=f"test accuracy of {name}", unit="%", kind="claim",
               ours=_accuracy(run), at_least=least, basis="trained",
               note=f"it may be {margin:g} lower, plus the gap between the seeds")  # fmt: skip
    yield Line(section=section, name="its bytes over those of dense S-SGD", unit="%", kind="claim",
               ours=100 * _sent(run) / dense_bytes, at_most=25, basis="trained")  # fmt: skip


def step_time(
    method: Method, model: str, computing: float, network: Network, workers: int
) -> float:
    """Seconds of a method's step on the virtual cluster, without gradients.

    Args:
        method: whose own program runs.
        model: a published one, see `thinwire.models`.
        computing: seconds of its forward and backward pass, a third of them forward.
        network: between the workers.
        workers: equal machines.
    """
    load = load_of_table(published_table(model))
    cluster = network.cluster(workers, memory_rate=_CARD_MEMORY)
    paces = tuple(paces_of(load, [computing] * workers))
    return simulate(Scene(cluster=cluster, load=load, paces=paces, batch=1), method).step_time
