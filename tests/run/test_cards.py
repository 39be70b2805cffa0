"""Processes that thinwire starts can use the GPUs that there are."""

import pytest
import torch

from thinwire.run._simulated._processes import _place
from thinwire.testing.processes import run_processes


def is_barred(rank, size):
    return torch.cuda._is_in_bad_fork()


@pytest.mark.distributed
@pytest.mark.skipif(torch.version.cuda is None, reason="needs torch's CUDA build")
def test_a_forked_process_may_start_cuda():
    assert run_processes(is_barred, 1) == [False]


@pytest.mark.parametrize(
    ("visible", "taken"), [("0", "0 0 0"), ("3,GPU-a", "3 GPU-a 3"), ("2,1,0,3", "2 1 0")]
)
def test_a_simulated_ranks_local_rank_names_a_card_that_exists(monkeypatch, visible, taken):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: len(visible.split(",")))
    for rank, card in enumerate(taken.split()):
        place = _place(rank, 3, line=0)
        local = int(place["LOCAL_RANK"])
        assert place.get("CUDA_VISIBLE_DEVICES", visible).split(",")[local] == card
        assert int(place["GROUP_RANK"]) * int(place["LOCAL_WORLD_SIZE"]) + local == rank
