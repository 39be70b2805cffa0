"""Records a real, undivided call for a check, without changing what it computes.

`.grad` would not do for the call's gradient, since the loss may reach the weights by other calls
and by a penalty too. So hooks look at the edges of autograd's graph that enter and leave the call.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch.autograd.function import BackwardCFunction

from thinwire._base.torch_internals import gradient_hooks, gradient_types, node_number, view_base
from thinwire.share._calls.graph import Edge
from thinwire.share._calls.probe import input_name, sketch_outputs
from thinwire.share._calls.task import Inputs, autocast_type
from thinwire.share._checking.noise import epsilon_of_model
from thinwire.share._checking.sketch import Sketch, SketchBuilder, gradient_name
from thinwire.share._checking.terms import Result
from thinwire.share._joiner.check import Cue
from thinwire.share._pool.checks import Check
from thinwire.share._script.gradients import tap
from thinwire.share._script.state import State
from thinwire.share._script.trees import tensors_of


@dataclass(frozen=True)
class _OutputView:
    """Where an output lies in the graph and in memory. It holds no node, which would leak."""

    node: int
    slot: int
    view: tuple[Any, ...]
    base: tuple[Any, ...]

    @staticmethod
    def of(output: torch.Tensor) -> _OutputView:
        base = view_base(output)
        base = output if base is None else base
        offset = output.storage_offset() - base.storage_offset()
        view = output.shape, output.stride(), offset
        return _OutputView(
            node_number(output.grad_fn), output.output_nr, view, (base.shape, base.stride())
        )

    def from_base(self, gradient: torch.Tensor) -> torch.Tensor:
        """A write into a view sends its gradient to the view's base. This is the view's part."""
        return gradient.new_empty_strided(*self.base).copy_(gradient).as_strided(*self.view)


class Recording:
    """The first host's record of a checked call, from the call until its first backward pass.

    It is made before the call. `note_outputs` follows the call, `watch` precedes the backward pass,
    `finish` follows that pass, and `close` comes last in any case. As soon as all outputs have
    their gradients, the joiners get those as their `Cue`. An error only cancels the check.
    """

    def __init__(self, check: Check, state: State, inputs: Inputs):
        self._check = check
        self._state = state
        self._names = {id(param): gradient_name(path) for path, param in state.trained.items()}
        self._weights = SketchBuilder({self._names[id(x)]: x.numel() for x in state.params})
        leaves = tensors_of(inputs)
        sources = {
            input_name(index): leaf
            for index, leaf in enumerate(leaves)
            # A tensor that comes twice has one gradient here, and two on a joiner.
            if leaf.requires_grad and sum(x is leaf for x in leaves) == 1
        }
        self._sources = {(x.grad_fn or id(x), x.output_nr): name for name, x in sources.items()}
        self._inputs = SketchBuilder({name: source.numel() for name, source in sources.items()})
        self._dtypes = {autocast_type(state.device)}
        self._outputs = Sketch.of({})
        self._positions: dict[int, _OutputView] = {}
        self._hooked: set[int] = set()
        self._earlier = {leaf.grad_fn for leaf in leaves}
        self._grad_outputs: dict[int, torch.Tensor] = {}
        self._awaited: set[Edge] | None = None
        self._depth = 0
        self._hooks = contextlib.ExitStack()
        check.recorded_by(self)
        torch.clear_autocast_cache()  # or the call would share its casts with an earlier one

    def note_outputs(self, outputs: Sequence[torch.Tensor]) -> None:
        """After the call."""
        torch.clear_autocast_cache()
        with self._check.recording():
            self._outputs = sketch_outputs(outputs)
            for index, output in enumerate(outputs):
                if output.grad_fn is not None:
                    self._positions[index] = _OutputView.of(output)
                if gradient_hooks(output):  # the model's own, which a joiner's call has too
                    self._hooked.add(index)
                    self._hooks.enter_context(tap(output, functools.partial(self._add, index, 1)))

    def watch(self, reached: Mapping[Edge, Sequence[int]]) -> None:
        """Before a backward pass that enters the call by these edges, each with its outputs."""
        with self._check.recording():
            self._awaited = set(reached)
            for edge, indices in reached.items():
                arrive = functools.partial(self._arrive, edge, indices)
                self._hooks.enter_context(edge[0].register_prehook(arrive))
            nodes = list(self._walk(reached))
            for node in nodes:
                self._watch_edges(node, reached)
                self._dtypes.update(gradient_types(node))
            # A reentrant checkpoint has a backward pass of its own, which is in no graph yet.
            functions = [node for node in nodes if isinstance(node, BackwardCFunction)]
            for node in functions:
                self._hooks.enter_context(node.register_prehook(lambda _: self._nest(1)))
                self._hooks.enter_context(node.register_hook(lambda *_: self._nest(-1)))
            for param in self._state.params if functions else []:
                look = functools.partial(self._add_nested, self._names[id(param)])
                self._hooks.enter_context(tap(param, look))

    def finish(self, wanted: Sequence[torch.Tensor] | None, seconds: float) -> None:
        """After that pass. `wanted` has the only tensors whose gradients it has computed."""
        self._give()
        with self._check.recording():
            names = [
                self._names[id(x)] for x in wanted or self._state.params if id(x) in self._names
            ]
            gradients = self._weights.sketch(names=names)
            of_inputs = self._inputs.sketch(names=self._inputs.reached)
            epsilon = epsilon_of_model(self._state, self._dtypes)
            self._check.finish(Result([gradients, self._outputs, of_inputs], seconds, epsilon))

    def close(self) -> None:
        """Take all hooks away. A check that hasn't been finished by now is cancelled."""
        self._hooks.close()
        self._check.close()

    def _walk(self, edges: Iterable[Edge]) -> Iterator[Any]:
        """The call's nodes. Their numbers don't tell, since each thread counts for itself."""
        pending = [node for node, _ in edges]
        seen = set(self._earlier)
        while pending:
            node = pending.pop()
            if node is not None and node not in seen and node.next_functions:
                seen.add(node)
                pending += [child for child, _ in node.next_functions]
                yield node

    def _watch_edges(self, node: Any, reached: Mapping[Edge, Sequence[int]]) -> None:
        sinks: dict[int, Callable[[torch.Tensor], None]] = {}
        for position, edge in enumerate(node.next_functions):
            leaf = id(getattr(edge[0], "variable", None))
            if leaf in self._names:
                sinks[position] = functools.partial(self._weights.add, self._names[leaf])
            elif name := self._sources.get(edge) or self._sources.get((leaf, 0)):
                sinks[position] = functools.partial(self._inputs.add, name)
            elif edge in reached:  # an output that the call itself uses too, as a loss does logits
                sinks[position] = functools.partial(self._enter, edge, reached[edge], -1)

        def look(gradients: Sequence[torch.Tensor | None], _: object) -> None:
            with self._check.recording():
                for position, sink in sinks.items():
                    if (gradient := gradients[position]) is not None:
                        sink(gradient)

        if sinks:
            self._hooks.enter_context(node.register_hook(look))

    def _arrive(self, edge: Edge, indices: Sequence[int], gradients: Sequence[Any]) -> None:
        with self._check.recording():
            if gradients[edge[1]] is not None:
                self._enter(edge, indices, 1, gradients[edge[1]])
        if self._awaited is not None:
            self._awaited.discard(edge)
            if not self._awaited:
                self._give()

    def _enter(self, edge: Edge, indices: Sequence[int], sign: int, gradient: torch.Tensor) -> None:
        positions = {index: self._positions[index] for index in indices}
        own = [
            i for i, x in positions.items() if (x.node, x.slot) == (node_number(edge[0]), edge[1])
        ]
        if own and (sign < 0 or own[0] not in self._hooked):
            self._add(own[0], sign, gradient)
        elif not own:
            for index, position in positions.items():
                self._add(index, sign, position.from_base(gradient))

    def _add(self, index: int, sign: int, gradient: torch.Tensor) -> None:
        with self._check.recording():
            self._grad_outputs[index] = sign * gradient.detach() + self._grad_outputs.get(index, 0)

    def _give(self) -> None:
        """Let the joiners' backward passes run beside the first host's."""
        with self._check.recording():
            if self._awaited is not None:
                self._check.give(Cue(self._grad_outputs))
        self._awaited = None
        self._grad_outputs = {}

    def _nest(self, step: int) -> None:
        self._depth += step

    def _add_nested(self, name: str, gradient: torch.Tensor) -> None:
        if self._depth:
            with self._check.recording():
                self._weights.add(name, gradient)
