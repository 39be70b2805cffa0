"""Files that users bring, as editors, Windows and spreadsheets save them."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from pathlib import Path

import pytest

from thinwire._base import files
from thinwire._base.files import parse_toml, read_text
from thinwire._base.system import kind
from thinwire._base.system.files import sole_writer
from thinwire.cluster import Trace, cluster_from_toml, load_cluster
from thinwire.errors import InputError
from thinwire.run._ssh._hosts import load_hosts
from thinwire.run.settings import read_settings

CLUSTER = """\
schema = 1
name = "Büro"
latency = "0.3 ms"
[defaults]
link = "1 Gbit/s"
flops = "10 GFLOP/s"
memory_rate = "8 GB/s"
[[nodes]]
name = "anna"
[[nodes]]
name = "Zoë"
[[nodes]]
name = "bert"
"""
HOSTS = '[[hosts]]\nname = "alice"\nworkdir = "~/Übung"\n'
SETTINGS = '[train]\nlr = 0.1\nsplit = "by_speed"\n'

SAVED: dict[str, Callable[[str], bytes]] = {
    "UTF-8 with a byte order mark": lambda text: b"\xef\xbb\xbf" + text.encode(),
    "UTF-16 of Windows": lambda text: b"\xff\xfe" + text.encode("utf-16-le"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-le"),
    "UTF-16, the other order": lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
    "Windows line ends": lambda text: text.replace("\n", "\r\n").encode(),
    "old Mac line ends": lambda text: text.replace("\n", "\r").encode(),
    "no-break spaces": lambda text: text.replace(" = ", "\u00a0= ").encode(),
}


@pytest.mark.support(
    "Machines and networks",
    "settings, clusters and hosts saved by any editor or by Windows",
    "works",
)
@pytest.mark.parametrize("how", SAVED)
def test_toml_is_read_however_it_was_saved(tmp_path: Path, how: str):
    for name, text in (("c.toml", CLUSTER), ("h.toml", HOSTS), ("s.toml", SETTINGS)):
        (tmp_path / name).write_bytes(SAVED[how](text))
    assert load_cluster(tmp_path / "c.toml") == cluster_from_toml(CLUSTER)
    assert load_hosts(tmp_path / "h.toml").machines[0].workdir == "~/Übung"
    assert read_settings(tmp_path / "s.toml") == {"train.lr": 0.1, "train.split": "by_speed"}


@pytest.mark.parametrize(
    ("data", "says"),
    [
        (b"a = 1\nb = '\xfc'\n", r"x:2: not UTF-8 text \(byte 0xfc\): save it as UTF-8"),
        (b"a" * 101, "larger than"),
    ],
)
def test_what_is_no_text_is_refused_with_what_to_do(tmp_path, monkeypatch, data, says):
    monkeypatch.setattr(files, "MAX_SIZE", 100)
    (tmp_path / "x").write_bytes(data)
    with pytest.raises(InputError, match=says):
        read_text(tmp_path / "x")


@pytest.mark.parametrize("data", [b"PK\x03\x04\x14\0\xfc", b"\xd0\xcf\x11\xe0\0"])
def test_a_workbook_is_not_taken_for_a_table_in_a_code_page(tmp_path, data):
    (tmp_path / "x").write_bytes(data)
    with pytest.raises(InputError, match="save it as UTF-8, and a workbook as CSV"):
        read_text(tmp_path / "x", table=True)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("text", ["a,é\n", "x;14 ℃ № ㎡\n", "0,Zoë,Пуло,衬棵\n", "{}[] -- ___\n"])
def test_a_short_text_of_odd_characters_is_not_garbled(tmp_path, text, encoding):
    (tmp_path / "x").write_bytes(text.encode(encoding))
    assert read_text(tmp_path / "x", table=True) == text


def test_a_table_with_a_byte_that_windows_1252_lacks_is_still_read(tmp_path):
    (tmp_path / "x").write_bytes("a,šťáva\n".encode("cp1250"))
    assert read_text(tmp_path / "x", table=True) == "a,š\ufffdáva\n"


IPERF3 = json.dumps({"start": {}, "end": {"sum_received": {"bits_per_second": 941e6}}})


@pytest.mark.support(
    "Machines and networks",
    "an ssh configuration, iperf3's JSON or YAML in place of TOML",
    "refused",
)
@pytest.mark.parametrize("text", ["Host alice\n  User me\n", IPERF3, "train:\n  lr: 0.1\n"])
def test_another_kind_of_file_is_refused(text: str):
    with pytest.raises(InputError, match=r"^x:1: not valid TOML"):
        parse_toml(text, "x")


@pytest.mark.parametrize("line", ["link = 100 Mbit/s", "jitter = 0,1", "name = “desk”", "```"])
def test_a_line_that_is_nearly_toml_is_named_and_shown(line: str):
    with pytest.raises(InputError, match=r"^x:2: not valid TOML") as caught:
        parse_toml(f"schema = 1\n{line}\n", "x")
    assert str(caught.value).endswith(f": {line!r}")


def test_a_write_that_fails_leaves_the_old_file_and_nothing_else(tmp_path):
    files.write_whole(path := tmp_path / "x", b"old", 0o600)
    with pytest.raises(TypeError), files.replacing(path) as stream:
        stream.writelines([b"half", None])
    assert list(tmp_path.iterdir()) == [path]
    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (b"old", 0o600)


@pytest.mark.parametrize("windows", [False, True])
def test_a_file_has_one_writer_and_on_windows_its_lock_lies_beside_it(
    tmp_path, monkeypatch, windows
):
    monkeypatch.setattr(kind, "WINDOWS", windows)
    with sole_writer(tmp_path / "x"), pytest.raises(BlockingIOError), sole_writer(tmp_path / "x"):
        pass
    with sole_writer(tmp_path / "x"):
        assert [path.name for path in tmp_path.iterdir()] == [".x.lock" if windows else "x"]


# Tables.

NAMES = ("anna", "Zoë", "bert")
RATES = [[0.0, 1.3, 27.75], [1202.5, 0.0, 82.5], [11.25, 82.6, 0.0]]


def written(rng: random.Random, rows: list[list[object]]) -> bytes:
    """Cells as somebody's program may have saved them."""
    separator, mark = rng.choice([(",", "."), (";", "."), (";", ","), ("\t", "."), ("\t", ",")])
    quote = rng.choice(["", '"'])
    lines = []
    for row in rows:
        cells = [
            str(cell).replace(".", mark) if isinstance(cell, float) else str(cell) for cell in row
        ]
        lines.append(separator.join(f"{quote}{cell}{quote}" for cell in cells))
    if rng.random() < 0.5:
        lines = [line + separator for line in lines]  # a closing one
    for _ in range(rng.randrange(3)):
        lines.insert(
            rng.randrange(len(lines) + 1), rng.choice(["", separator * 2, "# measured at night"])
        )
    if rng.random() < 0.5:
        lines[:0] = ["Büro, Montag" if separator != "," else "Büro"]
    text = rng.choice(["\n", "\r\n"]).join(lines) + rng.choice(["", "\n"])
    return text.encode(rng.choice(["utf-8", "utf-8-sig", "utf-16", "cp1252"]))


@pytest.mark.support(
    "Machines and networks", "measured rates and traces as spreadsheets save them", "works"
)
def test_a_trace_is_read_however_it_was_written(tmp_path: Path):
    rng = random.Random(5)
    for _ in range(300):
        header = [
            rng.choice(["time_s", "Time (s)", "TIME_S ", "seconds"]),
            rng.choice(["value", "Value"]),
        ]
        rows: list[list[object]] = [header, [0, 1.0], [12.5, 0.5], [1200, 0.25]]
        if rng.random() < 0.5:
            rows = [[*row, note] for row, note in zip(rows, ("who", "x", "", "y"), strict=True)]
        if rng.random() < 0.5:
            rows = [row[::-1] for row in rows]
        (tmp_path / "t.csv").write_bytes(written(rng, rows))
        found = Trace.from_csv(tmp_path / "t.csv")
        assert found == Trace(times=(0.0, 12.5, 1200.0), values=(1.0, 0.5, 0.25))


def test_a_matrix_is_read_however_it_was_written(tmp_path: Path):
    rng = random.Random(6)
    text = f"{CLUSTER}[rates]\nunit = 'kB/s'\nfile = 'm.csv'\n"
    for _ in range(300):
        rows = [[rng.choice(["", "-", 0.0]) if i == j else rate for j, rate in enumerate(row)]
                for i, row in enumerate(RATES)]  # fmt: skip
        labels = rng.choice(["none", "counted", "names"])
        if labels != "none":
            order = rng.sample(range(3), 3) if labels == "names" else [0, 1, 2]
            names = [NAMES[i].upper() if labels == "names" else i for i in order]
            rows = [
                ["", *names],
                *(
                    [name, *(rows[i][j] for j in order)]
                    for name, i in zip(names, order, strict=True)
                ),
            ]
        (tmp_path / "m.csv").write_bytes(written(rng, rows))
        cluster = cluster_from_toml(text, "c", tmp_path)
        found = [
            [cluster.pair_rate(i, j) / 1e3 if i != j else 0.0 for j in range(3)] for i in range(3)
        ]
        assert found == RATES, (tmp_path / "m.csv").read_bytes()


def test_names_on_one_side_of_a_matrix_hold_for_both(tmp_path: Path):
    """Rows without names stand in the order of the columns that have them, and the reverse."""
    text = f"{CLUSTER}[rates]\nunit = 'kB/s'\nfile = 'm.csv'\n"
    for table in ("bert,anna,Zoë\n0,2,3\n4,0,6\n7,8,0\n", "bert,0,2,3\nanna,4,0,6\nZoë,7,8,0\n"):
        (tmp_path / "m.csv").write_text(table, encoding="utf-8")
        cluster = cluster_from_toml(text, "c", tmp_path)
        rates = [
            cluster.pair_rate(i, j) / 1e3
            for i, j in ((0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1))
        ]
        assert rates == [6, 4, 8, 7, 2, 3]
