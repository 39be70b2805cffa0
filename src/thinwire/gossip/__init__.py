"""Who talks to whom without a server: graphs, mixing matrices, and pairs chosen by bandwidth."""

from thinwire.gossip.graphs import mixing_matrix, spectral_gap

__all__ = ["mixing_matrix", "spectral_gap"]
