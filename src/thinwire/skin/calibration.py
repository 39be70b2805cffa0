"""Calibration by Newton's method, from losses and derivatives that clinics can add.

Probabilities are softmax(scale × logits + offsets + log counts). As in Platt scaling, the targets
are softened by one image, so that a few separable images don't yield certainty.

Shapes: N images, C classes, P sets of logits that are calibrated side by side.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from scipy.optimize import minimize
from torch import Tensor
from torch.nn import functional as F

PRESENT = -1e10
"""Logits below it stand for a class without training images."""

FEW_IMAGES = 10
"""A class with fewer training images is rarely recognized."""

_LEAST, _MOST = math.exp(-7), math.exp(7)  # of the scale, for logits with a spread of 1
_MAX_STEPS = 40


def _relative(logits_NC: Tensor) -> Tensor:
    return (logits_NC.double() - logits_NC.amax(1, keepdim=True)) * (logits_NC > PRESENT)


def spread_sum(logits_NC: Tensor) -> Tensor:
    """The sum over images of the logits' mean distance from the largest."""
    return _relative(logits_NC).abs().mean(1).sum()


def loss_sums(
    logits_NC: Tensor,
    labels: Tensor,
    counts_C: Tensor,
    size: float,
    spread: float,
    point: Tensor,
    weights_C: Tensor | None = None,
) -> Tensor:
    """The log loss of these images, its gradient and its Hessian, in one vector.

    Args:
        logits_NC: from heads that haven't seen the images.
        labels: their classes.
        counts_C: the training images of each class, at all clinics. A class with 0 is left out.
        size: the images that are calibrated on, at all clinics.
        spread: the logits are divided by it.
        point: the scale, then the offsets.
        weights_C: what an image of each class counts, by default 1. `counts_C` and `size` must be
            weighted alike.
    """
    rows = counts_C[labels] > 0
    logits_NC, labels = logits_NC[rows], labels[rows]
    z = _relative(logits_NC) / spread
    prior = counts_C.double().log().where((logits_NC > PRESENT) & (counts_C > 0), -1e4)
    targets = (size * F.one_hot(labels, len(counts_C)) + prior.softmax(1)) / (size + 1)
    log_p = (point[0] * z + point[1:] + prior).log_softmax(1)
    p = log_p.clamp(min=-50).exp()  # denormal numbers are slow
    error, centred = p - targets, z - (p * z).sum(1, keepdim=True)
    weights_N1 = 1 if weights_C is None else weights_C[labels, None]
    mass = weights_N1 * p
    error = weights_N1 * error
    hessian = torch.block_diag((mass * centred**2).sum(), mass.sum(0).diag() - mass.T @ p)
    hessian[0, 1:] = hessian[1:, 0] = (mass * centred).sum(0)
    first = torch.stack([-(weights_N1 * targets * log_p).sum(), (error * z).sum()])
    return torch.cat([first, error.sum(0), hessian.flatten()])


def class_weights(counts_C: Tensor, held_out_C: Tensor) -> Tensor:
    """What an image of each class counts in choosing the shrinkage and the scale, from 0 to 1.

    A fold knows a tiny class from an image or two, and is surely wrong about it. With a say in the
    scale, a few such classes flatten all logits, and shift the answers among the other classes.
    A class gets its say by degrees, so that no single image shifts those answers either. Two of
    the classes with `held_out_C` images always count in full.
    """
    second = (counts_C * (held_out_C > 0)).topk(2).values[1]
    enough = (second / 2).clamp(max=FEW_IMAGES)
    # Squared, since a fifth of a say already has most of the effect.
    return (2 * counts_C / enough - 1).clamp(0, 1).square()


def solve(
    sums_at: Callable[[Tensor, Tensor], Tensor],
    spread_sums_P: Tensor,
    size: float,
    num_classes: int,
) -> tuple[Tensor, Tensor, Tensor]:
    """The scales (P) and offsets (P × C) with the least log loss, and that loss (P).

    `sums_at(spreads, points)` gives the total of `loss_sums` for each of the P sets of logits.
    """
    spreads = spread_sums_P / size + 1e-6
    start = torch.zeros(len(spreads), 1 + num_classes, dtype=torch.float64)
    start[:, 0] = _LEAST
    best, least = _minimize(partial(sums_at, spreads), start, torch.ones(1 + num_classes), size)
    return best[:, 0] / spreads, best[:, 1:].float(), least / size


def solve_tiny(
    sums_at: Callable[[Tensor], Tensor], offsets_PC: Tensor, tiny_C: Tensor, size: int
) -> Tensor:
    """The offsets, with those of the `tiny_C` classes fitted while all else stays as it is.

    `sums_at(points)` gives the total of `loss_sums` with a spread of 1, for each of the P sets of
    logits. These are scaled already. Where `tiny_C` is between 0 and 1, an offset moves that part
    of the way.
    """
    start = F.pad(offsets_PC.double(), (1, 0), value=1)
    best, _ = _minimize(sums_at, start, F.pad((tiny_C > 0).float(), (1, 0)), size)
    return start[:, 1:].lerp(best[:, 1:], tiny_C.double()).float()


def _minimize(
    sums_at: Callable[[Tensor], Tensor], start: Tensor, free: Tensor, size: float
) -> tuple[Tensor, Tensor]:
    """The best points and their losses. Only those entries move where `free` is 1."""
    width = len(free)
    penalty = torch.ones(width, dtype=torch.float64)  # a standard normal prior on the offsets
    penalty[0] = 0
    best = start
    least, step = torch.full_like(best[:, 0], math.inf), torch.zeros_like(best)
    for _ in range(_MAX_STEPS):
        point = best + step
        sums = sums_at(point)
        loss = sums[:, 0] + (penalty * point**2).sum(1) / 2
        slope = (sums[:, 1 : 1 + width] + penalty * point) * free
        hessian = sums[:, 1 + width :].view(-1, width, width) * free.outer(free)
        hessian += (penalty + 1e-9).diag()
        newton = -torch.linalg.solve(hessian, slope)
        # Where the scale would leave its range, it stops there and the offsets make up for it.
        newton[:, 0] = (point[:, 0] + newton[:, 0]).clamp(_LEAST, _MOST) - point[:, 0]
        rest = slope[:, 1:] + hessian[:, 1:, 0] * newton[:, :1]
        newton[:, 1:] = -torch.linalg.solve(hessian[:, 1:, 1:], rest)
        better = loss <= least + 1e-8
        best, least = point.where(better[:, None], best), loss.where(better, least)
        step = newton.where(better[:, None], step / 2)
        if better.all() and (slope * step).sum(1).abs().max() < 1e-8 * size:
            break
    return best, least


def _size(labels: Tensor, weights_C: Tensor | None) -> float:
    return len(labels) if weights_C is None else float(weights_C[labels].sum())


def calibrate(
    logits_NC: Tensor, labels: Tensor, counts_C: Tensor, weights_C: Tensor | None = None
) -> tuple[float, Tensor, float]:
    """The scale, the offsets and the loss for held-out logits that are all in one place."""
    size = _size(labels, weights_C)

    def sums_at(spreads: Tensor, points: Tensor) -> Tensor:
        sums = loss_sums(logits_NC, labels, counts_C, size, float(spreads), points[0], weights_C)
        return sums[None]

    scale, offsets, loss = solve(sums_at, spread_sum(logits_NC)[None], size, len(counts_C))
    return float(scale), offsets[0], float(loss)


def calibrate_by_lbfgs(
    logits_NC: Tensor, labels: Tensor, counts_C: Tensor, weights_C: Tensor | None = None
) -> tuple[float, Tensor, float]:
    """`calibrate`, to about four digits. Stored fine-tunings must resume to its result."""
    size, width = _size(labels, weights_C), 1 + len(counts_C)
    spread = float(spread_sum(logits_NC)) / size + 1e-6

    def loss(values: np.ndarray) -> tuple[float, np.ndarray]:
        point = torch.from_numpy(np.r_[np.exp(values[0]), values[1:]])
        sums = loss_sums(logits_NC, labels, counts_C, size, spread, point, weights_C)
        slope = torch.cat([point[:1] * sums[1], sums[2 : 1 + width] + point[1:]])
        return float(sums[0] + point[1:].square().sum() / 2) / size, slope.numpy() / size

    best = minimize(loss, np.zeros(width), jac=True, bounds=[(-7, 7)] * width, tol=1e-5)
    return float(np.exp(best.x[0])) / spread, torch.from_numpy(best.x[1:]).float(), float(best.fun)
