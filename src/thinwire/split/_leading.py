"""What rank 0 does with the others' help: generating, saving and loading.

Rank 0 *leads*: it runs the library's own code and asks for what it lacks. The others *follow*: they
answer until it is done. They also do so after their script has ended, so a script may end with
`if rank == 0: model.save_pretrained(...)`, as under DDP.
"""

from __future__ import annotations

import contextlib
import io
import mmap
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from thinwire._base.torch_internals import tree_map_only
from thinwire.compress.hidden import without_autocast
from thinwire.errors import InputError
from thinwire.split._channel import Message, tensor_of
from thinwire.split._gradients import catch_up
from thinwire.split._split import Split
from thinwire.split._stage import Sent

_LOADING = ("set weights", "set optimizer", "files")

_FILE = 256 << 20
"""Bytes of a temporary file that holds tensors, at least."""


@contextlib.contextmanager
def leading(split: Split, what: str) -> Iterator[list[torch.Tensor]]:
    """Within, rank 0 may ask the others. They are given the tensors that are put into the list."""
    channel, results = split.channel, []
    if channel.leading:
        yield results
        return
    channel.post_all("lead", [what, split.number])
    channel.leading = True
    try:
        yield results
    finally:
        channel.leading = False
    channel.post_all("done", None, results)


def follow(
    split: Split, what: str, optimizer: Any = None, folder: Path | None = None
) -> list[torch.Tensor]:
    """Answer rank 0 until it is done, and return its results. Blocks.

    Args:
        split: the model.
        what: the call that the ranks are in.
        optimizer: whose state rank 0 may ask for.
        folder: for the files that rank 0 may send.
    """
    catch_up()
    message = split.channel.wait(0, what, "lead")
    if message.facts != [what, split.number]:
        raise split.channel.apart(what, 0, message.facts[0])
    return answer(split, optimizer, folder)


def answer(split: Split, optimizer: Any = None, folder: Path | None = None) -> list[torch.Tensor]:
    """`follow`, once rank 0 has begun."""
    channel = split.channel
    while True:
        message = channel.wait(0, "done", "forward", "weights", "optimizer", *_LOADING)
        if message.kind == "done":
            return message.tensors
        if message.kind == "forward":
            _forward(split, message)
        elif message.kind == "weights":
            channel.send_all(0, [own_weights(split, message.facts)])
        elif message.kind == "optimizer":
            if optimizer is None:
                raise channel.apart("end", 0, "a checkpoint")
            channel.send_all(0, optimizer.state_dict()["state"].items())
        elif message.kind == "set weights":
            for weights in channel.receive_all(0):
                split.model.load_state_dict(weights, strict=False)
        elif message.kind == "set optimizer":
            groups, *state = channel.receive_all(0)
            optimizer.load_state_dict({"param_groups": groups, "state": dict(state)})
        else:
            assert folder is not None
            for name, data in channel.receive_all(0):
                if not (path := (folder / name).resolve()).is_relative_to(folder.resolve()):
                    raise InputError(f"rank 0 sent the file {name!r}, which is outside its folder")
                path.parent.mkdir(parents=True, exist_ok=True)
                data.numpy().tofile(path)


def ask_forward(split: Split, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Have the others run their stages on these arguments of the model."""
    kind = split.stage.device.type
    dtype = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else None
    data = io.BytesIO()
    torch.save((tuple(args), dict(kwargs), dtype, split.model.training), data)
    split.channel.post_all("forward", None, [tensor_of(data.getvalue())])


def _forward(split: Split, message: Message) -> None:
    model, device = split.model, split.stage.device
    data = io.BytesIO(message.tensors[0].numpy().tobytes())
    args, kwargs, dtype, training = torch.load(data, map_location="cpu", weights_only=True)
    args, kwargs = tree_map_only(torch.Tensor, lambda x: x.to(device), (args, kwargs))
    with contextlib.ExitStack() as stack:
        if model.training != training:
            stack.callback(model.train, model.training)
            model.train(training)
        stack.enter_context(
            torch.autocast(device.type, dtype) if dtype else without_autocast(device)
        )
        with torch.no_grad(), split.stage.one_call(), contextlib.suppress(Sent):
            type(model).forward(model, *args, **kwargs)


def own_weights(split: Split, names: Sequence[str]) -> dict[str, torch.Tensor]:
    """This rank's entries of the state dict with these names, or inside modules of these names."""
    exact, inside = set(names), tuple(f"{name}." for name in names)
    state = split.model.state_dict()
    return {
        k: v for k, v in state.items() if not v.is_meta and (k in exact or k.startswith(inside))
    }


def fetch_weights(split: Split, names: Sequence[str]) -> dict[str, torch.Tensor]:
    """`own_weights` from the ranks that hold them, while rank 0 leads. Blocks."""
    found: dict[str, torch.Tensor] = {}
    owners = {name: split.ranks_of(name)[-1] for name in names}
    for rank in sorted(set(owners.values())):
        wanted = [name for name in names if owners[name] == rank]
        if rank:
            split.channel.post(rank, "weights", wanted)
        for weights in split.channel.receive_all(rank) if rank else [own_weights(split, wanted)]:
            found |= weights
    return found


def fetch_optimizer(split: Split, optimizer: Any, folder: str) -> dict[str, Any]:
    """The state dict that one process's optimizer would have, while rank 0 leads. Blocks.

    The other ranks' large tensors lie in nameless files on the folder's disk, and not in memory.
    """
    chunk = memoryview(b"")

    def in_file(like: torch.Tensor) -> torch.Tensor:
        nonlocal chunk
        if len(chunk) < like.nbytes:  # several tensors a file, for each takes a descriptor
            with tempfile.TemporaryFile(dir=folder, prefix=".part-") as file:
                size = file.truncate(max(like.nbytes, _FILE))
                chunk = memoryview(mmap.mmap(file.fileno(), size))
        own, chunk = chunk[: like.nbytes], chunk[-(-like.nbytes // 64) * 64 :]
        return torch.frombuffer(own, dtype=like.dtype).view(like.shape)

    whole = optimizer.state_dict()
    state = dict(whole["state"])
    for rank in split.channel.others:
        split.channel.post(rank, "optimizer")
        state |= dict(split.channel.receive_all(rank, in_file))
    return whole | {"state": dict(sorted(state.items()))}
