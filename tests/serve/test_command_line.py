"""Which words of `serve` and `join` are the script's."""

from __future__ import annotations

import pytest
import typer

from thinwire.cli.main import app
from thinwire.run.serve.launch import _without_secrets


@pytest.mark.parametrize(
    ("line", "script", "options"),
    [
        ("serve ours.py --out run --lr 1 x", "ours.py --out run --lr 1 x", {"out": None}),
        ("serve --method asgd --steps=5 ours.py -s a=1", "ours.py -s a=1", {"steps": 5}),
        ("serve --out run ours.py --out x -- y", "ours.py --out x -- y", {"out": "run"}),
        ("serve --out run ours.py -- --out x", "ours.py --out x", {"out": "run"}),
        ("serve ours.py -- -- x", "ours.py -- x", {}),
        ("serve -- ours.py --out x", "ours.py --out x", {"out": None}),
        ("serve ours.py --seed 1 --steps", "ours.py --seed 1 --steps", {"seed": 0}),
        ("serve plain.py --method auto", "plain.py --method auto", {"method": None}),
        ("serve --method=auto plain.py --out x --help", "plain.py --out x --help", {"out": None}),
        ("serve --method auto plain.py --listen :1", "plain.py --listen :1", {"listen": None}),
        ("serve --out -m -m a.b --config c --keys k", "-m a.b --config c --keys k", {"out": "-m"}),
        ("join host --name a ours.py --own-data x", "ours.py --own-data x", {"name": "a"}),
        ("join --name a host plain.py --name b", "plain.py --name b", {"name": "a"}),
        ("join host plain.py --keys k --device cpu", "plain.py --keys k --device cpu", {}),
        ("join host --own-data -m a --hold 1", "-m a --hold 1", {"hold": "1 GB"}),
        ("join host --task digits", "", {"address": "host", "task": "digits"}),
    ],
)
def test_the_words_after_a_script(tmp_path, monkeypatch, line, script, options):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "ours.py").write_text("import thinwire")
    (tmp_path / "plain.py").write_text("import transformers")
    verb, *words = line.split()
    params = typer.main.get_command(app).commands[verb].make_context(verb, words).params
    assert list(params["script"] or ()) == script.split()
    assert {name: params[name] for name in options} == options


def test_the_invitations_line_has_no_secret_of_the_scripts_arguments():
    words = [
        "t.py",
        "--hub_token",
        "made-up",
        "db.password=madeup",
        "--ask_password",
        "--lr",
        "0.001",
    ]
    shown = "t.py --hub_token ... db.password=... --ask_password --lr 0.001"
    assert _without_secrets(words) == shown.split()
