"""`compare`, `plan` and `simulate` for Python programs and notebooks.

The other modules here do the work of the other verbs, one family each. `cli` calls them.
"""

from thinwire.api.plan import plan
from thinwire.api.results import RunResult
from thinwire.api.verbs import compare, simulate

__all__ = ["RunResult", "compare", "plan", "simulate"]
