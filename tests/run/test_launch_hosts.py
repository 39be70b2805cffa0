"""`thinwire launch`: the file of hosts, the lines, and runs over an ssh that runs them here."""

from __future__ import annotations

import io
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import home_network
import pytest

from thinwire.cli import running
from thinwire.errors import InputError
from thinwire.run._ssh._supervisor import _below
from thinwire.run._ssh.launch import (
    Elastic,
    Hosts,
    Limits,
    Machine,
    launch_lines,
    load_hosts,
    run_over_ssh,
    token_advice,
)

FILE = """
schema = 1
port = 29511
master = "bob"

[defaults]
python = "/opt/env/bin/python"
workdir = "~/my work"
env = { OMP_NUM_THREADS = "4", MODE = "fast" }

[[hosts]]
name = "alice"
address = "10.0.0.1"
interface = "eth1"

[[hosts]]
name = "bob"
address = "10.0.0.2"
processes = 2
interface = "10.0.0.2"
ssh = "me@bob"
env = { MODE = "it's slow" }
"""

SSH = """#!/bin/sh
# An ssh that runs the command on this machine; some targets misbehave.
while [ "$1" = -T ] || [ "$1" = -o ]; do
    [ "$1" = -o ] && shift
    shift
done
target=$1
shift
case $target in
    refuses) echo "ssh: connect to host refuses port 22: Connection refused" >&2; exit 255 ;;
    returns) mkdir "$0.tried" 2> /dev/null && exit 255 ;;
    hangs) exec sleep 600 ;;
esac
exec sh -c "$*"
"""

QUICK = Limits(connect=60.0, settle=0.2, patience=60.0, grace=2.0)
SLEEP = (  # renamed, so that whoever sees the file finds the number in it
    "Path(f'new-{name}').write_text(str(os.getpid())); "
    "os.rename(f'new-{name}', f'pid-{name}'); time.sleep(600)"
)


@dataclass
class Done:
    """What a launch came to."""

    code: int
    out: str
    err: str


def write(folder: Path, text: str = FILE) -> Path:
    file = folder / "hosts.toml"
    file.write_text(text)
    return file


def test_the_file_is_read_with_its_defaults_and_the_master_first(tmp_path):
    hosts = load_hosts(write(tmp_path))
    bob, alice = hosts.machines
    assert hosts.port == 29511
    assert bob == Machine(
        name="bob",
        address="10.0.0.2",
        processes=2,
        interface="10.0.0.2",
        python="/opt/env/bin/python",
        workdir="~/my work",
        env={"OMP_NUM_THREADS": "4", "MODE": "it's slow"},
        ssh="me@bob",
    )
    assert (bob.target, alice.target) == ("me@bob", "10.0.0.1")
    assert alice.env["MODE"] == "fast"


def test_the_lines_say_to_a_shell_what_is_meant(tmp_path):
    bob, alice = launch_lines(load_hosts(write(tmp_path)), ["train.py", "--name", "a b"])
    common = "--master-addr 10.0.0.2 --master-port 29511 train.py --name 'a b'"
    assert alice == (
        "cd ~/'my work' && THINWIRE_INTERFACE=eth1 GLOO_SOCKET_IFNAME=eth1 "
        "NCCL_SOCKET_IFNAME=eth1 OMP_NUM_THREADS=4 "
        "MODE=fast /opt/env/bin/python -m torch.distributed.run --nnodes 2 --node-rank 1 "
        f"--nproc-per-node 1 {common}"
    )
    words = shlex.split(bob)
    assert "MODE=it's slow" in words
    assert "GLOO_SOCKET_IFNAME=10.0.0.2" not in words  # gloo takes names only
    assert words[words.index("--node-rank") + 1] == "0"
    assert words[words.index("--nproc-per-node") + 1] == "2"


def test_a_host_with_a_name_alone_uses_the_torchrun_on_its_path(tmp_path):
    hosts = load_hosts(write(tmp_path, '[[hosts]]\nname = "alice"\n'))
    (line,) = launch_lines(hosts, ["-m", "thinwire", "doctor"])
    assert line.startswith("torchrun --nnodes 1 ")
    assert line.endswith("--master-addr alice --master-port 29500 -m thinwire doctor")


@pytest.mark.parametrize(
    ("text", "line", "says"),
    [
        ("hosts = 3", 1, "array of tables"),
        ("port = 1", 1, "no hosts"),
        ("[[hosts]\n", 1, "not valid TOML"),
        ("schema = 2\n[[hosts]]\nname = 'a'", 1, "schema 1"),
        ("[[nodes]]\nname = 'a'", 1, "cluster to simulate"),
        ("prot = 1\n[[hosts]]\nname = 'a'", 1, "did you mean 'port'"),
        ("port = 70000\n[[hosts]]\nname = 'a'", 1, "1 to 65535"),
        ("master = 'c'\n[[hosts]]\nname = 'a'", 1, "master = 'c'"),
        ("[[hosts]]\naddress = 'a'", 1, "needs a name"),
        ("[[hosts]]\nname = 'a'\n[[hosts]]\nname = 'a'", 4, "is listed twice"),
        ("[[hosts]]\nname = 'a'\naddress = 'x'\n[[hosts]]\nname = 'x'\n", 4, "address = 'x'"),
        ("[[hosts]]\nname = 'a'\nproces = 1", 3, "did you mean 'processes'"),
        ("[[hosts]]\nname = 'a'\nprocesses = 0", 3, "1 to 1024"),
        ("[[hosts]]\nname = 'a'\naddress = '-oProxyCommand=x'", 3, "begin with '-'"),
        ("[[hosts]]\nname = 'a'\n\nenv = { RANK = '0' }", 4, "torchrun sets it"),
        ("[[hosts]]\nname = 'a'\nenv = { A = 1 }", 3, "must be text"),
        ("[[hosts]]\nname = 'a'\nenv = { 'A-B' = '1' }", 3, "not a valid variable name"),
        ("[defaults]\nname = 'a'\n[[hosts]]\nname = 'a'", 2, "unknown key 'name'"),
        ("[[hosts]]\nname = 'a'\n[[hosts]]\nname = 'b'\naddress = '127.0.0.1'", 5, "loopback"),
    ],
)
def test_a_wrong_file_is_refused_with_its_line(tmp_path, text, line, says):
    file = write(tmp_path, text)
    with pytest.raises(InputError) as error:
        load_hosts(file)
    assert str(error.value).startswith(f"{file}:{line}: ")
    assert says in str(error.value)


@pytest.mark.support(
    "Machines and networks",
    "`thinwire launch` with the hostfile of MPI, DeepSpeed or Slurm",
    "works",
)
@pytest.mark.parametrize(
    ("text", "processes"),
    [
        (
            "# ours\n10.0.0.1 slots=2\n10.0.0.2 slots = 4 max_slots=8\n",
            {"10.0.0.1": 2, "10.0.0.2": 4},
        ),
        ("alice:2\r\nbob:1\r\n", {"alice": 2, "bob": 1}),
        ("bob\nbob\nalice\n", {"bob": 2, "alice": 1}),
    ],
)
def test_the_hostfile_of_mpi_is_taken(tmp_path, text, processes):
    hosts = load_hosts(write(tmp_path, text))
    assert {machine.address: machine.processes for machine in hosts.machines} == processes


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("localhost slots=2\n10.0.0.2 slots=2\n", "'localhost' has the loopback address"),
        ("Host alice\n  HostName 10.0.0.1\n", "not valid TOML.*'Host alice'"),
        ("me@alice slots=2\n", "a user"),
        ("alice:29500\n", "a port"),
        ("10.0.0.1 ansible_user=me\n", "not valid TOML"),
        ("-oProxyCommand=x\n", "not valid TOML"),
    ],
)
def test_another_list_of_hosts_is_refused_with_a_reason(tmp_path, text, says):
    with pytest.raises(InputError, match=says):
        load_hosts(write(tmp_path, text))


@pytest.mark.parametrize(
    ("addresses", "says"),
    [
        ("0.0.0.0 :: 0", "all addresses"),
        (
            "LocalHost localhost. localhost.localdomain ip6-localhost 127.1 ::ffff:127.0.0.1",
            "loopback",
        ),
        ("me@bob me@10.0.0.2", "a user"),
        ("bob:22 10.0.0.2:29500 [fd00::2]:22", "a port"),
        ("ssh://bob 10.0.0.2/24 10.0.0.256 [fd00::2]", "not a host name"),
    ],
)
def test_an_address_that_others_cannot_dial_is_refused_with_the_form(tmp_path, addresses, says):
    for address in addresses.split():
        text = f"hosts = [{{name = 'fd00::1'}}, {{name = 'b', address = '{address}'}}]"
        with pytest.raises(InputError, match=f'{says}.*address = "192'):
            load_hosts(write(tmp_path, text))


def test_printed_lines_never_hold_the_token(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    advice, file = token_advice(load_hosts(write(tmp_path))), tmp_path / "thinwire" / "token"
    assert advice.endswith(f"THINWIRE_TOKEN_FILE={file}")
    assert file.stat().st_mode & 0o777 == 0o600
    hosts = Hosts(machines=(Machine(name="a", address="a", env={"THINWIRE_TOKEN": "secret" * 3}),))
    assert "secret" not in launch_lines(hosts, ["train.py"])[0] + token_advice(hosts)


def test_a_home_folder_in_a_path_is_left_to_the_shell(tmp_path):
    text = '[[hosts]]\nname = "alice"\npython = "~/my env/bin/python"\nworkdir = "~bob"\n'
    (line,) = launch_lines(load_hosts(write(tmp_path, text)), ["train.py"])
    assert line.startswith("cd ~bob && ~/'my env/bin/python' -m torch.distributed.run")


def test_a_missing_file_is_bad_input(tmp_path):
    with pytest.raises(InputError, match="cannot be read"):
        load_hosts(tmp_path / "hosts.toml")


# Over ssh. In place of torchrun stands a program that is told how to behave on each host.


@pytest.fixture
def _ssh(tmp_path, monkeypatch):
    folder = tmp_path / "bin"
    folder.mkdir()
    (folder / "ssh").write_text(SSH)
    (folder / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}{os.pathsep}{os.environ['PATH']}")


@pytest.fixture
def fake(tmp_path, _ssh) -> Callable[..., Hosts]:
    """Hosts whose python runs a line of code instead of torchrun."""

    for script in ("train.py", "t.py"):
        (tmp_path / script).touch()

    def make(**codes: str) -> Hosts:
        machines = []
        for name, code in codes.items():
            python = tmp_path / f"python-{name}"
            program = tmp_path / f"{name}.py"
            program.write_text(
                "import os, signal, subprocess, sys, time\nfrom pathlib import Path\n"
                f"name = {name!r}\n{code}\n"
            )
            # The supervisor itself is started by `python -c`, the command by `python -m ...`.
            python.write_text(
                f'#!/bin/sh\n[ "$1" = -m ] && exec {sys.executable} {program} "$@"\n'
                f'exec {sys.executable} "$@"\n'
            )
            python.chmod(0o755)
            machines.append(
                Machine(
                    name=name,
                    address=f"127.0.0.{len(machines) + 1}",
                    ssh=name,
                    python=str(python),
                    workdir=str(tmp_path),
                    env={"GREETING": "it's me"},
                )
            )
        return Hosts(machines=tuple(machines), port=free_port())

    return make


def launch(hosts: Hosts, limits: Limits = QUICK) -> Done:
    out, err = io.StringIO(), io.StringIO()
    code = run_over_ssh(hosts, ["train.py", "a b"], limits, out, err)
    return Done(code, out.getvalue(), err.getvalue())


def gone(folder: Path, name: str) -> bool:
    """Whether a process that wrote its number has ended."""
    until = time.monotonic() + 60.0
    pid = int((folder / f"pid-{name}").read_text())
    while time.monotonic() < until:
        try:
            state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
        except OSError:
            return True
        if state == "Z":
            return True
        threading.Event().wait(0.05)
    return False


def after(*names: str) -> str:
    """Code that waits until these hosts have written their process numbers."""
    return f"while not all(Path(f'pid-{{n}}').exists() for n in {names!r}): time.sleep(0.02)\n"


@pytest.mark.distributed
def test_output_is_gathered_line_by_line_and_labelled(fake):
    done = launch(
        fake(
            alice="print(sys.argv[-1], os.environ['GREETING']); print('10%\\r20%')",
            bo="print('oops', file=sys.stderr); print(os.getcwd(), end='')",
        )
    )
    assert done.code == 0
    assert sorted(done.out.splitlines())[:2] == ["[alice] 20%", "[alice] a b it's me"]
    assert "[bo]    /" in done.out  # a line without an end counts too
    tls, oops = done.err.splitlines()
    assert re.match("launch: the tensors and torch's store have TLS.* --no-tls", tls)
    assert oops == "[bo]    oops"


@pytest.mark.distributed
def test_an_elastic_launch_dials_a_lost_host_again_and_all_get_one_token(fake, tmp_path):
    note = "Path(f'pid-{name}').write_text(os.environ['THINWIRE_TOKEN'])"
    hosts, said = (
        fake(alice=after("returns") + note, returns=note, fails="sys.exit(3)"),
        io.StringIO(),
    )
    assert run_over_ssh(hosts, ["t.py"], replace(QUICK, redial=0.1), said, said, Elastic()) == 0
    (token,) = {(tmp_path / f"pid-{name}").read_text() for name in ("alice", "returns")}
    assert token not in said.getvalue()
    assert "fails ended with exit code 3; it is not started again" in said.getvalue()


@pytest.mark.distributed
def test_processes_are_found_without_proc(monkeypatch):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child, monkeypatch.context() as patch:
        patch.setattr(os.path, "isdir", lambda _: False)
        assert child.pid in _below()


@pytest.mark.distributed
def test_an_interpreter_in_the_home_folder_is_started(fake, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (alice,) = fake(alice="print('here')").machines
    hosts = Hosts(machines=(replace(alice, python="~/python-alice"),))
    assert launch(hosts).out == "[alice] here\n"


@pytest.mark.distributed
def test_when_one_fails_all_are_ended_and_its_code_is_returned(fake, tmp_path):
    done = launch(fake(alice=SLEEP, bob=f"{after('alice')}print('dying'); sys.exit(3)"))
    assert done.code == 3
    assert "[bob]   dying" in done.out
    assert "launch: bob ended with exit code 3\nlaunch: ending alice\n" in done.err
    assert gone(tmp_path, "alice")


@pytest.mark.distributed
@pytest.mark.slow
def test_a_host_that_does_not_want_to_end_is_killed_with_its_children(fake, tmp_path):
    stubborn = (
        "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
        "child = subprocess.Popen(['sleep', '600'], start_new_session=True)\n"
        f"Path('pid-child').write_text(str(child.pid))\n{SLEEP}"
    )
    done = launch(fake(alice=stubborn, bob=f"{after('alice', 'child')}sys.exit(4)"))
    assert done.code == 4
    assert gone(tmp_path, "alice")
    assert gone(tmp_path, "child")


@pytest.mark.distributed
def test_a_killed_command_is_told_by_its_signal(fake):
    done = launch(fake(alice="os.kill(os.getpid(), signal.SIGKILL)"))
    assert done.code == 128 + 9
    assert "alice ended with exit code 137" in done.err


@pytest.mark.distributed
def test_a_host_that_refuses_ssh_is_named_and_ends_the_rest(fake, tmp_path):
    hosts = fake(alice=SLEEP, refuses="pass")
    done = launch(hosts, Limits(connect=60.0, settle=0.0, patience=60.0, grace=2.0))
    assert done.code == 255
    assert "[refuses] ssh: connect to host refuses port 22: Connection refused" in done.err
    assert "launch: refuses cannot be reached: ssh refuses failed" in done.err


@pytest.mark.distributed
@pytest.mark.slow
def test_a_host_that_does_not_answer_is_named_within_the_deadline(fake, tmp_path):
    done = launch(
        fake(hangs="pass", alice=SLEEP),
        Limits(connect=3.0, settle=0.2, patience=60.0, grace=2.0),
    )
    assert done.code == 1
    assert "launch: hangs: no answer within 3 s" in done.err
    assert "ssh hangs python3 --version" in done.err


@pytest.mark.distributed
def test_a_host_that_stays_long_after_the_others_is_ended(fake, tmp_path):
    hosts = fake(alice=after("bob"), bob=SLEEP)
    done = launch(hosts, Limits(connect=60.0, settle=0.2, patience=0.2, grace=2.0))
    assert done.code == 1
    assert "launch: bob: stopped, because it was still running long after the others" in done.err
    assert gone(tmp_path, "bob")


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"python": "/absent/python"}, "there is no /absent/python.* as `python` in the hosts"),
        ({"python": "~/bare"}, "bare lacks torch.* as `python` in the hosts"),
        ({"workdir": "/absent"}, "no folder /absent.* as `workdir` in the hosts"),
        ({"workdir": "~/bin"}, "no train.py in .*/bin. Copy.* as `workdir` in the hosts"),
    ],
)
@pytest.mark.parametrize("ssh", ["alice", None])
def test_what_a_host_lacks_is_said_with_the_key(fake, tmp_path, monkeypatch, change, says, ssh):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "bare").write_text(f'#!/bin/sh\nexec {sys.executable} -IS "$@"\n')
    (tmp_path / "bare").chmod(0o755)
    (alice,) = fake(alice="pass").machines
    done = launch(Hosts(machines=(replace(alice, ssh=ssh, **change),)))
    assert done.code == 127
    assert re.search(says, done.err), done.err


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("has_script", "chosen"),
    [("here/work there/work there", "here/work"), ("there/work there", "there/work"),
     ("there", "there")],
)  # fmt: skip
def test_a_host_works_in_the_launchers_folder_or_its_like_or_at_home(
    fake, tmp_path, monkeypatch, has_script, chosen
):
    for home in ("here", "there"):
        (tmp_path / home / "work").mkdir(parents=True)
    for folder in has_script.split():
        (tmp_path / folder / "train.py").touch()
    monkeypatch.setenv("HOME", str(tmp_path / "here"))
    monkeypatch.chdir(tmp_path / "here/work")
    (alice,) = fake(alice="print(os.getcwd())").machines
    done = launch(
        Hosts(machines=(replace(alice, workdir=None, env={"HOME": f"{tmp_path}/there"}),))
    )
    assert done.out == f"[alice] {tmp_path / chosen}\n"
    assert ("`workdir`" in done.err) == (chosen == "there")


@pytest.mark.distributed
def test_a_host_without_the_launchers_python_takes_the_torchrun_of_its_login(
    fake, tmp_path, monkeypatch
):
    (alice,) = fake(alice="pass").machines
    (tmp_path / "bin/torchrun").write_text('#!/bin/sh\necho "$1"\n')
    (tmp_path / "bin/torchrun").chmod(0o755)
    monkeypatch.setattr(sys, "executable", "/absent/python")
    assert launch(Hosts(machines=(replace(alice, python=None),))).out == "[alice] --nnodes\n"


@pytest.mark.parametrize(
    ("words", "ends"),
    [
        ("pytest a.yaml", "29500 -m thinwire run --method ddp pytest a.yaml"),
        ("-m thinwire run --method auto pytest", "29500 -m thinwire run --method auto pytest"),
        ("train a.yaml", "29500 train a.yaml"),
    ],
)
def test_an_installed_command_is_run_through_thinwire(words, ends):
    (line,) = launch_lines(Hosts(machines=(Machine(name="a", address="a"),)), words.split())
    assert line.endswith(ends)


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 130), (signal.SIGKILL, -9)]
)
def test_a_launcher_that_is_stopped_takes_its_hosts_with_it(fake, tmp_path, number, code):
    """SIGKILL too: the hosts see the connection end."""
    hosts = fake(alice=SLEEP, bob=SLEEP)
    text = f"port = {hosts.port}\n" + "".join(
        f'[[hosts]]\nname = "{m.name}"\naddress = "{m.address}"\n'
        f'python = "{m.python}"\nworkdir = "{m.workdir}"\n'
        for m in hosts.machines
    )
    command = ["launch", "--ssh", str(write(tmp_path, text)), "train.py"]
    with subprocess.Popen(
        [sys.executable, "-m", "thinwire", *command],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        until = time.monotonic() + 60.0
        while not all((tmp_path / f"pid-{name}").exists() for name in ("alice", "bob")):
            assert process.poll() is None
            assert time.monotonic() < until
            threading.Event().wait(0.05)
        process.send_signal(number)
        try:
            _, err = process.communicate(timeout=60.0)
        except subprocess.TimeoutExpired:  # where signals are ignored: fail, don't wait for ever
            process.kill()
            raise
    assert process.returncode == code
    if number != signal.SIGKILL:
        assert "interrupted: ending all hosts" in err
        assert "Traceback" not in err
    assert gone(tmp_path, "alice")
    assert gone(tmp_path, "bob")


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.usefixtures("_ssh")
def test_two_hosts_of_one_machine_meet_through_torchrun(tmp_path, reserved_port):
    """Uneven numbers of processes; the doctor sees the three as one group."""
    text = f"""
    port = {reserved_port}
    [defaults]
    python = "{sys.executable}"
    workdir = "{tmp_path}"
    [[hosts]]
    name = "alice"
    address = "127.0.0.1"
    [[hosts]]
    name = "bob"
    address = "127.0.0.2"
    ssh = "bob"
    processes = 2
    """
    task = ["--task", "thinwire.testing.toys:Moons", "--json", "seen.json"]
    out, err = io.StringIO(), io.StringIO()
    code = run_over_ssh(
        load_hosts(write(tmp_path, text)), ["-m", "thinwire", "doctor", *task], None, out, err
    )
    assert code == 0, err.getvalue()
    assert "[alice] rank 2: " in out.getvalue()
    assert "[alice] link 1-2: " in out.getvalue()
    assert (tmp_path / "seen.json").exists()


UNEDITED = """
import os, socket, struct, torch, torch.distributed as dist

# What is given to the system is what travels. gloo sends past Python, so its name is checked.
readable = []
def watched(name):
    def send(sock, data, *more):
        pieces = data if name == "sendmsg" else [data]
        readable.extend(x for x in pieces if 8 * struct.pack("f", 0.12345) in bytes(x))
        return getattr(socket.SocketType, name)(sock, data, *more)
    setattr(socket.socket, name, send)
for name in ("send", "sendall", "sendmsg"):
    watched(name)

is_restarted = os.path.exists("failed")
meeting = f"file://{os.getcwd()}/store" if is_restarted else "env://"
dist.init_process_group("gloo", meeting, rank=int(os.environ["RANK"]), world_size=2)
weights = torch.full([300], 0.12345 if dist.get_rank() == 0 else 0.0)
dist.broadcast(weights, 0)
assert weights[-1] == 0.12345
print(dist.group.WORLD.name(), "readable" if readable else "hidden", flush=True)
dist.barrier()
if dist.get_rank() == 1 and not is_restarted:
    open("failed", "w").close()
    os._exit(3)
dist.barrier()
dist.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.usefixtures("_ssh")
@pytest.mark.skipif(not home_network.is_possible(with_nft=False), reason="needs root and ip")
def test_a_script_without_thinwire_is_encrypted_also_after_an_elastic_restart(tmp_path):
    (tmp_path / "train.py").write_text(UNEDITED)
    out, err = io.StringIO(), io.StringIO()
    with home_network.Cable() as network:
        machines = []
        for name, (address, prefix) in zip("ab", network.hosts.items(), strict=True):
            python = tmp_path / f"python-{name}"
            python.write_text(f'#!/bin/sh\nexec {shlex.join([*prefix, sys.executable])} "$@"\n')
            python.chmod(0o755)
            place = {"python": str(python), "workdir": str(tmp_path)}
            machines.append(Machine(name=name, address=address, ssh=name, **place))
        elastic = Elastic(min_hosts=2, max_restarts=1)
        code = run_over_ssh(Hosts(machines=tuple(machines)), ["train.py"], None, out, err, elastic)
    assert code == 0, err.getvalue()
    lines = sorted(out.getvalue().splitlines())
    assert lines == ["[a] thinwire hidden"] * 2 + ["[b] thinwire hidden"] * 2


def test_no_tls_is_refused_where_nothing_would_be_encrypted():
    with pytest.raises(InputError, match="no effect without --ssh"):
        running.launch(Path("hosts.toml"), ["train.py"], no_tls=True)


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("names", "tls", "is_encrypted"), [("ab", True, True), ("ab", False, False), ("a", True, False)]
)
def test_a_ranks_python_begins_with_thinwire_only_if_hosts_encrypt(fake, names, tls, is_encrypted):
    rank = "import sys; print('thinwire' in sys.modules)"
    code = (
        "print(os.environ['THINWIRE_TLS'] == '1', end=' ', flush=True)\n"
        f"subprocess.run([sys.executable, '-c', {rank!r}], env=os.environ | {{'RANK': '0'}})"
    )
    out, err = io.StringIO(), io.StringIO()
    assert run_over_ssh(fake(**dict.fromkeys(names, code)), ["t.py"], QUICK, out, err, tls=tls) == 0
    assert f"[a] {is_encrypted} {is_encrypted}\n" in out.getvalue()
    assert ("TLS" in err.getvalue()) == is_encrypted


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]
