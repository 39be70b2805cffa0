"""The texts in a YAML, JSON or TOML file, replaced in place so that all else stays as it is."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire._base.files import read_text
from thinwire.errors import InputError

if TYPE_CHECKING:  # most runs have no such file, and are spared the import
    import yaml

_MAX_SETTINGS = {".yaml": 1 << 20, ".yml": 1 << 20, ".toml": 1 << 20, ".json": 1 << 16}
"""Bytes up to which a file is read as settings. A larger one is data."""

Replace = Callable[[str, str], str]
"""Takes a key and its text, and returns the text that is to stand there."""


def is_settings(path: Path) -> bool:
    """Whether a file has the ending and the size of settings."""
    limit = _MAX_SETTINGS.get(path.suffix.lower())
    return limit is not None and path.is_file() and path.stat().st_size <= limit


def rewritten(path: Path, replace: Replace) -> bytes | None:
    """The file with its texts replaced. None if none has changed, or if it can't be parsed."""
    import yaml
    from tomlkit.exceptions import TOMLKitError

    with contextlib.suppress(InputError, yaml.YAMLError, TOMLKitError, RecursionError):
        text = read_text(path)
        changed = (_toml if path.suffix.lower() == ".toml" else _yaml)(text, replace)
        return None if changed == text else changed.encode()
    return None


def _yaml(text: str, replace: Replace) -> str:
    import yaml

    tree = yaml.compose(text.replace("\t", " "), yaml.SafeLoader)
    if not isinstance(tree, yaml.MappingNode):  # a list of records is data
        return text
    changes: dict[tuple[int, int], str] = {}
    for key, node in _nodes(tree, "", set()):
        # A tag may name a class or a file, as in `!new:net.Net`. It stays as it is.
        if "." in (named := node.tag.rpartition(":")[2]):
            replace("", named)
        if not isinstance(node, yaml.ScalarNode) or not node.tag.endswith(":str"):
            continue
        if (value := replace(key, node.value)) != node.value:
            old = text[(start := node.start_mark.index) : node.end_mark.index]
            anchor = re.match(r"([&!]\S*\s+)*", old)
            start += anchor.end() if anchor else 0
            line_end = old[len(old.rstrip()) :]
            changes[start, node.end_mark.index] = json.dumps(value, ensure_ascii=False) + line_end
    for (start, end), value in sorted(changes.items(), reverse=True):
        text = text[:start] + value + text[end:]
    return text


def _nodes(node: yaml.Node, key: str, seen: set[int]) -> Iterator[tuple[str, yaml.Node]]:
    """Each value in a document once, with its key. Aliases would otherwise multiply them."""
    import yaml

    if id(node) in seen:
        return
    seen.add(id(node))
    yield key, node
    if isinstance(node, yaml.MappingNode):
        for name, value in node.value:
            yield from _nodes(value, name.value if isinstance(name.value, str) else "", seen)
    elif isinstance(node, yaml.SequenceNode):
        for value in node.value:
            yield from _nodes(value, key, seen)


def _toml(text: str, replace: Replace) -> str:
    import tomlkit

    def edit(container: Any, key: str) -> None:
        entries = container.items() if isinstance(container, dict) else enumerate(container)
        for place, value in list(entries):
            name = place if isinstance(place, str) else key
            if isinstance(value, dict | list):
                edit(value, name)
            elif isinstance(value, str) and (new := replace(name, str(value))) != value:
                container[place] = new
                changed.append(name)

    changed: list[str] = []
    edit(document := tomlkit.parse(text), "")
    return document.as_string() if changed else text
