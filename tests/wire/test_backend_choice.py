"""The rule by which all ranks choose one backend of torch.distributed."""

import pytest

from thinwire.errors import InputError
from thinwire.wire.backend_choice import Offer, choose, own_offer, shown_backend

CPU = Offer(backend="gloo")
GPU = Offer(backend="nccl", device="cuda", nccl="2.27.5")
NEWER_GPU = Offer(backend="nccl", device="cuda", nccl="2.29.7")
WINDOWS = Offer(backend="nccl", device="cuda", system="Windows")
MAC = Offer(backend="gloo", device="mps", device_has_backend=False, system="macOS")
INTEL = Offer(backend="xccl", device="xpu")
NO_GLOO = Offer(backend="gloo", gloo=False)
FORCING = Offer(backend="gloo", setting="thinwire")
FORBIDDING = Offer(backend="gloo", setting="torch")
WINDOWS_CPU = Offer(backend="gloo", system="Windows")
WINDOWS_GLOO = Offer(backend="gloo", device="cuda", system="Windows")
CPU_TLS = Offer(backend="gloo", tls=True)
GPU_TLS = Offer(backend="nccl", device="cuda", nccl="2.27.5", tls=True)

CASES = {
    "like CPUs": ([CPU, CPU], "", "", ""),
    "like GPUs": ([GPU, GPU], "", "", ""),
    "a GPU and a CPU": ([GPU, CPU], "", "gloo", "rank 1 has no GPU"),
    "gloo by choice on one GPU": (
        [GPU, Offer(backend="gloo", device="cuda")], "", "gloo", "nccl, and rank 1 gloo"
    ),
    "two Windows PCs": ([WINDOWS, WINDOWS], "", "thinwire", "the GPU of rank 0 on Windows"),
    "one Windows PC": ([WINDOWS_GLOO], "", "thinwire", "the GPU of rank 0 on Windows"),
    "one GPU on Windows": ([WINDOWS_CPU, WINDOWS], "", "thinwire", "the GPU of rank 1 on Windows"),
    "no GPU on Windows": ([WINDOWS_CPU, WINDOWS_CPU], "", "", ""),
    "TLS": ([GPU_TLS, GPU_TLS], "", "thinwire", "pass --no-tls"),
    "TLS, but forbidden": ([CPU_TLS, FORBIDDING], "", "", ""),
    "unlike NCCL": ([GPU, NEWER_GPU], "", "thinwire", "rank 0 has NCCL 2.27.5, and rank 1 2.29.7"),
    "unlike NCCL that isn't used": ([GPU, NEWER_GPU, CPU], "", "gloo", "rank 2 has no GPU"),
    "Windows and Linux": ([GPU, WINDOWS], "", "thinwire", "rank 0 runs Linux, and rank 1 Windows"),
    "two Macs": ([MAC, MAC], "", "thinwire", "torch has no backend for the mps device of rank 0"),
    "two makers' GPUs": ([GPU, INTEL], "", "thinwire", "gloo can't use the xpu device of rank 1"),
    "no gloo": ([CPU, NO_GLOO], "", "thinwire", "the torch of rank 1 has no gloo"),
    "NAT": ([CPU, CPU], "no way", "thinwire", "no way"),
    "NAT between GPUs": ([GPU, GPU], "no way", "thinwire", "no way"),
    "forced by one": ([CPU, FORCING], "", "thinwire", "rank 1 asks for it by THINWIRE_BACKEND"),
    "named by the script": ([Offer(backend="thinwire")], "", "thinwire", "rank 0 asks for it"),
    "forbidden on one rank": ([CPU, FORBIDDING], "no way", "", ""),
}  # fmt: skip


@pytest.mark.parametrize("name", CASES)
def test_the_wire_is_taken_only_where_gloo_and_nccl_cannot_work(name):
    offers, blocked, backend, reason = CASES[name]
    choice = choose(offers, blocked)
    assert choice.backend == backend
    assert choice.reason.endswith(reason)
    assert bool(choice.reason) == bool(backend)


def test_a_script_that_has_always_seen_torchs_backend_still_does():
    assert shown_backend([GPU_TLS, GPU_TLS]) == ""
    assert shown_backend([GPU_TLS, CPU_TLS]) == shown_backend([WINDOWS, WINDOWS]) == "gloo"
    assert shown_backend([CPU_TLS, FORCING]) == shown_backend([GPU, NEWER_GPU]) == "thinwire"


def test_an_unknown_setting_is_refused(monkeypatch):
    monkeypatch.setenv("THINWIRE_BACKEND", "wire")
    with pytest.raises(InputError, match="THINWIRE_BACKEND = 'wire'; valid: auto, thinwire, torch"):
        own_offer("gloo")
    monkeypatch.setenv("THINWIRE_BACKEND", " Thinwire ")
    assert own_offer("gloo").setting == "thinwire"
