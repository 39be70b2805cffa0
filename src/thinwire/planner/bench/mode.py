"""How a work is run: in which precision, eager or compiled."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch

from thinwire.errors import InputError, nearest

_PRECISIONS = {
    "fp32": (torch.float32, 1e-3),
    "tf32": (torch.float32, 1e-2),
    "bf16": (torch.bfloat16, 3e-2),
    "fp16": (torch.float16, 3e-2),
}
_EXECUTIONS = ("eager", "compiled")


@dataclass(frozen=True)
class Mode:
    """A precision, eager or compiled.

    Args:
        precision: "fp32", "tf32", "bf16" or "fp16".
        compiled: whether the work goes through `torch.compile`.
    """

    precision: str = "fp32"
    compiled: bool = False

    def __post_init__(self) -> None:
        if self.precision not in _PRECISIONS:
            raise InputError(
                f"precision {self.precision!r}: {nearest(self.precision, _PRECISIONS)}"
            )

    def __str__(self) -> str:
        return f"{self.precision} compiled" if self.compiled else self.precision

    @property
    def dtype(self) -> torch.dtype:
        """Of the tensors."""
        return _PRECISIONS[self.precision][0]

    @property
    def tolerance(self) -> float:
        """How far a result may be from the one in float64, relative."""
        return _PRECISIONS[self.precision][1]

    def wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """A function or module as it is to be called."""
        if not self.compiled:
            return function
        # Rows share code. After eight shapes of one function torch would silently run it eagerly.
        torch.compiler.reset()
        return torch.compile(function, dynamic=False)

    @contextmanager
    def in_force(self) -> Iterator[None]:
        """Allow tf32 for that precision only: cuDNN uses it for fp32 unless told not to."""
        backends: Any = torch.backends
        matmul, cudnn = backends.cuda.matmul, backends.cudnn
        before = matmul.allow_tf32, cudnn.allow_tf32, cudnn.benchmark
        matmul.allow_tf32 = cudnn.allow_tf32 = self.precision == "tf32"
        cudnn.benchmark = True
        try:
            yield
        finally:
            matmul.allow_tf32, cudnn.allow_tf32, cudnn.benchmark = before


def modes_of(
    device: torch.device, precisions: Sequence[str] = (), executions: Sequence[str] = ("eager",)
) -> list[Mode]:
    """Every precision in every way of execution.

    Args:
        device: that they are for.
        precisions: see `Mode`. Empty: those that a CUDA device has hardware for, else fp32; a
            processor without instructions for 16 bits takes minutes for one such product.
        executions: "eager", "compiled" or both.

    Raises:
        InputError: an unknown name, or tf32 on a device that would compute in fp32 instead.
    """
    native = ["fp32"]
    if device.type == "cuda":
        recent = torch.cuda.get_device_capability(device)[0] >= 8
        native += ["tf32"] if recent and not torch.version.hip else []
        native += ["bf16", "fp16"] if recent else ["fp16"]
    if "tf32" in precisions and "tf32" not in native:
        raise InputError(
            f"precision 'tf32' needs an NVIDIA GPU, Ampere or newer; {device} is not one"
        )
    for name in executions:
        if name not in _EXECUTIONS:
            raise InputError(f"mode {name!r}: {nearest(name, _EXECUTIONS)}")
    found = [Mode(each, name == "compiled") for each in precisions or native for name in executions]
    return list(dict.fromkeys(found))
