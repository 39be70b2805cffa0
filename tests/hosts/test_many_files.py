"""Many files cost little more than listing them. The tests count calls, and not seconds."""

import builtins
import io
import os
import time
from collections import Counter
from pathlib import Path

import pytest

from thinwire.errors import InputError
from thinwire.hosts._files import bundle as bundles
from thinwire.hosts._files import contents, selection
from thinwire.hosts._files.bundle import make_bundle

SAMPLES = [f"features/clip_{number:03}.pt" for number in range(600)]
WAYS = {
    "a pattern in the code": ("glob('features/*.pt')", [], {}),
    "a folder in the code": ("makedirs('features'); Clips('features')", [], {}),
    "a table": ("read_csv('index.csv')", [], {}),
    "a folder": ("", ["features"], {}),
    "a pattern": ("", ["features/*.pt"], {}),
    "--send": ("", [], {"send": ["features/*.pt"]}),
    "share": ("", [], {"for_ranks": False, "read": [Path("features"), Path(SAMPLES[0])]}),
}


@pytest.fixture
def calls(monkeypatch):
    """Counts the listings, the openings of samples, and the full checks of a path."""
    counts = Counter()

    def count(owner, name, kind, is_counted=lambda _: True):
        plain = getattr(owner, name)

        def counted(*arguments, **options):
            counts[kind] += is_counted(arguments)
            return plain(*arguments, **options)

        monkeypatch.setattr(owner, name, counted)

    for name in ("scandir", "listdir"):
        count(os, name, "listed", lambda arguments: "features" in str(arguments))
    for owner in (builtins, io):
        count(owner, "open", "opened", lambda arguments: "clip_" in str(arguments[0]))
    count(selection, "_is_hidden", "checked")
    return counts


def listed(project, way):
    code, arguments, options = WAYS[way]
    project({"t.py": code})
    return make_bundle(["t.py", *arguments], **{"for_ranks": True, **options})


@pytest.mark.parametrize("way", WAYS)
def test_each_sample_is_read_once_and_its_folder_is_judged_once(project, monkeypatch, calls, way):
    monkeypatch.setattr(contents, "is_settled", lambda *_: True)
    project({"index.csv": "\n".join(SAMPLES), **dict.fromkeys(SAMPLES, "")})
    calls.clear()
    for _ in range(2):
        assert [file.name for file in listed(project, way).files][:600] == SAMPLES
    assert 600 <= calls["opened"] < 800
    assert max(calls["listed"], calls["checked"]) < 100


@pytest.mark.parametrize("way", WAYS)
def test_too_many_are_refused_or_named_before_they_are_read(project, monkeypatch, calls, way):
    monkeypatch.setattr(selection, "MAX_FILES", 599)
    project({"index.csv": "\n".join(SAMPLES), **dict.fromkeys(SAMPLES, "")})
    calls.clear()
    if WAYS[way][0]:  # a guess doesn't stop the run
        assert listed(project, way).unsent == ["features"]
    else:
        with pytest.raises(InputError, match="the limits are 599 files"):
            listed(project, way)
    assert calls["opened"] < 100


@pytest.mark.parametrize("code", ["Clips('features')", "glob('features/*/*.pt')"])
def test_few_samples_of_each_class_are_opened_to_tell_them_from_checkpoints(project, calls, code):
    names = [f"features/{number % 3}/clip_{number}.pt" for number in range(300)]
    project({"t.py": code, **dict.fromkeys(names, "")})
    time.sleep(2 * contents._FINE_TICK)
    calls.clear()
    assert len(make_bundle(["t.py"], for_ranks=True).files) == 301
    assert calls["opened"] < 400


@pytest.mark.parametrize("name", ["d/a/1", "d/a/2", "d/b/1", "new", "c.yaml", "d/a/login.yaml"])
def test_a_long_list_is_current_until_a_file_changes_or_appears(project, monkeypatch, name):
    folder = project({"t.py": "", "d/a/1": "", "d/a/login.yaml": "password: made-up"})
    project({"c.yaml": f"data: {folder}/d"})
    time.sleep(2 * contents._FINE_TICK)
    assert not make_bundle(["t.py", "c.yaml"]).is_current()  # a short one is made anew
    monkeypatch.setattr(bundles, "_LONG_LIST", 3)
    bundle = make_bundle(["t.py", "c.yaml"])
    assert bundle.is_current()
    project({name: "changed"})
    assert not bundle.is_current()


def test_samples_are_sent_whatever_their_names_are(project):
    names = {f"episodes/step_{number}.pt" for number in range(501)}
    project({"t.py": "glob('episodes/*.pt')", **dict.fromkeys(names, "")})
    assert {file.name for file in make_bundle(["t.py"], for_ranks=True).files} == {"t.py", *names}


def test_a_folders_verdict_does_not_cover_its_odd_files(project):
    folder = project(dict.fromkeys(["t.py", "d/a", "d/id_rsa", "e/b", "e/.c", "../f"], ""))
    for name, target in {"b": "e/b", "c": "e/.c", "f": "../f"}.items():
        (folder / "d" / name).symlink_to(folder / target)
    for words in (["d"], ["d/*"]):
        names = [file.name for file in make_bundle(["t.py", *words]).files]
        assert names == ["d/a", "d/b", "t.py"]


def test_a_list_is_intact_until_one_of_its_files_changes(project):
    folder = project({"t.py": "", "a": "1"})
    bundle = make_bundle(["t.py", "a"])
    assert bundle.is_intact()
    project({"a": "2"})
    assert not bundle.is_intact()
    (folder / "a").unlink()
    assert not bundle.is_intact()
