"""What a method's second program is given: a server, that workers send to."""

from __future__ import annotations

from types import SimpleNamespace

import torch

from thinwire.wire.base import Comm, Tag, Work
from thinwire.worker.trainee import Received, Trainee, Training


class Taken:
    """Counts by worker. A tensor that a worker sends to a server is a commit. Its staleness is how
    many other models the server has given out since it gave this worker one: a model that it sends
    is another where something has come since the last.

    Args:
        size: number of workers.

    Attributes:
        commits: taken from each worker.
        staleness: of each worker's commits, summed up.
        stalest: the most of one commit, by worker.

    >>> taken = Taken(2)
    >>> for worker in (0, 0, 1):  # worker 1 has computed on the first model all along
    ...     taken.took(worker)
    ...     taken.gave(worker)
    >>> taken.commits, taken.staleness
    ([2, 1], [0, 2])
    """

    def __init__(self, size: int):
        self.commits = [0] * size
        self.staleness = [0] * size
        self.stalest = [0] * size
        self._model = 0
        self._given = [0] * size
        self._changed = False

    def took(self, worker: int) -> None:
        """A commit has come."""
        if worker >= len(self.commits):  # another server's
            return
        age = self._model - self._given[worker]
        self.commits[worker] += 1
        self.staleness[worker] += age
        self.stalest[worker] = max(self.stalest[worker], age)
        self._changed = True

    def gave(self, worker: int) -> None:
        """The model has been sent."""
        if self._changed:
            self._model += 1
            self._changed = False
        if worker < len(self._given):
            self._given[worker] = self._model


class Server(Training):
    """A parameter server's model, optimizer and messages: the argument of `Method.server`.

        def server(self, s):  # asynchronous SGD; each worker sends a gradient in each step
            for _ in range(s.plan.steps * s.size):
                rank, gradient = s.receive(tag="gradient")
                s.apply(gradient)
                s.send(rank, s.params, "model")

    Attributes:
        rank: the server's endpoint. The first server has the number `size`.
        size: the number of workers.
        comm: the communicator.
        plan: the run's number of steps, batch size and optimizer settings.
        taken: the number of updates from each worker, and their staleness.
    """

    def __init__(self, comm: Comm, replica: Trainee):
        self.comm = comm
        self.rank = comm.rank
        self.size = comm.size
        self.plan = replica.plan
        self.replica = replica
        self.state = SimpleNamespace()
        self.taken = Taken(comm.size)

    def send(
        self,
        endpoint: int,
        x: torch.Tensor,
        tag: Tag = "send",
        *more: torch.Tensor,
        **numbers: float,
    ) -> None:
        """Send a copy of `x` to a worker or a server, without blocking. Further tensors and named
        numbers travel in the same message."""
        if x.numel():
            self.taken.gave(endpoint)
        super().send(endpoint, x, tag, *more, **numbers)

    def now(self) -> float:
        """Return the seconds since the run began, in simulated time or on a monotonic clock."""
        return self.comm.now()

    def spend(self, work: Work) -> None:
        """Advance simulated time by what `work` takes on this machine; a real run ignores it."""
        self.comm.spend(work)

    def _came(self, found: Received) -> None:
        if found[1].numel():
            self.taken.took(found[0])

    def evaluate(self, samples: int, *, final: bool = False) -> None:
        """Evaluate the server's model, if an evaluation is due.

        Args:
            samples: how many samples of all workers the model has been trained on.
            final: evaluate in any case, as at the end of the training.
        """
        steps = samples // self.plan.global_batch
        self.comm.step = self.replica.done = steps
        self.replica.evaluate(steps, samples, final=final)
