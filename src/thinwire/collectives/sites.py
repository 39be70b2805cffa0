"""Collectives among some of the workers, and a sum that crosses the lines between sites once."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from thinwire.collectives.dense import all_reduce, broadcast, reduce
from thinwire.wire.among import Among
from thinwire.wire.base import Comm


def all_reduce_in_site(comm: Comm, x: torch.Tensor, sites: Sequence[int]) -> torch.Tensor:
    """Sum over the workers of this one's site.

    Args:
        comm: this worker's endpoint.
        x: overwritten with the sum, and returned.
        sites: the site of each worker.
    """
    return all_reduce(_own_site(comm, sites), x, tag="in site")


def all_reduce_by_sites(comm: Comm, x: torch.Tensor, sites: Sequence[int]) -> torch.Tensor:
    """Sum over all workers: within each site, between the sites' first workers, and back.

    Of S sites each sends 2·(S−1)/S vectors over its line, however many workers it has and in
    whatever order they are ranked. Arguments as of `all_reduce_in_site`.
    """
    site = _own_site(comm, sites)
    reduce(site, x, tag="to the first")
    if site.rank == 0:
        firsts = [sites.index(each) for each in dict.fromkeys(sites)]
        all_reduce(Among(comm, firsts), x, tag="between sites")
    return broadcast(site, x, tag="from the first")


def _own_site(comm: Comm, sites: Sequence[int]) -> Comm:
    return Among(comm, [rank for rank, site in enumerate(sites) if site == sites[comm.rank]])
