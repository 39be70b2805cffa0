"""Which cards a served script sees."""

from __future__ import annotations

import os

import pytest
import torch

from thinwire.errors import InputError
from thinwire.run.serve.cards import show_one_card


@pytest.fixture(autouse=True)
def two_cards(monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)


@pytest.mark.parametrize(
    ("device", "before", "after"),
    [
        (None, None, "0"),
        (None, "3, 5", "3"),
        (None, "", ""),
        ("cuda", None, "0"),
        ("cuda:1", None, "1"),
        ("cuda:1", "3, GPU-ab", "GPU-ab"),
        ("cpu", "3,5", ""),
        ("all", "3,5", "3,5"),
    ],
)
def test_a_script_sees_one_of_the_cards_that_the_user_sees(device, before, after):
    os.environ.update({} if before is None else {"CUDA_VISIBLE_DEVICES": before})
    show_one_card(device)
    assert os.environ["CUDA_VISIBLE_DEVICES"] == after


@pytest.mark.parametrize(("device", "words"), [("cuda:2", "cuda:0 to cuda:1"), ("1", "cuda:N")])
def test_a_card_that_is_not_there_is_an_error(device, words):
    with pytest.raises(InputError, match=words):
        show_one_card(device)
