"""Whatever a loop does through parameters, gradients or optimizer state: torch's result."""

from __future__ import annotations

import copy
import pickle
import random
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_, clip_grad_value_

from thinwire.coded import CodedSGD, code_layers, code_layers_int8
from thinwire.errors import InputError


class Loop:
    """With a master its first two layers are coded. Each public method is one kind of step."""

    def __init__(self, master=None):
        self.master, self.data, self.seen = master, torch.Generator().manual_seed(1), []
        self.backward = master.backward if master else torch.Tensor.backward
        kind = partial(CodedSGD, master) if master else torch.optim.SGD
        self.make = partial(kind, lr=0.05, momentum=0.9, weight_decay=0.01)
        self._build()

    def _build(self):
        torch.manual_seed(0)
        layers = nn.Conv2d(16, 16, 1), nn.Flatten(), nn.Tanh(), nn.Linear(32, 16), nn.Linear(16, 1)
        self.model = nn.Sequential(*layers).double()
        if self.master:
            code_layers(self.model, self.master, k=2, s=1, smallest=256, max_overhead=2.0)
        self.params = list(self.model.parameters())
        self.sgd = self.make(self.params)

    def _loss(self):
        x = torch.randn(4, 16, 1, 2, generator=self.data, dtype=torch.float64)
        return (self.model(x) - x[:, 0, :, 0]).square().mean()

    def plain(self, *between, optimizers=None, set_to_none=True):
        self.model.zero_grad(set_to_none)
        self.backward(self._loss())
        for each in between:
            self.seen.append(each())
        for each in optimizers or [self.sgd]:
            each.step()

    def clip(self):
        self.plain(lambda: clip_grad_norm_(self.params, 0.1))
        self.plain(lambda: clip_grad_norm_(self.params, 0.1, foreach=True))
        self.plain(lambda: clip_grad_norm_(self.params[:1], 0.001, "inf"))

    def accumulate(self):
        def halve():
            for p in self.params:
                p.grad /= 2
                p.grad.data *= 0.9

        self.plain(halve, lambda: self.backward(self._loss()), halve)

    def scale(self):
        scaler = torch.GradScaler("cpu")
        for factor in (1.0, torch.inf, 1.0):
            self.model.zero_grad()
            self.backward(scaler.scale(self._loss() * factor))
            scaler.step(self.sgd)
            scaler.update()
        self.seen.append(scaler.get_scale())

    def discard(self):
        self.plain(self.model[0].zero_grad, lambda: self.backward(self._loss()))

    def zero_after_forward(self):
        loss = self._loss()
        self.sgd.zero_grad()
        self.backward(loss)
        self.sgd.step()

    def never_zero(self):
        with pytest.warns(UserWarning, match="no zero_grad") if self.master else nullcontext():
            self.plain(self.sgd.step, lambda: self.backward(self._loss()))

    def closure(self):
        self.sgd.zero_grad(set_to_none=False)
        self.sgd.step(lambda: self.backward(self._loss()))

    def freeze(self):
        self.model[3].requires_grad_(False)
        self.plain(set_to_none=False)
        self.plain()
        self.model.requires_grad_(True)

    def schedule(self):
        schedule = torch.optim.lr_scheduler.OneCycleLR(self.sgd, 0.1, total_steps=10)
        for _ in range(2):
            self.plain()
            schedule.step()

    def other_optimizers(self):
        groups = [{"params": self.params[:1], "maximize": True}, {"params": self.params[3:]}]
        self.plain(optimizers=[self.make(groups), self.make(self.params[1:3], lr=0.2)])

    def resume(self):
        model, sgd = pickle.loads(pickle.dumps((self.model.state_dict(), self.sgd.state_dict())))
        self._build()
        self.sgd.load_state_dict(sgd)
        self.model.load_state_dict(model)

    def roll_back(self):
        saved = copy.deepcopy(self.model.state_dict())
        self.plain()
        self.model.to("cpu").load_state_dict(saved)

    def write(self):
        nn.init.normal_(self.params[0], std=0.1, generator=self.data)
        self.params[2].data *= 0.5
        self.params[2].data[0] = 0.0
        for state in self.sgd.state.values():
            state["momentum_buffer"].mul_(0.5)

    def read(self):
        self.plain()
        weight = self.params[2]
        self.seen += [weight.numel(), weight.T.sum(0), weight.grad.norm(), weight.grad.norm(dim=1)]
        with torch.inference_mode():
            self.seen.append(torch.cat([p.grad.view(-1) + p.view(-1) for p in self.params]))

    def average(self):
        mean = torch.optim.swa_utils.AveragedModel(self.model)
        for _ in range(2):
            self.plain()
            mean.update_parameters(self.model)
        self.seen.append(mean.state_dict())


STEPS = [name for name in vars(Loop) if not name.startswith("_")]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_any_order_of_steps_gives_the_plain_result(coded, seed):
    def program(master):
        loop = Loop(master)
        for name in ["plain", *random.Random(seed).sample(STEPS, len(STEPS)), "plain"]:
            getattr(loop, name)()
        if master and master.backup_every:  # the result then comes from replaying the backup
            master.pool.peers[1].status = master.pool.peers[2].status = "gone"
        return loop.seen, loop.model.state_dict(), loop.sgd.state_dict()["state"]

    found = coded(program, 3, backup_every=100 * (seed % 2), slow=[1])
    torch.testing.assert_close(found, program(None), rtol=0, atol=1e-9)


@pytest.mark.parametrize(
    "action",
    [
        lambda loop: clip_grad_value_(loop.params, 0.01),
        lambda loop: clip_grad_value_(loop.params, 0.01, foreach=True),
        lambda loop: loop.params[0].grad.add_(1.0),
        lambda loop: loop.params[0].grad[0].zero_(),
        lambda loop: loop.params[0].data.view(-1).zero_(),
        lambda loop: setattr(loop.params[0], "grad", loop.params[0].grad.sign()),
        lambda loop: loop.params[0].register_hook(print),
        lambda loop: loop.backward(loop.params[0].flatten().abs().sum()),
    ],
)
def test_what_the_workers_cannot_do_names_the_way(coded, action):
    def program(master):
        loop = Loop(master)
        with pytest.raises(InputError, match="update='master'"):
            loop.plain(lambda: action(loop))

    coded(program, 3)


def test_clipping_sends_nothing_more(coded):
    def sent(limit, master):
        loop = Loop(master)
        loop.plain(lambda: limit and clip_grad_norm_(loop.params, limit))
        return master.comm.meter.sent

    assert coded(partial(sent, 0.1), 3) == coded(partial(sent, None), 3)


def test_a_copy_is_a_plain_model_that_trains_without_workers(coded):
    def program(master):
        loop = Loop(master)
        loop.plain()
        saved = pickle.dumps((loop.model, loop.sgd, loop.data))
        loop.plain()
        int8 = nn.Sequential(nn.Linear(64, 64))
        code_layers_int8(int8, master, k=2, s=1, smallest=1)
        with pytest.raises(InputError, match="use state_dict"):
            copy.deepcopy(int8)
        return saved, loop.model.state_dict()

    (saved, expected), loop = coded(program, 3), Loop()
    loop.model, loop.sgd, loop.data = pickle.loads(saved)
    loop.plain()
    assert type(loop.model[0]) is nn.Conv2d
    torch.testing.assert_close(loop.model.state_dict(), expected)


def test_weights_that_an_optimizer_or_its_saved_state_lacks_are_named(coded):
    def program(master):
        loop = Loop(master)
        master.optimized = None
        rest, before = loop.make([loop.params[1], *loop.params[3:]]), loop.params[0].clone()
        with pytest.warns(UserWarning, match="in no CodedSGD"):
            loop.plain(optimizers=[rest])
        torch.testing.assert_close(loop.params[0].clone(), before)
        with pytest.warns(UserWarning, match="no momentum for the coded weights"):
            loop.sgd.load_state_dict(rest.state_dict())
        torch.testing.assert_close(loop.sgd.state[loop.params[3]], rest.state[loop.params[3]])

    coded(program, 3)
