"""What a program imports, read from its source without running it."""

from __future__ import annotations

import ast
import contextlib
import functools
import itertools
import os
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from importlib.machinery import EXTENSION_SUFFIXES, PathFinder
from pathlib import Path

from thinwire.errors import InputError
from thinwire.hosts._files.mentions import entries_of
from thinwire.hosts._files.uses import Uses, combined, uses_in
from thinwire.run._notebook import read_notebook

_MAX_SOURCE = 4 << 20
_NAMING_FOLDERS = ("sys.path.insert", "sys.path.append", "hydra.main", "hydra.initialize")


@dataclass
class Imports:
    """What the files that were read so far need.

    Attributes:
        files: the user's own Python files, in the order in which they were found.
        modules: all other top-level modules, each with whether it is imported in any case. An
            import inside a function, an `if` or a `try` may never happen.
        texts: the short strings in those files, each with its file.
        names: the functions that those files call, and the keywords that they give.
        imported: the files that an import names. The others only lie in an imported package.
        settings: the folders of Hydra's `config_path`.
        added: The folders that the files put on `sys.path`.
        plain: The files that set values and define no function, as a config.py does.
    """

    files: dict[Path, bool] = field(default_factory=dict)
    modules: dict[str, bool] = field(default_factory=dict)
    texts: dict[tuple[str, Path], None] = field(default_factory=dict)
    names: set[str] = field(default_factory=set)
    imported: set[Path] = field(default_factory=set)
    settings: list[Path] = field(default_factory=list)
    added: dict[Path, None] = field(default_factory=dict)
    plain: set[Path] = field(default_factory=set)
    _stems: Callable[[Path], set[str]] = field(default_factory=lambda: functools.cache(_stems_in))

    def read(self, script: Path, roots: Sequence[Path], *, required: bool = True) -> None:
        """Add a file, and all that it imports from these folders."""
        self._follow([(script, required)], roots)

    def read_module(self, name: str, roots: Sequence[Path], *, required: bool = True) -> bool:
        """Add a module by its dotted name. Returns whether it lies in one of these folders."""
        files = _module_files([*name.split("."), "__main__"], roots)
        self.imported.update(files)
        self._follow([(file, required) for file in files], roots)
        if required:  # the program itself, which needs no function
            self.plain.difference_update(files)
        return bool(files)

    def uses(self, files: Iterable[Path]) -> Uses:
        """What these files do with their strings."""
        return combined(_cached_uses(file, _source_of(file)) for file in files)

    def _follow(self, pending: list[tuple[Path, bool]], roots: Sequence[Path]) -> None:
        while pending:
            file, required = pending.pop(0)
            if file in self.files and self.files[file] >= required:
                continue
            self.files[file] = required
            source = _source_of(file)
            roots = list(dict.fromkeys([*roots, *self._read_calls(source, file)]))
            if file.name == "__init__.py":  # packages load their modules by name, too
                siblings = [*file.parent.glob("*.py"), *file.parent.glob("*/__init__.py")]
                pending += [(sibling, False) for sibling in sorted(siblings)]
            for parts, level, certain in source.imports:
                folders = [*file.parents[level - 1 : level]] if level else [*roots, file.parent]
                # A tool has thousands of imports, and most are of installed packages.
                folders = [folder for folder in folders if parts[0].lower() in self._stems(folder)]
                if files := _module_files(parts, folders):
                    self.imported.update(files)
                    pending += [(module, required and certain) for module in files]
                elif not level:
                    known = self.modules.get(parts[0], False)
                    self.modules[parts[0]] = known or (required and certain)
            self.names.update(source.names)
            self.texts.update(dict.fromkeys((text, file) for text in source.texts))
            if source.is_plain:
                self.plain.add(file)

    def _read_calls(self, source: _Source, file: Path) -> list[Path]:
        """Note Hydra's folders. Returns those that a file seems to put on `sys.path`."""
        folders = []
        for function, call in source.calls:
            if function.startswith("sys.path"):
                computed = _computed(call.args[-1], file, source.values) if call.args else None
                if computed is not None and os.path.isdir(computed):
                    folders.append(Path(os.path.abspath(computed)))
                else:
                    folders += _folders_named(call, [Path.cwd(), *file.parents[:2]])[:1]
                self.added.update(dict.fromkeys(folders))
                continue
            paths = [keyword for keyword in call.keywords if keyword.arg == "config_path"]
            for path in [*call.args[:1], *paths]:
                self.settings += _folders_named(path, [file.parent])
        return folders


class _Source:
    """What one pass over a file's syntax tree finds. See `Imports`.

    Attributes:
        calls: Those that name folders, each with its function.
        values: What is assigned to each variable, if there are such calls.
    """

    def __init__(self, tree: ast.Module):
        nodes = _nodes_of(tree)
        self.imports = list(_imported(tree, nodes))
        values = (node.value for node in nodes if type(node) is ast.Constant)
        self.texts = list(dict.fromkeys(x for x in values if type(x) is str and 0 < len(x) < 256))
        kinds = set(map(type, nodes))
        self.is_plain = bool(kinds & {ast.Assign, ast.AnnAssign}) and ast.FunctionDef not in kinds
        self.names: set[str] = set()
        self.calls: list[tuple[str, ast.Call]] = []
        for call in (node for node in nodes if type(node) is ast.Call):
            function = _dotted(call.func)
            self.names.add(function.rpartition(".")[2])
            self.names.update(keyword.arg for keyword in call.keywords if keyword.arg)
            if function in _NAMING_FOLDERS:
                self.calls.append((function, call))
        self.values: dict[str, ast.expr] = {}
        for node in nodes if self.calls else ():
            if type(node) is ast.Assign and type(node.targets[0]) is ast.Name:
                self.values.setdefault(node.targets[0].id, node.value)


def _source_of(file: Path) -> _Source:
    """A run lists its files twice, and a tool may have hundreds."""
    try:
        with file.open("rb") as stream:
            return _cached_source(file, hash(stream.read(_MAX_SOURCE)))
    except OSError:
        return _Source(_parsed(file))


@functools.lru_cache(maxsize=4096)
def _cached_source(file: Path, _digest: int) -> _Source:
    return _Source(_parsed(file))


@functools.lru_cache(maxsize=4096)
def _cached_uses(file: Path, _source: _Source) -> Uses:
    return uses_in(_nodes_of(_parsed(file)))


def _nodes_of(tree: ast.AST) -> list[ast.AST]:
    """As `ast.walk`, in a third of its time."""
    nodes = [tree]
    for node in nodes:
        for name in node._fields:
            value = getattr(node, name, None)
            if type(value) is list:
                nodes += [item for item in value if isinstance(item, ast.AST)]
            elif name != "ctx" and isinstance(value, ast.AST):
                nodes.append(value)
    return nodes


def _dotted(expression: ast.expr) -> str:
    """The names at an expression's end, such as "sys.path.insert"."""
    names = []
    while isinstance(expression, ast.Attribute):
        names.append(expression.attr)
        expression = expression.value
    return ".".join([getattr(expression, "id", ""), *reversed(names)])


def is_importable_from(folder: Path, name: str) -> bool:
    """Whether any script finds this module of the working folder, wherever that script lies.
    PYTHONPATH and an editable installation have that effect."""
    entries = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    if any(Path(os.path.abspath(entry)) == folder for entry in entries):
        return True
    # The launcher has put the working folder first for itself.
    path = list(itertools.dropwhile(lambda x: Path(os.path.abspath(x)) == folder, sys.path))
    for finder in sys.meta_path:
        if spec := finder.find_spec(name, path if finder is PathFinder else None):
            places = spec.submodule_search_locations or [spec.origin or ""]
            return any(Path(place).parent == folder for place in places)
    return False


def opening_of(script: Path, roots: Sequence[Path]) -> ast.Module:
    """A script's first statements, as far as they need none of its files and may run twice.

    They import modules that don't lie in `roots`, or set environment variables to constants.
    """

    def belongs(statement: ast.stmt) -> bool:
        match statement:
            case ast.Import() | ast.ImportFrom(level=0):
                names = _imported(ast.Module([statement], []), [statement])
                return not any(_module_files(parts, roots) for parts, _, _ in names)
            case ast.Assign([ast.Subscript(table, ast.Constant())], ast.Constant()):
                return ast.unparse(table) == "os.environ"
            case ast.Expr(ast.Call(function, [ast.Constant(), ast.Constant()], [])):
                return ast.unparse(function) == "os.environ.setdefault"
        return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)

    return ast.Module(list(itertools.takewhile(belongs, _parsed(script).body)), [])


def _computed(node: ast.expr, file: Path, values: dict[str, ast.expr]) -> str | None:
    """The path that an expression in a file makes of `__file__` and strings; None for any other.

    >>> code = ast.parse("str(Path(__file__).resolve().parents[1] / 'lib')", mode="eval").body
    >>> Path(_computed(code, Path("/a/b/t.py"), {})).parts[-2:]
    ('a', 'lib')
    """

    def joined(operands: Sequence[ast.expr], levels: int = 0) -> str | None:
        parts = [_computed(operand, file, values) for operand in operands]
        if not parts or None in parts:
            return None
        return os.path.normpath(os.path.join("", *filter(None, parts), *[".."] * levels))

    match node:
        case ast.Constant(str(text)):
            return text
        case ast.Name("__file__"):
            return str(file)
        case ast.Name(name) if name in values:
            others = {key: value for key, value in values.items() if key != name}
            return _computed(values[name], file, others)
        case ast.Attribute(_, "pardir"):
            return ".."
        case ast.Attribute(path, "parent"):
            return joined([path], 1)
        case ast.Subscript(ast.Attribute(path, "parents"), ast.Constant(int(index))):
            return joined([path], min(index, 99) + 1)
        case ast.BinOp(left, ast.Div(), right):
            return joined([left, right])
        case ast.BinOp(left, ast.Add(), ast.Constant(str(text))):
            return joined([left, ast.Constant(text.lstrip("/\\"))])
        case ast.Call(function, arguments):
            name = _dotted(function).rpartition(".")[2]
            if name in ("getcwd", "cwd"):
                return os.getcwd()
            if name in ("resolve", "absolute", "as_posix") and isinstance(function, ast.Attribute):
                return joined([function.value])
            if name in ("dirname", "join", "abspath", "realpath", "normpath", "Path", "str"):
                return joined(arguments, 1 if name == "dirname" else 0)
    return None


def _folders_named(expression: ast.AST, bases: Sequence[Path]) -> list[Path]:
    """The existing folders that an expression's strings name, joined in their order."""
    constants = [node for node in ast.walk(expression) if isinstance(node, ast.Constant)]
    constants.sort(key=lambda node: (node.lineno, node.col_offset))
    parts = [node.value.strip("/") for node in constants if isinstance(node.value, str)]
    folders = [base.joinpath(*parts) for base in bases if parts]
    return [Path(os.path.abspath(folder)) for folder in folders if os.path.isdir(folder)]


def _parsed(file: Path) -> ast.Module:
    """A file that Python can't read has no imports. Its rank will say what is wrong with it."""
    failures = OSError, SyntaxError, ValueError, RecursionError, MemoryError, InputError
    with contextlib.suppress(*failures), warnings.catch_warnings(action="ignore"):
        if file.suffix.lower() == ".ipynb":
            return ast.parse(read_notebook(file).source)
        if file.stat().st_size <= _MAX_SOURCE:
            return ast.parse(file.read_bytes())
    return ast.Module([], [])


def _imported(tree: ast.Module, nodes: Sequence[ast.AST]) -> Iterator[tuple[list[str], int, bool]]:
    """Each imported name's parts, its number of leading dots, and whether it always runs."""
    top = {id(node) for node in tree.body}
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from ((alias.name.split("."), 0, id(node) in top) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = node.module.split(".") if node.module else []
            yield from (([*base, alias.name], node.level, id(node) in top) for alias in node.names)
        elif isinstance(node, ast.Call) and _dotted(node.func).endswith("import_module"):
            name = getattr(node.args[0], "value", None) if node.args else None
            if isinstance(name, str) and all(map(str.isidentifier, name.split("."))):
                yield name.split("."), 0, False


def _module_files(parts: Sequence[str], roots: Sequence[Path]) -> list[Path]:
    """The files that importing a name would run, from the first folder that has any."""
    for folder in roots:
        files = []
        for part in parts:
            if (package := folder / part / "__init__.py").is_file():
                files.append(package)
            elif (module := folder / f"{part}.py").is_file():
                files.append(module)
                break
            elif compiled := _compiled(folder, part):
                files += compiled
                break
            if not (folder := folder / part).is_dir():
                break
        if files:
            return files
    return []


def _stems_in(folder: Path) -> set[str]:
    return {name.partition(".")[0] for name in entries_of(folder)}


def _compiled(folder: Path, name: str) -> list[Path]:
    """A module's builds for this Python."""
    files = (folder / f"{name}{suffix}" for suffix in EXTENSION_SUFFIXES)
    return [file for file in files if os.path.isfile(file)]
