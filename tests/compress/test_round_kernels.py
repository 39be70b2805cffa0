"""The compiled loops of methods with rounds give the bits of torch's operations."""

from __future__ import annotations

import pytest
import torch

from thinwire._base.flat import Layer, digest
from thinwire.compress import chunks, differences, few_bits
from thinwire.errors import InputError
from thinwire.worker.stepping import OwnOptimizer

pytestmark = pytest.mark.slow

LAYERS = [
    Layer("w", 0, 26_331, (131, 201)),
    Layer("none", 26_331, 26_331, (0, 3)),
    Layer("b", 26_331, 31_331, (5000,)),
]
NUMEL = LAYERS[-1].stop


def normal(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def assert_same_bits(monkeypatch):
    def check(module, compute):
        monkeypatch.setattr(few_bits, "has_round_kernels", lambda: False)
        plain = [digest(x) for x in compute()]
        monkeypatch.setattr(module, "_COMPILED_FROM", 1)
        assert [digest(x) for x in compute()] == plain

    return check


@pytest.mark.parametrize("density", [1e-4, 1 / 64, 0.5, 1])
def test_selection_and_the_sum_of_three_workers(assert_same_bits, density):
    def compute():
        cut, (theta, *errors) = chunks.Chunks(LAYERS, density), normal(4, NUMEL)
        index, value = map(torch.stack, zip(*map(cut.largest, errors), strict=True))
        cut.add_sum(theta, index, value, -1.8)
        return index, value, theta

    assert_same_bits(chunks, compute)


@pytest.mark.parametrize("scale", [0.0, 1e-44, 1.0, torch.inf, torch.nan])
def test_ties_go_to_the_smaller_index(monkeypatch, scale):
    monkeypatch.setattr(chunks, "_COMPILED_FROM", 1)
    x = normal(3, 64 * 37).round() * scale
    index, _ = chunks.Chunks([Layer("", 0, x.numel(), (192, 37))], 1 / 64).largest(x.flatten())
    wanted = x.abs().sort(descending=True, stable=True).indices[:, :37].sort().values
    assert torch.equal(index.view(3, 37) % (64 * 37), wanted)


def test_entries_of_other_chunks_are_refused(monkeypatch):
    monkeypatch.setattr(chunks, "_COMPILED_FROM", 1)
    cut, x = chunks.Chunks(LAYERS, 1 / 64), normal(NUMEL)
    index, value = cut.largest(x)
    with pytest.raises(InputError, match="same model"):
        cut.add_sum(x, index[None] + 4096, value[None], 1.0)


def test_four_bits_also_halfway_between_levels(assert_same_bits):
    halfway = torch.arange(-128, 128) / 128
    beside = [halfway.nextafter(torch.tensor(to)) for to in (-1.0, 1.0)]
    x = torch.cat([halfway, *beside, 0 * halfway, 1e-39 * halfway, normal(10_001) ** 3])

    def compute():
        coded = few_bits.to_e3m0(x)
        return *coded, few_bits.from_e3m0(*coded, len(x))

    assert_same_bits(few_bits, compute)


def test_two_bits_also_of_empty_and_constant_layers(assert_same_bits):
    x, counts = torch.cat([normal(5001), torch.zeros(9)]), [4000, 0, 1000, 1, 9]

    def compute():
        coded = few_bits.to_two_bits(x, counts)
        return *coded, few_bits.from_two_bits(*coded, counts)

    assert_same_bits(few_bits, compute)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_differences_and_the_outer_step(assert_same_bits, dtype):
    def compute():
        (theta, x, error, moving, delta), part = normal(5, 1003), slice(3, 998)
        x = x.to(dtype)
        differences.accumulate_difference(theta, x, 1 / 3, 0.95, error)
        differences.difference(theta, x, 1 / 3, part, delta[part])
        outer = OwnOptimizer(None, theta, lambda: 0.7, 0.9, moving, True, 0.0)
        outer.step_and_copy(delta[part], part, x[part])
        return theta, x, error, moving, delta

    assert_same_bits(differences, compute)
