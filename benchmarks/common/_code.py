"""Names the code that a run has measured."""

from __future__ import annotations

import compileall
import hashlib
import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def measured_code(root: Path = ROOT) -> dict[str, str]:
    """The "commit", and a digest of src/ as "code". A commit of docs or results keeps the digest.

    It also compiles the package as pip does, so that no timed command has to.
    """

    def git(*words: str) -> str:
        return subprocess.run(["git", *words], cwd=root, capture_output=True, text=True).stdout

    compileall.compile_dir(root / "src", quiet=2)
    sources = b"".join(file.read_bytes() for file in sorted(root.glob("src/**/*.py")))
    commit = git("rev-parse", "--short=8", "HEAD").strip() or "unknown"
    is_dirty = git("status", "--porcelain", "src")
    return {
        "commit": f"{commit}-dirty" if is_dirty else commit,
        "code": hashlib.sha256(sources).hexdigest()[:12],
    }


def compile_kernels(source: Path) -> None:
    """Those of the package in `source`, so that no timed command has to."""
    compiling = "from thinwire.compress._native import load_all; load_all()"
    env = os.environ | {"PYTHONPATH": str(source)}
    subprocess.run([sys.executable, "-c", compiling], env=env, check=True)
