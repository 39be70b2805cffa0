"""What holds for the package as a whole: its names, its dependencies, its pins, its speed."""

from __future__ import annotations

import ast
import importlib
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
from pcs import Pc

import thinwire

HOUSE = Path(__file__).parents[1]
ROOT = HOUSE / "src/thinwire"
PROJECT = tomllib.loads((HOUSE / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]
INSTALLED = PROJECT["dependencies"] + [
    each for name in ("dev", "frameworks", "federated") for each in EXTRAS[name]
]
"""What `make` installs."""

PINS = "".join(path.read_text() for path in sorted(HOUSE.glob("requirements*.txt")))

PACKAGES = sorted(ROOT.rglob("__init__.py"))

PACKAGE_OF = {
    "PIL": "pillow",
    "_pytest": "pytest",
    "sklearn": "scikit-learn",
    "huggingface_hub": "huggingface-hub",
    "yaml": "pyyaml",
    "faster_coco_eval": "faster-coco-eval",
    "pillow_heif": "pillow-heif",
    "segmentation_models_pytorch": "segmentation-models-pytorch",
}
"""Import name to distribution, where they differ."""

OPTIONAL = (
    "pandas",
    "pillow",
    "pillow-heif",
    "segmentation-models-pytorch",
    "scipy",
    "transformers",
    "peft",
    "lightning",
    "pytorch_lightning",
    "accelerate",
    "torchvision",
    "timm",
    "safetensors",
    "scikit-learn",
    "faster-coco-eval",
    "flwr",
    "huggingface-hub",
    "httpx",
    "uvicorn",
    "opacus",
    "openpyxl",
)
"""Of the extras: imported where it is used, with an error that says what to install."""


def module_name(path: Path) -> str:
    """The dotted name of a source file."""
    parts = path.relative_to(ROOT.parent).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


@cache
def parsed(path: Path) -> ast.Module:
    """A file's syntax, for all that ask."""
    return ast.parse(path.read_text())


def declared(path: Path) -> list[str] | None:
    """A file's `__all__`."""
    for node in parsed(path).body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
            return ast.literal_eval(node.value)
    return None


def order(name: str) -> tuple[int, str]:
    """Constants, then classes, then functions: ruff's order."""
    if name.isupper() and len(name) > 1:
        return 0, name
    return (1 if name[:1].isupper() else 2), name


OWN_MODULES = ("thinwire", "thinwire_loopback", "thinwire_tls")
"""The last two are the copies that `launch --ssh` sends to a host."""


def imported(*folders: Path, skipping: str | tuple[()] = ()) -> list[str]:
    """Distributions that the files of these folders import, at top level or in functions."""
    found: dict[str, None] = {}
    for folder in folders:
        for path in folder.rglob("*.py"):
            if path.name.startswith(skipping):
                continue
            for node in ast.walk(parsed(path)):
                names = [a.name for a in node.names] if isinstance(node, ast.Import) else []
                if isinstance(node, ast.ImportFrom) and not node.level:
                    names = [node.module or ""]
                for name in names:
                    top = name.partition(".")[0]
                    if top not in sys.stdlib_module_names and top not in OWN_MODULES:
                        found[PACKAGE_OF.get(top, top)] = None
    return sorted(found)


def requirements(texts: list[str]) -> list[str]:
    """Distribution names of requirement texts."""
    return sorted(re.split(r"[\s<>=!~\[;]", text)[0].lower() for text in texts)


def pins() -> dict[str, str]:
    return dict(line.split("==") for line in PINS.splitlines() if line and line[0] != "#")


def test_every_name_that_a_package_declares_can_be_imported():
    for path in PACKAGES:
        module = importlib.import_module(module_name(path))
        for name in declared(path) or []:
            assert getattr(module, name) is not None


@pytest.mark.slow
def test_declared_names_are_in_order():
    for path in sorted(ROOT.rglob("*.py")):
        names = declared(path) or []
        assert names == sorted(set(names), key=order), path


def test_a_package_only_reexports():
    """All but three, which do so when asked, so that `share` starts sooner and loads torch late."""
    for path in PACKAGES:
        if path in (ROOT / "__init__.py", ROOT / "report/__init__.py", ROOT / "wire/__init__.py"):
            continue
        for node in parsed(path).body:
            text = ast.unparse(node)
            docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
            allowed = docstring or isinstance(node, ast.ImportFrom) or text.startswith("__all__ =")
            assert allowed, f"{path}: {text}"


def test_the_lazy_names_are_those_declared():
    assert sorted(thinwire._HOMES) == sorted(set(thinwire.__all__) - {"__version__"})
    with pytest.raises(AttributeError, match="no attribute 'Nothing'"):
        _ = thinwire.Nothing


@pytest.mark.parametrize(
    "code", ["import thinwire", "import thinwire.cli", "import thinwire.planner"]
)
def test_torch_is_not_loaded_before_it_is_needed(code: str):
    check = f"import sys; {code}; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", check], timeout=60).returncode == 0


def optional_modules() -> list[str]:
    module_of = {package: module for module, package in PACKAGE_OF.items()}
    return [module_of.get(package, package) for package in OPTIONAL]


@pytest.mark.slow
def test_the_two_commands_and_their_ranks_load_no_extra():
    modules = "thinwire.cli, thinwire.hosts.first, thinwire.hosts.joiner"
    modules += ", thinwire.run._unedited.rank"
    loaded = f"{set(optional_modules())} & (set(sys.modules) - before)"
    check = f"import sys, torch; before = set(sys.modules); import {modules}; "
    check += f"sys.exit(', '.join({loaded}) or 0)"
    done = subprocess.run([sys.executable, "-c", check], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


WITHOUT_EXTRAS = """
import sys
from importlib.machinery import PathFinder

class Finder(PathFinder):
    @classmethod
    def find_spec(cls, name, path=None, target=None):
        return None if name in extras else super().find_spec(name, path, target)

extras = {extras}
sys.meta_path[sys.meta_path.index(PathFinder)] = Finder
for name in [name for name in sys.modules if name.partition(".")[0] in extras]:
    del sys.modules[name]
"""
PLAIN_DDP = """
import importlib.util, torch
assert not any(map(importlib.util.find_spec, ["transformers", "safetensors", "scipy"]))
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for x in torch.utils.data.DataLoader(torch.randn(160, 4), 4):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
torch.save(model.module.state_dict(), "model.pt")
"""


@pytest.mark.slow
@pytest.mark.distributed
def test_the_two_commands_train_a_plain_script_without_the_extras(tmp_path: Path):
    """Covers what is imported late. The test above covers what a warm program has loaded."""
    (site := tmp_path / "site").mkdir()
    (site / "sitecustomize.py").write_text(WITHOUT_EXTRAS.format(extras=optional_modules()))
    env = {"PYTHONPATH": os.pathsep.join([str(site), os.environ.get("PYTHONPATH", "")])}
    first, joiner = Pc(tmp_path, "a", torch=True), Pc(tmp_path, "b", torch=True)
    first.write({"train.py": PLAIN_DDP})
    try:
        joiner.join(first.host("--out", "out", "train.py", env=env), env=env)
        first.ends_with(0, "report.html")
        joiner.ends_with(0, "the run has ended well")
    finally:
        first.stop()
        joiner.stop()
    assert (first.folder / "model.pt").exists()
    assert (first.folder / "out/report.html").exists()


@pytest.mark.slow
def test_every_dependency_is_imported_and_every_import_is_a_dependency():
    needed = requirements(PROJECT["dependencies"])
    assert sorted(set(imported(ROOT)) - set(OPTIONAL)) == needed


@pytest.mark.slow
def test_tests_and_benchmarks_need_no_more_than_the_installed_extras():
    allowed = [*requirements(INSTALLED), "triton"]  # which comes with torch's build for CUDA
    folders = [HOUSE / name for name in ("tests", "benchmarks", "tools", "examples")]
    own = [path.stem for folder in folders for path in folder.rglob("*.py")]
    own += [path.parent.name for path in HOUSE.glob("benchmarks/*/*.py")]
    # Such a file runs only inside its public program, whose packages the benchmark's user brings.
    extra = set(imported(*folders, skipping="_shim_for_")) - set(allowed) - set(own)
    assert sorted(extra) == []


def test_requirements_pin_every_dependency_exactly():
    pinned = pins()
    for name in requirements(INSTALLED):
        assert re.fullmatch(r"[0-9][0-9a-z.]*", pinned.get(name, "")), name
    assert "://" not in PINS


def test_pins_lie_above_the_floors_and_below_the_ceilings():
    specifiers = pytest.importorskip("packaging.requirements")
    pinned = pins()
    for text in INSTALLED:
        wanted = specifiers.Requirement(text)
        assert wanted.specifier.contains(pinned[wanted.name]), text


def test_the_source_names_no_place_of_one_machine():
    """Absolute paths of a home or work folder have no business in a package."""
    wrong = re.compile(r"(?<![\w.])/(?:home|root|work|Users)/\w")
    for path in _texts():
        for number, line in enumerate(path.read_text().splitlines(), start=1):
            assert not wrong.search(line), f"{path.relative_to(HOUSE)}:{number}: {line.strip()}"


def _texts() -> Iterator[Path]:
    for folder, pattern in (("src", "*.py"), ("docs", "*.md"), ("benchmarks", "*.py")):
        yield from (HOUSE / folder).rglob(pattern)
    yield from HOUSE.glob("*.md")
    yield from (HOUSE / "benchmarks").rglob("*.md")
