"""Rates of links, measured on the exchanges of the training itself.

Each of two peers notes the time from its own post to the arrival of the other's, on its own clock.
The sum of the two is the time that both messages travelled: the offset between the clocks cancels,
and so does the time by which one peer came later. A slow machine doesn't look like a slow link.

Shape suffixes: N workers.
"""

from __future__ import annotations

import numpy as np
import torch

from thinwire.gossip.hub import gather_rows
from thinwire.worker import Worker

_RETRY = 100
"""A link is tried again when it was unused for so many rounds per worker: it may have recovered."""


class LinkRates:
    """What all workers know of the links. Made before the first batch.

    Args:
        w: the worker.
        measured: whether measurements replace the rates of the cluster's description.

    Attributes:
        rates_NN: bytes per second, with the latency included where measured. Infinite where
            nothing is known, so that such a link is tried.
    """

    def __init__(self, w: Worker, *, measured: bool):
        self._w = w
        shape = w.size, w.size
        self._described_NN = np.array(w.plan.rates) if w.plan.rates else np.full(shape, np.inf)
        self.rates_NN = self._described_NN
        totals = torch.zeros(2, w.size, dtype=torch.float64, device="cpu")
        if measured:
            rates_NN = torch.from_numpy(self.rates_NN.copy())
            self.rates_NN = w.remember("rates", rates_NN, ranks="own").numpy()
            w.remember("exchanges", totals, ranks="own")
        self._seconds_N, self._bytes_N = totals.numpy()

    def note(self, peer: int, seconds: float, nbytes: int) -> None:
        """Count an exchange; `seconds` is negative where the peer's message came first."""
        self._seconds_N[peer] += seconds
        self._bytes_N[peer] += nbytes

    def exchange(self, unused_NN: np.ndarray) -> None:
        """Bring `rates_NN` up to date on all workers. Blocks.

        Args:
            unused_NN: rounds since each pair last met.
        """
        own_N = self._seconds_N / np.maximum(self._bytes_N, 1)
        self._seconds_N[:] = self._bytes_N[:] = 0
        table_NN = gather_rows(self._w, torch.from_numpy(own_N))
        np.copyto(self.rates_NN, self._described_NN, where=unused_NN > _RETRY * self._w.size)
        both_NN = table_NN + table_NN.T
        np.divide(2, both_NN, out=self.rates_NN, where=both_NN > 0)
