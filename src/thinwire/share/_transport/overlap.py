"""A joiner computes while its weights arrive, and sends gradients while it computes others."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from typing import Any

import torch
from torch import nn

from thinwire._base.torch_internals import tree_leaves, version, without_subclasses
from thinwire.share._memory import side_thread
from thinwire.share._script.bulk import are_same, gradients_of
from thinwire.share._script.reads import Reads
from thinwire.share._script.trees import assign
from thinwire.share._transport.buckets import Span, read_checksums

Values = tuple[Sequence[int], Sequence[torch.Tensor]]
"""The indices of some parameters, and their values."""

Members = Sequence[Sequence[torch.Tensor]]
"""The parameters of each span."""

Poll = Callable[[bool], None]

_PROPERTIES = ("shape", "dtype", "device", "ndim", "requires_grad", "layout", "is_cuda", "grad")

METADATA = frozenset(
    [getattr(torch.Tensor, name).__get__ for name in _PROPERTIES]
    + [getattr(torch.Tensor, name) for name in ("size", "dim", "numel", "__len__", "__hash__")]
    + [torch.Tensor.is_floating_point, torch.Tensor.register_post_accumulate_grad_hook]
)
"""The functions that read no values of a tensor."""

_AHEAD = 2
"""The groups of weights that the side thread copies before the pass asks for them."""

_awaited: dict[int, Callable[[], object]] = {}
"""By a parameter's id, how to receive the next value."""


class _Awaited(nn.Parameter):
    """A parameter's class until its values have come. Any use of them waits.

    A hook on its module would not do, since models also use the weights of other modules.
    """

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func not in METADATA:
            for argument in tree_leaves((args, kwargs)):
                while id(argument) in _awaited:
                    _awaited[id(argument)]()
        with without_subclasses():
            return func(*args, **(kwargs or {}))


def await_weights() -> None:
    """Receive the values of the parameters that no pass has asked for. Blocks."""
    while _awaited:
        next(iter(_awaited.values()))()


@contextlib.contextmanager
def arriving(
    params: Sequence[torch.Tensor], values: Iterator[Values], lazily: bool, beside: bool = False
) -> Iterator[None]:
    """Give each parameter its value: at once, or before its first use.

    All have their values when the block ends. With `beside`, the side thread copies them.
    """
    copying: deque[tuple[Sequence[int], Future[None]]] = deque()

    def release(param: torch.Tensor) -> None:
        if _awaited.pop(id(param), None):
            param.__class__ = nn.Parameter

    def receive() -> bool:
        for indices, tensors in itertools.islice(values, 1 + beside * _AHEAD - len(copying)):
            with without_subclasses():
                targets = [params[index].data for index in indices]
            copy = functools.partial(assign, targets, tensors, add=False)
            copying.append((indices, side_thread.start(copy, beside)))
        indices, job = copying.popleft() if copying else (range(len(params)), None)
        for index in indices:
            release(params[index])
        if job is not None:
            job.result()
        return job is not None

    try:
        if lazily and all(type(param) is nn.Parameter for param in params):
            for param in params:
                _awaited[id(param)] = receive
                param.__class__ = _Awaited
        else:
            while receive():
                pass
        yield
    finally:
        for param in params:
            release(param)
        wait(job for _, job in copying)
        while receive():
            pass


class _Checksums:
    """Tells by their values which spans' gradients have changed since `note`."""

    def __init__(self, members: Members, spans: Sequence[Span], poll: Poll):
        self._members = members
        self._spans = spans
        self._poll = poll
        self._noted: dict[int, list[torch.Tensor]] = {}

    def note(self, index: int) -> None:
        self._noted[index] = self._sums(index)

    def changed(self) -> Iterator[int]:
        noted = self._noted
        now = {}
        for index in noted:
            now[index] = self._sums(index)
            self._poll(False)  # a GPU is still in the pass, and the link must not idle
        self._poll(True)
        numbers = iter(read_checksums([x for index in noted for x in (*noted[index], *now[index])]))
        for index in noted:
            before = list(itertools.islice(numbers, len(noted[index])))
            if before != list(itertools.islice(numbers, len(now[index]))):
                yield index

    def _sums(self, index: int) -> list[torch.Tensor]:
        members = self._members[index]
        return self._spans[index].checksums(gradients_of(members), members[0].device)


class _Versions:
    """As `_Checksums`, whose two readings would take a CPU longer than the gradient's copy does.

    torch counts its own writes. It misses those through `.data` or NumPy, so all gradients count
    as changed once the script has got at any `.grad`.
    """

    def __init__(self, members: Members, until: contextlib.ExitStack):
        self._members = members
        self._noted: dict[int, tuple[list[torch.Tensor], list[int]]] = {}
        self._was_read = False
        reads = until.enter_context(contextlib.closing(Reads()))
        reads.watch(self, set(map(id, itertools.chain(*members))))

    def on_read(self, is_clearing: bool) -> None:
        self._was_read = True

    def note(self, index: int) -> None:
        self._noted[index] = self._marks(index)

    def changed(self) -> Iterator[int]:
        for index, (gradients, versions) in self._noted.items():
            now, versions_now = self._marks(index)
            if self._was_read or not are_same(gradients, now) or versions != versions_now:
                yield index

    def _marks(self, index: int) -> tuple[list[torch.Tensor], list[int]]:
        gradients = [x for x in gradients_of(self._members[index]) if x is not None]
        return gradients, list(map(version, gradients))


@contextlib.contextmanager
def leaving(
    params: Sequence[torch.Tensor],
    spans: Sequence[Span],
    send: Callable[[int], None],
    poll: Poll = lambda _: None,
    beside: bool = False,
) -> Iterator[None]:
    """Send each span as soon as the block's backward pass has reached all its parameters.

    The others go at the block's end, and so do those whose gradients have changed since they went.

    Args:
        params: The trained parameters.
        spans: The sets of parameters that leave together.
        send: Starts to send the span of this number.
        poll: Sends what the device has coded. With True, it waits for all that was started.
        beside: Whether `send` leaves its work to the side thread.
    """
    members = [[params[member] for member in span.members] for span in spans]
    missing = {index: set(span.members) for index, span in enumerate(spans)}

    def reached(index: int, member: int) -> None:
        if unreached := missing.get(index):
            unreached.discard(member)
            if not unreached:
                del missing[index]
                # First, so that it also shows a gradient which another stream had yet to write.
                sent.note(index)
                send(index)
        poll(False)

    with contextlib.ExitStack() as hooks:
        sent = _Versions(members, hooks) if beside else _Checksums(members, spans, poll)
        for index, span in enumerate(spans if len(spans) > 1 else []):
            for member in span.members:
                register = params[member].register_post_accumulate_grad_hook
                hooks.enter_context(register(lambda _, i=index, m=member: reached(i, m)))
        yield
    for index in itertools.chain(missing, sent.changed()):
        send(index)
    poll(True)
