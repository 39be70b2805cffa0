"""Placement by several small networks that propose side by side and learn from the cheapest.

For each problem every network proposes a decision. The cheapest one is carried out, stored, and
learned by all networks, each from samples of its own. Nobody labels anything: the cost decides.
"""

from __future__ import annotations

from itertools import pairwise

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from thinwire.planner.placement.problem import PLACES, Demand, Problem, evaluate
from thinwire.seeds import generator_for, seed_for

_HIDDEN = (120, 80)
_MEMORY, _FIRST, _BATCH, _EVERY = 1024, 512, 128, 10


class DDTO:
    """Distributed deep-learning-driven task offloading, and DDLO, its forerunner with two places.

    Args:
        problem: one of those to come; all have its devices and tasks.
        seed: of the networks and of their samples.
        places: numbers of `PLACES` to choose from; device and edge alone make it DDLO.
        num_networks: K.
        refined: beside each proposal, try those in which the tasks of a device that the network is
            least sure of take their second choice, one more from each to the next, and all tasks in
            one place; each device then takes what is cheapest at the radio's price. Not in the
            publications.
        rate: Adam's learning rate.
        centred: whether the networks see each input less its mean over the stored problems, much as
            in DDLO's code. Otherwise an untrained network proposes similar places for all problems.
    """

    def __init__(
        self,
        problem: Problem,
        seed: int = 0,
        *,
        places: tuple[int, ...] = tuple(range(len(PLACES))),
        num_networks: int = 3,
        refined: bool = True,
        rate: float = 0.01,
        centred: bool = False,
    ):
        self._places = np.array(places)
        self._refined = refined
        self._centred = centred
        self._owner_T = problem.owned_TN.argmax(1)
        self._together_TT = problem.owned_TN @ problem.owned_TN.T
        self._rng = np.random.default_rng(seed_for(seed, "replay"))
        num_inputs, num_tasks = problem.num_tasks + len(problem.radio_N), problem.num_tasks
        self._networks = _Networks(
            num_networks, (num_inputs, *_HIDDEN, num_tasks * len(places)), seed
        )
        self._adam = torch.optim.Adam(self._networks.parameters(), lr=rate, betas=(0.09, 0.999))
        self._inputs = torch.zeros(_MEMORY, num_inputs)
        self._choices = torch.zeros(_MEMORY, num_tasks, dtype=torch.long)
        self._seen = 0

    def place(self, problem: Problem) -> np.ndarray:
        """See `Solver`; it learns from what it decides."""
        inputs = _inputs(problem)
        with torch.no_grad():
            logits = self._logits(inputs.expand(len(self._networks), 1, -1)).numpy()
        logits_KTP = logits.reshape(len(logits), -1, len(self._places))
        choices = logits_KTP.argmax(2)
        cost_K = evaluate(problem, self._places[choices]).cost_B
        best = choices[cost_K.argmin()]
        if self._refined:
            best = self._refine(problem, logits_KTP, best)
        self._remember(inputs, best)
        return self._places[best]

    def _logits(self, inputs_KBF: Tensor) -> Tensor:
        if self._centred and self._seen:
            inputs_KBF = inputs_KBF - self._inputs[: self._seen].mean(0)
        return self._networks(inputs_KBF)

    def _refine(self, problem: Problem, logits_KTP: np.ndarray, best: np.ndarray) -> np.ndarray:
        """(T,) the cheapest found, as positions in the places."""
        order_KTP = logits_KTP.argsort(2)
        sorted_KTP = np.take_along_axis(logits_KTP, order_KTP, 2)
        lead_KT = sorted_KTP[..., -1] - sorted_KTP[..., -2]
        rank_KT = ((lead_KT[:, None] < lead_KT[..., None]) * self._together_TT).sum(2)
        changed_RKT = rank_KT < np.arange(int(rank_KT.max()) + 2)[:, None, None]
        tried_RKT = np.where(changed_RKT, order_KTP[..., -2], order_KTP[..., -1])
        alike_PT = np.repeat(np.arange(len(self._places))[:, None], len(best), axis=1)
        tried_BT = np.concatenate([best[None], alike_PT, tried_RKT.reshape(-1, len(best))])
        demand = Demand(problem, self._places[tried_BT])
        for _ in range(2):  # the second time at the price of what was found the first time
            price_N = Demand(problem, self._places[best[None]]).prices()[0]
            rate_BN = np.minimum(demand.at(price_N), problem.rate_R[problem.radio_N])
            row_N = (demand.outcome(rate_BN).cost_BN + price_N * rate_BN).argmin(0)
            joined = tried_BT[row_N[self._owner_T], np.arange(len(best))]
            # Where all change at once, the price may be another: each also changes alone.
            alone_NT = np.where(problem.owned_TN.T > 0, joined, best)
            found = np.concatenate([best[None], joined[None], alone_NT])
            best = found[evaluate(problem, self._places[found]).cost_B.argmin()]
        return best

    def _remember(self, inputs: Tensor, choices: np.ndarray) -> None:
        slot = self._seen % _MEMORY
        self._inputs[slot], self._choices[slot] = inputs, torch.from_numpy(choices)
        self._seen += 1
        if self._seen >= _FIRST and self._seen % _EVERY == 0:
            self._learn()

    def _learn(self) -> None:
        """One step of every network, on samples of its own."""
        shape = len(self._networks), _BATCH
        drawn_KB = torch.from_numpy(self._rng.integers(min(self._seen, _MEMORY), size=shape))
        logits = self._logits(self._inputs[drawn_KB])
        loss = cross_entropy(logits.reshape(-1, len(self._places)), self._choices[drawn_KB].ravel())
        self._adam.zero_grad()
        (loss * len(self._networks)).backward()
        self._adam.step()


def _inputs(problem: Problem) -> Tensor:
    """Loads and signals, each about as wide as a standard deviation."""
    return torch.from_numpy(3 * np.log(np.concatenate([problem.load_T, problem.signal_N]))).float()


class _Networks(nn.Module):
    """K networks of the same widths, computed together."""

    def __init__(self, num_networks: int, widths: tuple[int, ...], seed: int):
        super().__init__()
        rng = generator_for(seed, "placement networks")
        self.weights = nn.ParameterList(
            torch.randn(num_networks, rows, columns, generator=rng) * (2 / rows) ** 0.5
            for rows, columns in pairwise(widths)
        )
        self.biases = nn.ParameterList(torch.zeros(num_networks, 1, n) for n in widths[1:])

    def __len__(self) -> int:
        return len(self.weights[0])

    def forward(self, x_KBF: Tensor) -> Tensor:
        """(K, B, outputs)."""
        for i, (weight, bias) in enumerate(zip(self.weights, self.biases, strict=True)):
            x_KBF = torch.baddbmm(bias, x_KBF.relu() if i else x_KBF, weight)
        return x_KBF
