"""What a joiner gets: the files that a command names, and that command with the joiner's paths."""

from __future__ import annotations

import contextlib
import glob
import hashlib
import json
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import yaml

from thinwire._base.files import read_text
from thinwire._base.observing import tell
from thinwire.errors import InputError
from thinwire.hosts._imports import Imports
from thinwire.hosts._listing import some
from thinwire.hosts._messages import File, Package
from thinwire.hosts._packages import packages_of
from thinwire.hosts._selection import Selection, is_text, is_written_by_training
from thinwire.run.program import Program
from thinwire.units import format_size

_OUTPUT = re.compile(
    r"o|out|output|dirpath"
    r"|(.*_)?(out|outputs?|save|export|default_root)_?(dir|directory|folder|path|file)"
)
"""The names of options and keys whose values a run writes to."""

_LIKELY_OUTPUT = re.compile(
    r"(.*_)?(logs?|logging|checkpoints?|ckpt|results?|work|cache)_?(dir|directory|folder)"
)
"""Those that some scripts read from, so that `--send` may overrule the guess."""

_SLOW_BYTES, _SLOW_FILES = 10**9, 20_000

_MAX_SETTINGS = {".yaml": 1 << 20, ".yml": 1 << 20, ".json": 1 << 16}
"""Bytes up to which a file is read as settings. A larger one is data."""


@dataclass(frozen=True, kw_only=True)
class Bundle:
    """All that a joiner needs to run a command.

    Args:
        command: the program and its arguments, as the joiner is to give them.
        options: the options of `thinwire run` that the joiner's ranks get.
        files: what is sent.
        sources: for each file its path here, or its bytes if paths in it were rewritten.
        packages: what the program imports.
        remarks: lines on what is not sent.
    """

    command: list[str]
    options: list[str] = field(default_factory=list)
    files: list[File] = field(default_factory=list)
    sources: list[Path | bytes] = field(default_factory=list)
    packages: list[Package] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)


def make_bundle(
    command: Sequence[str],
    send: Sequence[str] = (),
    out: Path | None = None,
    *,
    options: Sequence[str] = (),
    files: bool = True,
) -> Bundle:
    """Find what a command needs in and around the working folder.

    Args:
        command: a script, `-m` and a module, or a tool's name; then its arguments.
        send: further files, folders or patterns.
        out: the folder of thinwire's own record.
        options: for the joiner's `thinwire run`. A method among them may be a local module.
        files: False to find the packages only.

    Raises:
        InputError: the program or something of `send` may not be sent, a file can't be read, or
            there is too much.
    """
    if odd := [word for word in command if not is_text(word)]:
        raise InputError(f"the argument {odd[0]!r} is not valid text, so it can't be sent")
    try:
        collector = _Collector(Selection(Path.cwd()), files)
        return collector.collect(command, options, send, out)
    except OSError as error:
        raise InputError(f"{error.filename} can't be read to be sent: {error.strerror}") from None


class _Collector:
    def __init__(self, selection: Selection, with_files: bool):
        self._selection, self._root, self._with_files = selection, selection.root, with_files
        self._imports = Imports()
        self._roots = [self._root]
        self._asked: dict[Path, str] = {}
        self._inputs: dict[Path, None] = {}
        self._settings: dict[Path, bytes | None] = {}

    def collect(
        self, command: Sequence[str], options: Sequence[str], send: Sequence[str], out: Path | None
    ) -> Bundle:
        selection = self._selection
        if out is not None:
            selection.add_output(selection.absolute(out))
        self._asked = {path: f"--send {text}" for text in send for path in self._demanded(text)}
        program = self._program(command)
        rewritten = [*program, *self._arguments(command[len(program) :])]
        options = [self._method(word) if ":" in word else word for word in options]
        if not self._with_files:
            return Bundle(command=[], options=options, packages=packages_of(self._imports.modules))
        demanded = dict(self._asked)
        if (script := selection.absolute(command[0])) in self._imports.files:
            demanded[script] = command[0]
        for path, given in demanded.items():
            if reason := selection.add(path):
                raise InputError(
                    f"{given}: this is never sent ({reason}). Copy what the other machines need "
                    f"to a visible place in {self._root}"
                )
            self._read_inside(path)
        for path in self._inputs:
            selection.add(path)
        for path in self._imports.files:
            selection.add(path)
        names = sorted(selection.files)
        if selection.size > _SLOW_BYTES or len(names) > _SLOW_FILES:
            tell(f"reading {len(names):,} files, {format_size(selection.size)}, for their digests")
        sources = [self._settings.get(selection.files[n]) or selection.files[n] for n in names]
        return Bundle(
            command=rewritten,
            options=options,
            files=list(map(_described, names, sources)),
            sources=sources,
            packages=packages_of(self._imports.modules),
            remarks=self._remarks(),
        )

    def _program(self, command: Sequence[str]) -> list[str]:
        """Read the program's imports. Returns the words that start it on a joiner."""
        if (program := Program.of(command)).is_module:
            if not self._imports.read_module(program.target, self._roots):
                self._imports.modules[program.target.partition(".")[0]] = True
            return list(command[:2])
        if tool := program.tool:
            self._imports.modules[tool.module.partition(".")[0]] = True
            return [tool.name]
        script = self._selection.absolute(command[0])
        # Scripts put the folders above them on sys.path by hand, or rely on PYTHONPATH.
        above = [folder for folder in script.parents if folder.is_relative_to(self._root)]
        self._roots = list(dict.fromkeys([script.parent, *above, self._root]))
        self._imports.read(script, self._roots)
        return [self._selection.name_of(script)]

    def _method(self, text: str) -> str:
        """Note the user's own method, as in mine:Method or mine.py:Method:every=2."""
        if file := re.match(r"(.+\.py)(:.*)", text):
            return self._value("", file[1]) + file[2]
        named = re.match(r"([\w.]+):\w+(:|$)", text)
        if named and not self._imports.read_module(named[1], [self._root]):
            self._imports.modules[named[1].partition(".")[0]] = True
        return text

    def _demanded(self, text: str) -> list[Path]:
        path = self._selection.absolute(text)
        if paths := [path] if os.path.lexists(path) else self._matches(path):
            return paths
        raise InputError(f"--send {text}: there is no such file or folder in {self._root}")

    def _read_inside(self, path: Path) -> None:
        if path.suffix == ".py":
            self._imports.read(path, [*self._roots, path.parent], required=False)
        elif path.suffix.lower() in _MAX_SETTINGS and path not in self._settings:
            self._settings[path] = None
            self._settings[path] = self._rewritten_settings(path)

    def _arguments(self, words: Sequence[str]) -> Iterator[str]:
        key = ""
        for word in words:
            if pair := re.fullmatch(r"([-+]*[\w.-]+=)(.*)", word, re.S):
                yield pair[1] + self._value(pair[1], pair[2])
                key = ""
            elif word.startswith("-"):
                yield (key := word)
            else:
                yield self._value(key, word)
                key = "" if _is_output(key) else key

    def _value(self, key: str, text: str, beside: Path | None = None) -> str:
        """Note what a value names, and return it as the joiner needs it."""
        if not text or len(text) > 1024 or re.search(r"[\0\n]|://", text):
            return text
        selection = self._selection
        path = selection.absolute(text)
        if key.strip("-=") in ("dataset", "eval_dataset"):
            self._take(self._catalogued(text))
        if _is_output(key):
            if _is_output(key, [_OUTPUT]) or not any(x.is_relative_to(path) for x in self._asked):
                selection.add_output(path)
            if _is_data(path) and selection.why_not(path):
                self._inputs[path] = None  # only to be named among what is not sent
            return (
                self._translated(text, path) if not os.path.exists(path) or _is_data(path) else text
            )
        if paths := [path] if _is_data(path) else self._matches(path):
            self._take(paths)
            # What is not sent, such as a model in ~/.cache, may be at the same place on the joiner.
            return text if all(map(selection.is_private, paths)) else self._translated(text, path)
        if beside is not None and _is_data(neighbour := selection.absolute(text, beside)):
            self._take([neighbour])
        elif "," in text:
            return ",".join(self._value(key, part, beside) for part in text.split(","))
        elif re.fullmatch(r"\w+(\.\w+)*[.:]\w+", text):  # a class, as in Lightning's class_path
            self._imports.read_module(text.replace(":", "."), self._roots, required=False)
        elif re.match(r"(~|\.\.|\w:)?[/\\]", text) and _could_be_made(path):
            return self._translated(text, path)
        return text

    def _matches(self, pattern: Path) -> list[Path]:
        """The files of a pattern such as data/*.json."""
        fixed = next(
            path for path in (pattern, *pattern.parents) if not re.search("[*?]", str(path))
        )
        rest = pattern.relative_to(fixed)
        if fixed == pattern or not os.path.isdir(fixed):
            return []
        if fixed == self._root and not re.search(r"\w", str(rest)):  # a setting's "all"
            return []
        if len(rest.parts) > 1 and self._selection.why_not(fixed):  # as long as a disk is large
            return []
        names = glob.glob(str(rest), root_dir=fixed, recursive=True)
        return [fixed / name for name in sorted(names) if _is_data(fixed / name)]

    def _catalogued(self, names: str) -> list[Path]:
        """LLaMA-Factory finds the files of its data sets in a catalogue, by their names."""
        catalogue = self._root / "data" / "dataset_info.json"
        with contextlib.suppress(OSError, ValueError, AttributeError, TypeError):
            entries = json.loads(catalogue.read_bytes())
            named = [entries[name] for name in map(str.strip, names.split(",")) if name in entries]
            files = [
                self._selection.absolute(x.get("file_name", catalogue.name), catalogue.parent)
                for x in named
            ]
            self._settings.setdefault(catalogue, None)  # it also names all other data sets
            return [catalogue, *filter(_is_data, files)] if named else []
        return []

    def _take(self, paths: Sequence[Path]) -> None:
        for path in paths:
            self._inputs[path] = None
            if path.is_file() and not self._selection.why_not(path):
                self._read_inside(path)

    def _translated(self, text: str, path: Path) -> str:
        """A relative path that stays inside the working folder is the same on every system."""
        is_portable = not re.search(r"^[/~]|^\w:|\.\.", text) and (
            os.sep == "/" or os.sep not in text
        )
        # A bare "/" or "~" may be a separator, and is never sent if it is a folder.
        if is_portable or not re.search(r"\w", text):
            return text
        return self._selection.name_of(path) + "/" * text.endswith(("/", os.sep))

    def _rewritten_settings(self, path: Path) -> bytes | None:
        """Note what a file of settings names. Returns its new text, if a path in it has changed."""
        with contextlib.suppress(InputError, yaml.YAMLError, RecursionError):
            if path.stat().st_size > _MAX_SETTINGS[path.suffix.lower()]:
                return None
            text = read_text(path)
            tree = yaml.compose(text.replace("\t", " "), yaml.SafeLoader)
            if not isinstance(tree, yaml.MappingNode):  # a list of records is data
                return None
            changes: dict[tuple[int, int], str] = {}
            for key, node in _scalars(tree, "", set()):
                if (value := self._value(key, node.value, path.parent)) != node.value:
                    old = text[(start := node.start_mark.index) : node.end_mark.index]
                    anchor = re.match(r"([&!]\S*\s+)*", old)
                    start += anchor.end() if anchor else 0
                    line_end = old[len(old.rstrip()) :]
                    quoted = json.dumps(value, ensure_ascii=False)
                    changes[start, node.end_mark.index] = quoted + line_end
            for (start, end), value in sorted(changes.items(), reverse=True):
                text = text[:start] + value + text[end:]
            return text.encode() if changes else None
        return None

    def _remarks(self) -> list[str]:
        selection = self._selection
        by_reason: dict[str, list[str]] = {}
        for path, reason in selection.left_out.items():
            by_reason.setdefault(reason, []).append(self._shown(path))
        remarks = [f"not sent ({reason}): {some(paths)}" for reason, paths in by_reason.items()]
        folders = {name.rpartition("/")[0] for name in selection.files}
        sent = {*selection.files, *folders}
        sent |= {parent.as_posix() for folder in folders for parent in Path(folder).parents}
        mentioned = [
            text
            for text in self._imports.texts
            if re.fullmatch(r"[^\0\n]*\w[^\0\n]*", text)
            and _is_data(path := selection.absolute(text))
            and selection.name_of(path) not in sent
            and not selection.why_not(path)
            and not is_written_by_training(path)
        ]
        if mentioned:
            remarks.append(
                f"not sent (named only inside the code; --send adds it): {some(mentioned)}"
            )
        return remarks

    def _shown(self, path: Path) -> str:
        return str(path.relative_to(self._root) if path.is_relative_to(self._root) else path)


def _is_output(key: str, patterns: Sequence[re.Pattern[str]] = (_OUTPUT, _LIKELY_OUTPUT)) -> bool:
    name = key.strip("-+=").rpartition(".")[2].lower().replace("-", "_")
    return any(pattern.fullmatch(name) for pattern in patterns)


def _is_data(path: Path) -> bool:
    """Whether it is a file or a folder, and no device. Any text may be asked about."""
    return os.path.isfile(path) or os.path.isdir(path)


def _could_be_made(path: Path) -> bool:
    """Whether it may be a path that the run writes, and not a text such as "/v1/chat"."""
    known = any(os.path.isdir(folder) for folder in path.parents[:-1])
    return known and not os.path.lexists(path)


def _scalars(node: yaml.Node, key: str, seen: set[int]) -> Iterator[tuple[str, yaml.ScalarNode]]:
    """Each text in a document once, with its key. Aliases would otherwise multiply them."""
    if id(node) in seen:
        return
    seen.add(id(node))
    if isinstance(node, yaml.MappingNode):
        for name, value in node.value:
            yield from _scalars(value, name.value if isinstance(name.value, str) else "", seen)
    elif isinstance(node, yaml.SequenceNode):
        for value in node.value:
            yield from _scalars(value, key, seen)
    elif isinstance(node, yaml.ScalarNode) and node.tag.endswith(":str"):
        yield key, node


def _described(name: str, source: Path | bytes) -> File:
    if isinstance(source, bytes):
        return File(name, len(source), hashlib.sha256(source).hexdigest())
    with source.open("rb") as stream:
        digest = hashlib.file_digest(stream, "sha256").hexdigest()
        return File(name, stream.tell(), digest)
