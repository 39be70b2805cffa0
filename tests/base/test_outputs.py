"""No command replaces what it didn't write: the rule itself, and each option that names a file."""

import re
import shutil
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from thinwire._base.outputs import NOTE, Outputs, write_output
from thinwire.cli.main import app
from thinwire.errors import InputError


@pytest.fixture(autouse=True)
def desk(tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")  # or `compare` would set it for all later tests
    monkeypatch.chdir(tmp_path)


def files():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def save(job, text, **options):
    with Outputs("--out", Path("out"), job, **options).writing("model") as earlier:
        Path("out/model").mkdir(exist_ok=True)
        Path("out/model/weights").write_text(text)
    return earlier


def test_a_job_replaces_its_own_file_until_somebody_changes_it():
    file = Path("a.json")
    write_output("--json", file, "job", "first")
    write_output("--json", file, "job", "second")
    for job, why in (("other", "from another command"), (None, r"exists\. ")):
        with pytest.raises(InputError, match=why):
            write_output("--json", file, job, "third")
    assert file.read_text() == "second"
    file.write_text("corrected")
    with pytest.raises(InputError, match="was changed"):
        write_output("--json", file, "job", "third")
    assert file.read_text() == "corrected"


def test_an_empty_file_is_filled_but_a_link_is_not_replaced():
    Path("empty").touch()
    write_output("--json", Path("empty"), "job", "text")
    assert Path("empty").read_text() == "text"
    Path("link").symlink_to("absent")
    with pytest.raises(InputError, match="already exists"):
        write_output("--json", Path("link"), "job", "text")


def test_a_moved_project_keeps_its_jobs_despite_a_torn_line():
    Path("here").mkdir()
    write_output("--json", Path("here/a"), ["job", Path("here/data")], "first")
    with Path("here", NOTE).open("a") as note:
        note.write('["b", "12')
    Path("here").rename("there")
    write_output("--json", Path("there/a"), ["job", Path("there/data")], "second")
    write_output("--json", Path("there/a"), ["job", Path("there/data")], "third")
    with pytest.raises(InputError, match="other inputs"):
        write_output("--json", Path("there/a"), ["job", Path("there/more")], "fourth")


def test_the_remains_of_a_killed_job_are_its_own():
    with Outputs("--out", Path("killed"), "job").writing("model"):
        Path("killed/model").mkdir()
        Path("killed/model/weights").write_text("half")
        shutil.copytree("killed", "out")  # as a kill would leave it
    with pytest.raises(InputError, match="model/weights already exists"):
        save("other", "whole")
    save("job", "whole")
    assert Path("out/model/weights").read_text() == "whole"


def test_a_file_that_a_user_has_added_is_neither_in_the_way_nor_taken_over():
    save("job", "first")
    Path("out/model/README").write_text("mine")
    save("job", "second")
    assert Outputs("--out", Path("out"), "job").own("model") == ["model/weights"]


def test_a_resumed_run_owns_its_folder_only_until_there_is_a_note():
    save("job", "first")
    Path("out", NOTE).unlink()
    save("job", "second", resumed=True)
    Path("out/model/weights").write_text("tuned by hand")
    with pytest.raises(InputError, match="was changed"):
        save("job", "third", resumed=True)


def test_another_variant_is_set_aside():
    assert [save("job", text, variant=text[0]) for text in ("a", "a2", "b", "c")] == [
        None,
        None,
        Path("out/earlier-1"),
        Path("out/earlier-2"),
    ]
    kept = ("out/earlier-1", "out/earlier-2", "out")
    assert [Path(x, "model/weights").read_text() for x in kept] == ["a2", "b", "c"]


# The inputs are missing or wrong where possible, so the refusal must come before the work.
IN_THE_WAY = [
    ("bench --device none --json x.json", "x.json"),
    ("bench --device none --html x.html", "x.html"),
    ("compare --out x train.py", "x/report.html"),
    ("compare --methods ssgd --out x train.py", "x/model.pt"),
    ("demo --out x", "x/python-losses.json"),
    ("demo share --out x", "x/python-losses.json"),
    ("demo run --out x", "x/report.html"),
    ("doctor --share --batch 3 --json x.json", "x.json"),
    ("energy measure --json x.json -- none", "x.json"),
    ("energy slack none --out x.toml", "x.toml"),
    ("energy sweep --apply --what none --csv x.csv -- none", "x.csv"),
    ("fed client 127.0.0.1:1 none --out x", "x/model/config.json"),
    ("fed data none --manifest x.csv", "x.csv"),
    ("fed data none --picture x.png", "x.png"),
    ("fed score none none --out x", "x/scores.json"),
    ("fed server --listen 127.0.0.1:0 --wait 1 --out x", "x/results.json"),
    ("fed server --listen 127.0.0.1:0 --wait 1 --app skin --out x", "x/heads.safetensors"),
    ("fed train none --out x", "x/report.html"),
    ("fed train none --out x", "x-private.html"),
    ("model none --toml x.toml", "x.toml"),
    ("place --plot x.svg", "x.svg"),
    ("plan --model none --plot x.svg", "x.svg"),
    ("plan office --write x.toml", "x.cluster.toml"),
    ("probe --json x.json", "x.json"),
    ("probe --layers x.toml", "x.toml"),
    ("probe --out x.toml", "x.toml"),
    ("reproduce none --json x.json", "x.json"),
    ("reproduce none --plot x.svg", "x.svg"),
    ("run --hosts 2 --out x none.py", "x/report.html"),
    ("serve --method localsgd --listen 127.0.0.1:0 --out x", "x/model.pt"),
    ("share --out x none.py", "x/report.html"),
    ("simulate --out x office train.py", "x/report.html"),
    ("skin score none none --out x", "x/scores.html"),
    ("topology 4 --json x.json", "x.json"),
]
TESTED_ELSEWHERE = {"fed predict --masks", "skin train --out", "serve --new-keys"}
TESTED_ELSEWHERE |= {"fed server --new-keys"}


@pytest.mark.slow
@pytest.mark.parametrize(("line", "file"), IN_THE_WAY)
def test_a_users_file_is_refused_before_the_work(line, file):
    Path("train.py").write_text("raise SystemExit(1)")
    Path(file).parent.mkdir(parents=True, exist_ok=True)
    Path(file).write_text("mine")
    before = files()
    error = CliRunner().invoke(app, line.split()).exception
    assert isinstance(error, InputError), error
    assert re.search(f"{Path(file).name}:? already exists", str(error)), error
    assert files() == before


def test_every_option_that_names_an_output_is_in_that_list():
    def outputs(command, words):
        for param in command.params:
            option, text = param.opts[0], getattr(param, "help", None) or ""
            says_so = re.match(r"(Also write|Write|Draw|The file for) .*", text)
            is_path = param.type.name in ("path", "file") or param.metavar in ("FILE", "FOLDER")
            if option == "--out" or (says_so and is_path):
                yield " ".join([*words, option])
        for name, inner in getattr(command, "commands", {}).items():
            yield from outputs(inner, [*words, name])

    found = set(outputs(typer.main.get_command(app), []))
    assert len(found) > 30
    for name in found - TESTED_ELSEWHERE:
        verb, option = name.rsplit(" ", 1)
        assert any(x.startswith(f"{verb} ") and f" {option} x" in x for x, _ in IN_THE_WAY), name


@pytest.mark.slow
@pytest.mark.parametrize("line", ["topology 4 --json x.json", "model alexnet --toml x.toml"])
def test_a_command_may_be_repeated(line):
    assert [CliRunner().invoke(app, line.split()).exit_code for _ in range(2)] == [0, 0]
