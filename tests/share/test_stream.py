"""Weights, gradients and messages on their way, without a script."""

import contextlib
import random
import socket
import time

import pytest
import torch
from torch import nn

from thinwire.share._checking.sketch import Sketch
from thinwire.share._errors import MalformedError, NotFiniteError, UndividableError
from thinwire.share._script.random import Generators
from thinwire.share._trainer.task import StepRecords
from thinwire.share._transport import codec as _codec
from thinwire.share._transport.link import Link
from thinwire.share._transport.messages import Bucket, Done, Note, pack, unpack_reply
from thinwire.share._transport.overlap import arriving, leaving
from thinwire.share._transport.peer import HEAD, Peer
from thinwire.share._transport.stream import (
    GradientStream,
    Reference,
    WeightStream,
    gradients_in,
    verify_gradient,
)

CPU = torch.device("cpu")


@pytest.fixture
def params():
    torch.manual_seed(0)
    return [nn.Parameter(torch.randn(shape)) for shape in [(300, 250), (7,), (), (90, 3)]]


@pytest.mark.slow
@pytest.mark.parametrize("bits", [16, 8, 4, 2])
def test_rounding_loses_nothing_and_the_kernel_gives_the_same_bits(params, bits):
    reach = 15 if bits == 2 else 20  # two bits need the squares
    x = params[0].detach().flatten()[:6400] * torch.logspace(-reach, reach, 6400)
    x[:64] = 0
    rest, compiled_rest = x.clone(), x.clone()
    buffers = _codec.encode(rest, bits)
    assert sum(buffer.nbytes for buffer in buffers) == _codec.size_of(6400, bits)
    decoded = _codec.decode(buffers, bits)
    assert torch.equal(x - decoded, rest)
    assert not decoded[:64].any()
    for compiled in (False, True):
        assert torch.equal(_codec.decode(buffers, bits, compiled, onto=x.clone()), x + decoded)
    blocks, errors = x.view(-1, 64)[1:], rest.view(-1, 64)[1:]
    if bits == 2:  # the best four levels miss normal values by 0.34
        assert (errors.norm(dim=1) / blocks.norm(dim=1)).mean() < 0.38
    else:
        assert (errors.abs() <= 1.02 * blocks.abs().amax(1, keepdim=True) / (2**bits - 2)).all()
    assert all(map(torch.equal, buffers, _codec.encode(compiled_rest, bits, compiled=True)))
    assert torch.equal(rest, compiled_rest)


def test_early_and_late_joiners_have_one_reference_which_stays_near_the_weights(params):
    stream = WeightStream(params)
    joiners = [Reference(stream.reference.spans)]
    direction = [0.01 * torch.randn_like(param) for param in params]
    for step, bits in enumerate([4, 4, 8, 32, 16, 4, 4, 4, 4, 4, 4]):
        for param, change in zip(params, direction, strict=True):
            param.data += change
        assert (stream.is_behind(params), stream.is_behind(params)) == (True, False)
        for packet in stream.update(params, bits, gap=1):
            for joiner in joiners:
                joiner.follow(*packet, CPU)
        assert not stream.is_behind(params)
        if step == 6:
            joiners.append(Reference(stream.reference.spans))
            for packet in stream.whole():
                joiners[1].follow(*packet, CPU)
    for joiner in joiners:
        assert all(map(torch.equal, joiner.weights(), stream.reference.weights()))
    # Without the prediction, four bits would miss by a tenth of a step.
    assert (joiners[0].weights()[0] - params[0]).norm() < 0.04 * direction[0].norm()


def test_weights_that_were_handed_out_stay_and_a_jump_is_no_step(params):
    stream, gaps, kept = WeightStream(params), [], []
    for step, stride in enumerate([1, 1, 2, 2, 200, 2, 2]):
        params[0].data += stride / 100
        gaps.append(stream.measure_gap(params, 1))
        ((_, [sent, *_]), _) = stream.update(params, 2, gaps[-1])
        kept.append((sent, sent.clone()))
        if step % 3 == 2:
            kept += [(x, x.clone()) for x in stream.reference.weights()]
    assert gaps == [1, 1, 1, 1, 100, 1, 1]
    assert all(torch.equal(*pair) for pair in kept)


def test_rounded_gradients_add_up_across_changes_of_scale_and_an_overflow(params):
    reference = WeightStream(params).reference
    stream, gradient, total = GradientStream(reference), torch.randn_like(params[0]), 0
    for step in range(20):
        scale = 2.0 ** (step % 5)
        params[0].grad, params[3].grad = 1e6 * gradient, torch.full_like(params[3], torch.inf)
        with pytest.raises(NotFiniteError):
            [stream.encode(index, params, scale, 4).packets() for index in (0, 1)]
        params[0].grad, params[3].grad = scale * gradient, None
        packets = {index: stream.encode(index, params, scale, 4).packets()[0] for index in (0, 1)}
        stream.commit()
        verify_gradient(reference.spans, packets)
        received = dict(gradients_in(reference.spans, packets, params, scale))
        assert list(received) == [0]
        total += received[0] / scale
    assert (total / 20 - gradient).norm() < 0.01 * gradient.norm()


def sent_and_received(factors, bits, density=1.0):
    """Random gradients of these sizes, in such a part of the rows, and what arrives of them."""
    torch.manual_seed(0)
    params = [nn.Parameter(torch.zeros(64, 64))]
    reference = WeightStream(params).reference
    stream = GradientStream(reference)
    sent = [x * torch.randn(64, 64) * (torch.rand(64, 1) < density) for x in factors]
    received = []
    for gradient in sent:
        params[0].grad = gradient
        packets = {0: stream.encode(0, params, 1, bits).packets()[0]}
        stream.commit()
        received.append(dict(gradients_in(reference.spans, packets, params, 1))[0])
    return torch.stack(sent), torch.stack(received)


@pytest.mark.parametrize(("bits", "rounding"), [(8, 0.01), (4, 0.12), (2, 0.38)])
@pytest.mark.parametrize("num_before", [0, 1, 40])
@pytest.mark.parametrize(
    "spikes", [[20], [1e4], [1e4, 0], [1e4] * 3, [1e4] * 16, [1e4] * 17, [1, 1e4] * 20]
)
def test_a_spikes_residual_enters_no_ordinary_gradient(bits, rounding, num_before, spikes):
    sent, received = sent_and_received([1] * num_before + spikes + [1], bits)
    assert (received[-1] - sent[-1]).norm() < rounding * sent[-1].norm()


@pytest.mark.parametrize("bits", [4, 2])
@pytest.mark.parametrize(
    ("factors", "density"),
    [([1, 1e-3, 4, 0.02, 2], 1), ([1, 0, 0, 0, 0], 1), ([1] * 5, 0.1)],
    ids=["noisy", "a rarely used layer", "rarely used rows"],
)
def test_uneven_gradients_keep_their_error_feedback(bits, factors, density):
    sent, received = sent_and_received(factors * 120, bits, density)
    errors = (received - sent)[100:]
    # Without feedback, the errors would be independent and both sides equal.
    assert errors.sum(0).norm() < 0.15 * errors.norm()


def test_a_single_value_is_never_sent_in_two_bits(params):
    assert [span.bits(2) for span in WeightStream(params).reference.spans] == [2, 4]


def test_a_gradient_counts_only_if_it_is_whole_and_finite(params):
    reference = WeightStream(params).reference
    packets = {i: GradientStream(reference).encode(i, params, 1, 32).packets()[0] for i in (0, 1)}
    for wrong in ({0: packets[0]}, {0: packets[1], 1: packets[1]}):
        with pytest.raises(MalformedError):
            verify_gradient(reference.spans, wrong)
    packets[1][1][0][0] = torch.nan
    with pytest.raises(NotFiniteError):
        verify_gradient(reference.spans, packets)


def test_weights_arrive_and_gradients_leave_between_the_layers():
    layers = nn.ModuleList(nn.Linear(256, 256, bias=False) for _ in range(2))
    params, events = list(layers.parameters()), []
    values = (events.append(f"in {i}") or ([i], [torch.eye(256)]) for i in range(2))
    spans = WeightStream(params).reference.spans
    with (
        arriving(params, values, True),
        leaving(params, spans, lambda i: events.append(f"out {i}")),
    ):
        hidden = layers[0](torch.ones(256))
        events.append("between")
        hidden.register_hook(lambda _: events.append("between"))
        (loss := (hidden @ layers[1].weight.data.T + layers[1](hidden)).sum()).backward()
    assert events == ["in 0", "between", "in 1", "out 1", "between", "out 0"]
    assert (loss.item(), type(params[1])) == (512, nn.Parameter)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
@pytest.mark.parametrize("shape", [(32, 32), (512, 512), (99, 101)])
@pytest.mark.parametrize(
    "write",
    [
        "w *= 0.5",
        "w *= -1",
        "w[3] *= 2",
        "w[:, 1] *= -1",
        "w[-1, -1] += 1",
        "w[:] = w.flip(0)",
        "w[:] = w.roll(2, 1)",
        "zeros += 1",
    ],
)
def test_a_regular_write_that_torch_does_not_count_shows(write, shape, dtype):
    w = torch.randn(shape, generator=torch.Generator().manual_seed(0)).to(dtype)
    zeros = torch.zeros_like(w)
    params = [nn.Parameter(w.data), nn.Parameter(zeros.data)]
    stream = WeightStream(params)
    assert [stream.is_behind(params) for _ in range(2)] == [True, False]
    exec(write)
    assert stream.is_behind(params)
    assert w.untyped_storage().resizable()


@pytest.mark.parametrize("part", [slice(None), slice(1, None), slice(None, None, 2)])
def test_a_weight_whose_memory_is_freed_has_no_checksum(part):
    params = [nn.Parameter(torch.ones(300, 250)[part])]
    params[0].untyped_storage().resize_(0)
    with pytest.raises(UndividableError, match="frees the memory"):
        WeightStream(params).is_behind(params)


def test_a_checksum_does_not_depend_on_the_order_in_memory():
    params = [nn.Parameter(torch.randn(32, 32, 3, 3))]
    stream = WeightStream(params)
    stream.is_behind(params)
    params[0].data = params[0].data.to(memory_format=torch.channels_last)
    assert not stream.has_changed(params)


@pytest.mark.parametrize("count", [1 << 16, (1 << 16) + 1], ids=["packed", "padded"])
def test_a_write_to_any_bucket_shows(count):
    params = [nn.Parameter(torch.full([count], float(value))) for value in range(6)]
    stream = WeightStream(params, full=2 * count)
    list(stream.update(params, 32, 1, hold=lambda _: None))
    for param in params:
        assert not stream.has_changed(params)
        param.data[-1] += 1
        assert stream.has_changed(params)
        param.data[-1] -= 1


@pytest.mark.parametrize(
    ("early", "late"),
    [
        ("", ""),
        ("", "(params[0] + params[1]).square().sum().backward()"),
        ("", "params[0].sum().backward(create_graph=True)"),
        ("", "params[0].grad.data.mul_(2)"),
        ("", "params[0].grad.numpy()[3] = 0"),
        ("", "params[0].grad = torch.ones(256, 256)"),
        ("kept = param.grad.data", "kept.mul_(2)"),
    ],
)
@pytest.mark.filterwarnings("ignore:Using backward")
def test_a_gradient_leaves_again_only_if_it_has_changed(early, late):
    params = [nn.Parameter(torch.randn(256, 256)) for _ in range(2)]
    script = dict(params=params, param=params[0], torch=torch)
    params[0].register_post_accumulate_grad_hook(lambda _: exec(early, script))
    sent = []

    def send(index):
        sent.append((index, params[index].grad.clone()))

    with leaving(params, WeightStream(params).reference.spans, send):
        (params[0] * params[1]).sum().backward()
        assert len(sent) == 2
        exec(late, script)
    assert (len(sent) > 2) == bool(late)
    assert all(torch.equal(dict(sent)[index], params[index].grad) for index in range(2))


def test_finished_gradients_are_posted_between_the_last_checksums(monkeypatch):
    params = [nn.Parameter(torch.randn(256, 256)) for _ in range(2)]
    spans = WeightStream(params).reference.spans
    events = []
    monkeypatch.setattr(type(spans[0]), "checksums", lambda *_: events.append("sum") or [])
    with leaving(params, spans, lambda _: None, lambda _: events.append("post")):
        (params[0] * params[1]).sum().backward()
        events.clear()
    assert events[:4] == ["sum", "post"] * 2


@pytest.mark.parametrize("size", [1, 1020, 1021, 1022, 2042, 4084, 70_000])
def test_a_sketch_is_the_same_in_each_type(size):
    values = torch.randn(size)
    plain, wide = (Sketch.of({"w": x}).rows for x in (values, values.double()))
    torch.testing.assert_close(plain, wide, atol=1e-4, rtol=0)


def test_a_sketch_keeps_the_distance_of_one_wrong_row(params):
    right = params[0].detach()
    wrong = right.index_fill(0, torch.tensor(77), 0)
    sketches = [Sketch.of({"w": x}) for x in (right, wrong)]
    assert (sketches[0].rows - sketches[1].rows).norm().isclose(right[77].norm(), 0.1)
    assert sketches[0].mismatch([sketches[1].rows], 1e-7).startswith("w differs by")


@pytest.mark.slow
@pytest.mark.parametrize("earlier", [0, 1, 624])
def test_skipping_random_numbers_equals_drawing_them(earlier):
    for count in (1, 623, 624, 625, 100_000):
        torch.manual_seed(5)
        torch.rand(earlier)
        before = Generators(CPU)
        torch.rand(count)
        assert before.count_draws() == count
        expected = torch.rand(700)
        before.skip_to(count)
        assert torch.equal(torch.rand(700), expected)


def test_a_damaged_frame_is_read_or_called_malformed():
    tensors = [torch.ones(3, 2).T, torch.tensor(True), torch.zeros(0, 2), torch.ones(2).bfloat16()]
    frame = bytearray(b"".join(pack(StepRecords(seconds=1.0, nodes=0, records=[[1]]), tensors)))
    assert all(map(torch.equal, unpack_reply(frame, lambda _: StepRecords)[1], tensors))
    chance = random.Random(0)
    for _ in range(3000):
        damaged = frame.copy()
        place = chance.randrange(len(frame))
        damaged[place : place + chance.randint(1, 2)] = chance.randbytes(chance.randint(0, 2))
        with contextlib.suppress(MalformedError):
            assert sum(x.nbytes for x in unpack_reply(damaged, lambda _: StepRecords)[1]) < len(
                damaged
            )


@pytest.mark.parametrize(
    ("reply", "size", "reason"),
    [
        (Done(request=2, seconds=0), 0, "more than it was asked for"),
        (Note(request=1, text=""), 0, "malformed"),
        (Bucket(request=1, index=0, bits=32), HEAD, "more than was expected"),
    ],
)
@pytest.mark.survives("MalformedError")
def test_a_joiner_that_sends_the_unexpected_is_dismissed(reply, size, reason):
    here, there = socket.socketpair()
    peer, joiner = Peer("bob", Link(here, limit=0)), Link(there)
    request = peer.ask(Note(text=""), [], 0)
    joiner.post(*pack(reply, [torch.zeros(size)]))
    until = time.perf_counter() + 60
    while not peer.gone and time.perf_counter() < until:
        peer.read(0.1)
    assert (reason in peer.gone, request.reply) == (True, None)
    assert joiner.closed.wait(60)


def test_both_ends_send_much_at_once():
    links = list(map(Link, socket.socketpair()))
    content = random.Random(0).randbytes(1 << 22)
    for link in links:
        link.post(b"head", content)
    assert [link.receive(60).data == b"head" + content for link in links] == [True, True]
    links[0].close()
    assert links[1].closed.wait(60)


def test_frames_that_a_busy_script_has_slowed_lower_a_links_rate_only_if_that_lasts():
    ours, theirs = socket.socketpair()
    with theirs, contextlib.closing(Link(ours)) as link:
        rates = []
        for seconds in (0.01, 0.02, 0.02, 0.02, 0.02):
            for _ in range(64):
                link._note_transfer(10**6, seconds)
            rates.append(round(link.rate / 1e6))
    assert (rates[:3], rates[-1]) == ([100, 100, 100], 50)
