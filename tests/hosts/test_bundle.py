"""Which files a command sends, and how its paths read on the joiner."""

import json
import os
import random
import re
import sys
import tomllib
from pathlib import Path

import pytest
import yaml

from thinwire.errors import InputError
from thinwire.hosts._files import contents
from thinwire.hosts._files import selection as _selection
from thinwire.hosts._files.bundle import make_bundle
from thinwire.hosts._files.listing import listing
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


@pytest.mark.parametrize(
    ("value", "file"),
    [
        ("!new:net.Net {width: 2}", "net.py"),
        ("!name:net.loss", "net.py"),
        ("!!python/object/apply:net.build [2]", "net.py"),
        ("!include:base.yaml", "base.yaml"),
    ],
)
def test_a_tag_in_a_yaml_file_names_a_module_or_a_file(project, value, file):
    project({"t.py": "", "net.py": "", "base.yaml": "", "run.yaml": f"output: {value}"})
    bundle = make_bundle(["t.py", "run.yaml"])
    assert sent(bundle) == sorted([file, "run.yaml", "t.py"])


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
    settings = ["c/base.yml", "c/near.txt", "c/run.yaml"]
    assert sent(bundle) == ["a b.txt", *settings, "net.py", "out/old.bin", "t.py"]
    changed = {"train": "a b.txt", "again": "a b.txt", "output_dir": "out"}
    assert yaml.safe_load(content(bundle, "c/run.yaml")) == yaml.safe_load(text) | changed
    assert bundle.remarks == ["not sent (the run's output): out"]


def test_llama_factorys_data_sets_are_found_by_their_names(project):
    catalogue = {name: {"file_name": f"{name}.json"} for name in "abc"} | {"hub": {"url": "x"}}
    project({"data/dataset_info.json": json.dumps(catalogue), "t.py": ""})
    project({f"data/{name}.json": "[]" for name in "abc"} | {"a.yaml": "dataset: a, hub,b"})
    names = ["a.yaml", "data/a.json", "data/b.json", "data/dataset_info.json", "t.py"]
    for read in ([], [Path("data/dataset_info.json"), Path("data/a.json")]):
        bundle = make_bundle(["t.py", "a.yaml"], read=read)
        assert (sent(bundle), bundle.remarks) == (names, [])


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
    "record": "the run's output",
    "~": "the home folder",
    "../..": "it holds the home folder",
    "venv": "a Python environment",
    "venv/lib": "a Python environment",
}


@pytest.fixture
def risky(project):
    names = ["t.py", ".env", "../.ssh/key", "data/.git/config", "data/a.txt", "../docs/private.txt"]
    names += [
        "record/report.html",
        "venv/pyvenv.cfg",
        "venv/lib/a",
        "old/record.jsonl",
        "old/token",
    ]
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
        InputError, match=r"huge, there is too much.*500,000 files and 50.*--no-send"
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


def listed(names):
    return [" ".join(line.split()[:2]) for line in listing([File(name, 2, "") for name in names])]


def test_an_odd_file_among_many_has_a_line_of_its_own():
    names = [f"{folder}{n}.jpg" for n in range(500) for folder in ("", "data/a/", "data/b/")]
    assert listed([*names, "t.py", "data/a/taxes.pdf"]) == [
        *("*.jpg 500", "data/**/*.jpg 1,000", "data/a/taxes.pdf 2", "t.py 2")
    ]


@pytest.mark.parametrize("seed", range(12))
def test_any_list_is_short_and_counts_each_file_once(seed):
    pick = random.Random(seed).randrange
    folders, endings = 10 ** (seed % 4), 20 ** (seed % 3)
    lines = listing([File(f"{pick(folders)}/{n}.{pick(endings)}", 2, "") for n in range(300)])
    assert len(lines) <= 30
    assert sum(int(line.split()[1]) if "files" in line else 1 for line in lines) == 300


def test_a_name_that_is_not_sent_stays_on_its_line(project):
    project({"t.py": "", "d/.a\nb": ""})
    assert make_bundle(["t.py", "d"]).remarks == ["not sent (hidden): d/.a?b"]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("c/vocab.json", '{"0": ".", "1": "..", "2": "letters", "3": "./", "4": "*.*", "5": ",."}'),
        ("c/a.yaml", "decimal: .\nreport_to: [wandb]\nnames: [letters]"),
        ("c/a.yaml", "root: ../project\ndata_dir: ~/project/"),
        ("c/a.toml", 'data_dir = "."'),
    ],
)
def test_a_value_that_names_a_folder_by_chance_sends_nothing(project, name, text):
    project(dict.fromkeys(["t.py", "diary.txt", "c/other.txt", "letters/a", "wandb/a"], ""))
    project({name: text})
    assert sent(make_bundle(["t.py", name, "--sep", ".", "--report_to", "wandb"])) == [name, "t.py"]
    assert sent(make_bundle(["t.py", "--data", "."]))[-3:] == ["diary.txt", "letters/a", "t.py"]


def test_a_remark_on_the_working_folder_says_more_than_a_dot(project):
    project({"t.py": "", "diary.txt": "", "a.yaml": "data_dir: ."})
    assert make_bundle(["t.py", "a.yaml"]).remarks == [
        "not sent (a setting may mean it; --send adds it): . (the rest of the working folder)"
    ]


def test_the_ranks_get_the_data_that_an_experiments_file_names(project):
    project({"t.py": "", "exps/tiny.py": "Boxes('sets/boxes')", "sets/boxes/a.jpg": ""})
    bundle = make_bundle(["t.py", "-f", "exps/tiny.py"], for_ranks=True)
    assert sent(bundle) == ["exps/tiny.py", "sets/boxes/a.jpg", "t.py"]


def test_a_folder_that_only_a_variable_names_is_offered_and_not_sent(project, monkeypatch):
    project(dict.fromkeys(["t.py", "scans/a.npz", "results/a.txt", "letters/a.txt"], ""))
    for name, value in {"SCANS": "scans", "RESULTS": "results", "OLDPWD": "letters"}.items():
        monkeypatch.setenv(name, os.path.abspath(value))
    bundle = make_bundle(["t.py"], for_ranks=True)
    assert sent(bundle) == ["t.py"]
    assert bundle.remarks == ["not sent (a setting may mean it; --send adds it): scans"]


TOKEN = "hf_" + "aB" * 17
KEYS = {
    **dict.fromkeys(["id_rsa", "credentials.json", "Kaggle.JSON", "prod.env", "hf_token.txt"], ""),
    "any.pem": "-----BEGIN OPENSSH " + "PRIVATE KEY-----\n",
    "kaggle (1).json": '{"username":"a","key":"b"}',
    "notes.txt": f"mine is {TOKEN}",
    "from_powershell.txt": TOKEN.encode("utf-16"),
    "my_key.txt": "\ufeff" + "0f" * 20 + "\r\n",
    "run.sh": "export WANDB_API_KEY=" + "0f" * 20,
    "db.ini": "url = postgres://me:s3cr3t99@db/x",
}
NO_KEYS = {
    "tokenizer_config.json": '{"pad_token": "reserved_special_token_250", "hub_token": null}',
    "tokens.txt": "a\nb",
    "secret_garden.txt": "The password: 'swordfish', said the task-" + "a" * 40,
    "paper.key": "neural networks",
    "sample.json": json.dumps({"key": "0f" * 16, "token": "0f" * 16}),
    "monkey.jpg": b"\0" + TOKEN.encode(),
    "ca.pem": "-----BEGIN CERTIFICATE-----",
    "login.py": 'api_key = os.environ["OPENAI_API_KEY"]',
}


@pytest.mark.parametrize("name", KEYS)
def test_a_key_stays_unless_send_names_that_very_file(project, name):
    path = f"d/{name}"
    project({"t.py": "", "d/0": "", path: KEYS[name], "a.yaml": f"key_file: {path}"})
    for bundle in (
        *(make_bundle(["t.py", word]) for word in ("d", f"--auth={path}", "a.yaml")),
        *(make_bundle(["t.py"], [word]) for word in ("d", "d/*")),
        make_bundle(["t.py"], read=[Path("d/0"), Path(path)]),
    ):
        assert path not in sent(bundle)
        assert bundle.remarks == [f"not sent (a key or token; --send adds it): {path}"]
    assert path in sent(make_bundle(["t.py"], [path]))


def test_data_that_speak_of_keys_are_sent(project):
    project({"t.py": ""} | NO_KEYS)
    bundle = make_bundle(["t.py", ".", "--eos_token", "endoftext", "--hub_token", "${HF_TOKEN}"])
    assert (sent(bundle), bundle.remarks) == (sorted([*NO_KEYS, "t.py"]), [])


def test_tokens_in_the_program_are_refused_and_not_repeated(project):
    project({"t.py": "import lab.used", "a.yaml": "hub_token: made-up", "lab/__init__.py": ""})
    project({"lab/used.py": repr(TOKEN), "lab/unused.py": repr(TOKEN), "lab/secrets.py": ""})
    with pytest.raises(
        InputError, match=r"in the argument --login, a.yaml, lab/used.py, "
    ) as error:
        make_bundle(["t.py", "a.yaml", f"--login={TOKEN}"])
    assert TOKEN not in str(error.value)
    (stays,) = make_bundle(["t.py", "a.yaml"], ["a.yaml", "lab/used.py"]).remarks
    assert stays.endswith("--send adds it): lab/secrets.py, lab/unused.py")


IMAGES = [f"data/images/{n} a.jpg" for n in range(5)]
ROWS = "".join(f"{n} a.jpg;cat\r\n" for n in range(5))
MISSED = {
    "csv": ("", "data/t.csv", {"data/t.csv": ROWS.encode("utf-16")}, IMAGES),
    "json": ("", "t.json", {"t.json": json.dumps([{"image": x} for x in IMAGES])}, IMAGES),
    "list": ("", "t.txt", {"t.txt": "data\\a.png 3\n"}, ["data/a.png"]),
    "glob": ("glob('data/*/*.jpg')", "", {}, IMAGES),
    "join": ("join('data', 'val.txt')", "data/a", {"data/a": ""}, ["data/val.txt"]),
    "f-string": ("f'data/{split}.txt'", "data/a", {"data/a": ""}, ["data/val.txt"]),
    "a word": ("", "a.yaml", {"a.yaml": "novels: books"}, ["books/a"]),
    "cache": ("", "~/.cache/set", {}, ["../.cache/set/a"]),
    "output": ("", "--model out/stage1 --output_dir out", {}, ["out/stage1/a"]),
    "outside": ("", "d", {"d/a.yaml": "path: ~/books"}, ["../books/a"]),
}


@pytest.mark.parametrize("kind", MISSED)
def test_the_advised_send_adds_what_is_missing_and_no_more(project, kind):
    code, arguments, files, needed = MISSED[kind]
    project({"t.py": code, "diary.txt": "", "out/old": ""} | files | dict.fromkeys(needed, ""))
    before = make_bundle(command := ["t.py", *arguments.split()])
    [advised] = re.findall(r"--send adds it\): (.*)", "\n".join(before.remarks))
    after = make_bundle(command, [advised])
    names = sorted({*sent(after)} - {*sent(before)})
    selection = _selection.Selection(Path.cwd())
    assert list(map(selection.path_of, names)) == list(map(selection.absolute, needed))
    assert "--send" not in "".join(after.remarks)
    assert not any("/." in word for word in [*names, *after.command])


@pytest.mark.parametrize(
    "path", ["to_outside", "to_outside_folder/private.txt", "to_outside_folder"]
)
def test_a_link_to_another_disk_is_followed_only_if_send_names_it(risky, path):
    bundle = make_bundle(["t.py", path])
    assert sent(bundle) == ["t.py"]
    assert bundle.remarks == [f"not sent (a link that leads outside; --send adds it): {path}"]
    assert sent(make_bundle(["t.py", path], [path]))[1].startswith(path)


def test_packages_come_with_their_data_and_compiled_modules(project, monkeypatch):
    files = {
        "t.py": "sys.path.append(join(dirname(__file__), 'third', 'party'))\nimport lab, extra",
        "src/lab/__init__.py": "from . import fast\nPath(__file__).parent / 'vocab.txt'",
        **dict.fromkeys(["src/lab/fast.so", "src/lab/vocab.txt", "third/party/extra.py"], ""),
    }
    monkeypatch.syspath_prepend(project(files | {"src/lab/notes.txt": ""}) / "src")
    bundle = make_bundle(["t.py"])
    assert (sent(bundle), bundle.import_folders, bundle.remarks) == (sorted(files), ["src"], [])


def test_hydras_settings_bring_their_data_and_targets(project):
    files = {
        "code/t.py": "@hydra.main(config_path='../conf')\ndef main(): ...",
        "conf/data/a.yaml": "_target_: sets.Books\npath: ${hydra:runtime.cwd}/books",
        **dict.fromkeys(["code/sets.py", "books/a"], ""),
    }
    project(files)
    assert sent(make_bundle(["code/t.py"])) == sorted(files)


def test_a_toml_file_names_files_and_gets_the_joiners_paths(project):
    folder = project({"t.py": "", "größe/a": "", "b.txt": ""})
    project({"a.toml": f"[[sets]]\nimage_dir = '{folder}/größe'\nx = [\"{folder}/b.txt\", 1]"})
    bundle = make_bundle(["t.py", "a.toml"])
    assert sent(bundle) == ["a.toml", "b.txt", "größe/a", "t.py"]
    [entry] = tomllib.loads(content(bundle, "a.toml").decode())["sets"]
    assert entry == {"image_dir": "größe", "x": ["b.txt", 1]}


def test_folders_that_the_script_writes_into_are_made_unless_it_makes_them(project):
    code = "save(f'results/sample_{n}.png'); exists('data')"
    project({"t.py": code, "ck/a": "", "results/a": "", "data/a": "", "u.py": f"{code}; mkdir(x)"})
    assert make_bundle(["t.py", "--save_dir", "ck"]).folders == ["ck", "results"]
    assert make_bundle(["u.py", "--save_dir", "ck"]).folders == ["ck"]


def test_of_what_the_script_has_read_only_the_working_folders_files_go(risky, project):
    project({"out/checkpoint-1/state": "", "late.py": "", "diary.txt": "", "t.py": "'diary.txt'"})
    project({"a.yaml": f"data: {risky}/data/a.txt\nother_data: diary.txt"})
    read = ["data/a.txt", "out/checkpoint-1/state", "__pycache__/late.cpython-311.pyc", "a.yaml"]
    read += [".", "gone", "../docs/private.txt", "to_outside", ".env", "venv/lib/a", "data/pipe"]
    bundle = make_bundle(["t.py", "--out", "out"], read=list(map(Path, read)))
    assert sent(bundle) == ["a.yaml", "data/a.txt", "late.py", "out/checkpoint-1/state", "t.py"]
    assert yaml.safe_load(content(bundle, "a.yaml"))["data"] == "data/a.txt"
    assert "venv" not in "".join(bundle.remarks)


def test_files_that_python_never_opened_come_with_those_that_it_did(project):
    files = {"t.py": "'pets', 'rows.parquet'", "data/t.csv": ROWS}
    needed = ["base/config.json", "base/model.safetensors", "pets/cat/1.png", "rows.parquet"]
    others = ["base/notes.txt", "pets/cat/vet.pdf", "holiday/1.png", "data/images/me.jpg"]
    project(files | dict.fromkeys([*needed, *IMAGES, *others], ""))
    read = ["base/config.json", "pets", "pets/cat", "holiday", "data/t.csv"]
    bundle = make_bundle(["t.py"], read=list(map(Path, read)))
    assert sent(bundle) == sorted([*files, *needed, *IMAGES])


def test_a_notebook_brings_its_imports_and_leaves_its_outputs_here(project):
    cell = {"cell_type": "code", "source": ["!ls\n", "import near, yaml"], "outputs": ["private"]}
    project({"t.ipynb": json.dumps({"nbformat": 4, "cells": [cell]}), "near.py": ""})
    bundle = make_bundle(["t.ipynb"])
    assert (sent(bundle), bundle.packages[0].module) == (["near.py", "t.ipynb"], "yaml")
    assert json.loads(content(bundle, "t.ipynb"))["cells"] == [cell | {"outputs": []}]


def test_a_quantized_model_needs_bitsandbytes(project):
    project({"t.py": "", "q.py": "BitsAndBytesConfig()", "q.yaml": "quantization_bit: 4"})
    bundles = map(make_bundle, (["t.py"], ["q.py"], ["t.py", "q.yaml"]))
    assert [b.packages[0].name for b in bundles] == ["torch", "bitsandbytes", "bitsandbytes"]


def test_a_digest_is_kept_until_its_file_changes(project, monkeypatch):
    monkeypatch.setattr(contents, "is_settled", lambda *_: True)
    file = project({"a": "1"}) / "a"
    first = contents.described("a", file)
    assert contents.described("a", file).digest is first.digest
    file.write_text("2")
    os.utime(file, (1, 1))
    assert contents.described("a", file) == contents.described("a", b"2")


@pytest.mark.parametrize("seed", range(5))
def test_no_text_in_code_settings_or_tables_fails_or_selects_the_project(project, seed):
    pieces = [*"./~*?[],\\\0\n '\"", "..", "**", "${x}", "d", "größe", "x" * 200, "\udc80", ".jpg"]
    chance = random.Random(seed)
    texts = ["".join(chance.choices(pieces, k=chance.randint(1, 4))) for _ in range(150)]
    settings = {f"{chance.choice(['data', 'x'])}{i}": text for i, text in enumerate(texts)}
    project({"t.py": ascii(texts), "a.json": json.dumps(settings), "private.txt": "", "d/a": ""})
    project({"a.csv": "\n".join(texts).replace("\0", "").encode(errors="replace")})
    assert "private.txt" not in sent(make_bundle(["t.py", "a.json"], read=[Path("a.csv")]))


def test_send_is_not_advised_for_a_path_that_the_code_would_not_find_on_the_joiner(project):
    folder = project({"t.py": "MNIST('../data')", "../data/a": ""})
    [remark] = make_bundle(["t.py"]).remarks
    assert remark.endswith(f"needs its own copy): {folder.parent / 'data'}")
