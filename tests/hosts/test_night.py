"""What a long run needs of its launchers: transfers that go on, the best route, and no sleep."""

import contextlib
import hashlib
import os
import random
import threading
import time
from hashlib import sha256

import pytest

from thinwire._base.system import awake, kind
from thinwire.hosts._channel import EndedError
from thinwire.hosts._files import sending
from thinwire.hosts._files.bundle import Bundle, make_bundle
from thinwire.hosts._meeting import entering, routes
from thinwire.hosts._meeting import lobby as _lobby
from thinwire.hosts._meeting.entering import Entrance
from thinwire.hosts._messages import Done, File, Help, Ready
from thinwire.hosts.joiner import Joining, join_run
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.invitation import Kind
from thinwire.wire._invitations.listener import hang_up

pytestmark = pytest.mark.slow

DATA = random.Random(0).randbytes(50_000)


@pytest.fixture
def lobby(project):
    """A first host that hands out one file, and then ends its run."""
    source = project({"data": DATA}) / "data"
    file = File("data", len(DATA), hashlib.sha256(DATA).hexdigest())

    class Run:
        def welcome(self, channel, hello):
            bundle = Bundle(command=["t.py"], files=[file], sources=[source])
            sending.hand_out(channel, hello, bundle, "a", print)
            channel.receive(Ready)
            channel.send(Done())

    lobby = _lobby.Lobby(Kind.SHARE, Address("127.0.0.1", 0), (), None, False)
    lobby.open(Run())
    yield lobby
    lobby.close()


def enter(invitation):
    with contextlib.closing(Entrance(invitation, "b", (), True, 60)) as entrance:
        entrance.enter(Ready(processes=1, machine=""), Help)
        return entrance.receiver


def test_a_transfer_that_breaks_again_and_again_sends_each_byte_once(lobby, monkeypatch):
    send = sending._send_file

    def send_some(channel, file, source, offset):
        start = source if isinstance(source, bytes) else source.read_bytes()
        start = start[: offset + 9000]
        send(channel, File(file.name, len(start), sha256(start).hexdigest()), source, offset)
        if offset + 9000 < file.size:
            hang_up(channel.socket)

    monkeypatch.setattr(sending, "_send_file", send_some)
    receiver = enter(lobby.invitation)
    assert ((receiver.folder / "data").read_bytes(), receiver.received) == (DATA, len(DATA))
    assert list(receiver.folder.glob(".partial*")) == []


def test_a_shared_training_that_ends_in_mid_transfer_is_no_error(lobby, monkeypatch, capsys):
    closing = threading.Thread(target=lobby.close)
    monkeypatch.setattr(sending, "_send_file", lambda *_: closing.start())
    monkeypatch.setattr(entering, "_REFUSALS", 1)
    join_run(Joining(invitation=lobby.invitation, yes=True))
    assert "the run is over. Its results are on a" in capsys.readouterr().err


def test_a_stalled_transfer_names_the_mtu(lobby, monkeypatch):
    monkeypatch.setattr(sending, "_send_file", lambda *_: None)
    monkeypatch.setattr(entering, "PATIENCE", 0.1)
    with pytest.raises(EndedError, match=r"stalled.*MTU"):
        enter(lobby.invitation)


@pytest.mark.parametrize(("cable", "taken"), [(110e6, "cable"), (4.4e6, "wifi"), (0, "wifi")])
def test_a_clearly_faster_route_is_taken(lobby, cable, taken):
    invitation = lobby.invitation.to(lobby.address, lobby.keys, ["docker", "wifi", "cable"])
    assert routes.fastest_first(invitation, {"wifi": 4e6, "cable": cable}).addresses[0] == taken


@pytest.mark.parametrize("tool", ["systemd-inhibit", "caffeinate"])
def test_sleep_is_held_off_for_as_long_as_the_block_lasts(tmp_path, monkeypatch, tool):
    (log := tmp_path / "log").touch()
    script = f'#!/bin/sh\nfor last; do :; done\necho on >>{log}; "$last"; echo off >>{log}'
    (tmp_path / tool).write_text(script)
    (tmp_path / tool).chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(awake, "_SYSTEMD", tmp_path)
    monkeypatch.setattr(kind, "MACOS", tool == "caffeinate")

    def lines(count):
        until = time.monotonic() + 60
        while len(log.read_text().split()) < count and time.monotonic() < until:
            time.sleep(0.01)
        return log.read_text().split()

    with awake.staying_awake():
        assert lines(1) == ["on"]
    assert lines(2) == ["on", "off"]


@pytest.mark.parametrize(
    ("code", "name"),
    [
        ("exists('snapshot.pt')", "snapshot.pt"),
        ("Path(args.out) / 'progress.json'", "out/progress.json"),
        ("f'{args.out}/fold{n:03d}.npz'", "out/fold007.npz"),
        ("'saved/%d.pkl' % n", "saved/3.pkl"),
        ("args.name + '.npy'", "small.npy"),
        ("load_from_disk('tokenized')", "tokenized/state.json"),
    ],
)
def test_a_scripts_own_checkpoints_and_caches_are_found_by_its_code(project, code, name):
    others = dict.fromkeys(["other.pt", "notes.txt", "out/log.txt"], "")
    project({"t.py": f"{code}\nf'{{x}}.txt', f'{{x}}.pt'", name: "", **others})
    bundle = make_bundle(["t.py", "--out=out", "--name", "small"], for_ranks=True)
    assert {file.name for file in bundle.files} == {"t.py", name}
