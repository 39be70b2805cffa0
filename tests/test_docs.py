"""README and docs keep their word: code and commands run, output is as shown, links lead somewhere.

In a page, a comment above a code block says what else it is: `<!-- file: NAME -->` saves it for the
commands that follow, `<!-- skip: REASON -->` leaves it out. `<!-- hub: NAME -->` names a model that
the page's commands load from Hugging Face.

`DOCS_OF="COMMIT ..." pytest tests/test_docs.py -k of_a_page` runs the blocks of earlier commits
against today's code instead, as `make test-old-docs` does for the last release. They must still
work; other output than they show is a warning.
"""

from __future__ import annotations

import doctest
import importlib.util
import os
import re
import runpy
import shlex
import subprocess
import sys
import warnings
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType

import pytest
import typer

HOUSE = Path(__file__).parents[1]
DOCS = HOUSE / "docs"
PAGES = [HOUSE / f"{name}.md" for name in ("README", "CONTRIBUTING", "CHANGELOG", "SECURITY")]
PAGES += sorted(DOCS.rglob("*.md")) + sorted((HOUSE / "benchmarks").rglob("*.md"))
PAGES += [HOUSE / "examples/README.md", HOUSE / "src/thinwire/README.md"]
EARLIER = os.environ.get("DOCS_OF", "").split()
BLOCK = re.compile(
    r"(?:^<!-- (?P<role>skip|file): (?P<value>[^\n]*?) -->\n+)?"
    r"^```(?P<kind>\w+)\n(?P<text>.*?)^```$",
    re.MULTILINE | re.DOTALL,
)
REFERENCES = ("api", "commands", "settings")
IMAGE_LIMIT = 300_000
FLAGS = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
BIN = Path(sys.executable).parent
PROGRAMS = {"python": [sys.executable]} | {
    name: [sys.executable, str(BIN / name)] for name in ("thinwire", "torchrun")
}


@dataclass(frozen=True)
class Block:
    """A fenced block: its language, text, and first line in the page."""

    page: Path
    kind: str
    text: str
    line: int = field(compare=False)
    skip: str = ""
    file: str = ""


class Checker(doctest.OutputChecker):
    """Compares output; that of an earlier commit's page may differ."""

    def check_output(self, want: str, got: str, optionflags: int) -> bool:
        same = super().check_output(want, got, optionflags)
        if EARLIER and not same:
            warnings.warn(f"the page showed:\n{want}now:\n{got}", stacklevel=1)
        return same or bool(EARLIER)


def git(*words: str) -> str:
    return subprocess.check_output(["git", *words], cwd=HOUSE, text=True)


def blocks(page: Path, commit: str = "") -> list[Block]:
    """The fenced blocks of a page, today or at a commit."""
    content = git("show", f"{commit}:{name_of(page)}") if commit else page.read_text()
    found = []
    for match in BLOCK.finditer(content):
        line = content.count("\n", 0, match.start("kind")) + 1
        given = {match["role"]: match["value"]} if match["role"] else {}
        found.append(Block(page, match["kind"], match["text"], line, **given))
    return found


def commands(block: Block) -> Iterator[tuple[str, str]]:
    """The commands of a console block, each with the output shown below it."""
    command, output, open_ = "", [], False
    for line in block.text.splitlines():
        if line.startswith("$ ") or open_:
            if not open_ and command:
                yield command, "\n".join(output)
                command, output = "", []
            command += line.removeprefix("$ ").removesuffix("\\") + " "
            open_ = line.endswith("\\")
        else:
            output.append(line)
    if command:
        yield command.strip(), "\n".join(output)


def with_kind(kind: str) -> list:
    """Test cases: each page with its files and its runnable blocks of this language.

    An earlier page is left out if today's page, or another case, has all of its blocks.
    """
    sources = [("", page) for page in PAGES]
    for commit in EARLIER:
        names = git("ls-tree", "-r", "--name-only", commit).splitlines()
        sources += [(commit, HOUSE / name) for name in names if name.endswith(".md")]
    cases, seen = [], []
    for commit, page in sources:
        own = [b for b in blocks(page, commit) if b.file or (b.kind == kind and not b.skip)]
        if any(b.kind == kind for b in own) and not any(set(own) <= other for other in seen):
            seen.append(set(own))
            if commit or not EARLIER:
                cases.append(pytest.param(page, own, id=f"{commit}:{name_of(page)}".lstrip(":")))
    return cases


def name_of(page: Path) -> str:
    return page.relative_to(HOUSE).as_posix()


@pytest.fixture
def desk(tmp_path, monkeypatch) -> Iterator[Path]:
    """An empty folder to work in, on Python's path; what is imported from it is forgotten."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    for file in tmp_path.glob("*.py"):
        sys.modules.pop(file.stem, None)


@pytest.mark.parametrize(("page", "own"), with_kind("python"))
def test_the_code_of_a_page_runs(page: Path, own: list[Block], desk: Path, monkeypatch):
    module = ModuleType("page")  # dataclasses look their module up
    monkeypatch.setitem(sys.modules, "page", module)
    names = vars(module)
    runner = doctest.DocTestRunner(Checker(), optionflags=FLAGS)
    parser = doctest.DocTestParser()
    for block in own:
        if block.file:
            (desk / block.file).write_text(block.text)
        if block.kind != "python":
            continue
        if ">>>" in block.text:
            example = parser.get_doctest(block.text, names, name_of(page), str(page), block.line)
            failures: list[str] = []
            runner.run(example, out=failures.append, clear_globs=False)
            names.update(example.globs)
            assert not failures, "".join(failures)
        else:
            code = "\n" * block.line + block.text  # so that a traceback names the page's line
            exec(compile(code, str(page), "exec", dont_inherit=True), names)


@pytest.mark.slow
@pytest.mark.warm
@pytest.mark.parametrize(("page", "own"), with_kind("console"))
def test_the_commands_of_a_page_work(page: Path, own: list[Block], desk: Path, request):
    checker, by_shell = Checker(), page.name == "plan.md"
    for name in re.findall(r"<!-- hub: (\S+) -->", page.read_text() if page.exists() else ""):
        fetch_model(name, request)
    if any(block.file and "transformers" in block.text for block in own):
        request.getfixturevalue("frameworks")
    for block in own:
        if block.file:
            (desk / block.file).write_text(block.text)
        if block.kind != "console":
            continue
        for command, output in commands(block):
            done = run(command, desk, by_shell)
            by_shell = False  # one start as a user's shows what a warm one can't
            where = f"{name_of(page)}:{block.line}: {command}"
            assert done.returncode == 0, f"{where}\n{done.stdout}{done.stderr}"
            got = f"{done.stdout.strip()}\n"
            if output.strip():
                message = f"{where}\nprinted:\n{got}"
                assert checker.check_output(f"{output.strip()}\n", got, FLAGS), message
    for drawn in desk.glob("*.svg"):
        shown = DOCS / "images" / drawn.name
        if shown.exists() and not EARLIER:
            assert drawn.read_text() == shown.read_text(), f"docs/images/{drawn.name} is another"


def fetch_model(name: str, request: pytest.FixtureRequest) -> None:
    """Put a model into the cache, where the commands find it although `make test` has no DNS."""
    request.getfixturevalue("hub")
    from huggingface_hub import snapshot_download

    try:
        snapshot_download(name, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    except OSError as error:
        pytest.skip(f"the hub doesn't serve {name}: {error}")
    request.getfixturevalue("monkeypatch").setenv("HF_HUB_OFFLINE", "1")


def run(command: str, folder: Path, by_shell: bool) -> subprocess.CompletedProcess[str]:
    """A command as in a terminal 100 columns wide, with the tools of this Python first.

    A program of ours that needs no shell starts without one where it may: so it can start warm.
    """
    path = f"{BIN}{os.pathsep}{os.environ['PATH']}"
    env = {**os.environ, "PATH": path, "COLUMNS": "100", "OMP_NUM_THREADS": "1"}
    started: str | list[str] = command
    name, *words = shlex.split(command)
    if not by_shell and name in PROGRAMS and not set(command) & set("|&;<>()$`*?~#"):
        started = [*PROGRAMS[name], *words]
    return subprocess.run(
        started,
        shell=started is command,
        cwd=folder,
        env=env,
        capture_output=True,
        text=True,
        timeout=900,
    )


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_links_lead_somewhere(page: Path):
    text = re.sub(r"```.*?```|`[^`\n]*`", "", page.read_text(), flags=re.DOTALL)
    targets = re.findall(r"\]\(([^)\s]+)\)", text) + re.findall(r'src="([^"]+)"', text)
    for target in targets:
        if re.match(r"\w+:", target):
            continue
        file, _, anchor = target.partition("#")
        path = (page.parent / file).resolve() if file else page
        assert path.exists(), f"{name_of(page)}: {target}"
        if anchor:
            assert anchor in anchors(path), f"{name_of(page)}: {target}"


def anchors(page: Path) -> list[str]:
    """The anchors that GitHub gives a page's headings."""
    headings = re.findall(r"^#+ (.*)$", page.read_text(), flags=re.MULTILINE)
    words = [re.sub(r"[^\w\- ]", "", heading.lower()) for heading in headings]
    return [word.replace(" ", "-") for word in words]


def test_the_pages_that_the_code_names_exist():
    folders = ("src", "examples", "benchmarks", "tools")
    code = "".join(file.read_text() for name in folders for file in (HOUSE / name).rglob("*.py"))
    named = sorted(set(re.findall(r"(?<![\w/])(?:docs|benchmarks)/[\w/-]+\.md", code)))
    assert "docs/guides/own_loop.md" in named
    assert [page for page in named if not (HOUSE / page).exists()] == []


def test_every_page_is_once_in_the_index_or_on_a_subjects_landing_page():
    entries = [
        x
        for section in runpy.run_path(str(HOUSE / "tools/website.py"))["menu"]()
        for x in section.values()
    ]
    listed = [page for x in entries for page in ([x] if isinstance(x, str) else x)]
    assert sorted(listed) == sorted([*map(name_of, PAGES), "tests/cuda_standin/README.md"])
    assert len(entries[2]) <= 11  # the pages to start from


def test_every_reproduction_has_a_verdict():
    from thinwire.api.reproduce.table import REPRODUCTIONS

    page = (HOUSE / "benchmarks/published/RESULTS.md").read_text()
    verdicts = page.split("\n## ")[0]
    assert re.findall(r"^\| \[?`([\w-]+)`", verdicts, flags=re.MULTILINE) == list(REPRODUCTIONS)


@pytest.mark.parametrize(
    "page", ["design.md", *(f"internals/{x}.md" for x in ("design_share", "checks", "choices"))]
)
def test_the_design_names_real_files(page: str):
    files = re.findall(r"`(\w+/[\w/]+\.py)`", (DOCS / page).read_text())
    assert files
    assert [file for file in files if not (HOUSE / "src/thinwire" / file).exists()] == []


def test_pictures_are_small():
    for picture in (DOCS / "images").iterdir():
        assert picture.stat().st_size < IMAGE_LIMIT, picture


def test_commands_on_the_pages_exist_and_every_one_is_shown():
    from thinwire.cli.main import app

    known = sorted(typer.main.get_command(app).commands)  # pyright: ignore[reportAttributeAccessIssue]
    shown: dict[str, str] = {}
    for page in PAGES:
        for block in blocks(page):
            for line in block.text.splitlines() if block.kind in ("console", "text", "sh") else ():
                found = re.search(r"(?:^|\$ |-m |&& )thinwire ([a-z]\w*)", line)
                if found:
                    shown[found[1]] = f"{name_of(page)}: {shlex.quote(line)}"
    assert {verb: where for verb, where in shown.items() if verb not in known} == {}
    assert [verb for verb in known if verb not in shown] == []


@pytest.mark.parametrize(
    ("script", "function", "page"),
    [
        ("generate", "methods_page", "reference/methods.md"),
        ("readme", "readme_page", "../README.md"),
        ("readme", "picture", "images/demo.svg"),
        ("terminals", "picture", "images/terminals.svg"),
        *(("references", f"{x}_page", f"reference/{x}.md") for x in REFERENCES),
        ("support", "support_page", "reference/support.md"),
        ("layers", "picture", "images/layers.svg"),
        ("concepts", "picture", "images/concepts.svg"),
        ("worth_it", "chart", "images/worth_it.svg"),
    ],
)
def test_the_generated_pages_are_up_to_date(script: str, function: str, page: str):
    spec = importlib.util.spec_from_file_location(script, HOUSE / "tools" / f"{script}.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    assert getattr(module, function)() == (DOCS / page).read_text(), "run `make docs`"


def test_every_public_name_and_flag_is_in_the_reference():
    import thinwire
    from thinwire.cli.main import app

    api, commands, *_ = ((DOCS / f"reference/{x}.md").read_text() for x in REFERENCES)
    api = api.replace("\\_", "_")
    assert [name for name in thinwire.__all__ if f"### tw.{name}\n" not in api] == []
    todo = [("thinwire", typer.main.get_command(app))]
    for name, group in todo:
        todo += [(f"{name} {verb}", x) for verb, x in getattr(group, "commands", {}).items()]
    for name, command in todo[1:]:
        section = commands.partition(f"## {name}\n")[2].partition("\n## ")[0]
        shown = [p for p in command.params if not getattr(p, "hidden", False)]
        flags = [flag for param in shown for flag in param.opts if flag.startswith("-")]
        assert [flag for flag in flags if flag not in section] == [], name


def test_the_messages_of_the_troubleshooting_page_exist():
    code = "".join(file.read_text() for file in (HOUSE / "src").rglob("*.py"))
    joined = re.sub(r'"\n\s*f?"', "", code)  # strings that go on in the next line
    cells = re.findall(r"^\| (`.*?) \|", (DOCS / "troubleshooting.md").read_text(), re.MULTILINE)
    quoted = [words for cell in cells for words in re.findall("`(.*?)`", cell)]
    assert len(quoted) > 20
    assert [words for words in quoted if words not in joined] == []


def test_the_tutorial_has_the_script_of_the_examples():
    script = next(block for block in blocks(DOCS / "tutorials/two_machines.md") if block.file)
    assert script.text == (HOUSE / "examples" / script.file).read_text()


def test_every_skipped_block_says_why():
    for page in PAGES:
        for match in re.finditer(r"<!-- (skip|file):?(.*?)-->", page.read_text()):
            assert len(match[2].strip()) > 2, f"{name_of(page)}: {match[0]}"
