"""A joiner's copy of one model. It runs the first host's tasks without knowing their kinds."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Container, Generator, Iterator
from typing import Any, Protocol

import torch
from torch import nn

from thinwire._base import log
from thinwire._base.allocator import keep_freed_memory
from thinwire._base.torch_internals import has_compiled, may_be_compiled, without_subclasses
from thinwire.share import _time
from thinwire.share._checking.consumption import guarding_consumables
from thinwire.share._checking.deterministic import guarding_arrays
from thinwire.share._errors import SurpriseError, log_error
from thinwire.share._joiner.exchange import Answer, EffectsError, Exchange
from thinwire.share._memory.copies import lock_pages
from thinwire.share._script.devices import finished
from thinwire.share._script.fingerprints import fingerprint_of
from thinwire.share._script.following import (
    Changes,
    apply_changes,
    hide_if_outdated,
    set_statistics,
)
from thinwire.share._script.marks import Items, Kept, Path, name_of
from thinwire.share._script.placeholders import refusing_placeholders, unfollowed
from thinwire.share._script.reading import HOOKS
from thinwire.share._script.state import State
from thinwire.share._script.trainers import trainer_state
from thinwire.share._script.trees import detached, load, map_tensors, tensors_of
from thinwire.share._transport.buckets import checksums, do_differ, spans_of
from thinwire.share._transport.codec import load_kernels
from thinwire.share._transport.messages import Done, Resume, Work
from thinwire.share._transport.overlap import (
    Values,
    arriving,
    await_weights,
    lacks_weights,
    leaving,
)
from thinwire.share._transport.stream import GradientStream, Parcel, Reference

_MAX_KINDS = 16

Stages = Generator[Answer, Any, Answer]
"""Gives an answer for each request. Between two of them it gets the value of a `Resume`."""


class Task(Protocol):
    """What the first host sends. Each way of dividing has its own tasks."""

    @property
    def may_overlap(self) -> bool:
        """Whether it may begin while the weights still arrive."""
        ...

    @property
    def reply_type(self) -> type[Done]:
        """The type of its first reply."""
        ...

    def rehearse(self, worker: Worker) -> Any:
        """Run one pass whose result doesn't count, and return its output."""
        ...

    def run(self, worker: Worker) -> Stages:
        """Compute."""
        ...


class Worker:
    """A joiner's copy of one model, which has no optimizer and no data.

    The joiner's `Session` calls `work` for each new task. That applies the first host's changes to
    the model's state, lets the weights arrive, and runs the task as far as its first reply. A task
    that has further stages waits in `tasks` until `resume` runs the next one. `follow` receives
    weights between tasks. The other public methods are for the tasks to call.

    Attributes:
        trainer: The script's Trainer, or None.
        state: The first host's, as far as it has been followed.
        params: The trained parameters, in the first host's order.
        exchange: That of the present request.
        kept: The number of whole calls whose gradients haven't left yet, and their sum.
        tasks: By the number of its first request, each task that may be resumed.
    """

    exchange: Exchange

    def __init__(self, model: nn.Module, trainer: Any):
        self.model = model
        self.trainer = trainer
        self.tasks: dict[int, Stages] = {}
        self.kept: tuple[int, list[torch.Tensor | None]] = 0, []
        self.read_state()
        self.device = self.state.device
        if self.device.type == "cpu":
            keep_freed_memory()
        self.params: list[torch.Tensor] = []
        self._reference = Reference([])
        self._gradients: dict[int, tuple[int, GradientStream]] = {}
        self._given: dict[int, list[torch.Tensor]] = {}  # each group's checksums
        self._after: list[torch.Tensor] = []  # those after the present task's pass
        self._outdated: dict[Path, None] = {}  # what has changed on the first host, unsent
        self._own_paths: set[Path] = set()  # which each host's pass makes or fills for itself
        self._built: set[Path] = set()  # the objects that the first pass has built
        self._is_stale = True
        self._broken: Exception | None = None
        self._may_overlap: bool | None = None
        self._is_compiled = any(map(may_be_compiled, [model, *self.state.modules.values()]))
        self._num_tasks = 0
        self._is_exact = False
        self._post: Callable[[bool], None] | None = None  # while a gradient is being sent

    # Requests.

    def follow(self, exchange: Exchange) -> Answer:
        """Receive weights that no task needs yet."""
        self._is_stale = True
        for _ in self._reference.spans:
            self._receive(exchange)
        return Done(seconds=0.0), []

    def work(self, message: Work, tensors: list[torch.Tensor], exchange: Exchange) -> Answer:
        """Follow the first host, and begin a task."""
        task: Task | None = None
        self._is_exact = message.is_exact
        lock_pages(self.device)
        try:
            task = load(message.task, tensors[message.num_changed :], self.device)
            if task and not self.params:
                self._warm_up(task)
        finally:  # later changes and weights build on these, whatever becomes of the task
            with self._following():
                self._apply(load(message.changes, tensors, self.device), message.full_bucket)
            if task is None and message.has_weights:
                self.follow(exchange)
        assert task is not None
        lazily = task.may_overlap and message.has_weights and self._overlaps()
        self._num_tasks += task.may_overlap
        self._after = []
        torch.clear_autocast_cache()
        try:
            values = self._values(message, exchange)
            with arriving(self.params, values, lazily):
                exchange.waited = 0.0
                answer = self._advance(message.request, task.run(self), None, exchange)
            self._refuse_writes()
        except BaseException:
            self._is_stale = True  # it may have written to a weight
            self.tasks.pop(message.request, None)
            self.state.restore()
            raise
        return answer

    def resume(self, message: Resume, tensors: list[torch.Tensor], exchange: Exchange) -> Answer:
        """Go on with an earlier task."""
        stages = self.tasks.pop(message.task)
        exchange.stop_if_cancelled()
        lock_pages(self.device)
        value = load(message.value, tensors, self.device)
        return self._advance(message.task, stages, value, exchange)

    def _advance(self, number: int, stages: Stages, value: Any, exchange: Exchange) -> Answer:
        self.exchange = exchange
        if hooked := [path for path in self._outdated if path[-1] == HOOKS]:
            raise unfollowed(f"the hooks of {name_of(hooked[0][:-1]) or 'the model'}")
        try:
            with (
                refusing_placeholders(list(map(name_of, self._outdated))),
                guarding_arrays(self.state),
                guarding_consumables(self.state),
            ):
                answer = stages.send(value)
        except StopIteration as end:
            return end.value
        finally:
            self.clear_gradients()
        self.tasks[number] = stages
        return answer

    # What tasks use.

    def read_state(self) -> None:
        """Take the model as it is now for the first host's."""
        self.state = trainer_state(self.trainer) if self.trainer else State({"": self.model})

    def clear_gradients(self) -> None:
        """Drop `.grad` of all trained weights, as the end of each request does."""
        for param in self.state.params:
            param.grad = None

    def fitted(self, inputs: Any) -> Any:
        """Inputs in the type of the first host's weights get that of this host's."""
        theirs = self._reference.spans[0].dtype
        ours = self.params[0].dtype
        if theirs == ours:
            return inputs
        return detached(map_tensors(lambda x: x.to(ours) if x.dtype == theirs else x, inputs))

    def unfitted(self, tensors: list[torch.Tensor]) -> list[torch.Tensor]:
        """The reverse of `fitted`, for outputs that have no history."""
        theirs = self._reference.spans[0].dtype
        return [x.to(theirs) if x.dtype == self.params[0].dtype else x for x in tensors]

    def since(self, began: float) -> float:
        """The seconds of computing in the present request, without its waits."""
        return max(0.0, finished(self.device) - began - self.exchange.waited)

    def state_after_pass(self) -> State:
        """Read what a pass may have changed. A card goes on computing meanwhile."""
        if lacks_weights():
            finished(self.device)  # or the time in which a GPU still computes would count as a wait
            await_weights()
        began = _time.now()
        self._after = []
        for group in self._reference.groups:
            self._after += group.checksums(self.params)
            if self._post:
                self._post(False)
        state = self.state.again()
        if self.device.type == "cpu":
            self.exchange.waited += _time.now() - began
        return state

    def refuse_effects(self, known: Container[Path], after: State) -> list[Path]:
        """What a pass has changed. Raises an EffectsError unless all of it is known."""
        changed = list(self.state.changes(after))
        if new := [path for path in changed if path not in known and path[-1] != "training"]:
            raise EffectsError(f"its pass also sets {name_of(new[0])}")
        return changed

    def _refuse_writes(self) -> None:
        """The first host would never see what a pass has written into a trained weight."""
        given = [checksum for sums in self._given.values() for checksum in sums]
        if do_differ(given, self._after or checksums(self._reference.groups, self.params)):
            raise SurpriseError("its pass writes to a trained weight")

    @contextlib.contextmanager
    def sending_gradient(
        self, scale: float, bits: int, kind: int = 0, series: int = 0
    ) -> Iterator[None]:
        """Send the gradient, while the block's backward pass computes it.

        What rounding leaves out is added to the next gradient of the same `kind` of pass, unless
        that belongs to another `series`.
        """
        bits = 32 if self._is_exact else bits
        last_series, gradients = self._gradients.pop(kind, (None, None))
        if gradients is None or last_series != series:
            gradients = GradientStream(self._reference)
        self._gradients[kind] = series, gradients
        if len(self._gradients) > _MAX_KINDS:
            del self._gradients[next(iter(self._gradients))]
        exchange = self.exchange
        parcels: deque[Parcel] = deque()

        def encode(number: int) -> None:
            began = _time.now()
            parcels.append(gradients.encode(number, self.params, scale=scale, bits=bits))
            if self.device.type == "cpu":  # a card goes on computing meanwhile
                exchange.waited += _time.now() - began

        def post(blocks: bool) -> None:
            while parcels and (blocks or parcels[0].has_arrived()):
                for packet in parcels.popleft().packets():
                    if exchange.held is None:
                        exchange.send(*packet)
                    else:
                        exchange.held.append(packet)

        spans = [group.span for group in self._reference.groups]
        # A CPU makes its own copies into shared memory, so they can't overlap its pass.
        early = not (self._is_exact and self.device.type == "cpu")
        self._post = post
        try:
            with leaving(self.params, spans, encode, post, early):
                yield
        finally:
            self._post = None
        exchange.flush()
        gradients.commit()

    def try_overlap(self, task: Task) -> None:
        """Find out whether the model asks for each weight before it reads it.

        A C++ extension may not. This is for a check to call, since no step waits for that.
        """
        if self._may_overlap is not None or len(self._reference.groups) < 2:
            return
        for param in self.params:
            param.data.fill_(torch.nan)
        torch.clear_autocast_cache()
        values = (([index], [weight]) for index, weight in enumerate(self._reference.weights()))
        try:
            with (
                arriving(self.params, values, lazily=True),
                torch.compiler.set_stance("force_eager"),
            ):
                outputs = tensors_of(task.rehearse(self))
            self._may_overlap = not any(tensor.isnan().any() for tensor in outputs)
        except Exception as error:
            log_error("a trial with weights that arrive late", error, may_fail=True)
            self._may_overlap = False
        finally:
            self.state.restore()
            self.clear_gradients()

    # Following the first host.

    @contextlib.contextmanager
    def _following(self) -> Iterator[None]:
        """A copy that has missed a change may never compute again."""
        if self._broken:
            raise self._broken
        try:
            yield
        except Exception as error:
            self._broken = error
            raise

    def _apply(self, changes: Changes, full_bucket: int | None) -> None:
        apply_changes(self.state, changes)
        for path in self._outdated.keys() & {*changes.values, *changes.unsent}:
            del self._outdated[path]
        for path, unsent in changes.unsent.items():
            # Such an object may hold its host's folder or device, like one that is built earlier.
            is_own = path in self._own_paths or (unsent.is_first and path in self._built)
            if not is_own and hide_if_outdated(self.state, path, unsent):
                self._outdated[path] = None
        if changes.values or changes.unsent or changes.blocks or changes.trained is not None:
            self.read_state()
        if changes.statistics is not None:
            set_statistics(self.state, changes.statistics)
        if changes.trained is not None:
            self.params = [self.state.get(path) for path in changes.trained]
            shapes = [param.shape for param in self.params]
            spans = spans_of(shapes, list(changes.trained.values()), full_bucket)
            self._reference = Reference(spans, self.params)
            self._gradients.clear()
            self._given.clear()
            self.kept = 0, []
            self._may_overlap = None
            if self._reference.is_large and self.device.type == "cpu" and not self._is_exact:
                load_kernels()  # in a check, for which no step waits

    def _receive(self, exchange: Exchange) -> None:
        with self._following():
            self._reference.follow(*exchange.receive(), self.device)

    def _values(self, message: Work, exchange: Exchange) -> Iterator[Values]:
        reference = self._reference
        self._is_stale |= message.has_weights or message.predicted
        for number, group in enumerate(reference.groups if self._is_stale else []):
            began = _time.now()
            for _ in group.buckets if message.has_weights else []:
                self._receive(exchange)
            device = group.device(self.params)
            vector = reference.read(number, device, message.predicted)
            with without_subclasses():  # each awaited weight would answer through Python
                dtypes = [self.params[member].dtype for member in group.span.members]
            if len(set(dtypes)) == 1:  # one kernel instead of one for each tensor
                vector = vector.to(dtypes[0])
            values = group.span.split(vector)
            same = vector if set(dtypes) == {vector.dtype} and not group.span.has_gaps else None
            values = values if same is not None else list(map(torch.Tensor.to, values, dtypes))
            self._given[number] = group.span.checksums(values, device, same)
            exchange.waited += _time.now() - began
            yield group.span.members, values
        self._is_stale = message.predicted

    @property
    def awaits_weights(self) -> bool:
        """Whether tasks are known to need all weights first. Compiled code reads them unasked."""
        return self._may_overlap is False or self._is_compiled or has_compiled()

    def _overlaps(self) -> bool:
        """The first task shows whether any code is compiled."""
        self._is_compiled = any(map(may_be_compiled, [self.model, *self.state.modules.values()]))
        return bool(self._may_overlap and self._num_tasks) and not self.awaits_weights

    def _warm_up(self, task: Task) -> None:
        """Libraries set themselves up in a first pass, and note that in attributes. The first
        host's attributes would say that it is done."""
        with (
            log.tolerating("the warm-up"),
            guarding_consumables(self.state),
            torch.compiler.set_stance("force_eager"),
        ):
            task.rehearse(self)
        before = self.state
        # A library's object computes such a cache again, and from the first host's values.
        before.restore(
            path
            for path, mark in before.changes().items()
            if path[:-1] in before.inner and isinstance(mark, Kept) and path not in before.marks
        )
        self.read_state()
        changes = before.changes(self.state)
        self._own_paths = {path for path, mark in changes.items() if isinstance(mark, Items)}
        self._built = self.state.identities.keys() - before.identities.keys()
        for path in self._built:
            with log.tolerating("describing what the warm-up has made"):
                if fingerprint_of(self.state.get(path)) is None:  # such as a kernel's handle
                    self._own_paths.add(path)
        self.clear_gradients()
