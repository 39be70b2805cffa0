"""What rank 0 does with the others' help: evaluating, generating, saving and loading.

Rank 0 *leads* a call: it runs the library's own code and asks for what it lacks. The others
*follow*: they answer until it is done. A rank whose script makes the same call has *joined* it, and
gets its results. Any other rank follows as soon as it waits for rank 0, also after its script has
ended. So a script may say `if rank == 0: model.save_pretrained(...)`, as under DDP.
"""

from __future__ import annotations

import contextlib
import io
import itertools
import mmap
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from thinwire._base.torch_internals import tree_map_only
from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.compress.hidden import without_autocast
from thinwire.errors import InputError, ThinwireError
from thinwire.run.split._channel import Call, Message, tensor_of
from thinwire.run.split._gradients import catch_up, live_splits
from thinwire.run.split._split import Split
from thinwire.run.split._stage import Entry, Sent

_REQUESTS = (
    *("done", "forward", "weights", "digests", "optimizer"),
    *("set weights", "set optimizer", "set random", "files"),
)


@dataclass
class Lead:
    """A call that rank 0 leads.

    Attributes:
        results: the tensors that the ranks which have joined get at its end.
        all_joined: whether every rank's script makes this call.
        same_random: whether all ranks have rank 0's random state.
        other_step: the ranks whose trained weights are those of another step than rank 0's.
    """

    results: list[torch.Tensor] = field(default_factory=list)
    all_joined: bool = False
    same_random: bool = False
    other_step: list[int] = field(default_factory=list)


_leads: list[Lead] = []

_FILE = 256 << 20
"""Bytes of a temporary file that holds tensors, at least."""


@contextlib.contextmanager
def leading(split: Split, what: str, key: str = "") -> Iterator[Lead]:
    """Within, rank 0 may ask the others. Blocks.

    Args:
        split: the model.
        what: names the call.
        key: tells this call from others of its name, such as a digest of its inputs.
    """
    channel = split.channel
    if channel.leading:
        yield Lead(other_step=_leads[-1].other_step)
        return
    with channel.lead(Call(what, key, split.number)) as joined:
        states = {rank: channel.wait(rank, "following").facts for rank in channel.others}
        own_random = fingerprint(torch.get_rng_state())
        lead = Lead(
            all_joined=len(joined) == len(states),
            same_random=all(random == own_random for random, _ in states.values()),
            other_step=[r for r, (_, n) in states.items() if n not in (None, split.num_steps)],
        )
        _leads.append(lead)
        try:
            yield lead
        except Exception as error:
            with contextlib.suppress(ThinwireError):
                channel.post_all("done", f"{type(error).__name__}: {error}")
            raise
        finally:
            _leads.pop()
        for rank in channel.others:
            channel.post(rank, "done", None, lead.results if rank in joined else ())


def follow(
    split: Split, what: str, optimizer: Any = None, folder: Path | None = None, key: str = ""
) -> list[torch.Tensor]:
    """Join a call of rank 0, answer until it is done, and return its results. Blocks.

    Args:
        split: the model.
        what: names the call.
        optimizer: the optimizer whose state rank 0 may ask for or send.
        folder: where to put the files that rank 0 may send.
        key: as for `leading`.

    Raises:
        InputError: the call has failed on rank 0, or rank 0 makes another one.
    """
    catch_up()
    with split.channel.join(Call(what, key, split.number)):
        done = _answer(split, optimizer, folder)
    if done.facts:
        raise InputError(f"{what} of the split model has failed on rank 0: {done.facts}")
    return done.tensors


def answer_unjoined(call: Call) -> None:
    """Follow a call that this rank's script doesn't make. Blocks."""
    split = next((split for split in live_splits() if split.number == call.model), None)
    if split is None:
        raise InputError(f"rank 0 is at {call.what} of a split model that this rank has deleted")
    _answer(split)


def _answer(split: Split, optimizer: Any = None, folder: Path | None = None) -> Message:
    channel = split.channel
    trains = any(channel.rank in ranks for ranks in split.holders().values())
    state = [fingerprint(split.stage.random_state), split.num_steps if trains else None]
    channel.post(0, "following", state)
    while (message := channel.wait(0, *_REQUESTS)).kind != "done":
        if message.kind == "forward":
            _forward(message)
        elif message.kind == "weights":
            channel.send_all(0, [own_weights(split, message.facts)])
        elif message.kind == "digests":
            weights = own_weights(split, message.facts)
            channel.post(0, "digests", {name: fingerprint(x) for name, x in weights.items()})
        elif message.kind == "set weights":
            for weights in channel.receive_all(0):
                split.model.load_state_dict(weights, strict=False)
        elif message.kind == "set random":
            split.stage.random_state = message.tensors[0]
        elif message.kind == "files":
            assert folder is not None
            _receive_files(split, folder)
        elif optimizer is None:
            raise channel.apart("another call", 0, "a checkpoint")
        elif message.kind == "optimizer":
            channel.send_all(0, optimizer.state_dict()["state"].items())
        else:
            groups, *states = channel.receive_all(0)
            optimizer.load_state_dict({"param_groups": groups, "state": dict(states)})
    return message


def _receive_files(split: Split, folder: Path) -> None:
    for name, data in split.channel.receive_all(0):
        if not (path := (folder / name).resolve()).is_relative_to(folder.resolve()):
            raise InputError(f"rank 0 sent the file {name!r}, which is outside its folder")
        path.parent.mkdir(parents=True, exist_ok=True)
        data.numpy().tofile(path)


@contextlib.contextmanager
def asking_forward(split: Split, entry: Entry) -> Iterator[None]:
    """Within, the others run their stages on rank 0's arguments, and with its adapters in use."""
    kind = split.stage.device.type
    dtype = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else None
    states = ((layer._disable_adapters, layer._active_adapter) for layer in _adapted(split))
    adapters = [(state, len(list(run))) for state, run in itertools.groupby(states)]
    data = io.BytesIO()
    torch.save((*entry, dtype, split.model.training, adapters), data)
    channel = split.channel
    with leading(split, "a further forward pass"):
        channel.post_all("forward", split.number, [tensor_of(data.getvalue())])
        yield


def _adapted(split: Split) -> list[Any]:
    """PEFT's layers in a model."""
    return [layer for layer in split.model.modules() if hasattr(layer, "_disable_adapters")]


def _forward(message: Message) -> None:
    split = next(split for split in live_splits() if split.number == message.facts)
    model, device = split.model, split.stage.device
    data = io.BytesIO(message.tensors[0].numpy().tobytes())
    name, args, kwargs, dtype, training, runs = torch.load(data, "cpu", weights_only=True)
    args, kwargs = tree_map_only(torch.Tensor, lambda x: x.to(device), (args, kwargs))
    layers, states = _adapted(split), [state for state, count in runs for _ in range(count)]
    if len(layers) != len(states):
        raise InputError(
            f"the split model has {len(states)} layers with adapters on rank 0, and {len(layers)} "
            f"on rank {split.channel.rank}. All ranks must change the model alike"
        )
    with contextlib.ExitStack() as stack:
        for layer, state in zip(layers, states, strict=True):
            stack.callback(_use_adapters, layer, layer._disable_adapters, layer._active_adapter)
            _use_adapters(layer, *state)
        if model.training != training:
            stack.callback(model.train, model.training)
            model.train(training)
        stack.enter_context(
            torch.autocast(device.type, dtype) if dtype else without_autocast(device)
        )
        with torch.no_grad(), split.stage.extra_pass(), contextlib.suppress(Sent):
            if name:
                model.get_submodule(name)(*args, **kwargs)
                return
            # The class's own, past the wrappers that libraries put on the object.
            out = type(model).forward(model, *args, **kwargs)
            split.channel.post(0, "outputs", *main_output(out))


def main_output(out: Any) -> tuple[str, list[torch.Tensor]]:
    """What all ranks get of a pass without gradients: the loss, or else the logits."""
    name = "logits" if out.get("loss") is None else "loss"
    return name, [out[name]]


def _use_adapters(layer: Any, disabled: bool, active: Any) -> None:
    """PEFT's own setters would also freeze the adapters of passes that are still pending."""
    vars(layer).update(_disable_adapters=disabled, _active_adapter=active)


def own_weights(split: Split, names: Sequence[str]) -> dict[str, torch.Tensor]:
    """This rank's entries of the state dict with these names, or inside modules of these names."""
    exact, inside = set(names), tuple(f"{name}." for name in names)
    state = split.model.state_dict(keep_vars=True).items()
    return {
        k: v.detach() for k, v in state if (k in exact or k.startswith(inside)) and not v.is_meta
    }


def fetch_weights(split: Split, names: Sequence[str]) -> dict[str, torch.Tensor]:
    """`own_weights` from the ranks that hold them, while rank 0 leads. Blocks."""
    weights: dict[str, torch.Tensor] = {}
    owners = {name: min(split.ranks_of(name)) for name in names}
    for rank in sorted(set(owners.values())):
        weights |= fetch_from(split, rank, [name for name in names if owners[name] == rank])
    return weights


def fetch_from(split: Split, rank: int, names: Sequence[str]) -> dict[str, torch.Tensor]:
    """One rank's `own_weights`, while rank 0 leads. Blocks.

    Raises:
        InputError: that rank has taken an optimizer's step that rank 0 hasn't.
    """
    if rank == 0:
        return own_weights(split, names)
    if rank in _leads[-1].other_step:
        raise InputError(
            f"rank 0 reads {names[0]} of the split model, but rank {rank}, which holds it, is at "
            "another step. Read or save the weights after optimizer.step(), and not before it"
        )
    split.channel.post(rank, "weights", list(names))
    [weights] = split.channel.receive_all(rank)
    return weights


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
