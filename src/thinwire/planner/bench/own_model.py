"""A training step and an inference step of a model that the user names."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from thinwire._base.torch_internals import tree_leaves, tree_map_only
from thinwire.errors import InputError
from thinwire.models import describe
from thinwire.models._subject import Sizes, count_samples, runnable, subject_of
from thinwire.planner.bench.mode import Mode
from thinwire.planner.bench.work import Ready, Work

BATCH = 8


@dataclass(frozen=True, kw_only=True, eq=False)
class OwnModel:
    """A model with one batch of inputs.

    Args:
        name: as the user gave it.
        model: is moved to the device and trained.
        args: of its forward pass.
        kwargs: likewise.
        samples: in the batch.
        forward_flops: of the batch; 0 where they can't be counted.
        backward_flops: likewise.
    """

    name: str
    model: nn.Module
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    samples: int
    forward_flops: float = 0.0
    backward_flops: float = 0.0

    @property
    def title(self) -> str:
        """The name and the shapes of the inputs, which two cards must share to be compared."""
        shapes = ("×".join(map(str, x.shape)) for x in _tensors((self.args, self.kwargs)))
        return f"{self.name}, inputs of {' and '.join(shapes)}"

    def works(self) -> list[Work]:
        """Inference, and training if the model has parameters that learn."""
        steps = {"inference": (self._inference, self.forward_flops)}
        if any(each.requires_grad for each in self.model.parameters()):
            steps = {"training": (self._training, self.forward_flops + self.backward_flops)} | steps
        return [
            Work(name=name, kind="model", make=make, samples=self.samples, unit="sample",
                 flops=flops, counted=True)
            for name, (make, flops) in steps.items()
        ]  # fmt: skip

    def _forward(self, device: torch.device, mode: Mode) -> Callable[[], Any]:
        self.model.zero_grad()
        model = mode.wrap(self.model.to(device))
        args, kwargs = tree_map_only(Tensor, lambda x: x.to(device), (self.args, self.kwargs))

        def forward() -> Any:
            with _precision(device, mode):
                return model(*args, **kwargs)

        return forward

    def _inference(self, device: torch.device, mode: Mode) -> Ready:
        self.model.eval()
        step = torch.no_grad()(self._forward(device, mode))
        # Scores of minus infinity are a usual mask, so only NaN counts as wrong.
        return _checked(step, lambda found: not any(x.isnan().any() for x in _tensors(found)))

    def _training(self, device: torch.device, mode: Mode) -> Ready:
        self.model.train()
        forward, labels = self._forward(device, mode), {}
        learning = [each for each in self.model.parameters() if each.requires_grad]
        optimizer = torch.optim.SGD(learning, lr=1e-4, momentum=0.9)

        def step() -> Tensor:
            optimizer.zero_grad()
            loss = _loss(forward(), labels)
            loss.backward()
            optimizer.step()
            return loss.detach()

        return _checked(step, lambda loss: bool(loss.isfinite()))


def own_model(
    name: str, batch: int | None = None, sequence: int | None = None, image: int | None = None
) -> OwnModel:
    """Build a model and random inputs for it. Of a Hugging Face model only the config is read.

    Args:
        name: see `thinwire.models.describe`.
        batch: samples of a step; by default 8, or as many as a function's own inputs hold.
        sequence: see `thinwire.models.describe`.
        image: likewise.

    Raises:
        InputError: the model can't be built, or a size has no effect.
    """
    sizes = Sizes(BATCH if batch is None else batch, sequence, image)
    torch.manual_seed(0)
    model, args, kwargs = runnable(name, sizes)
    samples = count_samples(model, (*args, *kwargs.values())) or sizes.batch
    if batch is not None and samples != batch:
        raise InputError(
            f"batch = {batch} has no effect: {name} returns inputs of {samples} samples. Give the "
            "function a parameter `batch`, or leave the option out"
        )
    try:
        counted = subject_of(name, sizes).batch
        table = describe(name, batch=counted, sequence=sequence, image=image)
        forward, backward = table.forward_flops, table.backward_flops
    except InputError:  # a forward pass that looks at values can be timed, but not counted
        forward = backward = 0
    return OwnModel(name=name, model=model, args=args, kwargs=kwargs, samples=samples,
                    forward_flops=forward, backward_flops=backward)  # fmt: skip


def _tensors(tree: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor)]


def _precision(device: torch.device, mode: Mode) -> AbstractContextManager[object]:
    return nullcontext() if mode.dtype == torch.float32 else torch.autocast(device.type, mode.dtype)


def _loss(outputs: Any, labels: dict[torch.Size, Tensor]) -> Tensor:
    """The model's own loss, or else the cross-entropy of its first output with random labels.

    Args:
        outputs: of a forward pass.
        labels: by the shape of the scores; they are drawn when first needed.
    """
    if isinstance(outputs, Mapping) and isinstance(outputs.get("loss"), Tensor):
        return outputs["loss"].mean()
    learning = [x for x in _tensors(outputs) if x.requires_grad]
    if not learning:
        raise RuntimeError("no output of the model has a gradient")
    if losses := [x for x in learning if not x.dim()]:
        return torch.stack(losses).sum()
    scores = learning[0].float()
    scores = scores.flatten(0, 1) if scores.dim() == 3 else scores
    if scores.dim() == 1 or scores.shape[1] == 1:
        return scores.square().mean()
    if scores.shape not in labels:
        shape = len(scores), *scores.shape[2:]
        labels[scores.shape] = torch.randint(scores.shape[1], shape, device=scores.device)
    return F.cross_entropy(scores, labels[scores.shape])


def _checked(step: Callable[[], Any], is_right: Callable[[Any], bool]) -> Ready:
    def error() -> float:
        try:
            return 0.0 if is_right(step()) else float("inf")
        except Exception as error:  # whatever the user's model raises fails its row alone
            raise RuntimeError(f"{type(error).__name__}: {error}") from error

    return Ready(step=step, error=error)
