"""Weights and gradients on the simulated card: the CPU's packets, for few waits and kernels."""

import contextlib
import itertools
import traceback

import pytest
import torch
from share_lab import Lab
from simulated_card import needs_card, simulate_card
from torch import nn

from thinwire.share._checking.sketch import Sketch, SketchBuilder
from thinwire.share._errors import NotFiniteError
from thinwire.share._transport import buckets, stream
from thinwire.share._transport.messages import FROM_FIRST, pack, unpack
from thinwire.share._transport.overlap import arriving, leaving
from thinwire.testing.processes import run_processes

pytestmark = [needs_card, pytest.mark.slow, pytest.mark.distributed]

SHRUNK = 256
LLAMA_8B = [256, 256, 256, 64, 256, 64, 256, 256, 256, 896, 256, 896, 896, 256] * 32
"""The sizes of a LoRA of rank 16, divided by `SHRUNK` like the buckets and the groups."""

ODD = [(30, 41), (7,), (), (90, 23), (64, 20), (0,), (33, 40), (1100,)] * 3

CASES = {}


def case(*settings):
    def register(function):
        for values in settings or [()]:
            CASES["-".join(map(str, (function.__name__, *values)))] = function, values
        return function

    return register


def carried(packet):
    head, buffers = unpack(bytearray(b"".join(pack(*packet))), FROM_FIRST)
    return head, buffers


class Pair:
    """A first host and a joiner. `counts` has each stage's waits, kernels and bytes on the bus."""

    def __init__(self, card, shapes, first, joiner, dtype=torch.float32):
        self.card, self.counts = card, {}
        self.chance = torch.Generator().manual_seed(0)
        self.own = [nn.Parameter(self.noise(shape).to(first, dtype)) for shape in shapes]
        self.copies = [nn.Parameter(torch.empty_like(x, device=joiner)) for x in self.own]
        self.weights = stream.WeightStream(self.own)
        self.reference = stream.Reference(self.weights.reference.spans, self.copies)
        self.gradients = stream.GradientStream(self.reference)

    def noise(self, shape):
        return torch.randn(shape, generator=self.chance)

    @contextlib.contextmanager
    def stage(self, name):
        self.card.restart()
        yield
        card = self.card
        self.counts[name] = card.waits, card.kernels, card.to_host + card.to_device

    def send_weights(self, bits):
        with self.stage("send"):
            assert self.weights.is_behind(self.own)
            gap = self.weights.measure_gap(self.own, 1)
            packets = list(map(carried, self.weights.update(self.own, bits, min(gap, 1))))
        device = self.copies[0].device

        def values():
            for number, group in enumerate(self.reference.groups):
                for index in group.buckets:
                    self.reference.follow(*packets[index], device)
                yield group.span.members, group.span.split(self.reference.read(number, device))

        with self.stage("receive"), arriving(self.copies, values(), lazily=False):
            pass

    def send_gradient(self, bits, backward, scale=1.0):
        parcels, packets = [], {}

        def encode(number):
            parcels.append(self.gradients.encode(number, self.copies, scale, bits))

        def post(blocks):
            while parcels and blocks:  # the worst case: the host is far ahead of its card
                packets.update({x[0].index: carried(x) for x in parcels.pop(0).packets()})

        spans = [group.span for group in self.reference.groups]
        with self.stage("answer"), leaving(self.copies, spans, encode, post):
            backward()
        self.gradients.commit()
        spans = self.reference.spans
        with self.stage("add"):
            stream.verify_gradient(spans, packets)
            stream.accumulate(self.own, stream.gradients_in(spans, packets, self.own, scale))

    def step(self, bits, unused=(), scale=1.0):
        self.send_weights(bits)
        used = [x for index, x in enumerate(self.copies) if index not in unused]
        slopes = [self.noise(x.shape).to(x) for x in used]
        for param in self.copies:
            param.grad = None

        def backward():
            torch.autograd.backward(used, slopes)
            self.card.kernels -= len(used)  # autograd's own copy of each gradient

        self.send_gradient(bits, backward, scale)
        trained = [x for x in self.own if x.grad is not None]
        torch._foreach_sub_([x.data for x in trained], [x.grad for x in trained], alpha=1 / 64)


def bits_of(tensors):
    return [None if x is None else x.detach().cpu().double().numpy().tobytes() for x in tensors]


def crowd(card):
    card.limit = card.allocated + (1 << 40)
    torch.get_device_module().max_memory_allocated = lambda *_: card.limit


@case((4, "roomy"), (2, "full"))
def a_step_of_448_tensors_needs_few_waits_and_kernels(card, bits, room):
    if room == "full":
        crowd(card)
    pair = Pair(card, LLAMA_8B, card.device, card.device)
    assert len(pair.reference.spans) == 128
    pair.send_weights(bits)
    pair.own[0].data.add_(1)
    for _ in range(2):  # the second has a trend and residuals
        pair.step(bits)
    waits, kernels, traffic = map(sum, zip(pair.counts["send"], pair.counts["add"], strict=True))
    assert waits <= 3
    assert kernels <= {4: 300, 2: 450}[bits]
    if room == "roomy":  # only the packets cross, and 16 values of each tensor
        assert traffic <= 2.2 * sum(LLAMA_8B) * bits / 8 + 448 * 64
    assert pair.counts["receive"][0] == 0
    assert pair.counts["answer"][0] <= len(pair.reference.groups) + 1 <= 20
    return pair.counts


@case(("roomy", torch.float32), ("full", torch.bfloat16))
def cards_and_cpus_have_the_same_bits(card, room, dtype):
    if room == "full":
        crowd(card)
    outcomes = []
    for first, joiner in (("cpu", "cpu"), (card.device, "cpu"), ("cpu", card.device)):
        pair = Pair(card, ODD, first, joiner, dtype)
        for step, bits in enumerate([4, 4, 2, 2, 32, 8, 16, 4]):
            pair.step(bits, unused=[3, step], scale=2.0 ** (step % 2))
            assert bits_of(pair.reference.weights()) == bits_of(pair.weights.reference.weights())
        outcomes.append(bits_of([*pair.own, *pair.copies, *(x.grad for x in pair.own)]))
    assert outcomes[0] == outcomes[1] == outcomes[2]


@case((4, "roomy"), (4, "full"), (32, "roomy"))
def the_bits_are_the_same_whichever_allocation_fails(card, bits, room):
    if room == "full":
        crowd(card)
    allocate = card._allocate
    pair, plain = (Pair(card, [(30, 41), (7,)], first, "cpu") for first in (card.device, "cpu"))
    count = 0

    def scarce(size):
        nonlocal count
        if size > 256 and (count := count + 1) in failing:
            raise torch.OutOfMemoryError
        allocate(size)

    pair.step(bits)
    plain.step(bits)
    card._allocate = scarce
    try:
        for number in itertools.count():
            failing = [number] if number else range(1000)
            count = 0
            pair.step(bits, scale=2.0)
            plain.step(bits, scale=2.0)
            assert bits_of(pair.own + pair.copies) == bits_of(plain.own + plain.copies), number
            if count < number:
                break
    finally:
        card._allocate = allocate
    assert number > 5


@case(("card", "cpu"), ("cpu", "card"))
def weights_that_are_not_finite_travel_exactly(card, *hosts):
    pair = Pair(card, LLAMA_8B[:224], *(card.device if x == "card" else x for x in hosts))
    for step, value in enumerate([1.0, 2.0, 3.0, torch.inf, torch.nan, 4.0, 5.0, 6.0]):
        pair.own[0].data.add_(0.01)
        pair.own[5].data.add_(0.01)
        pair.own[6].data[0] = value
        pair.send_weights(4)
        assert bits_of(pair.copies) == bits_of(pair.weights.reference.weights())
        if 3 <= step <= 5:
            assert bits_of(pair.copies[6:7]) == bits_of(pair.own[6:7])
    late = stream.Reference(pair.reference.spans, pair.copies)
    for packet in pair.weights.whole():
        late.follow(*carried(packet), pair.copies[0].device)
    assert bits_of(late.weights()) == bits_of(pair.copies)


@case()
def an_overflow_is_seen_and_a_gradient_that_changes_goes_again(card):
    pair = Pair(card, ODD, card.device, card.device)
    pair.send_weights(4)

    def backward(factor):
        for param in pair.copies:
            param.grad = None
        sum(x.sum() for x in pair.copies).backward()
        pair.copies[3].grad.data.mul_(factor)

    with pytest.raises(NotFiniteError):
        pair.send_gradient(4, lambda: backward(torch.inf))
    pair.send_gradient(4, lambda: backward(7.0))
    assert [x.grad.mean().item() for x in pair.own[2:5]] == pytest.approx([1, 7, 1], rel=0.02)


@case()
def weights_that_swap_their_places_are_behind(card):
    pair = Pair(card, [64, 64], card.device, "cpu")
    pair.send_weights(4)
    pair.own[0].data, pair.own[1].data = pair.own[1].data, pair.own[0].data
    assert [pair.weights.is_behind(pair.own) for _ in range(2)] == [True, False]


@case()
def checksums_that_are_launched_ahead_serve_only_inside_their_block(card):
    pair = Pair(card, [64, 64], card.device, "cpu")
    pair.send_weights(4)
    pair.own[0].data += 1
    with pair.weights.summing_ahead(pair.own), pair.stage("inside"):
        assert pair.weights.is_behind(pair.own)
    pair.own[0].data += 1
    with pair.stage("outside"):
        assert pair.weights.is_behind(pair.own)
    assert pair.counts["inside"][1] < pair.counts["outside"][1]


@case()
def the_reference_leaves_a_card_that_fills_and_what_was_lent_stays(card):
    pair = Pair(card, ODD, card.device, "cpu")
    pair.step(4)
    before, held, lent = card.allocated, [], []
    for step in range(6):
        if step == 2:
            crowd(card)
        pair.step(4)
        held.append(card.allocated - before)
        lent = lent if step != 3 else [(x, bits_of([x])) for x in pair.weights.reference.lend()]
    assert held == [8 * pair.reference.count] * 2 + [0] * 4
    assert all(bits_of([x]) == kept for x, kept in lent)
    assert bits_of(pair.copies) == bits_of(pair.weights.reference.weights())


@case()
def a_sketch_of_many_small_tensors_is_the_cpus_for_few_kernels(card):
    tensors = {str(i): torch.randn(shape) for i, shape in enumerate([*LLAMA_8B, *ODD, (600, 600)])}
    moved = {name: tensor.to(card.device) for name, tensor in tensors.items()}
    card.restart()
    rows = Sketch.of(moved).rows
    assert card.kernels < len(tensors) / 4
    torch.testing.assert_close(rows, Sketch.of(tensors).rows, atol=1e-3, rtol=0)


@case()
def a_sketch_adds_up_what_a_tensor_held_each_time(card):
    builder = SketchBuilder({"w": 5, "other": 5})
    tensor = torch.ones(5).to(card.device)
    builder.add("w", tensor)
    builder.add("other", tensor)
    builder.add("w", tensor.mul_(2))
    assert builder.sketch(names=["w"]).rows.equal(Sketch.of({"w": torch.full([5], 3.0)}).rows)


def program(rank, size):
    card, outcomes = simulate_card(), {}
    buckets._BUCKET //= SHRUNK
    buckets.GROUP = stream.GROUP = buckets.GROUP // SHRUNK
    peak = torch.get_device_module().max_memory_allocated
    for name, (function, settings) in CASES.items():
        card.limit = None
        torch.get_device_module().max_memory_allocated = peak
        try:
            outcomes[name] = function(card, *settings)
        except BaseException:
            outcomes[name] = traceback.format_exc()
    return outcomes


@pytest.fixture(scope="module")
def outcomes():
    return run_processes(program, 1, deadline=600)[0]


@pytest.mark.parametrize("name", CASES)
def test_on_the_card(outcomes, name):
    print(outcomes[name])
    assert not isinstance(outcomes[name], str), outcomes[name]


def test_a_shared_step_of_448_tensors_adds_few_waits_and_kernels_on_the_first_host(tmp_path):
    script = f"""
        from simulated_card import simulate_card
        from thinwire.share._transport import buckets, stream
        buckets._BUCKET //= {SHRUNK}
        buckets.GROUP = stream.GROUP = buckets.GROUP // {SHRUNK}
        card = simulate_card()
        class Model(nn.Module):
            def forward(self, x):
                return x @ torch.cat(list(self.parameters())).view(64, -1)[:, ::160]
        model = Model()
        model.weights = nn.ParameterList(torch.randn(size) / 8 for size in {LLAMA_8B})
        track(model.to(card.device))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for step in range(4):
            x = torch.randn(8, 64).to(card.device)
            card.restart()
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
        record(card.waits, card.kernels)
    """
    lab = Lab()
    try:
        result = lab.run(tmp_path, script, bits=4)
    finally:
        lab.close()
    pairs = zip(result.shared["records"], result.python["records"], strict=True)
    waits, kernels = (shared - alone for shared, alone in pairs)
    print(f"a step adds {waits} waits and {kernels} kernels")
    assert result.part() >= 0.2, result.output
    assert result.error < 0.1
    assert 0 < waits <= 20
    assert kernels <= 500
