"""What a method is given: a worker or a server, with its replica of the model and its batches."""

from thinwire.worker.worker import (
    Batch,
    Body,
    Group,
    Layered,
    Learner,
    Optimizer,
    OverRanks,
    Plan,
    Received,
    Replica,
    Server,
    Trainee,
    Worker,
    step_work,
)

__all__ = [
    "Batch",
    "Body",
    "Group",
    "Layered",
    "Learner",
    "Optimizer",
    "OverRanks",
    "Plan",
    "Received",
    "Replica",
    "Server",
    "Trainee",
    "Worker",
    "step_work",
]
