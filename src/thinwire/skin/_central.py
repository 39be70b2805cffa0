"""Training in one place adds hidden layers to the linear heads, if cross-validation favours them.

A member's final network is the mean of its five folds' networks, so none is trained a sixth time.
"""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor
from torch.nn import functional as F

from thinwire.skin._hidden_layer import Network, Scaling, mean_network, train_network
from thinwire.skin.clinic import Clinic
from thinwire.skin.fitting import Calibrator, Fit, divisors
from thinwire.skin.folds import NUM_FOLDS, TEST
from thinwire.skin.heads import MixedHead

_MIN_IMAGES = 500
"""With fewer training images the choice would be chance, and would flip as images are added."""


def has_enough_images(counts: Tensor) -> bool:
    """Whether hidden layers are tried for these class counts.

    On a long tail they lower the loss, but find the rarest classes less often. So no class may be
    so rare that the balanced rule limits it.
    """
    is_rare = (counts > 0) & (divisors(counts) > counts)
    return bool(counts.sum() >= _MIN_IMAGES and not is_rare.any())


def with_hidden_layers(linear: Fit, site: Clinic, seed: int) -> Fit:
    """The better of the fits with and without them. `linear` is `fit_heads` of this site alone."""
    if not has_enough_images(linear.counts):
        return linear
    validated = _validated(site)
    assert site.labels[validated].equal(linear.labels)
    calibrator = Calibrator(linear.labels, linear.counts)
    members = site.encoders.members
    rng = torch.Generator().manual_seed(seed)
    heads, logits = [], []
    for i, (head, features) in enumerate(zip(linear.heads, site.encoded[1], strict=True)):
        assert isinstance(head, Tensor)
        site.progress("Training hidden layers", i, len(members))
        scaling = Scaling.of(features[site.folds != TEST])
        networks, held_out = _cross_validate(scaling(features), site, rng)
        # Both parts count alike once each is calibrated.
        linear_scale = float(linear.blends[str(members[i])].weights[i])
        scale = calibrator(held_out[validated])[0] / linear_scale
        heads.append(MixedHead(head, scaling, mean_network(networks, scale)))
        logits.append(linear.logits[i] + scale * held_out[validated])
    site.progress("Training hidden layers", len(members), len(members))
    stacked = torch.stack(logits)
    blends = calibrator.blends(members, stacked, list(map(calibrator, logits)))
    mixed = replace(linear, heads=heads, blends=blends, logits=stacked)
    groups = torch.tensor([case.group for case in site.cases])[validated]
    return mixed if _is_better(mixed, linear, groups) else linear


def _validated(site: Clinic) -> Tensor:
    """The images of `Fit.logits`: fold by fold, those whose class another fold has too."""
    parts = []
    for fold in range(NUM_FOLDS):
        taught = site.labels[(site.folds != fold) & (site.folds != TEST)]
        parts.append(((site.folds == fold) & torch.isin(site.labels, taught)).nonzero()[:, 0])
    return torch.cat(parts)


def _cross_validate(
    features: Tensor, site: Clinic, rng: torch.Generator
) -> tuple[list[Network], Tensor]:
    """Each fold's network, and each training image's logits from the one that hasn't seen it."""
    networks = []
    logits = torch.zeros(len(features), len(site.classes))
    for fold in range(NUM_FOLDS):
        held = site.folds == fold
        taught = ~held & (site.folds != TEST)
        network = train_network(features[taught], site.labels[taught], len(site.classes), rng)
        logits[held] = network(features[held])
        networks.append(network)
    return networks, logits


def _is_better(mixed: Fit, linear: Fit, groups: Tensor) -> bool:
    """Whether the log loss falls by two standard errors, and not at the rare classes' expense."""

    def gains(counts: Tensor) -> Tensor:
        return _losses(linear, counts) - _losses(mixed, counts)

    by_group = groups.unique(return_inverse=True)[1].bincount(gains(linear.counts))
    is_clear = by_group.mean() > 2 * by_group.std() / len(by_group) ** 0.5
    balanced = gains(linear.counts.sign()) / linear.counts[linear.labels]
    return bool(is_clear and balanced.sum() > 0)


def _losses(fit: Fit, counts: Tensor) -> Tensor:
    probabilities = fit.blends["ensemble"].probabilities(fit.logits, counts)
    return F.nll_loss(probabilities.clamp(min=1e-12).log(), fit.labels, reduction="none")
