"""torchtitan, whose tiny model and loader are among its data."""

from __future__ import annotations

import sys
from types import ModuleType
from typing import Any

from _shim_fsdp import fit_fsdp
from _shim_pace import pace
from _shim_patching import after_import

_LENGTH = 32
"""The tokens of a sample. A batch has them all in one row."""


class _Anything(type):
    """A class that may be derived from, subscripted, and asked for any name."""

    def __getattr__(cls, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return _Anything(name, (), {})

    def __getitem__(cls, _: object) -> Any:
        return cls


class _Missing(ModuleType):
    """Stands for a package that torchtitan imports, and that this training never calls."""

    __path__: tuple[str, ...] = ()

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return sys.modules.get(f"{self.__name__}.{name}") or _Anything(name, (), {})


def prepare() -> None:
    fit_fsdp()
    for name in ("grain", "grain.python", "renderers", "renderers.base", "renderers.configs"):
        sys.modules[name] = _Missing(name)
    after_import(
        "torchtitan.models.common.decoder",
        lambda module: pace(module.Decoder, count=lambda tokens: tokens.numel() // _LENGTH),
    )


def score(file: str) -> Any:
    import torch
    import torch.distributed.checkpoint as dcp
    from data import tiny

    model = tiny.model().build()
    model.init_weights()
    state = model.state_dict()
    dcp.load(state, checkpoint_id=file, no_dist=True)
    model.load_state_dict(state)
    rows = tiny.rows_of("data/held_out.txt")[:100]
    positions = torch.arange(_LENGTH)
    logits = torch.cat([model.eval()(row[:-1], positions=positions) for row in rows])
    return torch.nn.functional.cross_entropy(logits.float(), rows[:, 1:].flatten())
