import contextlib
import os
import socket

import pytest
from pcs import Pc


@pytest.fixture
def pc(tmp_path):
    """Makes machines, by default with ranks that need no torch."""
    made = []

    def make(name, *, torch=False, **options):
        made.append(Pc(tmp_path, name, torch=torch, **options))
        return made[-1]

    yield make
    for machine in made:
        machine.stop()
        machine.close_terminal()


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Writes files into a working folder, which lies in a home folder."""
    (folder := tmp_path / "home" / "project").mkdir(parents=True)
    monkeypatch.setenv("HOME", str(folder.parent))
    monkeypatch.chdir(folder)

    def write(files):
        for name, text in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(text if isinstance(text, bytes) else text.encode())
        return folder

    return write


@pytest.fixture
def lasting_address():
    """A port below those that the system hands out, so no other test gets it between two runs."""
    for port in range(20000 + os.getpid() % 400 * 20, 29000):
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return f"127.0.0.1:{port}"
    raise AssertionError("no port is free")
