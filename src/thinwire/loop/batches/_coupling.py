"""Whether a loss couples the samples of a batch, so that the batch's size is a part of the loss.

If the samples are independent, a change of one sample's outputs moves only that sample's gradient.
So the second derivative by the last layers' outputs is zero between two samples.

    inputs ─► layers ─► their last outputs ─► operations without weights ─► loss
                        └──────────── differentiated twice ───────────────────┘

That part is found in autograd's graph, so it may lie inside the model. Its nodes are called one by
one, and only torch's own. autograd's engine would also run the script's hooks, recompute what is
checkpointed, and refuse a second pass through a compiled model. So a loss inside those
can't be checked.

A coupling may also lack a gradient, as when advantages are normalized over the batch. It then shows
in the values of the constants that the loss has for each sample.
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Callable, Iterable, Sequence
from graphlib import TopologicalSorter
from typing import Any, TypeAlias

import torch

from thinwire._base import log
from thinwire._base.torch_internals import gradient_types
from thinwire.loop.batches._nodes import (
    gradient_shapes,
    has_saving_hooks,
    is_builtin_node,
    saved_constants,
)
from thinwire.loop.core._division import Cause, Obstacle

Edge: TypeAlias = tuple[Any, int]
"""A tensor, as the node that has made it and its place among that node's results."""

COUPLED = Obstacle("the loss couples the samples of a batch", Cause.BATCH)
WEIGHTED = Obstacle(
    "the loss weighs each sample by a number that may depend on the others", Cause.DOUBT
)
UNSEEN = Obstacle(
    "the loss can't be checked for a coupling of the samples, as when it is compiled", Cause.DOUBT
)

_LAYER = re.compile(
    "Conv|Embedding|BatchNorm|BatchnormBackward|Rnn|Lstm|Gru|Attention|^LinearBackward|Trilinear",
    re.IGNORECASE,
)
"""Batch norm couples samples too, but has a rule of its own in `_report.py`."""

_PRODUCT = re.compile("(Mm|Addmm|Bmm|Baddbmm)Backward")
_PAIRWISE = re.compile("(Mm|Bmm|Cdist)Backward")
_RANKING = re.compile("(Topk|Sort)Backward")
_FACTOR = re.compile("(Mul|Dot)Backward")
_SUM = re.compile("(Sum|Mean)Backward")

_IDENTITIES = ("_DDPSinkBackward", "BackwardHookFunctionBackward")
"""torch puts these around a model's outputs. They pass the gradients on as they are."""

_MOST_VALUES = 1 << 23
"""Values in all gradients of the first derivative. A language model's logits have far more, and
their copies might not fit. The check then begins nearer to the loss."""

_MOST_PROBES = 8
"""Outputs that are changed in turn. A detector's many heads are alike."""

_MOST_VIEWS = 4
"""Rows for each sample, up to which all samples are taken to have equally many."""

_SCALE = 256.0
"""Keeps small derivatives from vanishing in float16. An overflow is harmless."""

_EXACT = 1e-5
"""Within this, a normalized batch has its mean or its spread in float32, and no other by chance."""


def loss_obstacle(
    losses: Sequence[Any], batch: int, loaded: Sequence[torch.Tensor] | None = None
) -> Obstacle | None:
    """Check these losses of so many samples, before their backward pass. Waits for a GPU, changes
    nothing, and draws no random number.

    The loss's constants are checked only with `loaded`, the tensors that the loader has lately
    given. That is for the first steps, since some later batch would look normalized by chance.
    """
    losses = [x for x in losses if getattr(x, "grad_fn", None) is not None and x.numel() == 1]
    if batch < 2:
        return None
    # A wait would spoil the script's CUDA graph.
    if not losses or (losses[0].is_cuda and torch.cuda.is_current_stream_capturing()):
        return UNSEEN
    # The script's own hooks on saved tensors must not get those of the derivative.
    own_saving = torch.autograd.graph.saved_tensors_hooks(torch.Tensor.detach, lambda x: x)
    with log.tolerating("checking whether the loss couples samples"), own_saving:
        graph = _LossGraph(losses, batch)
        if graph.compares_samples() or graph.has_mixed_derivative():
            return COUPLED
        if graph.hides_loss():
            return UNSEEN
        return None if loaded is None else graph.obstacle_in_constants(loaded)
    return UNSEEN


class _LossGraph:
    """autograd's graph of a loss, divided into the layers and what follows them."""

    def __init__(self, losses: Sequence[torch.Tensor], batch: int):
        self._losses = losses
        self._batch = batch
        self._nodes = _in_order([loss.grad_fn for loss in losses], lambda _: True)
        self._layers: set[Any] = set()
        self._activations: set[Any] = set()  # the layers, and all that follows one
        self._hooked = set(filter(has_saving_hooks, filter(is_builtin_node, self._nodes)))
        for node in reversed(self._nodes):
            if self._is_layer(node):
                self._layers.add(node)
            if node in self._layers or not self._activations.isdisjoint(_parents(node)):
                self._activations.add(node)
        inner: set[Any] = set()
        for node in self._nodes:
            if node in inner or node in self._layers:
                inner.update(_parents(node))
        self._last = [x for x in self._nodes if x in self._activations and x not in inner]
        self._called = self._affordable()
        self._passed: list[torch.Tensor] = []  # the gradients between the called nodes
        roots = {}
        for loss in self._losses:
            # The loss may have a GradScaler's factor, which is too large in the first steps.
            start = _SCALE / max(abs(loss.item()), 1.0) if loss.isfinite() else 1.0
            roots[_edge(loss)] = torch.full(loss.shape, start, dtype=loss.dtype, device=loss.device)
        with torch.enable_grad():
            self._gradients = _backward(roots, self._called.__contains__, self._passed)

    def _is_layer(self, node: Any) -> bool:
        """Whether it has weights, or can't be called without a trace."""
        name = node.name()
        if hasattr(node, "variable"):  # as where a script caches the gradients of its embeddings
            return not isinstance(node.variable, torch.nn.Parameter)
        if name in _IDENTITIES:
            return False
        if not is_builtin_node(node) or node in self._hooked or _LAYER.search(name):
            return True
        if name.endswith("CopySlices"):  # it hides the tensors that it has saved
            return bool(self._hooked)
        if not _PRODUCT.match(name):
            return False
        factors = [parent for parent, _ in node.next_functions[-2:]]
        return not (self._activations.issuperset(factors) or all(map(_is_weight, factors)))

    def compares_samples(self) -> bool:
        """Whether the loss has a value for each pair of samples, or ranks the samples. The second
        derivative misses that if one side is detached, or if the loss is piecewise linear."""
        for node in self._last:
            if _PAIRWISE.match(node.name()) and self._activations.issuperset(_parents(node)):
                shape = [size for size in gradient_shapes(node)[0] if size > 1]
                if shape in ([self._batch] * 2, [2 * self._batch] * 2):  # SimCLR has two views
                    return True
            elif _RANKING.match(node.name()) and self._is_flat_batch(_input_shapes(node)[0]):
                return True
        return False

    def has_mixed_derivative(self) -> bool:
        """Whether a change of one sample's outputs moves the gradient of another's."""
        called, gradients = self._called, self._gradients
        outputs = [
            edge
            for edge, gradient in gradients.items()
            if edge[0] in self._activations and gradient.requires_grad
        ]
        known = set(self._nodes)

        def moved_by(output: Edge, change: torch.Tensor) -> dict[Edge, torch.Tensor]:
            start = {_edge(gradients[output]): change}
            with torch.no_grad():
                return _backward(start, lambda node: node in called or node not in known, [])

        totals = [edge for edge in outputs if self._sums_batch(edge[0])]
        for output in totals[:_MOST_PROBES]:
            moved = moved_by(output, torch.full_like(gradients[output], _SCALE))
            if any(moved[edge].any() for edge in totals if edge in moved):
                return True
        axes = {edge: self._sample_axis(gradients[edge].shape) for edge in outputs}
        axes = {edge: axis for edge, axis in axes.items() if axis is not None}
        for output, axis in list(axes.items())[:_MOST_PROBES]:
            moved = moved_by(output, _one_row_of(gradients[output].detach(), axis))
            if any(self._spans_samples(moved[x], axes[x]) for x in axes if x in moved):
                return True
        return False

    def hides_loss(self) -> bool:
        """Whether a node that can't be called gives the loss itself, or the terms of its sum."""
        for (node, _), gradient in self._gradients.items():
            is_closed = node in self._hooked or not is_builtin_node(node)
            if not is_closed or node not in self._layers or hasattr(node, "variable"):
                continue
            # A language model's fused last layer gives a term for each token.
            has_tokens = gradient.dim() == 1 and len(gradient) > _MOST_VIEWS * self._batch
            has_pairs = gradient.shape in ((self._batch,) * 2, (2 * self._batch,) * 2)
            if gradient.numel() == 1 or has_pairs or not (gradient.requires_grad or has_tokens):
                return True
        return False

    def obstacle_in_constants(self, loaded: Sequence[torch.Tensor]) -> Obstacle | None:
        """Look at what the loss has for each sample, such as a target, a weight or a gradient."""
        saved = [
            (node, x)
            for node in self._called
            if is_builtin_node(node)
            for x in saved_constants(node)
        ]
        arrived = [x for (node, _), x in self._gradients.items() if node in self._activations]
        tensors = [*(x for _, x in saved), *self._passed, *arrived]
        if any(map(self._is_normalized, tensors)):
            return COUPLED
        for node, factor in saved:
            if _FACTOR.match(node.name()) and factor.numel() == self._batch in factor.shape[:1]:
                values = factor.flatten().cpu().float()
                given = (x.flatten().cpu().float() for x in loaded if x.numel() == self._batch)
                # What the script has computed may be a rank, or a clipped advantage.
                if values.min() < values.max() and not any(map(values.equal, given)):
                    return WEIGHTED
        return None

    def _is_normalized(self, tensor: torch.Tensor) -> bool:
        """Whether the samples' values have a mean of 0, or a mean, a sum or a spread of 1."""
        if tensor.shape[:1] != (self._batch,) or not tensor.is_floating_point():
            return False
        sizes = tensor.detach().abs()
        if ((sizes == 0) | (sizes == sizes.max())).all():
            return False  # masks and signs cancel by chance
        sums = _rows(tensor.detach(), 0).sum(1).cpu().double()
        # Each sample's own values may cancel too, as the gradients of its logits do.
        if abs(sums.sum()) < _EXACT * sums.abs().sum() > 0.01 * _EXACT * float(sizes.sum()):
            return True
        figures = sums.sum(), sums.mean(), sums.std(), sums.std(correction=0)
        return tensor.numel() == self._batch and any(abs(x - 1) < _EXACT for x in figures)

    def _affordable(self) -> set[Any]:
        """The nodes after the layers whose gradients fit, from the loss backwards."""
        called: set[Any] = set()
        hidden: set[Any] = set()
        room = _MOST_VALUES
        for node in self._last:
            size = sum(map(math.prod, _input_shapes(node)))
            if node in self._layers or node in hidden or size > room:
                hidden.update(_parents(node))
            else:
                called.add(node)
                room -= size
        return called

    def _sums_batch(self, node: Any) -> bool:
        """Whether a node gives a total of all samples, as of a batch's Dice over large masks."""
        if not _SUM.match(node.name()):
            return False
        shape = _input_shapes(node)[0]
        has_samples = shape[:1] == (self._batch,) or self._is_flat_batch(shape)
        return has_samples and gradient_shapes(node)[0][:1] != shape[:1]

    def _is_flat_batch(self, shape: Sequence[int]) -> bool:
        return len(shape) == 1 and shape[0] % self._batch == 0

    def _sample_axis(self, shape: Sequence[int]) -> int | None:
        """The first axis may also hold each sample's views or tokens, or else the time."""
        if len(shape) > 2 and shape[0] != self._batch and shape[1] == self._batch:
            return 1
        return 0 if shape and math.prod(shape) and shape[0] % self._batch == 0 else None

    def _spans_samples(self, moved: torch.Tensor, axis: int) -> bool:
        rows_a_sample = moved.shape[axis] // self._batch
        if rows_a_sample > _MOST_VIEWS:
            rows_a_sample *= 2  # tokens or boxes, of which one sample may have more than another
        return int(_rows(moved, axis).any(1).sum()) > rows_a_sample


def _backward(
    roots: dict[Edge, torch.Tensor], is_called: Callable[[Any], bool], passed: list[torch.Tensor]
) -> dict[Edge, torch.Tensor]:
    """A backward pass that runs no hook and frees nothing. Returns the gradients that arrive at the
    nodes which aren't called, and adds the others to `passed`."""
    gradients = dict(roots)
    for node in filter(is_called, _in_order([node for node, _ in roots], is_called)):
        given = [gradients.pop((node, index), None) for index in range(len(gradient_types(node)))]
        if all(gradient is None for gradient in given):
            continue
        passed += [gradient for gradient in given if gradient is not None]
        try:
            results = _passed_on(node, given) if node.name() in _IDENTITIES else node(*given)
        except RuntimeError:  # it has no second derivative, but the other terms may still tell
            continue
        results = results if isinstance(results, tuple | list) else [results]
        for edge, gradient in zip(node.next_functions, results, strict=False):
            parent, index = edge
            if parent is None or gradient is None:
                continue
            # The engine would undo the forward pass's broadcasts and promotions.
            gradient = gradient.sum_to_size(gradient_shapes(parent)[index])
            gradient = gradient.to(gradient_types(parent)[index])
            if not gradient.requires_grad:  # zero times infinity must not spread to other samples
                gradient = _finite(gradient)
            gradients[edge] = gradients[edge] + gradient if edge in gradients else gradient
    return gradients


def _passed_on(node: Any, gradients: Sequence[torch.Tensor | None]) -> list[torch.Tensor | None]:
    """An identity's gradients, one for each of its edges. A model's output that is no tensor has a
    place among the gradients, but no edge."""
    # DDP itself is a further argument before the outputs.
    are_needed = node.needs_input_grad[-len(gradients) :]
    needed = itertools.compress(gradients, are_needed)
    return [None if parent is None else next(needed) for parent, _ in node.next_functions]


def _in_order(roots: Iterable[Any], is_followed: Callable[[Any], bool]) -> list[Any]:
    """These nodes and those behind them, each before all that it sends a gradient to."""
    parents: dict[Any, list[Any]] = {}
    pending = list(roots)
    while pending:
        if (node := pending.pop()) not in parents:
            parents[node] = _parents(node) if is_followed(node) else []
            pending += parents[node]
    return list(TopologicalSorter(parents).static_order())[::-1]


def _parents(node: Any) -> list[Any]:
    return [parent for parent, _ in node.next_functions if parent is not None]


def _input_shapes(node: Any) -> list[tuple[int, ...]]:
    """Those of the forward operation's inputs that need a gradient."""
    edges = node.next_functions
    return [gradient_shapes(parent)[index] for parent, index in edges if parent is not None]


def _is_weight(node: Any) -> bool:
    """Whether it gives a parameter, or a transposed or cast one."""
    while node is not None and len(node.next_functions) == 1:
        node = node.next_functions[0][0]
    return isinstance(getattr(node, "variable", None), torch.nn.Parameter)


def _edge(tensor: torch.Tensor) -> Edge:
    return tensor.grad_fn, tensor.output_nr


def _one_row_of(gradient: torch.Tensor, axis: int) -> torch.Tensor:
    """The gradient's largest row, as the direction of a change, and zeros elsewhere."""
    gradient = _finite(gradient)
    largest, row = _rows(gradient, axis).abs().amax(1).max(0)
    change = torch.zeros_like(gradient)
    change.select(axis, int(row)).copy_(gradient.select(axis, int(row)) / largest * _SCALE)
    return _finite(change)


def _rows(tensor: torch.Tensor, axis: int) -> torch.Tensor:
    return tensor.movedim(axis, 0).reshape(tensor.shape[axis], -1)


def _finite(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.nan_to_num(0.0, 1.0, -1.0)
