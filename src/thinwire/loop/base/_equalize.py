"""Gives all ranks rank 0's tensors: digests are compared, and only tensors that differ are sent."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import nn

from thinwire._base import pauses
from thinwire._base.observing import explain, tell
from thinwire._base.rounding import round_alike, rounding, rounding_warning
from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.collectives._surviving import broadcast_to_survivors
from thinwire.errors import InputError
from thinwire.loop.base._control import Control
from thinwire.loop.runtime.frozen import note_origin
from thinwire.units import format_size, format_time

PIECE = 8 << 20
"""Bytes that are under way at a time. A transfer of more than one piece shows its progress."""

PROGRESS_EVERY = 5.0
"""Seconds."""

Missing: TypeAlias = dict[tuple[int, ...], dict[str, torch.Tensor]]
"""Tensors by name, grouped by the ranks on which they differ from rank 0's."""


class Drift(UserWarning):
    """The ranks' copies of the model will not stay equal bit for bit."""


class Channel(NamedTuple):
    """What carries digests and tensors: a loop's connections, or a framework's process group.

    Args:
        rank: this process's rank.
        share: returns every rank's value, as `Control.share` does.
        broadcast: writes rank 0's bytes into a host tensor, at least on the given ranks.
        now: the clock for progress lines.
    """

    rank: int
    share: Callable[[Any, str], list[Any]]
    broadcast: Callable[[torch.Tensor, Sequence[int]], object]
    now: Callable[[], float] = pauses.monotonic


def channel_of(control: Control, timed: bool = True) -> Channel:
    """A loop's connections. Unless `timed`, a transfer takes no simulated time."""
    comm = control.comm

    def broadcast(piece: torch.Tensor, ranks: Sequence[int]) -> None:
        if comm.simulated and not timed:
            control.broadcast(piece, 0)
        else:
            broadcast_to_survivors(comm, piece, 0, "weights", ranks)

    return Channel(comm.rank, control.share, broadcast, comm.now)


def start_rounding(control: Control, device: torch.device) -> Callable[[], list[Any]]:
    """Begin to share how the ranks' processors round. All ranks call."""
    return control.start_share(rounding(device), "rounding")


def rounds_alike(roundings: list[Any], warn: bool) -> bool:
    """Whether they round alike, by the values of `start_rounding`."""
    warning = rounding_warning(roundings)
    if warning and warn:
        warnings.warn(warning, Drift, stacklevel=6)
    return round_alike(roundings)


def compare_models(control: Control, model: nn.Module) -> Missing:
    """Find the parameters and buffers that differ from rank 0's. All ranks call. Blocks.

    Raises:
        InputError: the ranks' models differ in a tensor's name, shape or dtype.
    """
    tensors = dict(named_weights(model))
    digests = digests_of(tensors)
    missing = _compare(control, tensors, digests, strict=True)
    frozen = {name for name, param in model.named_parameters() if not param.requires_grad}
    frozen -= tensors_in(missing).keys()
    note_origin(model, {name: digest for name, digest in digests.items() if name in frozen})
    return missing


def equalize(control: Control | Channel, tensors: Mapping[str, torch.Tensor]) -> None:
    """Give all ranks rank 0's tensors, but for caches that grew unlike. All ranks call. Blocks."""
    send_missing(control, find_differing(control, tensors))


def find_differing(control: Control | Channel, tensors: Mapping[str, torch.Tensor]) -> Missing:
    """The tensors that have one shape on all ranks, but other values. All ranks call. Blocks."""
    return _compare(control, tensors, digests_of(tensors), strict=False)


def tensors_in(missing: Missing) -> dict[str, torch.Tensor]:
    """The tensors that any rank lacks, by name."""
    return {name: x for group in missing.values() for name, x in group.items()}


def digests_of(tensors: Mapping[str, torch.Tensor]) -> dict[str, str]:
    """The digest of each dense tensor, by name."""
    return {name: fingerprint(x) for name, x in tensors.items() if x.layout is torch.strided}


def summary_of(digests: Mapping[str, str]) -> str:
    """One digest of many, which is all that travels while the ranks agree."""
    return fingerprint(torch.frombuffer(bytearray(repr(digests).encode()), dtype=torch.uint8))


def named_weights(model: nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """Parameters and buffers, and the scales that bitsandbytes keeps beside quantised weights."""
    for name, param in model.named_parameters():
        yield name, param
        state = getattr(param, "quant_state", None)
        scales = (param, "SCB"), (state, "absmax"), (state, "offset")
        for index, (owner, key) in enumerate([*scales, (getattr(state, "state2", 0), "absmax")]):
            scale = getattr(owner, key, None)
            if isinstance(scale, torch.Tensor):
                yield f"{name} (scale {index})", scale
    yield from model.named_buffers()


def _compare(
    control: Control | Channel,
    tensors: Mapping[str, torch.Tensor],
    digests: Mapping[str, str],
    strict: bool,
) -> Missing:
    if len(set(control.share(summary_of(digests), "model"))) == 1:
        return {}
    own = {n: [f"{tensors[n].dtype} {tuple(tensors[n].shape)}", x] for n, x in digests.items()}
    tables = control.share(own, "tensors")
    missing: Missing = {}
    for name in dict.fromkeys(name for table in tables for name in table):
        forms = [table.get(name, ["absent"])[0] for table in tables]
        odd = next((rank for rank, form in enumerate(forms) if form != forms[0]), 0)
        if odd and strict:
            raise InputError(
                f"the ranks have different models: {name!r} is {forms[0]} on rank 0 and "
                f"{forms[odd]} on rank {odd}. Load the same model, in the same dtype, on all"
            )
        ranks = () if odd else tuple(r for r, x in enumerate(tables) if x[name] != tables[0][name])
        if ranks:
            missing.setdefault(ranks, {})[name] = tensors[name].data
    return missing


def send_missing(control: Control | Channel, missing: Missing) -> None:
    """Send rank 0's tensors to the ranks that have others. All ranks call. Blocks."""
    channel = control if isinstance(control, Channel) else channel_of(control)
    tensors = tensors_in(missing)
    total = sum(x.nbytes for x in tensors.values())
    speaks = channel.rank == 0 and total > PIECE
    if speaks:
        tell(
            f"sending {format_size(total)} of weights that differ between the ranks "
            f"({len(tensors)} tensors, first {next(iter(tensors))!r}). Equal files and seeds on "
            "all hosts would avoid this"
        )
    done = 0
    began = last_line = channel.now()
    for ranks, group in missing.items():
        dense = [x.contiguous() for x in group.values()]
        for parts in _pieces(dense):
            piece = torch.cat([part.cpu() for part in parts])
            channel.broadcast(piece, ranks)
            if channel.rank in ranks:
                for part, values in zip(parts, piece.split(list(map(len, parts))), strict=True):
                    part.copy_(values)
            done += len(piece)
            if total > PIECE:
                channel.share(None, "piece")  # or the whole model would queue for a slow link
            if speaks and (channel.now() - last_line >= PROGRESS_EVERY or done == total):
                last_line = channel.now()
                took = format_time(last_line - began)
                say = tell if last_line - began >= PROGRESS_EVERY else explain  # nobody has waited
                say(f"sent {format_size(done)} of {format_size(total)} in {took}")
        for tensor, copy in zip(group.values(), dense, strict=True):
            if copy is not tensor and channel.rank in ranks:
                tensor.copy_(copy)


def _pieces(tensors: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Views of the tensors' bytes, at most `PIECE` together."""
    parts, size = [], 0
    for part in (p for x in tensors for p in x.view(-1).view(torch.uint8).split(PIECE)):
        if size + len(part) > PIECE:
            yield parts
            parts, size = [], 0
        parts.append(part)
        size += len(part)
    yield parts
