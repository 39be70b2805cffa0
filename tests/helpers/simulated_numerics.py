"""How a card's results differ from the CPU's: the order of sums, TF32 and autocast."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

_LEFT_FACTORS = {"mm": 0, "bmm": 0, "addmm": 1, "baddbmm": 1}


def reordered(name: str, args: tuple, order: int) -> tuple:
    """Arguments with the same exact result, whose sums begin at another term.

    Libraries choose a kernel by the card and by the shape. Here the first term depends on `order`
    and on the number of rows, so neither two cards nor a batch and its half give equal bits.
    """
    if name in _LEFT_FACTORS:
        at = _LEFT_FACTORS[name]
        left, right = args[at : at + 2]
        shift = order + left.shape[:-1].numel().bit_length()
        return (*args[:at], left.roll(shift, -1), right.roll(shift, -2), *args[at + 2 :])
    if name == "convolution_overrideable" and args[-1] == 1:  # in one group
        x, weight, *rest = args
        is_transposed = args[-3]
        shift = order + len(x).bit_length()
        return (_rolled(x, shift, 1), _rolled(weight, shift, 0 if is_transposed else 1), *rest)
    return args


def _rolled(x: torch.Tensor, shift: int, dim: int) -> torch.Tensor:
    """The layout stays, since it decides that of a convolution's output."""
    return torch.empty_like(x).copy_(x.roll(shift, dim))


def in_tf32(name: str, args: tuple) -> tuple:
    """Arguments whose factors have ten bits after the point, where torch's settings allow that."""
    if name in _LEFT_FACTORS and torch.backends.cuda.matmul.fp32_precision == "tf32":
        factors = range(_LEFT_FACTORS[name], _LEFT_FACTORS[name] + 2)
    elif name.startswith("convolution_") and torch.backends.cudnn.conv.fp32_precision == "tf32":
        factors = range(3 if "backward" in name else 2)
    else:
        return args
    return tuple(
        ((x.view(torch.int32) + 0x1000) & ~0x1FFF).view(x.dtype)
        if place in factors and x.dtype == torch.float32
        else x
        for place, x in enumerate(args)
    )


def summed_in_float32(kernel: Callable[..., Any], *args: Any) -> Any:
    """As tensor cores treat half precision. The host's own convolution is 30 times slower in it."""
    dtype = args[0].dtype
    if dtype not in (torch.float16, torch.bfloat16):
        return kernel(*args)
    if any(isinstance(x, torch.Tensor) and x.dtype != dtype for x in args):
        return kernel(*args)  # which refuses that
    output = kernel(*(x.float() if isinstance(x, torch.Tensor) else x for x in args))
    if isinstance(output, torch.Tensor):
        return output.to(dtype)
    return tuple(None if x is None else x.to(dtype) for x in output)


class Autocast:
    """CUDA's autocast for a simulated device. The lists of operators are read from torch's header.

    As on CUDA, a weight's cast is kept until the outermost block ends or the cache is cleared.
    """

    def __init__(self, device_type: str):
        self._device_type = device_type
        self._casts: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}
        key = "AutocastPrivateUse1"
        self._key = torch._C.DispatchKeySet(getattr(torch._C.DispatchKey, key))
        self._libraries = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")
        self._libraries[0].fallback(torch.library.fallthrough_kernel, key)
        policies = {
            "LOWER_PRECISION_FP": self._in_half,
            "FP32": self._in_float32,
            "FP32_SET_OPT_DTYPE": self._into_float32,
            "PROMOTE": self._in_widest,
        }
        header = (Path(torch.__file__).parent / "include/ATen/autocast_mode.h").read_text("utf-8")
        for macro, policy in policies.items():
            listed = re.search(rf"#define AT_FORALL_{macro}\(_\)((?:.*\\\n)+.*)", header)[1]
            for name, overload in re.findall(r"_\((\w+)(?:, (\w+))?\)", listed):
                operation = getattr(getattr(torch.ops.aten, name), overload or "default")
                self._libraries[1].impl(operation, self._kernel(policy, operation), key)
        self._libraries[1].impl("binary_cross_entropy", _refuse, key)
        clear = torch.clear_autocast_cache
        torch.clear_autocast_cache = lambda: self._casts.clear() or clear()

    def _kernel(self, policy: Callable[..., Any], operation: Any) -> Callable[..., Any]:
        def kernel(*args: Any, **kwargs: Any) -> Any:
            with torch._C._ExcludeDispatchKeyGuard(self._key):
                return policy(operation, args, kwargs)

        return kernel

    def _in_half(self, operation: Any, args: tuple, kwargs: dict) -> Any:
        return self._in(torch.get_autocast_dtype(self._device_type), operation, args, kwargs)

    def _in_float32(self, operation: Any, args: tuple, kwargs: dict) -> Any:
        return self._in(torch.float32, operation, args, kwargs)

    def _into_float32(self, operation: Any, args: tuple, kwargs: dict) -> Any:
        has_dtype = kwargs.get("dtype") or any(isinstance(x, torch.dtype) for x in args)
        if self._is_eligible(args[0]) and not has_dtype:
            kwargs = kwargs | {"dtype": torch.float32}
        return operation(*args, **kwargs)

    def _in_widest(self, operation: Any, args: tuple, kwargs: dict) -> Any:
        if any(self._is_eligible(x) and x.dtype == torch.float32 for x in args):
            return self._in_float32(operation, args, kwargs)
        return self._in_half(operation, args, kwargs)

    def _in(self, dtype: torch.dtype, operation: Any, args: tuple, kwargs: dict) -> Any:
        cast = functools.partial(self._cast, dtype)
        return operation(*map(cast, args), **{name: cast(x) for name, x in kwargs.items()})

    def _is_eligible(self, x: Any) -> bool:
        is_here = isinstance(x, torch.Tensor) and x.device.type == self._device_type
        return is_here and x.is_floating_point() and x.dtype != torch.float64

    def _cast(self, dtype: torch.dtype, x: Any) -> Any:
        if isinstance(x, list):
            return [self._cast(dtype, item) for item in x]
        if not self._is_eligible(x) or x.dtype == dtype:
            return x
        is_weight = x.dtype == torch.float32 and x.requires_grad and x.is_leaf and not x._is_view()
        if not (is_weight and torch.is_autocast_cache_enabled() and torch.is_grad_enabled()):
            return x.to(dtype)
        if id(x) not in self._casts:
            self._casts[id(x)] = x, x.to(dtype)
        return self._casts[id(x)][1]


def _refuse(*_: Any, **__: Any) -> None:
    raise RuntimeError("binary_cross_entropy and BCELoss are unsafe to autocast")
