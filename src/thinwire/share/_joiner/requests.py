"""A joiner's conversation with the first host, over one connection after the other."""

from __future__ import annotations

import contextlib
import copy
import gc
import os
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import nn

from thinwire._base import log, pauses
from thinwire._base.observing import one_line
from thinwire._base.patching import substitute
from thinwire.share import _time
from thinwire.share._errors import (
    SEPARATE_STAGES,
    InconclusiveError,
    NotFiniteError,
    SurpriseError,
    UndividableError,
    log_error,
)
from thinwire.share._joiner.exchange import Answer, CancelledError, EffectsError, Exchange
from thinwire.share._joiner.terminal import Terminal
from thinwire.share._joiner.worker import Worker
from thinwire.share._joiner.written import Written
from thinwire.share._script.data_parallel import with_chunking
from thinwire.share._script.devices import (
    describe_device,
    forbid_spilling,
    is_out_of_memory,
    is_usable,
)
from thinwire.share._script.following import digests_of
from thinwire.share._script.modules import unwrapped
from thinwire.share._script.state import structure_of
from thinwire.share._transport.link import SILENCE, Link, LinkClosedError
from thinwire.share._transport.messages import (
    FROM_FIRST,
    Accepted,
    Bucket,
    Cancel,
    Done,
    Failed,
    Goodbye,
    Message,
    NormUse,
    Note,
    Offer,
    Resume,
    Status,
    Sums,
    Weights,
    Work,
    pack,
    unpack,
)
from thinwire.share._transport.silence import NOTICE, Silence
from thinwire.units import format_time

_RESTART = 70
"""Any end without a word has the launcher start the script again."""


class _RunOverError(BaseException):
    """No `except Exception` in a model may catch this."""


class Session:
    """Answers the first host's requests, in their order.

    Args:
        connect: Opens a connection. It raises once the run is gone for good.
        say: Prints a line.
        written: Has watched the script from its start.
    """

    def __init__(self, connect: Callable[[], Link], say: Callable[[str], None], written: Written):
        self._connect = connect
        self._written = written
        self._terminal = Terminal(say, written.ignoring)
        self._silence = Silence()
        self._name = "this PC"
        self._first = "the first host"
        self._link: Link | None = None
        self._paused_before = 0.0
        self._inbox: deque[tuple[Any, list[torch.Tensor]]] = deque()
        self._cancelled: set[int] = set()
        self._sums: dict[tuple[int, NormUse], torch.Tensor] = {}
        self._is_over = False
        self._workers: dict[int, Worker] = {}
        self._modules: dict[str, list[nn.Module]] = {}
        self._trainer: Any = None

    def wants(self, module: nn.Module) -> bool:
        """Whether the first host trains a model like this one, or the run is over. Blocks."""
        with contextlib.suppress(_RunOverError):
            while not self._inbox:
                with self._connected():
                    self._read(0.2)
        structure = structure_of(module)
        offers = [message for message, _ in self._inbox if isinstance(message, Offer)]
        return self._is_over or any(x.structure == structure and not x.in_trainer for x in offers)

    def serve(self, modules: Sequence[nn.Module], trainer: Any) -> None:
        """Compute with the script's modules, or its Trainer, until the run is over. Blocks."""
        self._trainer = trainer
        for module in modules:
            with log.tolerating("reading a module"):  # one may be half built
                if next(nn.Module.parameters(module), None) is not None:
                    self._modules.setdefault(structure_of(module), []).append(module)
        # The script stands still for good, and searching its objects would stop a pass for 0.4 s.
        gc.freeze()
        with contextlib.suppress(_RunOverError), contextlib.closing(self._terminal):
            while not self._is_over:
                with self._connected():
                    self._answer(*self._next())
        if self._link is not None:
            self._link.close()

    @contextlib.contextmanager
    def _connected(self) -> Iterator[None]:
        """A new connection begins anew, with an offer and a check."""
        if self._link is None:
            self._link = self._connect()
            self._paused_before = pauses.paused_seconds()
        try:
            yield
        except LinkClosedError as error:
            if pauses.paused_seconds() == self._paused_before:
                self._terminal.say(f"{self._first} is out of reach ({error}). Connecting again")
            else:  # the first host drops a paused joiner
                self._terminal.say(f"connecting to {self._first} again")
            self._silence = Silence()
            self._link.close()
            self._link = None
            self._inbox.clear()
            self._cancelled.clear()
            self._sums.clear()
            self._workers.clear()

    def _read(self, timeout: float) -> None:
        assert self._link is not None
        while not self._is_over and (frame := self._link.receive(timeout)):
            timeout = 0.0
            self._tell_silence(self._link)
            message, tensors = unpack(frame.data, FROM_FIRST)
            self._is_over = isinstance(message, Goodbye)
            if isinstance(message, Note):
                self._terminal.say(message.text)
            elif isinstance(message, Status):
                self._name = message.name
                self._first = message.first
                self._terminal.show(message)
            elif isinstance(message, Cancel):
                self._cancelled.add(message.request)
            elif isinstance(message, Sums):
                self._sums[message.request, message.use] = tensors[0]
            else:
                self._inbox.append((message, tensors))
        if self._is_over:
            raise _RunOverError
        self._tell_silence(self._link)

    def _tell_silence(self, link: Link) -> None:
        if (seconds := self._silence.ends(link.heard)) is not None:
            self._terminal.say(f"{self._first} answers again after {format_time(seconds)}")
        elif self._silence.begins(link.heard):
            self._terminal.say(
                f"{self._name} has heard nothing from {self._first} for {NOTICE:g} s: the link is "
                "down, or that PC sleeps. Nothing is computed here until it answers"
            )

    def _next(self) -> tuple[Any, list[torch.Tensor]]:
        while not self._inbox:
            self._read(0.2)
        return self._inbox.popleft()

    def _answer(self, message: Message, tensors: list[torch.Tensor]) -> None:
        link = self._link
        assert link is not None

        def send(reply: Message, content: Sequence[torch.Tensor]) -> None:
            reply.request = message.request
            link.post(*pack(reply, content))

        def stop_if_cancelled() -> None:
            self._read(0.0)
            if message.request in self._cancelled:
                self._cancelled.remove(message.request)
                raise CancelledError

        def receive_sums(use: NormUse) -> torch.Tensor:
            until = _time.now() + SILENCE  # the first host's pass may have raised an error
            while _time.now() < until:
                stop_if_cancelled()
                if (sums := self._sums.pop((message.request, use), None)) is not None:
                    return sums
                self._read(0.2)
            raise CancelledError

        if isinstance(message, Bucket):  # of a task that has failed before it could read them
            return
        self._sums = {key: x for key, x in self._sums.items() if key[0] >= message.request}
        exchange = Exchange(self._next, receive_sums, send, stop_if_cancelled)
        try:
            with self._written.noting() as writes:
                reply, content = self._compute(message, tensors, exchange)
            if writes.name and isinstance(message, Work | Resume):
                reply, content = Failed(cause="writes", text=writes.name[-200:]), []
            elif isinstance(reply, Done):
                reply.has_printed = writes.has_printed
        except LinkClosedError:
            raise
        except Exception as error:
            log_error(f"request {message.request} ({type(message).__name__})", error)
            reply, content = _failure(error), []
            if not all(is_usable(worker.device) for worker in self._workers.values()):
                self._terminal.say(f"this GPU can't go on after {one_line(error)[:300]}")
                send(Failed(cause="fatal"), [])
                link.close(linger=1.0)
                os._exit(_RESTART)
        if isinstance(reply, Failed) and reply.cause == "memory":
            gc.unfreeze()
            gc.collect()
        if isinstance(reply, Done):
            reply.rate = max(1.0, link.rate)
            reply.awaits_weights = any(x.awaits_weights for x in self._workers.values())
        if not isinstance(message, Weights):
            send(reply, content)

    def _compute(self, message: Message, tensors: list[torch.Tensor], exchange: Exchange) -> Answer:
        if isinstance(message, Offer):
            return self._accept(message)
        if isinstance(message, Weights):
            return self._workers[message.model].follow(exchange)
        if isinstance(message, Resume):
            for worker in self._workers.values():
                if message.task in worker.tasks:
                    return worker.resume(message, tensors, exchange)
            raise CancelledError  # an earlier stage of the task has failed
        assert isinstance(message, Work)
        for worker in self._workers.values():
            for task in message.released:
                worker.tasks.pop(task, None)
        return self._workers[message.model].work(message, tensors, exchange)

    def _accept(self, offer: Offer) -> Answer:
        for number in offer.gone:
            self._workers.pop(number, None)
        trainer = self._trainer if offer.in_trainer else None
        modules = self._modules.get(offer.structure, [])
        if offer.in_trainer:
            fits = trainer is not None and structure_of(trainer.model) == offer.structure
            modules = [trainer.model] if trainer is not None and fits else []
        if not modules:
            text = "the script builds no such model there before its first training pass"
            if offer.has_new_layers:
                text = "its layers have changed, and a joiner has only those of the first step"
            elif trainer is not None:
                text = "a joiner has only the script's first Trainer, whose model has other layers"
            is_later_stage = offer.has_new_layers or offer.model > 0
            return Failed(cause="model", text=text, advice=SEPARATE_STAGES * is_later_stage), []
        if trainer is not None and type(trainer).__name__ != offer.trainer_class:
            text = (
                f"it is trained by {offer.trainer_class}, and a joiner has only the script's first "
                f"Trainer, of the class {type(trainer).__name__}"
            )
            return Failed(cause="model", text=text, advice=SEPARATE_STAGES), []
        taken = {id(unwrapped(worker.model)) for worker in self._workers.values()}
        free = [x for x in modules if offer.in_trainer or id(unwrapped(x)) not in taken]
        if not free:  # another fold, while the script keeps the earlier ones
            free = [copy.deepcopy(unwrapped(modules[0]))]
            modules += free
        model = free[0]
        if trainer is None:
            model = with_chunking(model, *offer.chunking)
        else:
            trainer.model_wrapped = with_chunking(trainer.model_wrapped, *offer.chunking)
            if max(1, trainer.args.n_gpu) != offer.num_gpus:
                target = "transformers.TrainingArguments.n_gpu"
                substitute(target, property(lambda _: offer.num_gpus), on=type(trainer.args))
        worker = self._workers[offer.model] = Worker(model, trainer)
        state = worker.state
        log.note_environment(describe_device(state.device))
        forbid_spilling(state.device)
        digests = digests_of(state)
        accepted = Accepted(device=describe_device(state.device), tensors=list(digests))
        return accepted, list(digests.values())


def _failure(error: Exception) -> Failed:
    if isinstance(error, CancelledError):
        return Failed(cause="cancelled")
    if isinstance(error, NotFiniteError):
        return Failed(cause="overflow")
    if isinstance(error, InconclusiveError):
        return Failed(cause="inconclusive")
    if isinstance(error, EffectsError):
        return Failed(cause="effects", text=str(error)[:500])
    if isinstance(error, UndividableError | SurpriseError):
        return Failed(
            cause="undividable", text=str(error)[:500], advice=getattr(error, "advice", "")
        )
    if is_out_of_memory(error):
        return Failed(cause="memory")
    return Failed(cause="error", text=f"it fails there with {one_line(error)[:500]}")
