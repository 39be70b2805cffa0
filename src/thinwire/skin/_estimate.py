"""How long a training will take, from one timed batch of each of its steps."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, partial
from time import perf_counter

import torch

from thinwire.report.words import join_words
from thinwire.skin import _central, _hidden_layer, detector, heads
from thinwire.skin.clinic import Clinic, trains_detector
from thinwire.skin.encoders import Batch, open_image
from thinwire.skin.folds import NUM_FOLDS, TEST
from thinwire.skin.settings import members_of
from thinwire.vision.ahead import InOrder
from thinwire.vision.features import image_key

_BATCH = 16
_LOOKUPS = 200  # in the cache, which tell what an earlier run has left to do


def sentence_on_time(site: Clinic, *, hidden_layers: bool, untimed: Sequence[str] = ()) -> str:
    """The estimate, beside that of the small ensemble if the members include it.

    `untimed` names further work, such as fine-tuning, whose progress bar has its own estimate.
    """
    shared, by_member = _feature_seconds(site)
    head_seconds = cache(partial(_head_seconds, site, hidden_layers))
    seconds = {
        member: by_member[i] + head_seconds(2 * sum(site.encoders.backbones[i].channels))
        for i, member in enumerate(site.encoders.members)
    }
    text = f"Training will take {_roughly(shared + sum(seconds.values()))}"
    text += f", plus the time for {join_words(untimed)}." if untimed else "."
    small = [seconds[member] for member in members_of("small", []) if member in seconds]
    if 0 < len(small) < len(seconds):
        text += f" With --ensemble small it would take {_roughly(shared + sum(small))}."
    return text


def _roughly(seconds: float) -> str:
    """A time in words that claim no precision.

    >>> [_roughly(seconds) for seconds in (20, 70, 1000, 9000)]
    ['under a minute', 'about a minute', 'about 17 minutes', 'about 2.5 hours']
    """
    if seconds < 90:
        return "under a minute" if seconds < 45 else "about a minute"
    if seconds < 7200:
        return f"about {seconds / 60:.0f} minutes"
    return f"about {seconds / 3600:.1f} hours"


def _timed(work: Callable[[], object]) -> float:
    work()  # the first call loads kernels and allocates memory
    start = perf_counter()
    work()
    return perf_counter() - start


def _feature_seconds(site: Clinic) -> tuple[float, list[float]]:
    """The time for decoding and the lesion detector, and that for each member's features."""
    encoders, cases = site.encoders, site.cases
    records = [case.record for case in cases[:: -(-len(cases) // _BATCH)]]
    start = perf_counter()
    images = InOrder(lambda i: open_image(records[i]), [r.path for r in records], _BATCH)
    batch = Batch(len(records), [images.take(i) for i in range(len(records))].__getitem__)
    decoding = (perf_counter() - start) / batch.count

    keys = [image_key(case.record) for case in cases[:: -(-len(cases) // _LOOKUPS)]]
    missing = {
        backbone: len(cases) * encoders.share_not_cached(backbone, keys)
        for member, backbone in zip(encoders.members, encoders.backbones, strict=True)
        if member.view == "whole"
    }
    # A crop's key needs its box. Crops are computed beside the whole images, so those stand in.
    most = max(missing.values(), default=len(cases))
    one_pass = cache(lambda backbone: _timed(partial(encoders.whole_features, backbone, batch)))
    by_member = []
    for backbone in encoders.backbones:
        count = missing.get(backbone, most)
        by_member.append(count * one_pass(backbone) / batch.count if count else 0.0)

    shared = most * decoding
    if encoders.for_detector is not None:
        marked = list(filter(trains_detector, cases))
        sample = marked[: batch.count]
        maps = [x[: len(sample)] for x in encoders.detector_features(batch)[1:]]
        shared += len(marked) * _timed(partial(detector.sums, maps, sample)) / len(sample)
        shared += len(marked) / len(cases) * most * decoding  # these images are decoded twice
    return shared, by_member


def _head_seconds(site: Clinic, hidden_layers: bool, width: int) -> float:
    """The time for the head of a member with `width` features."""
    rng = torch.Generator().manual_seed(0)
    num_classes = len(site.classes)
    features = torch.rand(8 * _hidden_layer.BATCH, width, generator=rng)
    labels = torch.randint(num_classes, (len(features),), generator=rng)
    folds = torch.arange(len(features)) % NUM_FOLDS
    num_blocks, side = heads.block_layout(width)
    moments = heads.Moments()
    moments.add(*heads.fold_sums(features[:, :side], labels, folds, num_classes))
    seconds = num_blocks * (NUM_FOLDS + 1) * _timed(partial(moments.heads, None, shrink_means=True))
    taught = site.labels[site.folds != TEST]
    if hidden_layers and _central.has_enough_images(taught.bincount().double()):
        epoch = partial(_hidden_layer.train_network, features, labels, num_classes, rng, epochs=1)
        passes = (NUM_FOLDS - 1) * _hidden_layer.EPOCHS
        seconds += passes * len(taught) * _timed(epoch) / len(features)
    return seconds
