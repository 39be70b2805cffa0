"""What counts as a secret, and what becomes of its file. All values are made up."""

import io
import json
import tracemalloc
from functools import partial
from pathlib import Path

import pytest

from thinwire._base import secrets
from thinwire.errors import InputError
from thinwire.hosts._files.bundle import make_bundle, refuse_secrets
from thinwire.hosts._files.file_list import FileList
from thinwire.hosts._files.leftovers import leftovers_in, removed_here
from thinwire.hosts._files.sending import _send_file

HEX = "3f9a0c71d2e84b56a1c09e7f5b2d4c8e6a7b1f03"
MIXED = "madeUp7Hq2xLm9Pz4Rt8VwKd"
WORD = "made-up-Tr0ub4dor"

SECRETS = {
    "db.yaml": f"db:\n  user: ann\n  password: {WORD}\n",
    "flow.yml": "db: {user: ann, password: madeup}",
    "list.yaml": "accounts:\n- password: 'made up words' # mine\r\n",
    "long.yaml": "layers:\n" + "- 64\n" * 9000 + "hub_token: made-up",
    "track.yaml": f"wandb:\n  project: cats\n  key: {HEX}",
    "block.yaml": "password: >-\n  madeup\nlr: 1",
    "chosen.yaml": "token: made-up-token-1234",
    "bot.yaml": f"token: {HEX}",
    "db.ini": f"[db]\nPassword = {WORD}\n",
    "DB.CFG": "\ufeff[mail]\r\nsmtp_pass=48151623\r\n",
    "db.toml": '[db]\npwd = "made$up"',
    "app.properties": "spring.datasource.password=madeup",
    "env.local": f"DB_PASSWORD={WORD}",
    "vars": f"# mine\nexport MY_SERVICE_TOKEN={MIXED}\n".encode("utf-16"),
    "db.txt": "user: ann\npassword: madeup\n",
    "odbc.txt": "Server=db;Uid=ann;Pwd=madeup;",
    "db.xml": "<db><password>madeup</password></db>",
    "fetch.sh": "set -e\nmysql -u ann --password madeup\n",
    "telegram.json": json.dumps({"token": f"123456789:AA{MIXED}madeUp7Hq"}),
    "notify.txt": f"123456789:AA{MIXED}madeUp7Hq",
    "hook.txt": "https://hooks.slack" + f".com/services/T000/B000/{MIXED}",
    "headers.json": json.dumps({"Authorization": f"Bearer {MIXED}"}),
    "app.json": json.dumps({"db": {"dbPassword": "madeup"}}, indent=1),
    "site.json": json.dumps({"token": MIXED}),
    "options.json": json.dumps({"lr": 0.1, "wandb": HEX}),
    "aws.ini": f"[default]\naws_secret_access_key = {MIXED}/+",
    "cache.txt": "redis://:madeup99@cache:6379",
    "wandb.txt": f"{HEX}\n",
    "keys.json": json.dumps({"tracker": HEX}),
    "password.txt": "madeup\n",
    "local.py": "PASSWORD: str = 'madeup'",
}
ROWS = [{"password": f"madeup{n}", "strength": n % 3} for n in range(20)]
NO_SECRETS = {
    "vocab.json": json.dumps({"password": 120345, "api_key": 7, "token": 9, "secret": 3}),
    "vocab.yaml": "password: 3012\ntoken: 17\nsecret: 0.25",
    "vocab.txt": "[PAD]\npassword\n=\ntoken\n:\nsecret",
    "merges.txt": "#version: 0.2\npass word\nto ken",
    "special_tokens_map.json": json.dumps({"bot_token": "<|bot|>", "mask_token": "[MASK]"}),
    "added_tokens.json": json.dumps({"<|reserved_special_token_250|>": 128255}),
    "tokenizer_config.json": json.dumps({"name_or_path": f"snapshots/{HEX}", "token": None}),
    "adapter_config.json": json.dumps({"revision": HEX, "key": "q_proj", "use_auth_token": True}),
    "hf_model.yaml": f"name: Qwen2.5-7B-Instruct-GPTQ-Int4\nrevision: {HEX}\nsha256: {HEX}",
    "wandb-metadata.json": json.dumps({"git": {"commit": HEX}}, indent=1),
    "wandb_run_id.txt": HEX,
    "revision.txt": HEX,
    "train.yaml": f"cache_key: {HEX}\ntoken: sks_person_01\nfirst_pass: greedy\nkey: image",
    "template.yaml": "password: ${oc.env:DB}\napi_key: your-key-here\nhf_token: hf_xxxxxxxx\n"
    "db_password: ???\nwandb_key: WANDB_API_KEY\nprivate_key: keys/mine.pem\nhub_token:\nlr: 1",
    "labels.json": json.dumps({"password": "B-PASSWORD", "secret": "geheim", "pw": "Passwort"}),
    "strength.json": json.dumps(ROWS),
    "strength.jsonl": "\n".join(map(json.dumps, ROWS[:3])),
    "passwords.csv": "password,strength\nmadeup1,0\nmadeup2,1",
    "code.json": json.dumps([{"output": "password = 'madeup'\napi_key = \"made-up\""}]),
    "mail.txt": "From: ann\nSubject: access\n\nDear Bob, here it is.\nPassword: madeup\nBye",
    "keys.txt": "\n".join(f"{HEX[:-2]}{n:02}" for n in range(50)),
    "keypoints.json": json.dumps({"image": HEX}),
    "monkey.txt": HEX,
    "page.json": json.dumps({"next_page_token": MIXED, "sample_token": HEX[:32]}),
    "README.md": "Connect to postgres://user:password@host, with --password PASSWORD.",
    "client.py": "connect(password=args.password, token=tokenizer.pad_token)\nx = {'pwd': pwd}",
}


def sent(bundle):
    return [file.name for file in bundle.files]


@pytest.mark.parametrize("name", SECRETS)
def test_a_secret_that_the_script_has_read_stays_unless_send_names_it(project, name):
    project({"t.py": "", name: SECRETS[name]})
    bundle = make_bundle(["t.py"], read=[Path(name)])
    assert (sent(bundle), bundle.withheld) == (["t.py"], [name])
    assert bundle.remarks == [f"not sent (a key or token; --send adds it): {name}"]
    bundle = make_bundle(["t.py"], [name], read=[Path(name)])
    assert (name in sent(bundle), bundle.withheld) == (True, [])


@pytest.mark.parametrize("name", NO_SECRETS)
def test_data_tokenizers_and_digests_are_no_secrets(project, name):
    project({"t.py": "", name: NO_SECRETS[name]})
    bundle = make_bundle(["t.py"], read=[Path(name)])
    assert (name in sent(bundle), bundle.withheld, bundle.remarks) == (True, [], [])


def test_a_module_of_settings_stays_and_the_program_goes_only_by_name(project):
    secret = f"API_KEY = '{MIXED}'\n"
    code = f"{secret}def load(): ..."
    project({"t.py": f"import config, model, my_keys\n{secret}", "config.py": secret})
    project({"model.py": code, "my_keys.py": code})
    for command in (["t.py"], ["-m", "t"]):
        with pytest.raises(InputError, match=r"by --send model\.py --send t\.py$"):
            make_bundle(command)
        bundle = make_bundle(command, ["model.py", "t.py"])
        assert sent(bundle) == ["model.py", "t.py"]
        assert bundle.withheld == ["config.py", "my_keys.py"]


def notebook(source, printed=""):
    outputs = [{"output_type": "stream", "text": [printed]}]
    return json.dumps({"cells": [{"cell_type": "code", "source": [source], "outputs": outputs}]})


LOGIN = f'login("hf_{MIXED}madeUp7Hq2")\n'
PROGRAMS = {
    "t.py": ("t.py", {"t.py": LOGIN}),
    "large.py": ("large.py", {"large.py": "# more\n" * 200_000 + LOGIN}),
    "t.ipynb": ("t.ipynb", {"t.ipynb": notebook(LOGIN)}),
    "main.py": ("-m main", {"main.py": LOGIN}),
    "hub.py": ("t.py", {"t.py": "import hub", "hub.py": f"def enter():\n    {LOGIN}"}),
    "a.yaml": ("t.py --config=a.yaml", {"t.py": "", "a.yaml": SECRETS["db.yaml"]}),
    "a.json": ("t.py a.json", {"t.py": "", "a.json": SECRETS["app.json"]}),
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_with_a_secret_is_refused_unless_send_names_that_very_file(project, name):
    line, files = PROGRAMS[name]
    project(files)
    command = line.split()
    for send in ([], ["."], [f"*{Path(name).suffix}"]):
        for check in (
            partial(make_bundle, command, send),
            partial(make_bundle, command, send, for_ranks=True),
            partial(refuse_secrets, command, send, follows_imports=True),
        ):
            with pytest.raises(InputError, match=f"password in {name}, .* by --send {name}$"):
                check()
    refuse_secrets(command, [name], follows_imports=True)
    assert name in sent(make_bundle(command, [name]))
    assert sent(make_bundle(command, files=False)) == []


@pytest.mark.parametrize("words", ["--hub_token made-up", "db.password=madeup", LOGIN])
def test_a_secret_among_the_arguments_is_never_sent(project, words):
    project({"t.py": ""})
    command = ["t.py", *words.split()]
    with pytest.raises(InputError, match=r"in the argument.* give --no-send"):
        make_bundle(command, ["t.py"])
    assert make_bundle(command, files=False).command == []


def test_a_notebook_goes_without_the_token_that_a_cell_has_printed(project):
    project({"t.ipynb": notebook("print(1)", LOGIN)})
    refuse_secrets(["t.ipynb"], [], follows_imports=False)
    (content,) = make_bundle(["t.ipynb"]).sources
    assert (b"print(1)" in content, MIXED.encode() in content) == (True, False)


def test_large_code_with_a_secret_does_not_go_with_its_package_or_folder(project):
    code = f"def enter():\n    {LOGIN}" + "# more\n" * 3000
    project({"t.py": "import lab", "lab/__init__.py": "", "lab/client.py": code})
    project({"d/old.ipynb": notebook(code), "d/run.sh": code})
    assert sent(make_bundle(["t.py", "d"])) == ["lab/__init__.py", "t.py"]


TOKEN = f"hf_{MIXED}madeUp7Hq2"
LABELS = [f"class number {number}" for number in range(5000)]
SAMPLES = [{"id": number, "text": f"call {number}: login('{TOKEN}')"} for number in range(2000)]
LARGE_SECRETS = {
    "settings.json": json.dumps({"labels": LABELS, "hf_token": TOKEN}),
    "nested.json": json.dumps({"labels": LABELS, "db": {"password": WORD}}, indent=1),
    "command.json": json.dumps({"labels": LABELS, "before": ["ls", f"hf login --token {TOKEN}"]}),
    "runs.json": json.dumps({"runs": [{"hub": f"{TOKEN}{number}"} for number in range(2000)]}),
    "wide.json": json.dumps({"data": SAMPLES, "wandb_key": HEX}).encode("utf-16"),
    "long.yaml": "layers:\n" + "- 64\n" * 250_000 + f"wandb:\n  key: {HEX}",
    "long.toml": "# more\n" * 200_000 + "pwd = 'madeup'",
    "long.py": "# more\n" * 400_000 + LOGIN,
    "long.ps1": "# more\n" * 4000 + f"$env:HF_TOKEN = '{TOKEN}'",
    "long.ipynb": notebook(LOGIN, "A" * (17 << 20)),
}
LARGE_DATA = {
    "list.json": json.dumps([*SAMPLES, TOKEN]),
    "records.json": json.dumps({"version": "1.1", "data": SAMPLES}),
    "by_name.json": json.dumps({f"sample {x['id']}": x for x in SAMPLES}, indent=1),
    "lines.json": "\n".join(map(json.dumps, SAMPLES)),
    "lines.jsonl": "\n".join(map(json.dumps, SAMPLES)),
    "book.txt": "words " * 4000 + TOKEN,
    "vocab.json": json.dumps({word: 7 for word in [*LABELS, "password", "api_key"]}),
}


@pytest.mark.parametrize("name", [*LARGE_SECRETS, *LARGE_DATA])
def test_code_and_settings_are_searched_whatever_their_size_and_data_are_not(project, name):
    project({"t.py": "", f"d/{name}": (LARGE_SECRETS | LARGE_DATA)[name]})
    bundle = make_bundle(["t.py", "d"], for_ranks=True)
    assert (f"d/{name}" in sent(bundle)) == (name in LARGE_DATA)


def test_the_end_of_a_piece_neither_hides_a_token_nor_makes_a_sample_one(monkeypatch):
    monkeypatch.setattr(secrets, "PIECE", 4096)
    monkeypatch.setattr(secrets, "_OVERLAP", 1024)
    monkeypatch.setattr(secrets, "_LONGEST_SECRET", 64)
    monkeypatch.setattr(secrets, "_MAX_JSON", 0)

    def holds(value):
        return secrets.stream_holds_secret(io.BytesIO(json.dumps(value).encode()), "a.json")

    for length in range(4020, 4100):
        assert holds({"notes": " " * length, "login": TOKEN})
        assert not holds({"notes": " " * (length - 4020), "data": SAMPLES[:200]})


def test_a_large_file_is_searched_once_and_never_held_in_memory(project, monkeypatch):
    monkeypatch.setattr(secrets, "PIECE", 1 << 18)
    file = project({"a.yaml": "- 1234567\n" * (1 << 20)}) / "a.yaml"
    lengths = []
    monkeypatch.setattr(secrets, "holds_secret", lambda text, _: lengths.append(len(text)))
    size = file.stat().st_size
    tracemalloc.start()
    try:
        assert not any(secrets.is_key_file(file, size) for _ in range(3))
        assert tracemalloc.get_traced_memory()[1] < size / 4
    finally:
        tracemalloc.stop()
    assert size < sum(lengths) < 2 * size


def test_a_secret_that_is_saved_during_the_transfer_is_not_written_to_the_link(project):
    project({"t.py": "", "a.ini": "- 64\n" * 100_000})
    bundle = make_bundle(["t.py", "a.ini"])

    class Link(io.BytesIO):
        def write(self, piece):
            project({"a.ini": "- 64\n" * 90_000 + f"- {TOKEN}\n" * 2000})
            return super().write(piece)

    _send_file(link := Link(), bundle.files[0], bundle.sources[0], 0)
    assert (len(link.getvalue()), b"hf_" in link.getvalue()) == (500_000, False)


def test_a_file_that_gets_a_secret_after_it_was_listed_is_not_written_to_the_link(project):
    project({"t.py": "# " * 40})
    bundle = make_bundle(["t.py"])
    project({"t.py": LOGIN})
    link = io.BytesIO()
    _send_file(link, bundle.files[0], bundle.sources[0], 0)
    assert link.getvalue() == bytes(80)


def test_a_joiner_hears_only_of_the_secrets_that_the_program_leads_to(project):
    folder = project({"t.py": "import dotenv", ".env": "LR=1", "data/a": "", ".notes": ""})
    project(dict.fromkeys(["data/kaggle.json", "id_rsa", "server.key"], ""))
    bundle = make_bundle(["t.py", "data", ".notes", f"--key={folder / 'server.key'}"])
    assert (bundle.withheld, bundle.command[-1]) == ([".env", "server.key"], "--key=server.key")


def test_a_joiners_own_version_of_a_secret_is_not_set_aside(project, tmp_path):
    root = project({"db.ini": SECRETS["db.ini"], "cache.txt": "new"})
    (own := tmp_path / "joiner").mkdir()
    for name in ("db.ini", "cache.txt", ".env.local"):
        (own / name).write_text("other")
    leftovers = leftovers_in(own, [])
    assert [leftovers[index].name for index in removed_here(leftovers, root)] == ["cache.txt"]


@pytest.mark.slow
def test_a_file_that_gets_a_secret_during_the_run_is_no_longer_sent(project):
    project({"t.py": "", "notes.txt": "none yet"})
    files = FileList(["t.py", "notes.txt"], (), None)
    files.fill()
    assert sorted(sent(files.current(needs_files=True))) == ["notes.txt", "t.py"]
    project({"notes.txt": SECRETS["env.local"]})
    assert sorted(sent(files.current(needs_files=True))) == ["t.py"]
