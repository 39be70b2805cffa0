"""The model that all ranks share: its parameters are swapped in, and its tensors are recognised."""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from typing import TypeAlias

import torch
from torch import nn

from thinwire.checkpoints.fingerprints import checksums, fingerprint
from thinwire.loop.base._equalize import digests_of
from thinwire.loop.core._loop import Loop
from thinwire.loop.shared._mean import Mean, Weights
from thinwire.methods import Method
from thinwire.methods.continuous.interface import averaging_of
from thinwire.wire.base import Comm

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
    """Puts other values into the parameters' own memory, and keeps theirs in main memory meanwhile.

    So a tensor that a script takes from a parameter, before or meanwhile, stays that parameter, and
    a GPU holds no second model. A method's tasks never touch this memory, since they run beside the
    script's steps.

    Args:
        params: the model's parameters, by name.
        values: the new values of some of them.

    Attributes:
        own: the former values, by name.
        digests: of the new values, as the parameters hold them.
    """

    def __init__(self, params: Mapping[str, nn.Parameter], values: Mapping[str, torch.Tensor]):
        self._params = {name: params[name] for name in values}
        self._memory = {name: params[name].data for name in values}
        self.own = dict(values)
        self.exchange()
        self.digests = digests_of(self._memory)

    def exchange(self) -> None:
        """Let the values in the parameters' memory and those aside change places."""
        aside = {name: memory.to("cpu", copy=True) for name, memory in self._memory.items()}
        for name, memory in self._memory.items():
            memory.copy_(self.own[name])
        self.own = aside

    def undo(self) -> bool:
        """Bring the former values back. A parameter that the script has written meanwhile keeps
        what it has; returns whether there was one."""
        # All are read first, since two parameters may overlap.
        written = [name for name, x in self._memory.items() if fingerprint(x) != self.digests[name]]
        replaced = []
        for name, memory in self._memory.items():
            param, own = self._params[name], self.own[name]
            if name in written:
                continue
            if param.data_ptr() != memory.data_ptr():
                if param.shape == memory.shape and torch.equal(param, memory.to(param)):
                    param.data.copy_(own)  # the model was moved or cast, and not trained
                else:
                    replaced.append(name)
            memory.copy_(own)
        return bool(written or replaced)


_Places: TypeAlias = dict[str, tuple[slice, torch.Size]]


def _places_in(loop: Loop, names: Mapping[int, str]) -> _Places:
    """Where the loop's flat vector has the parameters with these ids, by their names."""
    return {
        names[id(param)]: (slice(layer.start, layer.stop), param.shape)
        for param, layer in zip(loop.flat.params, loop.flat.layers, strict=True)
        if id(param) in names
    }


def _named(
    vectors: Sequence[torch.Tensor | None], places: Sequence[_Places]
) -> dict[str, torch.Tensor]:
    """Views of the parameters in those flat vectors that exist."""
    return {
        name: vector[span].view(shape)
        for vector, own_places in zip(vectors, places, strict=True)
        if vector is not None
        for name, (span, shape) in own_places.items()
    }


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
        self._swaps: list[Swap] = []
        self._sizes: tuple[list[int], set[int]] = [], set()
        self._hidden_sample: torch.Tensor | None = None
        self._after_step: torch.Tensor | None = None
        untrained = self._untrained()
        self._initial = dict(zip(untrained, checksums(untrained.values()), strict=True))
        self.note_shared(self.trained)

    @property
    def trained(self) -> list[nn.Parameter]:
        """The parameters that the loops exchange."""
        return [param for loop in self._loops for param in loop.flat.params]

    @property
    def sizes(self) -> Container[int]:
        """Their numbers of values, above one. Scripts log a temperature."""
        counts = [len(loop.flat.params) for loop in self._loops]
        if counts != self._sizes[0]:  # at first, and when layers were unfrozen
            self._sizes = counts, {param.numel() for param in self.trained} - {0, 1}
        return self._sizes[1]

    def trained_of_size(self, numel: int) -> dict[str, nn.Parameter]:
        """Those with so many values, by name."""
        fitting = {id(param) for param in self.trained if param.numel() == numel}
        return {name: p for name, p in self.module.named_parameters() if id(p) in fitting}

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
        jumps = [averaging_of(loop.worker).last_jump() for loop in self._loops]
        is_jumping = not all(is_settled for _, is_settled in jumps)
        loops = () if edited or is_jumping or form == "none" else self._loops
        names = {id(param): name for name, param in params.items()}
        places = [_places_in(loop, names) for loop in loops]
        copiers = [averaging_of(loop.worker).common_model() for loop in loops]

        def find_bases(comm: Comm) -> dict[str, torch.Tensor]:
            return _named([copy and copy(comm) for copy in copiers], places)

        is_streamed = bool(loops) and all(copiers)
        thetas = [None if is_streamed else loop.runner.global_params for loop in loops]
        return Weights(
            {name: p.data for name, p in params.items()},
            buffers,
            edited,
            _named(thetas, places),
            find_bases if is_streamed else None,
            form,
            jumped_at=max(step for step, _ in jumps),
            is_jumping=is_jumping,
            zeros=self._pruned_zeros() if edited else 0,
            has_caught_up=is_streamed
            and all(averaging_of(loop.worker).has_caught_up() for loop in loops),
        )

    def _sample(self, is_in_sync: bool = False) -> torch.Tensor:
        """Some of this rank's own weights, also while a mean is swapped in."""
        if self._swaps and self._hidden_sample is not None:
            return self._hidden_sample
        flat = self._loops[-1].flat
        return flat.sample(flat.params_P.numel() // _SAMPLE | 1, is_in_sync)

    def note_step(self, is_in_sync: bool = False) -> None:
        """The weights are what the training has made them. Doesn't wait for an accelerator.

        Args:
            is_in_sync: see `Flat.sample`.
        """
        self._after_step = self._sample(is_in_sync)

    def edited(self) -> float:
        """The share of the trained weights that the script has changed since `note_step`."""
        then, now = self._after_step, self._sample()
        return (
            0.0 if then is None or then.shape != now.shape else int((then != now).sum()) / len(now)
        )

    def _pruned_zeros(self) -> int:
        """See `Weights.zeros`. The script has edited the weights since `note_step`."""
        assert self._after_step is not None
        if not ((self._sample() == 0) & (self._after_step != 0)).any():
            return 0
        return hash(tuple(checksums(param.data == 0 for param in self.trained)))

    @property
    def digests(self) -> dict[str, str]:
        """The digests of the means that were swapped in last, by their parameters' names."""
        return self._swaps[-1].digests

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
            self._hidden_sample = self._sample()
            self._swaps.append(Swap(params, mean.params))
            for loop in self._loops:
                loop.runner.own_weights = self._own
            for name, values in mean.own.buffers.items() if self._loops[0].comm.rank else ():
                if name in buffers and buffers[name].shape == values.shape:
                    buffers[name].data.copy_(values)
        self.note_shared([*(params[name] for name in mean.own.params), *mean.own.buffers.values()])

    def swap_out(self) -> bool:
        """Undo the last `swap_in`. A parameter that the script has changed meanwhile keeps its new
        values; returns whether there was one."""
        with torch.inference_mode(False):
            has_changed = self._swaps.pop().undo()
            for loop in () if self._swaps else self._loops:
                loop.runner.own_weights = None
                loop.flat.pull()  # a checkpoint may have pulled the mean
        return has_changed

    def own_values(self, params: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """This rank's own values of these parameters, by name, also while a mean is swapped in."""
        aside: dict[str, torch.Tensor] = {}
        for swap in reversed(self._swaps):
            aside |= swap.own
        return {name: aside.get(name, param) for name, param in params.items()}

    def own_vector(self, loop: Loop) -> torch.Tensor:
        """A copy in main memory of a loop's flat vector, with this rank's own values."""
        names = {id(param): name for name, param in self.module.named_parameters()}
        own = self.own_values({names[id(param)]: param.data for param in loop.flat.params})
        dtype = loop.flat.params_P.dtype
        return torch.cat([x.to("cpu", dtype).flatten() for x in own.values()])

    @contextlib.contextmanager
    def _own(self) -> Iterator[None]:
        """Within, the parameters have this rank's own values. A method seldom runs while a mean is
        swapped in, as at the beginning of a round by speed."""
        swaps, self._swaps = self._swaps, []
        with torch.inference_mode(False):
            for swap in reversed(swaps):
                swap.exchange()
        try:
            yield
        finally:
            self._swaps = swaps
            with torch.inference_mode(False):
                for swap in swaps:
                    swap.exchange()
