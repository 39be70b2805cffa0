"""Codes of weighted sums of whole blocks, to compare with: decoding solves linear equations."""

from __future__ import annotations

import itertools
import math
from functools import lru_cache

import numpy as np

from thinwire.coded._layout import Layout
from thinwire.coded._slabs import Sums
from thinwire.seeds import seed_for

_SEARCHED = 64
_MINORS = 400_000


def _layout(name: str, k: int, s: int, weights: np.ndarray, q: int = 1) -> Layout:
    """From (machines · q, k · q) weights; rows of the unit matrix are plain blocks."""
    weights = weights.reshape(k + s, q, k * q)
    plain, sums = [], []
    for rows in weights:
        sums.append(Sums.of([[(i, float(w)) for i, w in enumerate(row) if w] for row in rows]))
        whole = q == 1 and np.count_nonzero(rows) == 1 and rows.max() == 1
        plain.append(int(rows.argmax()) if whole else -1)
    return Layout(name=name, k=k, s=s, q=q, plain=tuple(plain), sums=tuple(sums))


@lru_cache(maxsize=64)
def polynomial_layout(k: int, s: int, integer_nodes: bool = False) -> Layout:
    """Polynomial codes: powers of a node for each machine.

    Args:
        k: blocks.
        s: machines more than blocks.
        integer_nodes: 1, 2, 3, ... as in finite fields; else evenly from -1 to 1.
    """
    n = k + s
    nodes = np.arange(1.0, n + 1) if integer_nodes else np.linspace(-1, 1, n)
    name = "vandermonde" if integer_nodes else "polynomial"
    return _layout(name, k, s, np.vander(nodes, k, increasing=True))


def drawn_polynomial_layout(k: int, s: int, rng: np.random.Generator) -> Layout:
    """The baseline of SAZD's public code: machine j weights block i by (u · j / k)^i.

    Each weight has a u of its own, drawn evenly from 0 to 1.
    """
    nodes = rng.random((k + s, k)) * np.arange(k + s)[:, None] / k
    return _layout("drawn polynomial", k, s, nodes ** np.arange(k))


@lru_cache(maxsize=64)
def chebyshev_layout(k: int, s: int) -> Layout:
    """Chebyshev polynomials at Chebyshev points."""
    angle = (2 * np.arange(k + s) + 1) * np.pi / (2 * (k + s))
    weights = np.cos(np.outer(angle, np.arange(k)))
    weights[:, 0] /= math.sqrt(2)
    return _layout("chebyshev", k, s, weights)


@lru_cache(maxsize=64)
def rotation_layout(k: int, s: int) -> Layout:
    """Powers of rotations: half blocks in pairs, turned by an angle of each machine's own."""
    n = k + s
    angle = 2 * np.pi / (n + 1 - n % 2) * np.outer(np.arange(n), np.arange(k))
    pairs = np.array([[np.cos(angle), -np.sin(angle)], [np.sin(angle), np.cos(angle)]])
    return _layout("rotation", k, s, pairs.transpose(2, 0, 3, 1).reshape(2 * n, 2 * k), q=2)


@lru_cache(maxsize=64)
def gaussian_layout(k: int, s: int) -> Layout:
    """Plain blocks and random parities, the best of up to 64 seeds by their worst gain."""
    if not s:
        return _layout("gaussian", k, s, np.eye(k))
    minors = sum(math.comb(k, e) * math.comb(s, e) for e in range(1, s + 1))
    count = max(1, min(_SEARCHED, _MINORS // minors))
    found = []
    for seed in range(count):
        drawn = np.random.default_rng(seed_for(seed, "coded parity", k, s)).standard_normal((s, k))
        found.append(drawn / np.sqrt((drawn**2).mean(axis=1, keepdims=True)))
    best = min(found, key=_parity_gain) if count > 1 else found[0]
    return _layout("gaussian", k, s, np.concatenate([np.eye(k), best]))


def _parity_gain(parity: np.ndarray) -> float:
    """The largest row norm of an inverse, over all square parts: every loss pattern."""
    s, k = parity.shape
    worst = 0.0
    for size in range(1, s + 1):
        blocks = np.array(list(itertools.combinations(range(k), size)))
        for rows in itertools.combinations(range(s), size):
            parts = parity[np.array(rows)[None, :, None], blocks[:, None, :]]
            worst = max(worst, float(np.sqrt((np.linalg.inv(parts) ** 2).sum(axis=2)).max()))
    return worst


@lru_cache(maxsize=64)
def replicated_layout(k: int, s: int) -> Layout:
    """Each block at s + 1 machines, k·(s + 1) in all; s = 0 is no code at all."""
    sums = [Sums.of([[(j, 1.0)]]) for j in range(k)]
    plain = tuple(range(k)) * (s + 1)
    name = "replicated" if s else "none"
    return Layout(name=name, k=k, s=s, q=1, plain=plain, sums=tuple(sums * (s + 1)))
