"""Inference in integers: the same bits whichever k workers answer."""

from __future__ import annotations

from typing import Unpack

import torch
from torch import nn

from thinwire.coded._messages import Request
from thinwire.coded._operators import Matmul
from thinwire.coded._weights import CodeOptions
from thinwire.coded.layer import as_samples
from thinwire.coded.master import Master
from thinwire.errors import InputError

_MAX_INPUTS = 2**17
"""So many products of two int8 fit into an int32."""

_MAX_K = 128
"""A parity is a sum of up to 2k weights, which must fit into two digits."""

_CODES = ("circular", "sazd", "replicated", "none")


class CodedInt8Linear(nn.Module):
    """A trained `nn.Linear` for inference, with int8 weights at k + s workers.

    Weights are rounded to int8 with a scale for each output, inputs with one for each sample.
    Products are summed and decoded as integers, so the code adds no error. A worker holds one byte
    for each weight of its block, a parity two. The master keeps the int8 weights for repairs.

    Args:
        master: whose workers hold it.
        layer: the weights and the bias are copied from it.
        k: answers that suffice.
        options: as of `CodedLinear`; the code is "circular", "sazd", "replicated" or "none".
    """

    weight_int8: torch.Tensor
    scale: torch.Tensor
    bias: torch.Tensor | None

    def __init__(self, master: Master, layer: nn.Linear, *, k: int, **options: Unpack[CodeOptions]):
        super().__init__()
        if (code := options.get("code", _CODES[0])) not in _CODES:
            raise InputError(f"code = {code!r} with int8; valid: {', '.join(_CODES)}")
        if layer.in_features > _MAX_INPUTS or k > _MAX_K:
            raise InputError(
                f"{layer.in_features} inputs and k = {k} with int8: sums could overflow above "
                f"{_MAX_INPUTS} inputs or k = {_MAX_K}"
            )
        self.in_features, self.out_features = layer.in_features, layer.out_features
        weight, scale = _quantised(layer.weight.detach())
        self.register_buffer("weight_int8", weight)
        self.register_buffer("scale", scale[:, 0])
        self.register_buffer("bias", None if layer.bias is None else layer.bias.detach().clone())
        self._master = master
        self.coded = master.add(type(self).__name__, weight, Matmul(), k, options)
        self._send()
        self.register_load_state_dict_post_hook(lambda module, _: module._send())

    def _send(self) -> None:
        self.coded.load(self.weight_int8, keep=True)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """As `nn.Linear`, without gradients; raises as `CodedLinear`."""
        if torch.is_grad_enabled() and x.requires_grad:
            raise InputError("an int8 layer has no backward pass: call it under torch.no_grad()")
        rounded, scale = _quantised(as_samples(x, self.in_features))
        self._master.prepare()
        self.coded.post([Request.FORWARD, -1, False], rounded)
        product = self.coded.wait_product(self.coded.by_row, "forward pass").to(x.device)
        output = product * scale * self.scale
        if self.bias is not None:
            output += self.bias
        return output.to(x.dtype).view(*x.shape[:-1], self.out_features)


def _quantised(matrix: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Rows of int8, and the scale of each, (rows, 1). A NaN stays in its row's scale."""
    matrix = matrix.float()
    scale = (matrix.abs().amax(1, keepdim=True) / 127).clamp_min(torch.finfo(torch.float32).tiny)
    return (matrix / scale).round().to(torch.int8), scale
