"""Clinics in one process, behind the gates that deployed ones have."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from torch import Tensor

from thinwire.federated.privacy.gate import Compute, Gate
from thinwire.federated.privacy.sums import Event
from thinwire.skin.fields import declared


class SimulatedClinics:
    """`Reachable` sites that never fail.

    Attributes:
        computes: each clinic's exact answers, by its name; they may be replaced between sums.
        sent: the bytes of the arrays that each has sent.
    """

    def __init__(self, computes: Mapping[str, Compute]):
        self.computes, self.sent = computes, Counter[str]()
        self._gates = {name: Gate(name) for name in computes}

    def gather(self, requests: Mapping[str, Any], deadline: float = math.inf) -> Iterator[Event]:
        """See `Reachable`."""
        for name, request in requests.items():
            reply = self._gates[name].answer(request, declared, self.computes[name])
            self.sent[name] += size_of(reply)
            yield Event(name, reply)


def size_of(reply: Any) -> int:
    """The bytes of the arrays in a reply."""
    if isinstance(reply, dict | list | tuple):
        return sum(map(size_of, reply.values() if isinstance(reply, dict) else reply))
    return reply.nbytes if isinstance(reply, Tensor | np.ndarray) else 0
