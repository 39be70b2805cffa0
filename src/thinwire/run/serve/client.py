"""A worker that joins a server and runs its method's `work` until the run is over."""

from __future__ import annotations

import contextlib
import copy
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any, NoReturn, TypeVar

import torch

from thinwire.errors import InputError, NonFiniteError
from thinwire.loop.runtime import Runner
from thinwire.loop.runtime.frozen import listed
from thinwire.methods.serving import Message
from thinwire.run.serve.facts import differences
from thinwire.run.serve.frozen import (
    MAX_SENT,
    MAX_TABLE,
    Table,
    decode_table,
    other_values,
    shape_difference,
    why_not_sent,
)
from thinwire.run.serve.job import NO_BUFFERS, AbstractSetup, Setup, trusted
from thinwire.run.serve.link import Dialer, Link, RunOver
from thinwire.run.serve.protocol import (
    DIVERGED,
    MAX_NAME,
    Commit,
    Join,
    Offer,
    pack_numbers,
    printable,
    unpack_numbers,
)
from thinwire.run.serve.rounds import Rounds
from thinwire.seeds import seed_for
from thinwire.tasks.fingerprint import VOCABULARY
from thinwire.units import format_size
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.invitation import Invitation
from thinwire.wire.keys import Keys
from thinwire.worker import Worker
from thinwire.worker.batches import SampleStream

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
    """Waits for the server and builds its task here; `run` then trains.

    A script passes `build`, which makes its setup from the server's offer, and runs `program`.

    Attributes:
        start_again: whether `program` has returned because a reply was lost or a commit dropped.
        skipped: why a step was left out since the last commit; for the server's log.

    Raises:
        InputError: wrong keys, task, model or data.
        DeadlineError: the server can't be reached.
    """

    def __init__(
        self,
        settings: ClientSettings,
        keys: Keys | Invitation,
        say: Callable[[str], None],
        build: Callable[[Offer], AbstractSetup] | None = None,
    ):
        self.settings, self._say = settings, say
        closed = threading.Event()
        self._dialers = [
            Dialer(each, keys, settings.patience, say, closed) for each in settings.addresses
        ]
        self._offer = offer = self._dialers[0].offer()
        if bool(offer.job.train) == bool(build):
            remedy = (
                "join without a script" if build else "give your copy: thinwire join HOST SCRIPT"
            )
            raise InputError(f"the server trains {printable(offer.job.task)}: {remedy}")
        if build is None:
            job = trusted(offer.job, settings.task, settings.method)
            self.setup: AbstractSetup = Setup(job, settings.data, settings.device, offer.steps)
        else:
            self.setup = build(offer)
        self._received: dict[str, torch.Tensor] = {}
        self._agree()
        count = len(self._dialers)
        self._parts = [self.setup.part(shard, count) for shard in range(count)]
        self.links: list[Link] = []
        self.start_again, self.skipped = False, ""
        self._losses: tuple[Any, int] = 0.0, 0
        self._restored = 0
        self._first_state: dict[Any, Any] | None = None
        self._pool = ThreadPoolExecutor(count)

    def _agree(self) -> None:
        """Refuse to work with other settings, shapes or data; take the server's frozen weights."""
        theirs, own, table = self._offer.fingerprint, self.setup.fingerprint, self.setup.table
        if found := differences(without_samples(theirs.facts), own.facts):
            text = "; the task text-bytes reads any alphabet" * (self.setup.job.task == "text")
            self._refuse(f"{found}. Use the same on both{text}")
        if theirs.tensors != own.tensors:
            table = decode_table(self._dialers[0].inspect((), MAX_TABLE))
        if found := shape_difference(table, self.setup.table):
            self._refuse(f"{found}. Build the same model and adapter on both, in the same dtype")
        if theirs.model != own.model:
            self._refuse(f"the order of the model's tensors: {theirs.model} against {own.model}")
        found = differences({"data": theirs.data, **theirs.facts}, {"data": own.data, **own.facts})
        if found and not self.settings.own_data:
            self._refuse(f"{found}. Give both the same data, or join with --own-data")
        self._take_frozen(table)

    def _refuse(self, difference: str) -> NoReturn:
        reason = f"the server and this worker differ in {difference}"
        self._dialers[0].refuse(printable(reason, 600))

    def _take_frozen(self, table: Table) -> None:
        own = self.setup.frozen()
        wanted = {name: own[name] for name in other_values(self.setup.table, table) if name in own}
        if not wanted:
            return
        if found := why_not_sent(wanted):
            self._refuse(found)
        mask = torch.tensor([name in wanted for name in table], dtype=torch.uint8)
        data, sizes = (
            self._dialers[0].inspect((mask,), MAX_SENT),
            [x.nbytes for x in wanted.values()],
        )
        if [(x.shape, x.dtype) for x in data] != [((sum(sizes),), torch.uint8)]:
            raise InputError("the server sent frozen weights of the wrong size")
        for (name, like), part in zip(wanted.items(), data[0].split(sizes), strict=True):
            self._received[name] = part.clone().view(like.dtype).view(like.shape)
        self.setup.replace_frozen(self._received)
        if other_values(table, self.setup.table):
            raise InputError("the server's frozen weights have changed meanwhile; join again")
        size = format_size(sum(sizes))
        self._say(f"took the server's frozen weights, which differed: {listed(wanted)} ({size})")

    def count_loss(self, loss: torch.Tensor) -> None:
        """Add a batch's loss to the mean that the next commit reports."""
        self._losses = self._losses[0] + loss.detach().float(), self._losses[1] + 1

    def run(self) -> int:
        """Train a task until the run is over, and return the number of applied commits."""
        reason = ""
        try:
            self.connect()
            self._train()
        except RunOver:
            pass
        except NonFiniteError as error:
            reason = DIVERGED
            if any(link.dismissed for link in self.links):
                raise
            raise NonFiniteError(reason) from error
        except Exception as error:
            reason = str(error) or type(error).__name__
            raise
        finally:
            self.close(reason)
        return self.links[0].applied

    def connect(self, **about: Any) -> None:
        """Join all shards; `about` has further fields of `Join`."""
        setup, count = self.setup, len(self._dialers)
        join = Join(secrets.token_hex(16), self.settings.name, setup.fingerprint.model, **about)
        hold = self.settings.hold // count
        for shard, dialer in enumerate(self._dialers):
            like = self._for_shard(shard, (setup.params,))
            self.links.append(Link(dialer, self._offer, join, (shard, count), like, hold))
        rounds = f", in {setup.method}" if isinstance(setup.method, Rounds) else ""
        number = self.links[0].worker
        self._say(f"joined as worker {number}: {setup.job.method} on {setup.job.task}{rounds}")

    def close(self, reason: str = "") -> None:
        """Leave, with a reason for the server's log."""
        for link in self.links:
            link.close(reason)
        self._pool.shutdown()

    def _train(self) -> None:
        setup, number, seed = self.setup, self.links[0].worker, self.setup.job.seed
        assert isinstance(setup, Setup)
        if number:  # worker 0 draws what one worker of the simulator draws
            setup.renew(number)
            setup.replace_frozen(self._received)
            seed = seed_for(seed, "worker", number)
        stream = SampleStream(setup.task.num_train, seed)
        runner = Runner(setup.method, setup.replica, stream, program=self.program)
        runner.worker.rng.manual_seed(seed_for(setup.job.seed, "rng", number))
        fresh = runner.method_state()
        runner.run()
        while self.start_again:
            runner.restart(replace(fresh, steps=runner.steps + runner.worker.begun))
            runner.run()

    def program(self, w: Worker) -> None:
        """Take the server's model and progress, then work until the run is over. Blocks."""
        self._worker, self.start_again = w, False
        self._forget_dropped()
        with contextlib.suppress(RunOver):
            answers = self._on_all(lambda shard: self.links[shard].fetch())
            state, (buffers, _) = answers[0]
            self.setup.load(buffers, _joined([tensors[1] for _, tensors in answers]))
            w.state.fetched = unpack_numbers(state.numbers)
            w.progress(state.samples)
            self._counted, self._waited, self._since = 0, 0.0, time.perf_counter()
            self._lr = largest_rate(self._optimizer)
            self.setup.method.work(w, self._commit)

    @property
    def _optimizer(self) -> torch.optim.Optimizer:
        body: Any = self._worker.replica  # a task's replica or a script's loop
        return body.optimizer

    def _forget_dropped(self) -> None:
        """Momentum would bring a dropped update back, so the optimizer begins again."""
        state, dropped = self._optimizer.state, sum(x.dropped for x in self.links)
        if self._first_state is None:
            self._first_state = {param: copy.deepcopy(values) for param, values in state.items()}
        elif dropped > self._restored:
            state.clear()
            state.update({param: copy.deepcopy(x) for param, x in self._first_state.items()})
        self._restored = dropped

    def _commit(self, message: Message) -> Message | None:
        w, began = self._worker, time.perf_counter()
        before, self._lr = self._lr, largest_rate(self._optimizer)
        (total, count), self._losses = self._losses, (0.0, 0)
        skipped, self.skipped = self.skipped, ""
        commit = Commit(
            sequence=0,
            samples=(w.begun - self._counted) * w.plan.global_batch,
            loss=_sendable(w.loss),
            computed=began - self._since,
            waited=self._waited,
            numbers=pack_numbers(message.numbers),
            rates=self.setup.rates(),
            lr=max(before, self._lr),
            mean_loss=_sendable(float(total) / count) if count else None,
            skipped=skipped,
        )
        rounds = isinstance(self.setup.method, Rounds)
        found = self._on_all(
            lambda i: self.links[i].commit(commit, self._for_shard(i, message.tensors), rounds)
        )
        self._counted, self._since = w.begun, time.perf_counter()
        self._waited = self._since - began
        answers = [each for each in found if each is not None]
        if len(answers) < len(found):
            self.start_again = True
            return None
        state = answers[0][0]
        if not self.setup.job.train:  # a script's schedulers must not count the open step twice
            w.progress(state.samples - (w.begun - w.steps) * w.plan.global_batch)
        elif self.setup.method.local_steps:
            w.progress(state.samples)
        if rounds or "compressed" in state.numbers:  # the method unpacks it from the host
            return Message(answers[0][1][1:], unpack_numbers(state.numbers))
        whole = _joined([tensors[1] for _, tensors in answers]).to(w.params.device)
        return Message((whole,), unpack_numbers(state.numbers))

    def _for_shard(self, shard: int, tensors: Sequence[torch.Tensor]) -> tuple[torch.Tensor, ...]:
        buffers = NO_BUFFERS if shard else self.setup.buffers()
        if len(self._parts) == 1:
            return buffers, *tensors
        return buffers, *(x[self._parts[shard]] for x in tensors)

    def _on_all(self, request: Callable[[int], T]) -> list[T]:
        """Make a request to all shards at once."""
        others = [self._pool.submit(request, shard) for shard in range(1, len(self.links))]
        return [request(0), *(future.result() for future in others)]


def without_samples(facts: dict[str, str]) -> dict[str, str]:
    """What must be equal even with `--own-data`."""
    return {k: v for k, v in facts.items() if k == VOCABULARY or not k.startswith("data ")}


def largest_rate(optimizer: torch.optim.Optimizer) -> float:
    """The largest learning rate that an optimizer's groups have now."""
    return max(abs(float(group.get("lr") or 0)) for group in optimizer.param_groups)


def _sendable(loss: float) -> float | None:
    return loss if abs(loss) < 1e39 else None


def _joined(parts: list[torch.Tensor]) -> torch.Tensor:
    return parts[0] if len(parts) == 1 else torch.cat(parts)
