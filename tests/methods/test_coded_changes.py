"""The arithmetic of `continuous` gives the same bits in every form, and survives any bytes."""

from __future__ import annotations

import contextlib
import math
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch

from thinwire._base.scattered import Scattered
from thinwire._base.thin_rounds import DENSE_BITS, bits_of, density_of
from thinwire.compress import _native
from thinwire.compress._sign_code import pack_signs, unpack_signs
from thinwire.compress._signs import GROUP, OVERSHOOT
from thinwire.compress.few_bits import BLOCK, from_e3m0, to_e3m0
from thinwire.errors import InputError
from thinwire.methods.continuous._coded_changes import Changes, code, merge, prepare_changes, scaled

COMM = SimpleNamespace(spend=lambda work: None)


@pytest.fixture(autouse=True)
def kernels():
    prepare_changes(torch.zeros(1), least=1)
    assert _native.change_kernels() is not None


def without_kernels():
    return mock.patch.dict(_native._loaded, clear=True)


@pytest.fixture(params=["kernels", "torch"])
def in_both_forms(request, kernels):
    with without_kernels() if request.param == "torch" else contextlib.nullcontext():
        yield


def in_parts(vector):
    """With ends inside chunks and at their edges, and a first part that begins before the span."""
    whole = torch.cat([vector.new_ones(5), vector])
    starts = [at for at in (0, 12, 13, 1029, 1500, 5000) if at < len(whole)]
    parts = dict(zip(starts, map(torch.clone, whole.tensor_split(starts[1:])), strict=True))
    return Scattered(parts, whole)[5 : len(whole)]


def noise(count, seed=0):
    return torch.randn(count, generator=torch.Generator().manual_seed(seed))


def change_of(x, density):
    return code(COMM, x, torch.zeros_like(x), [], density).on_host(COMM)


def values_of(count, *terms):
    merge(COMM, total := torch.zeros(count), terms)
    return total


def bytes_of(change):
    return change and [array.tobytes() for array in change]


def form_of(counts, density=0.0, device="cpu"):
    return Changes(counts, {}, density, device)


def vector(kind, count):
    x = noise(count)
    if kind == "equal":
        return x.sign()
    if kind == "few values":
        return (4 * x).round()
    if kind == "mostly zero":
        x[1000:] = 0
    elif kind == "heavy tails":
        x = x**5
    elif kind == "large where sampled":
        x[::5] *= 100
    elif kind == "small where sampled":
        x[::5] /= 100
    return x


KINDS = ["noise", "equal", "few values", "mostly zero", "heavy tails"]
KINDS += ["large where sampled", "small where sampled"]


@pytest.mark.parametrize("count", [5000, 400_000])
@pytest.mark.parametrize("density", [0.003, 0.02, 0.14, 0.3, 0.4])
def test_signs_take_the_bits_that_the_density_was_chosen_for(density, count):
    head, body = form_of([count]).pack(COMM, [change_of(noise(count), density)])
    assert head.nbytes == 8
    # The one run of sizes and the first segment's count take ten bytes.
    share = 8 * (len(body) - 10) / count / bits_of(density)
    # At high densities, the smallest entries are left out.
    assert (0.8 if density > 0.2 else 0.9) < share < 1.1
    assert density_of(bits_of(density)) == pytest.approx(density, rel=0.01)


@pytest.mark.parametrize("kind", KINDS)
def test_a_sample_finds_about_the_largest_entries_whatever_the_vector(kind):
    x = vector(kind, 1 << 18)  # whose sample has a stride of 5
    top = x.abs().topk(int(0.02 * len(x))).values
    wanted = int((top >= OVERSHOOT / 2 * top[top > 0].mean()).sum())
    change = change_of(x, 0.02)
    got = values_of(len(x), change)
    is_kept = got != 0
    assert int(is_kept.sum()) == pytest.approx(wanted, rel=0.25 if kind == "heavy tails" else 0.1)
    assert got[is_kept].allclose(OVERSHOOT * x[is_kept].abs().mean() * x[is_kept].sign())
    assert x[is_kept].abs().min() >= x[~is_kept].abs().max()
    with without_kernels():
        assert bytes_of(change_of(x, 0.02)) == bytes_of(change)


@pytest.mark.parametrize("density", [0.05, 0.3])
def test_signs_keep_up_with_a_small_layer_that_moves_much_faster(density, in_both_forms):
    pace = torch.ones(100 * GROUP)
    pace[GROUP : 2 * GROUP] = 30
    x, theta = torch.zeros_like(pace), torch.zeros_like(pace)
    form = form_of([len(x)])
    for step in range(40):
        x += pace * (noise(len(x)) + noise(len(x), step + 1))
        buffers = form.pack(COMM, [code(COMM, x, theta, [], density).change])
        merge(COMM, theta, form.unpack(COMM, buffers))
    # With one size for all, that layer would lag by about 20 of its steps.
    assert ((x - theta) / pace)[GROUP : 2 * GROUP].square().mean().sqrt() < 3
    assert 8 * len(buffers[1]) / len(x) < 1.1 * bits_of(density)


def test_groups_with_sizes_of_their_own_have_the_same_bits_in_both_forms():
    x = noise(20 * GROUP + 300)
    x[3 * GROUP : 4 * GROUP] *= 4
    x[-300:] *= 8
    change = change_of(x, 0.3)
    assert len(set(change.scale_B)) == 3
    with without_kernels():
        assert bytes_of(change_of(x, 0.3)) == bytes_of(change)


@pytest.mark.parametrize("count", [1, 255, 1025, 70_001])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_a_round_has_the_same_bits_with_and_without_the_kernels(dtype, count):
    def outcome():
        x, grad = noise(count, 1).to(dtype), noise(count, 2).to(dtype)
        theta = noise(count, 3)
        sent = []
        for density in (0.05, 0.0, 0.4, 0.02, 0.0):  # with the strides 3, 1, 23 and 1
            sent.append(code(COMM, x, theta, sent[-3:], density))
        terms = [scaled(coded.on_host(COMM), 0.3) for coded in sent]
        merge(COMM, theta, terms)  # more than the kernels take
        product = merge(COMM, theta, terms[:3], x, sent[3], in_parts(grad))
        vectors = (theta, x, product[None], *form_of([count] * 5).pack(COMM, terms))
        return [each.view(torch.uint8).numpy().tobytes() for each in vectors]

    compiled = outcome()
    with without_kernels():
        assert [a == b for a, b in zip(outcome(), compiled, strict=True)] == [True] * 5


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("size", [0.0, 2.0**-25, 3e-7, 2.0**-8, 1.0, 16.0, 1e38])
def test_the_kernels_round_every_half_precision_number_as_torch_does(dtype, size):
    x = torch.arange(-(1 << 15), 1 << 15).short().view(dtype)
    expected = (x.float() + size).to(dtype)
    merge(COMM, torch.zeros(len(x)), [change_of(torch.full(x.shape, size), 0.0)], x)
    torch.testing.assert_close(x, expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("density", [0.0, 0.1])
def test_weights_get_the_sum_in_place_of_their_own_change(dtype, density, in_both_forms):
    x, theta, grad, other = (noise(3000, seed).to(dtype) for seed in range(4))
    earlier = code(COMM, x, theta, [], 0.2)
    own = code(COMM, x, theta, [earlier], density)
    rest = x - theta - values_of(3000, earlier.change)
    own_values = values_of(3000, own.change).to(dtype)
    torch.testing.assert_close(own_values.float(), values_of(3000, change_of(rest, density)))
    total = own_values / 2 + from_e3m0(*to_e3m0(other), 3000)
    expected = theta + total, x + total - own_values, grad.dot(total - own_values)
    product = merge(
        COMM, theta, [scaled(own.change, 0.5), change_of(other, 0.0)], x, own, in_parts(grad)
    )
    torch.testing.assert_close((theta, x, product), expected, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("density", [0.0, 0.4])
def test_weights_that_never_move_get_no_noise(density, in_both_forms):
    x = noise(20_000) * (torch.arange(20_000) % 10 == 0)
    assert not values_of(len(x), change_of(x, density))[x == 0].any()
    assert not values_of(len(x), change_of(0 * x, density)).any()


@pytest.mark.parametrize("place", [0, 29_999])  # in the sample, and not
@pytest.mark.parametrize("value", [math.nan, -math.inf])
@pytest.mark.parametrize("density", [0.0, 0.003, 0.4])
def test_a_weight_that_has_diverged_reaches_the_other_ranks(density, value, place, in_both_forms):
    x = noise(30_000)
    x[place] = value
    form = form_of([len(x)])
    came = form.unpack(COMM, form.pack(COMM, [scaled(change_of(x, density), 0.5)]))
    assert not values_of(len(x), *came)[place].isfinite()


@pytest.mark.parametrize("num_parts", [3, 4, 7])
def test_parts_of_both_kinds_lose_nothing_of_a_sum(num_parts, in_both_forms):
    counts = [5 * BLOCK + 3, 9000]
    densities = [0.0, 0.1, 0.3, 0.0, 0.02, 0.1, 0.1][:num_parts]
    forms = [form_of(counts, density) for density in densities]
    sent = [[change_of(noise(n, k), x) for n in counts] for k, x in enumerate(densities)]
    sent[1][0] = None

    def travel(x):
        return forms[0].unpack(COMM, forms[0].pack(COMM, x))

    cuts = [forms[0].cut(own, num_parts) for own in sent]
    sums = [
        travel(form.add_up(COMM, [travel(cut[part]) for cut in cuts], part, num_parts))
        for part, form in enumerate(forms)
    ]
    terms = [travel(term) for term in forms[0].join(sums)]  # as inside a host
    for number, count in enumerate(counts):
        rests = torch.zeros(-(-count // BLOCK), BLOCK)
        for part, form in enumerate(forms[: len(rests)]):
            rests[part::num_parts] = form.rests[number, part, num_parts].view(-1, BLOCK)
        got, expected = (
            values_of(count, *filter(None, [x[number] for x in rounds])) for rounds in (terms, sent)
        )
        assert got.any()
        torch.testing.assert_close(got + rests.flatten()[:count], expected)


def random_round(rng):
    counts = rng.integers(1, rng.choice([300, 40_000]), 3).tolist()
    changes = []
    for count in counts:
        x = noise(count, count) * 10.0 ** -rng.integers(20)
        x[: rng.integers(count + 1)] *= rng.choice([0, 1, 100])
        density = rng.choice([0.0, 0.0001, 0.01, 0.2, 0.4, 1.0])
        changes.append(change_of(x, density) if rng.random() < 0.8 else None)
    return form_of(counts), changes


@pytest.mark.parametrize("seed", range(20))
def test_packed_changes_come_back_with_the_same_bits(seed, in_both_forms):
    form, sent = random_round(np.random.default_rng(seed))
    came = form.unpack(COMM, form.pack(COMM, sent))
    assert list(map(bytes_of, came)) == list(map(bytes_of, sent))


@pytest.mark.parametrize(
    "places", [[], [0], [-1], slice(None), slice(-6000, None), slice(0, None, 3)]
)
def test_extreme_bitmaps_come_back(places, in_both_forms):
    is_set = np.zeros(65 * BLOCK, bool)
    is_set[places] = True
    bits = np.packbits(
        np.pad(is_set.reshape(-1, BLOCK), [(0, 0), (BLOCK, 0)]), axis=1, bitorder="little"
    )
    assert np.array_equal(unpack_signs(pack_signs(bits), 65), bits)


@pytest.mark.parametrize("seed", range(20))
def test_damaged_bytes_are_refused_or_give_the_same_change_in_both_forms(seed):
    rng = np.random.default_rng(seed)
    form, sent = random_round(rng)

    def outcome(buffers):
        try:
            came = form.unpack(COMM, buffers)
            for count, change in zip(form.counts, came, strict=True):
                values_of(count, *filter(None, [change]))
        except InputError:
            return "refused"
        return list(map(bytes_of, came))

    for _ in range(10):
        head, body = form.pack(COMM, sent)
        target = (head if rng.random() < 0.2 or not len(body) else body).numpy().view(np.uint8)
        start = rng.integers(min(len(target), rng.choice([8, 10**6])))
        damaged = target[start : start + rng.choice([1, 2, 1000])]
        damaged[:] = (
            rng.integers(256, size=len(damaged)) if rng.random() < 0.5 else rng.choice([0, 255])
        )
        compiled = outcome((head, body))
        with without_kernels():
            assert outcome((head, body)) == compiled


def test_a_code_of_another_length_is_refused(in_both_forms):
    change = change_of(noise(1000), 0.1)
    packed = pack_signs(change.bits)
    for damaged in [*(packed[:end] for end in range(len(packed))), np.append(packed, packed[:1])]:
        with pytest.raises(InputError, match="no code of signs"):
            unpack_signs(damaged, 4)
    with pytest.raises(InputError, match="4 blocks for 8"):
        values_of(2000, change)


def test_an_absent_change_has_no_bytes_in_the_body():
    form = form_of([1000, 1000])
    buffers = form.pack(COMM, [None, None])
    assert (len(buffers[1]), form.unpack(COMM, buffers)) == (0, [None, None])


@pytest.mark.parametrize("density", [0.0, 0.02, 0.4])
def test_a_simulation_without_values_gets_buffers_of_the_expected_size(density):
    form = form_of([10**5], density, "meta")
    own = [change_of(torch.empty(10**5, device="meta"), density)]
    parts = [form.unpack(COMM, form.pack(COMM, part)) for part in form.cut(own, 4)]
    sums = [form.add_up(COMM, [x, x], part, 4) for part, x in enumerate(parts)]
    for change, num_runs in zip((own, *form.join(parts), *form.join(sums)), (1, 1, 4), strict=True):
        body = form.pack(COMM, change)[1][8 * num_runs if density else 0 :]
        expected = bits_of(density) if density else DENSE_BITS
        assert (body.is_meta, 8 * len(body) / 10**5) == (True, pytest.approx(expected, rel=0.01))
