"""Runs the README's commands as typed, and stores their seconds and last lines.

    sudo python benchmarks/published/readme_commands.py --bin WHEEL_ENV/bin     about 25 minutes
    sudo python benchmarks/published/readme_commands.py --again examples/       about 2 minutes

They run in a folder with examples/ and the files of `thinwire reproduce --examples`. A command that
invites another PC runs on a host in a network namespace, and a second one joins at 100 Mbit/s. Its
lines are stored too. tools/readme.py draws and quotes the stored lines in the README, and
tests/test_readme.py holds the figures of docs/papers.md to them.
Commands in --out are not repeated.

`make bench` leaves this script out: its runs are stored.
"""

from __future__ import annotations

import argparse
import functools
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._code import ROOT, measured_code
from common._hosts import await_end, invitation_in
from common._stored_rows import Row, StoredRows
from common.netns import Lab
from thinwire._base.allocator import variables_to_keep_memory

RESULTS = ROOT / "benchmarks/results/readme_commands.jsonl"
LAST_LINES = 30
DEMOS = ("thinwire demo", "thinwire demo --uneven")
NUM_DEMOS = 3
INVITATION = re.compile(r"(?<=thinwire join )(tw\S{6})\S+")
"""Only its beginning is stored."""


def commands() -> list[str]:
    """Those of the shell blocks, also at the top of docs/papers.md, and those in the last column of
    that page's table. `run` adds the joiner."""
    readme = (ROOT / "README.md").read_text("utf-8")
    papers = (ROOT / "docs/papers.md").read_text("utf-8").partition("\n## ")[0]
    typed = r"(?m)^((?:thinwire (?!join)[a-z]|python examples/).*?)(?: +#.*)?$"
    blocks = "".join(re.findall(r"(?s)```sh\n(.*?)```", readme + papers))
    return re.findall(typed, blocks) + re.findall(
        r"(?m)^\|.* `((?:thinwire|python) .*)` \|$", papers
    )


def run(command: str, folder: Path, env: dict[str, str]) -> Row:
    """Exits if the command fails."""
    words, log, began = shlex.split(command), folder.with_name("log"), time.monotonic()
    joiner_log = folder.with_name("joiner-log")
    joiner: Row = {}
    with log.open("w") as output, joiner_log.open("w") as joiner_output:
        options = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output, "env": env}
        # Each host gets a core, as if it were a PC.
        cores = [["taskset", "-c", str(core)] for core in sorted(os.sched_getaffinity(0))]
        if command.startswith("python examples/"):
            options["env"] = env | variables_to_keep_memory()  # as the ranks of `run` have
            await_end([subprocess.Popen([*cores[0], *words], cwd=folder, **options)], log)
        elif "--hosts" in words or (words[1] == "share" and "--devices" not in words):
            with Lab(2, "100mbit") as lab, tempfile.TemporaryDirectory() as other:
                first = lab.start_on(0, [*cores[0], *words], cwd=folder, **options)
                join = ["thinwire", "join", invitation_in(log, first), "--yes"]
                options |= {"stdout": joiner_output, "stderr": joiner_output}
                await_end([first, lab.start_on(1, [*cores[-1], *join], cwd=other, **options)], log)
            joiner["joiner_command"] = INVITATION.sub(r"\1...", shlex.join(join))
            joiner["joiner_lines"] = lines_of(joiner_log, folder)
        else:
            await_end([subprocess.Popen(words, cwd=folder, **options)], log)
    seconds = round(time.monotonic() - began)
    lines = lines_of(log, folder)
    if not joiner:  # the picture of both terminals also needs their first lines
        lines = lines[-LAST_LINES:]
    result = measured_code() | {"seconds": seconds, "lines": lines} | joiner
    if command in DEMOS:
        files = max(folder.glob("runs/demo-*")).glob("*-losses.json")
        losses = {file.name.partition("-")[0]: json.loads(file.read_bytes()) for file in files}
        result["evaluations"] = {stem: losses[stem]["evaluations"] for stem in sorted(losses)}
    return result


def lines_of(log: Path, folder: Path) -> list[str]:
    """With paths relative to the first host's working folder or to the home folder."""
    text = log.read_text().replace(f"{folder}/", "").replace(f"{Path.home()}/", "~/")
    lines = [line.rstrip() for line in INVITATION.sub(r"\1...", text).splitlines()]
    return [line for line in lines if line]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--bin", type=Path, default=Path(sys.executable).parent, help="of thinwire")
    parser.add_argument("--out", type=Path, default=RESULTS, help="keeps the runs")
    parser.add_argument("--again", metavar="TEXT", help="repeat only the commands that contain it")
    options = parser.parse_args()
    rows = StoredRows(options.out)
    chosen = list(dict.fromkeys([*commands(), *DEMOS]))
    if options.again:
        chosen = [command for command in chosen if options.again in command]
        rows.discard(lambda settings: settings["command"] in chosen)
    path = f"{options.bin.absolute()}{os.pathsep}{os.environ['PATH']}"
    env = os.environ | {"PATH": path, "COLUMNS": "200"}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name, "work")
        shutil.copytree(ROOT / "examples", folder / "examples")
        run("thinwire reproduce --examples", folder, env)
        for command in chosen:
            result = rows.get({"command": command}, functools.partial(run, command, folder, env))
            print(f"{result['seconds']:4} s  {command}", flush=True)
        for demo in DEMOS:
            while demo in chosen and len(rows.of_latest_code({"command": demo})) < NUM_DEMOS:
                rows.add({"command": demo}, run(demo, folder, env))


if __name__ == "__main__":
    main()
