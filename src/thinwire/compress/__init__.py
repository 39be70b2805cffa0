"""Codecs: smaller packets for the same vector."""

from thinwire.compress.adding import add_sets
from thinwire.compress.base import Codec, Traits
from thinwire.compress.cast import cast, stochastic_cast
from thinwire.compress.feedback import FeedbackState, feedback, memory_for
from thinwire.compress.fused import accumulate_above, accumulate_and_select, prepare
from thinwire.compress.indices import decode_indices, encode_indices
from thinwire.compress.layerwise import LayerwiseTop
from thinwire.compress.packed import packed
from thinwire.compress.per_layer import per_layer
from thinwire.compress.qsgd import qsgd
from thinwire.compress.randk import randk
from thinwire.compress.sampled import sampled_threshold
from thinwire.compress.sign import sign
from thinwire.compress.threshold import threshold
from thinwire.compress.topk import num_kept, select_top, topk
from thinwire.compress.warmup import warmed

__all__ = [
    "Codec",
    "FeedbackState",
    "LayerwiseTop",
    "Traits",
    "accumulate_above",
    "accumulate_and_select",
    "add_sets",
    "cast",
    "decode_indices",
    "encode_indices",
    "feedback",
    "memory_for",
    "num_kept",
    "packed",
    "per_layer",
    "prepare",
    "qsgd",
    "randk",
    "sampled_threshold",
    "select_top",
    "sign",
    "stochastic_cast",
    "threshold",
    "topk",
    "warmed",
]
