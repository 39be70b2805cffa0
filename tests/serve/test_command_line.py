"""Which words of `serve` and `join` are the script's."""

from __future__ import annotations

import pytest
import typer

from thinwire.cli.main import app


@pytest.mark.parametrize(
    ("line", "script", "options"),
    [
        ("serve ours.py --out run --lr 1 x", "ours.py --lr 1 x", {"out": "run"}),
        ("serve --method asgd ours.py --steps=5 -s a=1", "ours.py", {"steps": 5}),
        ("serve ours.py --out run -- --out x -- y", "ours.py --out x -- y", {"out": "run"}),
        ("serve -- ours.py --out x", "ours.py --out x", {"out": None}),
        ("serve ours.py --seed 1 --data x --steps 2", "ours.py --seed 1 --data x", {"seed": 0}),
        ("serve plain.py --method auto --out run", "plain.py", {"method": "auto"}),
        ("serve --method=auto plain.py --out x --help", "plain.py --out x --help", {"out": None}),
        ("serve --method auto plain.py --out run -- -v", "plain.py -v", {"out": "run"}),
        ("serve --method auto plain.py --listen :1 -v", "plain.py -v", {"listen": ":1"}),
        ("serve --out -m -m a.b --config c --keys k", "-m a.b --config c --keys k", {"out": "-m"}),
        ("join host ours.py --name a --own-data x", "ours.py x", {"name": "a", "own_data": True}),
        ("join --name a host plain.py --name b", "plain.py --name b", {"name": "a"}),
        ("join host plain.py --keys k --device cpu", "plain.py", {"device": "cpu"}),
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
