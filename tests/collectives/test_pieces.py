"""The all-reduce that computes and uses its vector piece by piece."""

from __future__ import annotations

import pytest
import torch

from thinwire.collectives import all_reduce, pieces
from thinwire.planner.machines import quick_cluster
from thinwire.wire.virtual import World


@pytest.mark.parametrize("size", [2, 3, 5])
@pytest.mark.parametrize("numel", [1, 100, 1003])
def test_pieces_give_the_bits_of_the_ring_also_in_place(monkeypatch, size, numel):
    monkeypatch.setattr(pieces, "PIECE", 16)

    def program(comm):
        x = torch.randn(numel, generator=torch.Generator().manual_seed(comm.rank))
        wanted = all_reduce(comm, x.clone(), "ring")
        pieces.all_reduce_in_pieces(comm, x, lambda part: x[part].clone(), x.__setitem__)
        return torch.equal(x, wanted)

    assert World(quick_cluster(size, 1e6)[0]).run(program) == [True] * size
