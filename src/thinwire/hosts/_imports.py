"""What a program imports, read from its source without running it."""

from __future__ import annotations

import ast
import contextlib
import warnings
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

_MAX_SOURCE = 4 << 20


@dataclass
class Imports:
    """What the files that were read so far need.

    Attributes:
        files: the user's own Python files, in the order in which they were found.
        modules: all other top-level modules, each with whether it is imported in any case. An
            import inside a function, an `if` or a `try` may never happen.
        texts: the short strings in those files, each with the first file that has it.
    """

    files: dict[Path, bool] = field(default_factory=dict)
    modules: dict[str, bool] = field(default_factory=dict)
    texts: dict[str, Path] = field(default_factory=dict)

    def read(self, script: Path, roots: Sequence[Path], *, required: bool = True) -> None:
        """Add a file, and all that it imports from these folders."""
        self._follow([(script, required)], roots)

    def read_module(self, name: str, roots: Sequence[Path], *, required: bool = True) -> bool:
        """Add a module by its dotted name. Returns whether it lies in one of these folders."""
        files = _module_files([*name.split("."), "__main__"], roots)
        self._follow([(file, required) for file in files], roots)
        return bool(files)

    def _follow(self, pending: list[tuple[Path, bool]], roots: Sequence[Path]) -> None:
        while pending:
            file, required = pending.pop(0)
            if file in self.files and self.files[file] >= required:
                continue
            self.files[file], tree = required, _parsed(file)
            if file.name == "__init__.py":  # packages load their modules by name, too
                siblings = [*file.parent.glob("*.py"), *file.parent.glob("*/__init__.py")]
                pending += [(sibling, False) for sibling in sorted(siblings)]
            for parts, level, certain in _imported(tree):
                folders = [*file.parents[level - 1 : level]] if level else [*roots, file.parent]
                if files := _module_files(parts, folders):
                    pending += [(module, required and certain) for module in files]
                elif not level:
                    known = self.modules.get(parts[0], False)
                    self.modules[parts[0]] = known or (required and certain)
            for node in ast.walk(tree):
                value = node.value if isinstance(node, ast.Constant) else None
                if isinstance(value, str) and 0 < len(value) < 256:
                    self.texts.setdefault(value, file)


def _parsed(file: Path) -> ast.Module:
    """A file that Python can't read has no imports. Its rank will say what is wrong with it."""
    failures = OSError, SyntaxError, ValueError, RecursionError, MemoryError
    with contextlib.suppress(*failures), warnings.catch_warnings(action="ignore"):
        if file.stat().st_size <= _MAX_SOURCE:
            return ast.parse(file.read_bytes())
    return ast.Module([], [])


def _imported(tree: ast.Module) -> Iterator[tuple[list[str], int, bool]]:
    """Each imported name's parts, its number of leading dots, and whether it always runs."""
    top = {id(node) for node in tree.body}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((alias.name.split("."), 0, id(node) in top) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = node.module.split(".") if node.module else []
            yield from (([*base, alias.name], node.level, id(node) in top) for alias in node.names)
        elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith("import_module"):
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
            if not (folder := folder / part).is_dir():
                break
        if files:
            return files
    return []
