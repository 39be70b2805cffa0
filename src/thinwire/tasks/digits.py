"""Handwritten digits: real data without a download.

digits.csv.gz is the test set of E. Alpaydin and C. Kaynak, "Optical Recognition of Handwritten
Digits", UCI Machine Learning Repository, 1998 (CC BY 4.0), unchanged from scikit-learn's copy.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import ClassVar

import numpy as np
import torch
from torch import nn

from thinwire.seeds import generator_for
from thinwire.tasks.base import Split
from thinwire.tasks.classification import AbstractClassification
from thinwire.tasks.data import check_limit, first
from thinwire.tasks.models import digits_cnn
from thinwire.worker.batches import split_batch

__all__ = ["Digits", "load_digits"]

_NUM_TEST = 360
# Of the training pixels in 0..1. Training on pixels as they are takes twice as many epochs.
_MEAN, _STD = 0.305, 0.376


def load_digits() -> tuple[np.ndarray, np.ndarray]:
    """All digits, as scikit-learn's `load_digits(return_X_y=True)` returns them.

    Returns:
        Pixels in 0..16, float64 (1797, 64), and labels, int64 (1797,).
    """
    table = np.loadtxt(Path(__file__).with_name("digits.csv.gz"), delimiter=",")
    return table[:, :-1], table[:, -1].astype(np.int64)


@dataclass(frozen=True, kw_only=True)
class Digits(AbstractClassification):
    """Handwritten digits, 8×8 pixels of 17 levels, ten classes: 1,437 to train, 360 to test.

    The split is always the same, in proportion to the classes; pixels are standardised. Plain SGD
    reaches an accuracy of 0.97 in a few epochs: a learning rate of 0.1 does for batches of 8 to 32,
    momentum needs a smaller one.

    Args:
        train_limit: take only the first samples, 1..1437.

    >>> Digits().num_train
    1437
    """

    name: ClassVar[str] = "digits"
    uses_rngs: ClassVar[tuple[str, ...]] = ()
    train_limit: int | None = None

    def __post_init__(self) -> None:
        check_limit("train_limit", self.train_limit)

    def train_data(self) -> Split:
        """As `Task.train_data`: float32 (n, 1, 8, 8), mean 0 and deviation 1, and int64 (n,)."""
        return self._splits[0]

    def test_data(self) -> Split:
        """As `Task.test_data`."""
        return self._splits[1]

    def model(self) -> nn.Module:
        """As `Task.model`."""
        return digits_cnn()

    @cached_property
    def _splits(self) -> tuple[Split, Split]:
        rows, labels = load_digits()
        x = torch.as_tensor(rows).float().div_(16).sub_(_MEAN).div_(_STD).view(-1, 1, 8, 8)
        y = torch.as_tensor(labels).long()
        train, test = _stratified(y, _NUM_TEST)
        return first(x[train], y[train], "train_limit", self.train_limit), (x[test], y[test])


def _stratified(y: torch.Tensor, num_test: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Shuffled indices of training and test samples, each with its share of every class."""
    generator = generator_for(0, "digits split")
    order = torch.randperm(len(y), generator=generator, device="cpu")
    num_classes = int(y.max()) + 1
    quota = split_batch(num_test, torch.bincount(y).tolist(), num_classes)
    is_test = torch.zeros(len(y), dtype=torch.bool, device="cpu")
    for label in range(num_classes):
        is_test[order[y[order] == label][: quota[label]]] = True
    # Shuffled again: the classes whose quota was full first would else lead.
    order = torch.randperm(len(y), generator=generator, device="cpu")
    return order[~is_test[order]], order[is_test[order]]
