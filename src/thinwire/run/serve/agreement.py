"""The facts of a script's loop. The server never runs that loop, so the workers describe it.

The first worker whose update enters the model fixes these facts for the run. Until then workers
need only agree with each other, so a wrong worker that came first and left has fixed nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from thinwire.run.serve.facts import differences, may_change
from thinwire.run.serve.protocol import Join, ProtocolError, printable


class Agreement:
    """What the workers of one run have said about their loop.

    Args:
        saved: the server's stored state; empty for a new run.
        command: a digest of the server's script, arguments and settings. If it has changed since
            the state was stored, the workers may bring another rate, length and clipping.
        remarks: the server's own.
    """

    def __init__(self, saved: Mapping[str, Any], command: str, remarks: Mapping[str, str] = {}):
        state = saved.get("agreement", {})
        # Older folders hold only the vocabulary.
        self._facts: dict[str, str] = dict(state.get("facts", saved.get("vocabulary", {})))
        self._remarks: dict[str, str] = {**state.get("remarks", {}), **remarks}
        self._earlier: dict[str, str] = {}
        self._command = command
        if state.get("command", command) != command:
            self._earlier = {k: self._facts.pop(k) for k in list(self._facts) if may_change(k)}
        elif self._facts.get("steps") == "open":  # 0.5.0 saw the end of fewer schedules
            self._earlier = {"steps": self._facts.pop("steps")}

    def admit(self, join: Join, others: Sequence[Join]) -> str:
        """Compare a worker with the run and the connected workers; returns a warning or "".

        Raises:
            ProtocolError: it differs in something that all must agree on.
        """
        for facts in (self._facts, *(other.facts for other in others)):
            if found := differences(facts, join.facts):
                remedy = "give all the same script, arguments and data"
                if found.startswith("data "):
                    remedy += " (for different samples, join with --own-data)"
                raise ProtocolError(
                    f"the run's workers and this one differ in {printable(found, 280)}; {remedy}"
                )
        if join.first_batch and any(join.first_batch == other.first_batch for other in others):
            raise ProtocolError(
                "this worker draws the same batches as another, because tw.rank() is 0 on every "
                "worker: iterate over a DataLoader after tw.distribute(), or don't seed in the loop"
            )
        usual = {k: x for other in others for k, x in other.remarks.items()} | self._remarks
        found = differences(self._earlier | usual, join.facts | join.remarks)
        return found and f"the run so far and this worker differ in {printable(found)}"

    def fix(self, join: Join) -> None:
        """An update of this worker has entered the model."""
        self._facts, self._remarks = join.facts | self._facts, join.remarks | self._remarks
        self._earlier = {}

    def state_dict(self) -> dict[str, Any]:
        """To be stored under "agreement"."""
        return {"facts": self._facts, "remarks": self._remarks, "command": self._command}
