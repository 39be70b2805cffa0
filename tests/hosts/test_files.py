"""The handing out of files: both sides, and a first host that offers what it shouldn't."""

import contextlib
import hashlib
import io
import socket
import threading
from dataclasses import replace
from importlib import metadata
from pathlib import Path

import pytest

from thinwire._base import log
from thinwire._base.system import kind
from thinwire._version import __version__
from thinwire.errors import InputError
from thinwire.hosts._channel import Channel, EndedError
from thinwire.hosts._files import receiving, sending
from thinwire.hosts._files.bundle import Bundle
from thinwire.hosts._files.packages import packages_of
from thinwire.hosts._messages import File, Package
from thinwire.hosts._version import code_version
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.invitation import Invitation
from thinwire.wire._invitations.invited import Inviter, Purpose, find_host
from thinwire.wire._invitations.listener import Listener
from thinwire.wire.keys import make_keys

KEYS = make_keys()
VERSION = code_version()


def bundle_of(files, packages=()):
    described = [File(n, len(data), hashlib.sha256(data).hexdigest()) for n, data in files.items()]
    return Bundle(
        command=["t.py", "a b"],
        files=described,
        sources=list(files.values()),
        packages=list(packages),
    )


class Exchange:
    """Runs both sides in an empty folder, and keeps what each has said."""

    def __init__(self, folder):
        self.folder, self.first, self.joiner = folder, [], []

    def __call__(self, bundle, script=(), yes=True):
        done = threading.Event()

        def serve(sock, _):
            channel = Channel(Inviter(KEYS).accept(sock, 30)[0], "", 30)
            try:
                sending.hand_out(
                    channel, sending.greet(channel, "a", VERSION), bundle, "a", self.first.append
                )
            except EndedError as error:
                channel.end(str(error))
            done.wait(30)
            channel.close()

        with contextlib.closing(Listener(Address("127.0.0.1", 0), "")) as listener:
            listener.start(serve)
            sock, _ = find_host(Invitation.to(listener.address, KEYS), Purpose.FILES, 30)
            try:
                receiver = receiving.Receiver("b", script, yes, self.joiner.append)
                with contextlib.closing(receiver):
                    receiver.fetch(Channel(sock, "", 30))
                return receiver.folder, receiver.words
            finally:
                done.set()
                sock.close()

    def written(self):
        root = self.folder.parent
        return sorted(path.name for path in root.rglob("*") if path != self.folder)


@pytest.fixture
def exchange(tmp_path, monkeypatch):
    (folder := tmp_path / "joiner").mkdir()
    monkeypatch.chdir(folder)
    return Exchange(folder)


def test_files_arrive_in_a_folder_of_their_own_and_only_once(exchange):
    files = {
        "t.py": b"print()",
        "d/größe.bin": bytes(range(256)) * 5000,
        "empty": b"",
        "old/x": b"1",
    }
    folder, command = exchange(bundle_of(files))
    assert (list(exchange.folder.iterdir()), command) == ([folder], ["t.py", "a b"])
    assert {name: (folder / name).read_bytes() for name in files} == files
    (folder / "checkpoint").write_text("the run's own")
    (folder / "t.py").write_text("exit(1)")
    del files["old/x"]
    assert exchange(bundle_of(files))[0] == folder
    assert exchange.first == ["sending 4 files, 1.28 MB to b", "sending 1 file, 7 B to b"]
    assert (folder / "t.py").read_bytes() == b"print()"
    assert {path.name for path in folder.glob("[!.]*")} == {"checkpoint", "d", "empty", "t.py"}


@pytest.mark.parametrize("count", [3, 1500])
def test_small_and_large_files_arrive_in_any_order_and_each_is_in_the_log(exchange, count):
    sizes = {1: sending.SMALL + 1, 2: sending.SMALL}
    files = {f"d/{n % 7}/sample{n}": bytes([n % 256]) * sizes.get(n, n) for n in range(count)}
    folder, _ = exchange(bundle_of(files))
    text = Path(log.path()).read_text()
    assert {name: (folder / name).read_bytes() for name in files} == files
    if count > 3:
        text = Path(text.partition("the files that b gets are listed in ")[2].strip()).read_text()
    assert text.partition("the files that b gets:")[2].split() == list(files)


def test_a_small_file_replaces_a_link_and_is_not_written_through_it(exchange, tmp_path):
    folder, _ = exchange(bundle_of({"t.py": b"1"}))
    (folder / "a").symlink_to(tmp_path / "outside")
    exchange(bundle_of({"t.py": b"1", "a": b"2"}))
    assert ((folder / "a").read_bytes(), (tmp_path / "outside").exists()) == (b"2", False)


@pytest.mark.parametrize(("answer", "error"), [("y\n", ""), ("\n", "declined"), ("", "--yes")])
def test_the_joiner_asks_before_it_writes(exchange, monkeypatch, answer, error):
    class Keyboard(io.StringIO):
        def readline(self):
            assert exchange.written() == []
            shown = "\n".join(exchange.joiner)
            assert "  t.py  1 B" in shown
            assert "will run a's code" in shown
            assert "t.py 'a b'" in shown
            return answer

    monkeypatch.setattr("sys.stdin", Keyboard())
    with pytest.raises(InputError, match=error) if error else contextlib.nullcontext():
        exchange(bundle_of({"t.py": b"1"}), yes=False)
    assert ("t.py" in exchange.written(), bool(exchange.written())) == (not error, not error)


def test_the_joiner_sees_the_runs_options_and_takes_no_program_among_them(exchange):
    options = ["--method", "mine:Mine", "--quiet"]
    assert exchange(replace(bundle_of({}), options=options))[1] == [*options, "t.py", "a b"]
    assert exchange.joiner[0].endswith("  --method mine:Mine --quiet t.py 'a b'")
    with pytest.raises(InputError, match="options that no run has"):
        exchange(replace(bundle_of({}), options=["-m", "other"]), ["mine.py"])


def test_a_joiner_with_its_own_script_fetches_nothing(exchange):
    assert exchange(bundle_of({"t.py": b"1"}), ["mine.py"], yes=False) == (
        exchange.folder,
        ["mine.py"],
    )
    assert exchange.written() == exchange.first == []


@pytest.mark.parametrize(
    "name",
    [
        "../x",
        "d/../../x",
        "..",
        "{root}/x",
        "..\\x",
        "C:x",
        "d//x",
        "",
        ".thinwire-received.json",
        "t.py/x",
        "x\0",
    ],
)
def test_an_unsafe_name_is_refused_with_nothing_written(exchange, name):
    with pytest.raises(InputError, match="nothing was written"):
        exchange(bundle_of({"t.py": b"1", name.format(root=exchange.folder.parent): b"2"}))
    assert exchange.written() == []


def test_an_unsafe_folder_is_refused(exchange, monkeypatch):
    monkeypatch.setattr(sending, "_project", lambda _: "x/../../y")
    with pytest.raises(InputError, match="unsafe folder"):
        exchange(bundle_of({"t.py": b"1"}))
    assert exchange.written() == []


def test_the_joiner_holds_the_limits_too(exchange):
    with pytest.raises(InputError, match="the limits are"):
        exchange(Bundle(command=["t.py"], files=[File("t.py", 10**12, "")]))
    assert exchange.written() == []


def test_nothing_is_written_through_a_link_or_into_somebody_elses_folder(exchange, tmp_path):
    folder, _ = exchange(bundle_of({"t.py": b"1"}))
    (outside := tmp_path / "outside").mkdir()
    (folder / "d").symlink_to(outside)
    with pytest.raises(InputError, match="behind a link"):
        exchange(bundle_of({"t.py": b"1", "d/x": b"2"}))
    assert list(outside.iterdir()) == []
    (folder / ".thinwire-received.json").unlink()
    with pytest.raises(InputError, match="is not thinwire's folder"):
        exchange(bundle_of({"t.py": b"2"}))
    assert (folder / "t.py").read_bytes() == b"1"


@pytest.mark.parametrize("now", [b"other", b"", b"longer and other"])
def test_a_file_that_has_changed_since_the_start_is_not_stored(exchange, tmp_path, now):
    bundle = bundle_of({"t.py": b"first"})
    bundle.sources[0] = tmp_path / "source"
    bundle.sources[0].write_bytes(now)
    with pytest.raises(InputError, match=r"t.py has changed on a"):
        exchange(bundle)
    assert [name for name in exchange.written() if name.endswith(".py") or "partial" in name] == []


@pytest.mark.parametrize("names", [["12:30.txt"], ["aux.txt"], ["Data/a", "data/b"]])
def test_names_that_windows_cannot_store_are_refused_before_anything_is_sent(
    exchange, monkeypatch, names
):
    monkeypatch.setattr(kind, "system_name", lambda: "Windows")
    with pytest.raises(EndedError, match=f"b runs Windows, which can't store '{names[-1]}'"):
        exchange(bundle_of(dict.fromkeys(names, b"1")))
    assert exchange.written() == exchange.joiner == []


@pytest.mark.parametrize(
    ("version", "reason"),
    [
        ("9.9+0a", r"b has thinwire 9.9, and a has [\d.]+ Install the same version"),
        (f"{__version__}+0a", "b and a both have .* but its code differs .* same commit"),
        (__version__, "but its code differs"),
    ],
)
def test_another_version_or_commit_of_thinwire_is_refused(exchange, monkeypatch, version, reason):
    monkeypatch.setattr(receiving, "code_version", lambda: version)
    with pytest.raises(EndedError, match=reason):
        exchange(bundle_of({"t.py": b"1"}))
    assert exchange.written() == []


def test_the_version_follows_the_code_and_not_how_it_was_installed(project):
    folder = project({"a.py": "x = 1\n", "b/c.py": ""})
    versions = [code_version(folder)]
    project({"a.py": "x = 1\r\n", "._a.py": "", ".ipynb_checkpoints/a.py": "", "b/c.pyc": ""})
    assert code_version(folder) == versions[0]
    for change in ({"b/c.py": "#"}, {"b/d.py": ""}):
        versions.append(code_version(project(change)))
    assert len(set(versions)) == 3


def test_a_joiner_is_told_where_a_withheld_file_belongs_until_it_is_there(exchange):
    bundle = replace(bundle_of({"t.py": b"1"}), withheld=[".env", "conf/db.ini"])
    folder, _ = exchange(bundle)
    assert f"on b at the same paths inside {folder} and" in exchange.joiner[-1]
    assert exchange.joiner[-1].endswith("start a's run with --send conf/db.ini")
    (folder / "conf").mkdir()
    (folder / "conf/db.ini").touch()
    exchange(bundle)
    assert f"secret: .env. If the script needs that, put a copy on b at {folder / '.env'} " in (
        "".join(exchange.joiner)
    )
    (folder / ".env").touch()
    exchange.joiner.clear()
    exchange(bundle)
    assert "secret" not in "".join(exchange.joiner)
    with pytest.raises(InputError, match="not a relative path"):
        exchange(replace(bundle, withheld=["../.env"]))


def test_a_missing_package_is_named_with_its_command_before_anything_is_written(exchange):
    packages = [
        Package("absent-thing", "1.2", "absent", True),
        Package("pytest", "0.1", "pytest", True),
    ]
    with pytest.raises(InputError) as raised:
        exchange(bundle_of({"t.py": b"1"}, packages))
    assert f"absent-thing is missing; pytest is {metadata.version('pytest')}, not 0.1" in str(
        raised.value
    )
    assert str(raised.value).endswith(" -m pip install absent-thing==1.2 pytest==0.1")
    assert exchange.written() == []


def test_no_command_fetches_a_package_from_an_index_that_the_first_host_has_from_source(exchange):
    with pytest.raises(InputError, match="install my-lab from the same source as on a") as raised:
        exchange(bundle_of({}, [Package("my-lab", "0.1", "my_lab", True, from_source=True)]))
    assert "pip" not in str(raised.value)


def test_unlike_and_optional_packages_are_named_on_both_hosts(exchange):
    packages = [Package("absent", "1", "absent", False), Package("pytest", "0.1", "pytest", True)]
    exchange(bundle_of({"t.py": b"1"}, [*packages, *packages_of({"yaml": True})]))
    assert exchange.joiner[0] == exchange.first[0]
    assert exchange.first[0].endswith("pip install absent==1 pytest==0.1")


@pytest.mark.parametrize(
    ("name", "version"),
    [
        ("--index-url=x", "1"),
        ("a;b", "1"),
        ("a b", "1"),
        ("a", "1 --pre"),
        ("a\n", "1"),
        ("./a", "1"),
        ("a", "1.whl"),
    ],
)
def test_the_joiner_checks_the_names_of_packages(exchange, name, version):
    with pytest.raises(InputError, match="can't be one") as raised:
        exchange(bundle_of({}, [Package(name, version, "absent", False)]))
    assert "pip" not in str(raised.value)


def test_a_library_brings_those_that_it_loads_when_it_trains():
    packages = {p.name: p for p in packages_of({"trl": True, "os": True, "absent": True})}
    assert {name: p.required for name, p in packages.items()} == {
        **dict.fromkeys(["accelerate", "datasets", "peft", "transformers"], False),
        **dict.fromkeys(["torch", "trl"], True),
    }
    assert "+" not in packages["torch"].version


@pytest.mark.parametrize("data", [b"\xff\xff\xff\xff", b"\0\0\0\2{}", b"\0\0\0\1\xff"])
def test_a_malformed_message_ends_the_connection(data):
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as ours,
        server.accept()[0] as theirs,
    ):
        theirs.sendall(data)
        channel = Channel(ours, "b", 30)
        channel._wait(channel.heard, 30)
        with pytest.raises(EndedError, match="b sent a"):
            channel.poll()
