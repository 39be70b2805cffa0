"""Random numbers: a seed for each piece, and the script's own generators as under `python`.

On a CPU, dropout draws from the generator that also shuffles the data. A host that computes fewer
rows would get other batches from then on, so it skips the numbers that the other rows would draw.
The same holds on a GPU for a script that draws its batches there.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch

from thinwire.share._errors import MalformedError
from thinwire.share._kernels import kernels
from thinwire.share._script.trees import tensors_of

_WORDS = 624
_MAX_TWISTS = 1 << 23

_COUNTED_SHAPES = 3
"""The shapes of a batch for each of which one call stays whole, so that its draws are counted."""

_TWISTER = np.dtype(
    [("seed", "u8"), ("left", "i4"), ("seeded", "i4"), ("next", "u8"), ("words", "u8", _WORDS)]
)
"""The start of `torch.get_rng_state()`, which torch keeps for the sake of old checkpoints."""


class Generators:
    """The states of Python's, numpy's and torch's global generators at one moment."""

    def __init__(self, device: torch.device):
        self._device = device
        self._kind = device.type
        self._python = random.getstate()
        self._numpy = np.random.get_state()
        self._host = torch.get_rng_state()
        self._card = None
        if device.type != "cpu":
            self._card = torch.get_device_module(device).get_rng_state(device)
        # A model may lie on several GPUs. As bytes, these travel without a copy to the device.
        self._further = {
            index: generator.get_state().numpy().tobytes()
            for index, generator in enumerate(_gpu_generators(device))
            if index != device.index
        }

    @property
    def is_of_cpu(self) -> bool:
        """Whether the host that these come from computes on its CPU."""
        return self._kind == "cpu"

    def restore(self) -> None:
        """Go back to that moment."""
        random.setstate(self._python)
        np.random.set_state(self._numpy)
        torch.set_rng_state(self._host)
        if self._card is not None:
            torch.get_device_module(self._device).set_rng_state(self._card, self._device)
        for index, state in self._further.items():
            _gpu_generators(self._device)[index].set_state(_from_bytes(state))

    def imitate(self, seed: int | None = None) -> Generators:
        """On a joiner, take the first host's states. Returns this.

        A device of another kind can't draw the same numbers. It gets the seed, if there is one.
        In any case, each imitation of these states draws the same numbers.
        """
        self._host = self._host.cpu()
        is_alike = self._kind == self._device.type
        self._card = self._card.cpu() if self._card is not None and is_alike else None
        self._further = {}
        seed_torch(seed or 0, self._device)  # for the generators that have no state to take
        self.restore()
        if seed is not None and not is_alike:
            seed_torch(seed, self._device)
        return self

    def moves(self) -> dict[str, Any]:
        """As plain values, the states that have moved since `imitate` and suit the first host."""
        now = Generators(self._device)
        moves: dict[str, Any] = {}
        if now._python != self._python:
            moves["python"] = now._python
        if _plain(now._numpy) != _plain(self._numpy):
            moves["numpy"] = _plain(now._numpy)
        pairs = {"host": (self._host, now._host), "card": (self._card, now._card)}
        for name, (before, later) in pairs.items() if self._kind == self._device.type else ():
            if before is not None and later is not None and not torch.equal(before, later):
                moves[name] = later.numpy().tobytes()
        return moves

    def advance(self, moves: dict[str, Any]) -> None:
        """Go on from where a joiner's `moves` have left the generators."""
        try:
            if "python" in moves:
                kind, words, gaussian = moves["python"]
                random.setstate((kind, tuple(words), gaussian))
            if "numpy" in moves:
                np.random.set_state(tuple(moves["numpy"]))
            if "host" in moves:
                torch.set_rng_state(_from_bytes(moves["host"]))
            if "card" in moves and self._card is not None:
                module = torch.get_device_module(self._device)
                module.set_rng_state(_from_bytes(moves["card"]), self._device)
        except (TypeError, ValueError, LookupError, OverflowError, RuntimeError):
            raise MalformedError("a malformed state of a generator") from None

    def count_draws(self) -> int | None:
        """The numbers that torch's generator for the CPU has given since. None if it was seeded."""
        before = _fields(self._host)
        now = _fields(torch.get_rng_state())
        twists = 0
        if (before["words"] != now["words"]).any():
            if before["seed"] != now["seed"] or not (loops := kernels()):
                return None
            words, later = (fields["words"].astype(np.uint32) for fields in (before, now))
            twists = loops.count_twists(words, later, _MAX_TWISTS)
        draws = twists * _WORDS + int(before["left"]) - int(now["left"])
        return draws if draws >= 0 and twists < _MAX_TWISTS else None

    def skip_to(self, draws: int) -> None:
        """Put torch's generator for the CPU where it is so many numbers after that moment."""
        if not draws or not (loops := kernels()):
            return
        state = self._host.clone()
        fields = _fields(state)
        twists, position = divmod(_WORDS - int(fields["left"]) + draws, _WORDS)
        words = fields["words"].astype(np.uint32)
        loops.count_twists(words, np.zeros_like(words), twists)
        fields["words"] = words
        fields["next"] = position + 1
        fields["left"] = _WORDS - position
        torch.set_rng_state(state)


def _fields(state: torch.Tensor) -> Any:
    return state.numpy()[: _TWISTER.itemsize].view(_TWISTER)[0]


def _gpu_generators(device: torch.device) -> Sequence[torch.Generator]:
    """The global ones of all GPUs of this kind, if torch shows them. Using one opens no GPU."""
    if device.type in ("cpu", "meta"):
        return ()
    return getattr(torch.get_device_module(device), "default_generators", ())


def global_seed(device: torch.device) -> int:
    """The last seed of the generator from which torch draws on this device."""
    generators = _gpu_generators(device)
    return generators[device.index or 0].initial_seed() if generators else torch.initial_seed()


def generator_digests(device: torch.device) -> list[int]:
    """For each global generator, a number that stands for its state."""
    states = [torch.get_rng_state()]
    if device.type not in ("cpu", "meta"):
        with contextlib.suppress(RuntimeError, AttributeError):  # as while a graph is captured
            on_gpus = [generator.get_state() for generator in _gpu_generators(device)]
            states += on_gpus or [torch.get_device_module(device).get_rng_state(device)]
    twister: Any = np.random.get_state(legacy=False)
    words = tuple(np.asarray(part).tobytes() for part in twister["state"].values())
    # All GPUs begin in the same state, so a number also says whose state it is.
    digests = [hash((place, state.numpy().tobytes())) for place, state in enumerate(states)]
    return [hash(random.getstate()), hash(words), *digests]


def python_generators() -> Any:
    """The states of Python's and numpy's global generators, as plain values."""
    return random.getstate(), _plain(np.random.get_state())


def _plain(state: Any) -> tuple[Any, ...]:
    return state[0], state[1].tolist(), *state[2:]


def _from_bytes(state: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(memoryview(state)), dtype=torch.uint8)


def seed_torch(seed: int, device: torch.device) -> None:
    """Seed torch's global generators on the CPU, and on all devices of this kind."""
    torch.default_generator.manual_seed(seed)
    if generators := _gpu_generators(device):
        for generator in generators:
            generator.manual_seed(seed)
    elif device.type != "cpu":
        module: Any = torch.get_device_module(device)
        getattr(module, "manual_seed", torch.manual_seed)(seed)


@contextlib.contextmanager
def seeded(seed: int, device: torch.device, choices: Any = None) -> Iterator[None]:
    """Draw from this seed, and leave the generators as they were.

    `choices` are the first host's `python_generators`, where a call draws once for all its rows.
    """
    before = Generators(device)
    random.seed(seed)
    np.random.seed(seed % 2**32)
    if choices is not None:
        random.setstate(choices[0])
        np.random.set_state(choices[1])
    seed_torch(seed, device)
    try:
        yield
    finally:
        before.restore()


class Draws:
    """How many numbers a whole call draws on the CPU, by the shapes of its inputs."""

    def __init__(self) -> None:
        self._by_shapes: dict[object, int | None] = {}

    def wants(self, inputs: Any) -> bool:
        """Whether to count this call undivided. Beyond a few shapes, the count goes by the rows."""
        return _shapes(inputs) not in self._by_shapes and len(self._by_shapes) < _COUNTED_SHAPES

    def note(self, before: Generators, inputs: Any) -> None:
        """Count after an undivided call."""
        self._by_shapes[_shapes(inputs)] = before.count_draws()

    def skip(self, before: Generators, inputs: Any, share: float) -> None:
        """After a call on this share of the rows, move on as if it had had all of them."""
        if _shapes(inputs) in self._by_shapes:
            before.skip_to(self._by_shapes[_shapes(inputs)] or 0)
        else:
            before.skip_to(round((before.count_draws() or 0) / share))


class GpuDraws:
    """How far a whole call moves the offset of a GPU's generator, by the shapes of its inputs.

    Each kernel has its own rule for that, so a part's step says nothing about the whole's.

    Attributes:
        is_exact: Whether the generator is known to stand where it would under `python`.
    """

    def __init__(self) -> None:
        self.is_exact = True
        self._wholes: dict[object, int] = {}
        self._parts: dict[object, int] = {}

    def wants(self, inputs: Any) -> bool:
        """Whether to count this call undivided."""
        is_new = _shapes(inputs) not in self._wholes and len(self._wholes) < _COUNTED_SHAPES
        return self.is_exact and is_new and any(self._wholes.values())

    @contextlib.contextmanager
    def counting(self, device: torch.device, inputs: Any) -> Iterator[None]:
        """Around an undivided call."""
        generators = _gpu_generators(device)
        if not (generators and self.is_exact):
            yield
            return
        generator = generators[device.index or 0]
        start = generator.get_offset()
        yield
        if _shapes(inputs) in self._wholes or len(self._wholes) < _COUNTED_SHAPES:
            step = generator.get_offset() - start
            self.is_exact = self._wholes.setdefault(_shapes(inputs), step) == step

    @contextlib.contextmanager
    def skipping(self, device: torch.device, inputs: Any, rows: int) -> Iterator[None]:
        """Around a call on so many of the rows. Moves on as if it had had all of them."""
        generators = _gpu_generators(device)
        if not (generators and self.is_exact):
            self.is_exact = False
            yield
            return
        generator = generators[device.index or 0]
        start = generator.get_offset()
        yield
        step = generator.get_offset() - start
        whole = self._wholes.get(_shapes(inputs), 0)
        if step or whole:
            # With LayerDrop or experts, equal shapes don't draw equally much.
            usual = self._parts.setdefault((_shapes(inputs), rows), step)
            self.is_exact = 0 <= step == usual <= whole
        if self.is_exact:
            generator.set_offset(start + whole)


def _shapes(inputs: Any) -> object:
    return tuple(tensor.shape for tensor in tensors_of(inputs))
