"""The model that all ranks share: its parameters are swapped in, and its tensors are recognised."""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence

import torch
from torch import nn

from thinwire.checkpoints.fingerprints import checksums, fingerprint
from thinwire.loop.core._loop import Loop
from thinwire.loop.shared._mean import Mean, Weights
from thinwire.methods import Method

_SMALL = 1 << 16
"""Bytes up to which a buffer is compared even if its checksum hasn't changed."""

_SAMPLE = 256
"""Trained values by which a change between two steps is noticed."""

_REMEMBERED = 200_000
"""Versions of tensors that are recognised as shared."""


def always_equal(method: Method) -> bool:
    """Whether a method leaves the same parameters on all ranks after every step."""
    return method.traits.lockstep or (method.agrees_after_rounds and method.period == 1)


def holds_shared_model(loop: Loop) -> bool:
    """Whether the method has left the same parameters on all ranks after the last step."""
    method = loop.method
    if loop.comm.size == 1 or method.traits.lockstep or not loop.steps:
        return True
    between_rounds = loop.global_step.stride is None or not (
        loop.in_rounds or loop.steps % method.period
    )
    return between_rounds and method.agrees_after_rounds


class Swap:
    """Points parameters to other memory, since a method may be using their own in the background.

    Args:
        params: the model's parameters, by name.
        values: the new values of some of them.
    """

    def __init__(self, params: Mapping[str, nn.Parameter], values: Mapping[str, torch.Tensor]):
        self.own = {name: (params[name], params[name].data) for name in values}
        for name, (param, own) in self.own.items():
            param.data = torch.empty_like(own).copy_(values[name])

    def undo(self, keep: Iterable[str] = ()) -> None:
        """Point to the own memory again. The parameters named in `keep` retain their values."""
        for name in keep:
            param, own = self.own[name]
            if (param.dtype, param.device, param.shape) != (own.dtype, own.device, own.shape):
                self.own[name] = param, own.to(param)  # the model was moved or cast, not trained
            else:
                own.copy_(param.data)
        for param, own in self.own.values():
            param.data = own


class SharedModel:
    """A rank's model, into which the mean of all ranks' models can be swapped.

    Args:
        module: the script's model, without wrappers.
        loops: the loops that train it. They have just begun, so the ranks' models are equal.

    Attributes:
        shared: the checksums of the tensors that all ranks have shared at some time, oldest first.
    """

    def __init__(self, module: nn.Module, loops: Sequence[Loop]):
        self.module, self._loops = module, loops
        self.shared: OrderedDict[int, None] = OrderedDict()
        self._swaps: list[tuple[Swap, dict[str, str]]] = []
        self._after_step: torch.Tensor | None = None
        untrained = self._untrained()
        self._initial = dict(zip(untrained, checksums(untrained.values()), strict=True))
        self.note_shared(self.trained)

    @property
    def trained(self) -> list[nn.Parameter]:
        """The parameters that the loops exchange."""
        return [param for loop in self._loops for param in loop.flat.params]

    @property
    def depth(self) -> int:
        """How many means are swapped in, one over the other."""
        return len(self._swaps)

    def _untrained(self) -> dict[str, torch.Tensor]:
        """Buffers and frozen parameters, without quantised parameters, which never change."""
        trained, params = set(map(id, self.trained)), self.module.named_parameters()
        plain = [
            (n, p) for n, p in params if p.is_floating_point() and type(p.data) is torch.Tensor
        ]
        named = (*plain, *self.module.named_buffers())
        return {n: x for n, x in named if id(x) not in trained and x.layout is torch.strided}

    def weights(self) -> Weights:
        """What may differ between the ranks: the trained parameters, and the tensors that the
        script has changed, such as a teacher. Checksums find those sooner than digests would."""
        untrained, trained = self._untrained(), set(map(id, self.trained))
        sums = zip(untrained, checksums(untrained.values()), strict=True)
        changed = {name for name, now in sums if self._initial.get(name) != now}
        params, buffers = self.module.named_parameters(), self.module.named_buffers()
        return self.weights_of(
            {n: p for n, p in params if id(p) in trained or n in changed},
            {
                n: x.data
                for n, x in buffers
                if n in changed or (n in untrained and x.nbytes <= _SMALL)
            },
        )

    def weights_of(
        self, params: Mapping[str, nn.Parameter], buffers: dict[str, torch.Tensor]
    ) -> Weights:
        """These tensors, with their values in the global model if the method rounds its changes.
        Weights that the script has edited may be far from that model, and get none."""
        edited, form = self.edited(), self._loops[-1].method.mean_form
        by_id: dict[int, torch.Tensor] = {}
        for loop in () if edited or form == "none" else self._loops:
            if (theta_P := loop.runner.global_params) is not None:
                for param, layer in zip(loop.flat.params, loop.flat.layers, strict=True):
                    by_id[id(param)] = theta_P[layer.start : layer.stop].view(param.shape)
        bases = {name: by_id[id(p)] for name, p in params.items() if id(p) in by_id}
        return Weights({name: p.data for name, p in params.items()}, buffers, edited, bases, form)

    def _sample(self) -> torch.Tensor:
        flat = self._loops[-1].flat
        stride = flat.params_P.numel() // _SAMPLE | 1
        with self.own():
            return flat.sample(stride)

    def note_step(self) -> None:
        """The weights are what the training has made them. Doesn't wait for an accelerator."""
        self._after_step = self._sample()

    def edited(self) -> float:
        """The share of the trained weights that the script has changed since `note_step`."""
        then, now = self._after_step, self._sample()
        return (
            0.0 if then is None or then.shape != now.shape else int((then != now).sum()) / len(now)
        )

    @property
    def digests(self) -> dict[str, str]:
        """The digests of the means that were swapped in last, by their parameters' names."""
        return self._swaps[-1][1]

    def note_shared(self, tensors: Iterable[torch.Tensor]) -> None:
        """Remember that all ranks have these values."""
        for checksum in (*self._initial.values(), *checksums(tensors)):
            self.shared[checksum] = None
            self.shared.move_to_end(checksum)
        while len(self.shared) > _REMEMBERED:
            self.shared.popitem(last=False)

    def swap_in(self, mean: Mean) -> None:
        """Give the model the mean's parameters, and rank 0's buffers."""
        params, buffers = dict(self.module.named_parameters()), dict(self.module.named_buffers())
        with torch.inference_mode(False):
            swap = Swap(params, mean.params)
            self._swaps.append((swap, {name: fingerprint(params[name]) for name in swap.own}))
            for name, values in mean.own.buffers.items() if self._loops[0].comm.rank else ():
                if name in buffers and buffers[name].shape == values.shape:
                    buffers[name].data.copy_(values)
        self.note_shared([*(params[name] for name in mean.own.params), *mean.own.buffers.values()])

    def swap_out(self) -> bool:
        """Undo the last `swap_in`. A parameter that the script has changed meanwhile keeps its new
        values; returns whether there was one."""
        swap, digests = self._swaps.pop()
        changed = [name for name, (p, _) in swap.own.items() if fingerprint(p) != digests[name]]
        with torch.inference_mode(False):
            swap.undo(keep=changed)
            for loop in () if self._swaps else self._loops:
                loop.flat.pull()  # a checkpoint may have pulled the mean
        return bool(changed)

    @contextlib.contextmanager
    def own(self) -> Iterator[None]:
        """Within, the parameters point to this rank's own memory."""
        with contextlib.ExitStack() as undo:
            for swap, _ in reversed(self._swaps):
                for param, own in swap.own.values():
                    undo.callback(setattr, param, "data", param.data)
                    param.data = own
            yield
