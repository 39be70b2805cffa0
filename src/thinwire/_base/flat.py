"""A model's parameters and gradients as two flat vectors, with a table of the layers.

The vectors are row-major and without padding on every device, so that packets and checkpoints don't
depend on it. A parameter that needs another layout keeps its own memory and is copied. So does one
whose memory has another user: a kept state dict, a CUDA graph or another process.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import math
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from thinwire._base.captures import has_graphs
from thinwire._base.scattered import Scattered
from thinwire._base.sent_memory import is_sent, note_part
from thinwire._base.torch_internals import held_elsewhere, may_be_compiled, version
from thinwire.errors import InputError

PIECE = 1 << 20
"""Elements of a large vector that are worked on at a time. Smaller pieces cost more in calls."""

_ALIGNMENT = 16
"""Bytes. GPU kernels and `torch.compile` take a parameter's address for a multiple of this."""

_CHECKS = 8
"""Times in a backward pass that an accelerator is waited for, to look for NaN."""


@dataclass(frozen=True, slots=True)
class Layer:
    """One parameter tensor's place in the flat vectors: elements start..stop-1.

    `shape` is the tensor's own; () where only its place is known.
    """

    name: str
    start: int
    stop: int
    shape: tuple[int, ...] = ()

    @property
    def numel(self) -> int:
        """Number of elements."""
        return self.stop - self.start


def pieces(x: torch.Tensor) -> list[slice]:
    """Slices of at most `PIECE` elements that cover a vector; one for a vector without data."""
    if x.is_meta:
        return [slice(0, len(x))]
    return [slice(start, min(start + PIECE, len(x))) for start in range(0, len(x), PIECE)]


def digest(params_P: torch.Tensor) -> str:
    """16 hex digits that differ when any bit of the parameters differs ("meta" without data)."""
    if params_P.is_meta:
        return "meta"
    found = hashlib.blake2b(digest_size=8)
    for piece in params_P.detach().reshape(-1).split(PIECE):
        found.update(piece.cpu().contiguous().view(torch.uint8).numpy().data)
    return found.hexdigest()


def widened(x: torch.Tensor) -> torch.Tensor:
    """A tensor of half precision as float32, and any other as it is. Models are summed in float32:
    in bfloat16, the mean of three equal models differs from them in one weight of seven."""
    return x.to(torch.promote_types(x.dtype, torch.float32))


def for_mean(x: torch.Tensor, size: int, share: float) -> torch.Tensor:
    """A rank's tensor in the dtype in which `size` ranks average it. The plain mean of two is
    rounded only once in any dtype, so there half precision keeps its half of the bytes."""
    return x if size == 2 and share == 0.5 else widened(x)


def is_finite(x: torch.Tensor) -> bool:
    """Whether no element is NaN or infinite; looks at each once unless the sum is not finite."""
    return math.isfinite(float(x.sum())) or bool(torch.isfinite(x).all())


class Flat:
    """The trainable parameters of a model, rebound as parts of one vector.

    The module itself goes on working: its parameters share memory with `params_P`, and backward
    accumulates into parts of `grad_P`. To torch each part is a tensor with a storage of its own, so
    that saving or sharing one parameter saves or shares no other.

    Args:
        model: its parameters that require gradients must share one dtype and device, and be dense.
        only: take none but these of the model's parameters.
        apart: take parameters of other dtypes and devices, too: they keep their memory, and whoever
            uses the vectors calls `pull` and `push`.
        keep_layout: likewise keep apart parameters that aren't row-major (`channels_last`), and on
            an accelerator those that would be misaligned and those of RNNs, which cuDNN lays out.
            Also those whose memory has another holder, which must go on seeing the weights.

    Attributes:
        model: as given.
        params_P: all parameters, in the order of `model.parameters()`; a leaf that an optimizer
            can step.
        grad_P: all gradients. It has no data while they are loose.
        is_loose: see `set_loose`.
        is_stale: whether a `pull` was left out. Until the next one, `push` does nothing.
        layers: one entry per parameter tensor.
        sparse: identities of parameters whose gradients are known to be sparse.
        unused: indices of the layers that no backward pass had reached when `collect_grad` was
            called, since the last `clear_grad`.
        discarded: whether `discard_grad` was called since the last `collect_grad`.

    Raises:
        InputError: nothing to train, mixed dtypes or devices, or a distributed tensor, naming the
            parameter.
    """

    def __init__(
        self,
        model: nn.Module,
        only: Iterable[nn.Parameter] | None = None,
        *,
        apart: bool = False,
        keep_layout: bool = False,
    ):
        self.model = model
        self._takes_apart = apart
        self._keeps_layout = keep_layout
        self.discarded = self.is_loose = self.is_stale = False
        self.sparse: set[int] = set()
        self._lay_out(model, only)

    def _lay_out(self, model: nn.Module, only: Iterable[nn.Parameter] | None) -> None:
        named = [(n, p) for n, p in model.named_parameters() if p.requires_grad]
        if only is not None:
            wanted = {id(p) for p in only}
            named = [(n, p) for n, p in named if id(p) in wanted]
        _check(named, self._takes_apart)
        sizes = [p.numel() for _, p in named]
        dtype = functools.reduce(torch.promote_types, (p.dtype for _, p in named))
        like = named[0][1].new_empty(0, dtype=dtype)
        self._aligns = self._keeps_layout and not (like.is_cpu or like.is_meta)
        shift = _best_shift(sizes, _ALIGNMENT // like.itemsize) if self._aligns else 0
        self.params_P = nn.Parameter(like.new_empty(shift + sum(sizes))[shift:])
        self._shift = shift
        recurrent = [m for m in model.modules() if self._aligns and isinstance(m, nn.RNNBase)]
        self._recurrent = {id(param) for module in recurrent for param in module.parameters()}
        self._params = [p for _, p in named]
        self._places = [0] * len(named)
        self._apart: dict[int, torch.Tensor] = {}
        self._own_grads: dict[int, None] = {}
        layers, start = [], 0
        for (name, param), numel in zip(named, sizes, strict=True):
            stop = start + numel
            layers.append(Layer(name, start, stop, tuple(param.shape)))
            start = stop
        self.layers: tuple[Layer, ...] = tuple(layers)
        self._lay_out_gradients()
        self._find_holders()
        for index in range(len(layers)):
            self._bind(index)

    def _lay_out_gradients(self) -> None:
        like = self.params_P.data
        device = "meta" if self.is_loose else like.device
        self.grad_P = like.new_zeros(self._shift + len(like), device=device)[self._shift :].data
        bound = () if self.is_loose else zip(self._params, self.layers, strict=True)
        self._pairs = [(param, _part(self.grad_P, layer, param)) for param, layer in bound]
        self._marks: list[int] = []
        self._found: dict[int, torch.Tensor] = {}
        self._known: dict[int, tuple[weakref.ref[torch.Tensor], int]] = {}
        self._known_version = self._version()
        self.unused: list[int] = []

    def set_loose(self, is_loose: bool) -> None:
        """Loose gradients stay where the backward pass leaves them, as in a plain loop. That suits
        a method which only steps along them, since `grad_P` costs several passes over memory."""
        if is_loose != self.is_loose:
            self.is_loose = is_loose
            self._lay_out_gradients()

    def scattered_grad(self) -> Scattered:
        """The collected gradient, loose or not. Only a part in an unusual form is copied."""
        like = self.params_P.data
        if not self.is_loose:
            return Scattered({0: self.grad_P}, like)
        parts = {}
        for param, layer in zip(self._params, self.layers, strict=True):
            if (grad := param.grad) is not None and layer.numel:
                if grad.layout is not torch.strided:
                    grad = grad.to_dense()
                is_usual = grad.dtype is like.dtype and grad.device == like.device
                parts[layer.start] = (grad if is_usual else grad.to(like)).contiguous()
        return Scattered(parts, like)

    def take_in(
        self,
        model: nn.Module,
        only: Iterable[nn.Parameter],
        state: Mapping[str, torch.Tensor],
        models: Sequence[str] = (),
    ) -> dict[str, torch.Tensor]:
        """Lay the vectors out anew, with parameters that require gradients since; gradients stay.

        Args:
            model: as at the beginning.
            only: likewise.
            state: tensors, of which those that are as long as the vector follow it.
            models: names of those that are copies of the parameters.

        Returns:
            The state for the new vector, with zeros or, in models, the parameters that are new.
        """
        before, numel = self.layers, self.grad_P.numel()
        grads = [(param, param.grad) for param in self._params]
        self._lay_out(model, only)
        for param, grad in grads:
            param.grad = grad
        places = {layer.name: layer for layer in self.layers}

        def moved(name: str, old: torch.Tensor) -> torch.Tensor:
            new = old.new_zeros(self.grad_P.numel())
            if name in models:
                new.copy_(self.params_P.data)
            for layer in before:
                place = places.get(layer.name)
                if place is not None:
                    new[place.start : place.stop] = old[layer.start : layer.stop]
            return new

        return {k: moved(k, v) if v.shape == (numel,) else v for k, v in state.items()}

    def _find_holders(self) -> None:
        """Note the parameters that a script has taken a tensor from, by `detach` or otherwise, or
        has sent to another process. Nobody can ask a CUDA graph which addresses it holds."""
        self._held: set[int] = set()
        if not self._keeps_layout or self.params_P.is_meta:
            return
        has_aliases = held_elsewhere(self._params)
        for index, param in enumerate(self._params):
            if has_aliases[index] or is_sent(param) or (has_graphs() and not param.is_cpu):
                self._held.add(index)

    def _bind(self, index: int, pull: bool = True) -> None:
        """Move a parameter into the vector if it can lie there; with `pull`, its values too."""
        param, layer = self._params[index], self.layers[index]
        place = _part(self.params_P.data, layer, param)
        # Moving a model moves what its gradients refer to, too.
        if self._places[index] and not self.is_loose:
            self._pairs[index] = param, _part(self.grad_P, layer, param)
        if pull:
            place.copy_(param.data)
        alike = param.dtype == place.dtype and param.device == place.device
        strided = self._keeps_layout and not param.is_contiguous()
        self._apart[index] = place
        self._own_grads.pop(index, None)
        if not alike or strided or (param.data.is_shared() and param.is_cpu):
            self._own_grads[index] = None
        elif id(param) in self._recurrent or index in self._held:
            pass
        elif place.is_mps or (self._aligns and place.data_ptr() % _ALIGNMENT):
            # MPS can't give a part of the vector a storage of its own, and Accelerate saves only
            # one of the tensors that share a storage.
            param.data = param.data.clone()  # it may lie in an earlier vector
        else:
            memory = _with_own_storage(self._apart.pop(index).view(-1))
            param.data = memory.as_strided(place.shape, place.stride())
        self._places[index] = param.data_ptr()

    @property
    def params(self) -> Sequence[nn.Parameter]:
        """The model's own parameters, in the order of `layers`."""
        return self._params

    def attach(self, pull: bool = True) -> list[str]:
        """Follow parameters that have been given other memory: they are taken back into the vector,
        or kept apart where their device or dtype is another or other processes see them.

        Args:
            pull: whether their values count, and not the vector's.

        Returns:
            Names of those that are apart since now, for one of these two reasons.
        """
        places = [param.data_ptr() for param in self._params]
        if places == self._places:  # nearly always
            return []
        moved = [i for i, place in enumerate(places) if place != self._places[i]]
        before = dict(self._apart)
        self._find_holders()
        for index in moved:
            self._bind(index, pull)
        left = [i for i in moved if i in self._apart and i not in before]
        return [self.layers[i].name for i in left if i in self._own_grads or i not in self._held]

    def sample(self, stride: int, is_in_sync: bool = False) -> torch.Tensor:
        """A copy of every `stride`-th weight. A parameter that is apart is read where it lies.

        Args:
            stride: the distance between two of them in the vector.
            is_in_sync: whether nothing has been written since a `pull` or a `push`.
        """
        values = self.params_P.data[::stride].clone()
        for index, place in self._apart.items():
            if is_in_sync and self._params[index].dtype == place.dtype:  # or a push has rounded
                continue
            layer = self.layers[index]
            first = -layer.start % stride
            if layer.start + first < layer.stop:
                weights = self._params[index].data.reshape(-1)[first::stride]
                values.narrow(0, (layer.start + first) // stride, len(weights)).copy_(weights)
        return values

    def pull(self) -> None:
        """Copy the parameters that are apart into the vector."""
        self.is_stale = False
        if self._apart:
            self._copy_apart(self._apart, is_pull=True)

    def push(self, only: int | None = None) -> None:
        """Copy the vector into the parameters that are apart, or into one of them."""
        if self._apart and not self.is_stale:
            indices = self._apart if only is None else self._apart.keys() & {only}
            self._copy_apart(indices, is_pull=False)

    def _copy_apart(self, indices: Iterable[int], is_pull: bool) -> None:
        """A GPU copies those with the vector's layout together, and each other by itself."""
        targets, sources = [], []
        for index in indices:
            weights, place = self._params[index].data, self._apart[index]
            target, source = (place, weights) if is_pull else (weights, place)
            if place.is_cuda and index not in self._own_grads:
                targets.append(target)
                sources.append(source)
            else:
                target.copy_(source)
        if targets:
            torch._foreach_copy_(targets, sources)  # pyright: ignore[reportPrivateImportUsage]

    def discard_grad(self) -> None:
        """Zero a collected gradient that isn't finite."""
        self.grad_P.zero_()
        for param in self._params if self.is_loose else ():
            if param.grad is not None:
                param.grad.zero_()
        self.discarded = True

    def collect_apart(self) -> None:
        """As `collect_grad`, where nobody has replaced a gradient since `bind_grad`."""
        for index in self._own_grads:
            self.collect_layer(index)

    def clear_grad(self) -> None:
        """Zero the gradients and make the next backward accumulate into `grad_P`."""
        if self.is_loose:
            for param in self._params:
                param.grad = None
            return
        self.grad_P.zero_()
        self.bind_grad()

    def bind_grad(self) -> None:
        """Make each parameter's `grad` its part of `grad_P`; None for one that was frozen since,
        has another layout, or has sparse gradients, which would become dense in there."""
        for index, (param, view) in enumerate(self._pairs):
            if not param.requires_grad or index in self._own_grads or id(param) in self.sparse:
                param.grad = None
            elif param.grad is not view:
                param.grad = view

    def mark_unused(self) -> None:
        """From now on `collect_grad` tells which layers no backward pass has reached since."""
        self._marks = [version(view) for _, view in self._pairs]

    def begin_step(self) -> None:
        """As `clear_grad`, `mark_unused` and `settle`, with one look at each gradient."""
        self.clear_grad()
        self.mark_unused()
        self._known, self._known_version = {}, version(self.grad_P) + sum(self._marks)

    def keep_unused(self) -> None:
        """Clipping or unscaling is about to write all gradients; unused layers stay unused."""
        pairs = zip(self._marks, self._pairs, strict=False)
        self._marks = [-1 if mark == version(view) else mark for mark, (_, view) in pairs]

    def untouched_grads(self) -> list[torch.Tensor]:
        """After `keep_unused`: the gradients that are zero because no backward pass has reached
        them. In a plain loop, `zero_grad` would have left them None."""
        pairs = zip(self._marks, self._pairs, strict=False)
        return [view for mark, (_, view) in pairs if mark == -1 and not bool(view.any())]

    def collect_grad(self) -> None:
        """Bring the gradients into `grad_P` from wherever they are; a missing one is zero."""
        marks, unused = self._marks, []
        self._found, self.discarded = {}, False
        for index, (param, view) in enumerate(self._pairs):
            grad = param.grad
            if grad is not view:
                self.collect_layer(index)
                if grad is None:
                    unused.append(index)
                elif index in self._own_grads or grad.layout is not torch.strided:
                    self._found[index] = grad
            elif marks and marks[index] in (version(view), -1):
                unused.append(index)
        self.unused = unused

    def settle(self) -> None:
        """What the gradients hold now is known: `has_news` tells whether a backward pass has added
        something since."""
        self._known = {}
        for index, grad in self._grads_elsewhere():
            if self.is_loose or index in self._own_grads or grad.layout is not torch.strided:
                self._known[index] = weakref.ref(grad), version(grad)
            else:
                self.collect_layer(index)
        self._known_version = self._version()

    def has_news(self) -> bool:
        """Whether a gradient was written since `settle`; zeroing counts where it was by hand."""
        for index, grad in self._grads_elsewhere():
            known, count = self._known.get(index, (lambda: None, 0))
            if grad is not known() or version(grad) != count:
                return True
        return self._version() != self._known_version

    def _grads_elsewhere(self) -> Iterator[tuple[int, torch.Tensor]]:
        """The gradients that don't lie in `grad_P`, by their layers' indices."""
        for index, param in enumerate(self._params):
            grad = param.grad
            if grad is not None and (self.is_loose or grad is not self._pairs[index][1]):
                yield index, grad

    def _version(self) -> int:
        """Changes with each writing into `grad_P`, through a parameter's `grad` too."""
        return version(self.grad_P) + sum([version(view) for _, view in self._pairs])

    def collect_layer(self, index: int) -> torch.Tensor:
        """As `collect_grad`, of one layer; returns its part of `grad_P`, in the tensor's shape."""
        param, view = self._pairs[index]
        grad = param.grad
        if grad is view:
            return view
        if grad is None:
            view.zero_()
        elif grad.layout is torch.strided:
            view.copy_(grad)
        else:
            view.zero_().add_(grad.to(view))
            self.sparse.add(id(param))
        if index not in self._own_grads:
            param.grad = view if param.requires_grad else None
        return view

    def offer_grad(self) -> None:
        """Give the parameters what `grad_P` holds as the gradients that an optimizer expects: none
        where `unused` says so and nothing has come, sparse where it was, apart as the parameter."""
        if self.is_loose:
            return
        for index in self._found.keys() | self._own_grads.keys():
            param, view = self._pairs[index]
            grad = self._found.get(index)
            sparse = grad is not None and grad.layout is not torch.strided
            param.grad = _sparse(view).to(param) if sparse else torch.empty_like(param).copy_(view)
        for index in self.unused:
            param, view = self._pairs[index]
            if not (param.requires_grad and bool(view.any())):
                param.grad = None

    def return_grad(self, before: Sequence[torch.Tensor | None]) -> None:
        """Put the parameters' gradients into the tensors that held them before.

        Args:
            before: those of `params`; a sparse or missing one is left.
        """
        for param, old in zip(self._params, before, strict=True):
            new = param.grad
            if old is None or new is None or new is old or old.layout is not torch.strided:
                continue
            param.grad = old.copy_(new)

    def view(self, index: int) -> torch.Tensor:
        """A layer's part of `grad_P`, in the tensor's shape: what `bind_grad` binds."""
        return self._pairs[index][1]

    def layer_grad(self, index: int) -> torch.Tensor:
        """A layer's part of `grad_P`, as a vector."""
        layer = self.layers[index]
        return self.grad_P[layer.start : layer.stop]

    def non_finite_layer(self) -> str | None:
        """The first layer whose gradient is NaN or infinite somewhere; None if all are finite."""
        grad = self.scattered_grad()
        sums = [part.sum() for part in grad.parts.values()]
        if not sums or math.isfinite(float(sums[0] if len(sums) == 1 else torch.stack(sums).sum())):
            return None
        for layer in self.layers:
            if not bool(torch.isfinite(grad[layer.start : layer.stop].gather()).all()):
                return layer.name
        return None  # the sum alone has overflowed

    @contextlib.contextmanager
    def before_use(self, model: nn.Module, before: Callable[[int], None]) -> Iterator[None]:
        """Within: call `before(index)` when a layer is first given to one of torch's functions.

        For those that were not, and for all of a model with compiled or scripted parts, into which
        nobody can look: in the order of `layers`, at the end and at the beginning.

        Args:
            model: whose forward pass is to come.
            before: may block, and may write the layer's parameters; called once for each.
        """
        left = {id(param): index for index, param in enumerate(self._params)}
        mode = _BeforeUse(left, before)
        if any(map(may_be_compiled, model.modules())):
            mode.call_rest()
        with mode:
            yield
        mode.call_rest()

    def watch(self, on_layer: Callable[[int], None]) -> Callable[[], None]:
        """Call `on_layer(index)` as each layer's gradient is complete; returns how to stop.

        A parameter that the loss doesn't depend on never fires.
        """
        handles = [
            p.register_post_accumulate_grad_hook(lambda _, index=i: on_layer(index))
            for i, p in enumerate(self._params)
        ]

        def stop() -> None:
            for handle in handles:
                handle.remove()

        return stop


class FiniteLayers:
    """Passes on the layers of a backward pass once their gradients are known to be finite.

    Reading a number stalls an accelerator, so there the layers are checked in a few groups.

    Args:
        flat: whose gradients.
        on_layer: called with each index, in the order of `add`.
        error: makes the exception for a layer's name.
    """

    def __init__(
        self, flat: Flat, on_layer: Callable[[int], None], error: Callable[[str], Exception]
    ):
        self._flat, self._on_layer, self._error = flat, on_layer, error
        self._group = 0 if flat.grad_P.is_cpu else len(flat.grad_P) / _CHECKS
        self._waiting: list[int] = []
        self._numel = self._seen = 0

    def add(self, index: int) -> None:
        """A layer's gradient is complete and lies in the vector."""
        self._waiting.append(index)
        self._numel += self._flat.layers[index].numel
        self._seen += 1
        if self._numel >= self._group or self._seen == len(self._flat.layers):
            self._check()

    def finish(self, rest: Iterable[int] = ()) -> None:
        """The backward pass is over: pass on the layers that wait, and these."""
        self._waiting += rest
        self._seen = 0
        self._check()

    def _check(self) -> None:
        waiting, self._waiting, self._numel = self._waiting, [], 0
        grads = [self._flat.view(index) for index in waiting]
        finite = len(grads) > 1 and is_finite(torch.stack([grad.sum() for grad in grads]))
        for index, grad in zip(waiting, grads, strict=True):
            if not (finite or is_finite(grad)):
                raise self._error(self._flat.layers[index].name)
            self._on_layer(index)


class _BeforeUse(TorchFunctionMode):
    """Looks at what torch's functions are given. Modules can't tell: some use the parameters of
    another without calling it, as attention does with its output projection.

    Args:
        left: indices by the identity of the parameter; taken out as they are called for.
        before: called with an index.
    """

    def __init__(self, left: dict[int, int], before: Callable[[int], None]):
        super().__init__()
        self._left = left
        self._before = before

    def __torch_function__(
        self, func: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Called for each function; within, no others are looked at."""
        given = kwargs or {}
        if self._left:
            self._look(args)
            self._look(given.values())
        return func(*args, **given)

    def _look(self, values: Iterable[Any]) -> None:
        for value in values:
            if isinstance(value, torch.Tensor):
                index = self._left.pop(id(value), None)
                if index is not None:
                    self._before(index)
            elif isinstance(value, list | tuple):
                self._look(value)

    def call_rest(self) -> None:
        """Call for the parameters that no function has been given."""
        for param in list(self._left):
            self._before(self._left.pop(param))


def _best_shift(sizes: Sequence[int], unit: int) -> int:
    """Unused elements before a vector that align the most parameters. CLIP begins with a scalar."""
    aligned, start = Counter[int](), 0
    for size in sizes:
        aligned[-start % unit] += size
        start += size
    return aligned.most_common(1)[0][0]


def _part(vector: torch.Tensor, layer: Layer, param: torch.Tensor) -> torch.Tensor:
    """A layer's part, with its own count of changes, which tells whether a backward pass has come.
    A 1×1 convolution is row-major in any format, and only its strides tell which it has."""
    part = vector[layer.start : layer.stop].view(layer.shape)
    return (part.as_strided(layer.shape, param.stride()) if param.is_contiguous() else part).data


def _with_own_storage(part: torch.Tensor) -> torch.Tensor:
    """The same memory as a tensor whose storage ends where the tensor does: a slice's storage is
    the whole vector, and that is what torch saves and shares."""
    if part.is_meta or not part.numel():
        return part
    try:
        own = torch.from_dlpack(part)
    except (RuntimeError, ValueError, BufferError):  # a device that has no DLPack
        return part
    exact = own.data_ptr() == part.data_ptr() and own.untyped_storage().nbytes() == part.nbytes
    if not exact:
        return part
    if part.is_cuda:
        note_part(own, part)
    return own


def _sparse(grad: torch.Tensor) -> torch.Tensor:
    """The rows that aren't zero, as an embedding gives its gradient."""
    row = grad.reshape(grad.shape[0], -1).any(dim=1).nonzero().view(1, -1)
    return torch.sparse_coo_tensor(
        row, grad[row[0]], grad.shape, device=grad.device, is_coalesced=True, check_invariants=False
    )


def _check(named: Sequence[tuple[str, nn.Parameter]], apart: bool) -> None:
    if not named:
        raise InputError("the model has no parameter that requires a gradient")
    first_name, first = named[0]
    for name, param in named:
        if type(param.data).__name__ == "DTensor":
            raise InputError(f"parameter {name!r} is a DTensor: sharded models are not supported")
        if not apart and (param.dtype != first.dtype or param.device != first.device):
            raise InputError(
                f"parameter {name!r} is {param.dtype} on {param.device}, {first_name!r} is "
                f"{first.dtype} on {first.device}: all trainable parameters need the same dtype "
                "and device"
            )
