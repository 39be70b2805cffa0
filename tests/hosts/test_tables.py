"""The files that a table names go to the joiners, however the table was saved."""

import csv
import io
import json
import unicodedata
from pathlib import Path

import pytest

from thinwire.hosts._files import tables
from thinwire.hosts._files.bundle import make_bundle
from thinwire.hosts._files.remarks import place_to_send
from thinwire.hosts._files.selection import Selection

NAMES = ["Pepper,_bell/1.jpg", "a/IMG_7 (1).jpg", "a/Ann's [2].png", "k=v/x;y|z.jpg", "a/größe.jpg"]
NAMES = [f"leaves/{name}" for name in (*NAMES, "a/b.c.d.jpeg", "a/{x} #1 of the best.jpg")]
OTHERS = {"leaves/a/private.jpg": "", "letters/ann.txt": ""}


def as_csv(rows, **dialect):
    csv.writer(text := io.StringIO(), **dialect).writerows(rows)
    return text.getvalue()


ROWS = [("path", "label"), *((name, "a, b") for name in NAMES)]
TABLES = {
    "commas.csv": as_csv(ROWS),
    "semicolons.csv": "sep=;\n" + as_csv(ROWS, delimiter=";"),
    "tabs.tsv": as_csv([row[::-1] for row in ROWS], delimiter="\t").encode("utf-16"),
    "excel.csv": as_csv(ROWS, quoting=csv.QUOTE_ALL).encode("cp1252"),
    "mac.csv": unicodedata.normalize("NFD", as_csv(ROWS, lineterminator="\r")),
    "windows.csv": as_csv(ROWS).replace("/", "\\").encode("utf-8-sig"),
    "captions.csv": as_csv(('a "leaf"\nof two lines', name) for name in NAMES),
    "open_quote.csv": '"x.jpg,\0\n' + as_csv(ROWS),
    "misses.csv": as_csv([*((f"gone/{n}.jpg",) for n in range(300)), *ROWS]),
    "lists.csv": as_csv([ROWS[0], (1, json.dumps(NAMES, ensure_ascii=False))]),
    "lines.jsonl": '{"broken.jpg\n' + "\n".join(json.dumps({"image": name}) for name in NAMES),
    "keys.json": json.dumps([{'a "b"': dict.fromkeys(NAMES, 1)}]).replace("/", "\\/"),
    "labels.txt": "".join(f"./{name} 3\n" for name in NAMES),
    "pairs.lst": f"7 {NAMES[0]} {NAMES[1]}\n" + "\n".join(NAMES[2:]),
}


def data_of(bundle):
    return {file.name for file in bundle.files if "/" in file.name}


@pytest.mark.parametrize("table", TABLES)
def test_a_table_brings_its_files_and_not_their_neighbours(project, table):
    project(
        {"t.py": f"open({table!r})", table: TABLES[table], **dict.fromkeys(NAMES, ""), **OTHERS}
    )
    bundle = make_bundle(["t.py"], for_ranks=True)
    assert (data_of(bundle), bundle.remarks) == (set(NAMES), [])
    assert data_of(make_bundle(["t.py"], read=[Path(table)])) == set(NAMES)


def test_a_table_brings_no_secret_nothing_from_outside_and_nothing_that_prose_mentions(project):
    names = ["d/a.jpg", "d/kaggle.json", "d/.b.jpg", "../c.jpg"]
    rows = "\n".join([*names, "she has written it in letters/ann.txt"])
    project({"t.py": "", "t.csv": rows, **dict.fromkeys(names, ""), **OTHERS})
    assert data_of(make_bundle(["t.py", "t.csv"], for_ranks=True)) == {"d/a.jpg"}


def test_each_of_many_lists_and_all_of_a_large_one_are_read(project, monkeypatch):
    monkeypatch.setattr(tables, "_MAX_READ_IN_VAIN", 0)
    monkeypatch.setattr(tables, "_HEAD", 12)
    lists = {f"lists/{n}.txt": f"d/{n}a.jpg\nd/{n}b.jpg" for n in range(40)}
    images = dict.fromkeys("\n".join(lists.values()).split(), "")
    project({"t.py": "", **lists, **images})
    assert data_of(make_bundle(["t.py", "lists"], for_ranks=True)) == {*lists, *images}


def test_under_share_one_opened_row_brings_all_of_its_type(project):
    names = ["d/a/1.pt", "d/b/2.pt"]
    project({"t.py": "", "t.csv": "\n".join([*names, "letters/ann.txt"]), **OTHERS})
    project(dict.fromkeys(names, ""))
    assert data_of(make_bundle(["t.py"], read=[Path("t.csv"), Path(names[0])])) == set(names)


def test_the_folder_of_rows_that_name_no_file_is_advised(project):
    names = [f"leaves/{kind}/葉.jpg" for kind in "abcde"]
    project({"t.py": "", "t.csv": "\n".join(names).encode("shift_jis"), **dict.fromkeys(names, "")})
    bundle = make_bundle(["t.py", "t.csv"], for_ranks=True)
    assert bundle.remarks == ["not sent (named in a table or list; --send adds it): leaves"]


@pytest.mark.parametrize(
    ("missed", "advised"),
    [
        ("data/leaves/a/1.jpg", "data/leaves"),
        ("data/leaves/a/labels.txt", "data/leaves/a/labels.txt"),
        ("data/flat/1.json", "data/flat"),
        ("data/flat/kaggle.json", "data/flat/kaggle.json"),
        ("1.jpg", "1.jpg"),
        ("out/1.jpg", "out/1.jpg"),
    ],
)
def test_the_advice_for_one_of_many_files_names_their_folder(project, missed, advised):
    patterns = ["data/leaves/a/{}.jpg", "data/leaves/b/{}.jpg", "data/flat/{}.json", "{}.jpg"]
    patterns.append("out/{}.jpg")
    folder = project(
        {pattern.format(n): "" for pattern in patterns for n in range(5)} | {missed: ""}
    )
    assert place_to_send(folder / missed, Selection(folder)) == folder / advised
