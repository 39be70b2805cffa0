"""The Python programs of one training, which end together."""

from __future__ import annotations

import contextlib
import os
import queue
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Self

from thinwire._base.system.processes import ProcessTree
from thinwire._base.system.scratch import remove_abandoned
from thinwire._base.system.signals import describe_exit
from thinwire.errors import ThinwireError

_HOSTS = ("the first host", "the second host")
_LINES_IN_ERROR = 20
_POLL = 0.1


class Programs:
    """Starts a program for each host. The end of the `with` kills all that is left of them.

    Args:
        folder: Where they run.
        variables: What they get beside this process's environment.
    """

    def __init__(self, folder: Path, variables: Mapping[str, str]):
        self._folder = folder
        self._variables = {"PYTHONIOENCODING": "utf-8", "PYTHONUNBUFFERED": "1", **variables}
        self._trees: list[ProcessTree] = []
        self._readers: list[threading.Thread] = []
        self._last_lines: list[deque[str]] = []
        self._unread: queue.Queue[str] = queue.Queue()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        # A host that is asked to end would first save its weights, which nobody wants here.
        for tree in self._trees:
            tree.kill()
        remove_abandoned()

    def start(self, arguments: Sequence[str]) -> int:
        """Start Python with these arguments. Returns its process id."""
        tree = ProcessTree(
            [sys.executable, *arguments],
            env={**os.environ, **self._variables},
            cwd=self._folder,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        reader = threading.Thread(target=self._read, args=(len(self._trees),), daemon=True)
        self._trees.append(tree)
        self._readers.append(reader)
        self._last_lines.append(deque(maxlen=_LINES_IN_ERROR))
        reader.start()
        return tree.process.pid

    def lines(self) -> Iterator[str]:
        """What the first program prints, until all have ended well. Blocks.

        Raises:
            ThinwireError: One of them has failed.
        """
        while True:
            codes = [tree.process.poll() for tree in self._trees]
            for host, code in enumerate(codes):
                if code:
                    raise self._failure(host, code)
            if None not in codes and not self._readers[0].is_alive() and self._unread.empty():
                return
            with contextlib.suppress(queue.Empty):
                yield self._unread.get(timeout=_POLL)

    def _read(self, host: int) -> None:
        output = self._trees[host].process.stdout
        assert output is not None
        with output:
            for line in output:
                text = line.decode(errors="replace").rstrip()
                self._last_lines[host].append(text)
                if host == 0:
                    self._unread.put(text)

    def _failure(self, host: int, code: int) -> ThinwireError:
        self._trees[host].kill()
        self._readers[host].join(timeout=5)
        lines = [
            f"{_HOSTS[host]} of the demo {describe_exit(code)}. Its last lines were:",
            *(f"  {line}" for line in self._last_lines[host]),
            "If these lines name no cure, check this PC with `thinwire doctor`.",
        ]
        return ThinwireError("\n".join(lines))
