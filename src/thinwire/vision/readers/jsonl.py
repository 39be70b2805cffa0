"""JSON lines, such as Hugging Face's metadata.jsonl, as a table."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from thinwire._base.files import read_text
from thinwire._base.tables import Row, Sheet
from thinwire.errors import InputError
from thinwire.vision.images import TASKS
from thinwire.vision.readers.documents import MAX_LABEL_FILE, parse_json
from thinwire.vision.readers.folder import Folder

_CLASS_KEYS = ("category", "categories", "label", "labels", "category_id")
MAX_KEYS = 200
"""Of all lines together, since every row gets a cell for each."""


def read_lines(folder: Folder, file: str) -> Sheet:
    """A column for each key, and a row for each line or for each box in its `objects`."""
    columns: dict[str, int] = {}
    rows = []
    for number, line in enumerate(read_text(file, limit=MAX_LABEL_FILE).split("\n"), start=1):
        with folder.reading(source := f"{file}:{number}", source, TASKS):
            for values in list(_rows(parse_json(line))) if line.strip() else ():
                at = {columns.setdefault(key, len(columns)): x for key, x in values.items()}
                if len(columns) <= MAX_KEYS:
                    width = max(at, default=-1) + 1
                    rows.append(Row(number, [_cell(at.get(i)) for i in range(width)]))
    if len(columns) > MAX_KEYS:
        raise InputError(f"has more than the limit of {MAX_KEYS:,} keys")
    return Sheet(name=file, rows=[Row(0, list(columns)), *rows] if rows else [])


def _rows(item: Any) -> Iterator[dict[str, Any]]:
    if not isinstance(item, dict):
        raise InputError("expected an object with file_name and label")
    objects = item.get("objects")
    if isinstance(objects, list) and all(isinstance(o, dict) and "bbox" in o for o in objects):
        keys = objects[0] if objects else ["bbox"]
        objects = {key: [each.get(key) for each in objects] for key in keys}
    if not (isinstance(objects, dict) and isinstance(boxes := objects.get("bbox"), list)):
        yield item
        return
    named = next((key for key in _CLASS_KEYS if key in objects), None)
    labels = objects[named] if named else [None] * len(boxes)
    if not isinstance(labels, list) or len(labels) != len(boxes):
        raise InputError(f"objects has {len(boxes)} boxes, but not as many in {named!r}")
    own = {"image's label" if k == "label" else k: _cell(x) for k, x in item.items()}
    own |= {f"objects.{key}": None for key in objects if key not in ("bbox", named)}
    del own["objects"]
    if len(own) > MAX_KEYS:
        raise InputError(f"a line with boxes has more than the limit of {MAX_KEYS} keys")
    for box, label in zip(boxes or [[]], labels or [None], strict=True):
        yield own | {"bbox": box, "label": label}


def _cell(value: Any) -> str:
    if isinstance(value, list | dict):
        return json.dumps(value, ensure_ascii=False)
    return "" if value is None else str(value).strip()
