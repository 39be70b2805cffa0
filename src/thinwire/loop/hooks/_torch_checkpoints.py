"""Fits `torch.distributed.checkpoint` to ranks that take local steps.

It takes all ranks' tensors of one name for equal, and saves each from any rank. Adam would then
divide one rank's gradients by another's, which may be zero. So all come from the lowest rank.

Its loader skips the keys that a new run lacks, and turns the ranks' numbers into strings. So a
method's state can't come back from it, and is left out.
"""

from __future__ import annotations

import functools
import re
from typing import Any

from thinwire._base.importing import when_imported
from thinwire._base.patching import patch

_PACKAGE = "torch.distributed.checkpoint"


@functools.cache
def fit_planners(key: str) -> None:
    """This stays after the training, since a script may save only then.

    Args:
        key: of a method's state in an optimizer's parameter group, perhaps followed by a number.
    """
    path_of_state = re.compile(rf".*\.param_groups\..+\.{key}( \d+)?")

    def remove_state(value: Any, path: str) -> None:
        if isinstance(value, list):
            for index, item in enumerate(value):
                remove_state(item, f"{path}.{index}")
        elif isinstance(value, dict):
            for name in list(value):
                if path_of_state.fullmatch(inner := f"{path}.{name}"):
                    del value[name]
                else:
                    remove_state(value[name], inner)

    def set_up(plain: Any, planner: Any, state_dict: Any, *args: Any, **kwargs: Any) -> Any:
        planner.dedup_save_to_lowest_rank = True
        remove_state(state_dict, "")
        return plain(planner, state_dict, *args, **kwargs)

    def on_import(_: object) -> None:
        for planner in ("DefaultSavePlanner", "DefaultLoadPlanner"):
            patch(f"{_PACKAGE}.{planner}.set_up_planner", set_up)

    when_imported(_PACKAGE, on_import)
