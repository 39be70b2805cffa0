"""`thinwire launch --ssh` with OpenSSH's own client and server, on loopback."""

import getpass
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from thinwire.wire._address import free_port

SSH, SSHD = shutil.which("ssh"), shutil.which("sshd", path=f"{os.defpath}:/usr/sbin")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.distributed,
    pytest.mark.skipif(not (SSH and SSHD), reason="needs openssh-client and openssh-server"),
]

SCRIPT = """
import os, sys
login = "SSH_CONNECTION" in os.environ
for step in range(50):
    print(f"\\r{step + 1}/50", end="", file=sys.stderr, flush=True)
print(os.environ["RANK"], login, sys.executable, os.getcwd(), sys.argv[1])
"""


@pytest.fixture
def sshd(tmp_path):
    """A server with keys of its own. Gives a folder whose `ssh` knows it as the host bob."""
    if os.geteuid() == 0:
        Path("/run/sshd").mkdir(exist_ok=True)  # a server that runs as root insists on it
    folder, port = tmp_path / "ssh keys", free_port()
    folder.mkdir()
    for name in ("host", "user"):
        subprocess.run(["ssh-keygen", "-qN", "", "-t", "ed25519", "-f", folder / name], check=True)
    (folder / "known").write_text(f"[127.0.0.1]:{port} {(folder / 'host.pub').read_text()}")
    (folder / "server").write_text(
        f'ListenAddress 127.0.0.1:{port}\nHostKey "{folder}/host"\nPidFile none\nStrictModes no\n'
        f'AuthorizedKeysFile "{folder}/user.pub"\nAuthenticationMethods publickey\n'
        "DisableForwarding yes\nSetEnv RES_OPTIONS=attempts:0\n"
    )
    (folder / "client").write_text(
        f"Host bob\nHostName 127.0.0.1\nPort {port}\nUser {getpass.getuser()}\nIdentitiesOnly yes\n"
        f'IdentityFile "{folder}/user"\nUserKnownHostsFile "{folder}/known"\nIdentityAgent none\n'
    )
    (folder / "ssh").write_text(f'#!/bin/sh\nexec {SSH} -F "{folder}/client" "$@"\n')
    (folder / "ssh").chmod(0o755)
    command = [SSHD, "-D", "-e", "-f", folder / "server"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert "listening" in (first_line := server.stderr.readline()), first_line
            yield folder
        finally:
            server.terminate()


def test_a_login_gets_the_launchers_python_and_folder_and_this_host_needs_none(
    sshd, tmp_path, reserved_port
):
    (folder := tmp_path / "my training").mkdir()
    (folder / "train.py").write_text(SCRIPT)
    (folder / "hosts.toml").write_text(
        f"port = {reserved_port}\n"
        'hosts = [{ name = "alice", address = "127.0.0.1" },'
        ' { name = "bob", address = "127.0.0.2", ssh = "bob" }]'
    )
    command = [sys.executable, "-m", "thinwire", "launch", "--ssh", "hosts.toml", "train.py"]
    env = os.environ | {"PATH": f"{sshd}{os.pathsep}{os.defpath}"}
    env.pop("SSH_CONNECTION", None)
    done = subprocess.run(
        [*command, "it's $HOME"], cwd=folder, env=env, capture_output=True, text=True, timeout=300
    )
    assert done.returncode == 0, done.stderr
    assert sorted(done.stdout.splitlines()) == [
        f"[alice] 0 False {sys.executable} {folder} it's $HOME",
        f"[bob]   1 True {sys.executable} {folder} it's $HOME",
    ]
    bars = [line for line in done.stderr.splitlines() if line.endswith("/50")]
    assert sorted(bars) == ["[alice] 50/50", "[bob]   50/50"]
