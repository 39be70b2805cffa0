"""Two hosts train in environments other than the tests' own: the next torch, a company's Python."""

import json

import pytest
import torch

from thinwire._base.patches import REGISTRY

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

DDP = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
net = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(net.weight)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), 1.0)
for _ in range(12):
    optimizer.zero_grad()
    model(torch.full((4, 1), 1.0 + dist.get_rank())).mean().backward()
    optimizer.step()
if dist.get_rank() == 0:
    print("weight", round(net.weight.item()))
dist.destroy_process_group()
"""

LOOP = """
import importlib, torch
importlib.import_module("thinwire.share._transport.peer").SILENCE = 60.0  # on a busy machine
net = torch.nn.Sequential(torch.nn.Identity(), torch.nn.Linear(1, 1))
net[1].bias.requires_grad_(False)
torch.nn.init.zeros_(net[1].weight)
optimizer = torch.optim.SGD([net[1].weight], 1.0)
for _ in range(12):
    optimizer.zero_grad()
    net(torch.tensor([[1.0], [2.0]] * 8)).mean().backward()
    optimizer.step()
print("weight", round(net[1].weight.item()))
"""

REMOVED = [
    *(f"torch.jit.{name}" for name in ("load", "save", "script", "trace")),
    *("torch.multiprocessing.spawn", "torch.multiprocessing.start_processes"),
    *("torch.cuda.empty_cache", "torch.cuda.make_graphed_callables", "torch.export.export"),
    *("torch.mps.device_count", "torch.nn.utils.get_total_norm", "torch.distributed.reduce"),
    *("numpy.savetxt", "numpy.savez_compressed", "safetensors.safe_open"),
]
"""Functions that a library may drop, and that these scripts don't call."""

NEXT_RELEASES = f"""
import pkgutil, safetensors.numpy, safetensors.torch, torch._dynamo
for target in {REMOVED}:
    owner, _, name = target.rpartition(".")
    vars(pkgutil.resolve_name(owner)).pop(name, None)
"""

BROKEN_BACKEND = """
import torch.distributed as dist
plain = dist.Backend.register_backend
def register_backend(name, *args, **kwargs):
    if name == "thinwire":
        raise RuntimeError("Could not find the default backend type 0")
    plain(name, *args, **kwargs)
dist.Backend.register_backend = register_backend
"""

SYSTEM_CERTIFICATES = """
import ssl, sys, truststore
def as_on_windows(context, chain, server_hostname=None):
    if not chain:
        raise ssl.SSLCertVerificationError("the peer has shown no certificate")
sys.modules["truststore._api"]._verify_peercerts_impl = as_on_windows
truststore.inject_into_ssl()
"""


@pytest.fixture
def hosts(pc, tmp_path):
    """Gives two machines, and the variables with which each Python there first runs this code."""

    def make(code):
        (site := tmp_path / "site").mkdir()
        (site / "sitecustomize.py").write_text(code)
        first, joiner = pc("first", torch=True), pc("joiner", torch=True)
        first.write({"ddp.py": DDP, "loop.py": LOOP})
        return first, joiner, {"PYTHONPATH": str(site)}

    return make


def test_run_and_share_need_no_function_that_the_script_does_not_call(hosts):
    pytest.importorskip("safetensors")
    first, joiner, env = hosts(NEXT_RELEASES)
    joiner.join(first.host("ddp.py", env=env), env=env)
    first.ends_with(0, "weight -")  # the value depends on the method that auto chooses
    joiner.ends_with(0)
    assert " has no " not in first.output + joiner.output
    joiner.join(
        first.share("--parts", "1:1", "--bits", "32", "--out", "out", "loop.py", env=env), env=env
    )
    first.ends_with(0, "weight -18")
    joiner.ends_with(0)
    assert " has no " not in first.output + joiner.output
    assert json.loads((first.folder / "out/share.json").read_bytes())["parts"]["joiner"] > 0.3


def test_each_of_those_functions_may_be_missing_in_every_situation():
    rows = [row for rows in REGISTRY.values() for row in rows]
    assert [
        x for row in rows if row.if_missing != "skip" for x in row.targets if x in REMOVED
    ] == []


def test_a_backend_that_does_not_start_ends_the_run_and_names_the_way_without_it(hosts):
    first, joiner, env = hosts(BROKEN_BACKEND)
    joiner.join(first.host("ddp.py", env=env), env=env)
    assert first.process.wait(600)
    (line,) = [line for line in first.output.splitlines() if "doesn't start" in line]
    assert f"torch {torch.__version__} " in line
    assert "--no-tls" in line
    assert "weight" not in first.output
    assert "Traceback" not in first.output
    joiner.join(first.host("--no-tls", "--method", "ssgd", "ddp.py", env=env), env=env)
    first.ends_with(0, "weight -18")


def test_hosts_meet_although_truststore_has_replaced_the_class_of_contexts(hosts):
    pytest.importorskip("truststore")
    first, joiner, env = hosts(SYSTEM_CERTIFICATES)
    joiner.join(first.host("--method", "ssgd", "ddp.py", env=env), env=env)
    joiner.ends_with(0)
    first.ends_with(0, "weight -18")
