"""A joiner computes while its weights arrive, and sends gradients while it computes others."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import nn

from thinwire._base.torch_internals import tree_leaves, without_subclasses
from thinwire.share._script.trees import assign
from thinwire.share._transport.buckets import Span, read_checksums

Values = tuple[Sequence[int], Sequence[torch.Tensor]]
"""The indices of some parameters, and their values."""

_PROPERTIES = ("shape", "dtype", "device", "ndim", "requires_grad", "layout", "is_cuda", "grad")

METADATA = frozenset(
    [getattr(torch.Tensor, name).__get__ for name in _PROPERTIES]
    + [getattr(torch.Tensor, name) for name in ("size", "dim", "numel", "__len__", "__hash__")]
    + [torch.Tensor.is_floating_point, torch.Tensor.register_post_accumulate_grad_hook]
)
"""The functions that read no values of a tensor."""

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


def lacks_weights() -> bool:
    """Whether `await_weights` has anything to wait for."""
    return bool(_awaited)


def await_weights() -> None:
    """Receive the values of the parameters that no pass has asked for. Blocks."""
    while _awaited:
        next(iter(_awaited.values()))()


@contextlib.contextmanager
def arriving(
    params: Sequence[torch.Tensor], values: Iterator[Values], lazily: bool
) -> Iterator[None]:
    """Give each parameter its value: at once, or before its first use.

    All have their values when the block ends.
    """

    def release(param: torch.Tensor) -> None:
        if _awaited.pop(id(param), None):
            param.__class__ = nn.Parameter

    def receive() -> bool:
        indices, tensors = next(values, (range(len(params)), None))
        for index in indices:
            release(params[index])
        if tensors is None:
            return False
        with without_subclasses():
            targets = [params[index].data for index in indices]
        assign(targets, tensors, add=False)
        return True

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
        while receive():
            pass


@contextlib.contextmanager
def leaving(
    params: Sequence[torch.Tensor],
    spans: Sequence[Span],
    send: Callable[[int], None],
    poll: Callable[[bool], None] = lambda _: None,
    early: bool = True,
) -> Iterator[None]:
    """Send each span as soon as the block's backward pass has reached all its parameters.

    The others go at the block's end, and so do those whose gradients have changed since they went.

    Args:
        params: The trained parameters.
        spans: The sets of parameters that leave together.
        send: Starts to send the span of this number.
        poll: Sends what the device has coded. With True, it waits for all that was started.
        early: Without it, all spans go at the block's end, which spares each two checksums.
    """
    missing = [set(span.members) for span in spans]
    sent: dict[int, list[torch.Tensor]] = {}

    def fingerprint(index: int) -> list[torch.Tensor]:
        members = [params[member] for member in spans[index].members]
        return spans[index].checksums([param.grad for param in members], members[0].device)

    def reached(index: int, member: int) -> None:
        missing[index].discard(member)
        if not missing[index] and index not in sent:
            # First, so that it also shows a gradient which another stream had yet to write.
            sent[index] = fingerprint(index)
            send(index)
        poll(False)

    with contextlib.ExitStack() as hooks:
        for index, span in enumerate(spans if early and len(spans) > 1 else []):
            for member in span.members:
                register = params[member].register_post_accumulate_grad_hook
                hooks.enter_context(register(lambda _, i=index, m=member: reached(i, m)))
        yield
    for index in range(len(spans)):
        if index not in sent:
            send(index)
    now = {}
    for index in sent:
        now[index] = fingerprint(index)
        poll(False)  # a GPU is still in the pass, and the link must not idle
    poll(True)
    numbers = iter(read_checksums([x for index in sent for x in (*sent[index], *now[index])]))
    for index in sent:
        before = list(itertools.islice(numbers, len(sent[index])))
        if before != list(itertools.islice(numbers, len(now[index]))):
            send(index)
    poll(True)
