"""Kernels are compiled before the first step, and a line says so."""

from __future__ import annotations

import sys

import pytest
import torch

from thinwire._base import compiling
from thinwire.compress import _native, chunks, differences, few_bits
from thinwire.loop.hooks._buckets import bucket_hook
from thinwire.methods import METHODS
from thinwire.run.settings import MethodSpec
from thinwire.worker import Replica


@pytest.fixture
def events(monkeypatch):
    """The modules of kernels that are asked for, as if the model were large. None is loaded."""
    asked: list[str] = []
    monkeypatch.setattr(_native, "load_kernels", asked.append)
    for module in (chunks, differences, few_bits):
        monkeypatch.setattr(module, "_COMPILED_FROM", 1)
    _native.kernels.cache_clear()
    yield asked
    _native.kernels.cache_clear()


@pytest.mark.parametrize(
    "spec", [*list(METHODS)[1:], "localsgd:up=int8", "lags:dense_below=0:select=updates"]
)
def test_no_method_needs_new_kernels_after_its_first_batch(spec, events, run_method, monkeypatch):
    next_batch = Replica.next_batch
    monkeypatch.setattr(Replica, "next_batch", lambda *x: events.append("batch") or next_batch(*x))
    run_method(MethodSpec.parse(spec).build(), 2, steps=2)
    assert set(events) == set(events[: events.index("batch") + 1])


@pytest.mark.parametrize(("method", "count"), [("gtopk", 1), ("topk", 1), ("ssgd", 0)])
def test_a_sparse_hook_on_ddp_loads_them_when_it_is_made(method, count, events):
    dist = torch.distributed
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
        with bucket_hook(METHODS[method](), model.module, model, False, {}):
            assert len(events) == count
    finally:
        dist.destroy_process_group()


@pytest.mark.slow
def test_compiling_is_announced_and_loading_from_the_cache_is_not(tmp_path, monkeypatch, capsys):
    source = 'import numba\n@numba.njit("int64(int64)", cache=True)\ndef twice(x): return 2 * x\n'
    (tmp_path / "new_kernels.py").write_text(source, "utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    for num_lines in (1, 0):
        compiling._announce.cache_clear()
        assert compiling.load_kernels.__wrapped__("new_kernels").twice(4) == 8
        assert capsys.readouterr().err.count("compiling kernels") == num_lines
        del sys.modules["new_kernels"]
