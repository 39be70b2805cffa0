"""`join --stay`: one agreement, many runs, and who is refused."""

import socket

import psutil
import pytest

from thinwire.hosts._files.reads import Reads
from thinwire.hosts.pairs import pairings
from thinwire.wire._invitations.invited import Purpose, call

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

DIVIDES = """
import os, sys
print("pid", os.getpid())
train(sys.argv[1])
1 / int(sys.argv[1])
"""


def state(machine):
    return {"XDG_STATE_HOME": str(machine.home)}


@pytest.fixture
def paired(pc, lasting_address):
    """Two PCs after their first run, where the first one listens, and that run's invitation."""
    a, b = pc("a"), pc("b")
    a.write({"t.py": DIVIDES})
    listen = lasting_address
    invitation = a.share("--pair", "--hosts", 2, "t.py", 1, listen=listen, env=state(a))
    b.start("join", invitation, "--stay", "--name", "b", answer="y\n", env=state(b))
    a.ends_with(0, "b brings 1")
    b.wait_for("waiting for the next run")
    return a, b, listen, invitation


def test_nothing_is_typed_on_a_staying_joiner_until_its_user_revokes(paired, pc):
    a, b, listen, _ = paired
    assert not psutil.pid_exists(int(b.wait_for(r"pid (\d+)")[1]))  # so no GPU memory is held
    a.share("--hosts", 2, "t.py", 0, listen=listen, env=state(a))
    a.ends_with(1, "ZeroDivisionError")
    b.wait_for("the script has failed on")
    a.write({"ranks.py": "print('a rank has run')"})
    a.host("ranks.py", listen=listen, env=state(a))
    a.ends_with(0)
    b.wait_for("a rank has run")
    b.start("join", "--stay", "--name", "b", env=state(b))  # as after a restart
    a.share("--hosts", 2, "t.py", 4, listen=listen, env=state(a))
    a.ends_with(0, "b brings 4")
    files = [*a.home.glob("thinwire/pairs/*"), *b.home.glob("thinwire/pairs/*")]
    assert [file.stat().st_mode & 0o777 for file in files] == [0o600] * 3
    name = socket.gethostname().partition(".")[0][:40]
    pc("terminal").start("pairs", "--revoke", name, env=state(b)).ends_with(0, "may run code here")
    b.ends_with(2, "paired with no first host")


def test_another_host_an_old_invitation_and_a_revoked_pairing_get_nothing(paired, pc, monkeypatch):
    a, b, listen, old = paired
    c = pc("c")
    c.write({"other.py": "train(9)"})
    before = sorted(b.folder.rglob("*"))
    c.share("--pair", "--hosts", 2, "other.py", listen=listen, env=state(c))
    b.wait_for("another host than .* answers, and is not joined")
    c.stop()
    b.stop()
    a.write({"new.py": "train(8)"})
    a.share("--hosts", 2, "new.py", listen=listen, env=state(a))
    b.join(old, env=state(b)).ends_with(1, "does not accept the invitation's secret")
    monkeypatch.setenv("XDG_STATE_HOME", str(a.home))
    lasting = pairings()[0].invitation
    with call(lasting, "127.0.0.1", Purpose.FILES, 60) as sock:
        assert sock.recv(1) == b""
    c.start("pairs", env=state(a)).ends_with(0, "b gets this PC's runs")
    c.start("pairs", "--revoke", "b", env=state(a)).ends_with(0)
    b.start("join", "--stay", env=state(b)).ends_with(2, "has revoked the pairing")
    assert sorted(b.folder.rglob("*")) == before
    assert "has connected" not in a.output


def test_a_pairings_secret_does_not_count_as_read_by_the_script(project, monkeypatch):
    folder = project({"state/thinwire/pairs/joiner-1.json": "{}", "book.txt": ""})
    monkeypatch.setenv("XDG_STATE_HOME", str(folder / "state"))
    reads = Reads(folder)
    reads.start()
    pairings()
    (folder / "book.txt").read_text()
    reads.stop()
    assert {*reads.paths(), *reads.opened_by_anybody()} == {folder / "book.txt"}


def test_a_pairing_needs_both_users(pc):
    a, b = pc("a"), pc("b")
    a.write({"t.py": "train(1)"})
    invitation = a.share("--hosts", 2, "t.py")
    b.start("join", invitation, "--stay", answer="n\n").ends_with(2, "declined")
    b.join(invitation, "--stay").ends_with(0, "must agree too, by starting a run with --pair")
    assert pairings() == []
