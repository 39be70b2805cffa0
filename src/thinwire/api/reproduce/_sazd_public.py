"""The experiment of SAZD's public code, written anew on thinwire's codes.

A network of 784-1200-10 sigmoid units learns from one image a step. The two products with 1,200
rows are encoded anew each time, and decoded from k answers that are drawn at random.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection

import numpy as np
import torch
from torch.nn import functional

from thinwire.coded import CODES, Code
from thinwire.coded.combined import drawn_polynomial_layout
from thinwire.seeds import generator_for, seed_for
from thinwire.tasks import Digits

INPUTS = 784
HIDDEN = 1200
DRAWN = "drawn polynomial"
"""The name of the public code's baseline. It has new nodes in each product, so no layer has it."""

_CLASSES = 10
_RATE = 0.01


def _code(name: str, n: int, k: int, rng: np.random.Generator) -> Code:
    if name == DRAWN:
        return Code(drawn_polynomial_layout(k, n - k, rng), HIDDEN)
    return Code(CODES[name](HIDDEN, k, n - k), HIDDEN)


def _product(
    code: Code, matrix: torch.Tensor, x: torch.Tensor, answering: Collection[int]
) -> torch.Tensor:
    blocks = code.encode(matrix)
    return code.decode({machine: blocks[machine] @ x for machine in answering})


def product_errors(name: str, n: int, k: int, dtype: torch.dtype) -> list[float]:
    """The relative error of the first layer's product, for each choice of k among n answers."""
    rng = np.random.default_rng(seed_for(0, "sazd nodes"))
    generator = generator_for(0, "sazd product")
    matrix = torch.randn(HIDDEN, INPUTS, generator=generator, dtype=dtype)
    x = torch.rand(INPUTS, generator=generator, dtype=dtype)
    exact = matrix.double() @ x.double()
    return [
        float(
            (_product(_code(name, n, k, rng), matrix, x, answering) - exact).norm() / exact.norm()
        )
        for answering in itertools.combinations(range(n), k)
    ]


def _enlarged(images: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """The digits as vectors of 28 × 28 pixels from 0 to 1, like MNIST's."""
    pixels = (images - images.min()) / (images.max() - images.min())
    return functional.interpolate(pixels, size=28, mode="bilinear").flatten(1).to(dtype)


def trained_accuracy(
    name: str | None, n: int, k: int, dtype: torch.dtype, steps: int, seed: int = 0
) -> float:
    """The test accuracy on the digits. All codes get the same first weights and the same images.

    Args:
        name: A key of `CODES`, `DRAWN`, or None for plain products.
        n: The number of workers.
        k: The number of answers that are decoded.
        dtype: The type of all numbers. The public code has float64.
        steps: The number of images that are drawn.
        seed: Decides the first weights, the images, the lost answers and the drawn nodes.
    """
    rng = np.random.default_rng(seed_for(seed, "sazd answers"))
    generator = generator_for(seed, "sazd training")

    def multiply(matrix: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
        if name is None:
            return matrix @ x
        return _product(_code(name, n, k, rng), matrix, x, rng.permutation(n)[:k].tolist())

    shapes = (HIDDEN, INPUTS), (HIDDEN,), (_CLASSES, HIDDEN), (_CLASSES,)
    w1, b1, w2, b2 = (torch.randn(shape, generator=generator).to(dtype) for shape in shapes)
    task = Digits()
    images, labels = task.train_data()
    images = _enlarged(images, dtype)
    for index in torch.randint(len(images), (steps,), generator=generator):
        hidden = (multiply(w1, images[index]) + b1).sigmoid()
        error = (w2 @ hidden + b2).sigmoid() - functional.one_hot(labels[index], _CLASSES)
        hidden_error = hidden * (1 - hidden) * multiply(w2.T, error)
        for weight, bias, x, delta in (
            (w1, b1, images[index], hidden_error),
            (w2, b2, hidden, error),
        ):
            weight.addmm_(delta[:, None], x[None], alpha=-_RATE)
            bias.sub_(delta, alpha=_RATE)
    images, labels = task.test_data()
    scores = (_enlarged(images, dtype) @ w1.T + b1).sigmoid() @ w2.T + b2
    return float((scores.argmax(1) == labels).double().mean())
