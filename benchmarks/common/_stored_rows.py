"""Results of long runs, kept in a file of JSON lines so that each run is made once."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

Row = dict[str, Any]


class StoredRows:
    """Finished runs. A row counts only for the very settings that it was made with.

    Args:
        file: has one row a line. Files of several machines can be joined.
    """

    def __init__(self, file: Path):
        self._file = file

    def rows(self) -> list[Row]:
        """The "settings" and the "result" of every finished run."""
        lines = self._file.read_text().splitlines() if self._file.exists() else []
        return [json.loads(line) for line in lines if line.strip()]

    def find(self, settings: Row) -> Row | None:
        """The result of the last run with these settings, or None if none has finished."""
        rows = reversed(self.rows())
        return next((row["result"] for row in rows if row["settings"] == settings), None)

    def of_latest_code(self, settings: Row) -> list[Row]:
        """The results of all runs with these settings that have the "code" of the last one."""
        results = [row["result"] for row in self.rows() if row["settings"] == settings]
        return [result for result in results if result.get("code") == results[-1].get("code")]

    def add(self, settings: Row, result: Row) -> None:
        """Store a run, which `find` prefers to any earlier one with these settings."""
        self._file.parent.mkdir(parents=True, exist_ok=True)
        with self._file.open("a") as file:
            file.write(json.dumps({"settings": settings, "result": result}) + "\n")

    def get(self, settings: Row, run: Callable[[], Row]) -> Row:
        """The stored result, or else that of `run`, which is stored."""
        result = self.find(settings)
        if result is None:
            result = run()
            self.add(settings, result)
        return result

    def discard(self, unwanted: Callable[[Row], bool]) -> None:
        """Remove the runs with such settings. No other process may add one meanwhile."""
        kept = [row for row in self.rows() if not unwanted(row["settings"])]
        self._file.write_text("".join(json.dumps(row) + "\n" for row in kept))
