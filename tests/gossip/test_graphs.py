"""Topologies and their matrices, against closed forms; the verb that shows them."""

from __future__ import annotations

import json
import math

import networkx as nx
import numpy as np
import pytest

from thinwire.cli.research import topology
from thinwire.errors import InputError
from thinwire.gossip import mixing_matrix, spectral_gap
from thinwire.gossip.graphs import TOPOLOGIES, matrices_of, push_matrix


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_every_topology_keeps_the_mean_and_connects_any_number_of_workers(name):
    for size in range(1, 14):
        for matrix in matrices_of(name, size):
            assert matrix.shape == (size, size)
            assert (matrix >= 0).all()
            np.testing.assert_allclose([matrix.sum(axis=0), matrix.sum(axis=1)], 1)
        assert spectral_gap(matrices_of(name, size)) > 0.05
        assert spectral_gap(matrices_of(name, size, push_matrix)) > 0.05


def test_spectral_gaps_are_the_known_ones():
    known = {
        "ring": 2 / 3 * (1 - math.cos(2 * math.pi / 16)),
        "torus": 2 / 5,
        "hypercube": 2 / 5,
        "exponential": 2 / 5,
        "star": 1 / 16,
        "complete": 1,
        "one-peer-exponential": 1,
    }
    assert {name: spectral_gap(matrices_of(name, 16)) for name in known} == pytest.approx(known)
    assert spectral_gap([mixing_matrix(nx.Graph([(0, 1), (2, 3)]))]) == pytest.approx(0)


def test_weights_that_would_move_the_mean_are_refused():
    with pytest.raises(InputError, match="push_matrix"):
        mixing_matrix(nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)]))


def test_the_verb_shows_the_slowest_link_and_the_weights(tmp_path, capsys):
    topology("cities14", "ring", tmp_path / "ring.json")
    assert "0.33 0.33 0.33" in capsys.readouterr().out
    (ring,) = json.loads((tmp_path / "ring.json").read_text())["topologies"]
    assert (ring["peers"], ring["slowest_bytes_per_second"]) == (2, 12_500)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["1"], "2 to 512"),
        (["99999"], "2 to 512"),
        (["4", "rign"], "'ring'"),
        (["99", "ring"], "--json"),
    ],
)
def test_the_verb_says_what_it_can_show(words, said):
    with pytest.raises(InputError, match=said):
        topology(*words)
