"""The seam between a training method and the outside world."""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from thinwire.wire.base import ANY, Arrival, Comm, Tag, Work
    from thinwire.wire.faults import Crash, FaultPlan
    from thinwire.wire.packet import Packet

__all__ = ["ANY", "Arrival", "Comm", "Crash", "FaultPlan", "Packet", "Tag", "Work"]


def __getattr__(name: str) -> Any:
    # Loaded at first use: a launcher needs the keys and the handshake, but not torch.
    if name in __all__:
        for home in ("base", "faults", "packet"):
            if name in (names := vars(importlib.import_module(f"thinwire.wire.{home}"))):
                globals()[name] = names[name]
                return names[name]
    raise AttributeError(f"module 'thinwire.wire' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
