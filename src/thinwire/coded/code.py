"""A coded matrix: its rows spread over machines so that the answers of any k give all of them."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache

import numpy as np
import torch

from thinwire.coded._layout import MAX_PATTERNS, Layout, Solver
from thinwire.coded._slabs import Sums, stacked
from thinwire.errors import InputError, ThinwireError

_LOST = -1
_WIDER = {torch.bfloat16: torch.float32, torch.float16: torch.float32}
"""Sums of half precision are made and kept in single precision."""

_SMALL = {torch.int8: torch.int32, torch.uint8: torch.int32, torch.int16: torch.int32}


_PRODUCT = 3
"""Roundings that the error of a product of some hundred terms is worth."""


def _widened(numbers: torch.Tensor) -> torch.Tensor:
    return numbers.detach().to({**_WIDER, **_SMALL}.get(numbers.dtype, numbers.dtype))


def _rows(matrix: torch.Tensor, begin: int, count: int) -> torch.Tensor:
    """So many rows; those beyond the matrix's end are zero."""
    part = matrix[begin : begin + count]
    missing = count - len(part)
    return torch.cat([part, part.new_zeros(missing, *part.shape[1:])]) if missing else part


@lru_cache(maxsize=256)
def _encoding(
    layout: Layout, machines: tuple[int, ...], whole: int
) -> tuple[Sums, Sums, list[int]]:
    """These machines' sums over the whole slabs, over the one after them, and the rows of each."""
    made = [(layout.made or layout.sums)[i] for i in machines]
    rows = list(stacked(made).rows())
    body = Sums.of([[term for term in row if term[0] < whole] for row in rows])
    rest = Sums.of([[(0, weight) for slab, weight in row if slab == whole] for row in rows])
    return body, rest, [len(part) for part in made]


class NotEnoughAnswersError(ThinwireError):
    """Fewer machines answered than the code needs: names those that did and those that did not.

    Args:
        message: the whole text for the user.
        answered: machines that answered.
        missing: those that did not.
    """

    def __init__(self, message: str, answered: tuple[int, ...] = (), missing: tuple[int, ...] = ()):
        super().__init__(message)
        self.answered = answered
        self.missing = missing


@dataclass(frozen=True)
class Code:
    """How the rows of a matrix are coded over n machines; `make_code` makes and checks one.

    Machine i holds `encode(matrix)[i]`, which is linear in the matrix. It multiplies that by
    whatever the matrix would be multiplied by, and `decode` gives the whole product from any k
    answers. Updates keep the code: each machine encodes its own part of them.

    Args:
        layout: which machine holds which sums.
        rows: of the matrix, 1 or more.

    >>> from thinwire.coded import make_code
    >>> code = make_code("circular", rows=512, k=4, s=2)
    >>> matrix = torch.arange(512.0)[:, None]
    >>> answers = dict(enumerate(code.encode(matrix)))
    >>> del answers[0], answers[3]
    >>> torch.allclose(code.decode(answers), matrix, atol=1e-2)
    True
    """

    layout: Layout
    rows: int

    @property
    def k(self) -> int:
        """Blocks, and answers that suffice."""
        return self.layout.k

    @property
    def s(self) -> int:
        """Machines that may be lost, any."""
        return self.layout.s

    @property
    def n(self) -> int:
        """Machines."""
        return self.layout.n

    @cached_property
    def height(self) -> int:
        """Rows of a slab."""
        return -(-self.rows // (self.layout.k * self.layout.q))

    @cached_property
    def lengths(self) -> tuple[int, ...]:
        """Rows that each machine holds."""
        return tuple(len(part) * self.height for part in self.layout.sums)

    @property
    def overhead(self) -> float:
        """How many more rows than 1/k of the matrix the busiest machine has, as a share of it."""
        return max(self.lengths) * self.k / self.rows - 1

    @property
    def worst_gain(self) -> float:
        """The largest error of a decoded number over that of an answer, whoever is lost."""
        return self.layout.worst_gain

    def predicted_error(self, dtype: torch.dtype = torch.float32) -> float:
        """The relative error of a decoded product that rounding may cause, whoever is lost: the
        gain, times that of sums of k blocks' products. 0 for integers."""
        return self.worst_gain * self._rounding(dtype)

    def is_within(self, max_error: float, dtype: torch.dtype = torch.float32) -> bool:
        """Whether the predicted error is not above this; sooner known than the error itself."""
        rounding = self._rounding(dtype)
        return not rounding or self.layout.is_within(max_error / rounding)

    def _rounding(self, dtype: torch.dtype) -> float:
        if not dtype.is_floating_point:
            return 0.0
        return _PRODUCT * torch.finfo(_WIDER.get(dtype, dtype)).eps / 2 * math.sqrt(self.k)

    def __str__(self) -> str:
        return self.describe(torch.float32)

    def describe(self, dtype: torch.dtype) -> str:
        """What it costs, and how exact it is for numbers of this type."""
        kind = str(_WIDER.get(dtype, dtype)).removeprefix("torch.")
        error = self.predicted_error(dtype)
        exact = f"so errors up to {error:.1e} in {kind}" if error else "and exact in integers"
        sample = math.comb(self.n, self.s) > MAX_PATTERNS
        return (
            f"{self.layout.name}: {self.rows} rows over {self.n} machines, any {self.s} may be "
            f"lost; {max(self.lengths)} rows a machine at most, {100 * self.overhead:.0f} % over an"
            f" even share; worst gain {self.worst_gain:.3g}{' (of a sample)' if sample else ''}, "
            f"{exact}"
        )

    def enough(self, machines: Collection[int]) -> bool:
        """Whether the answers of these suffice."""
        plain = self.layout.plain
        blocks = {plain[i] for i in machines} - {-1}
        return len(blocks) + sum(plain[i] < 0 for i in machines) >= self.k

    def encode(self, matrix: torch.Tensor) -> list[torch.Tensor]:
        """What each machine holds, (lengths[i], ...).

        Args:
            matrix: (rows, ...). Half precision gives single, small integers give int32. Plain
                blocks share the matrix's memory where they can.
        """
        return self._encode(matrix, range(self.n))

    def encode_for(self, matrix: torch.Tensor, machine: int) -> torch.Tensor:
        """What one machine holds, see `encode`."""
        return self._encode(matrix, [machine])[0]

    def _encode(self, matrix: torch.Tensor, machines: Sequence[int]) -> list[torch.Tensor]:
        if len(matrix) != self.rows:
            raise InputError(f"a matrix of {len(matrix)} rows; this code is for {self.rows}")
        matrix, plain, block = _widened(matrix), self.layout.plain, self.layout.q * self.height
        coded, found = tuple(i for i in machines if plain[i] < 0), {}
        if coded:
            matrix = matrix.contiguous()
            found = dict(zip(coded, self._sums(coded, matrix), strict=True))
        return [
            found[i] if i in found else _rows(matrix, plain[i] * block, block) for i in machines
        ]

    def _sums(self, machines: tuple[int, ...], matrix: torch.Tensor) -> list[torch.Tensor]:
        """Padding would copy the matrix, so its whole slabs are summed first, and then the rest."""
        source, height = matrix.cpu().view(self.rows, -1), self.height
        whole, width = self.rows // height, height * source.shape[1]
        body, rest, sizes = _encoding(self.layout, machines, whole)
        out, target = source.new_empty((len(body), width)), np.arange(len(body))
        body.write(out, source[: whole * height].view(whole, width), target)
        if self.rows % height:
            rest.write(out, _rows(source, whole * height, height).view(1, width), target, add=True)
        found = []
        for machine, part in zip(machines, out.to(matrix.device).split(sizes), strict=True):
            length = len(self.layout.sums[machine])
            sent = part if len(part) == length else part[:length].sub_(part[length])
            found.append(sent.view(-1, *matrix.shape[1:]))
        return found

    def decode(self, answers: Mapping[int, torch.Tensor]) -> torch.Tensor:
        """The whole product from the answers of enough machines.

        Args:
            answers: by machine, (lengths[i], ...) each.

        Returns:
            (rows, ...).

        Raises:
            NotEnoughAnswersError: too few.
            InputError: an answer of the wrong shape, naming the machine.
        """
        self._check(answers)
        sources, solver = self._decoding(frozenset(answers))
        if solver is None:
            return torch.cat([answers[i] for i in sources])[: self.rows]
        # One copy makes the solver's table. Any rows will do where it writes the lost blocks.
        filler = answers[solver.used[0]][: self.layout.q * self.height]
        joined = torch.cat([filler if i == _LOST else answers[i] for i in sources]).detach()
        table = joined.to("cpu", _WIDER.get(joined.dtype, joined.dtype)).contiguous()
        solver.solve(table.view(table.shape[0] // self.height, -1))
        return table[: self.rows].to(joined.device)

    @cached_property
    def _decoding(self) -> Callable[[frozenset[int]], tuple[list[int], Solver | None]]:
        return lru_cache(MAX_PATTERNS)(self._find_decoding)

    def _find_decoding(self, machines: frozenset[int]) -> tuple[list[int], Solver | None]:
        """The machines whose answers make the solver's table, in order; the solver, if any."""
        answered = sorted(machines)
        if not self.enough(machines):
            missing = tuple(i for i in range(self.n) if i not in machines)
            raise NotEnoughAnswersError(
                f"need {self.k} results, have {len(machines)} (machines {answered}); "
                f"machines {list(missing)} did not answer",
                tuple(answered),
                missing,
            )
        plain = self.layout.plain
        there = {plain[i]: i for i in reversed(answered) if plain[i] >= 0}
        sources = [there.get(j, _LOST) for j in range(self.k)]
        lost = [j for j in range(self.k) if j not in there]
        if not lost:
            return sources, None
        solver = self.layout.solver(lost, [i for i in answered if plain[i] < 0])
        return [*sources, *solver.used], solver

    def suspects(self, answers: Mapping[int, torch.Tensor], tolerance: float) -> list[int]:
        """Machines without whose answers the others agree; empty where all agree, or where no
        one machine is to blame.

        One wrong answer among k + 2 is found. Among k + 1 all are suspects, and of two wrong ones
        none may be.

        Args:
            answers: as of `decode`, of more than k machines.
            tolerance: by how much an answer may differ, relative to the largest number.
        """
        if self.agrees(answers, tolerance):
            return []
        rest = {i: {j: part for j, part in answers.items() if j != i} for i in sorted(answers)}
        return [i for i, some in rest.items() if self.enough(some) and self.agrees(some, tolerance)]

    def agrees(self, answers: Mapping[int, torch.Tensor], tolerance: float) -> bool:
        """Whether the answers are those to one product, see `suspects`."""
        parts = self.encode(self.decode(answers))
        most = tolerance * max(float(part.abs().max()) for part in parts)
        return all(float((parts[i] - part).abs().max()) <= most for i, part in answers.items())

    def _check(self, answers: Mapping[int, torch.Tensor]) -> None:
        lengths, first = self.lengths, None
        for machine, answer in answers.items():
            if not 0 <= machine < len(lengths):
                raise InputError(f"an answer of machine {machine}; there are 0..{self.n - 1}")
            rows, *rest = answer.shape
            if rows != lengths[machine]:
                raise InputError(
                    f"machine {machine} answered {rows} rows; {lengths[machine]} were expected"
                )
            first = first or (rest, answer.dtype)
            if (rest, answer.dtype) != first:
                raise InputError(
                    f"machine {machine} answered rows of {rest}, {answer.dtype}; others {first}"
                )
