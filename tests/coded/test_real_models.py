"""Coded layers give the plain gradients in real architectures, and `code_layers` checks that."""

from __future__ import annotations

import copy
import pickle
import random

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from thinwire.coded import CodedSGD, _parts, code_layers
from thinwire.errors import WorkerFailedError

SIZES = dict(hidden_size=32, intermediate_size=64, num_hidden_layers=2, num_attention_heads=2)
both_updates = pytest.mark.parametrize("update", ["workers", "master"])


@pytest.fixture(autouse=True)
def seeded():
    torch.manual_seed(0)


def llama(t, dropout):
    config = t.LlamaConfig(vocab_size=50, attention_dropout=dropout, **SIZES)
    ids = torch.randint(50, (2, 8))
    return t.LlamaForCausalLM(config), {"input_ids": ids, "labels": ids}


def gpt2(t, dropout):
    rates = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), dropout)
    config = t.GPT2Config(vocab_size=50, bos_token_id=0, eos_token_id=0, **SIZES, **rates)
    ids = torch.randint(50, (2, 8))
    return t.GPT2LMHeadModel(config), {"input_ids": ids, "labels": ids}


def images():
    return {"pixel_values": torch.randn(4, 3, 16, 16), "labels": torch.arange(4) % 2}


def vit(t, dropout):
    rates = dict.fromkeys(("hidden_dropout_prob", "attention_probs_dropout_prob"), dropout)
    config = t.ViTConfig(image_size=16, patch_size=8, **SIZES, **rates)
    return t.ViTForImageClassification(config), images()


def resnet(t, dropout):
    config = t.ResNetConfig(
        embedding_size=16, hidden_sizes=[16, 32], depths=[2, 1], layer_type="basic"
    )
    model = t.ResNetForImageClassification(config)
    for stage in model.resnet.encoder.stages:
        stage.layers[0].layer.append(nn.Dropout(dropout))
    return model, images()


def gradient_errors(model, plain):
    """Relative to each gradient's norm, by name. That of a key's bias is zero but for rounding, so
    it is judged against the norm of its layer's weight."""
    wanted = {name: param.grad for name, param in plain.named_parameters()}

    def error(name, grad):
        of_key = name.endswith(("key.bias", "k_proj.bias"))
        norm = wanted[name.replace(".bias", ".weight") if of_key else name].norm()
        return float((grad.clone() - wanted[name]).norm() / norm)

    return {name: error(name, p.grad) for name, p in model.named_parameters() if p.requires_grad}


def compared(coded, plain, loss_of, update, prepare=lambda model: None, **options):
    """The gradients that are off by more than 1e-5, the coded model, and what was announced."""
    model, lines = copy.deepcopy(plain), []

    def program(master):
        prepare(model)
        code_layers(model, master, k=2, s=1, smallest=1, update=update, **options)
        CodedSGD(master, model.parameters(), lr=0.1)
        torch.manual_seed(1)
        master.backward(loss_of(model))

    coded(program, 3, slow=[1], announce=lines.append)  # so every product is decoded
    prepare(plain)
    torch.manual_seed(1)
    loss_of(plain).backward()
    errors = gradient_errors(model, plain)
    return {name: error for name, error in errors.items() if not error < 1e-5}, model, lines


@pytest.mark.slow
@both_updates
@pytest.mark.parametrize("dropout", [0.0, 0.1])
@pytest.mark.parametrize("family", [llama, gpt2, vit, resnet])
def test_gradients_are_the_plain_ones_and_the_check_leaves_no_trace(coded, family, dropout, update):
    plain, batch = family(pytest.importorskip("transformers"), dropout)
    wrong, model, lines = compared(coded, plain.train(), lambda model: model(**batch).loss, update)
    assert wrong == {}
    assert sum(line.startswith("Coded") for line in lines) >= 7
    assert lines[-1].startswith("first batch: all gradients are within")
    torch.testing.assert_close(dict(model.named_buffers()), dict(plain.named_buffers()))


class Residual(nn.Module):
    """`step(layer, x)` gives the stream after each of three layers."""

    def __init__(self, step=lambda layer, x: x + layer(x.tanh())):
        super().__init__()
        self.shifts = nn.ParameterList(torch.randn(8 * 16) for _ in range(2))
        self.layers, self.step = nn.ModuleList(nn.Linear(16, 16) for _ in range(3)), step

    def forward(self):
        x = self.shifts[0].view(2, 4, 16) + self.shifts[1].view(2, 4, 16)
        for layer in self.layers:
            x = self.step(layer, x)
        return x.square().mean()


def call(model):
    return model()


@both_updates
def test_parameters_whose_gradients_would_share_memory(coded, update):
    assert compared(coded, Residual(), call, update)[0] == {}


def test_an_input_that_is_changed_in_place_after_a_frozen_layer(coded):
    plain = Residual(lambda layer, x: x.mul_(2).add_(layer(x)))
    plain.layers.requires_grad_(False)
    assert compared(coded, plain, call, "master")[0] == {}


def test_a_parameter_that_is_frozen_between_the_passes(coded):
    def loss_of(model):
        loss = model()
        model.layers[1].requires_grad_(False)
        return loss

    assert compared(coded, Residual(), loss_of, "master")[0] == {}


def test_a_parameters_hooks_see_its_whole_gradient_once(coded):
    def clip(model):
        for param in model.parameters():
            param.register_hook(lambda grad: grad.clamp(-0.02, 0.02))
            param.register_post_accumulate_grad_hook(lambda p: p.grad.mul_(2) is None or None)

    twice = Residual(lambda layer, x: x + layer(layer(x).tanh()))
    assert compared(coded, twice, call, "master", clip)[0] == {}


@both_updates
def test_a_layers_hooks_and_own_forward_stay_in_force(coded, update):
    def change(model):
        first, second, third = model.layers
        first.register_forward_hook(lambda layer, args, output: 2 * output)
        second.register_forward_pre_hook(lambda layer, args: (-args[0],))
        third.forward = lambda x: 3 * nn.Linear.forward(third, x)

    assert compared(coded, Residual(), call, update, change, check=False)[0] == {}


@pytest.mark.parametrize("reentrant", [False, True])
def test_activation_checkpointing_is_refused(coded, reentrant):
    def step(layer, x):
        return x + checkpoint(lambda x: layer(x).tanh(), x, use_reentrant=reentrant)

    with pytest.raises(WorkerFailedError, match="turn checkpointing off"):
        compared(coded, Residual(step), call, "workers", check=False)


@both_updates
def test_the_check_finds_gradients_that_share_memory(coded, monkeypatch, update):
    monkeypatch.setattr(_parts, "_unshared", lambda leaf, grad: grad)
    with pytest.raises(WorkerFailedError, match=r"first batch: the gradient of \S+ is off by \d"):
        compared(coded, Residual(), call, update)


def test_the_check_finds_a_hook_that_clips_the_residual_stream(coded):
    def step(layer, x):
        x.register_hook(lambda grad: grad / grad.norm())
        return x + layer(x)

    with pytest.raises(WorkerFailedError, match="clips or normalizes gradients"):
        compared(coded, Residual(step), call, "workers")
    assert compared(coded, Residual(step), call, "workers", check=False)[0]


def test_the_check_finds_a_worker_with_wrong_weights(coded):
    def program(master):
        code_layers(model := Residual(), master, k=2, s=1, smallest=1, update="master")
        model.layers[1].coded.hold([torch.ones(16, 16), torch.empty(0)], [0])
        model()

    with pytest.raises(WorkerFailedError, match=r"the output of layers\.1 differs"):
        coded(program, 3, slow=[3])


@pytest.mark.parametrize("dtype", [torch.bfloat16, "autocast"])
def test_the_check_passes_rounding_and_pythons_random_numbers_and_runs_once(coded, dtype):
    def step(layer, x):
        return x + random.random() * layer(x @ torch.eye(16, dtype=x.dtype)).relu()

    def program(master):
        model = Residual(step) if dtype == "autocast" else Residual(step).to(dtype)
        code_layers(model, master, k=2, s=1, smallest=1, update="master")
        with torch.no_grad():
            model()
        assert len(lines) == 3
        for _ in range(2):
            with torch.autocast("cpu", enabled=dtype == "autocast"):
                loss = model()
            master.backward(loss)

    coded(program, 3, slow=[1], announce=(lines := []).append)
    assert [line.partition(":")[0] for line in lines[3:]] == ["first batch"]


def test_a_model_is_pickled_before_its_first_batch_and_one_that_cannot_be_copied_trains(coded):
    def program(master):
        model, x = nn.Sequential(nn.Linear(16, 16)), torch.ones(16)
        code_layers(model, master, k=2, s=1, smallest=1, update="master")
        copied = pickle.loads(pickle.dumps(model))
        model.cached = model[0].bias * 2
        with pytest.warns(UserWarning, match="not compared .* can't be copied"):
            torch.testing.assert_close(model(x), copied(x))

    coded(program, 3)
