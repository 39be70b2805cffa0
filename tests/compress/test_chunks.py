"""Top-k by chunks, and values in two and four bits."""

from __future__ import annotations

import math

import pytest
import torch
from scipy.fft import dctn

from thinwire._base.flat import Layer
from thinwire.compress.chunks import Chunks
from thinwire.compress.few_bits import from_e3m0, from_two_bits, to_e3m0, to_two_bits


def model(*shapes):
    layers, start = [], 0
    for shape in shapes:
        layers.append(Layer("", start, start + math.prod(shape), shape))
        start = layers[-1].stop
    return layers, torch.randn(start, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("cosine", [False, True])
def test_chunks_cover_every_element_of_any_shape_once(cosine):
    layers, x = model((131, 67), (), (5000,), (0, 3), (8, 3, 5, 5), (1, 70), (3,))
    chunks, back = Chunks(layers, 1.0, cosine=cosine), torch.zeros_like(x)
    index, value = chunks.largest(x)
    chunks.add_to(back, index, value)
    assert torch.equal(index, torch.arange(len(x)))
    assert chunks.kept == [layer.numel for layer in layers]
    torch.testing.assert_close(back, x)


def test_every_square_of_a_matrix_keeps_its_own_largest():
    layers, x = model((128, 192))
    x.view(128, 192)[:64, :64] *= 100
    chunks, kept = Chunks(layers, 1 / 64), torch.zeros_like(x)
    chunks.add_to(kept, *chunks.largest(x))
    squares, found = (v.view(2, 64, 3, 64).transpose(1, 2).reshape(6, -1) for v in (x, kept))
    least = squares.abs().sort().values[:, -64, None]
    assert torch.equal(found, squares * (squares.abs() >= least))


def test_coefficients_are_those_of_scipy():
    layers, x = model((64, 20))
    wanted = torch.from_numpy(dctn(x.view(64, 20).numpy(), norm="ortho")).flatten()
    torch.testing.assert_close(Chunks(layers, 1.0, cosine=True).largest(x)[1], wanted)


@pytest.mark.parametrize("count", [0, 1, 255, 1001])
def test_four_bits_are_within_a_third_or_half_the_smallest_level(count):
    _, x = model((count,))
    x[256:512] = 0
    coded = to_e3m0(x)
    assert [b.nbytes for b in coded] == [b.nbytes for b in to_e3m0(x.to("meta"))]
    bound = torch.maximum(x.abs() / 3, coded[1].repeat_interleave(256)[:count] / 128)
    assert ((from_e3m0(*coded, count) - x).abs() <= bound).all()


def test_two_bits_stand_for_the_means_of_each_layers_own_bins():
    _, x = model((601,))
    x[400:] *= 1e-6
    counts = [400, 0, 200, 1]
    coded = to_two_bits(x, counts)
    assert [b.nbytes for b in coded] == [b.nbytes for b in to_two_bits(x.to("meta"), counts)]
    back = from_two_bits(*coded, counts)
    for own, found in zip(x.split(counts), back.split(counts), strict=True):
        assert len(found.unique()) <= 4
        assert (found - own).norm() <= 0.5 * own.norm()
        for level in found.unique():
            assert float(own[found == level].mean()) == pytest.approx(float(level), rel=2**-8)
