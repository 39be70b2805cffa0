"""Models as layer tables: parameters, operations, kept bytes, order of the gradients."""

from thinwire.models.describe import describe
from thinwire.models.published import PUBLISHED, published_table
from thinwire.models.table import LayerRow, ModelTable, TensorRow
from thinwire.models.times import LayerTimes, NodeTimes, TimedTensor, load_layer_times

__all__ = [
    "PUBLISHED",
    "LayerRow",
    "LayerTimes",
    "ModelTable",
    "NodeTimes",
    "TensorRow",
    "TimedTensor",
    "describe",
    "load_layer_times",
    "published_table",
]
