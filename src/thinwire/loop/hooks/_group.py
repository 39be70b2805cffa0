"""What goes by a framework's own process group, before a method has begun or after it has ended.

Large things travel in pieces. With NCCL each piece passes through the GPU, and each has the
group's time limit to itself.
"""

from __future__ import annotations

import contextlib
import pickle
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from thinwire._base.files import replacing
from thinwire._base.observing import explain, tell
from thinwire.collectives._backend.estimates import gather_objects, repeating_for_lost
from thinwire.loop.base._equalize import (
    PIECE,
    PROGRESS_EVERY,
    Channel,
    equalize,
    find_differing,
    send_missing,
    tensors_in,
)
from thinwire.units import format_size

_SHORT = 128
"""Bytes of a pickled value that is shared by one collective, such as a digest."""

_FIRST_PROBE = 64 << 10
_LARGEST_PROBE = 16 << 20
_PROBE_SECONDS = 0.1
"""A probe of the link grows until it takes so long."""


def group_rank() -> int:
    """This process's rank in the default group; 0 without one."""
    return dist.get_rank() if _joined() else 0


def has_lost_a_rank() -> bool:
    """Whether the run has gone on without one, alike on all survivors. All ranks call. Blocks."""
    ranks = share(group_rank())
    return len(set(ranks)) < len(ranks)


def share(value: Any) -> list[Any]:
    """Every rank's small value, by rank. A lost rank's is rank 0's. All ranks call. Blocks."""
    if not _joined():
        return [value]
    # `all_gather_object` first gathers the sizes, which a short value can do without.
    size, data = dist.get_world_size(), pickle.dumps(value)
    data = data if len(data) <= _SHORT else b""
    own = _for_group(torch.frombuffer(bytearray(data.ljust(_SHORT, b"\0")), dtype=torch.uint8))
    parts = [torch.empty_like(own) for _ in range(size)]
    with repeating_for_lost():
        dist.all_gather(parts, own)
    pickles = [part.cpu().numpy().tobytes() for part in parts]
    if all(map(any, pickles)):
        return list(map(pickle.loads, pickles))
    values: list[Any] = [None] * size
    gather_objects(lambda: dist.all_gather_object(values, value))
    return values


def time_group() -> float:
    """The bytes a second of an all-reduce by the default group, alike on all ranks. It may have
    another network than thinwire's own wire. All ranks call. Blocks."""

    def probe(nbytes: int) -> float:
        # Random, because a tunnel may compress zeros.
        x = _for_group(torch.rand(nbytes // 4, device="cpu", generator=torch.Generator()))
        began = time.monotonic()
        dist.all_reduce(x)
        x[0].item()  # NCCL has only queued it
        return max(share(time.monotonic() - began))

    latency = min(probe(4), probe(4))
    nbytes = _FIRST_PROBE
    while (seconds := probe(nbytes)) < latency + _PROBE_SECONDS and nbytes < _LARGEST_PROBE:
        nbytes *= 4
    seconds = min(seconds, probe(nbytes))  # one stall must not count
    return nbytes / max(seconds - latency, seconds / 2)


def _joined() -> bool:
    return dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1


def _for_group(x: torch.Tensor) -> torch.Tensor:
    """On a device whose tensors the group can send."""
    backends = dist.get_backend_config()
    on_host = any(name in backends for name in ("gloo", "mpi", "ucc", "thinwire"))
    return x.to("cpu" if on_host else torch.accelerator.current_accelerator())


def _broadcast(piece: torch.Tensor, root: int, group: Any = None) -> torch.Tensor:
    """The root's bytes, in main memory; the others give a tensor of that size."""
    piece = _for_group(piece)
    dist.broadcast(piece, root, group)
    return piece.cpu()


def _channel() -> Channel:
    return Channel(group_rank(), lambda x, _: share(x), lambda x, _: x.copy_(_broadcast(x, 0)))


def equalize_by_group(tensors: Mapping[str, torch.Tensor], device: torch.device) -> None:
    """Give all ranks rank 0's tensors. NCCL sends them through `device`, which the script may not
    have made its current one. All ranks call. Blocks."""
    with torch.cuda.device(device) if device.type == "cuda" else contextlib.nullcontext():
        equalize(_channel(), tensors)


def equalize_among(group: Any, tensors: Mapping[str, torch.Tensor]) -> None:
    """Give the ranks of a smaller group its first one's tensors. All of them call. Blocks."""
    first = dist.get_global_rank(group, 0)

    def gather(value: Any, _: str) -> list[Any]:
        values = [None] * group.size()
        dist.all_gather_object(values, value, group)
        return values

    channel = Channel(group.rank(), gather, lambda x, _: x.copy_(_broadcast(x, first, group)))
    equalize(channel, tensors)


def end_with_one_model(model: nn.Module) -> None:
    """Compare the trained parameters and the buffers after a trainer's last callback, and give
    ranks that differ rank 0's. All ranks call. Blocks."""
    params = {name: p for name, p in model.named_parameters() if p.requires_grad}
    missing = find_differing(_channel(), params | dict(model.named_buffers()))
    trained = [name for name in tensors_in(missing) if name in params]
    if trained and not group_rank():
        tell(
            f"after the last step, something gave the ranks different weights ({len(trained)} "
            f"tensors, first {trained[0]!r}), such as a best model that only one host has, or a "
            "moving average. All ranks end with rank 0's"
        )
    with torch.inference_mode(False):
        send_missing(_channel(), missing)


def send_files(folder: Path, root: int, sizes: Mapping[str, int], lacking: list[str]) -> None:
    """Give the ranks the root's files that they lack. All ranks call. Blocks.

    Args:
        folder: where this rank has or wants the files.
        root: the rank that has them.
        sizes: the size of each of the root's files, by its path below the folder.
        lacking: the paths of those that this rank wants.
    """
    wanted = share(lacking)
    names = [name for name in sizes if any(name in files for files in wanted)]
    if not names:
        return
    total, done, last_line = sum(sizes[name] for name in names), 0, time.monotonic()
    speaks, ranks = group_rank() == 0, ", ".join(str(r) for r, x in enumerate(wanted) if x)
    if speaks:
        (tell if total > PIECE else explain)(
            f"rank {ranks} can't resume from {folder} as it is there, so rank {root} sends "
            f"{format_size(total)} ({', '.join(names[:4])}{', ...' * (len(names) > 4)})"
        )
    for name in names:
        with contextlib.ExitStack() as files:
            source = (
                files.enter_context(open(folder / name, "rb")) if group_rank() == root else None
            )
            write = files.enter_context(_writing(folder / name)) if name in lacking else None
            for start in range(0, sizes[name], PIECE):
                piece = torch.empty(
                    min(PIECE, sizes[name] - start), dtype=torch.uint8, device="cpu"
                )
                if source is not None:
                    source.readinto(piece.numpy().data)
                piece = _broadcast(piece, root)
                if write is not None:
                    write(piece.numpy().data)
                done += len(piece)
                if speaks and time.monotonic() - last_line >= PROGRESS_EVERY:
                    last_line = time.monotonic()
                    tell(f"sent {format_size(done)} of {format_size(total)}")
    share(None)  # a rank may read what another rank of its host has written


@contextlib.contextmanager
def _writing(path: Path) -> Iterator[Callable[[Any], object]]:
    """A file that appears only when it is complete, however many ranks of a host write it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path) as file:
        yield file.write
