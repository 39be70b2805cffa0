"""Scenarios for one process on Windows, where importing torch takes long. Writes outcomes.json."""

import contextlib
import importlib
import io
import json
import locale
import pkgutil
import re
import sys
import traceback
from pathlib import Path

import thinwire

SCENARIOS = {}


def scenario(function):
    SCENARIOS[function.__name__] = function


def command(line, code=0):
    """The output of a command, through a pipe with Windows' code page."""
    from thinwire.cli.main import _code

    sys.argv = ["thinwire", *line.split()]
    output = io.TextIOWrapper(io.BytesIO(), "cp1252", write_through=True)
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        ended = _code()
    text = output.buffer.getvalue().decode("cp1252")
    if "--help" not in line:
        print(f"> thinwire {line}\n{text[-1500:]!a}")
    assert ended == code, text
    return text


@scenario
def the_default_encoding_is_a_code_page():
    assert (sys.platform, locale.getencoding(), sys.flags.utf8_mode) == ("win32", "cp1252", 0)


@scenario
def every_module_imports():
    failed = {}
    for module in pkgutil.walk_packages(thinwire.__path__, "thinwire."):
        try:
            if module.name != "thinwire.run._ssh._supervisor":  # a text for the hosts of `launch`
                importlib.import_module(module.name)
        except Exception:
            failed[module.name] = traceback.format_exc()
    assert not failed, "\n".join(failed.values())


@scenario
def every_verb_has_its_help():
    import typer.main

    from thinwire.cli.main import app

    def lines(line, group):
        yield line
        for name, verb in getattr(group, "commands", {}).items():
            yield from lines(f"{line} {name}", verb)

    verbs = list(lines("", typer.main.get_command(app)))
    assert len(verbs) > 30
    for line in verbs:
        assert "Usage" in command(f"{line} --help")


@scenario
def what_cannot_work_says_so_in_one_line():
    Path("a.py").touch()
    for line in ("launch h.toml a.py", "simulate office a.py", "compare a.py", "energy restore"):
        (text,) = command(line, code=2).splitlines()
        assert "doesn't run on Windows" in text


@scenario
def plan():
    assert "tw.distribute(" in command("plan --model resnet50 --nodes 2 --link 1gbit")


@scenario
def doctor():
    assert "GB free" in command("doctor")


@scenario
def compare_and_report():
    options = "--methods ssgd,topk --seeds 1 --processes 1 --set train.epochs=1 --out compared"
    assert "topk" in command(f"compare {options}")
    Path("compared/report.html").unlink()
    assert "topk" in command("report compared")
    assert "topk" in Path("compared/report.html").read_text("utf-8")


@scenario
def fed_train_reads_sites_from_folders():
    import numpy as np
    from PIL import Image

    rng = np.random.default_rng(0)
    for site in ("site1", "site2"):
        for label in ("café", "dog"):
            (folder := Path("My", site, label)).mkdir(parents=True)
            for number in range(10):
                pixels = rng.integers(0, 255, (8, 8, 3), np.uint8)
                Image.fromarray(pixels).save(folder / f"{number}.png")
    assert "SITE/CLASS" in command("fed data .\\My")
    output = command("fed train .\\My --model small --size 8 --rounds 2 --out fed")
    assert re.findall(r"^(\w+) alone  ", output, re.M) == ["site1", "site2"]
    assert re.search("png: (café|dog)", command("fed predict fed My\\site1\\dog\\0.png"))


if __name__ == "__main__":
    import os

    os.environ["PYTHONUTF8"] = "0"  # `run`, `serve` and `join` would start this program again
    outcomes = {}
    for name in sys.argv[1:] or list(SCENARIOS):
        try:
            outcomes[name] = SCENARIOS[name]()
        except BaseException:
            outcomes[name] = traceback.format_exc()
        print("OUTCOME", name, outcomes[name] or "passed")
    Path("outcomes.json").write_text(json.dumps(outcomes), "utf-8")
