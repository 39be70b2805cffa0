"""Whether two passes have given the same tensors.

A tensor of more than 1,021 values is compared by its *sketch*: all its values, unrounded, are added
with random signs into 1,021 sums. Sketches keep distances within a few percent, and add like the
tensors. So a check needs no second gradient in memory, and little travels.
"""

from __future__ import annotations

import functools
import math
import threading
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F

from thinwire._base.devices import spare_memory
from thinwire.share._errors import UndividableError
from thinwire.share._script.full_gpu import on_device_or_cpu
from thinwire.share._script.marks import Path, name_of

WIDTH = 1021
"""A prime, so that the columns of a weight are spread over the sums."""

_FLOOR = 0.02
"""A gradient below this part of the typical one may be all rounding, as a key's bias is."""


_NOISE_FACTOR = 3.0
"""How many times its own noise a tensor may be off."""

_SIZE_LIMIT = math.log(1.5)
_OFF_IN_SIZE = 0.1
"""The part of the tensors whose size may be off by more than that factor."""

FEW = 16
"""With fewer values, a tensor's size and its noise are much a matter of chance."""

_LINES = 4096

_SMALL = 1 << 18
"""The values up to which a GPU spends more on a tensor's launches than on its sums."""

_FOR_WAITING = 4 * 4 * _LINES * WIDTH
"""The bytes of the most small tensors that wait, with the three copies that their sums take."""


@dataclass(frozen=True)
class Sketch:
    """Several tensors, one in each row of `rows`. An absent gradient is zeros."""

    rows: torch.Tensor
    names: list[str]
    counts: list[int]

    @staticmethod
    def of(tensors: Mapping[str, torch.Tensor | None], scale: float = 1.0) -> Sketch:
        """Sketch the tensors, divided by `scale`."""
        sums = SketchBuilder({name: 1 if x is None else x.numel() for name, x in tensors.items()})
        for name, tensor in tensors.items():
            sums.add(name, tensor, may_change=False)
        return sums.sketch(scale)

    @property
    def is_finite(self) -> bool:
        """Whether no tensor has NaN or infinity in it."""
        return bool(self.rows.isfinite().all())

    def rows_for(self, other: Sketch) -> torch.Tensor:
        """The rows that have the names of another sketch. An absent one is zeros."""
        rows = dict(zip(self.names, self.rows.cpu(), strict=True))
        zeros = torch.zeros(WIDTH, device="cpu")
        return torch.stack([rows.get(name, zeros) for name in other.names] or [zeros])

    def mismatch(
        self, terms: Sequence[torch.Tensor], epsilon: float, noise: torch.Tensor | None = None
    ) -> str:
        """How the sum of other sketches' rows differs from these. Empty if only by rounding.

        Args:
            terms: The rows of each other sketch.
            epsilon: The rounding error of the narrowest type that either side has used.
            noise: For each row, how far other rounding errors are seen to move it.
        """
        if not self.names:
            return ""
        expected = self.rows.cpu().double()
        stacked = torch.stack(list(terms)).cpu().double()
        errors = stacked.sum(0) - expected
        if not errors.isfinite().all():
            return "some values aren't finite"
        # Where the terms cancel, rounding goes by their sizes and not by that of the sum.
        sizes = expected.norm(dim=1)
        if len(terms) > 1:
            sizes = sizes.maximum(stacked.norm(dim=2).amax(0))
        sizes = sizes + self._floors(sizes)
        usual = tolerance(epsilon) * sizes
        allowed = usual if noise is None else usual.maximum(_NOISE_FACTOR * noise)
        distances = errors.norm(dim=1)
        worst = int((distances / allowed).argmax())
        if distances[worst] > allowed[worst]:
            return f"{self.names[worst]} differs by {_percent(distances[worst] / sizes[worst])}"
        # Rounding errs in all directions, and a wrong factor in one. Noisy tensors would hide it.
        calm = allowed <= usual
        factor = float((errors * expected)[calm].sum() / sizes[calm].square().sum())
        limit = tolerance(epsilon) / 5
        if noise is not None and calm.any():
            limit = max(limit, float(noise[calm].norm() / sizes[calm].norm()))
        return (
            f"all values are about {1 + factor:.4g} times as large" if abs(factor) > limit else ""
        )

    def mismatch_in_size(self, rows: torch.Tensor, usual: torch.Tensor, moved: torch.Tensor) -> str:
        """How the sizes of another sketch's rows differ from these. Empty if only by rounding.

        Rounding may turn a gradient into another direction altogether, so that no distance tells
        anything. Its size stays within a third even then, unless it has only a few values.

        Args:
            rows: The other sketch's.
            usual: Those of one pass.
            moved: Those of the same pass with other rounding errors.
        """
        sizes = torch.stack([x.cpu().double().norm(dim=1) for x in (self.rows, rows, usual, moved)])
        logs = (sizes + self._floors(sizes[0])).log()
        changes = logs[1] - logs[0]
        noise = (logs[3] - logs[2]).abs().nan_to_num(posinf=0.0)
        is_judged = (sizes.new_tensor(self.counts) >= FEW) & (sizes[:2].amax(0) > 0)
        is_off = is_judged & (changes.abs() > (_NOISE_FACTOR * noise).clamp(min=_SIZE_LIMIT))
        if is_off.sum() <= _OFF_IN_SIZE * is_judged.sum():
            return ""
        worst = int((changes.abs() * is_off).argmax())
        return f"{self.names[worst]} is {math.exp(changes[worst]):.2g} times as large"

    def noisier_half(self, noise: torch.Tensor) -> torch.Tensor:
        """A mask of the rows that noise moves most for their size, with half of all values."""
        sizes = self.rows.cpu().double().norm(dim=1)
        order = (noise / (sizes + self._floors(sizes))).argsort(descending=True)
        counts = sizes.new_tensor(self.counts)[order]
        return (counts.cumsum(0) - counts < counts.sum() / 2)[order.argsort()]

    def _floors(self, sizes: torch.Tensor) -> torch.Tensor:
        roots = sizes.new_tensor(self.counts).sqrt()
        typical = (sizes / roots)[sizes > 0].quantile(0.5) if sizes.any() else 0.0
        return _FLOOR * typical * roots + 1e-30


class SketchBuilder:
    """Builds a sketch from tensors that come one by one, without waiting for their device.

    A GPU's small tensors wait, and those of one shape then share their kernels.

    Args:
        counts: Each tensor's name and number of values.
    """

    def __init__(self, counts: Mapping[str, int]):
        self.counts = counts
        self._folded: list[tuple[Sequence[str], torch.Tensor]] = []
        self._waiting: dict[object, list[tuple[str, torch.Tensor]]] = defaultdict(list)
        self._num_waiting = 0
        self._spare: dict[torch.device, int] = {}
        self._reached: dict[str, None] = {}
        self._lock = threading.Lock()  # autograd has a thread for each device

    def add(self, name: str, tensor: torch.Tensor | None, may_change: bool = True) -> None:
        """Add to the tensor of this name. Without `may_change`, it must last until `sketch`."""
        if tensor is not None and tensor.layout != torch.strided:
            raise UndividableError(f"{name} is sparse", "sparse=False would help")
        if tensor is None or not tensor.numel():
            return
        self._reached[name] = None
        tensor = tensor.detach()
        is_output = name.startswith("output")
        if is_output or tensor.is_cpu or tensor.numel() > _SMALL or self._is_full(tensor.device):
            stack = tensor[None]
            sums = on_device_or_cpu(lambda place: _fold(stack.to(place), is_output), stack.device)
            self._folded.append(([name], sums))
            return
        with self._lock:
            kind = tensor.device, tensor.dtype, tensor.shape
            self._waiting[kind].append((name, tensor.clone() if may_change else tensor))
            self._num_waiting += tensor.numel()
            if self._num_waiting >= _LINES * WIDTH:
                self._fold_waiting()

    @property
    def reached(self) -> list[str]:
        """The names to which something was added."""
        return list(self._reached)

    def sketch(self, scale: float = 1.0, names: Iterable[str] | None = None) -> Sketch:
        """The sums so far, divided by `scale`. Blocks."""
        names = list(self.counts if names is None else names)
        self._fold_waiting()
        positions = {name: index for index, name in enumerate(names)}
        # The last row takes what isn't asked for.
        rows = torch.zeros(len(names) + 1, WIDTH, dtype=torch.float32, device="cpu")
        for device in dict.fromkeys(sums.device for _, sums in self._folded):
            folded = [pair for pair in self._folded if pair[1].device == device]
            places = [positions.get(name, len(names)) for group, _ in folded for name in group]
            sums = torch.cat([sums for _, sums in folded]).cpu()
            rows.index_add_(0, torch.tensor(places, device="cpu"), sums)
        return Sketch(rows[:-1] / scale, names, [max(1, self.counts[name]) for name in names])

    def _is_full(self, device: torch.device) -> bool:
        """Whether waiting tensors could take the memory that the recorded pass itself needs."""
        if device not in self._spare:
            self._spare[device] = spare_memory(device)
        return self._spare[device] < _FOR_WAITING

    def _fold_waiting(self) -> None:
        for pairs in self._waiting.values():
            names, tensors = zip(*pairs, strict=True)
            self._folded.append((names, _fold(torch.stack(tensors), is_output=False)))
        self._waiting.clear()
        self._num_waiting = 0


def tolerance(epsilon: float) -> float:
    """The relative error that rounding may cause in one gradient of a deep model.

    >>> [round(tolerance(torch.finfo(x).eps), 3) for x in (torch.float32, torch.bfloat16)]
    [0.005, 0.177]
    """
    # A rounding error switches a few ReLUs on or off, which goes with its square root.
    return min(0.2, max(0.005, 2 * math.sqrt(epsilon)))


def _percent(share: Any) -> str:
    return f"{100 * float(share):.3g} %" if share < 9 else "far more than its size"


def gradient_name(path: Path) -> str:
    """What a sketch calls a parameter's gradient."""
    return f"the gradient of {name_of(path)}"


def _fold(stacked: torch.Tensor, is_output: bool) -> torch.Tensor:
    """A row of sums for each tensor of a stack."""
    if stacked.is_complex():
        stacked = torch.view_as_real(stacked.resolve_conj())
    flat = stacked.reshape(len(stacked), -1)
    signs = _signs(flat.device, (flat.shape[1] // WIDTH).bit_length())
    is_plain = type(flat) is torch.Tensor and flat.is_cpu and flat.dtype == torch.float32
    if is_plain and not is_output:
        return _fold_without_copies(flat.numpy(force=True), signs.numpy()[:, 0])
    sums = []
    for index, chunk in enumerate(flat.split(_LINES * WIDTH, dim=1)):
        lines = F.pad(chunk.float(), (0, -chunk.shape[1] % WIDTH)).view(len(flat), -1, WIDTH)
        if is_output:  # the huge values by which models mask their scores would hide all others
            lines = lines.masked_fill(lines.abs() > 1e8, 0)
        sums.append((lines * signs[index * _LINES :][: lines.shape[1]]).sum(1))
    return functools.reduce(torch.add, sums)


def _fold_without_copies(values: np.ndarray, signs: np.ndarray) -> torch.Tensor:
    """On a CPU, the padded copy and the products take several times as long as one reading."""
    num_lines, rest = divmod(values.shape[1], WIDTH)
    lines = values[:, : num_lines * WIDTH].reshape(len(values), num_lines, WIDTH)
    with np.errstate(all="ignore"):  # a GradScaler's gradients overflow on purpose
        sums = np.einsum("i,kij->kj", signs[:num_lines], lines)
        sums[:, :rest] += signs[num_lines] * values[:, num_lines * WIDTH :]
    return torch.from_numpy(sums)


@functools.cache
def _signs(device: torch.device, bits: int) -> torch.Tensor:
    """Each longer column begins with the shorter ones."""
    signs = 2 * np.random.RandomState(0).randint(2, size=(1 << bits, 1)) - 1
    with torch.inference_mode(False):
        return torch.from_numpy(signs.astype(np.float32)).to(device)
