"""Weights and gradients that lie in a few vectors give what separate tensors give."""

import weakref

import pytest
import torch
from torch import nn

from thinwire.share._transport import buckets
from thinwire.share._transport.messages import Bucket
from thinwire.share._whole_calls import packed
from thinwire.share._whole_calls.packed import Buffer, Packing, WeightCopies
from thinwire.share._whole_calls.remote import add_received

CPU = torch.device("cpu")
SHAPES = [(8, 8), (8, 8), (7,), (), (30, 5), (3, 3)]


def weights_and_span():
    params = [nn.Parameter(torch.randn(shape)) for shape in SHAPES]
    (span,) = buckets.spans_of([x.shape for x in params], [x.dtype for x in params])
    return params, span


@pytest.mark.parametrize("keys", ["aaaaaa", "aaabbb", "ababab"])
def test_packed_weights_are_flattened_without_a_view_of_each(keys, monkeypatch):
    params, span = weights_and_span()
    expected = span.flatten(params, CPU)
    packing = Packing(params, keys)
    buffer = Buffer(packing, list(packing.read()))
    monkeypatch.setattr(buckets, "flat_data", None)
    vector = span.flatten(buffer.lend(), CPU)
    assert torch.equal(vector, expected)
    assert buffer.is_free


@pytest.mark.parametrize(
    "code",
    [
        "weights[1] = weights[1].T",
        "weights[1] = weights[1] + 1",
        "weights[1] = weights[1][:4]",
        "weights[1] = None",
        "weights[:2] = weights[1], weights[0]",
        "weights[2].add_(1)",
    ],
)
def test_a_change_to_a_packed_weight_shows_in_the_vector(code):
    params, span = weights_and_span()
    packing = Packing(params)
    buffer = Buffer(packing, list(packing.read()))
    weights = buffer.lend()
    exec(code)
    separate = [None if x is None else x.clone() for x in weights]
    assert torch.equal(span.flatten(weights, CPU), span.flatten(separate, CPU))


@pytest.mark.parametrize("case", ["empty", "filled", "transposed"])
def test_a_received_gradient_gets_memory_of_its_own_and_its_weights_strides(case):
    params, span = weights_and_span()
    expected = [torch.randn(shape) for shape in SHAPES]
    received = span.flatten(expected, CPU)
    if case == "filled":
        params[0].grad = torch.ones(8, 8)
        expected[0] += 1
    elif case == "transposed":
        params[0].data = params[0].data.T
    add_received([span], {0: (Bucket(index=0, bits=32, unused=[5]), [received])}, params, 1.0)
    received.zero_()
    assert params[5].grad is None
    for param, gradient in zip(params[:5], expected, strict=False):
        assert torch.equal(param.grad, gradient)
        assert param.grad.stride() == param.stride()


@pytest.mark.parametrize("hold", [lambda x: x, lambda x: [x[0].detach()]], ids=["list", "graph"])
def test_a_copy_of_the_weights_is_written_again_only_once_nobody_holds_it(hold):
    params, _ = weights_and_span()
    copies = WeightCopies()
    held = hold(copies.of(params))
    before = params[0].detach().clone()
    params[0].data += 1
    released = weakref.ref(copies.of(params)[0])
    params[0].data += 1
    latest = copies.of(params)
    assert latest[0] is released()
    assert all(map(torch.equal, latest, params))
    assert torch.equal(held[0], before)


def test_a_large_copy_of_the_weights_is_not_kept(monkeypatch):
    monkeypatch.setattr(packed, "_MOST_KEPT", 100)
    copies = WeightCopies()
    released = weakref.ref(copies.of(weights_and_span()[0])[0])
    assert released() is None
