"""What is known of one joiner in one workload.

All that concerns one joiner stays with that joiner, so that its troubles never hit another. It lies
in three records, by how long it holds: the `Peer` is its connection, the `Replica` its copy of one
model with its memory and its rests, and the `Standing` its part in one workload.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from thinwire.share._checking.signs import GraphSizes


@dataclass
class Standing:
    """Whether a joiner may compute, and what its next check must be like.

    Attributes:
        is_passed: Whether it may compute without another check.
        needs_deterministic: Whether it can't repeat the first host's noise.
        needs_exact: Whether it has failed with rounded weights, and gets exact ones next.
        num_brief: Its brief checks since the last whole one. Infinite if the next must be whole.
        steps: The first and the last step in which it had a part since its last check.
        graphs: The sizes that its graphs have had.
    """

    is_passed: bool = False
    has_ever_passed: bool = False
    needs_deterministic: bool = False
    needs_exact: bool = False
    num_brief: float = math.inf
    steps: list[int] = field(default_factory=list)
    graphs: GraphSizes = field(default_factory=GraphSizes)
