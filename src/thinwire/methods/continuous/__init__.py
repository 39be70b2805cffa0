"""`continuous`: local steps, each of which is averaged while the next one is computed.

    worker  ─ step ─┬─ step ─┬─ step ─┬─      after a step: merge the rounds that have ended,
                    ▼        ▲▼       ▲▼      and begin the next
    rounds          ├── 1 ──┤ ├── 2 ─┤ ├─

`_stream.py` has the worker's side, `_round_tasks.py` the rounds, `_common_model.py` the state, and
`_gap.py` the measurement that makes the steps wait. `interface.py` has all that a script's loop
asks of the method, and all that it gives to it.
"""

from thinwire.methods.continuous._method import Continuous

__all__ = ["Continuous"]
