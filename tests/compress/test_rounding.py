"""Sums whose packets hold 16 or 8 bits a value."""

from __future__ import annotations

import math

import pytest
import torch

from thinwire.collectives import rounded
from thinwire.collectives.rounded import all_reduce_rounded, sent_rounded
from thinwire.compress.rounding import Rounded, sum_in_16_bits
from thinwire.errors import NonFiniteError, WorkerFailedError
from thinwire.planner import quick_cluster
from thinwire.wire.virtual import World

ERROR = {"none": 2.0**-24, "bf16": 2.0**-8, "fp16": 2.0**-11, "int8": 1 / 254}
"""Of one rounding, relative to the largest value."""

FORMS = [("int8", "int8"), ("int8", "none"), ("none", "bf16"), ("fp16", "fp16"), ("bf16", "int8")]


def world(size):
    return World(quick_cluster(size, 1e6)[0])


def drawn(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def summed(values, up, down, memories=None):
    """Each rank's result, and the world."""

    def program(comm):
        x, memory = values[comm.rank], None if memories is None else memories[comm.rank]
        out = torch.full_like(x, math.nan)
        forms = Rounded(up), Rounded(down)
        all_reduce_rounded(comm, x, x.__getitem__, out.__setitem__, *forms, memory)
        return out

    ranks = world(len(values))
    return ranks.run(program), ranks


@pytest.fixture
def small_pieces(monkeypatch):
    for name, value in (("_PIECE", 64), ("_ALIGNED", 16), ("_WINDOW", 2)):
        monkeypatch.setattr(rounded, name, value)


@pytest.mark.parametrize(("up", "down"), FORMS)
@pytest.mark.parametrize(("size", "numel"), [(2, 700), (3, 2), (3, 1001), (5, 1283)])
@pytest.mark.usefixtures("small_pieces")
def test_all_get_one_sum_and_the_memories_hold_the_rest(up, down, size, numel):
    values, memories = drawn(size, numel), 0.01 * drawn(size, numel, seed=1)
    given, wanted = values.clone(), (values + memories).sum(0)
    bound = (values + memories).abs().sum(0).max() * (size * ERROR[up] + ERROR[down])
    found, ranks = summed(values, up, down, memories)
    assert all(torch.equal(found[0], each) for each in found)
    assert torch.equal(values, given)
    assert (found[0] - wanted).abs().max() <= bound
    torch.testing.assert_close(found[0] + memories.sum(0), wanted, rtol=0, atol=2e-6)
    sent = [endpoint.meter.sent for endpoint in ranks.endpoints]
    assert sent == sent_rounded(size, numel, Rounded(up), Rounded(down))


def test_two_workers_add_their_rounded_values_in_float32():
    values = drawn(2, 5000)
    found, _ = summed(values, "bf16", "none")
    assert torch.equal(found[0], values.bfloat16().float().sum(0))


def test_a_value_too_small_for_8_bits_arrives_in_later_sums():
    values, memories = torch.tensor([[1.0, 1e-3] * 3] * 3), torch.zeros(3, 6)
    assert summed(values, "int8", "int8")[0][0][1] == 0
    total = sum(summed(values, "int8", "int8", memories)[0][0] for _ in range(40))
    assert float(total[1]) == pytest.approx(40 * 3e-3, abs=3 / 127)


@pytest.mark.parametrize(("form", "share"), [("bf16", 2), ("fp16", 2), ("int8", 4)])
def test_a_large_sum_sends_the_share_of_its_bits_with_and_without_data(form, share):
    numel, forms = 1_000_003, (Rounded(form),) * 2
    _, real = summed(torch.ones(3, numel), form, form)
    _, timed = summed(torch.ones(3, numel, device="meta"), form, form)
    assert real.elapsed == timed.elapsed
    sent = [endpoint.meter.sent for endpoint in real.endpoints]
    assert sent == sent_rounded(3, numel, *forms)
    assert sent[0] == pytest.approx(4 * numel * 4 / 3 / share, rel=0.003)


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("scale", [1e-30, 1e-9, 6e4, 1e30])
def test_float16_neither_overflows_nor_loses_small_gradients(size, scale):
    values = scale * (1 + drawn(size, 100).abs())
    found = world(size).run(lambda comm: sum_in_16_bits(comm, values[comm.rank].clone(), "fp16"))
    torch.testing.assert_close(found[0], values.sum(0), rtol=size * 2.0**-11, atol=0)


@pytest.mark.parametrize("form", ["bf16", "fp16"])
@pytest.mark.parametrize("bad", [math.inf, -math.inf, math.nan])
def test_16_bits_bring_one_ranks_overflow_to_all(form, bad):
    values = drawn(3, 30)
    values[1, 7] = bad
    found = world(3).run(lambda comm: sum_in_16_bits(comm, values[comm.rank].clone(), form))
    assert not any(each[7].isfinite() for each in found)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64])
def test_a_gradient_keeps_its_dtype(dtype):
    found = world(3).run(
        lambda comm: sum_in_16_bits(comm, torch.arange(9, dtype=dtype) + comm.rank, "fp16")
    )
    torch.testing.assert_close(found[2], 3 * torch.arange(9, dtype=dtype) + 3, rtol=0, atol=0)


@pytest.mark.parametrize("bad", [math.inf, math.nan])
def test_8_bits_refuse_what_is_not_finite(bad):
    with pytest.raises(NonFiniteError, match="NaN or infinite"):
        Rounded("int8").encode(torch.tensor([1.0, bad]))


def test_vectors_of_unlike_lengths_are_refused():
    with pytest.raises(WorkerFailedError, match="equal tensors"):
        summed([drawn(10), drawn(11)], "bf16", "bf16")
