"""The support table: what a training script does, and whether it works, read off the tests' marks.

    @pytest.mark.support("The model", "copy.deepcopy after distribute", "works")

A row says *works*, or *refused* where the run stops before its first step and says why.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

__all__ = ["AREAS", "OUTCOMES", "Row", "rows", "support_page"]

TESTS = Path(__file__).parents[1] / "tests"

AREAS = (
    "Data",
    "The model",
    "The training step",
    "Checkpoints",
    "Frameworks",
    "Starting and ending",
    "Machines and networks",
)
"""In the order of the page."""

OUTCOMES = ("works", "refused")

HEAD = """\
# What your script may do

<!-- Written by `make docs` from the marks of the tests: change those, not this page. -->

*Works*: tested, with the result of the plain script, or of DistributedDataParallel where there are
several ranks. *Refused*: the run stops before its first step, or at the call, and says why and what
to do instead. Each case links to its test. `pytest -m support` runs them all, and prints this page.
"""


class Row(NamedTuple):
    """A line of the table, and the test that holds it."""

    area: str
    what: str
    outcome: str
    file: str
    test: str


def rows() -> list[Row]:
    """All marks of the tests, by area, then in the order of files and lines."""
    found = [row for path in sorted(TESTS.rglob("test_*.py")) for row in _marked(path)]
    return sorted(found, key=lambda row: AREAS.index(row.area))


def _marked(path: Path) -> Iterator[Row]:
    file = path.relative_to(TESTS.parent).as_posix()
    text = path.read_text()
    if "mark.support(" not in text:
        return
    tree = ast.parse(text)
    constants = {
        ast.unparse(node.targets[0]): node.value.value
        for node in tree.body
        if isinstance(node, ast.Assign) and isinstance(node.value, ast.Constant)
    }
    for function in ast.walk(tree):
        if not isinstance(function, ast.FunctionDef):
            continue
        for decorator in function.decorator_list:
            for node in ast.walk(decorator):
                if isinstance(node, ast.Call) and ast.unparse(node.func) == "pytest.mark.support":
                    area, what, outcome = (
                        constants[arg.id] if isinstance(arg, ast.Name) else ast.literal_eval(arg)
                        for arg in node.args
                    )
                    yield Row(str(area), str(what), str(outcome), file, function.name)


def support_page() -> str:
    """The whole text of docs/reference/support.md."""
    parts, all_rows = [HEAD], rows()
    for area in AREAS:
        parts.append(f"## {area}\n")
        for outcome in OUTCOMES:
            own = [row for row in all_rows if (row.area, row.outcome) == (area, outcome)]
            if own:
                lines = [f"* [{row.what}](../../{row.file})" for row in own]
                parts.append("\n".join([f"{outcome.capitalize()}:\n", *lines, ""]))
    return "\n".join([*parts, _methods()])


def _methods() -> str:
    """Which method runs where, by the rules that refuse it."""
    from thinwire.loop.core._refuse import why_not_in_loops
    from thinwire.loop.hooks._buckets import by_buckets
    from thinwire.methods import METHODS

    methods = {name: cls() for name, cls in METHODS.items()}
    paced = {name: cls for name, cls in METHODS.items() if "pace" in cls.__dataclass_fields__}
    methods |= {f"{name}:pace=speed": cls(pace="speed") for name, cls in paced.items()}
    groups: dict[str, list[str]] = {}
    for name, method in methods.items():
        cells = ["yes"] * 4 + [""]
        if reason := why_not_in_loops(method, 2):
            cells = ["no"] * 4 + [reason.removeprefix(f"{method}: ")]
        elif method.paced:
            cells = ["`tw.rounds`", "`tw.rounds`", "yes", "no", "Lightning counts equal steps"]
        elif by_buckets(method):
            cells[-1] = "in frameworks, the published forms use DDP's buckets"
        elif method.traits.kind == "overlapped" and not method.exact:
            cells[-1] = "with a GradScaler it sends after backward"
        elif method.traits.momentum == "method":
            cells[-1] = "the optimizer must be SGD without momentum"
        groups.setdefault(" | ".join(cells), []).append(f"`{name}`")
    lines = [f"| {', '.join(names)} | {cells} |" for cells, names in groups.items()]
    head = "| method | own loop | DDP, Accelerate, Fabric | Trainer | Lightning | note |"
    return "\n".join(["## Which method runs where\n", head, "|---" * 6 + "|", *lines, ""])
