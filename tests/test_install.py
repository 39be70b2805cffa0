"""The package installs from a wheel, an sdist and a git URL, and its pins stay light."""

from __future__ import annotations

import json
import os
import re
import runpy
import shutil
import subprocess
import sys
import tomllib
from importlib import metadata
from pathlib import Path

import pytest
import torch
from pcs import Pc

import thinwire as tw
from thinwire.cli.main import app
from thinwire.errors import InputError
from thinwire.extras import needs

HOUSE = Path(__file__).parents[1]
OFFLINE = ("--no-index", "--no-deps", "--no-build-isolation", "--no-compile", "--no-cache-dir")

LOOP = """
import importlib, thinwire, torch
print("from", thinwire.__file__, flush=True)
if __name__ == "__main__":  # or a busy machine may end this short run alone
    importlib.import_module("thinwire.share._transport.peer").SILENCE = 60.0
torch.manual_seed(0)
net = torch.nn.Linear(8, 2)
for x in torch.randn(20, 16, 8):
    net.zero_grad()
    (net(x) - x[:, :2]).square().mean().backward()
    for weight in net.parameters():
        weight.data -= 0.05 * weight.grad
if __name__ == "__main__":
    torch.save(net.state_dict(), "model.pt")
"""


def run(folder: Path, *command: str | Path) -> str:
    """A command's output; it imports from this folder and sees nobody's git settings."""
    env = {key: value for key, value in os.environ.items() if not key.startswith("GIT_")}
    env |= {"PYTHONPATH": str(folder), "GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_NOSYSTEM": "1"}
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def sizes(folder: Path) -> dict[Path, int]:
    return {p.relative_to(folder): p.stat().st_size for p in folder.rglob("*") if p.is_file()}


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_wheel_sdist_and_git_url_install_every_file_and_the_command(tmp_path: Path):
    pytest.importorskip("hatchling")
    source = tmp_path / "source"
    shutil.copytree(HOUSE / "src", source / "src", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE", ".gitignore"):
        shutil.copy(HOUSE / name, source)
    shutil.copytree(HOUSE / "tests/cuda_standin", source / "tests/cuda_standin")
    for words in ("init", "add .", "-c user.name=test -c user.email=test commit -m test"):
        run(source, "git", *words.split())
    run(source, sys.executable, "-m", "hatchling", "build")
    (wheel,), (sdist,) = source.glob("dist/*.whl"), source.glob("dist/*.tar.gz")
    for name, origin in {"wheel": wheel, "sdist": sdist, "git": f"git+{source.as_uri()}"}.items():
        run(tmp_path, sys.executable, "-m", "pip", "install", *OFFLINE, "--target", name, origin)
        assert sizes(tmp_path / name / "thinwire") == sizes(source / "src/thinwire"), name
        assert (tmp_path / name / "bin/thinwire").exists(), name
        assert not list((tmp_path / name).rglob("standin.*")), name
    plan = ("plan", "office", "--model", "resnet50", "--no-simulate")
    assert "gtopk" in run(tmp_path / "wheel", sys.executable, "bin/thinwire", *plan)


@pytest.mark.slow
def test_share_and_join_train_from_a_fresh_wheel(tmp_path: Path):
    """The GitHub workflow also runs this on Windows and macOS, without any extra."""
    target = tmp_path / "site-packages"
    run(HOUSE, sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path)
    (wheel,) = tmp_path.glob("*.whl")
    run(tmp_path, sys.executable, "-m", "pip", "install", *OFFLINE, "--target", target, wheel)
    assert (target / "thinwire/py.typed").exists()
    env = {"PYTHONPATH": str(target)}
    first, joiner = (Pc(tmp_path, name, torch=True) for name in ("alice", "bob"))
    first.write({"train.py": LOOP})
    try:
        options = ("--parts", "1:1", "--bits", "32", "--out", "out")
        joiner.join(first.share(*options, "train.py", env=env), env=env)
        for pc in (joiner, first):
            pc.ends_with(0, f"from {target}")
    finally:
        first.stop()
        joiner.stop()
    alone = runpy.run_path(str(first.folder / "train.py"))["net"]
    torch.testing.assert_close(torch.load(first.folder / "model.pt"), alone.state_dict())
    assert json.loads((first.folder / "out/share.json").read_bytes())["parts"]["bob"] > 0.3
    assert (first.folder / "out/report.html").exists()


def test_a_first_comparison_installs_no_extras_or_tools():
    pinned = set(re.findall(r"^(\S+)==", (HOUSE / "requirements.txt").read_text(), re.MULTILINE))
    assert "torch" in pinned
    assert not pinned & {"scipy", "scikit-learn", "torchvision", "transformers", "pytest", "pandas"}


def test_a_missing_extra_names_the_command_that_installs_it(monkeypatch):
    monkeypatch.setitem(sys.modules, "scipy", None)
    message = r"fitting needs scipy .* -m pip install scipy$"
    with pytest.raises(InputError, match=message), needs("scipy", "fitting"):
        import scipy  # noqa: F401


def test_the_package_admits_what_kohyas_scripts_pin():
    requirement = pytest.importorskip("packaging.requirements").Requirement
    pins = (HOUSE / "tests/old_share/requirements.txt").read_text()
    pinned = dict(re.findall(r"(\S+)==(\S+)", pins), numpy="1.26.4")
    project = tomllib.loads((HOUSE / "pyproject.toml").read_text())["project"]
    needed = [x for x in map(requirement, project["dependencies"]) if x.name in pinned]
    assert "torch" in [x.name for x in needed]
    assert [str(x) for x in needed if pinned[x.name] not in x.specifier] == []


@pytest.mark.slow
def test_what_needs_a_newer_torch_says_so_when_it_starts(monkeypatch):
    def command(words: str):
        return app(words.split(), standalone_mode=False)

    monkeypatch.setattr(metadata, "version", {"torch": "2.8.0+cu128"}.get)
    model = torch.nn.Linear(1, 1)
    for start in (
        lambda: command("run --hosts 2 train.py"),
        lambda: command("fed train"),
        lambda: command("join 127.0.0.1 --keys token absent.py"),
        lambda: tw.distribute(model, torch.optim.SGD(model.parameters())),
        lambda: tw.split_pretrained("./absent"),
    ):
        with pytest.raises(InputError, match=r"needs torch 2\.9 or newer, .* has 2\.8\.0"):
            start()
    with pytest.raises(InputError, match=r"absent\.py"):
        command("share absent.py")
    assert not command("cite --help")
    monkeypatch.setattr(metadata, "version", {"torch": "2.10.0"}.get)
    assert not command("cite gtopk")
