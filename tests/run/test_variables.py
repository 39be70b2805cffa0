"""Which of a program's variables go to its workers on other hosts."""

import os
from pathlib import Path
from unittest import mock

import pytest

from thinwire.run._unedited.one_machine._variables import Variables


@pytest.fixture(autouse=True)
def _program(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    with mock.patch.dict(os.environ, {"DB_PASSWORD": "made-up-phrase", "OLD": "1"}):
        yield


def read(variables, file, text):
    Path(file).parent.mkdir(exist_ok=True)
    Path(file).write_text(text)
    variables.on_open(open, file).close()


@pytest.mark.parametrize(
    ("file", "text", "name", "value"),
    [
        ("notes.txt", "", "WANDB_API_KEY", "0123456789abcdef"),
        ("notes.txt", "", "HUB", "hf_" + "aB3" * 11),
        ("notes.txt", "", "STORE", "postgres://me:madeup123@db/runs"),
        ("notes.txt", "", "COPY", "user made-up-phrase"),
        (".env", "export TEAM='owl'", "TEAM", "owl"),
        ("../.env", "SITE=${HOST}/x", "SITE", "inner/x"),
        (".phrase", "owl\n", "WORD", "owl"),
        (".private/lab.json", '{"entry": "open sesame"}', "DOOR", "open sesame"),
        ("../.aws/lab", "id = abracadabra", "HEADER", "Basic abracadabra"),
        ("credentials.json", '{"id": "abracadabra"}', "WHO", "abracadabra"),
    ],
)
def test_a_secret_stays_and_so_does_a_value_from_a_hidden_file(file, text, name, value):
    variables = Variables()
    read(variables, file, text)
    os.environ.update({name: value, "MASTER_ADDR": "localhost"})
    assert variables.for_other_ranks() == ({"MASTER_ADDR": "localhost"}, {name: value})


def test_settings_travel_and_so_does_a_removal():
    variables = Variables()
    read(variables, ".env", "EPOCHS=30\nRATE=3e-4\nAMP=true\n")
    read(variables, "lab.yaml", "MODEL: resnet50-wide")
    read(variables, "../.cache/config.json", '{"MODEL": "resnet50-wide"}')
    settings = {"EPOCHS": "30", "RATE": "3e-4", "AMP": "true", "MODEL": "resnet50-wide"}
    settings |= {"TOKENIZERS_PARALLELISM": "false", "MAX_TOKEN": "512"}
    os.environ.update(settings, RANK="0")
    del os.environ["OLD"]
    assert variables.for_other_ranks() == ({**settings, "OLD": None}, {})
    assert variables.changes() == {**settings, "OLD": None, "RANK": "0"}
