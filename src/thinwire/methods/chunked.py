"""The exchange of methods that send the largest entries of every chunk of a memory.

Shape suffixes: P all parameters, N workers, K kept entries.
"""

from __future__ import annotations

import torch

from thinwire.collectives import all_gather_buffers
from thinwire.compress import decode_indices, encode_indices
from thinwire.compress.chunks import Chunks
from thinwire.compress.cost import code_work, merge_work, scan_work, selection_work
from thinwire.compress.few_bits import from_two_bits, to_two_bits
from thinwire.worker import Worker


def gather_largest(
    w: Worker, chunks: Chunks, memory_P: torch.Tensor, bits: int
) -> tuple[torch.Tensor, torch.Tensor]:
    """Send a memory's largest entries to all, and take from it what they stand for. Blocks.

    Args:
        w: the worker.
        chunks: of its model.
        memory_P: changed in place; what rounding has taken from an entry stays in it.
        bits: of a value: 2, or 32.

    Returns:
        Indices and values of all workers, (N, K).
    """

    def values(*buffers: torch.Tensor) -> torch.Tensor:
        return from_two_bits(buffers[0], buffers[1], chunks.kept) if bits == 2 else buffers[0]

    with w.phase("select"):
        index_K, value_K = chunks.largest(memory_P)
        w.comm.spend(selection_work(chunks.numel))
    with w.phase("encode"):
        coded = to_two_bits(value_K, chunks.kept) if bits == 2 else (value_K.float(),)
        value_K = values(*coded)
        chunks.add_sum(memory_P, index_K[None], value_K[None], -1.0)
        buffers = encode_indices(index_K, chunks.numel), *coded
        w.comm.spend(code_work(len(index_K)))
    with w.phase("merge"):
        came = all_gather_buffers(w.comm, buffers, tag="chunks")
        count = w.size * len(index_K)
        for work in (code_work(count), merge_work(count), scan_work(chunks.numel)):
            w.comm.spend(work)
        index_NK, value_NK = index_K.repeat(w.size, 1), value_K.repeat(w.size, 1)
        for rank, (code, *rest) in enumerate(came):
            if rank != w.rank and not memory_P.is_meta:
                index_NK[rank], value_NK[rank] = decode_indices(code, chunks.numel), values(*rest)
        return index_NK, value_NK
