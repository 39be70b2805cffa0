"""Under `launch --ssh`, torch's store answers the run's own hosts and nobody else."""

import io
import json
import os
import shlex
import socket
import ssl
import sys
from dataclasses import replace

import home_network
import pytest

from thinwire._base.tls import new_certificate
from thinwire.run._ssh.launch import Elastic, Hosts, Limits, Machine, run_over_ssh, with_method

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

needs_namespaces = pytest.mark.skipif(
    not home_network.is_possible(with_nft=False), reason="needs root and ip"
)

FIRST, OTHER = home_network.ROUTER, home_network.OUTSIDE
"""An elastic torchrun numbers hosts by address, so there rank 0 is not on the first host."""

# In mid-training, each rank asks every port that listens on the other host whether it is a store.
SCRIPT = """
import json, os, socket, struct, sys
import psutil, torch, torch.distributed as dist

def is_store(address, port):
    validate, ping = struct.pack("=BI", 0, 0x3C85F7CE), struct.pack("=B4s", 13, b"ping")
    try:
        with socket.create_connection((address, port), 5) as sock:
            sock.sendall(validate + ping)
            return sock.recv(4) == b"ping"
    except OSError:
        return False

store, rank = (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])), int(os.environ["RANK"])
meeting = "tcp://%s:%d" % store if "tcp" in sys.argv else "env://"
dist.init_process_group("gloo", meeting, rank=rank, world_size=2)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))
torch.nn.init.zeros_(model.module.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)

def step():
    optimizer.zero_grad()
    model(torch.tensor([[-1.0 - rank]])).sum().backward()
    optimizer.step()

step()
ports = [each.laddr.port for each in psutil.net_connections("tcp") if each.status == "LISTEN"]
hosts = [None, None]
dist.all_gather_object(hosts, (os.environ["ADDRESS"], ports))
address, ports = hosts[1 - rank]
seen = {"open": [port for port in ports if is_store(address, port)], "own": is_store(*store)}
step()
seen |= {"weight": model.module.weight.item(), "master": os.environ.get("THINWIRE_MASTER_ADDR")}
print("seen", json.dumps(seen), flush=True)
must_fail = "restart" in sys.argv and rank == 1 and not os.path.exists("failed")
dist.barrier()
if must_fail:
    open("failed", "w").close()
    os._exit(3)
dist.barrier()
dist.destroy_process_group()
"""


@pytest.fixture
def two_hosts(tmp_path, monkeypatch):
    """Two hosts in network namespaces, and an ssh that enters them."""
    (tmp_path / "train.py").write_text(SCRIPT)
    with home_network.Cable() as network:
        logins = "".join(
            f'{address}) exec {shlex.join(prefix)} sh -c "$2" ;;\n'
            for address, prefix in network.hosts.items()
        )
        (tmp_path / "ssh").write_text(f"#!/bin/sh\nshift $(($# - 2))\ncase $1 in\n{logins}esac\n")
        (tmp_path / "ssh").chmod(0o755)
        monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
        place = {"python": sys.executable, "workdir": str(tmp_path)}
        yield [
            Machine(name=a, address=a, ssh=a, env={"ADDRESS": a}, **place) for a in (FIRST, OTHER)
        ]


def launch(hosts, command, **options):
    said = io.StringIO()
    return run_over_ssh(hosts, command, Limits(settle=0.2), said, said, **options), said.getvalue()


@needs_namespaces
@pytest.mark.parametrize(
    ("command", "tls", "interface"),
    [
        pytest.param(["train.py"], True, None, id="tls"),
        pytest.param(with_method(["train.py", "tcp"], "ddp"), False, None, id="gloo"),
        pytest.param(["train.py", "restart"], False, "eth0", id="elastic-without-thinwire"),
    ],
)
def test_no_store_answers_at_a_hosts_outer_address(two_hosts, command, tls, interface):
    hosts = Hosts(machines=tuple(replace(host, interface=interface) for host in two_hosts))
    elastic = Elastic(min_hosts=2, max_restarts=1) if "restart" in command else None
    code, said = launch(hosts, command, tls=tls, elastic=elastic)
    assert code == 0, said
    seen = [json.loads(line.partition("seen")[2]) for line in said.splitlines() if " seen " in line]
    assert [each["open"] for each in seen] == [[]] * (4 if elastic else 2), said
    for each in seen:
        assert each["own"], "the question doesn't recognise a store"
        assert each["weight"] == 3.0
        assert each["master"] == (OTHER if elastic else FIRST)
    assert said.count("refused a caller") == 1


@needs_namespaces
def test_the_doctor_finds_the_hosts_real_addresses(two_hosts):
    command = ["-m", "thinwire", "doctor", "--task", "thinwire.testing.toys:Moons"]
    code, said = launch(Hosts(machines=tuple(two_hosts)), command)
    assert code == 0, said
    assert "link 0-1: " in said
    assert "its own loopback" not in said
    assert "rdzv" not in said, "torchrun warns of its options"


def on_loopback(tmp_path, port):
    place = {"python": sys.executable, "workdir": str(tmp_path)}
    machines = (Machine(name=f"h{n}", address=f"127.0.0.{n}", **place) for n in (1, 2))
    return Hosts(machines=tuple(machines), port=port)


def test_a_port_in_use_ends_the_launch_with_the_key_to_change(tmp_path):
    (tmp_path / "train.py").touch()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        code, said = launch(on_loopback(tmp_path, taken.getsockname()[1]), ["train.py"])
    assert code == 1
    assert "cannot listen at port" in said
    assert "another `port` in the hosts file" in said


def test_a_python_that_would_not_find_the_backend_is_refused(tmp_path):
    (tmp_path / "train.py").touch()
    (python := tmp_path / "python").write_text(f'#!/bin/sh\nexec {sys.executable} -E "$@"\n')
    python.chmod(0o755)
    host = Machine(name="a", address="127.0.0.1", python=str(python), workdir=str(tmp_path))
    code, said = launch(Hosts(machines=(host,)), ["train.py"])
    assert code == 127
    assert "ignores or replaces PYTHONPATH" in said


@pytest.mark.parametrize("shown", ["ours", "theirs", None])
def test_the_first_host_admits_only_the_launchs_key(tmp_path, shown):
    from thinwire.run._ssh._rendezvous import _accept, _Stores, _tls

    for name in ("ours", "theirs"):
        (tmp_path / name).write_text("".join(new_certificate()))
    # The launch's own listener would take all interfaces.
    listener = socket.create_server(("127.0.0.1", 0))
    _accept(listener, _Stores(_tls(tmp_path / "ours", is_server=True))._admit)
    caller = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    caller.check_hostname, caller.verify_mode = False, ssl.CERT_NONE
    if shown:
        caller.load_cert_chain(tmp_path / shown)
    with caller.wrap_socket(socket.create_connection(listener.getsockname(), 60)) as sock:
        try:
            sock.sendall(bytes(16))
            sock.sendall(b"\x00\xce\xf7\x85\x3c\x0dping")
            answer = sock.recv(4)
        except (ssl.SSLError, ConnectionError):
            answer = b""
    assert (answer == b"ping") == (shown == "ours")
