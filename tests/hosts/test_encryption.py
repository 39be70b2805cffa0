"""`run --hosts` encrypts all that its ranks send, unless its user asks for gloo or NCCL."""

import psutil
import pytest

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

SCRIPT = """
import os, socket, struct, time, torch, torch.distributed as dist
from torch.distributed import get_backend

# What is given to the system is what travels. gloo sends past Python.
readable = []
def watched(name):
    def send(sock, data, *more):
        pieces = data if name == "sendmsg" else [data]
        readable.extend(x for x in pieces if 8 * struct.pack("f", 0.12345) in bytes(x))
        return getattr(socket.SocketType, name)(sock, data, *more)
    setattr(socket.socket, name, send)
for name in ("send", "sendall", "sendmsg"):
    watched(name)

dist.init_process_group("gloo")
group = dist.new_group(backend="gloo")
net = torch.nn.Linear(300, 300)
torch.nn.init.constant_(net.weight, 0.12345)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(net.parameters(), 0.0)
for step in range(12):
    optimizer.zero_grad()
    model(torch.randn(4, 300)).square().mean().backward()
    optimizer.step()
copies = [None] * dist.get_world_size()
dist.all_gather_object(copies, net.weight.detach(), group=group)
assert all(torch.equal(copy, net.weight) for copy in copies)
if dist.group.WORLD.name() == "thinwire":
    try:
        dist.all_reduce(torch.ones(1), dist.ReduceOp.BOR)
    except NotImplementedError as error:
        assert "With --no-tls" in str(error)
names = get_backend(), get_backend(group), dist.group.WORLD.name()
print("sees {} {}, runs on {},".format(*names), "readable" if readable else "hidden", flush=True)
while not os.path.exists("end"):
    time.sleep(0.05)
"""

WAYS = {
    "default": ([], {}, "runs on thinwire, hidden", ""),
    "flag": (["--no-tls"], {}, "runs on gloo, readable", "with --no-tls the training's traffic"),
    "variable": ([], {"THINWIRE_BACKEND": "torch"}, "runs on gloo, hidden", "torch.distributed"),
}


def listening(machine):
    processes = [psutil.Process(machine.process.pid), *machine.descendants()]
    return [c.laddr for p in processes for c in p.net_connections() if c.status == "LISTEN"]


@pytest.mark.parametrize("way", WAYS)
def test_weights_are_readable_only_if_the_user_asks_and_every_host_then_says_so(pc, way):
    options, env, outcome, unencrypted = WAYS[way]
    a, b = pc("a", torch=True), pc("b", torch=True)
    a.write({"t.py": SCRIPT})
    b.join(a.host(*options, "--method", "ashl", "t.py"), env=env)
    a.wait_for("sees .*,")
    b.wait_for("sees .*,")
    assert f"sees gloo gloo, {outcome}" in a.output
    # The invitation's port, the store, the joiner's way to it, and each launcher's port for files.
    if way == "default":
        assert (len(listening(a)), len(listening(b))) == (3, 2)
        assert {place.ip for place in (*listening(a), *listening(b))} <= {"127.0.0.1", "::1"}
    for folder in (a.folder, b.received):
        (folder / "end").touch()
    for machine in (a, b):
        machine.ends_with(0)
        assert (f"{unencrypted} is not encrypted" in machine.output) == bool(unencrypted)


def test_a_single_host_keeps_gloo_on_loopback(pc):
    a = pc("a", torch=True)
    a.write({"t.py": SCRIPT + "print('at', os.environ['GLOO_SOCKET_IFNAME'])", "end": ""})
    a.start("run", "--hosts", 1, "--processes", 2, "--method", "ashl", "t.py")
    a.ends_with(0, "sees gloo gloo, runs on gloo")
    assert "at lo" in a.output
    assert "not encrypted" not in a.output
