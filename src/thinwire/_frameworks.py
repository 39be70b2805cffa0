"""Makes Accelerate and Lightning follow the hosts' choice of a backend, and train on Apple's GPUs.

Both know which devices torch's own backends serve. On any other, Accelerate lets each rank train
alone, and Lightning refuses DDP. With the wire's backend, such a rank is like one on a CPU whose
model lies on the GPU. This module imports neither torch nor a framework.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from types import ModuleType
from typing import Any

from thinwire._base.importing import when_imported
from thinwire._base.patches import Row, register
from thinwire._base.patching import patch, substitute

_STATE = "accelerate.state.PartialState"

_LIGHTNINGS = {
    "lightning.pytorch": (
        "pytorch_lightning",
        "trainer.connectors.accelerator_connector._AcceleratorConnector",
        "determine_ddp_device_ids",
    ),
    "lightning.fabric": ("lightning_fabric", "connector._Connector", "_determine_ddp_device_ids"),
}
"""By package: its other name, the class that checks settings, and DDPStrategy's device method."""

_ON_MACS = "to train on a device without a backend of torch.distributed, such as Apple's GPU"

register(
    "From the import of thinwire",
    Row(_STATE, "__init__", "to make it use the backend that the hosts have agreed on", "warn"),
    Row(_STATE, "_prepare_backend set_device", _ON_MACS, "warn"),
    *(
        Row(f"{package}.{owner}", name, _ON_MACS, "warn")
        for package, (_, connector, device_ids) in _LIGHTNINGS.items()
        for owner, name in (
            (connector, "_check_config_and_set_final_flags"),
            ("accelerators.MPSAccelerator", "is_available"),
            ("strategies.DDPStrategy", device_ids),
        )
    ),
)


def adapt_frameworks(replaced: Callable[[], bool]) -> None:
    """Patch the frameworks when they are imported.

    Args:
        replaced: whether the default group has another backend than the one that was asked for.
    """
    when_imported("accelerate.state", functools.partial(_adapt_accelerate, replaced))
    for package, (alias, connector, device_ids) in _LIGHTNINGS.items():
        for name in (package, alias):
            module = f"{name}.{connector.rpartition('.')[0]}"
            when_imported(module, functools.partial(_allow_ddp, package, connector))
            drop = functools.partial(_drop_device_ids, package, device_ids)
            when_imported(f"{name}.strategies.ddp", drop)


def _has_device_without_backend() -> bool:
    from thinwire.wire.backend_choice import device_without_backend

    return bool(device_without_backend())


def _adapt_accelerate(replaced: Callable[[], bool], module: ModuleType) -> None:
    kinds = module.DistributedType

    def init(plain: Callable[..., None], state: Any, *args: Any, **kwargs: Any) -> None:
        """Accelerate picks collectives by the backend that it asked for. It asks anew with each
        TrainingArguments, also when the group exists. The wire takes all calls that gloo takes."""
        plain(state, *args, **kwargs)
        if replaced() and state.backend:
            state.backend = "gloo"

    def prepare_backend(
        plain: Callable[..., Any], state: Any, cpu: bool = False, *args: Any, **kwargs: Any
    ) -> tuple[str, Any]:
        backend, kind = plain(state, cpu, *args, **kwargs)
        several = os.environ.get("WORLD_SIZE", "1") != "1" and "LOCAL_RANK" in os.environ
        if kind == kinds.NO and several and not cpu and _has_device_without_backend():
            return backend or "gloo", kinds.MULTI_CPU
        return backend, kind

    def set_device(plain: Callable[..., None], state: Any) -> None:
        unasked = state.distributed_type == kinds.MULTI_CPU and not state._cpu
        if state.device is None and unasked and _has_device_without_backend():
            state.device = state.default_device
        plain(state)

    patch(f"{_STATE}.__init__", init, on=module.PartialState)
    patch(f"{_STATE}._prepare_backend", prepare_backend, on=module.PartialState, needs="cpu")
    patch(f"{_STATE}.set_device", set_device, on=module.PartialState)


def _allow_ddp(package: str, connector: str, module: ModuleType) -> None:
    """Lightning's check of the settings uses MPSAccelerator only to refuse DDP on it."""

    def check(plain: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        target = f"{package}.accelerators.MPSAccelerator.is_available"
        with substitute(target, staticmethod(lambda: False), on=module.MPSAccelerator):
            plain(*args, **kwargs)

    owner = getattr(module, connector.rpartition(".")[2], module)
    patch(f"{package}.{connector}._check_config_and_set_final_flags", check, on=owner)


def _drop_device_ids(package: str, method: str, module: ModuleType) -> None:
    """With device ids, Lightning builds DDP on a stream of CUDA's."""

    def device_ids(plain: Callable[..., Any], strategy: Any) -> list[int] | None:
        return None if _has_device_without_backend() else plain(strategy)

    patch(f"{package}.strategies.DDPStrategy.{method}", device_ids, on=module.DDPStrategy)
