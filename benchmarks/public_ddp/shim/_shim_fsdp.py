"""Fits FSDP2 to the stand-in's NCCL. Its values stay the same."""

from __future__ import annotations

from typing import Any

from _shim_patching import after_import, wrap


def fit_fsdp() -> None:
    after_import("torch.distributed.fsdp", _avoid_scaled_sums)
    after_import("torch.distributed.fsdp._fully_shard._fsdp_param_group", _use_one_stream)


def _avoid_scaled_sums(fsdp: Any) -> None:
    """It has no PREMUL_SUM. FSDP can divide a plain sum itself."""

    def set_factor(plain: Any, module: Any, factor: float) -> None:
        module.set_force_sum_reduction_for_comms(True)
        plain(module, factor)

    wrap(fsdp.FSDPModule, "set_gradient_divide_factor", set_factor)


def _use_one_stream(module: Any) -> None:
    """It doesn't order a communicator's calls on different streams, as the real one does."""

    def init(plain: Any, context: Any, *args: Any, **kwargs: Any) -> None:
        plain(context, *args, **kwargs)
        context.reduce_scatter_stream = context.all_gather_stream

    wrap(module.FSDPCommContext, "lazy_init", init)
