"""The arithmetic of a federated round: who trains, what travels, and the server's step.

Nothing here blocks. The methods `fedavg` and `astw` use it between ranks, and `thinwire.federated`
for clients that come and go.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import TypeAlias, TypeVar

import torch
from torch import nn

from thinwire import compress
from thinwire._base.torch_internals import NormBase
from thinwire.compress import cost
from thinwire.errors import InputError
from thinwire.gossip.peers import shuffled
from thinwire.seeds import seed_for
from thinwire.wire.base import Work
from thinwire.wire.packet import Packet

Tensors: TypeAlias = tuple[torch.Tensor, ...]
_T = TypeVar("_T")

SERVER_RATES = {"mean": 1.0, "momentum": 1.0, "nesterov": 0.7, "adam": 0.01}
"""The server's optimizers, with their default learning rates."""


def choose(clients: Sequence[_T], count: int, seed: int, number: int) -> list[_T]:
    """Up to `count` clients for a round, in their given order; the same on every machine."""
    order = shuffled(len(clients), seed_for(seed, "clients", number))
    return [clients[i] for i in sorted(order[:count])]


def norm_statistics(model: nn.Module) -> list[torch.Tensor]:
    """The running statistics and batch counters of a model's normalisation layers."""
    norms = [each for each in model.modules() if isinstance(each, NormBase)]
    return [buffer for norm in norms for buffer in norm.buffers(recurse=False)]


def _by_kind(tensors: Sequence[torch.Tensor]) -> list[list[torch.Tensor]]:
    groups = [[x for x in tensors if x.is_floating_point() is kind] for kind in (True, False)]
    return [group for group in groups if group]


def pack(tensors: Sequence[torch.Tensor]) -> Tensors:
    """Exact copies in at most two vectors: the floats, in float32 or wider, then the integers."""
    vectors = []
    for group in _by_kind(tensors):
        least = torch.float32 if group[0].is_floating_point() else torch.int64
        dtype = functools.reduce(torch.promote_types, (x.dtype for x in group), least)
        vectors.append(torch.cat([x.detach().reshape(-1).to(dtype) for x in group]))
    return tuple(vectors)


def unpack(vectors: Sequence[torch.Tensor], tensors: Sequence[torch.Tensor]) -> None:
    """Write what `pack` gave into the tensors, which keep their shapes and dtypes."""
    for vector, group in zip(vectors, _by_kind(tensors), strict=True):
        parts = vector.to(group[0].device).split([x.numel() for x in group])
        for x, part in zip(group, parts, strict=True):
            x.data.copy_(part.view(x.shape))


class Mean:
    """A running weighted mean of tuples of vectors; exact where all clients agree.

    >>> mean = Mean()
    >>> mean.add([torch.tensor([0.0]), torch.tensor([7])], weight=900)
    >>> mean.add([torch.tensor([5.0]), torch.tensor([1])], weight=100)
    >>> mean.result()
    (tensor([0.5000]), tensor([6]))
    """

    def __init__(self) -> None:
        self.weight = 0.0
        self._means: list[torch.Tensor] = []
        self._floats: list[bool] = []

    def add(self, vectors: Sequence[torch.Tensor], weight: float) -> None:
        """Take one client's vectors, which are neither kept nor written."""
        if not self.weight:
            self._floats = [x.is_floating_point() for x in vectors]
            self._means = [
                x.to(torch.promote_types(x.dtype, torch.float32), copy=True) for x in vectors
            ]
            for i, x in enumerate(vectors):
                if not self._floats[i]:  # float64 holds them exactly, but not every device has it
                    self._means[i] = (x if x.is_meta else x.cpu()).double()
        else:
            for mean, x in zip(self._means, vectors, strict=True):
                mean.lerp_(x.to(mean.device).to(mean.dtype), weight / (self.weight + weight))
        self.weight += weight

    def result(self) -> Tensors:
        """The means; those of integers are rounded."""
        pairs = zip(self._means, self._floats, strict=True)
        return tuple(mean if is_float else mean.round().long() for mean, is_float in pairs)


class ServerOptimizer:
    """Moves the global parameters toward the clients' mean, by d = mean − x.

    "mean" adds d (FedAvg). "momentum" (FedAvgM) and "nesterov" (DiLoCo) are SGD on −d. "adam" is
    FedAdam (Reddi et al. 2021) with β₂ = 0.99, τ = 0.001 and no bias correction. Buffers must not
    pass through it: a step beyond the mean can make a variance negative.

    Attributes:
        state: the moments, for checkpoints.
    """

    def __init__(self, name: str = "mean", lr: float | None = None, momentum: float = 0.9):
        self._name, self._momentum = name, momentum
        self._lr = SERVER_RATES[name] if lr is None else lr
        self.state: dict[str, torch.Tensor] = {}

    def step(self, params_P: torch.Tensor, mean_P: torch.Tensor) -> torch.Tensor:
        """The new parameters; neither argument is written."""
        if self._name == "mean":
            return mean_P if self._lr == 1 else params_P.lerp(mean_P, self._lr)
        change_P, state, beta = mean_P - params_P, self.state, self._momentum
        state["first"] = direction_P = change_P + beta * state.get("first", 0.0)
        if self._name == "nesterov":
            direction_P = change_P.add(direction_P, alpha=beta)
        elif self._name == "adam":
            state["second"] = 0.01 * change_P.square() + 0.99 * state.get("second", 0.0)
            direction_P = (1 - beta) * direction_P / (state["second"].sqrt() + 1e-3)
        return params_P.add(direction_P, alpha=self._lr)


_SPARSE: dict[str, Callable[[float, int], compress.Codec]] = {
    "topk": lambda density, _: compress.packed(compress.topk(density), values="bf16"),
    "randk": compress.randk,
}
_CASTS = ("int8", "fp16", "bf16")


class UpdateCodec:
    """Compresses changes of a model. Its only state is the error memory, which the caller keeps.

    Args:
        text: "topk:DENSITY", "randk:DENSITY", "sign", "int8", "fp16" or "bf16".

    >>> codec = UpdateCodec("topk:0.5")
    >>> sent, memory = codec.encode(torch.tensor([3.0, -1.0]), None, seed=0)
    >>> codec.decode(sent, 2), memory
    (tensor([3., 0.]), tensor([ 0., -1.]))
    """

    def __init__(self, text: str):
        self._name, _, self._density = text.strip().lower().partition(":")
        try:
            self._decoder = self._codec(0)
        except (KeyError, ValueError):
            raise InputError(
                f"codec = {text!r}; valid: topk:DENSITY or randk:DENSITY (above 0 and at most 1, "
                f"as in topk:0.01), sign, {', '.join(_CASTS)}"
            ) from None

    def _codec(self, seed: int) -> compress.Codec:
        if self._density or self._name not in ("sign", *_CASTS):
            return _SPARSE[self._name](float(self._density), seed)
        return compress.sign() if self._name == "sign" else compress.cast(self._name)

    def work(self, numel: int) -> Work:
        """What encoding costs on the virtual cluster."""
        return (cost.selection_work if self._name in _SPARSE else cost.quantise_work)(numel)

    def encode(
        self, change_P: torch.Tensor, memory_P: torch.Tensor | None, seed: int
    ) -> tuple[Tensors, torch.Tensor]:
        """Tensors to send, of dtypes that numpy has, and the new error memory.

        Raises:
            NonFiniteError: the change is NaN or infinite somewhere.
        """
        codec = compress.feedback(self._codec(seed))
        state = codec.init(change_P)
        if memory_P is not None:
            state.memory.copy_(memory_P)
        sent = codec.encode(change_P, state).buffers
        return _viewed(sent, torch.bfloat16, torch.int16), state.memory

    def decode(self, tensors: Sequence[torch.Tensor], numel: int) -> torch.Tensor:
        """The change that `encode` sent.

        Raises:
            InputError: the tensors are not this codec's, or stand for another size.
        """
        try:
            # The declared size is checked first, because decoding allocates it.
            if self._name in _CASTS or int(tensors[-1][0]) == numel:
                found = self._decoder.decode(Packet(_viewed(tensors, torch.int16, torch.bfloat16)))
                if found.shape == (numel,):
                    return found
        except (ValueError, IndexError, RuntimeError, TypeError) as error:
            raise InputError(f"not a {self._name} update: {error}") from None
        raise InputError(f"not a {self._name} update of {numel:,} values")


def _viewed(tensors: Sequence[torch.Tensor], old: torch.dtype, new: torch.dtype) -> Tensors:
    return tuple(x.view(new) if x.dtype == old else x for x in tensors)
