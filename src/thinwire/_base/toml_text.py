"""Writing TOML that people read and edit."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

Comments: TypeAlias = Mapping[tuple[str | int, ...], Sequence[str]]
"""Lines of comments by the path of their key or table, such as ("nodes", 0, "flops"), or ()."""


def toml_text(values: Mapping[str, Any], comments: Comments | None = None) -> str:
    """The values as TOML. Those that are None, and empty tables at the top, are left out.

    Tables at the top get headers, and deeper ones are inline. A list of lists has a row a line.

    >>> print(toml_text({"a": 1, "b": [{"c": {"d": "x"}}]}, {("b", 0, "c"): ["why"]}), end="")
    a = 1
    <BLANKLINE>
    [[b]]
    # why
    c = {d = "x"}
    """
    import tomlkit

    notes = comments or {}

    def inline(value: Any) -> Any:
        if isinstance(value, Mapping):
            table = tomlkit.inline_table()
            table.update({key: inline(entry) for key, entry in value.items() if entry is not None})
            return table
        if isinstance(value, list) and any(isinstance(entry, Mapping | list) for entry in value):
            rows = tomlkit.array()
            rows.extend(map(inline, value))
            return rows.multiline(all(isinstance(entry, list) for entry in value))
        return value

    def filled(table: Any, entries: Mapping[str, Any], *path: str | int) -> Any:
        for line in notes.get(path, ()):
            table.add(tomlkit.comment(line))
        if not path and path in notes:
            table.add(tomlkit.nl())
        for key, value in entries.items():
            if value is None or (not path and value == {}):
                continue
            if not path and isinstance(value, Mapping):
                table[key] = filled(tomlkit.table(), value, key)
            elif not path and isinstance(value, list) and value and isinstance(value[0], Mapping):
                tables = tomlkit.aot()
                for index, entry in enumerate(value):
                    tables.append(filled(tomlkit.table(), entry, key, index))
                table[key] = tables
            else:
                for line in notes.get((*path, key), ()):
                    table.add(tomlkit.comment(line))
                table[key] = inline(value)
        return table

    return tomlkit.dumps(filled(tomlkit.document(), values))
