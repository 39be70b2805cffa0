"""Frees a muted DistributedDataParallel's gradient buckets, which are as large as the model."""

from __future__ import annotations

import weakref
from typing import Any

from torch.nn.parallel import DistributedDataParallel

from thinwire._base.patching import substitute
from thinwire._base.torch_internals import DDP_HOOKS, DDP_TRACED
from thinwire.loop.hooks._buckets import has_other_hook, has_own_hook

_BUILDERS = ("_build_params_for_reducer", "_build_debug_param_to_name_mapping", "_ddp_init_helper")
"""The methods by which DDP builds its reducer when it is unpickled."""


def free_buckets(ddp: DistributedDataParallel) -> None:
    """Drop DDP's reducer, which owns the buckets. DDP gets a new one when it next exchanges.

    A reducer stays if it is simulated, or has a communication hook that isn't one of torch's.
    """
    by_torch = type(ddp.reducer).__module__.startswith("torch.")
    is_torchs = has_other_hook(ddp) and not has_own_hook(ddp)
    special = (
        (vars(ddp).get(DDP_HOOKS) and not is_torchs)
        or ddp.mixed_precision
        or ddp._use_python_reducer
    )
    if by_torch and not special and all(hasattr(ddp, name) for name in _BUILDERS):
        statistics = ddp._get_ddp_logging_data()
        for name in ("reducer", "logger"):  # the logger holds the reducer
            target = f"torch.nn.parallel.DistributedDataParallel.{name}"
            substitute(target, _Dropped(ddp, name, statistics), on=ddp)


def _restore_hints(ddp: Any) -> None:
    """Tell a new reducer what the script has told the dropped one."""
    if ddp.static_graph:
        ddp.reducer._set_static_graph()
        ddp.logger._set_static_graph()
        vars(ddp)[DDP_TRACED] = False
    hooks = vars(ddp).get(DDP_HOOKS, [])
    if hooks:
        hook, state = hooks.pop()
        ddp.register_comm_hook(state, hook)


class _Dropped:
    """Stands in for a reducer or its logger, and builds both anew when something needs them."""

    def __init__(self, ddp: DistributedDataParallel, name: str, statistics: dict[str, Any]):
        self._ddp, self._name = weakref.ref(ddp), name
        self.strs_map, self.ints_map = statistics, {}

    def _rebuild_buckets(self) -> bool:
        """DDP calls this in every forward pass, also in one that exchanges nothing."""
        return False

    def _get_ddp_logging_data(self) -> _Dropped:
        """Lightning reads the two maps after a training, when the memory may be full."""
        return self

    def __getattr__(self, attribute: str) -> Any:
        if attribute.startswith("__") or (ddp := self._ddp()) is None:
            raise AttributeError(attribute)
        if getattr(ddp, self._name) is self:
            params, sparse = ddp._build_params_for_reducer()
            if not params:  # the script has frozen the model since
                return lambda *args: None
            names = ddp._build_debug_param_to_name_mapping(params)
            ddp._ddp_init_helper(params, sparse, names, ddp.static_graph)
            _restore_hints(ddp)
        return getattr(getattr(ddp, self._name), attribute)
