"""What a method is given: a worker or a server, with its replica of the model and its batches."""

from thinwire.worker.plan import Batch, Optimizer, Plan
from thinwire.worker.replica import Learner, Replica
from thinwire.worker.server import Server
from thinwire.worker.stepping import step_work
from thinwire.worker.trainee import Received
from thinwire.worker.worker import Body, Group, Worker

__all__ = [
    "Batch",
    "Body",
    "Group",
    "Learner",
    "Optimizer",
    "Plan",
    "Received",
    "Replica",
    "Server",
    "Worker",
    "step_work",
]
