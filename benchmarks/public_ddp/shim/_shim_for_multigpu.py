"""`multigpu.py` has the placeholders of `multinode.py`, and saves only its weights."""

from __future__ import annotations

from typing import Any

from _shim_pace import pace
from _shim_patching import after_import, wrap


def _change_placeholders(datautils: Any) -> None:
    from _shim_models import points
    from torch import nn

    datautils.MyTrainDataset = points
    wrap(nn.Linear, "__init__", lambda plain, layer, num_inputs, _: plain(layer, num_inputs, 10))
    pace(nn.Linear)


def prepare() -> None:
    after_import("datautils", _change_placeholders)


def score(file: str) -> Any:
    import torch
    from _shim_models import points

    vectors, labels = points(0, is_held_out=True)[:]
    model = torch.nn.Linear(20, 10)
    model.load_state_dict(torch.load(file, map_location="cpu"))
    return torch.nn.functional.cross_entropy(model(vectors), labels)
