"""A worker that joins a server and runs its method's `work` until the run is over."""

from __future__ import annotations

import math
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import TypeVar

import torch

from thinwire.errors import InputError, NonFiniteError
from thinwire.methods.serving import Message
from thinwire.runtime import Runner
from thinwire.seeds import seed_for
from thinwire.serve.address import Address
from thinwire.serve.job import Setup, trusted
from thinwire.serve.keys import Keys
from thinwire.serve.link import Dialer, Link, RunOver
from thinwire.serve.protocol import DIVERGED, MAX_NAME, Commit, Join, pack_numbers, unpack_numbers
from thinwire.worker.batches import SampleStream

__all__ = ["Client", "ClientSettings"]

T = TypeVar("T")


@dataclass(frozen=True, kw_only=True)
class ClientSettings:
    """What a worker's user decides. The training settings come from the server.

    Args:
        addresses: of the shards, in order.
        name: in the server's log, page and record.
        task: needed where the server's is not built in.
        method: likewise.
        data: where the task's data are on this machine.
        own_data: whether the training set may differ from the server's.
        device: to compute on.
        patience: seconds to keep trying while a server can't be reached.
        hold: bytes of unsaved commits kept for a server's restart.
    """

    addresses: tuple[Address, ...]
    name: str
    task: str | None = None
    method: str | None = None
    data: str | None = None
    own_data: bool = False
    device: torch.device | None = None
    patience: float = 600.0
    hold: int = 10**9

    def __post_init__(self) -> None:
        if not (0 < len(self.name) <= MAX_NAME and self.name.isprintable()):
            raise InputError(f"--name {self.name!r}: give 1 to {MAX_NAME} printable characters")
        if not self.patience >= 0:
            raise InputError(f"--patience {self.patience:g}: give 0 or more seconds")


class Client:
    """Waits for the server and builds its job here; `run` then trains.

    Raises:
        InputError: wrong keys, task or data.
        DeadlineError: the server can't be reached.
    """

    def __init__(self, settings: ClientSettings, keys: Keys, say: Callable[[str], None]):
        self._settings, self._say = settings, say
        closed = threading.Event()
        self._dialers = [
            Dialer(each, keys, settings.patience, say, closed) for each in settings.addresses
        ]
        self._offer = offer = self._dialers[0].offer()
        job = trusted(offer.job, settings.task, settings.method)
        self._setup = setup = Setup(job, settings.data, settings.device, offer.steps)
        if setup.fingerprint.data != offer.fingerprint.data and not settings.own_data:
            raise InputError(
                f"the server has {offer.fingerprint.data!r}, this worker "
                f"{setup.fingerprint.data!r}; give --data the same data, or --own-data"
            )
        if offer.fingerprint.base not in ("", setup.fingerprint.base):
            # No error: unlike processors draw slightly different weights from one seed.
            say(
                "warning: this worker's frozen weights differ from the server's and are never "
                "sent. Unless they are drawn from the seed, stop it and give it the same base model"
            )
        count = len(self._dialers)
        self._parts = [setup.part(shard, count) for shard in range(count)]
        self._links: list[Link] = []
        self._pool = ThreadPoolExecutor(count)

    def run(self) -> int:
        """Train until the run is over, and return the number of commits that were applied."""
        reason = ""
        try:
            self._connect()
            self._train()
        except RunOver:
            pass
        except NonFiniteError as error:
            reason = DIVERGED
            raise NonFiniteError(reason) from error
        except Exception as error:
            reason = str(error) or type(error).__name__
            raise
        finally:
            for link in self._links:
                link.close(reason)
            self._pool.shutdown()
        return self._links[0].applied

    def _connect(self) -> None:
        setup, count = self._setup, len(self._dialers)
        join = Join(secrets.token_hex(16), self._settings.name, setup.fingerprint.model)
        hold = self._settings.hold // count
        for shard, dialer in enumerate(self._dialers):
            like = self._for_shard(shard, (setup.replica.params,))
            self._links.append(Link(dialer, self._offer, join, (shard, count), like, hold))

    def _train(self) -> None:
        setup, number, seed = self._setup, self._links[0].worker, self._setup.job.seed
        self._say(f"joined as worker {number}: {setup.job.method} on {setup.job.task}")
        if number:  # worker 0 draws what one worker of the simulator draws
            setup.renew(number)
            seed = seed_for(seed, "worker", number)
        stream = SampleStream(setup.task.num_train, seed)
        runner = Runner(
            setup.method,
            setup.replica,
            stream,
            program=lambda w: setup.method.work(w, self._commit),
        )
        runner.worker.rng.manual_seed(seed_for(setup.job.seed, "rng", number))
        fresh = runner.method_state()
        while True:
            self._worker = w = runner.worker
            answers = self._on_all(lambda shard: self._links[shard].fetch())
            state, (buffers, _) = answers[0]
            setup.load(buffers, _joined([tensors[1] for _, tensors in answers]))
            w.progress(state.samples)
            self._counted, self._waited, self._since = 0, 0.0, time.monotonic()
            self._start_again = False
            runner.run()
            if not self._start_again:
                return
            runner.restart(replace(fresh, steps=runner.steps + w.begun))

    def _commit(self, message: Message) -> Message | None:
        w, began = self._worker, time.monotonic()
        commit = Commit(
            sequence=0,
            samples=(w.begun - self._counted) * w.plan.global_batch,
            loss=w.loss if math.isfinite(w.loss) else None,
            computed=began - self._since,
            waited=self._waited,
            numbers=pack_numbers(message.numbers),
        )
        found = self._on_all(
            lambda shard: self._links[shard].commit(commit, self._for_shard(shard, message.tensors))
        )
        self._counted, self._since = w.begun, time.monotonic()
        self._waited = self._since - began
        answers = [each for each in found if each is not None]
        if len(answers) < len(found):
            self._start_again = True
            return None
        state = answers[0][0]
        if self._setup.method.local_steps:
            w.progress(state.samples)
        whole = _joined([tensors[1] for _, tensors in answers]).to(w.params.device)
        return Message((whole,), unpack_numbers(state.numbers))

    def _for_shard(self, shard: int, tensors: Sequence[torch.Tensor]) -> tuple[torch.Tensor, ...]:
        buffers = torch.empty(0) if shard else self._setup.buffers()
        if len(self._parts) == 1:
            return buffers, *tensors
        return buffers, *(x[self._parts[shard]] for x in tensors)

    def _on_all(self, request: Callable[[int], T]) -> list[T]:
        """Make a request to all shards at once."""
        others = [self._pool.submit(request, shard) for shard in range(1, len(self._links))]
        return [request(0), *(future.result() for future in others)]


def _joined(parts: list[torch.Tensor]) -> torch.Tensor:
    return parts[0] if len(parts) == 1 else torch.cat(parts)
