"""Federated rounds: a client and a server that never block, and a simulator that connects them."""

from thinwire.federated.client import Client
from thinwire.federated.message import Message
from thinwire.federated.personal import Personalization, personalized
from thinwire.federated.server import Round, Server
from thinwire.federated.settings import Settings
from thinwire.federated.simulation import Result, alone, central, simulate
from thinwire.federated.workload import TensorWorkload, Workload, build_model

__all__ = [
    "Client",
    "Message",
    "Personalization",
    "Result",
    "Round",
    "Server",
    "Settings",
    "TensorWorkload",
    "Workload",
    "alone",
    "build_model",
    "central",
    "personalized",
    "simulate",
]
