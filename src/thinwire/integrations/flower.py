"""Compressed updates in an existing Flower app, with one line on each side.

    app = ClientApp(mods=[compression_mod])
    strategy = Compressed(FedAvg())

The app's own code and its strategy still see whole arrays.

Shape suffixes: P the values that are compressed.
"""

from __future__ import annotations

import re
import time
import uuid
from collections.abc import Callable, Iterable, Sequence
from logging import INFO, WARNING
from typing import Any

import msgspec
import numpy as np
import torch

from thinwire.errors import InputError
from thinwire.extras import needs
from thinwire.methods.averaging import UpdateCodec
from thinwire.seeds import seed_for

with needs("flwr", "thinwire.integrations.flower"):
    from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Error, Message, RecordDict
    from flwr.common import log
    from flwr.serverapp import Grid
    from flwr.serverapp.strategy import Result, Strategy

__all__ = ["Compressed", "compression_mod"]

Model = dict[str, np.ndarray]

_KEY, _BASE, _MEMORY = "thinwire", "thinwire.base", "thinwire.memory"
_MAX_INLINE = 1 << 18
_LOST = "thinwire: this node lacks the model that the patches apply to"


class _Header(msgspec.Struct, array_like=True):
    """With `base`, the record holds patches from that version of the model to `version`."""

    record: str
    up: str
    down: str
    exact: str
    version: str
    seed: int
    base: str = ""


class Compressed:
    """Wraps a strategy, as the outermost wrapper, and compresses what `start` sends and receives.

    Args:
        strategy: from `flwr.serverapp.strategy`, or a subclass of its `Strategy`.
        up: the clients' codec: topk:DENSITY, randk:DENSITY, sign, int8, fp16, bf16, none.
        down: the codec of the global model's changes.
        exact: a regular expression for the names of arrays that must travel uncompressed.
    """

    def __init__(
        self,
        strategy: Strategy,
        *,
        up: str = "topk:0.015",
        down: str = "topk:0.1",
        exact: str = "running_|moving_",
    ):
        if not isinstance(strategy, Strategy):
            raise InputError(
                f"Compressed needs a strategy of flwr.serverapp.strategy, not {type(strategy)}"
            )
        for text in (up, down):
            if text != "none":
                UpdateCodec(text)
        self.strategy = strategy
        self._header = _Header("", up, down, re.compile(exact).pattern, "", 0)

    def __getattr__(self, name: str) -> Any:
        if name.startswith(("configure_", "aggregate_", "_")):
            raise AttributeError(f"{name}: make Compressed the outermost wrapper, and call start()")
        return getattr(self.strategy, name)

    def start(self, grid: Grid, *args: Any, **kwargs: Any) -> Result:
        """Run the strategy. The arguments are those of its own `start`."""
        wrapped: Any = _CompressingGrid(grid, self._header)
        result = self.strategy.start(wrapped, *args, **kwargs)
        for direction, (whole, sent) in wrapped.counts.items():
            log(INFO, f"thinwire: {sent:,} bytes of arrays {direction}, in place of {whole:,}")
        return result


def compression_mod(
    message: Message, context: Context, call_next: Callable[[Message, Context], Message]
) -> Message:
    """Restore the model that `Compressed` sent, and compress the reply. List it first in `mods`."""
    content, state = message.content, context.state
    if "secaggplus_configs" in content:
        raise InputError("compression_mod can't be combined with secure aggregation: remove one")
    if _KEY not in content:
        return call_next(message, context)
    header = msgspec.json.decode(str(content[_KEY]["header"]), type=_Header)
    if not header.base:
        base = _model(content.array_records[header.record])
    elif state.get(_KEY, {}).get("version") == header.base:
        base = _model(state.array_records[_BASE])
        for patch in _attached(content, header.record):
            base = _patched(base, patch, header.down, header.exact)
    else:
        return Message(Error(0, _LOST), reply_to=message)
    if header.version:
        state[_BASE], state[_KEY] = _record(base), ConfigRecord({"version": header.version})
    records = {key: record for key, record in content.items() if key != _KEY}
    message.content = RecordDict(records | {header.record: _record(base)})
    reply = call_next(message, context)
    if reply.has_error():
        return reply
    reply.content = RecordDict({**reply.content, _KEY: ConfigRecord()})
    key = _model_key(reply.content)
    new = _model(reply.content.array_records[key]) if key else {}
    if header.up != "none" and _follows(new, base, header.exact):
        memory_P = (
            torch.from_numpy(_model(state.array_records[_MEMORY])["P"])
            if _MEMORY in state
            else None
        )
        patch, memory_P = _patch(new, base, header.up, header.exact, header.seed, memory_P)
        state[_MEMORY] = _record({"P": memory_P.numpy()})
        reply.content[_KEY] = ConfigRecord({"compressed": key})
        _attach(reply.content, key, [patch])
    return reply


class _CompressingGrid:
    """A grid that sends each node the patches it lacks, and restores the replies.

    Nodes hold `_shared`, which follows the global model by one patch a round. The distance between
    the two is the error memory of the downloads.
    """

    def __init__(self, grid: Grid, header: _Header):
        self.counts = {"up": np.zeros(2, np.int64), "down": np.zeros(2, np.int64)}
        self._grid, self._header = grid, header
        self._run, self._version, self._exchanges = uuid.uuid4().hex[:8], 0, 0
        self._source: object = None
        self._shared: Model = {}
        self._patches: list[bytes] = []
        self._held: dict[int, int] = {}
        self._plain: set[int] = set()

    def __getattr__(self, name: str) -> Any:
        if name == "push_messages":
            raise InputError("Compressed needs a strategy that uses grid.send_and_receive")
        return getattr(self._grid, name)

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        messages, began = list(messages), time.monotonic()
        by_node = {message.metadata.dst_node_id: message for message in messages}
        keys = {_model_key(message.content) for message in messages}
        if len(keys) != 1 or not (key := keys.pop()) or len(by_node) < len(messages):
            return self._grid.send_and_receive(messages, timeout=timeout)
        self._exchanges += 1
        originals = {node: message.content.array_records[key] for node, message in by_node.items()}
        shared = None
        if self._header.down != "none" and len(set(map(_identity, originals.values()))) == 1:
            shared = self._publish(messages[0].content.array_records[key])
        replies: list[Message] = []
        for last in (False, True):  # a restarted node gets the whole model in the same round
            outgoing, messages = [self._outgoing(m, key, shared) for m in messages], []
            left = timeout and max(0, timeout - (time.monotonic() - began))
            for reply in self._grid.send_and_receive(outgoing, timeout=left) if outgoing else ():
                node = reply.metadata.src_node_id
                if reply.has_error() and reply.error.reason == _LOST and not last:
                    messages.append(by_node[node])
                    continue
                if reply.has_content():
                    if shared and _KEY in reply.content:
                        self._held[node] = self._version
                    reply = self._restored(reply, by_node[node], originals[node])
                replies.append(reply)
        return replies

    def _publish(self, record: ArrayRecord) -> ArrayRecord:
        if _identity(record) != self._source:  # evaluation and the next training share a model
            new, down, exact = _model(record), self._header.down, self._header.exact
            self._source, self._version = _identity(record), self._version + 1
            if _follows(new, self._shared, exact):
                patch, _ = _patch(new, self._shared, down, exact, self._version, None)
                self._shared = _patched(self._shared, patch, down, exact)
                self._patches.append(patch)
                while sum(map(len, self._patches)) > record.count_bytes():
                    del self._patches[0]
            else:
                self._shared, self._patches = new, []
        return _record(self._shared)

    def _outgoing(self, message: Message, key: str, shared: ArrayRecord | None) -> Message:
        meta, record = message.metadata, message.content.array_records[key]
        node, patches = meta.dst_node_id, []
        seed = seed_for(self._exchanges, node)
        header = msgspec.structs.replace(self._header, record=key, seed=seed)
        if shared and node not in self._plain:
            record, header.version = shared, f"{self._run}.{self._version}"
            held = self._held.pop(node, 0)
            if held and (first := len(self._patches) - self._version + held) >= 0:
                header.base = f"{self._run}.{held}"
                patches = self._patches[first:]
        config = ConfigRecord({"header": msgspec.json.encode(header).decode()})
        content = RecordDict({**message.content, key: record, _KEY: config})
        if header.base:
            _attach(content, key, patches)
        self.counts["down"] += _size(message.content), _size(content)
        return Message(content, node, meta.message_type, ttl=meta.ttl, group_id=meta.group_id)

    def _restored(self, reply: Message, message: Message, original: ArrayRecord) -> Message:
        content, node = reply.content, reply.metadata.src_node_id
        sent = _size(content)
        if _KEY not in content and node not in self._plain:
            self._plain.add(node)
            log(WARNING, f"thinwire: node {node} has no compression_mod, and gets whole models")
        try:
            if key := str(content.get(_KEY, {}).get("compressed", "")):
                (patch,), header = _attached(content, key), self._header
                content[key] = _record(_patched(_model(original), patch, header.up, header.exact))
            model = _model(content.array_records[key]) if (key := _model_key(content)) else {}
            if not _finite(model) and _finite(_model(original)):
                raise ValueError("it holds NaN or infinite values")
        except (ValueError, KeyError, TypeError, msgspec.DecodeError) as error:
            return Message(Error(0, f"thinwire: unusable update: {error}"), reply_to=message)
        content.pop(_KEY, None)
        self.counts["up"] += _size(content), sent
        return reply


def _attach(content: RecordDict, key: str, patches: list[bytes]) -> None:
    """Replace a record by patches.

    An array costs three more HTTP requests, so small patches ride in the header. Large ones need
    the chunks that only arrays get.
    """
    if sum(map(len, patches)) <= _MAX_INLINE and len(content.array_records) == 1:
        del content[key]
        if patches:  # Flower can't take the size of an empty list
            content.config_records[_KEY]["patches"] = patches
    else:
        arrays = {str(i): Array("uint8", (len(p),), _KEY, p) for i, p in enumerate(patches)}
        content[key] = ArrayRecord(arrays)


def _attached(content: RecordDict, key: str) -> Any:
    if key in content:
        return [array.data for array in content.array_records[key].values()]
    return content[_KEY].get("patches", [])


def _size(content: RecordDict) -> int:
    inline: Any = content.get(_KEY, {}).get("patches", [])
    return sum(map(len, inline)) + sum(r.count_bytes() for r in content.array_records.values())


def _model_key(content: RecordDict) -> str:
    """The name of the largest record of arrays, which is taken for the model."""
    records = content.array_records
    keys = [
        key
        for key, record in records.items()
        if {a.stype for a in record.values()} == {"numpy.ndarray"}
    ]
    return max(keys, key=lambda key: (records[key].count_bytes(), key == "arrays"), default="")


def _identity(record: ArrayRecord) -> tuple[tuple[str, bytes], ...]:
    # Asking for Flower's object_id leaves a record that its simulation can't pickle.
    return tuple((name, array.data) for name, array in record.items())


def _model(record: ArrayRecord) -> Model:
    return {name: array.numpy() for name, array in record.items()}


def _record(model: Model) -> ArrayRecord:
    return ArrayRecord({name: Array(array) for name, array in model.items()})


def _finite(model: Model) -> bool:
    return all(np.isfinite(x).all() for x in model.values() if x.dtype.kind == "f")


def _lossy(model: Model, exact: str) -> list[str]:
    """The arrays to compress. A vector without a name may be a variance, so it stays exact."""
    return [
        name
        for name, x in model.items()
        if x.dtype.kind == "f"
        and x.ndim > name.isdecimal()
        and not (exact and re.search(exact, name))
        and np.isfinite(x).all()
    ]


def _flat(model: Model, names: Sequence[str]) -> torch.Tensor:
    return torch.from_numpy(np.concatenate([model[name].ravel() for name in names], dtype="f4"))


def _follows(new: Model, base: Model, exact: str) -> bool:
    """Whether arrays are a changed `base`, as opposed to gradients, another model or NaN."""
    shapes = [{name: x.shape for name, x in model.items()} for model in (new, base)]
    if shapes[0] != shapes[1] or not (names := _lossy(base, exact)):
        return False
    new_P = _flat(new, names)
    return bool((new_P - _flat(base, names)).norm() < new_P.norm())


def _patch(
    new: Model, base: Model, codec: str, exact: str, seed: int, memory_P: torch.Tensor | None
) -> tuple[bytes, torch.Tensor]:
    """The encoded change, and the new error memory."""
    names = _lossy(base, exact)
    change_P = _flat(new, names) - _flat(base, names)
    memory_P = memory_P if memory_P is not None and memory_P.shape == change_P.shape else None
    tensors, memory_P = UpdateCodec(codec).encode(change_P, memory_P, seed)
    parts = [x.numpy() for x in tensors], [new[name] for name in base if name not in names]
    data = msgspec.msgpack.encode([[(x.dtype.str, x.tobytes()) for x in part] for part in parts])
    return data, memory_P


def _patched(base: Model, patch: bytes, codec: str, exact: str) -> Model:
    parts = msgspec.msgpack.decode(patch, type=list[list[tuple[str, bytearray]]])
    coded, kept = ([np.frombuffer(data, dtype) for dtype, data in part] for part in parts)
    names = _lossy(base, exact)
    sizes = [base[name].size for name in names]
    change_P = UpdateCodec(codec).decode([torch.from_numpy(x) for x in coded], sum(sizes))
    new = dict(zip((name for name in base if name not in names), kept, strict=True))
    for name, change in zip(names, change_P.split(sizes), strict=True):
        new[name] = (base[name].ravel() + change.numpy()).astype(base[name].dtype)
    return {name: new[name].reshape(x.shape) for name, x in base.items()}
