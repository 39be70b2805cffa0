"""The weights of one layer as the master handles them: encoded, multiplied, decoded, restored."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, TypedDict

import torch

from thinwire.coded._messages import Request
from thinwire.coded._operators import LayerOperator, TransposedMatmul, int8_digits
from thinwire.coded._pool import Pool
from thinwire.coded._share import Factors, sgd_step
from thinwire.coded.code import Code, NotEnoughAnswersError
from thinwire.coded.table import CODES, make_code
from thinwire.errors import InputError, ThinwireError
from thinwire.seeds import generator_for

_TOLERANCE = 1e-4
"""How much blocks may drift apart by rounding in a long training, relative."""


class CodeOptions(TypedDict, total=False):
    """How a layer is coded, beside k.

    Attributes:
        s: workers that may be lost, any; 2 by default.
        code: a key of `CODES`; "circular" by default.
        max_overhead: see `make_code`.
        max_error: see `make_code`.
    """

    s: int
    code: str
    max_overhead: float
    max_error: float


class CodedWeights:
    """One layer's weights at the workers.

    Args:
        pool: the workers.
        like: has the weights' shape and dtype. Those of int8 have no backward pass.
        operator: of the layer.
        k: answers that suffice.
        s: see `CodeOptions`.
        code: likewise.
        limits: likewise.

    Attributes:
        shape: of the weights as the layer stores them. Weights, momentum and gradients come and go
            in this shape.
        outputs: channels of the layer's output.
        inputs: channels of its input.
        by_row: code of the forward pass.
        by_column: code of the backward pass, if there is one.
        factors: the inputs and errors that the workers hold.
        backup: weights and momentum at the master; empty if it keeps none.
        updates: factors and settings of each update since the backup.
    """

    def __init__(
        self,
        pool: Pool,
        like: torch.Tensor,
        operator: LayerOperator,
        *,
        k: int,
        s: int = 2,
        code: str = "circular",
        **limits: Any,
    ):
        self.shape, self.dtype, self.operator = like.shape, like.dtype, operator
        self.outputs, self.inputs = self.turned(like).shape[:2]

        def made(rows: int) -> Code:
            return make_code(code, rows=rows, k=k, s=s, dtype=like.dtype, **limits)

        self.by_row = made(self.outputs)
        self.by_column = made(self.inputs) if like.is_floating_point() else None
        if self.by_row.n > len(pool.ranks):
            raise InputError(
                f"k = {k}, s = {s} with code {code!r} needs {self.by_row.n} workers; there are "
                f"{len(pool.ranks)}"
            )
        self.factors: Factors = []
        self.backup: list[torch.Tensor] = []
        self.updates: list[tuple[Factors, Sequence[float]]] = []
        self._pool, self._code, self._index = pool, code, len(pool.codes)
        pool.codes.append(self.by_row)

    def turned(self, whole: torch.Tensor) -> torch.Tensor:
        """Converts between the layer's shape and the workers', which has the outputs first."""
        return whole.T if isinstance(self.operator, TransposedMatmul) else whole

    def post(self, request: Sequence[int], *tensors: torch.Tensor) -> None:
        """Send the layer's workers a request; the tensors must not be written afterwards."""
        ready = self._pool.machines("ready", self.by_row.n)
        self._pool.post(ready, request, [tensor.cpu() for tensor in tensors], self._index)

    def wait_product(self, code: Code, what: str) -> torch.Tensor:
        """The product that was asked for last, (samples, channels, ...)."""
        return code.decode(self._wait_parts(code, what)).transpose(0, 1).contiguous()

    def _wait_parts(
        self, code: Code, what: str, *, from_all: bool = False
    ) -> dict[int, torch.Tensor]:
        answers = self._pool.wait_answers(code, self._named(what), from_all=from_all)
        return {
            i: part if part.is_floating_point() else part.long() for i, (part,) in answers.items()
        }

    def _named(self, what: str) -> str:
        return f"{what} of coded layer {self._index}"

    def load(self, weight: torch.Tensor, *, keep: bool) -> None:
        """Send new weights, without momentum.

        Args:
            weight: of the layer's shape.
            keep: whether the master keeps a backup.
        """
        if weight.shape != self.shape:
            raise InputError(
                f"weights of shape {tuple(weight.shape)} for a coded layer of {tuple(self.shape)}"
            )
        weight = weight.detach().to("cpu", self.dtype)
        self.restore([weight, weight.new_empty(0)], keep=keep)

    def restore(self, state: Sequence[torch.Tensor], *, keep: bool) -> None:
        """As `load`, for weights and momentum."""
        ready = self._pool.machines("ready", self.by_row.n)
        keep = keep or len(ready) < self.by_row.n  # for the repair that is to come
        self.backup, self.updates = [part.clone() for part in state] if keep else [], []
        self.hold(state, ready)

    def hold(self, state: Sequence[torch.Tensor], machines: Iterable[int]) -> None:
        """Give machines their blocks of the weights and of the momentum, which may be empty."""
        code, nothing = self.by_row, [torch.empty(0, device="cpu")] * self.by_row.n
        parts: list[list[torch.Tensor]] = []
        for whole in state:
            if not len(whole):
                parts += nothing, nothing
            elif self.by_column is None:
                parts += [int8_digits(part) for part in code.encode(whole)], nothing
            else:
                rows = self.turned(whole)
                parts += code.encode(rows), self.by_column.encode(rows.transpose(0, 1))
        number = list(CODES).index(self._code)
        head = Request.HOLD, number, self.outputs, self.inputs, code.k, code.s
        for machine in machines:
            request = *head, machine, *self.operator.numbers
            blocks = [part[machine].clone() for part in parts]
            self._pool.post([machine], request, blocks, self._index)

    def wait_state(self) -> list[torch.Tensor]:
        """Weights and momentum, from k workers or else from the backup.

        Raises:
            NotEnoughAnswersError: fewer than k workers answer, and there is no backup.
        """
        if self.backup and not self.updates:
            return self.backup
        self.post([Request.GIVE])
        try:
            answers = self._pool.wait_answers(self.by_row, self._named("weights"))
        except NotEnoughAnswersError as error:
            if self.backup:
                return self._replayed()
            hint = "If they are lost, load a checkpoint; Master(backup_every=...) avoids that"
            raise NotEnoughAnswersError(f"{error}. {hint}", error.answered, error.missing) from None
        return [
            self.turned(self.by_row.decode(dict(zip(answers, parts, strict=True)))).contiguous()
            if len(parts[0])
            else parts[0]
            for parts in zip(*answers.values(), strict=True)
        ]

    def _replayed(self) -> list[torch.Tensor]:
        dtype = torch.promote_types(self.dtype, torch.float32)
        weight, velocity = (part.to(dtype, copy=True) for part in self.backup)
        for factors, settings in self.updates:
            wide = [(x.to(weight), error.to(weight)) for x, error in factors]
            velocity = sgd_step(self.operator, weight, velocity, wide, settings)
        return [weight, velocity]

    def gradient(self, factors: Factors) -> torch.Tensor:
        """The sum of the factors' products, in float32 or wider."""
        dtype = torch.promote_types(self.dtype, torch.float32)
        total = torch.zeros(
            self.shape, dtype=dtype, device=factors[0][0].device if factors else "cpu"
        )
        for x, error in factors:
            self.operator.add_gradient(total, x.to(dtype), error.to(dtype), 1.0)
        return total

    def squared_norm(self, factors: Factors) -> float:
        """Of `gradient`. For few samples, the Gram matrices are smaller than it."""
        if len(self.shape) == 2 and 0 < sum(len(x) for x, _ in factors) < min(self.shape):
            dtype = torch.promote_types(self.dtype, torch.float32)
            x, error = (torch.cat(parts).to(dtype) for parts in zip(*factors, strict=True))
            return float(((x @ x.T) * (error @ error.T)).sum())
        return float(self.gradient(factors).square().sum())

    def wait_audit(self) -> list[int]:
        """Machines whose products of random numbers contradict the others', see `Master.audit`."""
        size, out_size = self.operator.probe_sizes
        self.post([Request.FORWARD, -1, False], self._probe(self.inputs, *size))
        found = self._wait_suspects(self.by_row)
        if self.by_column is not None:
            error = self._probe(self.outputs, *out_size)
            self.post([Request.BACKWARD, -1, True, False, *size], error)
            found += self._wait_suspects(self.by_column)
        return found

    def _probe(self, *shape: int) -> torch.Tensor:
        """Odd numbers: every dtype holds them, and none hides a weight."""
        drawn = torch.randint(
            -8, 8, (1, *shape), generator=generator_for(0, "audit", shape[0]), device="cpu"
        )
        return (2 * drawn + 1).to(self.dtype)

    def _wait_suspects(self, code: Code) -> list[int]:
        parts = self._wait_parts(code, "audit", from_all=True)
        if len(parts) <= code.k:
            return []  # nothing to compare with
        tolerance = max(_TOLERANCE, 100 * code.predicted_error(self.dtype))
        if not self.dtype.is_floating_point:  # wrong sums may have no solution in integers
            parts, tolerance = {i: part.double() for i, part in parts.items()}, 1e-10
        suspects = code.suspects(parts, tolerance)
        if len(suspects) > 1 or (not suspects and not code.agrees(parts, tolerance)):
            ranks = [self._pool.ranks[i] for i in suspects or sorted(parts)]
            raise ThinwireError(
                f"{self._named('audit')}: blocks contradict each other, and any of the workers "
                f"{ranks} may be wrong; load the weights of a checkpoint"
            )
        return suspects
