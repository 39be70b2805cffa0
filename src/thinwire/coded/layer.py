"""Layers that train while their weights are held by workers, of whom any k suffice."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Literal, Self, TypeAlias, Unpack

import torch
from torch import nn

from thinwire.coded._messages import Request
from thinwire.coded._operators import Convolution, LayerOperator, Matmul, TransposedMatmul
from thinwire.coded._remote import RemoteWeight, refuse
from thinwire.coded._weights import CodeOptions
from thinwire.coded.master import Call, Master
from thinwire.errors import InputError

Update: TypeAlias = Literal["workers", "master"]
_Pair: TypeAlias = int | tuple[int, int]


class AbstractCodedLayer(nn.Module):
    """What `CodedLinear` and `CodedConv2d` share.

    Attributes:
        weight: the parameter. With `update="workers"` each use of its values fetches them.
        bias: a parameter of the master, or None.
        coded: the weights at the workers; `coded.by_row` is the code of the forward pass.
    """

    def __init__(
        self,
        master: Master,
        like: Any,
        operator: LayerOperator,
        update: Update,
        k: int,
        options: CodeOptions,
    ):
        super().__init__()
        if update not in ("workers", "master"):
            raise InputError(f"update = {update!r}; valid: workers, master")
        self._master = master
        self.coded = master.add(type(self).__name__, like.weight, operator, k, options)
        self._plain = type(like), {k: v for k, v in vars(like).items() if k not in vars(self)}
        self.weight = like.weight if update == "master" else master.parameter(self.coded)
        self.bias = like.bias
        self.load_weight(like.weight)

    def extra_repr(self) -> str:
        """For `print(model)`."""
        return f"{self.coded.inputs}, {self.coded.outputs}, {self.coded.by_row}"

    def for_copy(self, plain: nn.Module) -> Self:
        """This layer with the parameters of a plain copy of it, which get its gradients."""
        layer = object.__new__(type(self))
        own = {"_parameters": vars(plain)["_parameters"]}
        vars(layer).update(vars(self) | own, _send_changed_weight=self._send_changed_weight)
        return layer

    def _send_changed_weight(self) -> None:
        weight, coded = self.weight, self.coded
        if isinstance(weight, RemoteWeight):
            if weight.coded is not coded:
                refuse("weights that two layers share")
        # Compared, since not all that changes a parameter leaves a trace (`weight.data`).
        elif coded.updates or not (coded.backup and coded.backup[0].equal(weight.cpu())):
            coded.load(weight, keep=True)

    def _output(self, x: torch.Tensor) -> torch.Tensor:
        """For an input of (samples, channels, ...)."""
        master, coded = self._master, self.coded
        master.prepare()
        self._send_changed_weight()
        weight = self.weight
        remote = isinstance(weight, RemoteWeight)
        learns, number = torch.is_grad_enabled(), next(master.call_numbers)
        kept = learns and remote and weight.requires_grad
        x = x.to(coded.dtype, copy=True)  # the model may go on to change its own in place
        sent = x.detach()
        coded.post([Request.FORWARD, number, kept], sent)
        product = coded.wait_product(coded.by_row, "forward pass").to(x)
        if learns:
            product.requires_grad_()
            product.register_post_accumulate_grad_hook(partial(master.check, number))
            backward = partial(self._backward, number, sent, x.requires_grad, weight.requires_grad)
            master.calls.append(
                Call(number, x, product, backward, kept, None if remote else weight)
            )
        if self.bias is None:
            return product.clone()
        return product + self.bias.view(-1, *[1] * (x.dim() - 2))

    def _backward(
        self,
        number: int,
        x: torch.Tensor,
        wanted: bool,
        trains: bool,
        error: torch.Tensor,
        kept: bool,
    ) -> torch.Tensor | None:
        """Send the error to the workers, and get that of the input if it is wanted."""
        coded, weight = self.coded, self.weight
        trains, optimized, pair = (
            trains and weight.requires_grad,
            self._master.optimized,
            (x, error),
        )
        if trains and isinstance(weight, RemoteWeight):
            if trains := optimized is None or weight in optimized:
                weight.accumulate(pair)
            else:
                warnings.warn(
                    f"{self} is in no CodedSGD and does not learn. Pass its weight to one, freeze "
                    "it with requires_grad_(False), or use update='master' for other optimizers",
                    stacklevel=3,
                )
        if kept := kept and trains:
            coded.factors.append(pair)
        if wanted or kept:
            coded.post([Request.BACKWARD, number, wanted, kept, *x.shape[2:]], error)
        if trains and not isinstance(weight, RemoteWeight):
            weight.backward(coded.operator.gradient(x, error))
        assert coded.by_column is not None
        return coded.wait_product(coded.by_column, "backward pass").to(x) if wanted else None

    def load_weight(self, weight: torch.Tensor) -> None:
        """Encode weights and send them to the workers. Their momentum starts again at zero, and
        gradients that they have not applied are dropped."""
        self._master.forget()
        remote = isinstance(self.weight, RemoteWeight)
        self.coded.load(weight.detach().clone(), keep=not remote or bool(self._master.backup_every))
        if not remote:
            self.weight.data.copy_(weight.detach())

    def gather_weight(self) -> torch.Tensor:
        """A copy of the weights, decoded from the blocks of k workers."""
        return self.weight.detach().to(self.coded.dtype, copy=True)

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy or a pickle is the plain torch layer, which needs no workers."""
        kind, attributes = self._plain
        own = {k: v for k, v in vars(self).items() if k not in ("_master", "_plain", "coded")}
        return object.__new__, (kind,), attributes | own

    @contextmanager
    def _without_remote(self) -> Iterator[RemoteWeight | None]:
        weight = self.weight
        if not isinstance(weight, RemoteWeight):
            yield None
            return
        self.register_parameter("weight", None)
        try:
            yield weight
        finally:
            self.weight = weight

    def _apply(self, fn: Any, recurse: bool = True) -> Self:
        with self._without_remote():  # `to` does not move what the workers hold
            return super()._apply(fn, recurse)

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        if isinstance(self.weight, RemoteWeight) and not keep_vars:
            destination[f"{prefix}weight"] = self.gather_weight()

    def _load_from_state_dict(
        self, state_dict: Any, prefix: str, local_metadata: Any, strict: bool, missing_keys: Any,
        unexpected_keys: Any, error_msgs: Any,
    ) -> None:  # fmt: skip
        with self._without_remote() as remote:  # `copy_` would first fetch what may be lost
            if remote is not None and f"{prefix}weight" in state_dict:
                remote.data = state_dict.pop(f"{prefix}weight")
            elif remote is not None:
                missing_keys.append(f"{prefix}weight")
            lists = missing_keys, unexpected_keys, error_msgs
            super()._load_from_state_dict(state_dict, prefix, local_metadata, strict, *lists)


class CodedLinear(AbstractCodedLayer):
    """`nn.Linear` over n = k + s workers: the first k answers give each product exactly.

    Forward and backward pass go on while any s workers are late, dead or gone. The weights are held
    twice in coded form, by rows and by columns, since the two passes multiply by them from both
    sides. Train with `master.backward(loss)` in place of `loss.backward()`.

    With `update="workers"` weights travel once: every worker updates its own blocks, which keeps
    the code (DEU-SAZD). That holds for what is linear in the gradient: `CodedSGD`. With
    `update="master"` the weights are an ordinary parameter for any optimizer, and are encoded and
    sent again after every step (N-SAZD).

    Args:
        master: whose workers hold it.
        in_features: as of `nn.Linear`.
        out_features: likewise.
        k: answers that suffice.
        bias: as of `nn.Linear`; it stays with the master.
        update: "workers" or "master".
        dtype: of the weights, torch's default one if None. Half precision travels as that, and
            the workers hold and multiply it in float32.
        options: `s` (2), `code` ("circular"), `max_overhead` and `max_error`, see `make_code`.
    """

    def __init__(
        self,
        master: Master,
        in_features: int,
        out_features: int,
        *,
        k: int,
        bias: bool = True,
        update: Update = "workers",
        dtype: torch.dtype | None = None,
        **options: Unpack[CodeOptions],
    ):
        like = nn.Linear(in_features, out_features, bias, dtype=dtype)
        super().__init__(master, like, Matmul(), update, k, options)
        self.in_features, self.out_features = in_features, out_features

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """As `nn.Linear`.

        Raises:
            NotEnoughAnswersError: fewer than k workers answer; it may be called again.
        """
        return self._output(as_samples(x, self.in_features)).view(*x.shape[:-1], self.out_features)


class CodedConv1D(AbstractCodedLayer):
    """The `Conv1D` of transformers' GPT-2, a linear layer whose weights are (inputs, outputs).

    `code_layers` makes it. Its weights, gradient and momentum keep that shape, so the states of the
    model and the optimizer are those of the plain model.

    Args:
        master: whose workers hold it.
        layer: the plain layer, whose weights and bias it takes.
        k: see `CodedLinear`.
        update: likewise.
        options: likewise.
    """

    def __init__(
        self,
        master: Master,
        layer: nn.Module,
        *,
        k: int,
        update: Update = "workers",
        **options: Unpack[CodeOptions],
    ):
        super().__init__(master, layer, TransposedMatmul(), update, k, options)
        self.nx, self.nf = self.coded.inputs, self.coded.outputs

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """As `CodedLinear`."""
        return self._output(as_samples(x, self.nx)).view(*x.shape[:-1], self.nf)


class CodedConv2d(AbstractCodedLayer):
    """`nn.Conv2d` over k + s workers, as `CodedLinear`: coded by output channels for the forward
    pass and by input channels for the backward pass. Images travel as they are, not unfolded.

    Args:
        master: whose workers hold it.
        in_channels: as of `nn.Conv2d`.
        out_channels: likewise.
        kernel_size: likewise.
        stride: likewise.
        padding: likewise, with zeros; "same" needs as many on both sides.
        dilation: likewise.
        k: see `CodedLinear`.
        bias: likewise.
        update: likewise.
        dtype: likewise.
        options: likewise.
    """

    def __init__(
        self,
        master: Master,
        in_channels: int,
        out_channels: int,
        kernel_size: _Pair,
        stride: _Pair = 1,
        padding: _Pair | str = 0,
        dilation: _Pair = 1,
        *,
        k: int,
        bias: bool = True,
        update: Update = "workers",
        dtype: torch.dtype | None = None,
        **options: Unpack[CodeOptions],
    ):
        geometry = kernel_size, stride, padding, dilation
        like = nn.Conv2d(in_channels, out_channels, *geometry, bias=bias, dtype=dtype)
        operator = convolution_of(like)
        super().__init__(master, like, operator, update, k, options)
        self.in_channels, self.out_channels = in_channels, out_channels
        pairs = zip(operator.extent, operator.padding, strict=True)
        self._smallest = tuple(max(1, extent - 2 * zeros) for extent, zeros in pairs)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """As `nn.Conv2d`; raises as `CodedLinear`."""
        height, width = self._smallest
        fits = x.dim() in (3, 4) and x.shape[-3] == self.in_channels and len(x)
        if not (fits and x.shape[-2] >= height and x.shape[-1] >= width):
            raise InputError(
                f"an input of shape {tuple(x.shape)} for a coded convolution that needs "
                f"(samples, {self.in_channels}, {height} or more, {width} or more)"
            )
        return self._output(x) if x.dim() == 4 else self._output(x[None])[0]


def as_samples(x: torch.Tensor, in_features: int) -> torch.Tensor:
    """An input of a linear layer as (samples, in_features); one that doesn't fit is refused."""
    if x.shape[-1:] != (in_features,) or not x.numel():
        raise InputError(
            f"an input of shape {tuple(x.shape)} for a coded layer of {in_features} inputs; "
            "at least one sample of that size is needed"
        )
    return x.reshape(-1, in_features)


def convolution_of(layer: nn.Conv2d) -> Convolution:
    """The operator of a plain layer."""
    return Convolution(layer.kernel_size, layer.stride, _padding(layer), layer.dilation)


def _padding(like: nn.Conv2d) -> tuple[int, ...]:
    if not isinstance(like.padding, str):
        return like.padding
    if like.padding == "valid":
        return 0, 0
    totals = [d * (k - 1) for k, d in zip(like.kernel_size, like.dilation, strict=True)]
    if any(total % 2 for total in totals):
        raise InputError(
            f"padding = 'same' with a kernel of {like.kernel_size} pads one side more than the "
            "other: put nn.ZeroPad2d before the layer"
        )
    return tuple(total // 2 for total in totals)
