"""Which device a process gets, on hosts of all kinds."""

from __future__ import annotations

import pytest
import torch

from thinwire._base.devices import choose_device
from thinwire.errors import InputError


@pytest.fixture
def two_cards(monkeypatch: pytest.MonkeyPatch) -> None:
    accelerator = torch.device("cuda")
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda **_: accelerator)
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 2)


@pytest.fixture
def no_card(monkeypatch: pytest.MonkeyPatch) -> None:
    """torch is built for one, as the usual packages are."""
    monkeypatch.setattr(
        torch.accelerator,
        "current_accelerator",
        lambda check_available=False: None if check_available else torch.device("cuda"),
    )


@pytest.mark.usefixtures("two_cards")
@pytest.mark.parametrize(
    ("asked", "got"),
    [
        ("cuda", ["cuda:0", "cuda:1", "cuda:0"]),
        ("auto", ["cuda:0", "cuda:1", "cuda:0"]),
        ("cuda:1", ["cuda:1"] * 3),
        ("cpu", ["cpu"] * 3),
    ],
)
def test_processes_of_a_host_share_out_its_devices(asked: str, got: list[str]):
    assert [str(choose_device(asked, local_rank)) for local_rank in range(3)] == got


@pytest.mark.usefixtures("no_card")
def test_a_host_without_one_computes_on_its_cpu_where_that_is_allowed():
    assert choose_device("auto", 1) == choose_device("cpu") == torch.device("cpu")


@pytest.mark.usefixtures("no_card")
@pytest.mark.parametrize(
    ("asked", "why"),
    [
        ("cuda", "install its driver"),
        ("cuda:0", "install its driver"),
        ("xpu", "built for cpu and"),
    ],
)
@pytest.mark.support("Machines and networks", "--device that the host does not have", "refused")
def test_a_device_that_is_not_there_is_refused_with_the_reason(asked: str, why: str):
    with pytest.raises(InputError, match=f"--device {asked}: .* has cpu alone; .*{why}"):
        choose_device(asked)


@pytest.mark.usefixtures("two_cards")
@pytest.mark.parametrize("asked", ["cuda:2", "mps", "gpu", ""])
def test_what_is_there_is_listed(asked: str):
    with pytest.raises(InputError, match="has cpu, cuda and cuda:0 to cuda:1"):
        choose_device(asked)
