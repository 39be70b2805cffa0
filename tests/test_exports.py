"""A package exports what the user docs show or the product imports from it, and nothing else.

Every other name stays in its own module, where it is free to change.
"""

from __future__ import annotations

import ast
import pkgutil
import re
from functools import cache
from pathlib import Path

import pytest

from thinwire.methods import Method
from thinwire.tasks import Task

REPO = Path(__file__).parents[1]
SOURCES = {
    ".".join(path.relative_to(REPO / "src").with_suffix("").parts): path.read_text()
    for path in sorted((REPO / "src/thinwire").rglob("*.py"))
}
WITH_EXPORTS = [name for name, text in SOURCES.items() if re.search("^__all__", text, re.M)]
PACKAGES = [name.removesuffix(".__init__") for name in WITH_EXPORTS if name.endswith("__init__")]

LISTS_WITH_A_JOB = {
    "thinwire.loop.interface": "it is what other packages may use of the loop",
    "thinwire.compress._numba": "a test checks that each listed kernel is compiled once",
}
"""The modules that have an `__all__` although no page names them."""

_IMPORT = re.compile(r"^ *(>>> )?from (thinwire[\w.]*) import (\([^)]*\)|[\w, ]+)", re.MULTILINE)


@cache
def user_docs() -> dict[str, str]:
    """The code of each page and example: its blocks, and what stands between backticks."""
    pages = [REPO / "README.md", REPO / "SECURITY.md", *REPO.glob("examples/*.md")]
    pages += [
        page
        for page in REPO.glob("docs/**/*.md")
        if page.name != "design.md" and "internals" not in page.relative_to(REPO).parts
    ]
    code = {path: path.read_text() for path in REPO.glob("examples/*.py")}
    for page in pages:
        code[page] = "\n".join(re.findall(r"```py.*?```|`[^`\n]+`", page.read_text(), re.S))
    return {path.relative_to(REPO).as_posix(): text for path, text in sorted(code.items())}


def imports(text: str, *, with_doctests: bool) -> list[tuple[str, str, str]]:
    """The module, the name and the local name of all that a text imports from thinwire."""
    return [
        (module, name, alias or name)
        for prompt, module, names in _IMPORT.findall(text)
        if with_doctests or not prompt
        for name, alias in re.findall(r"(\w+)(?: as (\w+))?", re.sub("#.*", "", names))
    ]


@cache
def used_by_the_product() -> set[str]:
    """The full names that the source imports, or takes as attributes of an imported package."""
    used = set()
    for text in SOURCES.values():
        for module, name, local_name in imports(text, with_doctests=False):
            used.add(path := f"{module}.{name}")
            if path in PACKAGES:
                attributes = re.findall(rf"(?<![\w.]){local_name}\.(\w+)", text)
                used.update(f"{path}.{attribute}" for attribute in attributes)
    return used


def is_shown(package: str, name: str) -> bool:
    """Whether one page has both names. Prose often says the package once, and then lists names."""
    return any(
        re.search(rf"{re.escape(package)}\b", code) and re.search(rf"\b{name}\b", code)
        for code in user_docs().values()
    )


def is_typed_by_users(value: object) -> bool:
    """Records and checkpoints store a method or a task as it was given, also as `module:Class`."""
    is_class = isinstance(value, type) and issubclass(value, (Method, Task))
    return is_class and not value.__name__.startswith("Abstract")


@pytest.mark.parametrize("package", PACKAGES)
def test_a_package_exports_only_what_is_documented_or_used(package: str):
    listed = re.search(r"^__all__ = (\[.*?\])", SOURCES[f"{package}.__init__"], re.M | re.S)
    needless = [
        name
        for name in ast.literal_eval(listed[1])
        if f"{package}.{name}" not in used_by_the_product()
        and not is_shown(package, name)
        and not is_typed_by_users(pkgutil.resolve_name(f"{package}:{name}"))
    ]
    assert needless == [], "document these, or take them out of the package's __init__.py"


def test_only_documented_modules_list_their_names():
    everything = "\n".join(user_docs().values())
    undocumented = [
        module
        for module in WITH_EXPORTS
        if not module.endswith("__init__") and not re.search(rf"{module}\b", everything)
    ]
    assert sorted(undocumented) == sorted(LISTS_WITH_A_JOB)


@pytest.mark.slow
def test_every_name_that_the_user_docs_show_exists():
    missing = []
    for page, code in user_docs().items():
        paths = re.findall(r"(?<![\w./-])(?:thinwire|tw)((?:\.[A-Za-z_]\w*)+)", code)
        shown = [f"{module}:{name}" for module, name, _ in imports(code, with_doctests=True)]
        shown += [f"thinwire{path}" for path in paths]
        for path in dict.fromkeys(shown):
            try:
                pkgutil.resolve_name(path)
            except (AttributeError, ImportError):
                missing.append(f"{page}: {path}")
    assert missing == []
