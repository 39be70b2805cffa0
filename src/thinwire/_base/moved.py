"""Keeps the released paths of modules that have moved, for imports and for pickles."""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

MOVED = {
    "thinwire.allocator": "thinwire._base.allocator",
    "thinwire.batches": "thinwire.worker.batches",
    "thinwire.flat": "thinwire._base.flat",
    "thinwire.parts": "thinwire.worker.parts",
    "thinwire.passes": "thinwire._base.passes",
    "thinwire.plan": "thinwire.worker.plan",
    "thinwire.printing": "thinwire._base.printing",
    "thinwire.run.children": "thinwire.run._unedited.children",
    "thinwire.run.compare": "thinwire.run._tasks.compare",
    "thinwire.run.compare_script": "thinwire.run._simulated.compare_script",
    "thinwire.run.devices": "thinwire._base.devices",
    "thinwire.run.example": "thinwire.run._tasks.example",
    "thinwire.run.failure": "thinwire.run._unedited._mailbox",
    "thinwire.run.folders": "thinwire._base.folders",
    "thinwire.run.foresee": "thinwire.run._tasks.foresee",
    "thinwire.run.forks": "thinwire._base.forks",
    "thinwire.run.guest": "thinwire.run._simulated.guest",
    "thinwire.run.launch": "thinwire.run._ssh.launch",
    "thinwire.run.pilot": "thinwire.run._tasks.pilot",
    "thinwire.run.pool": "thinwire.run._tasks.pool",
    "thinwire.run.real": "thinwire.run._tasks.real",
    "thinwire.run.recipes": "thinwire.run._tasks.recipes",
    "thinwire.run.script": "thinwire.run._simulated.script",
    "thinwire.run.unedited": "thinwire.run._unedited.rank",
    "thinwire.run.weights": "thinwire.run._tasks.weights",
    "thinwire.serve.address": "thinwire.wire._invitations.address",
    "thinwire.serve.invitation": "thinwire.wire._invitations.invitation",
    "thinwire.serve.invited": "thinwire.wire._invitations.invited",
    "thinwire.serve.listener": "thinwire.wire._invitations.listener",
}
"""The present path of each released one. Both give the same module object."""


class _Aliases:
    """The finder and loader of the released paths."""

    def find_spec(self: Any, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        # An import returns whatever `sys.modules` holds afterwards.
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])


def keep_released_paths() -> None:
    """From now on, the paths in `MOVED` can be imported."""
    sys.meta_path.append(_Aliases())
