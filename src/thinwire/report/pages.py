"""All HTML comes from the Jinja2 templates beside this file, which escape every value."""

from __future__ import annotations

import base64
import contextlib
import importlib.util
import os
import sys
from functools import cache
from typing import TYPE_CHECKING, Any

from thinwire._version import __version__
from thinwire.report import words

if TYPE_CHECKING:
    from jinja2 import Environment
    from jinja2.bccache import Bucket, FileSystemBytecodeCache


def fill(template: str, /, **values: Any) -> str:
    """Render a template. Only tables and the elements of `report.svg` are inserted as markup."""
    return _environment().get_template(template).render(values)


@cache
def _environment() -> Environment:
    from jinja2 import Environment, PackageLoader

    loader = PackageLoader("thinwire.report")
    pages = Environment(loader=loader, autoescape=True, trim_blocks=True, lstrip_blocks=True)
    pages.bytecode_cache = _compiled_templates()
    pages.add_extension("jinja2.ext.do")
    pages.policies["json.dumps_kwargs"] = {"separators": (",", ":"), "ensure_ascii": False}
    pages.filters |= {
        "base64": lambda data: base64.b64encode(data).decode(),
        "css": "{:.2%}".format,
        "number": words.score_words,
        "percent": words.percent_words,
        "size": words.size_words,
        "time": words.time_words,
    }
    return pages


def _compiled_templates() -> FileSystemBytecodeCache:
    """Keeps them where and when Python keeps this package's bytecode. It never fails a page.

    Compiling a page takes ten times as long as filling it. Jinja2 compiles anew if a template's
    text or Python's version has changed.
    """
    import jinja2

    class Cache(jinja2.FileSystemBytecodeCache):
        def load_bytecode(self, bucket: Bucket) -> None:
            with contextlib.suppress(Exception):  # a damaged file may raise anything
                super().load_bytecode(bucket)

        def dump_bytecode(self, bucket: Bucket) -> None:
            if not sys.dont_write_bytecode:
                with contextlib.suppress(OSError):
                    super().dump_bytecode(bucket)

    folder = os.path.dirname(importlib.util.cache_from_source(__file__))
    # pip removes a package's folder only if all unknown files in it end with .pyc.
    return Cache(folder, f"template-%s-{__version__}-{jinja2.__version__}.pyc")
