"""Which files a command sends, and how its paths read on the joiner."""

import json
import os
import sys
from pathlib import Path

import pytest
import yaml

from thinwire.errors import InputError
from thinwire.hosts import _selection
from thinwire.hosts._bundle import make_bundle
from thinwire.hosts._listing import listing
from thinwire.hosts._messages import File


def sent(bundle):
    return [file.name for file in bundle.files]


def content(bundle, name):
    source = bundle.sources[sent(bundle).index(name)]
    return source if isinstance(source, bytes) else source.read_bytes()


def test_the_script_comes_with_its_local_modules_and_nothing_else(project):
    project(
        {
            "src/train.py": "import os, data\nfrom nets.small import Net\ndef f():\n import late\n",
            "src/data.py": "\ufefffrom shared import words\r\n",
            "src/late.py": "import importlib\nimportlib.import_module('by_name')",
            "src/by_name.py": "this is no Python",
            "src/unused.py": "",
            "src/nets/__init__.py": "",
            "src/nets/small.py": "from .layers import block",
            "src/nets/layers/block.py": "from ..small import Net",
            "src/nets/other.py": "",
            "shared/words.py": "",
            "notes.txt": "",
        }
    )
    assert sent(make_bundle(["src/train.py"])) == [
        "shared/words.py",
        *("src/by_name.py", "src/data.py", "src/late.py", "src/nets/__init__.py"),
        *("src/nets/layers/block.py", "src/nets/other.py", "src/nets/small.py", "src/train.py"),
    ]


def test_a_local_module_is_sent_and_an_installed_one_is_a_package(project):
    project({"lab/__init__.py": "", "lab/train/__main__.py": "import yaml"})
    bundle = make_bundle(["-m", "lab.train"])
    assert sent(bundle) == ["lab/__init__.py", "lab/train/__main__.py"]
    assert [package.name.lower() for package in bundle.packages] == ["pyyaml", "torch"]
    bundle = make_bundle(["-m", "pytest"])
    assert (sent(bundle), bundle.packages[0].name, bundle.packages[0].required) == (
        [],
        "pytest",
        True,
    )


@pytest.mark.parametrize("tool", ["pytest", str(Path(sys.executable).with_name("pytest"))])
def test_a_tool_is_started_by_its_name_and_is_not_sent(project, tool):
    project({"a.yaml": "{}"})
    bundle = make_bundle([tool, "sft", "--config", "a.yaml"])
    assert (bundle.command, sent(bundle)) == (["pytest", "sft", "--config", "a.yaml"], ["a.yaml"])
    assert "pytest" in [package.name for package in bundle.packages if package.required]


@pytest.mark.parametrize(
    ("arguments", "names"),
    [
        ("a.txt", "a.txt"),
        ("--data=a.txt", "a.txt"),
        ("data.train=./a.txt", "a.txt"),
        ("--files a.txt,d/b.json", "a.txt d/b.json"),
        ("--data d/", "d/b.json d/e/c.json"),
        ("--data d/*.json", "d/b.json"),
        ("--data d/**/*.json", "d/b.json d/e/c.json"),
        ("--modules * --lr 0.1 --model org/name https://example.org/a.txt", ""),
        ("--output_dir d --data a.txt", "a.txt"),
        ("--out d a.txt", "a.txt"),
        ("--held_out a.txt", "a.txt"),
        ("--output_dir . a.txt", "a.txt"),
        ("--resume d/e --trainer.default_root_dir=d", ""),
        ("/dev/null " + "x" * 300, ""),
    ],
)
def test_arguments_name_files(project, arguments, names):
    project({"t.py": "", "a.txt": "a", "d/b.json": "[]", "d/e/c.json": "[]"})
    bundle = make_bundle(["t.py", *arguments.split()])
    assert sent(bundle) == [*names.split(), "t.py"]
    assert bundle.command[1:] == arguments.split()


@pytest.mark.parametrize(
    ("method", "names"),
    [("mine:Mine:every=2", ["mine.py"]), ("mine.py:Mine", ["mine.py"]), ("mine:every=2", [])],
)
def test_the_users_own_method_is_sent(project, method, names):
    project({"t.py": "", "mine.py": ""})
    bundle = make_bundle(["t.py"], options=["--method", method])
    assert (sent(bundle), bundle.options) == ([*names, "t.py"], ["--method", method])


def test_an_earlier_trainings_checkpoints_are_neither_sent_nor_suggested(project):
    project({"t.py": "'saved'", "saved/checkpoint-5/weights": "", "saved/config.json": ""})
    assert make_bundle(["t.py"]).remarks == []
    assert sent(make_bundle(["t.py", "saved"])) == ["saved/config.json", "t.py"]
    assert "saved/checkpoint-5/weights" in sent(make_bundle(["t.py", "saved/checkpoint-5"]))


def test_absolute_paths_are_rewritten(project):
    folder = project({"t.py": "", "a.txt": "", "../books/b.txt": "", "../books/c.txt": ""})
    words = [f"--a={folder}/a.txt", "~/books/b.txt", "../books/", f"{folder}/new/file", "/v1/chat"]
    bundle = make_bundle([f"{folder}/t.py", *words, "--output_dir", f"{folder.parent}/out"])
    there = "elsewhere/up1"
    assert bundle.command == [
        *("t.py", "--a=a.txt", f"{there}/books/b.txt", f"{there}/books/", "new/file", "/v1/chat"),
        *("--output_dir", f"{there}/out"),
    ]
    assert sent(bundle) == ["a.txt", f"{there}/books/b.txt", f"{there}/books/c.txt", "t.py"]


def test_a_script_elsewhere_keeps_its_modules_beside_it(project):
    project({"../code/t.py": "import near", "../code/near.py": ""})
    bundle = make_bundle(["../code/t.py"])
    assert sent(bundle) == ["elsewhere/up1/code/near.py", bundle.command[0]]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_yaml_file_names_files_and_gets_the_joiners_paths(project, encoding):
    folder = project({"t.py": "", "a b.txt": "", "c/near.txt": "", "net.py": "", "out/old.bin": ""})
    text = (
        f"# größe\r\ntrain: &x '{folder}/a b.txt'  # mine\r\nagain: *x\r\n"
        f"output_dir: {folder}/out\r\nlr: 1e-4\r\nmore:\r\n"
        "  - {base: c/base.yml, class_path: net.Net}\r\nresume: out/old.bin\r\n"
    )
    project(
        {"c/run.yaml": text.encode(encoding), "c/base.yml": "vocabulary: near.txt\nx: c/run.yaml"}
    )
    bundle = make_bundle(["t.py", "--config", "c/run.yaml"])
    assert sent(bundle) == ["a b.txt", "c/base.yml", "c/near.txt", "c/run.yaml", "net.py", "t.py"]
    changed = {"train": "a b.txt", "again": "a b.txt", "output_dir": "out"}
    assert yaml.safe_load(content(bundle, "c/run.yaml")) == yaml.safe_load(text) | changed
    assert "not sent (the run's output): out, out/old.bin" in bundle.remarks


def test_llama_factorys_data_sets_are_found_by_their_names(project):
    catalogue = {name: {"file_name": f"{name}.json"} for name in "abc"} | {"hub": {"url": "x"}}
    project({"data/dataset_info.json": json.dumps(catalogue), "t.py": ""})
    project({f"data/{name}.json": "[]" for name in "abc"} | {"a.yaml": "dataset: a, hub,b"})
    names = ["a.yaml", "data/a.json", "data/b.json", "data/dataset_info.json", "t.py"]
    assert sent(make_bundle(["t.py", "a.yaml"])) == names


def test_an_output_file_inside_a_sent_folder_stays_here(project):
    project({"t.py": "", "d/in.txt": "", "d/out.txt": ""})
    assert sent(make_bundle(["t.py", "d", "--out", "d/out.txt"])) == ["d/in.txt", "t.py"]


def test_send_overrules_only_a_doubtful_guess_at_the_output(project):
    project({"t.py": "", "d/a": ""})
    command = ["t.py", "--checkpoint-dir", "d"]
    assert make_bundle(command).remarks == ["not sent (the run's output): d"]
    assert sent(make_bundle(command, ["d"])) == ["d/a", "t.py"]
    with pytest.raises(InputError, match="never sent"):
        make_bundle(["t.py", "--output-dir", "d"], ["d"])


def test_settings_in_json_name_files_but_records_do_not(project):
    folder = project({"t.py": "", "a.txt": "", "b.txt": "", "rows.json": '[{"text": "b.txt"}]'})
    project({"args.json": json.dumps({"train_file": f"{folder}/a.txt"}, indent="\t")})
    bundle = make_bundle(["t.py", "args.json", "rows.json"])
    assert sent(bundle) == ["a.txt", "args.json", "rows.json", "t.py"]
    assert json.loads(content(bundle, "args.json")) == {"train_file": "a.txt"}


@pytest.mark.parametrize(
    "text",
    [
        "a: [unclosed",
        "a: " + "[" * 5000,
        "a0: &a0 [x]\n" + "".join(f"a{n + 1}: &a{n + 1} [{f'*a{n},' * 9}]\n" for n in range(30)),
        "a: /**/*.txt\nb: '**/../**'\nseparators: [/, '~', .., ., 'so...']",
    ],
    ids=["broken", "deep", "aliases", "patterns"],
)
def test_odd_yaml_is_sent_as_it_is(project, text):
    project({"t.py": "", "a.yaml": text})
    assert content(make_bundle(["t.py", "a.yaml"]), "a.yaml") == text.encode()


NEVER = {
    ".env": "hidden",
    "~/.ssh/key": "hidden",
    "data/.git/config": "hidden",
    "to_hidden": "hidden",
    "to_outside": "a link that leads outside",
    "to_outside_folder/private.txt": "a link that leads outside",
    "record": "the run's output",
    "~": "the home folder",
    "../..": "it holds the home folder",
    "venv": "a Python environment",
}


@pytest.fixture
def risky(project):
    names = ["t.py", ".env", "../.ssh/key", "data/.git/config", "data/a.txt", "../docs/private.txt"]
    names += ["record/report.html", "venv/pyvenv.cfg", "old/record.jsonl", "old/token"]
    folder = project(dict.fromkeys(names, ""))
    links = {"to_hidden": ".env", "to_outside": "../docs/private.txt", "data/up": ".."}
    links |= {"to_outside_folder": "../docs", "data/b.txt": "a.txt", "data/broken": "gone"}
    for name, target in links.items():
        (folder / name).symlink_to(target)
    (folder / "data" / os.fsdecode(b"caf\xe9")).touch()
    os.mkfifo(folder / "data/pipe")
    return folder


@pytest.mark.parametrize("path", NEVER)
def test_some_things_are_never_sent(risky, path):
    bundle = make_bundle(["t.py", "--data", path], out=Path("record"))
    assert (sent(bundle), bundle.command[-1]) == (["t.py"], path)
    assert bundle.remarks[0].startswith(f"not sent ({NEVER[path]}): ")
    with pytest.raises(InputError, match=f"never sent .{NEVER[path]}"):
        make_bundle(["t.py"], [path], Path("record"))


def test_they_are_not_sent_inside_a_folder_either(risky):
    assert sent(make_bundle(["t.py"], ["."], Path("record"))) == [
        "data/a.txt",
        "data/b.txt",
        "t.py",
    ]


def test_a_parent_of_the_working_folder_is_never_sent(project, monkeypatch):
    monkeypatch.chdir(project({"inner/t.py": "", "other.txt": ""}) / "inner")
    bundle = make_bundle(["t.py", ".."])
    assert sent(bundle) == ["t.py"]
    assert "a parent of the working folder" in bundle.remarks[0]


def test_working_in_the_home_folder_sends_only_what_is_named(project, monkeypatch):
    monkeypatch.chdir(project({"../t.py": "", "../a.txt": "", "../b.txt": ""}).parent)
    assert sent(make_bundle(["t.py", "a.txt", "."])) == ["a.txt", "t.py"]


def test_a_file_that_only_the_code_names_is_pointed_out_and_send_adds_it(project):
    project({"t.py": "open('book.txt'); print('.', '/', 'nothing.txt')", "book.txt": ""})
    assert make_bundle(["t.py"]).remarks == [
        "not sent (named only inside the code; --send adds it): book.txt"
    ]
    bundle = make_bundle(["t.py"], ["*.txt"])
    assert (sent(bundle), bundle.remarks) == (["book.txt", "t.py"], [])
    with pytest.raises(InputError, match=r"--send boook.txt: there is no such file"):
        make_bundle(["t.py"], ["boook.txt"])


def test_the_limits_refuse_before_anything_is_read(project, monkeypatch):
    folder = project({"t.py": "", "d/1": "", "d/2": "", "huge": ""})
    os.truncate(folder / "huge", _selection.MAX_BYTES + 1)
    with pytest.raises(
        InputError, match=r"huge, there is too much.*200,000 files and 50.*--no-send"
    ):
        make_bundle(["t.py", "huge"])
    assert make_bundle(["t.py", "huge"], files=False).files == []
    monkeypatch.setattr(_selection, "MAX_FILES", 2)
    with pytest.raises(InputError, match="too much"):
        make_bundle(["t.py", "d"])


def test_a_long_list_sums_up_its_fullest_folder_and_shows_names_as_text():
    names = ["t\x1b[2J\n.py", "lib/a.py", *(f"data/cats/{n}.jpg" for n in range(1000))]
    lines = [" ".join(line.split()) for line in listing([File(name, 2, "") for name in names])]
    assert lines == ["data/cats/ 1,000 files, 2 kB", "lib/a.py 2 B", "t?[2J?.py 2 B"]
