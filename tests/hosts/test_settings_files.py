"""A text in a TOML file is replaced, and all else stays."""

from __future__ import annotations

from thinwire.hosts._files.settings_files import rewritten

SETTINGS = """\
# by hand
data.path = "/old"  # dotted
name = "/old"
[a.x]
path = ["/old", {path = "/old", n = 1_000}]
[b]
when = 1979-05-27
[a.y]
path = "/old"
[[sets]]
path = "/old"
"""


def test_only_the_texts_that_change_are_written_anew(tmp_path):
    (file := tmp_path / "s.toml").write_text(SETTINGS, encoding="utf-8")
    changed = rewritten(file, lambda key, text: "/new" if key == "path" else text)
    expected = SETTINGS.replace("/old", "/new").replace('name = "/new"', 'name = "/old"')
    assert changed == expected.encode()
    assert rewritten(file, lambda key, text: text) is None
    file.write_text("a = ", encoding="utf-8")
    assert rewritten(file, lambda key, text: "/new") is None
