"""An existing model whose large layers are given to workers."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

from thinwire.coded import CodedLinear, CodedSGD, code_layers, code_layers_int8
from thinwire.errors import InputError
from thinwire.tasks import Digits


class Reader(nn.Module):
    """A Transformer that reads a digit row by row."""

    def __init__(self):
        super().__init__()
        self.embed = nn.Linear(8, 32)
        self.place = nn.Parameter(torch.zeros(8, 32))
        self.block = nn.TransformerEncoderLayer(32, 4, 128, dropout=0.0, norm_first=True)
        self.last = nn.Linear(32, 10)

    def forward(self, x):
        rows = self.embed(x.flatten(1, 2)) + self.place
        return self.last(self.block(rows.transpose(0, 1)).mean(0))


def learn(change, optimizer, backward, steps=50):
    task = Digits()
    x, y = task.train_data()
    torch.manual_seed(0)
    model = Reader()
    names = change(model)
    stepper = optimizer(model.parameters())
    for i in range(steps):
        part = slice(50 * (i % 28), 50 * (i % 28) + 50)
        stepper.zero_grad()
        loss = task.loss(model, x[part], y[part])
        backward(loss)
        stepper.step()
    return names, float(loss.detach()), task.evaluate(model)[0]


@pytest.mark.slow
def test_a_transformer_learns_the_same_with_its_large_layers_at_workers(coded, late):
    settings = {"lr": 0.05, "momentum": 0.9}

    def program(master):
        return learn(
            lambda model: code_layers(model, master, k=4, smallest=4096),
            lambda own: CodedSGD(master, own, **settings),
            master.backward,
        )

    names, loss, accuracy = coded(program, 6, faults=[late])
    _, expected, same = learn(
        lambda model: [], lambda own: torch.optim.SGD(own, **settings), torch.Tensor.backward
    )
    assert names == ["block.linear1", "block.linear2"]
    assert loss == pytest.approx(expected, rel=1e-3)
    assert accuracy == pytest.approx(same, abs=0.006)
    assert accuracy > 0.5


def test_models_without_large_layers_or_with_shared_ones_are_refused(coded):
    def program(master):
        with pytest.raises(InputError, match="the largest has 4096"):
            code_layers(Reader(), master, k=4)
        model = nn.Sequential(nn.Embedding(64, 64), nn.Linear(64, 64))
        model[1].weight = model[0].weight
        with pytest.raises(InputError, match="'1' shares its weights"):
            code_layers(model, master, k=4, smallest=4096)
        plain = nn.Linear(64, 64)
        whole = nn.Sequential(plain, nn.ReLU())
        before = whole(torch.ones(1, 64))
        assert code_layers(whole, master, k=4, smallest=1) == ["0"]
        assert isinstance(whole[0], CodedLinear)
        torch.testing.assert_close(whole(torch.ones(1, 64)), before)

    coded(program, 6)


def gpt2():
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    config = transformers.GPT2Config(
        vocab_size=50, n_positions=8, n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0
    )
    return transformers.GPT2LMHeadModel(config)


def write(model, optimizer, backward):
    """The losses of some steps, with dropout and clipping."""
    torch.manual_seed(1)
    losses = []
    for tokens in torch.randint(50, (4, 3, 8)):
        optimizer.zero_grad()
        loss = model(input_ids=tokens, labels=tokens).loss
        backward(loss)
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        losses.append(float(loss.detach()))
    return losses


@pytest.mark.slow
@pytest.mark.parametrize(
    ("update", "backup_every"), [("workers", 0), ("workers", 3), ("master", 0)]
)
def test_gpt2_learns_the_same_and_keeps_its_states(coded, late, update, backup_every):
    plain, model, said = gpt2(), gpt2(), []
    settings = {"lr": 0.5, "momentum": 0.9, "weight_decay": 0.01}
    usual = torch.optim.SGD(plain.parameters(), **settings)
    expected = write(plain, usual, torch.Tensor.backward)

    def program(master):
        names = code_layers(model, master, k=2, s=1, smallest=1024, update=update)
        optimizer = CodedSGD(master, model.parameters(), **settings)
        losses = write(model, optimizer, master.backward)
        assert master.audit() == []
        return names, losses, model.state_dict(), optimizer.state_dict(), copy.deepcopy(model)

    names, losses, state, momenta, copied = coded(
        program, 3, faults=[late], announce=said.append, backup_every=backup_every
    )
    # The attention's projection is square, so only its values would show a transposition.
    assert [name.partition("h.0.")[2] for name in names] == [
        "attn.c_attn", "attn.c_proj", "mlp.c_fc", "mlp.c_proj"
    ]  # fmt: skip
    assert "lm_head shares its weights" in said[0]
    assert model.lm_head.weight is model.transformer.wte.weight
    assert losses == pytest.approx(expected, abs=1e-5)
    close = {"rtol": 0, "atol": 1e-5}
    torch.testing.assert_close(dict(state), dict(plain.state_dict()), **close)
    torch.testing.assert_close(momenta["state"], usual.state_dict()["state"], **close)
    tokens = torch.arange(8)[None]
    torch.testing.assert_close(copied.eval()(tokens).logits, plain.eval()(tokens).logits, **close)


@pytest.mark.slow
def test_gpt2_runs_in_int8(coded):
    model, tokens = gpt2().eval(), torch.arange(8)[None]

    @torch.no_grad()
    def program(master):
        before = model(tokens).logits
        names = code_layers_int8(model.transformer, master, k=2, s=1, smallest=1024)
        return len(names), float((model(tokens).logits - before).norm() / before.norm())

    count, error = coded(program, 3)
    assert count == 4
    assert 0 < error < 0.02
