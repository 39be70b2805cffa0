"""Error feedback and selection in one pass over the memory.

On the CPU two passes do for a float32 vector: one over the gradient, to see that all of it is
finite, and one over gradient and memory together, which writes the sum and collects the elements
above a threshold. The threshold comes from a sample of the sum; the k largest are found among the
collected, or among all when the sample misled. The look ahead moves a third of the bytes of the
other pass; undoing that one would need a second memory. Where there is one (`out`), the look ahead
is not needed: what isn't finite is among the collected.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch

from thinwire._base.flat import is_finite
from thinwire.collectives.sparse import Sparse, index_dtype
from thinwire.compress._accelerator import entries_at, take_largest
from thinwire.compress._native import kernels, loaded
from thinwire.compress.threshold import at_least
from thinwire.compress.topk import BLOCK, select_top
from thinwire.errors import InputError, NonFiniteError

SAFE = 2.0**102
"""A quarter of the distance between the largest float32 and the one below: adding as much to a
finite float32 never gives infinity, also when a limit computed from it was rounded up."""

MAX = float(np.finfo(np.float32).max)

COMPILED_FROM = 1 << 17
"""Elements from which on loading the compiled kernels pays."""

SAMPLE, MOST_SAMPLED = 1 << 10, 1 << 15
"""Elements looked at for the threshold: one of 1,024, but at least and at most so many. Each is a
cache line from memory; few of them give many candidates, which cost more of large vectors."""

CHUNK = 1 << 20
"""Elements that a thread takes at a time: few enough that one which has lost its core to another
program holds up the others for a millisecond only."""


def prepare(memory: torch.Tensor) -> None:
    """Load the compiled kernels now if `accumulate_and_select` will use them on this memory, so
    that no timed step waits for it: a second or two for each process, some more where nothing has
    been compiled yet."""
    can_compile(memory)


def can_compile(memory: torch.Tensor) -> bool:
    """Whether the compiled kernels are used on this memory."""
    suited = memory.dtype == torch.float32 and memory.device.type == "cpu"
    worth = memory.numel() >= COMPILED_FROM or loaded()
    return suited and worth and memory.numel() <= 2**31 and kernels() is not None


def accumulate_and_select(
    memory: torch.Tensor,
    grad: torch.Tensor,
    scale: float,
    k: int,
    *,
    out: torch.Tensor | None = None,
    num_threads: int | None = None,
) -> Sparse:
    """`memory += scale · grad`, then take out the k largest: returned, and zero in the memory.

    To the bit what `memory.add_(grad, alpha=scale)`, `select_top(memory, k)` and `zero_in(memory)`
    give, ties included. Threads share the vector by chunks and run without the interpreter's lock.

    Args:
        memory: P values, contiguous, changed in place; left as it was when the gradient is refused.
        grad: P values, same device and dtype, or of half precision with a float32 memory; its shape
            counts as flat.
        scale: finite in float32.
        k: 1..P.
        out: as the memory, contiguous and apart from it and from the gradient: what the memory
            becomes is written there, and the memory is left alone. One pass fewer, and no copy.
        num_threads: >= 1; by default as many as torch uses.

    Raises:
        NonFiniteError: the gradient, or the sum with it, is NaN or infinite somewhere; the memory
            is as before, and what is in `out` of no meaning.
    """
    flat, grad = _matching(memory, grad, scale)
    total = flat if out is None else _apart(flat, out)
    numel = flat.numel()
    if not 1 <= k <= numel:
        raise InputError(f"k = {k!r}; valid: 1..{numel}")
    if flat.is_meta:
        return select_top(flat, k)
    if not flat.is_cpu:
        return select_on_accelerator([flat], [grad], scale, [k], [total])[0]
    threads = threads_for(numel, num_threads)
    if not can_compile(flat):
        if total is flat:
            _refuse_bad_sum(flat, grad, scale)
        torch.add(flat, grad, alpha=scale, out=total)
        return _selected(flat, grad, scale, total, k)
    if total is flat:
        _refuse_beyond(flat, grad, scale, threads)
    select = _select if threads == 1 else partial(_select_on_threads, num_threads=threads)
    exact = select(flat, grad, scale, k, total)
    return _selected(flat, grad, scale, total, k) if exact is None else exact


def accumulate_above(
    memory: torch.Tensor,
    grad: torch.Tensor,
    scale: float,
    threshold: float,
    room: int,
    *,
    num_threads: int | None = None,
) -> Sparse:
    """`memory += scale · grad`, then all elements of at least a known magnitude, which stay.

    To the bit what `memory.add_(grad, alpha=scale)` and `at_least(memory, threshold)` give.

    Args:
        memory: as of `accumulate_and_select`, but not on meta.
        grad: as there.
        scale: as there.
        threshold: >= 0; taken as a float32 where the memory is.
        room: entries that are expected; more take a second pass.
        num_threads: as there.

    Raises:
        NonFiniteError: as there.
    """
    flat, grad = _matching(memory, grad, scale)
    limit = float(torch.tensor(threshold, dtype=flat.dtype, device="cpu"))
    if not flat.is_cpu:
        return _above_on_accelerator(flat, grad, scale, limit)
    threads = threads_for(flat.numel(), num_threads)
    if can_compile(flat):
        _refuse_beyond(flat, grad, scale, threads)
        found = _accumulate(flat, grad, scale, limit, room, threads, flat)
        if found is not None:
            return _sparse(*found, flat.numel())
    else:
        _refuse_bad_sum(flat, grad, scale)
        flat.add_(grad, alpha=scale)
    return at_least(flat, limit)


def select_on_accelerator(
    memories: Sequence[torch.Tensor],
    grads: Sequence[torch.Tensor],
    scale: float,
    kept: Sequence[int],
    outs: Sequence[torch.Tensor],
) -> list[Sparse]:
    """`accumulate_and_select` of several vectors, for which the device is waited for once.

    Args:
        memories: 1-D, of one accelerator.
        grads: as many.
        scale: as there.
        kept: k of each.
        outs: each the memory itself, or apart from it.

    Raises:
        NonFiniteError: as there, of any of them.
    """
    triples = list(zip(memories, grads, outs, strict=True))
    totals = [
        torch.add(memory, grad, alpha=scale, out=None if out is memory else out)
        for memory, grad, out in triples
    ]
    found = take_largest(totals, kept)
    if found is None:
        for memory, grad, _ in triples:
            _refuse_bad_sum(memory, grad, scale)
    assert found is not None
    for (memory, _, out), total in zip(triples, totals, strict=True):
        if out is memory:
            memory.copy_(total)
    return found


def _above_on_accelerator(
    flat: torch.Tensor, grad: torch.Tensor, scale: float, limit: float
) -> Sparse:
    total = torch.add(flat, grad, alpha=scale)
    found = entries_at(total, (~(total.abs() < limit)).nonzero().view(-1))  # NaN among them
    if not np.isfinite(found.value.numpy()).all():
        _refuse_bad_sum(flat, grad, scale)
    flat.copy_(total)
    return found


def _matching(
    memory: torch.Tensor, grad: torch.Tensor, scale: float
) -> tuple[torch.Tensor, torch.Tensor]:
    """Both as flat vectors, if they fit."""
    flat, grad = memory.detach().view(-1), grad.detach().reshape(-1)
    if flat.dtype == torch.float32 and grad.dtype in (torch.bfloat16, torch.float16):
        grad = grad.float()  # a whole copy, but half precision is rare on the CPU
    _check_fit("a gradient", grad, flat)
    if not abs(scale) <= MAX:
        raise InputError(f"scale = {scale!r}; it must be finite in float32")
    return flat, grad


def _apart(flat: torch.Tensor, out: torch.Tensor) -> torch.Tensor:
    """`out` as a flat vector, if it fits."""
    total = out.detach().view(-1)
    _check_fit("out", total, flat)
    if total.data_ptr() == flat.data_ptr() and not flat.is_meta:
        raise InputError("out is the memory itself; omit out to update the memory in place")
    return total


def _check_fit(name: str, x: torch.Tensor, flat: torch.Tensor) -> None:
    if flat.shape != x.shape or flat.dtype != x.dtype or flat.device != x.device:
        raise InputError(
            f"{name} of {x.numel()} x {x.dtype} on {x.device} does not match the error-feedback "
            f"memory of {flat.numel()} x {flat.dtype} on {flat.device}"
        )


def threads_for(numel: int, asked: int | None = None) -> int:
    """That share a vector of so many elements; `asked` or else as many as torch uses, at most."""
    threads = asked if asked is not None else torch.get_num_threads()
    if threads < 1:
        raise InputError(f"num_threads = {asked!r}; it must be >= 1")
    return max(1, min(threads, numel // CHUNK))


def _selected(
    flat: torch.Tensor, grad: torch.Tensor, scale: float, total: torch.Tensor, k: int
) -> Sparse:
    """The k largest of the sum, which has been refused already if it is the memory itself."""
    if total is not flat and not is_finite(total):
        _refuse_bad_sum(flat, grad, scale)
    own = select_top(total, k)
    own.zero_in(total)
    return own


def _sparse(index: np.ndarray, value: np.ndarray, numel: int) -> Sparse:
    return Sparse(torch.from_numpy(index).to(index_dtype(numel)), torch.from_numpy(value), numel)


def _chunks(numel: int) -> list[slice]:
    return [slice(start, min(start + CHUNK, numel)) for start in range(0, numel, CHUNK)]


def _on_threads(jobs: Sequence[Callable[[], Any]], num_threads: int) -> list[Any]:
    """What the jobs return, each done by whichever thread is free. Threads are made for the call:
    a pool would not live through a fork, and starting one takes a hundredth of what it does."""
    results: list[Any] = [None] * len(jobs)
    todo = iter(enumerate(jobs))  # shared: its steps are atomic under the interpreter's lock

    errors: list[BaseException] = []

    def run() -> None:
        try:
            for i, job in todo:
                results[i] = job()
        except BaseException as error:  # of a thread, to be raised by the caller
            errors.append(error)

    others = [threading.Thread(target=run) for _ in range(num_threads - 1)]
    for thread in others:
        thread.start()
    run()
    for thread in others:
        thread.join()
    if errors:
        raise errors[0]
    return results


def _refuse_beyond(flat: torch.Tensor, grad: torch.Tensor, scale: float, threads: int) -> None:
    """See that the sum will be finite. One look at the gradient decides nearly always; only where
    that is huge the sum has to be looked at.

    Raises:
        NonFiniteError: it will not be.
    """
    native = kernels()
    assert native is not None
    values = grad.numpy()
    limit = np.float32(min(SAFE / abs(scale), MAX) if scale else MAX)
    looks = [partial(native.count_beyond, values[chunk], limit) for chunk in _chunks(values.size)]
    if any(_on_threads(looks, threads)):
        _refuse_bad_sum(flat, grad, scale)


def _refuse_bad_sum(flat: torch.Tensor, grad: torch.Tensor, scale: float) -> None:
    for start in range(0, flat.numel(), BLOCK):
        block = grad[start : start + BLOCK]
        total = flat[start : start + BLOCK].add(block, alpha=scale)
        if is_finite(total):
            continue
        at = int((~torch.isfinite(total)).nonzero()[0])
        raise NonFiniteError(
            f"element {start + at} of the gradient is {float(block[at])}, and "
            f"{float(total[at])} when added to the error-feedback memory, which was left as it "
            "was. Lower the learning rate, clip the gradient, or skip the step"
        )


def num_sampled(numel: int) -> int:
    """Elements that are looked at for a threshold."""
    return min(max(numel // 1024, SAMPLE), MOST_SAMPLED)


def _select(
    memory: torch.Tensor, grad: torch.Tensor, scale: float, k: int, out: torch.Tensor
) -> Sparse | None:
    """Add, and take out the k largest; None where `out` has the whole sum and the k are still to be
    found, or to be refused."""
    native = kernels()
    assert native is not None
    numel = memory.numel()
    index, value = np.empty(k, np.int32), np.empty(k, np.float32)
    done = native.accumulate_top(
        memory.numpy(), grad.numpy(), np.float32(scale), out.numpy(), np.array([[0, numel]]),
        np.array([k]), np.array([num_sampled(numel)]), 0, index, value,
    )  # fmt: skip
    return _sparse(index, value, numel) if done else None


def _select_on_threads(
    memory: torch.Tensor,
    grad: torch.Tensor,
    scale: float,
    k: int,
    out: torch.Tensor,
    num_threads: int,
) -> Sparse | None:
    """`_select`, the vector dealt out by chunks."""
    native = kernels()
    assert native is not None
    numel = memory.numel()
    sampled = num_sampled(numel)
    threshold = native.estimate(memory.numpy(), grad.numpy(), np.float32(scale), sampled, k)
    room = native.most_found(numel, sampled, k)
    found = _accumulate(memory, grad, scale, threshold, room, num_threads, out)
    if found is None:
        return None
    index, value = found
    if index.size < k:
        return None
    if native.keep_top(index, value, index.size, k, out.numpy(), np.empty_like(index)) < 0:
        return None
    return _sparse(index[:k], value[:k], numel)


def _accumulate(
    memory: torch.Tensor,
    grad: torch.Tensor,
    scale: float,
    threshold: float,
    room: int,
    threads: int,
    out: torch.Tensor,
) -> tuple[np.ndarray, np.ndarray] | None:
    """The candidates' indices, rising, and values; None when there are more than room for."""
    native = kernels()
    assert native is not None

    own, other, total = memory.numpy(), grad.numpy(), out.numpy()

    def work(chunk: slice) -> tuple[np.ndarray, np.ndarray] | None:
        part = own[chunk]
        size = min(room, part.size)
        index, value = np.empty(size, np.int32), np.empty(size, np.float32)
        found = native.accumulate(
            part, other[chunk], np.float32(scale), np.float32(threshold), chunk.start,
            total[chunk], index, value,
        )  # fmt: skip
        return (index[:found], value[:found]) if found <= size else None

    parts = _on_threads([partial(work, chunk) for chunk in _chunks(own.size)], threads)
    if None in parts:
        return None
    return np.concatenate([i for i, _ in parts]), np.concatenate([v for _, v in parts])
