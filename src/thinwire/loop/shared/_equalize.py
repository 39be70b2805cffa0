"""One model on all ranks: digests are compared, and only tensors that differ are sent."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sequence
from typing import TypeAlias

import torch
from torch import nn

from thinwire import collectives
from thinwire._base.observing import tell
from thinwire._base.rounding import round_alike, rounding, rounding_warning
from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.errors import InputError
from thinwire.loop.core._control import Control
from thinwire.runtime.frozen import note_origin
from thinwire.units import format_size, format_time
from thinwire.wire.among import Among
from thinwire.wire.base import Comm

_PIECE = 8 << 20
"""Bytes that are under way at a time. A transfer of more than one piece shows its progress."""

_PROGRESS_EVERY = 5.0
"""Seconds."""

Missing: TypeAlias = dict[tuple[int, ...], dict[str, torch.Tensor]]
"""Tensors by name, grouped by the ranks on which they differ from rank 0's."""


class Drift(UserWarning):
    """The ranks' copies of the model will not stay equal bit for bit."""


def rounds_alike(control: Control, device: torch.device, warn: bool) -> bool:
    """Whether the ranks' processors round alike. All ranks call. Blocks."""
    found = control.share(rounding(device), "rounding")
    warning = rounding_warning(found)
    if warning and warn:
        warnings.warn(warning, Drift, stacklevel=6)
    return round_alike(found)


def compare_models(control: Control, model: nn.Module) -> Missing:
    """Find the parameters and buffers that differ from rank 0's. All ranks call. Blocks.

    Raises:
        InputError: the ranks' models differ in a tensor's name, shape or dtype.
    """
    tensors = dict(named_weights(model))
    marks = {name: fingerprint(x) for name, x in tensors.items() if x.layout is torch.strided}
    missing = _compare(control, tensors, marks, strict=True)
    differ = {name for group in missing.values() for name in group}
    frozen = [name for name, param in model.named_parameters() if not param.requires_grad]
    note_origin(model, {n: marks[n] for n in frozen if n in marks and n not in differ})
    return missing


def equalize(control: Control, tensors: Mapping[str, torch.Tensor]) -> None:
    """Give all ranks rank 0's tensors, but for caches that grew unlike. All ranks call. Blocks."""
    send_missing(control, find_differing(control, tensors))


def find_differing(control: Control, tensors: Mapping[str, torch.Tensor]) -> Missing:
    """The tensors that have one shape on all ranks, but other values. All ranks call. Blocks."""
    marks = {name: fingerprint(x) for name, x in tensors.items() if x.layout is torch.strided}
    return _compare(control, tensors, marks, strict=False)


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
    control: Control, tensors: Mapping[str, torch.Tensor], marks: Mapping[str, str], strict: bool
) -> Missing:
    summary = torch.frombuffer(bytearray(repr(marks).encode()), dtype=torch.uint8)
    if len(set(control.share(fingerprint(summary), "model"))) == 1:
        return {}
    own = {n: [f"{tensors[n].dtype} {tuple(tensors[n].shape)}", mark] for n, mark in marks.items()}
    told = control.share(own, "tensors")
    missing: Missing = {}
    for name in dict.fromkeys(name for each in told for name in each):
        forms = [each.get(name, ["absent"])[0] for each in told]
        odd = next((rank for rank, form in enumerate(forms) if form != forms[0]), 0)
        if odd and strict:
            raise InputError(
                f"the ranks have different models: {name!r} is {forms[0]} on rank 0 and "
                f"{forms[odd]} on rank {odd}. Load the same model, in the same dtype, on all"
            )
        ranks = () if odd else tuple(r for r, x in enumerate(told) if x[name] != told[0][name])
        if ranks:
            missing.setdefault(ranks, {})[name] = tensors[name].data
    return missing


def send_missing(control: Control, missing: Missing) -> None:
    """Send rank 0's tensors to the ranks that have others. All ranks call. Blocks."""
    total = sum(x.nbytes for group in missing.values() for x in group.values())
    if not total:
        return
    comm = control.comm
    speaks = comm.rank == 0 and total > _PIECE
    if speaks:
        names = [name for group in missing.values() for name in group]
        tell(
            f"sending {format_size(total)} of weights that differ between the ranks ({len(names)} "
            f"tensors, first {names[0]!r}). Equal files and seeds on all hosts would avoid this"
        )
    done, began = 0, comm.now()
    said = began
    for ranks, group in missing.items():
        dense = [x.contiguous() for x in group.values()]
        for parts in _pieces(dense):
            if comm.rank in (0, *ranks):
                _broadcast(Among(comm, (0, *ranks)), parts)
            done += sum(map(len, parts))
            if total > _PIECE:
                control.share(None, "piece")  # or the whole model would queue for a slow link
            if speaks and (comm.now() - said >= _PROGRESS_EVERY or done == total):
                said = comm.now()
                took = format_time(said - began)
                tell(f"sent {format_size(done)} of {format_size(total)} in {took}")
        for tensor, copy in zip(group.values(), dense, strict=True):
            if copy is not tensor and comm.rank in ranks:
                tensor.copy_(copy)


def _pieces(tensors: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Views of the tensors' bytes, at most `_PIECE` together."""
    parts, size = [], 0
    for part in (p for x in tensors for p in x.view(-1).view(torch.uint8).split(_PIECE)):
        if size + len(part) > _PIECE:
            yield parts
            parts, size = [], 0
        parts.append(part)
        size += len(part)
    yield parts


def _broadcast(comm: Comm, parts: Sequence[torch.Tensor]) -> None:
    piece = collectives.broadcast(comm, torch.cat([part.cpu() for part in parts]), tag="weights")
    if comm.rank:
        for part, values in zip(parts, piece.split([len(part) for part in parts]), strict=True):
            part.copy_(values)
