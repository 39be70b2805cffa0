"""A script's batches and losses may be of a subclass of Tensor, with rules of its own."""

from __future__ import annotations

import pytest
import torch

from thinwire.loop.data._checks import digest_of
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.tasks.fingerprint import sample_digest


class Annotated(torch.Tensor):
    """It has a note for each sample, which an arbitrary slice would not fit."""

    @classmethod
    def __torch_function__(cls, function, types, args=(), kwargs=None):
        if function in (torch.Tensor.__getitem__, torch.Tensor.reshape):
            raise ValueError("the notes don't fit")
        return super().__torch_function__(function, types, args, kwargs)


@pytest.mark.parametrize("digest", [digest_of, sample_digest])
def test_a_batch_is_read_without_its_class(digest):
    first, same, other = (torch.full((4, 900), x).as_subclass(Annotated) for x in (1.0, 1.0, 2.0))
    assert digest([first]) == digest([same]) != digest([other])


def test_a_loss_is_heard_once_and_as_a_plain_tensor():
    losses = []
    stop = observer.loss.listen(Listener.METHOD, losses.append)
    weight = torch.ones(2, requires_grad=True)
    weight.as_subclass(Annotated).sum().backward()
    with torch.device("cpu"):  # a mode passes each call on, as a subclass does
        weight.sum().backward()
    stop()
    assert [(type(loss), loss.item()) for loss in losses] == [(torch.Tensor, 2.0)] * 2


@pytest.mark.parametrize("name", ["backward", "grad"])
def test_a_backward_pass_is_heard_once(name):
    def note(plain, loss, *args, **kwargs):
        calls.append(name)
        return plain(loss, *args, **kwargs)

    calls = []
    weight = torch.ones(2, requires_grad=True)
    event = observer.backward if name == "backward" else observer.gradient
    stop = event.listen(Listener.UNEQUAL, note)
    for _ in range(2):
        getattr(torch.autograd, name)(weight.as_subclass(Annotated).sum(), inputs=[weight])
    stop()
    assert len(calls) == 2
