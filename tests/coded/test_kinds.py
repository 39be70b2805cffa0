"""Convolutions, half precision and int8, each beside torch's own layer."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

from thinwire.coded import (
    CodedConv2d,
    CodedInt8Linear,
    CodedLinear,
    CodedSGD,
    code_layers,
    code_layers_int8,
    make_code,
)
from thinwire.errors import InputError
from thinwire.wire import Crash, Work


@pytest.fixture(autouse=True)
def seeded():
    torch.manual_seed(0)


@pytest.mark.parametrize("update", ["workers", "master"])
def test_convolutions_learn_what_plain_ones_learn_through_a_repair(coded, late, update):
    plain = nn.Sequential(
        nn.Conv2d(3, 16, 1),
        nn.Conv2d(16, 22, (3, 2), stride=(2, 1), padding=(1, 0)),
        nn.Tanh(),
        nn.Conv2d(22, 16, 3, padding="same", dilation=2, bias=False),
        nn.Conv2d(16, 16, 1).requires_grad_(False),
        nn.Conv2d(16, 16, 1, groups=2),
    ).double()
    settings = {"lr": 0.1, "momentum": 0.9, "weight_decay": 0.01}

    def program(master):
        model = copy.deepcopy(plain)
        assert code_layers(model, master, k=2, smallest=1, update=update) == ["1", "3", "4"]
        ours = CodedSGD(master, model.parameters(), **settings)
        theirs = torch.optim.SGD(plain.parameters(), **settings)
        for x in torch.randn(6, 2, 3, 8, 7).double():
            master.backward(model(x).square().mean())
            plain(x).square().mean().backward()
            norm = float(nn.utils.clip_grad_norm_(plain.parameters(), 0.05))
            assert float(nn.utils.clip_grad_norm_(model.parameters(), 0.05)) == pytest.approx(norm)
            for optimizer in (ours, theirs):
                optimizer.step()
                optimizer.zero_grad()
            master.comm.spend(Work(elapsed=1.0))
        assert master.ranks[0] == 5
        assert master.audit() == []
        torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=1e-10)
        torch.testing.assert_close(model(x[0]), plain(x[0]))

    coded(program, 5, faults=[late, Crash(rank=1, step=10)])


def test_an_input_that_would_end_the_workers_is_refused_at_the_master(coded):
    def program(master):
        layer = CodedConv2d(master, 16, 16, 3, k=2)
        for shape in ((1, 8, 5, 5), (1, 16, 2, 5), (0, 16, 5, 5), (5, 5)):
            with pytest.raises(InputError, match=r"needs \(samples, 16, 3 or more, 3 or more\)"):
                layer(torch.ones(shape))
        with pytest.raises(InputError, match="weights of shape"):
            layer.load_weight(torch.ones(16, 16))
        with pytest.raises(InputError, match="ZeroPad2d"):
            CodedConv2d(master, 16, 16, 2, padding="same", k=2)

    coded(program, 4)


def test_bfloat16_is_multiplied_and_updated_in_float32(coded, late):
    def program(master):
        layer = CodedLinear(master, 32, 32, k=4, bias=False, dtype=torch.bfloat16)
        optimizer = CodedSGD(master, [], lr=1e-4)
        weight, x = layer.gather_weight().float(), torch.randn(4, 32).bfloat16()
        output = layer(x)
        torch.testing.assert_close(output, (x.float() @ weight.T).bfloat16())
        master.backward(output.sum())
        optimizer.step()
        expected = weight - 1e-4 * x.float().sum(0)
        torch.testing.assert_close(layer.coded.wait_state()[0], expected, rtol=0, atol=1e-6)

    coded(program, 6, faults=[late])


def test_autocast_does_not_reach_the_decoder(coded):
    def program(master):
        layer, x = CodedLinear(master, 32, 32, k=4), torch.randn(4, 32)
        expected = layer(x)
        with torch.autocast("cpu"):
            torch.testing.assert_close(layer(x), expected)

    coded(program, 6, slow=[1, 2])


@pytest.mark.parametrize("code", ["circular", "sazd"])
def test_int8_gives_the_bits_of_one_worker_whoever_answers(coded, late, code):
    plain, x = nn.Linear(50, 96), torch.randn(2, 3, 50)

    def program(master):
        expected = CodedInt8Linear(master, plain, k=1, s=0, code="none")(x)
        torch.testing.assert_close(expected, plain(x), rtol=0, atol=0.02)
        layer = CodedInt8Linear(master, plain, k=4, code=code)
        for _ in range(20):
            assert torch.equal(layer(x), expected)
        assert torch.equal(layer(x[0, 0]), expected[0, 0])
        assert min(master.late.values()) > 0
        other = CodedInt8Linear(master, nn.Linear(50, 96), k=4, code=code)
        other.load_state_dict(layer.state_dict())
        assert torch.equal(other(x), expected)
        wrong = layer.weight_int8.clone()
        wrong[30, 7] ^= 1
        layer.coded.hold([wrong, torch.empty(0)], [1])
        assert master.audit() == [2]

    coded(program, 6, faults=[late])


def test_int8_parities_do_not_overflow(coded):
    plain = nn.Linear(2**16, 32, bias=False)
    nn.init.ones_(plain.weight)

    def program(master):
        return CodedInt8Linear(master, plain, k=4)(torch.ones(2**16))

    torch.testing.assert_close(coded(program, 6, slow=[1, 2]), torch.full((32,), 2.0**16))


@pytest.mark.parametrize(("convert", "atol"), [(code_layers, 1e-5), (code_layers_int8, 0.03)])
def test_torchs_transformer_evaluates_through_coded_layers(coded, convert, atol):
    model = nn.TransformerEncoder(nn.TransformerEncoderLayer(32, 4, 64, batch_first=True), 2).eval()
    x, mask = torch.randn(2, 5, 32), torch.arange(5) > torch.tensor([[2], [4]])
    expected = model(x, src_key_padding_mask=mask)

    def program(master):
        assert len(convert(model, master, k=4, smallest=1)) == 4
        with torch.no_grad():
            return model(x, src_key_padding_mask=mask)

    torch.testing.assert_close(coded(program, 6), expected, rtol=0, atol=atol)


def test_integers_refuse_fractional_codes_and_gradients(coded):
    with pytest.raises(InputError, match="can't code integers"):
        make_code("gaussian", rows=32, k=4, s=1).encode(torch.ones(32, 2, dtype=torch.int32))

    def program(master):
        with pytest.raises(InputError, match="valid: circular, sazd"):
            CodedInt8Linear(master, nn.Linear(32, 32), k=4, code="gaussian")
        with pytest.raises(InputError, match="no backward pass"):
            CodedInt8Linear(master, nn.Linear(32, 32), k=4)(torch.ones(32, requires_grad=True))

    coded(program, 6)
