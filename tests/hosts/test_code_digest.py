"""The digest of thinwire's code is kept only for as long as no module changes."""

import os
import sys

import pytest

from thinwire.hosts import _version
from thinwire.hosts._version import code_version


@pytest.fixture
def package(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    monkeypatch.setattr(sys, "pycache_prefix", None)
    (tmp_path / "__pycache__").mkdir()
    (tmp_path / "a.py").write_text("a = 1")
    os.utime(tmp_path / "a.py", (1e9, 1e9))
    return tmp_path


def test_a_second_start_reads_no_module(package, monkeypatch):
    version = code_version(package)
    monkeypatch.delattr(_version, "_digest")
    assert code_version(package) == version


def test_an_edited_renamed_or_removed_module_is_noticed(package):
    versions = {code_version(package)}
    (package / "a.py").write_text("a = 2")
    versions.add(code_version(package))
    (package / "a.py").rename(package / "b.py")
    versions.add(code_version(package))
    (package / "b.py").unlink()
    versions.add(code_version(package))
    assert len(versions) == 4


def test_a_cache_that_is_cut_off_or_cannot_be_written_does_no_harm(package):
    version = code_version(package)
    [cache] = (package / "__pycache__").iterdir()
    cache.write_bytes(cache.read_bytes()[:-1])
    assert code_version(package) == version
    cache.unlink()
    cache.mkdir()
    assert code_version(package) == version
