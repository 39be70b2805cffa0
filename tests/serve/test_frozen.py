"""Frozen tensors are compared one by one; small ones come from the server."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from thinwire.errors import InputError
from thinwire.run.serve import frozen
from thinwire.run.serve.link import Dialer
from thinwire.testing.toys import Moons


@pytest.fixture
def build(lab, monkeypatch):
    """Sets the model that the next server or worker builds."""

    def choose(slope=0.1, head=1.0, order=(0, 1), width=2, dtype=torch.float32):
        def model(_):
            found = nn.Sequential(nn.PReLU(init=slope), nn.Linear(2, width), nn.Linear(width, 2))
            found[0].requires_grad_(False)
            nn.init.constant_(found[2].requires_grad_(False).weight, head)
            found.register_buffer("order", torch.tensor(order))
            found.scale = nn.Parameter(torch.tensor(head, dtype=dtype), requires_grad=False)
            return found

        monkeypatch.setattr(Moons, "model", model)

    choose()
    return choose


def test_small_tensors_that_differ_are_sent_named_and_kept_for_a_restart(lab, build):
    build(dtype=torch.bfloat16)
    server = lab.server(train={"lr": 0.01, "epochs": 1}, wait_for=2)
    build(head=2.0, order=(1, 0), dtype=torch.bfloat16)
    workers = lab.client(), lab.client()
    lab.wait_for_line("differed: 'scale' and 2 more (34 B)", 2)
    lab.wait_for_line("sent frozen weights to a worker that had others: 'scale' and 2 more", 2)
    lab.train(server, *workers)
    server.close()
    for party in (*(each.setup for each in workers), lab.server()._setup):
        model = party.flat.model
        assert (model[2].weight.mean(), model.scale, model.order.tolist()) == (1, 1, [0, 1])
    lab.wait_for_line("restored the run's frozen weights")


def test_a_large_tensor_that_differs_is_named_and_refused(lab, build, monkeypatch):
    monkeypatch.setattr(frozen, "MAX_SENT", 10)
    lab.server()
    build(head=2.0)
    with pytest.raises(InputError, match=r"frozen weights '2.weight' and 1 more.*seed"):
        lab.client()
    lab.wait_for_line("'2.weight'")


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"width": 3}, r"'1.weight' and 2 more: trained float32 \[2, 2\] against .* \[3, 2\]"),
        ({"dtype": torch.float16}, r"'scale': frozen float32 \[\] against frozen float16"),
    ],
)
def test_another_shape_or_dtype_is_named_to_a_worker_and_a_restart(lab, build, change, words):
    server = lab.server()
    build(**change)
    with pytest.raises(InputError, match=words):
        lab.client()
    server.close()
    with pytest.raises(InputError, match=words):
        lab.server()


def test_a_restart_with_other_frozen_weights_names_them_once_the_run_has_trained(lab, build):
    lab.server().close()
    build(slope=0.2)
    server = lab.server(train={"lr": 0.01, "epochs": 1})
    lab.train(server, lab.client())
    server.close()
    build(slope=0.3)
    with pytest.raises(InputError, match=r"frozen weights that differ: '0.weight'\."):
        lab.server()


@pytest.mark.parametrize("mask", [[1] * 7, [0] * 7, [1]])
def test_a_bad_request_for_tensors_is_refused(lab, build, mask):
    lab.server()
    with pytest.raises(InputError, match="frozen"):
        Dialer(lab.address, lab.keys, 0, lab.say).inspect((torch.tensor(mask).byte(),), 999)
    assert not (lab.folder / "run/frozen.pt").exists()
