"""Keeps compiled templates, since compiling a page takes ten times as long as filling it."""

from __future__ import annotations

import contextlib
import importlib.util
import os
import sys

import jinja2
from jinja2.bccache import Bucket

from thinwire._version import __version__


class CompiledTemplates(jinja2.FileSystemBytecodeCache):
    """Stores them where and when Python stores this package's bytecode. It never fails a page.

    Jinja2 compiles anew if a template's text or Python's version has changed.
    """

    def __init__(self) -> None:
        folder = os.path.dirname(importlib.util.cache_from_source(__file__))
        # pip removes a package's folder only if all unknown files in it end with .pyc.
        super().__init__(folder, f"template-%s-{__version__}-{jinja2.__version__}.pyc")

    def load_bytecode(self, bucket: Bucket) -> None:
        """See Jinja2."""
        with contextlib.suppress(Exception):  # a damaged file may raise anything
            super().load_bytecode(bucket)

    def dump_bytecode(self, bucket: Bucket) -> None:
        """See Jinja2."""
        if not sys.dont_write_bytecode:
            with contextlib.suppress(OSError):
                super().dump_bytecode(bucket)
