"""Single operations, in sizes for a processor and for an accelerator."""

from __future__ import annotations

import copy
from collections.abc import Iterator

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from thinwire.planner.bench.mode import Mode
from thinwire.planner.bench.work import Ready, Work, operation, relative_error

_MATMULS = {
    "fc6": (128, 4096, 25088),
    "lstm20": (20, 6000, 3000),
    "lstm64": (64, 6000, 3000),
    "ffn-base": (4096, 2048, 512),
    "vocab": (4096, 37000, 512),
    "llm-qkv": (8192, 4096, 4096),
    "llm-ffn": (8192, 14336, 4096),
    "decode": (1, 4096, 4096),
}
"""Rows, columns and inner size of products in AlexNet, LSTMs and Transformers."""

_CONVOLUTIONS = {
    "vgg1_2": (64, 64, 224, 3, 1, 1),
    "vgg3_2": (256, 256, 56, 3, 1, 1),
    "vgg5_2": (512, 512, 14, 3, 1, 1),
    "res_conv1": (3, 64, 224, 7, 2, 1),
    "res2_1x1": (256, 64, 56, 1, 1, 1),
    "res4_3x3": (256, 256, 14, 3, 1, 1),
    "depthwise": (96, 96, 112, 3, 2, 96),
}
"""Channels in and out, height and width, kernel, stride, groups."""

_PUBLISHED = {
    "I": (256, 3, 64, 224, 7, 2, 1),
    "II": (128, 64, 128, 112, 3, 1, 1),
    "III": (256, 128, 256, 56, 3, 1, 1),
}
"""The batch, then the same, of the unpadded convolutions in Table 5 of arXiv:1909.06842."""

_LAST = slice(-1, None)


def operations(*, large: bool) -> Iterator[Work]:
    """All of them; `large` is for accelerators."""
    for n in (512, 1024, 2048, 4096, 8192) if large else (256, 512, 1024, 2048):
        yield matmul(f"{n}", n, n, n)
    for name, (m, n, k) in _MATMULS.items():
        if large or 2.0 * m * n * k < 1e10:
            yield matmul(name, m, n, k)
    for name, shape in _CONVOLUTIONS.items():
        yield convolution(name, 64 if large else 4, *shape)
        yield convolution(name, 64 if large else 4, *shape, backward=True)
    for name, sizes in _PUBLISHED.items() if large else ():
        yield convolution(name, *sizes, padded=False)
    for cell in ("LSTM", "GRU"):
        for size in (512, 1500) if large else (200, 512):
            yield recurrent(cell, 64 if large else 16, 35, size)
            yield recurrent(cell, 64 if large else 16, 35, size, backward=True)
    for batch, heads, length, size in (
        ((8, 16, 512, 64), (4, 32, 2048, 128), (1, 32, 8192, 128))
        if large
        else ((2, 4, 256, 64), (1, 4, 1024, 64))
    ):
        yield attention(batch, heads, length, size, causal=False)
        yield attention(batch, heads, length, size, causal=True)
        yield attention(batch, heads, length, size, causal=False, backward=True)
    yield from memory_bound(8192 if large else 2048)


def matmul(name: str, m: int, n: int, k: int) -> Work:
    """A matrix product; it is held to NumPy's."""

    def reference(a: Tensor, b: Tensor) -> Tensor:
        return torch.from_numpy(a.numpy() @ b.numpy())

    return Work(
        name=f"matmul {name}",
        kind="matmul",
        flops=2.0 * m * n * k,
        numbers=m * k + k * n + m * n,
        make=operation(
            torch.matmul,
            [(m, k), (k, n)],
            reference=reference,
            checked=(slice(None, None, max(1, m // 32)),),
            weights=1,
        ),
    )


def convolution(
    name: str,
    batch: int,
    inputs: int,
    outputs: int,
    side: int,
    kernel: int,
    stride: int,
    groups: int,
    *,
    backward: bool = False,
    padded: bool = True,
) -> Work:
    """A layer of VGG, ResNet or MobileNet; backward, "+bwd", takes twice as much as forward."""
    padding = kernel // 2 if padded else 0
    out = (side + 2 * padding - kernel) // stride + 1

    def function(x: Tensor, weight: Tensor) -> Tensor:
        return F.conv2d(x, weight, stride=stride, padding=padding, groups=groups)

    weights = outputs * inputs // groups * kernel**2
    passes = 3 if backward else 1
    return Work(
        name=f"conv {name}{' +bwd' if backward else ''}",
        kind="conv",
        samples=batch,
        unit="image",
        flops=passes * 2.0 * batch * out**2 * weights,
        numbers=passes * (batch * (inputs * side**2 + outputs * out**2) + weights),
        make=operation(
            function,
            [(batch, inputs, side, side), (outputs, inputs // groups, kernel, kernel)],
            backward=backward,
            checked=(_LAST,),
            weights=1,
        ),
    )


def recurrent(cell: str, batch: int, length: int, size: int, *, backward: bool = False) -> Work:
    """A layer of LSTM or GRU cells; backward needs no gradient of the first hidden state."""
    weights = {"LSTM": 4, "GRU": 3}[cell] * 2 * size**2
    passes = 3 - 0.5 / length if backward else 1

    def make(device: torch.device, mode: Mode) -> Ready:
        torch.manual_seed(0)
        layer = getattr(nn, cell)(size, size, bias=False, device=device, dtype=mode.dtype)
        x = torch.randn(length, batch, size, device=device, dtype=mode.dtype, requires_grad=True)
        timed = mode.wrap(layer)

        def step() -> Tensor:
            with torch.set_grad_enabled(backward):
                found = timed(x)[0]
            if backward:
                layer.zero_grad()
                x.grad = None
                found.backward(torch.ones_like(found))
            return found

        def error() -> float:
            with torch.no_grad():
                right = copy.deepcopy(layer).cpu().double()(x[:, _LAST].cpu().double())[0]
            return relative_error(step()[:, _LAST], right)

        return Ready(step=step, error=error)

    return Work(
        name=f"{cell} {batch}×{length}×{size}{' +bwd' if backward else ''}",
        kind="recurrent",
        samples=batch * length,
        unit="token",
        flops=passes * 2.0 * batch * length * weights,
        numbers=passes * (weights + 2 * batch * length * size),
        compiles=False,
        make=make,
    )


def attention(
    batch: int, heads: int, length: int, size: int, *, causal: bool, backward: bool = False
) -> Work:
    """Scaled dot products; causal attention needs half of them. Recomputing isn't counted."""

    def function(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        return F.scaled_dot_product_attention(q, k, v, is_causal=causal)

    shape = batch, heads, length, size
    passes = 3 if backward else 1
    return Work(
        name=f"attention {length}×{size}{' causal' if causal else ''}{' +bwd' if backward else ''}",
        kind="attention",
        samples=batch * length,
        unit="token",
        flops=passes * 4.0 * batch * heads * length**2 * size / (2 if causal else 1),
        numbers=passes * 4 * batch * heads * length * size,
        make=operation(function, [shape] * 3, backward=backward, checked=(_LAST, _LAST)),
    )


def memory_bound(side: int) -> Iterator[Work]:
    """What waits for the memory: the tensors are too large for caches."""
    shape = side, 4 * side
    numel = shape[0] * shape[1]
    for name, function, count, moved in (
        ("copy", lambda x: x.clone(), 1, 2),
        ("add", torch.add, 2, 3),
        ("softmax", lambda x: x.softmax(-1), 1, 2),
        ("layer norm", lambda x: F.layer_norm(x, x.shape[-1:]), 1, 2),
    ):
        yield Work(
            name=name,
            kind="memory",
            numbers=moved * numel,
            make=operation(function, [shape] * count, checked=(slice(None, None, 64),)),
        )
