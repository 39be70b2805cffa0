"""Forwards to `thinwire.worker.batches`."""

from thinwire.worker.batches import SampleStream, batch_slice, split_batch

__all__ = ["SampleStream", "batch_slice", "split_batch"]
