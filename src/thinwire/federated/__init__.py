"""Federated rounds: a client and a server that never block, and a simulator that connects them."""

from thinwire.federated.client import Client
from thinwire.federated.personal import Personalization, personalized
from thinwire.federated.server import Server
from thinwire.federated.settings import Settings
from thinwire.federated.simulation import central, simulate
from thinwire.federated.workload import TensorWorkload, Workload, build_model

__all__ = [
    "Client",
    "Personalization",
    "Server",
    "Settings",
    "TensorWorkload",
    "Workload",
    "build_model",
    "central",
    "personalized",
    "simulate",
]
