"""A linear classifier on frozen features, trained from sums to which a patient adds a norm of 1.

Features come at any scale, and clipping needs to know it. So the first sums find the features'
centre and spread; each later sum is the gradient of one step. All that the server does with the
noised sums is free under differential privacy.

Shapes: N images, D features, C classes, V values of a sum.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from thinwire.federated.privacy.gate import NOISED, Field
from thinwire.federated.privacy.shapes import check_shapes

FIELDS = {
    "sum": Field(
        "sums over patients: class counts, the features' mean and spread, and clipped gradients",
        summed=NOISED,
        noised=True,
    )
}
"""What a site sends."""

_SCALING = (("size", 8.0), ("size", 2.0), ("mean", 0.0), ("size", 3.0), ("spread", 0.0))
"""The sums before training. A size is the mean log norm, with values clipped to ± the number."""

NUM_SCALING = len(_SCALING)

_BIAS = 0.3  # the constant input, beside features of norm 1
_RATE, _MOMENTUM = 12.0, 0.7
_QUIET = 0.005  # with more noise than this in a mean gradient, shorter steps overfit it less
_NEWEST = 0.4  # the model is a moving average of the steps, which damps noise and oscillation
_GRID = 2.0**-24


class Examples:
    """A site's training images.

    Args:
        x_ND: their features.
        labels: their class numbers.
        patients: one for each image; an image with None is a patient of its own.
        num_classes: of the run. Without it, whether a question fails can depend on the labels.
    """

    def __init__(
        self,
        x_ND: Tensor,
        labels: Tensor,
        patients: Sequence[str | None],
        num_classes: int | None = None,
    ):
        numbers: dict[Hashable, int] = {}
        own = [numbers.setdefault((p,) if p else i, len(numbers)) for i, p in enumerate(patients)]
        self._x_ND, self._labels, self._num_classes = x_ND.float(), labels, num_classes
        self._last: tuple[Tensor, ...] = ()
        self._patient_N = torch.tensor(own, dtype=torch.int64)
        self.patients, self._sizes = patients, self._patient_N.bincount()

    def answer(self, question: Mapping[str, Any]) -> Tensor:
        """The exact sum for a question of `PrivateHead`, whatever numbers the question holds."""
        self._check(question)
        inputs_ND, lengths_N = self._inputs(question["centre"], question["scale"])
        hot_NC = F.one_hot(self._labels, question["classes"]).double()
        if question["kind"] == "gradient":
            total_V = self._gradient(inputs_ND, lengths_N, hot_NC, question["weights"])
        else:
            z_ND = inputs_ND[:, :-1]
            norms = z_ND.norm(dim=1, keepdim=True).clamp(min=1e-12)
            if question["kind"] == "size":
                sizes = (norms.log() / question["reach"]).nan_to_num(0).clamp(-1, 1)
                rows = torch.cat([0.5 * hot_NC, 0.75**0.5 * sizes], 1)
            else:
                rows = (
                    z_ND / norms.clamp(min=1) if question["kind"] == "mean" else z_ND.abs() / norms
                )
            # The noise is sized for this bound, so it must not rest on the lines above.
            rows = rows / (rows.norm(dim=1, keepdim=True) - 1e-12).clamp(min=1)
            total_V = (rows / self._sizes[self._patient_N, None]).sum(0)
        # On a grid, a repeated round has the same values although the order of additions may vary.
        # Rounding moves each value by half a step, so patients get that much less than a norm of 1.
        room = 1 - _GRID * len(total_V) ** 0.5
        return (total_V * room / _GRID).round() * _GRID + 0.0

    def _check(self, question: Mapping[str, Any]) -> None:
        width = self._x_ND.shape[1]
        expected = {
            "kind": {"gradient", *(kind for kind, _ in _SCALING)},
            "classes": {self._num_classes} if self._num_classes else int,
            "centre": (width,),
            "scale": (width,),
        }
        if isinstance(question, Mapping) and str(question.get("kind")) == "gradient":
            check_shapes(question, expected | {"weights": (width + 1, question.get("classes"))})
        else:
            check_shapes(question, expected | {"reach": float})

    def _inputs(self, centre_D: Tensor, scale_D: Tensor) -> tuple[Tensor, Tensor]:
        """The scaled features with the constant input, and their norms; kept over the rounds."""
        if not (self._last and self._last[0].equal(centre_D) and self._last[1].equal(scale_D)):
            z_ND = self._x_ND.double().sub_(centre_D).div_(scale_D).nan_to_num_(0).clamp_(-1e6, 1e6)
            z_ND = F.pad(z_ND, (0, 1), value=_BIAS)
            self._last = centre_D, scale_D, z_ND, z_ND.norm(dim=1)
        return self._last[2], self._last[3]

    def _gradient(
        self, z_ND: Tensor, lengths_N: Tensor, hot_NC: Tensor, weights_DC: Tensor
    ) -> Tensor:
        error_NC = (z_ND @ weights_DC.double()).softmax(1).nan_to_num(0) - hot_NC
        norms = z_ND.new_zeros(len(self._sizes))
        norms[self._patient_N] = lengths_N * error_NC.norm(dim=1)
        by_patient = self._patient_N.argsort().split(self._sizes.tolist())
        for patient in (self._sizes > 1).nonzero()[:, 0].tolist():
            rows = by_patient[patient]
            norms[patient] = (z_ND[rows].T @ error_NC[rows]).norm()
        return (z_ND.T @ (error_NC / norms.clamp(min=1)[self._patient_N, None])).flatten()


class PrivateHead:
    """The server's side: `question` and `learn` alternate, `NUM_SCALING` times and once a round.

    Attributes:
        state: tensors and numbers, for checkpoints.
    """

    def __init__(self, num_features: int, num_classes: int):
        weights_DC = torch.zeros(num_features + 1, num_classes, dtype=torch.float64)
        self.state: dict[str, Any] = {
            "sums": 0,
            "counted": 0,
            "counts": weights_DC[0].clone(),
            "centre": torch.zeros(num_features),
            "scale": torch.ones(num_features),
            "weights": weights_DC,
            "velocity": weights_DC,
            "average": weights_DC,
        }

    @property
    def counts(self) -> Tensor:
        """The noisy number of patients in each class; at least 1."""
        return self.state["counts"].clamp(min=1)

    @property
    def scaled(self) -> bool:
        """Whether the sums before training have been taken."""
        return self.state["sums"] >= NUM_SCALING

    def question(self) -> dict[str, Any]:
        """What the sites need for the next sum."""
        s = self.state
        asked = {"classes": len(s["counts"]), "centre": s["centre"], "scale": s["scale"]}
        if self.scaled:
            return asked | {"kind": "gradient", "weights": s["weights"].float()}
        return asked | dict(zip(("kind", "reach"), _SCALING[s["sums"]], strict=True))

    def learn(self, total_V: Tensor, noise: float) -> None:
        """Take the sum for the last question, whose noise has this deviation."""
        s = self.state = dict(self.state)
        kind, reach = ("gradient", 0.0) if self.scaled else _SCALING[s["sums"]]
        s["sums"] += 1
        if kind == "size":
            s["counted"] += 1
            s["counts"] = s["counts"].lerp(total_V[:-1] / 0.5, 1 / s["counted"])
        # Where the noise outweighs the patients, a smaller divisor would only make it larger.
        patients = max(float(s["counts"].sum()), 4 * noise, 1.0)
        mean_V, error = total_V / patients, noise / patients
        if kind == "size":
            size = reach * float((mean_V[-1] / 0.75**0.5).clamp(-1, 1))
            s["scale"] = s["scale"] * math.exp(size)
        elif kind == "mean":
            s["centre"] = (s["centre"] + s["scale"] * _shrunk(mean_V, error)).float()
        elif kind == "spread":
            usual = mean_V.mean().clamp(min=0.1 / len(mean_V) ** 0.5)
            spread_D = (usual + _shrunk(mean_V - usual, error)).clamp(min=usual / 1000)
            divisor_D = spread_D + usual / 4  # a feature that hardly varies must not be blown up
            same_norm = (spread_D / divisor_D).norm() / spread_D.norm()
            s["scale"] = (s["scale"] * divisor_D * same_norm).float()
        else:
            s["velocity"] = _MOMENTUM * s["velocity"] + mean_V.view_as(s["weights"])
            rate = _RATE * max(0.25, _QUIET / max(error, _QUIET))
            s["weights"] = s["weights"] - rate * s["velocity"]
            s["average"] = s["average"].lerp(s["weights"], _NEWEST)

    def linear(self) -> tuple[Tensor, Tensor]:
        """The weights (D × C) and the bias (C) for features as the backbone gives them."""
        s = self.state
        weights_DC = s["average"][:-1] / s["scale"][:, None]
        bias_C = _BIAS * s["average"][-1] - s["centre"].double() @ weights_DC
        return weights_DC.float(), bias_C.float()


def _shrunk(mean_V: Tensor, error: float) -> Tensor:
    """The estimate of James and Stein: toward 0, as far as the noise explains its length."""
    return mean_V * max(0.0, 1 - len(mean_V) * error**2 / max(float(mean_V.square().sum()), 1e-30))
