"""What the layout promises: who may import whom."""

from __future__ import annotations

import ast
import importlib.util
import re
import runpy
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

SRC = Path(__file__).parents[1] / "src"
ROOT = SRC / "thinwire"
FILES = sorted(ROOT.rglob("*.py"))

GROUPS = {
    "foundations": ("_version", "errors", "seeds", "_base", "extras", "optim"),
    "communication and records": (
        *("cluster", "energy", "wire", "report", "collectives", "_frameworks", "_process_groups"),
        *("checkpoints", "compress", "coded"),
    ),
    "algorithms": ("schedule", "worker", "gossip", "methods", "tasks", "models"),
    "advice": ("planner",),
    "training on ranks": ("loop", "integrations", "run"),
    "sharing a script": ("share", "hosts"),
    "images": ("vision", "federated", "skin"),
    "entry points": ("testing", "api", "cli", "__main__"),
}
"""The groups of packages that docs/design.md shows, lowest first."""

LAYERS = tuple(package for packages in GROUPS.values() for package in packages)
"""Lowest first: each may import those before it. Only the command line may use `testing`."""

PARTS = {
    "collectives": ("", "_backend"),
    "planner": ("bench", "placement", "", "measure"),
    "run": ("elastic", "split", "", "serve"),
    "api": ("reproduce", ""),
}
"""The parts of these packages that stand by themselves, lowest first. "" is all the rest."""

HOSTS = (
    ("_messages", "_channel", "_version", "_cards", "pairs"),
    ("_files",),
    ("_ranks",),
    ("_meeting",),
    ("_share",),
    ("sharing", "first", "joiner", "served"),
)
"""The files and folders of `hosts`. Each row may import itself and the rows above it."""

LOOP = (
    *("runtime", "launch", "observer", "base", "data", "record", "core", "shared", "hooks", "auto"),
    *("gradients", "public", "_position", "sharding", "pacing", "totals", "checkpoint", "ddp"),
    *("batches", "dealing", "_left_out", "interface", "__init__"),
)
"""The files and folders of `loop`, lowest first."""

UPWARD_IN_LOOP = {
    "hooks/_muted.py: public": "a hook begins the loops of `distribute`, and `finish` ends hooks",
    "hooks/_buckets.py: auto": "a bare name gets the same settings on buckets as in a loop",
    "shared/_own_loop.py: hooks": "`tw.evaluate` must also show the models that hooks train",
}
"""The imports that point upwards there, each with its reason."""

PRIVATE = Path(__file__).with_name("private_imports.txt")
"""Lists the private modules that other packages import."""

RESERVED = {
    "torch.distributed": (
        "collectives/native.py",
        "wire/process_group.py",
        "wire/backend_choice.py",
        "collectives/_backend/group.py",
        "collectives/_backend/work.py",
        "collectives/_backend/arguments.py",
        "collectives/_backend/errors.py",
        "_frameworks.py",
        "wire/rendezvous.py",
        "wire/store.py",
        "testing/processes.py",
        "loop/batches/_guards.py",
        "loop/core/_catching_up.py",
        "loop/hooks/_group.py",
        "loop/hooks/_waits.py",
        "loop/observer/_calls.py",
        "run/_ssh/_rendezvous.py",
        "run/_simulated/_guards.py",
        "run/_simulated/_ddp.py",
        "run/_unedited/_bypassed.py",
        "run/_unedited/_imposed.py",
        "run/_unedited/one_machine/_machine.py",
        "run/_unedited/sharding/_sharding.py",
        "run/_unedited/one_machine/_workers.py",
        "run/_unedited/rank.py",
        "api/reproduce/_examples/train.py",  # a user's script, which the package only copies
        "api/_demo_run/script.py",  # a user's script too
        "api/_doctor/ddp_script.py",
    ),
    "greenlet": ("_base/fibers.py",),
}
"""Modules that only these files may import."""

NOT_IN_CLI = (
    *("torch", "numpy", "subprocess", "multiprocessing", "threading", "socket", "signal"),
    *("shutil", "tempfile", "rich.table", "thinwire._base.files.write_file"),
    *("thinwire._base.files.write_whole", "thinwire.report.table", "thinwire.report.svg"),
    *("thinwire.report.charts", "thinwire.report.figures", "thinwire.report.pages"),
)
"""What computes, starts, listens, writes or draws. The command line leaves that to `api`."""

FOLDERS_FOR_CLI = ("run._ssh", "run._tasks", "run._unedited", "wire._invitations")
"""The private folders whose public modules the command line may import."""

TRAINER_FILES = ("trainer", "training_args")

WRITING = ("open", "write_text", "write_bytes", "mkdir", "touch", "rename", "unlink", "rmdir")


def place(path: Path) -> str:
    """The layer of a file: the module or package directly under thinwire."""
    return layer(path.relative_to(ROOT).parts[0].removesuffix(".py"))


def layer(name: str) -> str:
    """`units` is the public part of the foundations."""
    return "_base" if name == "units" else name


@cache
def imports(text: str, path: Path) -> list[tuple[int, str]]:
    """Line and full name of everything imported, also inside functions."""
    package, found = path.relative_to(SRC).parts[:-1], []
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import):
            found += [(node.lineno, alias.name) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) - node.level + 1] if node.level else ()
            module = ".".join([*base, *([node.module] if node.module else [])])
            found += [(node.lineno, f"{module}.{alias.name}") for alias in node.names]
    return found


def upward(path: Path, text: str) -> list[str]:
    """The imports of a file that do not point downwards."""
    own = place(path)
    if own == "__init__":
        return []
    found = []
    for line, name in imports(text, path):
        parts = name.split(".")
        if parts[0] != "thinwire" or layer(parts[1]) == own:
            continue
        if layer(parts[1]) not in LAYERS[: LAYERS.index(own)]:
            found.append(f"{path.relative_to(ROOT)}:{line}: {own} imports {name}")
    return found


def reserved(path: Path, text: str) -> list[str]:
    """The imports of a file that are left to others."""
    file = path.relative_to(ROOT).as_posix()
    found = []
    for line, name in imports(text, path):
        for module, allowed in RESERVED.items():
            if f"{name}.".startswith(f"{module}.") and file not in allowed:
                found.append(f"{file}:{line}: imports {name}")
    return found


def private_modules(path: Path, text: str) -> list[str]:
    """The private modules of other public packages that a file imports. A package that is private
    as a whole, such as `_base`, is meant for all above it."""
    modules = []
    for _, name in imports(text, path):
        top, package, *parts = name.split(".") if "." in name else (name, "")
        if top != "thinwire" or package.startswith("_") or package == place(path):
            continue
        file = ROOT.joinpath(package, *parts)
        if not (file.is_dir() or file.with_suffix(".py").exists()):  # a name in a module
            parts = parts[:-1]
        if any(part.startswith("_") for part in parts):
            modules.append(".".join([package, *parts]))
    return modules


def work_in_cli(path: Path, text: str) -> list[str]:
    """What a file of the command line does beyond parsing and printing."""
    found = []
    for line, name in imports(text, path):
        top, package, *rest = [*name.split("."), ""]
        foreign = top == "thinwire" and package not in ("api", "cli", "_version")
        if ".".join([package, *rest[:1]]) in FOLDERS_FOR_CLI:
            rest = rest[1:]
        private = foreign and any(part.startswith("_") for part in rest)
        if private or any(f"{name}.".startswith(f"{module}.") for module in NOT_IN_CLI):
            found.append(f"{path.name}:{line}: imports {name}")
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Call) and not ast.unparse(node).startswith("os.open(os.devnull"):
            called = ast.unparse(node.func).rpartition(".")[2]
            found += [f"{path.name}:{node.lineno}: calls {called}"] if called in WRITING else []
    return found


def test_every_module_has_a_layer():
    places = {place(path) for path in FILES} - {"__init__"}
    assert sorted(places) == sorted(LAYERS)


def test_the_design_shows_the_groups_highest_first():
    shown = runpy.run_path(str(SRC.parent / "tools/layers.py"))["groups"]()
    expected = [(group, list(reversed(GROUPS[group]))) for group in reversed(GROUPS)]
    assert list(shown.items()) == expected


def test_the_design_of_share_has_every_state_of_the_scheduler():
    source = (ROOT / "share/_pool/scheduler.py").read_text()
    states = re.findall(r'^    ([A-Z_]+) = "', source, re.M)
    page = (SRC.parent / "docs/internals/design_share.md").read_text()
    table = page.partition("| state | the step |")[2].partition("\n\n")[0]
    assert "SHARED" in states
    assert set(re.findall(r"`([A-Z_]+)`", table)) == set(states)


def test_imports_point_downwards():
    assert [found for path in FILES for found in upward(path, path.read_text())] == []


@pytest.mark.parametrize("package", PARTS)
def test_the_parts_of_a_package_import_in_their_order(package: str):
    def row(part: str) -> int:
        return PARTS[package].index(part if part in PARTS[package] else "")

    wrong = [
        f"{path.relative_to(ROOT)}:{line}: imports {name}"
        for path in (ROOT / package).rglob("*.py")
        for line, name in imports(path.read_text(), path)
        if name.startswith(f"thinwire.{package}.")
        if row(name.split(".")[2]) > row(path.relative_to(ROOT).parts[1].removesuffix(".py"))
    ]
    assert wrong == []


def test_the_source_s_readme_names_each_folder():
    named = re.findall(r"(?m)^\|.*?\| `(\w+)/` \|", (ROOT / "README.md").read_text())
    assert sorted(named) == sorted(path.parent.name for path in ROOT.glob("*/__init__.py"))


def test_the_folders_of_hosts_import_in_their_order():
    row_of = {name: row for row, names in enumerate(HOSTS) for name in names}
    paths = [path for path in FILES if place(path) == "hosts" and path.stem != "__init__"]
    row = {path: row_of[path.relative_to(ROOT).parts[1].removesuffix(".py")] for path in paths}
    wrong = [
        f"{path.relative_to(ROOT)}:{line}: imports {name}"
        for path in paths
        for line, name in imports(path.read_text(), path)
        if name.startswith("thinwire.hosts.") and row_of[name.split(".")[2]] > row[path]
    ]
    assert wrong == []


def test_the_launchers_of_share_can_be_read_without_the_server():
    paths = [path for path in FILES if place(path) == "hosts"]
    wrong = [
        f"{path.relative_to(ROOT)}:{line}: imports {name}"
        for path in [*paths, ROOT / "cli/_sharing.py", ROOT / "api/demo.py"]
        for line, name in imports(path.read_text(), path)
        if f"{name}.".startswith("thinwire.run.serve.")
    ]
    assert wrong == []


def test_no_modules_import_each_other():
    """Imports inside functions and for types count. A failure names the circle."""
    files = {".".join(path.relative_to(SRC).with_suffix("").parts): path for path in FILES}
    files = {name.removesuffix(".__init__"): path for name, path in files.items()}
    graph = {}
    for module, path in files.items():
        names = [name for _, name in imports(path.read_text(), path)]
        found = {name if name in files else name.rpartition(".")[0] for name in names}
        graph[module] = (found & files.keys()) - {module}
    assert set(TopologicalSorter(graph).static_order()) == set(files)


def test_the_folders_of_the_loop_import_in_their_order():
    upward_imports = set()
    for path in (ROOT / "loop").rglob("*.py"):
        file = path.relative_to(ROOT / "loop")
        own = LOOP.index(file.parts[0].removesuffix(".py"))
        for _, name in imports(path.read_text(), path):
            if name.startswith("thinwire.loop.") and LOOP.index(part := name.split(".")[2]) > own:
                upward_imports.add(f"{file.as_posix()}: {part}")
    assert upward_imports == UPWARD_IN_LOOP.keys()


def test_other_packages_import_only_the_listed_private_modules():
    listed = [line for line in PRIVATE.read_text().splitlines() if not line.startswith("#")]
    imported = {module for path in FILES for module in private_modules(path, path.read_text())}
    assert sorted(imported) == listed


@pytest.mark.parametrize(
    ("text", "modules"),
    [
        ("from thinwire.methods._fitting import Stream", ["methods._fitting"]),
        ("def f():\n    from thinwire.methods import _fitting", ["methods._fitting"]),
        ("import thinwire.run._tasks.real", ["run._tasks.real"]),
        ("from thinwire.methods.base import Method", []),
        ("from thinwire._base.flat import Flat", []),
        ("from thinwire.hosts._own import x", []),
    ],
)
def test_a_private_import_is_found_however_it_is_written(text: str, modules: list[str]):
    assert private_modules(ROOT / "hosts/first.py", text) == modules


def test_other_packages_use_the_declared_interface_of_the_loop():
    declared = ("thinwire.loop.interface.", "thinwire.loop.launch.", "thinwire.loop.runtime.")
    inside = [
        f"{path.relative_to(ROOT)}:{line}: imports {name}"
        for path in FILES
        for line, name in imports(path.read_text(), path)
        if place(path) != "loop" and name.startswith("thinwire.loop.") and name.count(".") > 2
        if not name.startswith(declared)
    ]
    assert inside == []


def test_one_file_has_the_private_names_of_transformers_trainer():
    spec = importlib.util.find_spec("transformers") or pytest.skip("needs transformers")
    source = "".join(Path(spec.origin).with_name(f"{n}.py").read_text() for n in TRAINER_FILES)
    private = set(re.findall(r"(?:def |self\.)(_[a-z]\w+)", source))
    users = {}
    for path in FILES:
        text = path.read_text()
        if "Trainer" in text or "trainer" in text:
            # Attributes of anything but `self`, and words in strings.
            used = re.findall(r'(?<!self)\.(_\w+)|[" ](_\w+)(?=[\w ]*")', text)
            users[path.relative_to(ROOT).as_posix()] = {a or b for a, b in used} & private
    assert "_run_epoch" in users.pop("integrations/transformers/_internals.py")
    assert {file: names for file, names in users.items() if names} == {}


def test_the_design_says_what_the_core_imports():
    page = (SRC.parent / "docs/design.md").read_text()
    core = set(re.findall(r"`(\w+)`", re.search(r"The core is (.*?)\.\s", page, re.S)[1]))
    table = page.partition("| the core imports |")[2].partition("\n\n")[0]
    listed = set(re.findall(r"`(\w+)`", " ".join(re.findall(r"^\|(.*?)\|", table, re.M))))
    imported = {
        layer(name.split(".")[1])
        for path in FILES
        if place(path) in core
        for _, name in imports(path.read_text(), path)
        if name.startswith("thinwire.")
    }
    assert imported - core - set(GROUPS["foundations"]) == listed


def test_modules_lie_in_packages():
    loose = {path.stem for path in ROOT.glob("[!_]*.py")}
    assert loose == {"errors", "extras", "optim", "seeds", "units"}


def test_distributed_engine_and_fibres_have_one_home():
    assert [found for path in FILES for found in reserved(path, path.read_text())] == []


def test_the_command_line_only_parses_and_prints():
    files = [path for path in FILES if place(path) == "cli"]
    assert [found for path in files for found in work_in_cli(path, path.read_text())] == []


def test_only_the_command_line_needs_typer_or_click():
    for path in FILES:
        tops = {name.partition(".")[0] for _, name in imports(path.read_text(), path)}
        assert place(path) == "cli" or not tops & {"typer", "click"}, path


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("def f():\n    import torch", True),
        ("from thinwire.report.table import Table", True),
        ("from thinwire._base.files import write_file", True),
        ("from thinwire.run._ssh._hosts import load_hosts", True),
        ("(out / 'a.json').write_text(text)", True),
        ("open(out, 'w')", True),
        ("from thinwire._base.files import check_file", False),
        ("from thinwire.api._jobs import compare_task", False),
    ],
)
def test_work_in_the_command_line_is_found(text: str, found: bool):
    assert bool(work_in_cli(ROOT / "cli/bench.py", text)) is found


@pytest.mark.parametrize(
    ("file", "text", "found"),
    [
        ("wire/base.py", "from thinwire.methods import SSGD", True),
        ("wire/base.py", "def f():\n    import thinwire.run._tasks.real", True),
        ("wire/base.py", "from thinwire import cli", True),
        ("wire/base.py", "from ..worker import Worker", True),
        ("wire/base.py", "from thinwire import errors\nfrom .packet import Packet", False),
        ("run/_tasks/real.py", "from thinwire.methods import SSGD", False),
        ("planner/rule.py", "from thinwire.vision import images", True),
        ("methods/base.py", "from thinwire.testing import toys", True),
    ],
)
def test_an_upward_import_is_found_however_it_is_written(file: str, text: str, found: bool):
    assert bool(upward(ROOT / file, text)) is found


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("import torch.distributed as dist", True),
        ("from torch import distributed", True),
        ("from torch.distributed.rpc import api", True),
        ("def f():\n    from greenlet import getcurrent", True),
        ("import torch", False),
        ("from torch.utils import data", False),
    ],
)
def test_a_reserved_import_is_found_however_it_is_written(text: str, found: bool):
    assert bool(reserved(ROOT / "worker.py", text)) is found


SHARE = (
    *("__init__", "_settings", "_errors", "_time", "_numba", "_kernels"),
    *("_record", "_report", "_memory", "_script"),
    *("_transport", "_dealing", "_checking", "_joiner", "_pool", "_calls", "_by_rows", "_trainer"),
    *("_whole_calls", "_evaluation"),
    *("_coded", "_contest", "_ways", "_gaps", "_nap", "_router", "_outlook", "_first"),
)
"""The parts of `share`, lowest first."""


def test_share_has_an_order_and_can_be_read_without_the_other_engine():
    wrong = []
    for path in (ROOT / "share").rglob("*.py"):
        own = path.relative_to(ROOT / "share").parts[0].removesuffix(".py")
        allowed = SHARE[: SHARE.index(own) + 1]
        for line, name in imports(path.read_text(), path):
            top, package, part, *_ = [*name.split("."), "", ""]
            is_upward = package == "share" and part not in allowed
            if top == "thinwire" and (is_upward or package in ("run", "loop")):
                wrong.append(f"{path.relative_to(ROOT)}:{line}: imports {name}")
    assert wrong == []
