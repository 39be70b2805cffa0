"""A coded layer that computes for a plain one, inside an ordinary `loss.backward()`.

`CodedLinear` ends the graph, because a fibre can't wait inside a backward pass. A twin does wait
there, so its communicator must block by threads. In return, all of autograd works through it.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from thinwire._base.torch_internals import is_wrapped_by_transform
from thinwire.coded._check import do_nothing
from thinwire.coded._loan import Loan
from thinwire.coded._messages import Request
from thinwire.coded._operators import Matmul, TransposedMatmul, operator_from
from thinwire.coded._remote import RemoteWeight
from thinwire.coded._weights import CodeOptions
from thinwire.coded.code import NotEnoughAnswersError
from thinwire.coded.layer import AbstractCodedLayer, convolution_of
from thinwire.coded.master import Call, Master

_MAX_CALLS = 100
"""Inputs that workers keep for each layer. A script may run passes that no step follows."""


class Twin(AbstractCodedLayer):
    """Shares a plain layer's parameters. If too few workers answer, it multiplies by itself.

    Attributes:
        loan: Says whether the workers update the weights.
        used: Set whenever the workers have given a product.
    """

    def __init__(self, master: Master, layer: nn.Module, k: int, options: CodeOptions):
        if isinstance(layer, nn.Conv2d):
            operator = convolution_of(layer)
        else:
            operator = Matmul() if isinstance(layer, nn.Linear) else TransposedMatmul()
        super().__init__(master, layer, operator, "master", k, options)
        self.loan = Loan(master, self.coded, self.weight)
        self.used = False

    def load_weight(self, weight: torch.Tensor) -> None:
        """Send the first weights. Other layers may be in the middle of a step."""
        self.coded.load(weight, keep=True)

    def fits(self, layer: nn.Module, x: object) -> bool:
        """Whether the plain layer is still what was coded, and this is an ordinary input of it."""
        weight = self.weight
        if layer.weight is not weight or layer.bias is not self.bias:
            return False
        if (weight.dtype, weight.shape) != (self.coded.dtype, self.coded.shape):
            return False
        if type(x) is not torch.Tensor or x.layout != torch.strided or x.is_nested or not x.numel():
            return False
        if is_wrapped_by_transform(x):
            return False
        channels = x.shape[-1:] if weight.dim() == 2 else x.shape[-3:-2]
        return channels == (self.coded.inputs,)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """What the plain layer gives, in the weights' precision. Blocks."""
        sample_dims = self.weight.dim() - 1
        if x.dim() == sample_dims + 1:
            return self._output(x)
        output = self._output(x.reshape(-1, *x.shape[-sample_dims:]))
        return output.view(*x.shape[:-sample_dims], *output.shape[1:])

    def _output(self, x: torch.Tensor) -> torch.Tensor:
        master = self._master
        x = x.to(self.coded.dtype, copy=True)  # the model may go on to change its own in place
        trains = torch.is_grad_enabled() and self.weight.requires_grad
        has_room = len(master.calls) < _MAX_CALLS * len(master.pool.codes)
        kept = trains and has_room and isinstance(self.weight, RemoteWeight)
        number = next(master.call_numbers)
        product = self._workers_product(number, x.detach(), kept)
        by_workers = product is not None
        if product is None:
            operator = operator_from(self.coded.operator.numbers)
            product = operator.forward(self._rows().detach(), x.detach()).transpose(0, 1)
        nothing = x.new_empty(0)  # autograd holds the tensors, and runs the backward pass
        call = Call(number, nothing, nothing, do_nothing, kept and by_workers)
        if call.workers_update:
            master.calls.append(call)
        this_pass = _Pass(self, call, by_workers, x.shape[2:])
        to_weight = _ToWeight.apply(this_pass, self.weight) if trains else None
        output: Any = _ToInput.apply(this_pass, x, to_weight, product.to(x))
        return output if self.bias is None else output + self.bias.view(-1, *[1] * (x.dim() - 2))

    def _workers_product(self, number: int, x: torch.Tensor, kept: bool) -> torch.Tensor | None:
        coded = self.coded
        if coded.by_row.enough(self._master.pool.machines("ready", coded.by_row.n)):
            self._send_changed_weight()
            coded.post([Request.FORWARD, number, kept], x)
            with suppress(NotEnoughAnswersError):
                product = coded.wait_product(coded.by_row, "forward pass")
                self.used = True
                return product
        return None

    def _rows(self) -> torch.Tensor:
        """The plain weights, with the outputs first."""
        self.loan.end()
        return self.coded.turned(self.weight)

    def input_error(
        self, this_pass: _Pass, error: torch.Tensor, wanted: bool
    ) -> torch.Tensor | None:
        """Send the output's error to the workers, and get the input's if it is wanted. Blocks."""
        # Gradients are on under `create_graph`, and what the workers give has no derivative.
        if torch.is_grad_enabled() or not this_pass.by_workers:
            return self._own_input_error(error, this_pass.size) if wanted else None
        coded = self.coded
        call = this_pass.call
        kept = call.workers_update and isinstance(self.weight, RemoteWeight)
        call.workers_update = False  # the workers give up the input with its first backward pass
        if kept:
            coded.factors.append(this_pass.pair)
        if wanted or kept:
            coded.post([Request.BACKWARD, call.number, wanted, kept, *this_pass.size], error)
        if not wanted:
            return None
        assert coded.by_column is not None
        try:
            return coded.wait_product(coded.by_column, "backward pass").to(error)
        except NotEnoughAnswersError:
            return self._own_input_error(error, this_pass.size)

    def _own_input_error(self, error: torch.Tensor, size: torch.Size) -> torch.Tensor:
        operator = operator_from(self.coded.operator.numbers)
        return operator.backward(self._rows().transpose(0, 1), error, size).transpose(0, 1)


@dataclass
class _Pass:
    """What the two nodes of one forward pass share.

    Args:
        twin: The layer.
        call: Says whether the workers still hold the input.
        by_workers: Whether they gave the product. If not, their weights may be older.
        size: The height and width of a convolution's input.
        pair: The input and the output's error, on their way from `_ToInput` to `_ToWeight`.
    """

    twin: Twin
    call: Call
    by_workers: bool
    size: torch.Size
    pair: Any = None


class _ToInput(torch.autograd.Function):
    """Puts the workers' product into the graph."""

    @staticmethod
    def forward(
        ctx: Any,
        this_pass: _Pass,
        x: torch.Tensor,
        to_weight: torch.Tensor | None,
        product: torch.Tensor,
    ) -> torch.Tensor:
        ctx.this_pass = this_pass
        ctx.save_for_backward(None if to_weight is None else x)
        return product.clone(memory_format=torch.contiguous_format)

    @staticmethod
    def backward(ctx: Any, *errors: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        (x,) = ctx.saved_tensors
        this_pass = ctx.this_pass
        # A copy, because it is sent later, and torch may add to a gradient in place.
        error = errors[0].clone(memory_format=torch.contiguous_format)
        if x is not None:
            this_pass.pair = x if torch.is_grad_enabled() else x.detach(), error
        input_error = this_pass.twin.input_error(this_pass, error, ctx.needs_input_grad[1])
        return None, input_error, None if x is None else error.new_zeros(()), None


class _ToWeight(torch.autograd.Function):
    """A node of its own, so that a pass which asks only for an input's gradient leaves it out."""

    @staticmethod
    def forward(ctx: Any, this_pass: _Pass, weight: torch.Tensor) -> torch.Tensor:
        ctx.this_pass = this_pass
        return torch.zeros((), dtype=weight.dtype, device=weight.device)

    @staticmethod
    def backward(ctx: Any, *_: torch.Tensor) -> tuple[None, torch.Tensor | None]:
        twin = ctx.this_pass.twin
        pair, ctx.this_pass.pair = ctx.this_pass.pair, None
        if torch.is_grad_enabled():
            twin.loan.end()
        if not twin.weight.requires_grad or twin.loan.accumulate(pair):
            return None, None
        return None, twin.coded.operator.gradient(*pair)
