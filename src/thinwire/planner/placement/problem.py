"""What a placement costs: energy and delay by place, and the radio's bandwidth shared optimally.

A device works on its own tasks one after the other while it uploads the inputs of the rest; then
edge and cloud work side by side. So its delay is

    T = max(local, U / c + round trip + max(edge, cloud))

with U the bytes that it uploads, c its part of the radio's rate, and the sums of the tasks' times
at each place; the cloud's include the way there. The cost of a decision is Σ (energy + p · T) over
devices, in joules: the delay price p says what a second is worth.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from functools import cached_property

import numpy as np

PLACES = ("device", "edge", "cloud")
LOCAL, EDGE, CLOUD = range(3)

_UNSOLD = 1e12
"""1 / sqrt(price) where a rate is worth nothing: beyond any bend."""


@dataclass(frozen=True, kw_only=True)
class Problem:
    """Tasks to be placed, as arrays: T tasks, N devices, R radios.

    Args:
        owned_TN: 1 where the task is the device's, else 0.
        radio_N: which radio a device uploads by.
        rate_R: bytes per second that the devices of a radio share.
        size_T: bytes of a task's input.
        work_T3: seconds that a task is worked on at each place.
        energy_T3: joules at each place, without those of sending.
        send_power_N: watts of a device while it uploads.
        signal_N: part of the rate that a device gets out of its share, above 0.
        load_T: the task's size over that of the scenario.
        backhaul: bytes per second of a device's inputs from the edge to the cloud; one number,
            or one for each device.
        latency: seconds from the edge to the cloud and back, for each task; likewise.
        radio_latency: seconds from a device to its edge and back, once; likewise.
        delay_price: joules that a second of a device's delay is worth, above 0.
    """

    owned_TN: np.ndarray
    radio_N: np.ndarray
    rate_R: np.ndarray
    size_T: np.ndarray
    work_T3: np.ndarray
    energy_T3: np.ndarray
    send_power_N: np.ndarray
    signal_N: np.ndarray
    load_T: np.ndarray
    backhaul: float | np.ndarray
    latency: float | np.ndarray
    radio_latency: float | np.ndarray = 0.0
    delay_price: float

    @property
    def num_tasks(self) -> int:
        """Of all devices together."""
        return len(self.size_T)

    @cached_property
    def transfer_T(self) -> np.ndarray:
        """Seconds of each task on the way from the edge to the cloud and back."""
        return (self.owned_TN * (self.latency + self.size_T[:, None] / self.backhaul)).sum(1)

    def changed(self, load_T: np.ndarray, signal_N: np.ndarray) -> Problem:
        """The same tasks with that many times the input and work, over other channels."""
        grown = load_T[:, None]
        return dataclasses.replace(
            self,
            size_T=self.size_T * load_T,
            work_T3=self.work_T3 * grown,
            energy_T3=self.energy_T3 * grown,
            load_T=self.load_T * load_T,
            signal_N=self.signal_N * signal_N,
        )


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """What B decisions cost.

    Args:
        cost_BN: joules by device, delay's price included.
        energy_BN: joules by device, those of servers that work for it included.
        delay_BN: seconds by device.
        rate_BN: bytes per second of the radio that each device is given.
    """

    cost_BN: np.ndarray
    energy_BN: np.ndarray
    delay_BN: np.ndarray
    rate_BN: np.ndarray

    @property
    def cost_B(self) -> np.ndarray:
        """Of each decision, in joules."""
        return self.cost_BN.sum(1)


class Demand:
    """What B decisions ask of N devices and their servers, and of the radio at any price.

    At a price of λ joules for a byte per second, sqrt((power + delay price) · sent / λ) is worth
    buying while the upload is what the device waits for, sqrt(power · sent / λ) once its own work
    is, and between them the rate at which both end together.

    Args:
        problem: what is placed.
        decisions_BT: numbers of `PLACES`.
    """

    def __init__(self, problem: Problem, decisions_BT: np.ndarray):
        self._problem = problem
        tasks = np.arange(problem.num_tasks), decisions_BT
        seconds_BT = problem.work_T3[tasks] + (decisions_BT == CLOUD) * problem.transfer_T
        parts = (
            (decisions_BT != LOCAL) * problem.size_T,
            (decisions_BT == LOCAL) * seconds_BT,
            (decisions_BT == EDGE) * seconds_BT,
            (decisions_BT == CLOUD) * seconds_BT,
            problem.energy_T3[tasks],
        )
        sent, self._local, edge, cloud, self._energy = np.stack(parts) @ problem.owned_TN
        self._sent = sent / problem.signal_N
        remote = np.maximum(edge, cloud)
        self._after = remote + (remote > 0) * problem.radio_latency
        slack = self._local - self._after
        self._even = np.full_like(sent, np.inf)
        np.divide(self._sent, slack, out=self._even, where=(slack > 0) & (sent > 0))
        self._hidden = np.sqrt(problem.send_power_N * self._sent)
        self._awaited = np.sqrt((problem.send_power_N + problem.delay_price) * self._sent)

    def at(self, price: np.ndarray) -> np.ndarray:
        """(B, N) bytes per second that are worth buying.

        Args:
            price: (B, N) or (N,) joules for a byte per second.
        """
        scale = price**-0.5
        return np.minimum(np.maximum(self._even, self._hidden * scale), self._awaited * scale)

    def prices(self) -> np.ndarray:
        """(B, N) the price at which each device's radio is just sold out."""
        radio_N, rate_R = self._problem.radio_N, self._problem.rate_R
        if len(rate_R) == 1:
            return np.broadcast_to(self._price(slice(None), rate_R[0]), self._sent.shape)
        prices_RB = [self._price(radio_N == i, rate)[:, 0] for i, rate in enumerate(rate_R)]
        return np.stack(prices_RB, axis=1)[:, radio_N]

    def _price(self, on: slice | np.ndarray, rate: float) -> np.ndarray:
        """(B, 1) the price for a radio's devices.

        By s = 1 / sqrt(λ), what is bought is a line in pieces: it is followed from bend to bend, so
        the price is exact. Where the devices' own work hides all uploads and sending costs no
        energy, a part of the rate is worth nothing and stays unsold.
        """
        awaited, hidden, even = self._awaited[:, on], self._hidden[:, on], self._even[:, on]
        bends = np.full((len(even), 2 * even.shape[1]), np.inf)
        finite = np.isfinite(even)
        half = even.shape[1]
        np.divide(even, awaited, out=bends[:, :half], where=finite)
        np.divide(even, hidden, out=bends[:, half:], where=finite & (hidden > 0))
        # Beyond its last bend the line rises by `last`: the end is where it is above the rate.
        last = np.where(finite, hidden, awaited).sum(1, keepdims=True)
        most = np.full_like(last, _UNSOLD)
        np.divide(rate, last, out=most, where=last > 0)
        order = np.argsort(bends, axis=1)
        rows = np.arange(len(order))[:, None]
        edges = np.concatenate([0 * most, np.minimum(bends[rows, order], most), most], axis=1)
        turns = np.concatenate([-awaited, hidden], axis=1)[rows, order]
        slopes = np.cumsum(np.concatenate([awaited.sum(1, keepdims=True), turns], 1), axis=1)
        sums = np.cumsum(slopes * (edges[:, 1:] - edges[:, :-1]), axis=1)
        sums[:, -1] = np.maximum(sums[:, -1], rate)
        piece = (sums >= rate).argmax(1)[:, None]
        over = sums[rows, piece] - rate
        back = np.divide(over, slopes[rows, piece], out=np.zeros_like(over), where=over > 0)
        return (edges[rows, piece + 1] - back) ** -2.0

    def outcome(self, rate_BN: np.ndarray) -> Outcome:
        """With these parts of the radio's rate."""
        problem = self._problem
        upload = np.divide(self._sent, rate_BN, out=np.zeros_like(self._sent), where=self._sent > 0)
        delay = np.maximum(self._local, upload + self._after)
        energy = self._energy + problem.send_power_N * upload
        cost = energy + problem.delay_price * delay
        return Outcome(cost_BN=cost, energy_BN=energy, delay_BN=delay, rate_BN=rate_BN)


def evaluate(problem: Problem, decisions: np.ndarray) -> Outcome:
    """Energy, delay and cost, each radio shared as is best for the decision.

    Args:
        problem: what is placed.
        decisions: (B, T) or (T,), numbers of `PLACES`.
    """
    demand = Demand(problem, np.atleast_2d(decisions))
    return demand.outcome(demand.at(demand.prices()))
