"""A coded layer learns what `nn.Linear` learns, whoever is late, dead or gone."""

from __future__ import annotations

import pytest
import torch
from message_faults import Delay
from torch import nn

from thinwire.coded import CodedLinear, CodedSGD, Master, NotEnoughAnswersError
from thinwire.errors import InputError, ThinwireError, WorkerFailedError
from thinwire.wire import Crash, Work

STEPS = 12
SETTINGS = {"lr": 0.03, "momentum": 0.9, "weight_decay": 0.01, "nesterov": True}


class Residual(nn.Module):
    """Two large layers, one of them with a way round it."""

    def __init__(self, linear):
        super().__init__()
        self.first, self.second = linear(32, 40), linear(40, 40)
        self.last = nn.Linear(40, 1)

    def forward(self, x):
        hidden = self.first(x).relu_()
        return self.last(hidden + self.second(hidden).tanh())


def learn(linear, optimizer, backward, clip=None, steps=STEPS, dtype=torch.float64):
    """A model's parameters, and the gradient of its input, after some steps."""
    torch.manual_seed(0)
    model = Residual(linear).to(dtype)
    stepper = optimizer(model)
    data = torch.Generator().manual_seed(1)
    for _ in range(steps):
        stepper.zero_grad()
        for _ in range(2):  # gradients add up
            x = torch.randn(3, 5, 32, generator=data, dtype=dtype).requires_grad_()
            backward((model(x) - x[..., :1]).square().mean())
        if clip is not None:
            clip(model, stepper)
        stepper.step()
    return {**model.state_dict(), "x": x.grad}


def plain(optimizer=torch.optim.SGD, settings=SETTINGS, **others):
    return learn(
        lambda a, b: nn.Linear(a, b, dtype=torch.float64),
        lambda model: optimizer(model.parameters(), **settings),
        lambda loss: loss.backward(),
        **others,
    )


def with_codes(master: Master, settings=SETTINGS, code="circular", **others):
    def linear(a, b):
        limits = {"max_overhead": 2.0, "dtype": torch.float64}
        return CodedLinear(master, a, b, k=4, s=2, code=code, **limits)

    return learn(
        linear,
        lambda model: CodedSGD(master, model.parameters(), **settings),
        master.backward,
        **others,
    )


def pause(master: Master):
    """Makes steps long: a death is known after a second."""
    return lambda *_: master.comm.spend(Work(elapsed=0.7))


def check_equal(found, expected):
    assert found.keys() == expected.keys()
    for name, tensor in expected.items():
        torch.testing.assert_close(
            found[name], tensor, rtol=0, atol=1e-9, msg=lambda text, name=name: f"{name}: {text}"
        )


@pytest.mark.parametrize("code", ["circular", "sazd"])
def test_it_learns_what_a_plain_layer_learns_from_any_k_answers(coded, late, code):
    def program(master):
        return with_codes(master, code=code), dict(master.late)

    found, missed = coded(program, 6, faults=[late])
    check_equal(found, plain())
    assert min(missed.values()) > 0  # each was done without at times


def test_any_optimizer_works_where_the_master_updates(coded, late):
    settings = {"lr": 0.01}

    def program(master):
        return learn(
            lambda a, b: CodedLinear(
                master, a, b, k=4, update="master", max_overhead=2.0, dtype=torch.float64
            ),
            lambda model: torch.optim.Adam(model.parameters(), **settings),
            master.backward,
        )

    check_equal(coded(program, 6, faults=[late]), plain(torch.optim.Adam, settings))


def test_weights_that_the_master_changes_are_sent_however_it_does(coded):
    def program(master):
        layer = CodedLinear(master, 32, 64, k=4, update="master")
        x = torch.ones(1, 32)
        before = layer(x)
        layer.weight.data += 1  # no version counter sees it
        torch.testing.assert_close(layer(x), before + 32)
        sent = master.comm.meter.sent
        layer(x)
        assert master.comm.meter.sent - sent < 6 * 400  # the input alone

    coded(program, 6)


def test_gradients_are_clipped_by_the_norm_of_all(coded):
    norms: dict[str, list[float]] = {"plain": [], "coded": []}

    def clip_plain(model, _):
        norm = nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        norms["plain"].append(float(norm))

    def clip(_, stepper):
        params = [p for group in stepper.param_groups for p in group["params"]]
        norms["coded"].append(float(nn.utils.clip_grad_norm_(params, 0.5)))

    def program(master):
        return with_codes(master, clip=clip)

    check_equal(coded(program, 6), plain(clip=clip_plain))
    assert norms["coded"] == pytest.approx(norms["plain"])
    assert max(norms["plain"]) > 0.5


def test_a_slow_worker_skips_products_and_never_an_update(coded):
    """Its block is right in the end, when the answers of two others aren't listened to."""

    def program(master):
        torch.manual_seed(0)
        layer = CodedLinear(master, 32, 64, k=4)
        optimizer = CodedSGD(master, layer.parameters(), lr=0.1, momentum=0.9)
        for _ in range(20):
            optimizer.zero_grad()
            master.backward(layer(torch.randn(8, 32)).square().mean())
            optimizer.step()
        before = layer.gather_weight()
        late = master.late[3]
        master.pool.peers[1].status = master.pool.peers[2].status = "gone"
        return before, layer.gather_weight(), late

    before, after, late = coded(program, 6, slow=[3])
    assert late >= 20
    torch.testing.assert_close(after, before, rtol=0, atol=1e-5)


@pytest.mark.parametrize("dead", [(1, 2), (3, 6), (5, 6)])
def test_the_result_is_the_same_when_s_workers_die(coded, dead):
    crashes = [Crash(rank=rank, step=20 + 9 * i) for i, rank in enumerate(dead)]

    def program(master):
        return with_codes(master, clip=pause(master)), master.status

    found, status = coded(program, 6, faults=crashes)
    check_equal(found, plain())
    assert [rank for rank in status if status[rank] == "gone"] == list(dead)


def test_one_more_death_is_an_error_that_names_the_workers(coded):
    crashes = [Crash(rank=rank, step=10 + rank) for rank in (1, 3, 4)]
    with pytest.raises(WorkerFailedError) as caught:
        coded(with_codes, 6, faults=crashes)
    assert isinstance(caught.value.__cause__, NotEnoughAnswersError)
    assert caught.value.__cause__.missing[:1] == (1,)
    assert "need 4 results, have" in str(caught.value)
    assert "workers [1, 3, 4] have died or left" in str(caught.value)


def test_a_spare_worker_takes_the_place_of_a_dead_one(coded):
    """Three of nine die, one at a time: more than the code could lose at once."""
    crashes = [Crash(rank=rank, step=step) for rank, step in ((2, 12), (4, 30), (1, 60))]

    def program(master):
        return with_codes(master, clip=pause(master)), master.ranks[:6]

    found, ranks = coded(program, 9, faults=crashes)
    check_equal(found, plain())
    assert sorted(ranks) == [3, 5, 6, 7, 8, 9]


def test_workers_that_are_silent_too_long_are_named_and_it_can_be_asked_again(coded):
    faults = [Delay(seconds=5.0, src=rank, start=0.0, end=0.5) for rank in (2, 4, 5)]

    def program(master):
        layer = CodedLinear(master, 32, 64, k=4)
        x = torch.randn(8, 32)
        with torch.no_grad(), pytest.raises(NotEnoughAnswersError) as caught:
            layer(x)
        expected = x @ layer.gather_weight().T + layer.bias
        torch.testing.assert_close(layer(x), expected, rtol=0, atol=1e-5)
        return str(caught.value)

    text = coded(program, 6, faults=faults, timeout=1.0)
    assert "none came for 1 s: workers [2, 4, 5] have not answered" in text


def test_a_plain_backward_pass_is_refused_since_it_would_end_at_the_layer(coded):
    def program(master):
        layer = CodedLinear(master, 32, 64, k=4)
        with pytest.raises(InputError, match="make a CodedSGD before"):
            master.backward(layer(torch.randn(8, 32)).sum())
        CodedSGD(master, layer.parameters(), lr=0.1)
        with pytest.raises(InputError, match=r"call master\.backward"):
            layer(torch.randn(8, 32)).sum().backward()

    coded(program, 6)


def test_weights_travel_between_coded_and_plain_models(coded):
    def program(master):
        source = nn.Linear(32, 64)
        layer = CodedLinear(master, 32, 64, k=4)
        layer.load_state_dict(source.state_dict())
        back = nn.Linear(32, 64)
        back.load_state_dict(layer.state_dict())
        assert torch.equal(back.weight, source.weight)
        with pytest.raises(RuntimeError, match="weight"):
            layer.load_state_dict({"bias": source.bias})

    coded(program, 6)


def test_a_layer_announces_its_code_and_refuses_too_few_workers(coded):
    lines: list[str] = []

    def program(master):
        CodedLinear(master, 32, 64, k=4)
        with pytest.raises(InputError, match="needs 7 workers; there are 6"):
            CodedLinear(master, 40, 80, k=5)

    coded(program, 6, announce=lines.append)
    assert lines[0].startswith("CodedLinear(32, 64), circular: 64 rows over 6 machines")
    assert "worst gain 1.8" in lines[0]


def test_what_would_go_wrong_silently_is_an_error(coded):
    def program(master):
        layer = CodedLinear(master, 32, 64, k=4)
        optimizer = CodedSGD(master, layer.parameters(), lr=0.1)
        with pytest.raises(InputError, match=r"shape \(4, 64\) for a coded layer of 32 inputs"):
            layer(torch.randn(4, 64))
        late = layer(torch.randn(4, 32)).sum()
        optimizer.step()
        with pytest.raises(InputError, match="layer's input has been dropped"):
            master.backward(late)
        twice = layer(torch.randn(4, 32)).sum()
        master.backward(twice)
        with pytest.raises(InputError, match="layer's input has been dropped"):
            master.backward(twice)

    coded(program, 6)


def test_gradients_do_not_pile_up_where_a_loop_zeroes_them_by_itself(coded):
    def program(master):
        torch.manual_seed(0)
        layer, plain = CodedLinear(master, 32, 64, k=4), nn.Linear(32, 64)
        plain.load_state_dict(layer.state_dict())
        steppers = (
            (layer, CodedSGD(master, layer.parameters(), lr=0.1), master.backward),
            (plain, torch.optim.SGD(plain.parameters(), lr=0.1), torch.Tensor.backward),
        )
        for _ in range(4):
            x = torch.randn(8, 32)
            for model, stepper, backward in steppers:
                model.zero_grad()
                backward(model(x).square().mean())
                stepper.step()
        torch.testing.assert_close(layer.gather_weight(), plain.weight, rtol=0, atol=1e-6)

    coded(program, 6)


def test_an_audit_finds_a_worker_whose_weights_are_wrong(coded):
    """And a spare one takes its place, so that the result is right again."""

    def program(master):
        layer = CodedLinear(master, 32, 64, k=4)
        x = torch.randn(8, 32)
        with torch.no_grad():
            expected = layer(x)
        assert master.audit() == []
        layer.coded.hold([layer.gather_weight() + 0.01, torch.empty(0)], [1])  # at rank 2
        assert master.audit() == [2]
        assert master.repair() == [7]
        assert 2 not in master.ranks[:6]
        assert master.audit() == []
        with torch.no_grad():
            torch.testing.assert_close(layer(x), expected, rtol=0, atol=1e-5)
        for machine in (0, 4):
            layer.coded.hold([layer.gather_weight() + 0.01, torch.empty(0)], [machine])
        with pytest.raises(ThinwireError, match="contradict each other"):
            master.audit()

    coded(program, 7)
