"""The arithmetic of `continuous` gives the same bits in every form, and survives any bytes."""

from __future__ import annotations

import contextlib
import math
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from thinwire._base.scattered import Scattered
from thinwire._base.thin_rounds import DENSE_BITS, MOST_HEIGHT, bits_of, height_for
from thinwire.compress import _native
from thinwire.compress._signs import LEAST_SIZE, OVERSHOOT, entries_of, table_of
from thinwire.compress.changes import add_changes, code_difference, prepare_device
from thinwire.compress.few_bits import BLOCK, from_e3m0, to_e3m0
from thinwire.errors import InputError
from thinwire.methods.continuous._coded_changes import (
    Changes,
    Rests,
    code,
    is_finite,
    merge,
    prepare_changes,
    scaled,
)
from thinwire.methods.continuous._common_model import parts_of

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


def change_of(x, height, num_parts=1):
    return code(COMM, x, torch.zeros_like(x), [], height, num_parts).on_host(COMM)


def values_of(count, *terms):
    merge(COMM, total := torch.zeros(count), terms)
    return total


def bytes_of(change):
    return change and [change.bits.tobytes(), change.scale_B.tobytes(), *change[2:]]


def form_of(counts, height=0, device="cpu"):
    return Changes(counts, Rests(torch.device(device)), height)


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
    return x


@pytest.mark.parametrize("num_parts", [1, 4])
@pytest.mark.parametrize("bits", [0.02, 0.05, 0.3, 0.5, 0.85, 1.08])
def test_signs_take_the_bits_that_their_height_was_chosen_for(bits, num_parts):
    count, height = 2_000_000, height_for(bits)
    _, body = form_of([count]).pack([change_of(noise(count), height, num_parts)])
    assert 8 * len(body) / count == pytest.approx(bits_of(height), rel=0.06)
    assert bits_of(height) == pytest.approx(bits, rel=0.07)


def test_the_thinnest_signs_have_a_table(in_both_forms):
    x = noise(3 * MOST_HEIGHT)
    got = values_of(len(x), change_of(x, height_for(1e-9)))
    assert got[x.abs().argmax()] != 0


@pytest.mark.parametrize("height", [2, 3, 7, 47])
@pytest.mark.parametrize("kind", ["noise", "equal", "few values", "mostly zero", "heavy tails"])
def test_each_column_sends_its_largest_entry_unless_that_is_small(kind, height):
    x = vector(kind, 100_000)
    change = change_of(x, height)
    table = table_of(len(x), height)

    def as_table(values):
        values = torch.nn.functional.pad(values, (0, height * table.width - len(x)))
        return values.view(height, -1)

    sizes, got = as_table(x).abs(), as_table(values_of(len(x), change))
    is_sent = got != 0
    assert is_sent.sum(0).max() == 1
    assert got[is_sent].sign().equal(as_table(x)[is_sent].sign())
    assert (sizes * is_sent).sum(0).equal(sizes.amax(0) * is_sent.any(0))
    columns = 8 * (64 // (height.bit_length() + 1))
    largest, first = sizes.amax(0)[:columns], got.abs().sum(0)[:columns]
    is_large = largest > LEAST_SIZE * largest.mean()
    torch.testing.assert_close(first, OVERSHOOT * largest[is_large].mean() * is_large)
    with without_kernels():
        assert bytes_of(change_of(x, height)) == bytes_of(change)


@pytest.mark.parametrize("length", [64, 4096])
@pytest.mark.parametrize("height", [3, 15, 191])
def test_signs_keep_up_with_a_small_layer_that_moves_much_faster(height, length, in_both_forms):
    pace = torch.ones(1_000_000)
    layer = slice(5000, 5000 + length)
    pace[layer] = 30 * height
    x, theta, direction = torch.zeros_like(pace), torch.zeros_like(pace), noise(len(pace))
    form = form_of([len(x)])
    for step in range(20):
        x += pace * (direction + noise(len(x), step + 1))
        merge(COMM, theta, form.unpack(form.pack([code(COMM, x, theta, [], height).change])))
    # With one size for all, that layer would lag by nearly all of its steps.
    assert ((x - theta) / pace)[layer].square().mean().sqrt() < 3


@pytest.mark.parametrize("shape", [(600, 1024), (5000, 9), (999, 210)])
def test_a_feature_that_moves_most_is_spread_over_the_columns(shape):
    x = noise(*shape[:1]).outer(torch.ones(shape[1])).sign() * 1e-3
    x[:, 0] *= 1000
    got = values_of(x.numel(), change_of(x.flatten(), shape[1] // 3)).view(shape)
    assert got[:, 0].count_nonzero() == shape[0]


@pytest.mark.parametrize("num_parts", [1, 3])
@pytest.mark.parametrize("count", [1, 255, 1025, 70_001])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_a_round_has_the_same_bits_with_and_without_the_kernels(dtype, count, num_parts):
    def outcome():
        x, grad = noise(count, 1).to(dtype), noise(count, 2).to(dtype)
        theta = noise(count, 3)
        sent = []
        for height in (11, 11, 3, 0, 0, 0, 191):  # each form behind its own, and behind the other
            sent.append(code(COMM, x, theta, sent[-2:], height, num_parts))
        terms = [scaled(coded.on_host(COMM), 0.3) for coded in sent]
        merge(COMM, theta, terms + terms)  # more than the kernels take
        products = [merge(COMM, theta, terms[:4], x, own, in_parts(grad)) for own in sent[1:]]
        vectors = (theta, x, torch.stack(products), *form_of([count] * 7).pack(terms))
        return [each.view(torch.uint8).numpy().tobytes() for each in vectors]

    compiled = outcome()
    with without_kernels():
        assert [a == b for a, b in zip(outcome(), compiled, strict=True)] == [True] * 5


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("size", [0.0, 2.0**-25, 3e-7, 2.0**-8, 1.0, 16.0, 1e38])
def test_the_kernels_round_every_half_precision_number_as_torch_does(dtype, size):
    x = torch.arange(-(1 << 15), 1 << 15).short().view(dtype)
    expected = (x.float() + size).to(dtype)
    merge(COMM, torch.zeros(len(x)), [change_of(torch.full(x.shape, size), 0)], x)
    torch.testing.assert_close(x, expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("other_height", [0, 7, 15])
@pytest.mark.parametrize(("height", "num_parts"), [(0, 1), (7, 1), (7, 3)])
def test_weights_get_the_sum_in_place_of_their_own_change(
    dtype, height, num_parts, other_height, in_both_forms
):
    x, theta, grad, other = (noise(3000, seed).to(dtype) for seed in range(4))
    earlier = code(COMM, x, theta, [], 5, num_parts)
    own = code(COMM, x, theta, [earlier], height, num_parts)
    rest = x - theta - values_of(3000, earlier.change)
    own_values = values_of(3000, own.change).to(dtype)
    expected_own = values_of(3000, change_of(rest, height, num_parts))
    torch.testing.assert_close(own_values.float(), expected_own)
    others = change_of(other, other_height)
    other_values = values_of(3000, others) if other_height else from_e3m0(*to_e3m0(other), 3000)
    total = own_values / 2 + other_values
    expected = theta + total, x + total - own_values, grad.dot(total - own_values)
    product = merge(COMM, theta, [scaled(own.change, 0.5), others], x, own, in_parts(grad))
    torch.testing.assert_close((theta, x, product), expected, rtol=1e-5, atol=1e-4)


def test_signs_spend_no_entry_on_frozen_weights(in_both_forms):
    x, theta = noise(3000), torch.zeros(3000)
    x[:2000] *= 100
    change = code(COMM, x, theta, [], 3, frozen=[0, 2000]).change
    x[:2000] = 0
    assert bytes_of(change) == bytes_of(change_of(x, 3))


def test_signs_leave_frozen_weights_alone_and_reach_their_common_model():
    x, theta = noise(3000), noise(3000, 1)
    own, other = code(COMM, x, theta, [], 3), change_of(noise(3000, 2), 3)
    free_x, free_theta, before = x.clone(), theta.clone(), x.clone()
    merge(COMM, free_theta, [other], free_x, own)
    merge(COMM, theta, [other], x, own, None, [0, 100, 100, 700, 2000, 3000])
    free_x[:700], free_x[2000:] = before[:700], before[2000:]
    assert (theta.equal(free_theta), x.equal(free_x), x.equal(before)) == (True, True, False)


@pytest.mark.parametrize("height", [0, 3])
def test_weights_that_never_move_get_no_noise(height, in_both_forms):
    x = noise(20_000) * (torch.arange(20_000) % 10 == 0)
    assert not values_of(len(x), change_of(x, height))[x == 0].any()
    assert not values_of(len(x), change_of(0 * x, height)).any()


@pytest.mark.parametrize("place", [0, 29_999])
@pytest.mark.parametrize("value", [math.nan, -math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("height", [0, 3, 191])
def test_a_weight_that_has_diverged_shows_in_the_change(height, value, place, in_both_forms):
    x = noise(30_000)
    assert is_finite(change_of(x, height))
    x[place] = value
    assert not is_finite(change_of(x, height))


@pytest.mark.parametrize("num_parts", [3, 4, 7])
def test_parts_of_both_kinds_lose_nothing_of_a_sum(num_parts, in_both_forms):
    counts = [5 * BLOCK + 3, 9000]
    heights = [0, 7, 3, 0, 47, 7, 7][:num_parts]
    forms = [form_of(counts, height) for height in heights]
    sent = [[change_of(noise(n, k), x, num_parts) for n in counts] for k, x in enumerate(heights)]
    sent[1][0] = None

    def travel(x):
        return forms[0].unpack(forms[0].pack(x))

    cuts = [forms[0].cut(own, num_parts) for own in sent]
    sums = [
        travel(form.add_up(COMM, [travel(cut[part]) for cut in cuts], part, num_parts))
        for part, form in enumerate(forms)
    ]
    terms = [travel(term) for term in forms[0].join(sums)]  # as inside a host
    for number, count in enumerate(counts):
        rests = [form.rests.vectors[number, part, num_parts] for part, form in enumerate(forms)]
        kept_back = torch.stack([rest.view(-1, BLOCK) for rest in rests], 1).flatten()
        got, expected = (
            values_of(count, *filter(None, [x[number] for x in rounds])) for rounds in (terms, sent)
        )
        assert (got.any(), kept_back[count:].any()) == (True, False)
        torch.testing.assert_close(got + kept_back[:count], expected)


def random_round(rng):
    counts = rng.integers(1, rng.choice([300, 40_000]), 3).tolist()
    changes = []
    for count in counts:
        x = noise(count, count) * 10.0 ** -rng.integers(20)
        x[: rng.integers(count + 1)] *= rng.choice([0, 1, 100])
        layout = int(rng.choice([0, 3, 4, 15, 16, 5000])), int(rng.choice([1, 3]))
        changes.append(change_of(x, *layout) if rng.random() < 0.8 else None)
    return form_of(counts), changes


@pytest.mark.parametrize("seed", range(20))
def test_packed_changes_come_back_with_the_same_bits(seed):
    form, sent = random_round(np.random.default_rng(seed))
    assert list(map(bytes_of, form.unpack(form.pack(sent)))) == list(map(bytes_of, sent))


@pytest.mark.parametrize("seed", range(20))
def test_damaged_bytes_are_refused_or_stay_within_the_weights(seed):
    rng = np.random.default_rng(seed)
    form, sent = random_round(rng)

    def outcome(buffers):
        try:
            for count, change in zip(form.counts, form.unpack(buffers), strict=True):
                around = torch.zeros(3, count)
                merge(COMM, around[1], [*filter(None, [change])])
                assert not around[::2].any()
        except InputError:
            return "refused"
        return "added"

    for _ in range(10):
        head, body = form.pack(sent)
        target = head if rng.random() < 0.3 or not len(body) else body
        target = target.numpy().reshape(-1).view(np.uint8)
        start = rng.integers(min(len(target), rng.choice([60, 10**6])))
        damaged = target[start : start + rng.choice([1, 2, 1000])]
        damaged[:] = (
            rng.integers(256, size=len(damaged)) if rng.random() < 0.5 else rng.choice([0, 255])
        )
        compiled = outcome((head, body))
        with without_kernels():
            assert outcome((head, body)) == compiled


@pytest.mark.parametrize("height", [0, 7])
def test_a_code_of_another_length_is_refused(height, in_both_forms):
    change, form = change_of(noise(1000), height), form_of([1000])
    head, body = form.pack([change])
    for damaged in body[:-1], torch.cat([body, body[:1]]):
        with pytest.raises(InputError, match="its head doesn't fit its body"):
            form.unpack((head, damaged))
    with pytest.raises(InputError, match="2 blocks for 3" if height else "4 blocks for 8"):
        values_of(2000, change)


def test_an_absent_change_has_no_bytes_in_the_body():
    form = form_of([1000, 1000])
    buffers = form.pack([None, None])
    assert (len(buffers[1]), form.unpack(buffers)) == (0, [None, None])


@pytest.mark.parametrize("height", [0, 3, 47])
def test_a_simulation_without_values_gets_buffers_of_the_real_size(height):
    def sizes(x):
        form = form_of([len(x)], height, x.device.type)
        own = [change_of(x, height, 4)]
        parts = [form.unpack(form.pack(part)) for part in form.cut(own, 4)]
        sums = [form.add_up(COMM, [x, x], part, 4) for part, x in enumerate(parts)]
        return [len(form.pack(x)[1]) for x in (own, *parts, *sums, *form.join(sums))]

    real = sizes(noise(10**6))
    assert sizes(torch.empty(10**6, device="meta")) == real
    assert 8 * real[0] / 10**6 == pytest.approx(bits_of(height) if height else DENSE_BITS, rel=0.02)


class Operators(TorchDispatchMode):
    """Notes the largest tensor of each operator that would be a launch on a GPU."""

    def __init__(self):
        super().__init__()
        self.sizes = []

    def __torch_dispatch__(self, op, _, args=(), kwargs=None):
        result = op(*args, **kwargs or {})
        name = op.overloadpacket.__name__
        tensors = [x for x in tree_leaves([args, result]) if isinstance(x, torch.Tensor)]
        if name.startswith("index"):  # it touches only the places that it is given
            tensors = [args[2]]
        if name.startswith("new_"):
            tensors = [result]
        if not op.is_view and "empty" not in name and any(x.is_meta for x in tensors):
            self.sizes.append(max(x.numel() for x in tensors))
        return result


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("frozen", [(), (0, 1000)])
def test_a_thin_round_of_gpt2_has_few_launches_and_only_its_selection_reads_all_weights(
    dtype, frozen
):
    count, height = 124_000_000, height_for(0.05)
    x, theta = torch.empty(count, dtype=dtype, device="meta"), torch.empty(count, device="meta")
    prepare_device(x.device)
    parts = parts_of(count, 4)
    with Operators() as operators:
        for part in parts:
            own = code_difference(x[part], theta[part], [], height)
            own, other = (
                own._replace(
                    bits=np.zeros(own.bits.shape, np.uint8),
                    scale_B=np.zeros(own.scale_B.shape, np.float32),
                )
                for _ in range(2)
            )
            with mock.patch("thinwire.compress.changes.copied_to", torch.Tensor.to):
                add_changes(theta[part], [own, other], x[part], own, Scattered.of(x[part]), frozen)
    assert len(operators.sizes) <= (220 if frozen else 200)
    # The difference, its largest entries and its smallest.
    assert sum(size > count / height for size in operators.sizes) == 3 * len(parts)


class AsOnCuda(TorchDispatchMode):
    """CUDA's integer operators compute in the type of `out=`, and a CPU's in that of the inputs."""

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        out = kwargs.get("out")
        if out is not None and not out.is_floating_point():
            args = [x.to(out.dtype) if torch.is_tensor(x) else x for x in args]
        return op(*args, **kwargs)


@pytest.mark.parametrize(("height", "num_parts"), [(0, 1), (3, 1), (191, 1), (15, 3)])
def test_a_change_is_read_alike_under_cudas_rules_for_integers(height, num_parts):
    x = torch.randn(7001, generator=torch.Generator().manual_seed(0))
    expected, theta = torch.zeros(2, len(x))
    add_changes(expected, [code_difference(x, None, [], height, num_parts)])
    with without_kernels(), AsOnCuda():
        add_changes(theta, [code_difference(x, None, [], height, num_parts)])
    assert theta.equal(expected)


def test_a_device_that_misreads_the_signs_fails_its_trial():
    def misread(*args):
        place_TK, sign_TBC = entries_of(*args)
        return place_TK, -sign_TBC.abs()

    with without_kernels():
        assert prepare_device(torch.device("cpu"))
        with mock.patch("thinwire.compress.changes.entries_of", misread):
            assert not prepare_device(torch.device("cpu"))
