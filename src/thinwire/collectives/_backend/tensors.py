"""Reads an operation's inputs into main memory, and writes its results into its outputs."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from thinwire.wire.base import Comm
from thinwire.wire.staging import HostCopy, on_accelerator

Span = tuple[int, int]
"""The address of a tensor's first byte, and the one behind its last."""


def on_host(x: torch.Tensor) -> Callable[[Comm], torch.Tensor]:
    """Begin to copy a tensor to main memory. Returns what waits for the flat copy. A tensor that
    is already there is read only then."""
    x = x.data  # a collective is no change that autograd should know of
    if x.is_sparse:
        sparse = x.cpu()
        return lambda _: sparse
    if x.is_cpu:
        return lambda _: _flat(x)
    copy = HostCopy(x)
    return lambda comm: _flat(copy.wait(comm)[0])


def _flat(x: torch.Tensor) -> torch.Tensor:
    """Its elements in one run of memory that this thread may write; its own where that is so."""
    flat = x.resolve_conj().reshape(-1)
    if flat.is_inference() or flat.stride() != (1,):
        return flat.clone(memory_format=torch.contiguous_format)
    return flat


def write(outputs: Sequence[torch.Tensor], results: Sequence[torch.Tensor]) -> None:
    """Copy flat results into tensors of any device. A shorter result is bytes for the beginning."""
    for output, result in zip(outputs, results, strict=True):
        with torch.inference_mode(output.is_inference()), torch.no_grad():
            if output.is_sparse:
                output.copy_(result.to(output.device))
            elif result.nbytes < output.nbytes:
                output.data.view(-1).view(torch.uint8)[: len(result)].copy_(result)
            elif not (output.is_contiguous() and output.is_cpu and _same_memory(output, result)):
                output.data.copy_(result.view(output.shape))


def _same_memory(a: torch.Tensor, b: torch.Tensor) -> bool:
    return a.data_ptr() == b.data_ptr()


def spans(tensors: Sequence[torch.Tensor]) -> list[Span]:
    """Where the dense ones lie in an accelerator's memory."""
    return [_span(x) for x in tensors if on_accelerator(x) and not x.is_sparse and x.numel()]


def _span(x: torch.Tensor) -> Span:
    last = sum((length - 1) * stride for length, stride in zip(x.shape, x.stride(), strict=True))
    return x.data_ptr(), x.data_ptr() + (last + 1) * x.itemsize


def overlap(some: Sequence[Span], others: Sequence[Span]) -> bool:
    """Whether they share a byte.

    >>> overlap([(0, 8)], [(8, 16)]), overlap([(0, 9)], [(8, 16)])
    (False, True)
    """
    return any(a[0] < b[1] and b[0] < a[1] for a in some for b in others)
