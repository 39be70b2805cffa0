"""Topologies, their mixing matrices, and how fast those bring workers to agree.

`W[i, j]` is the weight that worker i gives to what worker j sends. networkx is imported inside the
functions, so that only those who gossip wait for it.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, get_args

import numpy as np

from thinwire.errors import InputError, nearest

if TYPE_CHECKING:
    import networkx as nx

    from thinwire.cluster import Cluster

Undirected: TypeAlias = Literal["ring", "torus", "hypercube", "star", "complete"]
Topology: TypeAlias = Literal[Undirected, "exponential", "one-peer-exponential"]

TOPOLOGIES: tuple[str, ...] = get_args(Topology)

_ROUNDING = 1e-12


def graphs_of(topology: str, size: int) -> list[nx.Graph]:
    """The graphs on ranks 0..size-1 that a topology takes in turn, one a step; most have one.

    A torus is as square as `size` allows, and a ring for a prime. A hypercube lacks its last
    corners unless `size` is a power of two.

    Raises:
        InputError: an unknown topology, or no worker.

    >>> [list(graph[0]) for graph in graphs_of("one-peer-exponential", 8)]
    [[1], [2], [4]]
    """
    import networkx as nx

    if topology not in TOPOLOGIES:
        raise InputError(f"topology = {topology!r}: {nearest(topology, TOPOLOGIES)}")
    if size < 1:
        raise InputError(f"workers = {size}: at least 1 is needed")
    if size == 1 or topology == "complete":
        return [nx.complete_graph(size)]
    if topology == "ring":
        return [nx.cycle_graph(size)]
    if topology == "star":
        return [nx.star_graph(size - 1)]
    if topology == "torus":
        rows = max(n for n in range(1, math.isqrt(size) + 1) if size % n == 0)
        grid = nx.grid_2d_graph(rows, size // rows, periodic=True)
        return [nx.convert_node_labels_to_integers(grid, ordering="sorted")]
    hops = [1 << bit for bit in range((size - 1).bit_length())]
    if topology == "hypercube":
        return [nx.Graph([(r, r ^ hop) for r in range(size) for hop in hops if r ^ hop < size])]
    turns: list[nx.Graph] = [
        nx.DiGraph([(r, (r + hop) % size) for r in range(size)]) for hop in hops
    ]
    return [nx.compose_all(turns)] if topology == "exponential" else turns


def mixing_matrix(graph: nx.Graph) -> np.ndarray:
    """Metropolis-Hastings weights: rows and columns add up to 1, so mixing keeps the mean.

    Args:
        graph: its nodes, sorted, are the ranks.

    Raises:
        InputError: a directed graph for which these weights would move the mean.

    >>> mixing_matrix(graphs_of("ring", 4)[0])[0].round(2).tolist()
    [0.33, 0.33, 0.0, 0.33]
    """
    hears = _hears(graph)
    degree = hears.sum(axis=1)
    matrix = hears / (1 + np.maximum.outer(degree, degree))
    np.fill_diagonal(matrix, 1 - matrix.sum(axis=1))
    if not np.allclose(matrix.sum(axis=0), 1):
        raise InputError("this directed graph has unequal degrees: use push_matrix and push-sum")
    return matrix


def push_matrix(graph: nx.Graph) -> np.ndarray:
    """Each worker splits what it has equally among itself and its receivers: columns add up to 1.

    >>> push_matrix(graphs_of("star", 4)[0])[0].tolist()
    [0.25, 0.5, 0.5, 0.5]
    """
    hears = _hears(graph) + np.eye(len(graph))
    return hears / hears.sum(axis=0)


def _hears(graph: nx.Graph) -> np.ndarray:
    import networkx as nx

    edges = nx.to_numpy_array(graph, nodelist=sorted(graph), weight=None)  # pyright: ignore[reportArgumentType]
    np.fill_diagonal(edges, 0)
    return edges.T


@functools.lru_cache(maxsize=4)
def matrices_of(
    topology: str, size: int, weights: Callable[[nx.Graph], np.ndarray] = mixing_matrix
) -> tuple[np.ndarray, ...]:
    """The matrices of `graphs_of`, made once for all workers of a process; never write to them."""
    return tuple(weights(graph) for graph in graphs_of(topology, size))


def neighbours(weights: np.ndarray, rank: int) -> dict[int, float]:
    """Other ranks with their weights: senders in a row of a matrix, receivers in a column."""
    return {int(r): float(weights[r]) for r in np.flatnonzero(weights) if r != rank}


def spectral_gap(matrices: Sequence[np.ndarray]) -> float:
    """1 − |λ₂| per step of matrices taken in turn: the share of the distance to consensus that a
    step removes in the long run. 1 is the exact mean after one turn, 0 a graph in pieces.

    >>> round(spectral_gap(matrices_of("ring", 4)), 3)
    0.667
    """
    product = functools.reduce(lambda before, matrix: matrix @ before, matrices)
    second = np.sort(np.abs(np.linalg.eigvals(product)))[:-1].max(initial=0.0)
    return 1.0 if second < _ROUNDING else max(0.0, 1 - float(second) ** (1 / len(matrices)))


def describe_topology(name: str, size: int, cluster: Cluster | None) -> dict[str, Any]:
    """A topology's peers, spectral gap, slowest link and matrices, as plain values."""
    matrices = matrices_of(name, size)
    gap = spectral_gap(matrices)
    sends = [(src, neighbours(each[:, src], src)) for each in matrices for src in range(size)]
    slowest = cluster and min(cluster.rate(src, dst) for src, to in sends for dst in to)
    turns = 1 if gap == 1 else math.ceil(math.log(0.01, 1 - gap) / len(matrices))
    return {
        "name": name,
        "peers": max(len(to) for _, to in sends),
        "spectral_gap": gap,
        "steps_to_1_percent": turns * len(matrices),
        "slowest_bytes_per_second": slowest,
        "matrices": [each.tolist() for each in matrices],
    }
