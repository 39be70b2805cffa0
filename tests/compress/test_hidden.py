"""Hidden states in few bits."""

from __future__ import annotations

import pytest
import torch

from thinwire.compress.hidden import decode_hidden, encode_hidden


def states(tokens=96, width=200):
    """With a few large channels that all tokens share, as language models have."""
    x = torch.randn(2, tokens, width, generator=torch.Generator().manual_seed(0))
    x[..., :3] = 5 * x[..., :3] + 20
    return x


def crossed(x, bits, padding=None):
    parts = encode_hidden(x, bits, padding)
    return decode_hidden(parts, x.shape, x.dtype, bits), sum(part.nbytes for part in parts)


def error(found, x):
    """Of the small channels, which plain rounding loses."""
    return ((found - x)[..., 3:].norm() / x[..., 3:].norm()).item()


@pytest.mark.parametrize(("bits", "most"), [(8, 0.008), (4, 0.12)])
def test_huge_tokens_and_padding_anywhere_do_not_hurt_the_others(bits, most):
    x, padding = states(), torch.zeros(2, 96, dtype=torch.bool)
    assert error(crossed(x, bits)[0], x) < most
    padding[0, :80] = True
    text = ~padding
    for row, token in ((0, 80), (1, 0), (1, 31), (1, 32)):
        x[row, token, 7], text[row, token] = 30_000, False
    x[padding] *= 1000
    assert error(crossed(x, bits, padding)[0][text], x[text]) < most


def test_rows_of_zeros_stay_zero_and_cost_a_byte():
    x = states()
    without = crossed(x[1], 4)[1]
    x[0] = 0
    found, size = crossed(x, 4)
    assert not found[0].any()
    assert size == without + 96


@pytest.mark.parametrize("value", [torch.inf, torch.nan])
def test_an_overflow_crosses_and_stays_in_its_token(value):
    x = states().half()
    x[1, 5, 9] = value
    found = crossed(x, 4)[0]
    assert found.dtype == torch.float16
    assert found.isfinite().all(-1).logical_not().nonzero().tolist() == [[1, 5]]


@pytest.mark.parametrize("scale", [1e-12, 1e12])
@pytest.mark.parametrize("tokens", [1, 3, 96])
def test_any_number_and_size_of_tokens_crosses(tokens, scale):
    x = states(tokens) * scale
    assert error(crossed(x, 8)[0].double(), x.double()) < 0.008
