"""No printed command replaces a machine's build of torch, or asks for what its Python lacks."""

import sys
from importlib import metadata

import pytest

from thinwire.errors import InputError
from thinwire.extras import needs
from thinwire.hosts._files.packages import compare_packages, packages_of
from thinwire.hosts._messages import Package

KEPT = " torch==2.9.1+cu128 --extra-index-url https://download.pytorch.org/whl/cu128"
TORCH = Package("torch", "2.14.1", "torch", True)


@pytest.fixture(autouse=True)
def cuda_build(monkeypatch):
    monkeypatch.setattr(metadata, "version", {"torch": "2.9.1+cu128", "torchaudio": "2.9.1"}.get)


def test_another_torch_is_named_without_a_command():
    packages = [TORCH, Package("torchaudio", "2.14.1", "torchaudio", True)]
    warning = compare_packages(packages, "a", "b", strict=True)
    assert "torch is 2.9.1, not 2.14.1" in warning
    assert "pip" not in warning


def test_missing_packages_are_installed_for_the_torch_that_is_there():
    packages = [TORCH, *(Package(name, "1", "absent", True) for name in ("timm", "torchvision"))]
    with pytest.raises(InputError) as raised:
        compare_packages(packages, "a", "b", strict=True)
    assert str(raised.value).endswith(f"pip install timm==1 torchvision{KEPT}")


def test_so_is_an_optional_package():
    with pytest.raises(InputError) as raised, needs("timm", "this"):
        raise ImportError
    assert str(raised.value).endswith(f"pip install timm{KEPT}")


def test_under_another_python_only_versions_that_exist_for_this_one_are_advised(monkeypatch):
    monkeypatch.setattr(metadata, "version", {"torch": "2.9.1", "numpy": "2.4.6", "trl": "1"}.get)
    packages = [
        Package("numpy", "2.5.5", "numpy", True),
        Package("trl", "2", "trl", True, oldest_python=(3, 10)),
        Package("timm", "3", "absent", True, oldest_python=(3, 98)),
    ]
    warning = compare_packages(packages, "a", "b", strict=False, python=(3, 99))
    assert f"a has Python 3.99, and b has Python 3.{sys.version_info.minor}." in warning
    assert "To get numpy 2.5.5, timm 3, use Python 3.99 on b too" in warning
    assert warning.endswith("pip install trl==2 timm")
    assert "pip" not in compare_packages(packages[:1], "a", "b", strict=True, python=(3, 99))
    warning = compare_packages(packages, "a", "b", strict=False, python=sys.version_info[:2])
    assert warning.endswith("pip install numpy==2.5.5 trl==2 timm==3")


def test_only_a_package_without_compiled_code_is_known_to_suit_other_pythons(monkeypatch):
    monkeypatch.undo()
    oldest = {x.name: x.oldest_python for x in packages_of({"numpy": True, "jinja2": True})}
    assert oldest == {"jinja2": (3, 7), "numpy": None, "torch": None}
