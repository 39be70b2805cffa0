"""A job admits only its own ranks, and listens no further than it must."""

import gc
import os
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from torch.distributed import FileStore, HashStore

from thinwire.errors import InputError, PeerDiedError, RendezvousError
from thinwire.testing.processes import run_processes
from thinwire.wire import Packet, handshake, sockets
from thinwire.wire._channel import head_of
from thinwire.wire._generation import Notes
from thinwire.wire._place import Place
from thinwire.wire.keys import Keys, keys_from_environment
from thinwire.wire.sockets import connect
from thinwire.wire.store import host_store

SECRET = "the secret of this job"
OURS, THEIRS = {"THINWIRE_TOKEN": SECRET}, {"THINWIRE_TOKEN": "the secret of another"}


def meet_after_a_stranger(rank, size, refused):
    stranger = "STRANGER" in os.environ
    while rank and not stranger and not refused.exists():
        time.sleep(0.02)
    try:
        with connect(meeting_deadline=60) as comm:
            return comm.size
    finally:
        refused.touch()


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("ours", "theirs", "cause"),
    [
        (OURS, THEIRS, "does not have this process's THINWIRE_TOKEN"),
        (OURS, {}, "THINWIRE_TOKEN is not set here"),
        ({}, THEIRS, "does not have this process's THINWIRE_TOKEN"),
        ({"TORCHELASTIC_RUN_ID": "a"}, {"TORCHELASTIC_RUN_ID": "b"}, "is 'a', not 'b'"),
    ],
)
def test_a_rank_of_another_job_is_refused_and_the_job_starts(tmp_path, ours, theirs, cause):
    store = host_store("127.0.0.1")
    *sizes, error = run_processes(
        meet_after_a_stranger,
        2,
        tmp_path / "refused",
        ranks=[0, 1, 1],
        env={"MASTER_PORT": str(store.port)},
        env_of=[ours, ours, {**theirs, "STRANGER": "1"}],
    )
    assert sizes == [2, 2]
    assert isinstance(error, RendezvousError)
    assert cause in str(error)
    assert "secret" not in str(error)
    if hasattr(store, "list_keys"):
        assert "secret" not in repr([(key, store.get(key)) for key in store.list_keys()])


@pytest.mark.parametrize(
    ("token", "ticket", "admitted"),
    [(SECRET, b"a", 7), (SECRET, b"b", None), ("x" * 16, b"a", None)],
)
def test_a_connection_needs_the_token_and_the_right_listener(monkeypatch, token, ticket, admitted):
    keys = iter([Keys(SECRET), Keys(token)])  # the listener asks first
    monkeypatch.setattr(handshake, "keys_from_environment", lambda: next(keys))
    caller, listener = socket.socketpair()
    with caller, listener, ThreadPoolExecutor(1) as pool:
        proved = pool.submit(handshake.prove, caller, ticket, 7, 30)
        assert handshake.admit(listener, b"a", 30) == admitted
        assert isinstance(proved.exception(), OSError) is (admitted is None)


def test_a_listener_without_the_token_is_refused_and_never_sees_it(monkeypatch):
    monkeypatch.setenv("THINWIRE_TOKEN", SECRET)
    caller, listener = socket.socketpair()
    with caller, listener:
        listener.sendall(b"0" * 96)
        with pytest.raises(OSError, match="does not have this job's token"):
            handshake.prove(caller, b"a", 1, 30)
        assert b"secret" not in listener.recv(4096)


def test_notes_without_the_signature_are_ignored(monkeypatch):
    monkeypatch.setenv("THINWIRE_TOKEN", SECRET)
    notes = Notes(store := HashStore(), Place(rank=0, size=2, master="localhost", port=1))
    notes.set("a", b"first")
    store.set(f"{notes.prefix}b", store.get(f"{notes.prefix}a"))
    assert (notes.get("a"), notes.get("b")) == (b"first", None)
    assert [notes.replace(key, b"", b"second") for key in "ab"] == [b"first", b"second"]


@pytest.mark.parametrize("kind", ["tcp", "memory", "file"])
def test_reading_a_note_is_one_request_and_leaves_nothing_behind(kind, tmp_path):
    store = {
        "tcp": lambda: host_store("127.0.0.1"),
        "memory": HashStore,
        "file": lambda: FileStore(str(tmp_path / "store"), 1),
    }[kind]()
    notes = Notes(asked := Mock(wraps=store), Place(rank=1, size=2, master="localhost", port=1))
    store.set(f"{notes.prefix}a", b"there")
    assert (notes.get("a"), notes.get("b")) == (b"there", None)
    assert [name for name, *_ in asked.method_calls] == ["compare_set"] * 2
    assert not store.check([f"{notes.prefix}b"])


def test_a_token_file_is_read_as_saved_and_an_empty_token_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("THINWIRE_TOKEN_FILE", str(tmp_path / "token"))
    with pytest.raises(InputError, match="THINWIRE_TOKEN_FILE"):
        keys_from_environment()
    (tmp_path / "token").write_text(f"\ufeff{SECRET}\r\n")
    assert keys_from_environment() == Keys(SECRET)
    monkeypatch.setenv("THINWIRE_TOKEN", "")
    with pytest.raises(InputError, match="THINWIRE_TOKEN has 0 characters"):
        keys_from_environment()


def train_twice(rank, size):
    """Where the store listens between two meetings, as the kernel writes it."""
    with connect():
        pass
    gc.collect()
    table = " ".join(file.read_text() for file in Path("/proc/net").glob("tcp*")).splitlines()
    port = f":{int(os.environ['MASTER_PORT']):04X}"
    found = [row[1] for row in map(str.split, table) if row[3] == "0A" and row[1].endswith(port)]
    with connect(meeting_deadline=30):
        return [each.removesuffix(port) for each in found]


@pytest.mark.distributed
@pytest.mark.parametrize("master", ["127.0.0.1", "localhost"])
def test_the_store_stays_between_trainings_on_the_given_address_only(master):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = str(probe.getsockname()[1])
    env = {"TORCHELASTIC_USE_AGENT_STORE": "False", "MASTER_ADDR": master, "MASTER_PORT": port}
    assert run_processes(train_twice, 2, env=env) == [["0100007F"]] * 2


def announce(rank, size, nbytes):
    with connect() as comm:
        if rank:
            frame = (
                head_of(1, 0, b"k") + struct.pack("<Q", nbytes) + Packet.of(torch.ones(1)).header()
            )
            with comm._loop.lock:
                comm._transport.channels[0].send([frame])
        comm.wait(1 - rank, deadline=30)


@pytest.mark.distributed
@pytest.mark.parametrize(("nbytes", "says"), [(2**62, "of memory"), (2**28, "were declared")])
def test_a_wrong_size_is_refused_before_the_message_comes(nbytes, says):
    error, _ = run_processes(announce, 2, nbytes)
    assert isinstance(error, PeerDiedError)
    assert says in str(error)


@pytest.mark.parametrize("asked", [0, 1])
def test_connect_changes_the_allocator_only_on_request(monkeypatch, asked):
    calls = []
    monkeypatch.setattr(sockets, "keep_freed_memory", lambda: calls.append(1))
    monkeypatch.setenv("THINWIRE_KEEP_MEMORY", str(asked))
    with connect():
        assert len(calls) == asked
