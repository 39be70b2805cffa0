"""A copy or a file of a watched model has nothing of thinwire's, however its class makes it."""

from __future__ import annotations

import copy
import pickle
import threading

import pytest
import torch
from torch import nn

from thinwire.loop.observer._model_hooks import add_forward_hook, add_forward_pre_hook, hooks_on


def rebuilt(kind, state):
    model = kind.__new__(kind)
    vars(model).update(state)
    return model


class WithOwnReduce(nn.Linear):
    """Its state lies among the arguments, as in StyleGAN and EDM."""

    def __reduce__(self):
        return rebuilt, (type(self), dict(vars(self)))


class WithOwnState(nn.Linear):
    def __getstate__(self):
        return (vars(self),)

    def __setstate__(self, state):
        vars(self).update(state[0])


class WithOwnDeepcopy(nn.Linear):
    def __deepcopy__(self, memo):
        return rebuilt(type(self), copy.deepcopy(vars(self), memo))


class Counter:
    """Like our listeners, it can't be copied."""

    def __init__(self):
        self.lock = threading.Lock()
        self.calls = 0

    def __call__(self, *_):
        self.calls += 1


def doubled(module, args, output):
    return 2 * output


def pickled(model):
    content = pickle.dumps(model)
    assert b"thinwire" not in content
    return pickle.loads(content)


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, pickled])
@pytest.mark.parametrize("kind", [nn.Linear, WithOwnReduce, WithOwnState, WithOwnDeepcopy])
def test_a_copy_has_only_the_scripts_hooks_and_the_model_keeps_ours(kind, duplicate):
    model, counter, x = kind(2, 2), Counter(), torch.ones(2)
    model.register_forward_hook(doubled)
    names, expected = set(vars(model)), model(x)
    removals = [add_forward_pre_hook(model, counter), add_forward_hook(model, counter)]
    twin = duplicate(model)
    assert torch.equal(twin(x), expected)
    assert (set(vars(twin)), hooks_on(twin), counter.calls) == (names, [], 0)
    model(x)
    assert counter.calls == 2
    for remove in removals:
        remove()
    assert set(vars(model)) == names
