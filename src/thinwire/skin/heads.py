"""Classifier heads and the novelty check, computed from sums that clinics can add.

A head is a linear discriminant with a shrunk covariance and equal priors, so a rare class counts
as much as a common one. The mean of a class of few images is mostly noise, so it is shrunk too.
Features are dealt into blocks whose discriminants are averaged; time and bytes then grow with the
number of features, not with its square.

Shapes: N images, D features, M blocks of K features, C classes, F folds, S shrinkages.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional as F

from thinwire.skin._hidden_layer import Network, Scaling
from thinwire.skin.calibration import PRESENT
from thinwire.skin.folds import NUM_FOLDS

SHRINKAGES = (0.01, 0.03, 0.1, 0.3, 1.0, 3.0)
_BLOCK = 512
_ABSENT = -1e20  # the logit of a class without training images; scaled, it stays below PRESENT


def block_layout(num_features: int) -> tuple[int, int]:
    """M and K."""
    count = -(-num_features // _BLOCK)
    return count, -(-num_features // count)


def _blocks(x_ND: Tensor) -> Tensor:
    """M × N × K. Every block has features of every stage."""
    count, _ = block_layout(x_ND.shape[1])
    padded = F.pad(x_ND, (0, -x_ND.shape[1] % count))
    return padded.unflatten(1, (padded.shape[1] // count, count)).permute(2, 0, 1).contiguous()


def _upper(side: int) -> tuple[Tensor, ...]:
    return tuple(torch.triu_indices(side, side))


def fold_sums(x_ND: Tensor, labels: Tensor, folds: Tensor, num_classes: int) -> list[Tensor]:
    """By fold: class counts, class sums, and the upper triangle of the scatter about the mean.

    The scatter is centred so that it can travel as float32.
    """
    parts = []
    for fold in range(NUM_FOLDS):
        x_MNK = _blocks(x_ND[folds == fold]).double()
        hot_NC = F.one_hot(labels[folds == fold], num_classes).double()
        centred = (x_MNK - x_MNK.mean(1, keepdim=True)).float()
        scatter = (centred.mT @ centred)[:, *_upper(x_MNK.shape[2])]
        parts.append((hot_NC.sum(0), hot_NC.T @ x_MNK, scatter))
    return [torch.stack(part) for part in zip(*parts, strict=True)]


def fold_products(x_ND: Tensor, labels: Tensor, folds: Tensor, num_classes: int) -> list[Tensor]:
    """`fold_sums` with uncentred products in float64, which add up over clinics as they are."""
    parts = []
    for fold in range(NUM_FOLDS):
        x_MNK = _blocks(x_ND[folds == fold]).double()
        hot_NC = F.one_hot(labels[folds == fold], num_classes).double()
        products = (x_MNK.mT @ x_MNK)[:, *_upper(x_MNK.shape[2])]
        parts.append((hot_NC.sum(0), hot_NC.T @ x_MNK, products))
    return [torch.stack(part) for part in zip(*parts, strict=True)]


class Moments:
    """The total of the clinics' `fold_sums` for one member."""

    def __init__(self) -> None:
        self.counts_FC = self.sums_FMCK = self.products = torch.zeros((), dtype=torch.double)

    @staticmethod
    def of(counts_FC: Tensor, sums_FMCK: Tensor, products: Tensor) -> Moments:
        """From the total of the clinics' `fold_products`."""
        found = Moments()
        found.counts_FC, found.sums_FMCK, found.products = counts_FC, sums_FMCK, products
        return found

    def add(self, counts_FC: Tensor, sums_FMCK: Tensor, scatter: Tensor) -> None:
        """Add one clinic."""
        rows, columns = _upper(sums_FMCK.shape[3])
        scaled = sums_FMCK.sum(2) / counts_FC.sum(1).clamp(min=1).sqrt().view(-1, 1, 1)
        self.products = (scaled[..., rows] * scaled[..., columns]).add_(scatter).add_(self.products)
        self.counts_FC, self.sums_FMCK = self.counts_FC + counts_FC, self.sums_FMCK + sums_FMCK

    def _without(self, fold: int | None) -> tuple[Tensor, Tensor, Tensor, Tensor, Tensor]:
        """Class counts, the mean, centred class means, the covariance and its shrinkage target."""
        kept = [f for f in range(NUM_FOLDS) if f != fold]
        counts, sums = self.counts_FC[kept].sum(0), self.sums_FMCK[kept].sum(0)
        total, (blocks, _, side) = counts.sum().clamp(min=1), sums.shape
        rows, columns = _upper(side)
        second = sums.new_empty(blocks, side, side)
        second[:, rows, columns] = second[:, columns, rows] = self.products[kept].sum(0) / total
        mean = sums.sum(1, keepdim=True) / total
        covariance = second - mean.mT @ mean
        variance = covariance.diagonal(dim1=1, dim2=2).clamp(min=0)
        target = torch.diag_embed(variance + 1e-3 * variance.mean() + 1e-10)
        means = (sums / counts.clamp(min=1)[:, None] - mean) * (counts > 0)[:, None]
        return counts, mean, means, covariance, target

    def heads(self, fold: int | None, shrink_means: bool = False) -> Tensor:
        """S × (D + 1) × C: weights and bias for each shrinkage, fitted without `fold`."""
        counts, mean, observed, covariance, target = self._without(fold)
        shares = counts / counts.sum().clamp(min=1)
        within = covariance - observed.mT @ (shares[:, None] * observed)
        heads = []
        for shrinkage in SHRINKAGES:
            root = torch.linalg.cholesky((within + shrinkage * target).float())
            means = _shrunk(observed, counts, within, root) if shrink_means else observed
            weights_MKC = torch.cholesky_solve(means.mT.float(), root) / len(means)
            bias = -((mean + means / 2).mT * weights_MKC).sum((0, 1))
            bias = bias.masked_fill(shares == 0, _ABSENT).float()
            heads.append(torch.cat([weights_MKC.transpose(0, 1).flatten(0, 1), bias[None]]))
        return torch.stack(heads)

    def gaussian(self, fold: int | None) -> Tensor:
        """M × (K + 1) × K: the covariance's Cholesky factor and the mean, without `fold`."""
        _, mean, _, covariance, target = self._without(fold)
        return torch.cat([torch.linalg.cholesky(covariance + 0.1 * target), mean], 1).float()


def _shrunk(means_MCK: Tensor, counts_C: Tensor, within: Tensor, root: Tensor) -> Tensor:
    """Each class's expected mean given its images, as in probabilistic LDA.

    The noise in a rare class's mean lowers its logit for every image, and more so in a fold than
    in the final head. Calibration would make up for the fold's, at the common classes' expense.
    `root` is the Cholesky factor of the shrunk covariance `within` the classes.
    """
    size, num_classes = counts_C.sum().clamp(min=1), counts_C.count_nonzero()
    used = (torch.cholesky_inverse(root) * within).sum((1, 2))  # degrees of freedom
    root = root.double()
    whitened = torch.linalg.solve_triangular(root, means_MCK.mT, upper=False).mT
    weighted = (counts_C / size).sqrt()[:, None] * whitened
    _, deviations, axes = torch.linalg.svd(weighted, full_matrices=False)
    directions = torch.linalg.solve_triangular(root.mT, axes.mT, upper=True)
    # Along these directions new images vary more than those that the covariance was fitted on.
    optimism = size / (size - num_classes - used).clamp(min=1)
    noise = (directions * (within @ directions)).sum(1).clamp(min=0) * optimism[:, None]
    # A little always stays, so that classes which hardly differ are still ranked.
    between = (deviations**2 - noise * num_classes / size).maximum(1e-3 * deviations**2)[:, None]
    trust = between / (between + noise[:, None] / counts_C.clamp(min=1)[:, None] + 1e-12)
    return (whitened @ axes.mT * trust) @ axes @ root.mT


@dataclass(frozen=True)
class MixedHead:
    """A linear head and a network with a hidden layer, whose logits are added."""

    linear: Tensor
    scaling: Scaling
    network: Network


Head = Tensor | MixedHead


def logits(x_ND: Tensor, head: Head) -> Tensor:
    """N × C for one head, or S × N × C for a stack."""
    if isinstance(head, MixedHead):
        return logits(x_ND, head.linear) + head.network(head.scaling(x_ND))
    return x_ND @ head[..., : x_ND.shape[1], :] + head[..., -1:, :]


def distances(x_ND: Tensor, gaussian: Tensor) -> Tensor:
    """Each image's Mahalanobis distance from the training images, per feature."""
    centred = _blocks(x_ND) - gaussian[:, -1:]
    whitened = torch.linalg.solve_triangular(gaussian[:, :-1], centred.mT, upper=False)
    return whitened.square().mean((0, 1)).sqrt()


def scorable(logits_NC: Tensor, labels: Tensor) -> Tensor:
    """Whether the head had seen each image's class."""
    return logits_NC.gather(1, labels[:, None])[:, 0] > PRESENT
