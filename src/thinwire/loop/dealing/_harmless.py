"""The functions of libraries that may get a rank's count of steps, or be called by it."""

from __future__ import annotations

import functools
import math

import torch

from thinwire.loop.base._code import APPENDING

_REPORTING = """
    print pprint debug info warning warn error log write writerow flush open dumps sleep plot
    add_scalar add_scalars add_text log_metric log_metrics set_description set_description_str
    set_postfix set_postfix_str
"""

_READING = """
    time monotonic perf_counter now strftime timedelta get_last_lr get_rank get_world_size
    is_available is_initialized synchronize memory_allocated max_memory_allocated no_grad
    items keys values get
"""

_COMPUTING = """
    abs all any bool dict divmod enumerate float format int len list max min repr round set sorted
    str sum tuple zip tensor as_tensor array cat stack concatenate Tensor FloatTensor
"""

_ACCUMULATING = "zero_grad no_sync nullcontext"

KEEPING_LISTS = frozenset(
    "tensor as_tensor from_numpy array cat stack concatenate list to cuda cpu".split()  # noqa: SIM905
)
"""Their result is as long as what they are given."""


@functools.cache
def harmless() -> frozenset[str]:
    """Their names. Whatever they return is taken to depend on all that they get."""
    of_tensors = {name for name in dir(torch.Tensor) if not name.endswith("_")}
    of_tensors -= {"backward", "register_hook", "half", "bfloat16"}  # models have the last two
    named = f"{_REPORTING} {_READING} {_COMPUTING} {_ACCUMULATING}".split()
    return frozenset([*named, *of_tensors, *dir(math), *dir(str), *APPENDING])
