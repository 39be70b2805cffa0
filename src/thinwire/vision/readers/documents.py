"""JSON, YAML and XML label files, parsed within limits of size and nesting."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import numpy as np

from thinwire._base.files import read_text
from thinwire.errors import InputError
from thinwire.extras import needs

MAX_LABEL_FILE = 1 << 30
"""Bytes; twice the annotations of COCO's training set."""

MAX_NESTING = 100
"""Levels of lists and mappings. The deepest export that is read has six."""

MAX_YAML = 2 << 20
"""Bytes; three times the names of ImageNet's 21,000 classes."""

_TOO_DEEP = f"nested deeper than the limit of {MAX_NESTING} levels"
_NOT_STRUCTURE = bytes(set(range(256)) - set(b'[]{}"'))


def parse_json(text: str, hook: Callable[[dict[str, Any]], Any] | None = None) -> Any:
    """The value of a JSON text. Raises `ValueError` if it is none, or is nested too deeply."""
    if text.count("[") + text.count("{") > MAX_NESTING:
        unescaped = text.encode(errors="replace").replace(b"\\\\", b"").replace(b'\\"', b"")
        marks = np.frombuffer(unescaped.translate(None, _NOT_STRUCTURE), np.uint8)
        quotes = marks == ord('"')
        brackets = marks[~(quotes | np.logical_xor.accumulate(quotes))]
        steps = np.where(np.isin(brackets, list(b"[{")), np.int8(1), np.int8(-1))
        if steps.cumsum(dtype=np.int32).max(initial=0) > MAX_NESTING:
            raise InputError(_TOO_DEEP)
    try:
        return json.loads(text, object_hook=hook)
    except json.JSONDecodeError as error:
        raise InputError(f"not valid JSON: {error}") from None


def read_yaml(file: Path) -> dict[str, Any]:
    """A YAML file's keys. All values are text, so a class may be called "no"."""
    with needs("pyyaml", "reading YOLO's data.yaml"):
        import yaml
    text = read_text(file, table=True, limit=MAX_YAML).replace("\u00a0", " ")
    loader = getattr(yaml, "CBaseLoader", yaml.BaseLoader)
    try:
        depth = 0
        for event in yaml.parse(text, loader):
            depth += isinstance(event, yaml.CollectionStartEvent)
            depth -= isinstance(event, yaml.CollectionEndEvent)
            if depth > MAX_NESTING:
                raise InputError(f"{file}: {_TOO_DEEP}")
        found = yaml.load(text, loader)
    except yaml.YAMLError as error:
        raise InputError(f"{file}: not valid YAML: {' '.join(str(error).split())}") from None
    # Aliases let a few lines stand for billions of values, so nothing below one list is kept.
    return {key: _flat(value) for key, value in found.items()} if isinstance(found, dict) else {}


def _flat(value: Any) -> Any:
    inner = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return value if all(isinstance(each, str) for each in inner) else None


def read_xml(file: str) -> ElementTree.Element:
    """An XML file's root. Entities are refused, since they can expand without bound."""
    text = read_text(file, table=True).strip()
    if "<!ENTITY" in text:
        raise InputError("defines XML entities, which are not read")
    return ElementTree.fromstring(text)
