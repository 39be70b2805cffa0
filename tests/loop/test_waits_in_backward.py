"""The line on waits knows a collective that the backward pass makes."""

from __future__ import annotations

import _thread
import queue
import sys
from types import SimpleNamespace

import pytest
import torch
from torch.nn.modules._functions import SyncBatchNorm

from thinwire.loop.hooks._waits import _site


@pytest.mark.parametrize("has_own_thread", [False, True])
def test_the_sums_of_sync_batch_norm_get_a_place_and_its_remedy(monkeypatch, has_own_thread):
    """A GPU's backward pass has a thread of its own, in which the script has no frame."""
    sites = queue.SimpleQueue()

    def all_reduce(*_, **__):
        sites.put(_site("all_reduce", sys._getframe(1)))

    monkeypatch.setattr(torch.distributed, "all_reduce", all_reduce)
    empty = torch.ones(0, 2)  # any other input needs a GPU's kernels
    context = SimpleNamespace(
        saved_tensors=[empty] * 5, process_group=None, needs_input_grad=[True] * 3
    )
    if has_own_thread:
        _thread.start_new_thread(SyncBatchNorm.backward, (context, empty))
    else:
        SyncBatchNorm.backward(context, empty)
    _, place, remedy = sites.get(timeout=30)
    assert place.startswith("the backward pass" if has_own_thread else __file__)
    assert remedy == "Use BatchNorm in place of SyncBatchNorm"
