"""Carries a model's weights out of one virtual run and into another."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast
from urllib.parse import quote

import torch
from torch import nn

from thinwire.checkpoints import save_model
from thinwire.tasks import Task


def weights_file(folder: Path, run: str) -> Path:
    """Where a run folder has the final weights of a run."""
    return folder / "models" / f"{quote(run.replace('/', '-').replace(' ', '-'), safe='=')}.pt"


class KeptWeights:
    """Wraps a task and keeps the weights that were tested last. Every run ends with a test.

    Args:
        task: the wrapped one.
        start: a file of `save` from which models start; None: they start fresh.
    """

    def __init__(self, task: Task, start: Path | None = None):
        self._task = task
        self._start = None if start is None else torch.load(start, weights_only=True)
        self.last: dict[str, torch.Tensor] = self._start or {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._task, name)

    def as_task(self) -> Task:
        """This object, to be trained."""
        return cast(Task, self)

    def model(self) -> nn.Module:
        """As `Task.model`."""
        model = self._task.model()
        if self._start is not None:
            model.load_state_dict(self._start)
        return model

    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        """As `Task.evaluate`."""
        params = model.named_parameters(remove_duplicate=False)
        frozen = {name for name, param in params if not param.requires_grad}
        self.last = {
            name: x.to("cpu", copy=True) if torch.is_tensor(x) and name not in frozen else x
            for name, x in model.state_dict().items()
        }
        return self._task.evaluate(model)

    def save(self, path: Path) -> None:
        """Write the last weights as a state dict."""
        save_model(path, self.last)
