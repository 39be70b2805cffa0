"""`run --hosts` and `join` as commands. The ranks are plain scripts, so nothing imports torch."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
from dataclasses import replace

import psutil
import pytest
import typer
from pcs import survivors

from thinwire._base.cores import num_cores
from thinwire.cli.main import app
from thinwire.errors import InputError
from thinwire.hosts import _cards
from thinwire.hosts._meeting.ports import describe_port, rank_ports
from thinwire.hosts._ranks import ranks as _ranks
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.invitation import Invitation
from thinwire.wire._invitations.invited import GREETING
from thinwire.wire.keys import Keys, make_keys

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

# A lock file stays on its host. Any other would also end the other host's rank.
RANK = """
import json, os, pathlib, signal, socket, subprocess, sys, time
signal.signal(signal.SIGINT, signal.SIG_DFL)  # a real rank, too, ends without a traceback
with socket.create_connection((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))) as store:
    store.sendall(b"echo")
    assert store.recv(4) == b"echo"
pathlib.Path("rank" + os.environ["RANK"]).write_text(json.dumps({**os.environ, "argv": sys.argv}))
if "wait" in sys.argv:
    subprocess.Popen(["sleep", "600"])
    print("training", os.getpid(), flush=True)
    while not os.path.exists("stop.lock") or not (code := open("stop.lock").read()):
        time.sleep(0.05)
    sys.exit(int(code))
"""


def training(pc, *options, hosts=2, notice=10.0):
    """Machines whose ranks wait for a file named stop, which holds their exit code."""
    first, *others = machines = [pc(name, notice=notice) for name in "abc"[:hosts]]
    first.write({"t.py": RANK})
    invitation = first.host(*options, "t.py", "wait", hosts=hosts)
    for other in others:
        other.join(invitation)
    for machine in machines:
        machine.rank = psutil.Process(int(machine.wait_for(r"training (\d+)")[1]))
    return invitation, *machines


def test_three_hosts_start_their_ranks_with_torchruns_variables(pc):
    a, b, c = pc("a"), pc("b"), pc("c")
    a.write({"t.py": RANK, "book.txt": "words"})
    c.write({"mine.py": RANK})
    invitation = a.host("--processes", 2, "t.py", a.folder / "book.txt", "--hosts", "-m", hosts=3)
    b.start("join", invitation, "--name", "b", "--verbose", answer="y\n")
    b.wait_for("waiting for 1 more machine")
    c.start("join", invitation, "--name", "b", "--processes", 2, "mine.py", "--yes")
    for machine in (a, b, c):
        machine.ends_with(0, "1 rank on b (CPU), 2 ranks on b-2 (CPU)")
        assert machine.output.count("trusts the others with running code") == (machine is b)
        assert "not encrypted" not in machine.output
    folders = [a.folder, a.folder, b.received, c.folder, c.folder]
    ranks = [json.loads((folder / f"rank{n}").read_text()) for n, folder in enumerate(folders)]
    names = "RANK LOCAL_RANK WORLD_SIZE LOCAL_WORLD_SIZE GROUP_RANK GROUP_WORLD_SIZE THINWIRE_HOSTS"
    places = ["".join(rank[name] for name in names.split()) for rank in ranks]
    assert places == ["0052031", "1152031", "2051131", "3052231", "4152231"]
    assert ranks[2]["argv"] == ["t.py", "book.txt", "--hosts", "-m"]
    assert ranks[3]["argv"] == ["mine.py", "--yes"]
    (token,) = {rank["THINWIRE_TOKEN"] for rank in ranks}
    assert len(token) >= 32
    assert token != Invitation.parse(invitation).keys.token
    assert {rank["THINWIRE_TLS"] for rank in ranks} == {"1"}
    assert len({rank["THINWIRE_HOST_ID"] for rank in ranks}) == 3
    assert len({(int(rank["PYTHONHASHSEED"]), int(rank["THINWIRE_SEED"])) for rank in ranks}) == 1
    threads = os.environ.get("OMP_NUM_THREADS", str(max(1, num_cores() // 5)))
    assert {rank["OMP_NUM_THREADS"] for rank in ranks} == {threads}
    assert "B: book.txt, t.py\n" in a.output
    assert sorted(path.name for path in c.folder.iterdir()) == ["mine.py", "rank3", "rank4"]


def test_a_checkpoint_that_the_first_host_has_removed_is_not_resumed_from_a_joiner(pc):
    a, b = pc("a"), pc("b")
    a.write({"t.py": RANK, "out/checkpoint-4/w": "", "../far/last.ckpt": ""})
    b.join(a.host("t.py")).ends_with(0)
    a.write({"logs/a": ""})
    kept = ["out/checkpoint-4", "elsewhere/up1/far/last.ckpt", "logs"]
    removed = ["out/checkpoint-8", "old/0001-step-5-ab12", "elsewhere/up1/far/best.ckpt"]
    for name in kept + removed:
        (b.received / name).mkdir(parents=True)
    b.join(a.host("t.py")).ends_with(0, " lacks ")
    assert [name for name in kept + removed if (b.received / name).exists()] == kept
    assert all((b.received / ".set-aside" / name).exists() for name in removed)


RESUMES = """
import os, sys
own = f"state{os.environ['RANK']}.txt"
paths = [sys.argv[1], os.path.join(sys.argv[3], "last.json"), "snekot"[::-1], own]
print("found", [os.path.exists(path) and open(path).read() for path in paths])
# In the second run, a fast joiner's results could arrive before rank 0 has looked.
for path in paths[2:] if os.environ['WORLD_SIZE'] == '2' else ():
    open(path, "w").write("old")
"""


def test_all_ranks_start_from_the_files_that_the_first_host_has_at_the_start(pc):
    a, b, c = pc("a"), pc("b"), pc("c")
    a.write({"t.py": RESUMES, "data.txt": "1"})
    words = ["t.py", "data.txt", "--out_dir", "out"]
    b.join(a.host(*words)).ends_with(0, "found ['1', False, False, False]")
    invitation = a.host("--silence", 400, *words, hosts=3)
    b.join(invitation).wait_for("waiting for 1 more")
    a.write({"data.txt": "5", "out/last.json": "epoch 3"})
    (a.folder / "tokens").unlink()
    c.join(invitation).ends_with(0, "found ['5', 'epoch 3', False, False]")
    for machine in (a, b):
        machine.ends_with(0, "found ['5', 'epoch 3', False, 'old']")


OUTLASTS = """
import os, sys, time
from thinwire.run._unedited._mailbox import Mailbox
assert float(os.environ["THINWIRE_SILENCE"]) > 400
Mailbox.of_rank().started.write()
print("training", flush=True)
while not os.path.exists("stop.lock") or not (code := open("stop.lock").read()):
    time.sleep(0.05)
open("model", "w").write(str(Mailbox.of_rank().alone.exists()))
sys.exit(int(code))
"""


@pytest.mark.parametrize(("joiners", "firsts"), [(0, 0), (3, 0), (3, 1)])
def test_the_first_host_saves_whether_a_joiner_is_done_and_gone_or_has_failed(pc, joiners, firsts):
    a, b = pc("a"), pc("b")
    a.write({"t.py": OUTLASTS})
    for machine in (b.join(a.host("--silence", 400, "t.py")), a):
        machine.wait_for("(?m)^training")
    (b.received / "stop.lock").write_text(str(joiners))
    if joiners:
        a.wait_for("rank 1 on b ended with exit code 3")
    else:
        b.wait_for("may leave")
        b.process.terminate()
        b.ends_with(130)
    a.write({"stop.lock": str(firsts)})
    a.ends_with(firsts)
    assert (a.folder / "model").read_text() == str(bool(joiners))


REPORTS = """
import os, sys, time
from thinwire.run._unedited._mailbox import Mailbox
mailbox = Mailbox.of_rank()
if mailbox.rank == 0:
    mailbox.go_on.write()
    print("training", flush=True)
    while not mailbox.all_lost():
        time.sleep(0.05)
    print("lost", *mailbox.all_lost()[0].read())
else:
    while not os.path.exists("fail"):
        time.sleep(0.05)
    mailbox.tell_error(KeyError(75), sys.argv[1] == "True")
    sys.exit(1)
"""


@pytest.mark.survives("KeyError: 75")
@pytest.mark.parametrize("needs_lost_rank", [False, True])
def test_rank_0_learns_whether_a_joiner_has_failed_for_lack_of_a_lost_rank(pc, needs_lost_rank):
    a, b = pc("a"), pc("b")
    a.write({"t.py": REPORTS})
    b.join(a.host("t.py", needs_lost_rank))
    a.wait_for("(?m)^training")
    (b.received / "fail").touch()
    a.ends_with(0, f"lost b [1] rank 1 on b failed: KeyError: 75 {needs_lost_rank}")


def knock(invitation, data):
    """What a stranger gets for these bytes, until the host hangs up."""
    with socket.create_connection(("127.0.0.1", invitation.port), 60) as sock:
        sock.sendall(data)
        with contextlib.suppress(OSError):  # the host may have reset the connection already
            sock.shutdown(socket.SHUT_WR)
        try:
            return b"".join(iter(lambda: sock.recv(4096), b""))
        except ConnectionResetError:
            return b""


def test_whoever_is_refused_writes_nothing_and_leaves_the_run_unharmed(pc):
    a, b, c = pc("a"), pc("b"), pc("c")
    a.write({"t.py": RANK})
    invitation = Invitation.parse(word := a.host("t.py", "wait"))
    idle = socket.create_connection(("127.0.0.1", invitation.port))
    c.join(word[:12]).ends_with(2, "cut off or mistyped")
    c.join(word[:-9]).ends_with(2, "cut off or mistyped")
    c.join(replace(invitation, keys=Keys("0" * 32))).ends_with(1, "does not accept the invitation")
    c.join(replace(invitation, fingerprint=bytes(16))).ends_with(1, "has another certificate")
    c.start("join", word, answer="n\n").ends_with(2, "declined")
    a.wait_for("has not joined: .* declined")
    b.join(word).wait_for(r"training \d+")
    c.join(word).ends_with(1, "the run already has its 2 machines")
    assert knock(invitation, b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n") == b""
    assert knock(invitation, b"echo") == b""
    assert b"echo" not in knock(invitation, GREETING + b"echo" * 9)
    assert list(c.folder.iterdir()) == []
    for folder in (a.folder, b.received):
        (folder / "stop.lock").write_text("0")
    a.ends_with(0)
    b.ends_with(0, "the run has ended well")
    idle.close()
    c.join(word).ends_with(1, "no run waits at the invitation's addresses")


def test_a_joiner_that_leaves_before_the_start_frees_its_place(pc):
    a, b, c = pc("a"), pc("b"), pc("c")
    a.write({"t.py": RANK})
    invitation = a.host("t.py", hosts=3)
    b.join(invitation).wait_for("waiting for 1 more")
    b.process.send_signal(signal.SIGINT)
    a.wait_for("b has left before the start: b was stopped by Ctrl-C")
    b.ends_with(130)
    for machine in (b.join(invitation), c.join(invitation), a):
        machine.ends_with(0)


ENDINGS = {
    "Ctrl-C on a joiner": (
        lambda a, b: b.process.send_signal(signal.SIGINT),
        [1, 130, 1],
        "b was stopped by Ctrl-C",
    ),
    "Ctrl-C on the first": (
        lambda a, b: a.process.send_signal(signal.SIGINT),
        [130, 1, 1],
        "{a} was stopped by Ctrl-C",
    ),
    "a closed terminal": (
        lambda a, b: b.process.send_signal(signal.SIGHUP),
        [1, 130, 1],
        "b was stopped by SIGHUP",
    ),
    "a killed joiner": (
        lambda a, b: b.process.kill(),
        [1, -9, 1],
        "the connection to b was closed",
    ),
    "a killed first": (
        lambda a, b: a.process.kill(),
        [-9, 1, 1],
        "the connection to {a} was closed",
    ),
    "a killed rank": (lambda a, b: b.rank.kill(), [1, 1, 1], "on b was killed by SIGKILL"),
    "a failed rank": (
        lambda a, b: (a.folder / "stop.lock").write_text("7"),
        [7, 1, 1],
        "rank 0 on {a} ended with exit code 7",
    ),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_one_hosts_end_ends_all_with_its_name_and_leaves_no_process(pc, ending):
    act, codes, text = ENDINGS[ending]
    _, a, b, c = training(pc, hosts=3)
    processes = [*a.descendants(), *b.descendants(), *c.descendants()]
    act(a, b)
    for machine, code in zip((a, b, c), codes, strict=True):
        name = socket.gethostname().partition(".")[0]
        machine.ends_with(code, text.format(a=name) if 0 < code < 128 else "")
        assert "Traceback" not in machine.output
    assert survivors(processes) == []


def test_silence_gets_a_notice_and_ends_the_run_only_at_the_limit(pc):
    _, a, b = training(pc, "--silence", 8, notice=2.0)
    processes = [*a.descendants(), *b.descendants()]
    b.process.send_signal(signal.SIGSTOP)
    a.wait_for("b has been silent for 2 s. The run goes on if it is back within 6 s")
    b.process.send_signal(signal.SIGCONT)
    a.wait_for("b is back after")
    b.process.send_signal(signal.SIGSTOP)
    a.ends_with(1, "b has been silent for 8 s")
    b.process.send_signal(signal.SIGCONT)
    b.ends_with(1, "b has been silent for 8 s")
    assert survivors(processes) == []


def test_the_launchers_start_without_torch():
    code = "import sys, thinwire.cli, thinwire.hosts.first, thinwire.hosts.served\n"
    code += "sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-X", "utf8", "-c", code], check=False).returncode == 0


@pytest.mark.parametrize(("cards", "asked", "ranks"), [(3, None, 3), (0, None, 1), (3, 2, 2)])
def test_a_host_starts_one_rank_for_each_card(monkeypatch, cards, asked, ranks):
    monkeypatch.setattr(_cards, "_may_have_cards", lambda: True)
    monkeypatch.setattr(_cards, "_NAME_CARDS", f"print('a warning' + '\\ncard: T4' * {cards})")
    ready = _ranks.readiness(asked)
    assert (ready.processes, ready.devices) == (ranks, "T4" if cards else "CPU")


def test_the_named_port_is_the_launchers_and_the_ranks_take_the_next(monkeypatch):
    listen = Address("10.0.0.1", 29600)
    own = Invitation.to(listen, make_keys())
    assert describe_port(own, 29600, False).endswith("must let in TCP port 29600")
    mapped = Invitation.parse(str(Invitation.to(listen, make_keys(), ["[::2]:40022"])))
    assert describe_port(mapped, 29600, True).startswith("the others call [::2]:40022, which must")
    assert rank_ports(29600, 2) == range(29601, 29603)
    monkeypatch.setenv("THINWIRE_PORTS", "5000-5003")
    assert rank_ports(29600, 2) == range(5000, 5004)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("run --hosts 2 --seed 1 t.py", "--seed has no effect with --hosts"),
        ("run --hosts 2 absent.py", "absent.py"),
        ("run --hosts 2 --processes 99 t.py", "at most 16"),
        ("run --hosts 2 --address pc:0 t.py", "can't be 0"),
        ("share --address pc:port t.py", "write HOST or HOST:PORT"),
        ("run --hosts 2 --listen 127.0.0.1:0 --address a:80 --address b:81 t.py", "has only one"),
        ("run --hosts 2 --send t.py --no-send t.py", "--send has no effect"),
        ("run --send t.py t.py", "--send has no effect without --hosts"),
        ("join {run} --keys k", "--keys has no effect"),
        ("join 127.0.0.1", "127.0.0.1 is not an invitation"),
        ("join --yes desktop:29600", "Run that whole line here"),
        ("join 127.0.0.1 --keys token --yes", "--yes has no effect"),
        ("join 127.0.0.1 --keys token --stay", "--stay is for the invitation"),
        ("join --stay", "paired with no first host"),
        ("pairs --revoke bob", "paired with no other"),
        ("share absent.py", "absent.py: no such file"),
        ("share --send absent t.py", "--send absent: there is no such"),
        ("serve --send t.py t.py", "are for the invitation"),
    ],
)
def test_a_wrong_command_is_refused_at_once(project, line, message):
    project({"t.py": ""})
    words = line.format(run=Invitation.to(Address("127.0.0.1", 1), make_keys())).split()
    with pytest.raises(InputError, match=message):
        typer.main.get_command(app)(words, standalone_mode=False)
