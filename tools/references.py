"""Writes the references of the Python API, the commands and the `--set` keys from the code.

python tools/references.py
"""

from __future__ import annotations

import dataclasses
import importlib
import inspect
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import click
import typer

import thinwire
from thinwire.cli.main import app
from thinwire.run.settings import TrainSettings, WireSettings

FOLDER = Path(__file__).parents[1] / "docs/reference"
NOTICE = "<!-- Written by tools/references.py. Change the code, then run `make docs`. -->"

TASKS = {
    "Train in your own loop": "distribute shard rounds finish exchange weigh rank size",
    "Train with DDP or a framework": "ddp_hook keep_frozen",
    "Train a model that fits on no machine": "split_pretrained",
    "Evaluate and monitor": "evaluate total log stats digests",
    "Save and resume": "save load state_dict load_state_dict",
    "Decide beforehand": "plan compare simulate load_cluster Cluster",
    "Write a method, a codec or a task": "Method Worker Server Traits Paper Work Comm Packet ANY "
    "Codec Task",
    "Errors and version": "ThinwireError InputError __version__",
}
"""The names of `thinwire`, by what a user wants to do. The page must have every one."""

CALLBACKS = {
    "Train with Transformers' Trainer": "thinwire.integrations.transformers",
    "Train with Lightning": "thinwire.integrations.lightning",
    "Compress a Flower app's traffic": "thinwire.integrations.flower",
}
"""The other modules that a training script imports."""

CONSTANTS = {
    "tw.__version__": "The version of thinwire, as text.",
    "tw.ANY": "Pass it as the sender to `w.receive` or `Comm.wait`, to take a message from anyone.",
}
"""What the constants of those modules mean; a value can't have a docstring."""

_MIN_REPEATED_WORDS = 20
"""For fewer words, a link to the first description would cost a reader more than it saves."""

_SECTION = re.compile(r"^(Args|Attributes|Returns|Yields|Raises|Examples?):$")
_ENTRY = re.compile(r"^(\*{0,2}[\w.]+(?:, \w+)*): ", re.MULTILINE)


def api_page() -> str:
    """What scripts use, with whole docstrings."""
    sections = [
        (task, "", [(f"tw.{name}", getattr(thinwire, name)) for name in names.split()])
        for task, names in TASKS.items()
    ]
    sections[2:2] = [
        (task, f"Import these from `{name}`.", _exported(importlib.import_module(name)))
        for task, name in CALLBACKS.items()
    ]
    contents = [
        f"| [{task}](#{_anchor(task)}) | {', '.join(f'`{name}`' for name, _ in entries)} |"
        for task, _, entries in sections
    ]
    parts = [
        "# Python API",
        "This page lists what a training script uses after `import thinwire as tw`. "
        "These names, and those that the manual's other pages for users show, keep working in the "
        "next release, unless [the changelog](../../CHANGELOG.md) gives an upgrade step. "
        "Every other name in thinwire's packages may change or go.",
        "\n".join(["| task | names |", "|---|---|", *contents]),
    ]
    first_user: dict[str, str] = {}
    for task, source, entries in sections:
        parts += [f"## {task}", source]
        for name, value in entries:
            parts += _described(name, value, first_user)
    return _page(parts)


def _exported(module: ModuleType) -> list[tuple[str, Any]]:
    return [(name, getattr(module, name)) for name in sorted(module.__all__)]


def _anchor(heading: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def commands_page() -> str:
    """Every command with its help, arguments and options."""
    parts = [
        "# Commands",
        "`thinwire COMMAND --help` prints the same texts. The exit code is 0 for success, 1 for a "
        "run that failed, 2 for wrong input, 3 for a published claim that doesn't hold, and 130 "
        "after Ctrl-C.",
    ]
    first_user: dict[str, str] = {}
    for name, command in commands():
        parts.append(f"## {name}")
        if (twin := first_user.setdefault(command.help or name, name)) == name:
            parts += _markdown(command.help or "", "text")
        else:
            parts.append(f"It does the same as {_link(twin)}.")
        shown = [param for param in command.params if not getattr(param, "hidden", False)]
        rows, repeated = _once(name, dict(map(_option, shown)), first_user)
        if rows:
            parts.append("\n".join(["| argument | meaning |", "|---|---|", *rows]))
        parts.append(repeated)
    return _page(parts)


def _once(owner: str, rows: dict[str, str], first_user: dict[str, str]) -> tuple[list[str], str]:
    """The rows to show, and a paragraph that only names those which the page has already.

    `rows` has the text of each argument or member, by its name. `first_user` has the first command
    or function with each text, and gets the new rows of `owner`.
    """
    by_first_user: dict[str, list[str]] = {}
    for name, row in rows.items():
        by_first_user.setdefault(first_user.setdefault(row, owner), []).append(name)
    sentences = []
    for first, names in by_first_user.items():
        num_words = sum(len(rows[name].split()) for name in names)
        if first != owner and num_words >= _MIN_REPEATED_WORDS:
            rows = {name: row for name, row in rows.items() if name not in names}
            sentences.append(f"As for {_link(first)}: {', '.join(f'`{x}`' for x in names)}.")
    return list(rows.values()), "\n".join(sentences)


def _link(heading: str) -> str:
    return f"[`{heading}`](#{_anchor(heading)})"


def commands(group: Any = None, name: str = "thinwire") -> Iterator[tuple[str, click.Command]]:
    """The commands and their groups, in the order of `--help`."""
    group = group or typer.main.get_command(app)
    context = click.Context(group)
    for verb in group.list_commands(context):
        command = group.get_command(context, verb)
        if not command.hidden:
            yield f"{name} {verb}", command
            if isinstance(command, click.Group):
                yield from commands(command, f"{name} {verb}")


def settings_page() -> str:
    """Every key of `--set`."""
    parts = [
        "# Settings",
        "`--set KEY=VALUE` changes how `compare`, `run` and `serve` train a task. `--config FILE` "
        "reads the same keys from a TOML file, with a table for each prefix.",
        "```text\nthinwire compare --task digits --set train.lr=0.1 --set gtopk.density=0.001\n```",
        "A key that begins with `train.` or `wire.` holds for all methods. `method.KEY` holds for "
        "every method that has that setting. `NAME.KEY` and `NAME.train.KEY` hold for one method. "
        "A task's tuned recipe takes the place of the defaults below. A key without effect is an "
        "error.",
    ]
    for prefix, cls in (("train", TrainSettings), ("wire", WireSettings)):
        meanings = dict(_entries(inspect.getdoc(cls).partition("Args:\n")[2]))
        rows = [
            f"| `{prefix}.{field.name}` | `{field.default!r}` | {_cell(meanings[field.name])} |"
            for field in dataclasses.fields(cls)
        ]
        table = "\n".join(["| key | default | meaning |", "|---|---|---|", *rows])
        parts += [f"## {prefix}", _summary(cls), table]
    parts += [
        "## method",
        "[The methods' page](methods.md) has each method's keys and their defaults. In a script "
        "they are keyword arguments, and after `--method` they follow colons, as in "
        "`localsgd:every=20`.",
    ]
    return _page(parts)


def _page(parts: list[str]) -> str:
    return "\n\n".join([parts[0], NOTICE, *filter(None, parts[1:])]) + "\n"


def _described(name: str, value: Any, first_user: dict[str, str]) -> list[str]:
    heading = "### " + name.replace("__", r"\_\_")  # or Markdown makes `__version__` bold
    if not _has_docstring(value):
        return [heading, CONSTANTS.get(name) or _constant(value)]
    call = textwrap.fill(f"{name}{_signature(value)}", 100, subsequent_indent="    ")
    parts = [heading, f"```py\n{call}\n```", *_markdown(inspect.getdoc(value) or "", "py")]
    rows = [f"* `{key}{_signature(x)}`: {_summary(x)}" for key, x in _members(value).items()]
    if rows:
        parts.append("Members:\n\n" + "\n".join(rows))
    return [_without_repeats(part, name, first_user) for part in parts]


def _without_repeats(part: str, owner: str, first_user: dict[str, str]) -> str:
    """In a list of arguments or members, only name those that the page has described already."""
    head, _, items = part.partition("\n\n")
    if head not in ("Args:", "Attributes:", "Members:"):
        return part
    by_name = {re.split("[`(]", row)[1]: row for row in items.splitlines()}
    rows, repeated = _once(owner, by_name, first_user)
    return "\n\n".join(filter(None, [head, "\n".join(rows), repeated]))


def _members(value: Any) -> dict[str, Any]:
    """A class's documented public functions and properties, also those of our base classes."""
    ours = filter(_has_docstring, reversed(value.__mro__)) if inspect.isclass(value) else ()
    found = {key: getattr(value, key) for cls in ours for key in vars(cls) if key[0] != "_"}
    return {key: x for key, x in found.items() if _is_documented_member(x)}


def _is_documented_member(value: Any) -> bool:
    return (_has_docstring(value) or isinstance(value, property)) and bool(value.__doc__)


def _has_docstring(value: Any) -> bool:
    ours = getattr(value, "__module__", None) or getattr(value, "__name__", "")
    kind = inspect.isclass(value) or inspect.isroutine(value) or inspect.ismodule(value)
    return kind and ours.startswith("thinwire")


def _constant(value: Any) -> str:
    if type(value).__module__ in ("typing", "types", "collections.abc") or inspect.isclass(value):
        return "A type alias."
    return f"A constant of type `{type(value).__name__}`."


def _summary(value: Any) -> str:
    return " ".join((inspect.getdoc(value) or "").partition("\n\n")[0].split())


def _signature(value: Any) -> str:
    """The arguments without their types, and with those defaults that are plain values."""
    if not (_has_docstring(value) and callable(value)):
        return ""
    try:
        params = inspect.signature(value).parameters.values()
    except ValueError:  # an exception
        return ""
    shown = []
    for param in params:
        plain = param.default is param.empty or isinstance(param.default, _PLAIN)
        default = param.default if plain else ...
        if param.name != "self":
            shown.append(param.replace(annotation=param.empty, default=default))
    return str(inspect.Signature(shown)).replace("=Ellipsis", "=...")


_PLAIN = (str, int, float, type(None))


def _markdown(text: str, language: str) -> list[str]:
    """A docstring's paragraphs: indented ones become code, and Google's sections become lists."""
    found: list[str] = []
    for paragraph in re.split(r"\n\s*\n", inspect.cleandoc(text)):
        head, _, rest = paragraph.partition("\n")
        if _SECTION.match(head) and not head.startswith("Example"):
            items = [f"* `{key}`: {meaning}" for key, meaning in _entries(rest)]
            found.append(f"{head}\n\n" + ("\n".join(items) or " ".join(rest.split())))
        elif paragraph.startswith(("    ", ">>>", "thinwire ")) or _SECTION.match(head):
            code = textwrap.dedent(rest if _SECTION.match(head) else paragraph)
            if found and found[-1].endswith("\n```"):
                found[-1] = f"{found[-1].removesuffix('```')}{code}\n```"
            else:
                found.append(f"```{language}\n{code}\n```")
        else:
            found.append(paragraph)
    return found


def _entries(section: str) -> list[tuple[str, str]]:
    """The `name: meaning` entries of a section."""
    _, *pieces = _ENTRY.split(textwrap.dedent(section))
    return [(key, " ".join(text.split())) for key, text in zip(*[iter(pieces)] * 2, strict=True)]


def _option(param: Any) -> tuple[str, str]:
    """An argument's name, and its row of the table."""
    if isinstance(param, click.Argument):
        name, default = param.metavar or param.name.upper(), ""
    else:
        name = ", ".join([*param.opts, *param.secondary_opts])
        name += f" {param.metavar}" if param.metavar else ""
        default = param.show_default if isinstance(param.show_default, str) else param.default
        default = "" if param.is_flag or default in (None, [], ()) else str(default)
    meaning = param.help or ""
    if param.required:
        meaning += " Required."
    elif default and "Default:" not in meaning:
        meaning += f" Default: `{default}`."
    return name, f"| `{_cell(name)}` | {_cell(meaning)} |"


def _cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")


PAGES = {
    "api.md": api_page,
    "commands.md": commands_page,
    "settings.md": settings_page,
}

if __name__ == "__main__":
    for file, page in PAGES.items():
        (FOLDER / file).write_text(page())
