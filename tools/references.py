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
from thinwire._base.patches import REGISTRY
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

_MIN_SHARED_OPTIONS = 3
"""For fewer options, a link to another command would cost a reader more than it saves."""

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
    for task, source, entries in sections:
        parts += [f"## {task}", source]
        for name, value in entries:
            parts += _described(name, value)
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
        parts += [f"## {name}", *_markdown(command.help or "", "text")]
        rows = [_option(p) for p in command.params if not getattr(p, "hidden", False)]
        parts += _arguments(name, rows, first_user)
    return _page(parts)


def _arguments(name: str, rows: list[str], first_user: dict[str, str]) -> list[str]:
    """A command's table. Options that it shares with an earlier command are only named.

    `first_user` has the first command with each row, and gets this command's new rows.
    """
    by_command: dict[str, list[str]] = {}
    for row in rows:
        if row.startswith("| `-"):
            by_command.setdefault(first_user.setdefault(row, name), []).append(row)
    lines = []
    for command, same_rows in by_command.items():
        if command != name and len(same_rows) >= _MIN_SHARED_OPTIONS:
            rows = [row for row in rows if row not in same_rows]
            options = ", ".join(row.split(" | ")[0].removeprefix("| ") for row in same_rows)
            lines.append(f"As for [`{command}`](#{_anchor(command)}): {options}.")
    table = "\n".join(["| argument | default | meaning |", "|---|---|---|", *rows])
    return [table if rows else "", *lines]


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


def _described(name: str, value: Any) -> list[str]:
    heading = "### " + name.replace("__", r"\_\_")  # or Markdown makes `__version__` bold
    if not _has_docstring(value):
        return [heading, CONSTANTS.get(name) or _constant(value)]
    call = textwrap.fill(f"{name}{_signature(value)}", 100, subsequent_indent="    ")
    parts = [heading, f"```py\n{call}\n```", *_markdown(inspect.getdoc(value) or "", "py")]
    rows = [f"* `{key}{_signature(x)}`: {_summary(x)}" for key, x in _members(value).items()]
    return [*parts, *(["Members:", "\n".join(rows)] if rows else [])]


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


def torch_page() -> str:
    """The page on patches, with the registry's tables between its two marks."""
    importlib.import_module("thinwire.integrations.transformers")  # which registers rows, too
    importlib.import_module("thinwire.hosts._share.quiet")
    importlib.import_module("thinwire.hosts._share.overlay")
    start, end = "<!-- patches: written by tools/references.py -->", "<!-- end of patches -->"
    before, _, rest = (FOLDER / "../internals/torch.md").read_text().partition(start)
    missing = {"raise": "an error", "warn": "a warning", "skip": "nothing to change"}
    lines = []
    # A joiner's modules add their situations in whichever order they are imported.
    joiners = sorted(situation for situation in REGISTRY if situation.startswith("On a joiner"))
    for situation in [*(x for x in REGISTRY if x not in joiners), *joiners]:
        rows = REGISTRY[situation]
        lines += ["", f"### {situation}", "", "| of | what | why | if a release lacks it |"]
        lines.append("|---|---|---|---|")
        for row in rows:
            names = ", ".join(f"`{name}`" for name in row.names.split())
            lines.append(f"| `{row.owner}` | {names} | {row.why} | {missing[row.if_missing]} |")
    return "\n".join([before + start, *lines, "", end + rest.partition(end)[2]])


def _option(param: Any) -> str:
    if isinstance(param, click.Argument):
        name, default = param.metavar or param.name.upper(), ""
    else:
        name = ", ".join([*param.opts, *param.secondary_opts])
        name += f" {param.metavar}" if param.metavar else ""
        default = param.show_default if isinstance(param.show_default, str) else param.default
        default = "" if param.is_flag or default in (None, [], ()) else str(default)
    default = "required" if param.required else default and f"`{default}`"
    return f"| `{_cell(name)}` | {_cell(default)} | {_cell(param.help or '')} |"


def _cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")


PAGES = {
    "api.md": api_page,
    "commands.md": commands_page,
    "settings.md": settings_page,
    "../internals/torch.md": torch_page,
}

if __name__ == "__main__":
    for file, page in PAGES.items():
        (FOLDER / file).write_text(page())
