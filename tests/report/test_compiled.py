"""Compiled templates are kept, and never change or fail a page."""

import sys

import jinja2
import pytest

from thinwire.report.pages import _compiled_templates


@pytest.fixture(autouse=True)
def _writes_bytecode(monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", False)


def render(folder, text):
    cache = _compiled_templates()
    cache.directory = str(folder)
    pages = jinja2.Environment(loader=jinja2.DictLoader({"page": text}), bytecode_cache=cache)
    return pages.get_template("page").render(x=1)


def test_a_template_is_compiled_only_when_it_has_changed(tmp_path, monkeypatch):
    assert render(tmp_path, "{{ x }}") == "1"
    assert render(tmp_path, "{{ x + 1 }}") == "2"
    monkeypatch.delattr(jinja2.Environment, "compile")
    assert render(tmp_path, "{{ x + 1 }}") == "2"


def test_a_damaged_file_or_a_missing_folder_fails_no_page(tmp_path):
    render(tmp_path, "{{ x }}")
    (file,) = tmp_path.iterdir()
    file.write_bytes(file.read_bytes()[:40])
    assert render(tmp_path, "{{ x }}") == "1"
    assert render(tmp_path / "missing", "{{ x }}") == "1"
