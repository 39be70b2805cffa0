"""The first host in any script without a Trainer: finds its calls and their backward passes."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.compiler import is_dynamo_compiling

from thinwire._base import log
from thinwire._base.patching import this_thread
from thinwire._base.torch_internals import next_node_number, node_number
from thinwire.share._calls.graph import Edge, MarkedCall, walk
from thinwire.share._calls.replay import Replays
from thinwire.share._calls.way import BackwardPass, Call, Event, Surroundings
from thinwire.share._dealing.timeline import joined
from thinwire.share._errors import log_error
from thinwire.share._gaps import Gaps
from thinwire.share._nap import Nap, copy_of
from thinwire.share._pool.pool import Pool
from thinwire.share._pool.workload import Workload
from thinwire.share._script.full_gpu import unless_full
from thinwire.share._script.names import model_name
from thinwire.share._script.placement import Placement
from thinwire.share._script.reads import Reads
from thinwire.share._script.state import State
from thinwire.share._script.trees import tensors_of
from thinwire.share._script.watcher import Pause
from thinwire.share._ways import ModelWays, Prospect

_FIRST_PASSES = 16
"""Passes whose windows are counted also without a joiner, for the run's outlook."""

_EVALUATION_GAP = 5
"""A model that is called without gradients more often than this is a teacher or a target."""


@dataclass(frozen=True)
class _RecentCall:
    """A call, by the numbers of its graph's nodes."""

    nodes: range
    ways: weakref.ref[ModelWays]
    on_inner_use: Callable[[], None]


class Router:
    """Hands each training call and each backward pass to the `ModelWays` of its model.

    It holds one `ModelWays` for each model that the script trains, and knows no way by name. A
    `Watcher` calls `on_call`, `on_other_call` and `on_backward`. Its other public methods are hooks
    on optimizers and on the GradScaler.

    `on_call` marks the call's outputs in autograd's graph. `on_backward` finds those marks again,
    runs the pass inside the ways' contexts, and ends the step in the pool. While the scheduler
    allows it, the router *sleeps*: it then lets calls through unmarked. If nobody can help for a
    while, a `Nap` takes the calls and passes before they come here.

    Attributes:
        is_observed: Whether the outlook still needs all calls to come here.
    """

    def __init__(
        self, pool: Pool, gaps: Gaps, nap: Nap, pause: Pause, is_paused: Callable[[], bool]
    ):
        @contextlib.contextmanager
        def pause_script() -> Iterator[None]:
            # A way pauses the script to end its passes, such as at the next use of `.grad`.
            with pause(), gaps.suspended():
                yield

        self._pool = pool
        self._gaps = gaps
        self._was_called_in_eval = False
        self._trains_in_eval = False
        self._surroundings = Surroundings(
            pool=pool,
            reads=Reads(),
            replays=Replays(pool.clock),
            pause=pause_script,
            is_paused=is_paused,
        )
        self._is_asleep = False
        self._models: dict[int, ModelWays | None] = {}
        self._last: Callable[[], ModelWays | None] = lambda: None
        self._unwatched: weakref.WeakSet[ModelWays] = weakref.WeakSet()
        self._recent: deque[_RecentCall] = deque(maxlen=64)
        self._evaluated: dict[int, int] = {}
        self._emptied_at = 0
        self._thread: tuple[int, int] | None = None
        self.is_observed: Callable[[], bool] = lambda: False
        self._nap = nap
        nap.models = self._models

    def close(self) -> None:
        """At the script's end, which may have come by an error of the GPU."""
        self._surroundings.reads.close()
        for ways in self._all_ways():
            with log.surviving("ending the last passes"):
                ways.notice(Event.ENDED)

    def prospect_of(self, module: nn.Module) -> Prospect:
        """What the model's loop has shown so far, for the outlook."""
        ways = self._models.get(id(module))
        return ways.prospect if ways else Prospect()

    # The script's calls.

    def on_call(
        self, module: nn.Module, model: Callable[..., Any], args: Any, kwargs: dict[str, Any]
    ) -> Any:
        """Make a training call, and return its output. `model` calls the module plainly."""
        self._was_called_in_eval = not module.training
        if module.training or self._trains_in_eval:
            self._gaps.close()
        if not module.training:
            self._note_evaluation(module)
        is_new = id(module) not in self._models
        ways = self._ways_of(module)
        self._leave_last(ways)
        if ways is None:
            return model(*args, **kwargs)
        if self._is_asleep:
            self._unwatched.add(ways)
            return model(*args, **kwargs)
        marked = MarkedCall.before(ways, ways.of_adapters, module, (args, kwargs))
        call = Call(
            module=module,
            model=model,
            inputs=(args, kwargs),
            device=next(nn.Module.parameters(module)).device,
            has_plain_inputs=marked.inputs is not None,
            read_state=functools.partial(self._read_state, ways, module),
        )
        way = ways.way_for(call)
        if way is None:
            return model(*args, **kwargs)
        placement = Placement(module) if is_new else None
        first_node = next_node_number()
        forward = way.forward(call)
        nodes = range(first_node, next_node_number())
        marked.mark(forward.tensors, nodes, forward.record)
        self._recent.append(_RecentCall(nodes, marked.model, forward.on_inner_use))
        if placement and (obstacle := placement.obstacle()):
            self._models[id(module)] = None
            self._pool.keep_alone(model_name(module), obstacle)
        return forward.output

    def on_other_call(
        self, module: nn.Module, model: Callable[..., Any], args: Any, kwargs: dict[str, Any]
    ) -> Any:
        """Make a call that trains nothing. A training call may repeat its random numbers."""
        weight = next(nn.Module.parameters(module), None)
        if weight is not None:
            self._note_evaluation(module)
        if ways := self._models.get(id(module)):
            ways.notice(Event.OTHER_CALL)
        # A loss or a transform has no weights. Lightning's first validation restores generators.
        if self._is_asleep or weight is None or not module.training:
            return model(*args, **kwargs)
        with self._surroundings.replays.watching(None, weight.device):
            return model(*args, **kwargs)

    def _ways_of(self, module: nn.Module) -> ModelWays | None:
        """None for a model that can't be read."""
        if id(module) not in self._models:
            weakref.finalize(module, self._models.pop, id(module), None)
            self._models[id(module)] = None
            try:
                with self._pool.clock.checking():  # a loss, like the checks
                    self._models[id(module)] = ModelWays(self._surroundings, State({"": module}))
            except Exception as error:
                log_error("reading the model", error)
                self._pool.keep_alone(model_name(module), error)
            self._is_asleep = False
            self._nap.end()
        return self._models[id(module)]

    def _leave_last(self, ways: ModelWays | None) -> None:
        last = self._last()
        if last is ways:
            return
        self._last = weakref.ref(ways) if ways else lambda: None
        if last is not None:
            last.notice(Event.LEFT)

    def _read_state(self, ways: ModelWays, module: nn.Module, workload: Workload) -> State | None:
        try:
            state = State({"": module})
            if state.structure == ways.replicas.structure:
                return state
            ways.notice(Event.NEW_LAYERS)
            self._models[id(module)] = ModelWays(self._surroundings, state)
        except Exception as error:
            log_error("reading the model", error)
            workload.refuse(error)
        return None

    def _note_evaluation(self, module: nn.Module) -> None:
        passes = self._pool.clock.passes
        if id(module) not in self._evaluated:
            weakref.finalize(module, self._evaluated.pop, id(module), None)
        last = self._evaluated.get(id(module), 0)
        self._evaluated[id(module)] = passes
        if passes >= last + _EVALUATION_GAP:
            self._pool.scheduler.note_evaluation()
            self._tell_all(Event.LEFT)

    # The script's backward passes.

    def on_backward(self, run: Callable[[], Any], arguments: dict[str, Any]) -> Any:
        """Run a backward pass, whose arguments are given by name, and return its result."""
        pool = self._pool
        self._gaps.close()
        self._trains_in_eval = self._was_called_in_eval  # as kohya's U-Net does
        roots = tensors_of([arguments.get("tensors"), arguments.get("outputs")])
        scaler, loss = self._nap.scaled or (None, roots[0] if roots else None)
        self._nap.scaled = None
        self._nap.end()
        self._thread = this_thread()
        is_first = not pool.has_begun
        if roots:
            pool.begin(roots[0].device)
        backward = self._find_calls(roots, arguments, loss)
        if pool.poll() and not self._models and pool.clock.passes > 2:
            pool.say_once(
                f"the script trains on {pool.name} alone: it calls no nn.Module outside compiled "
                "functions, checkpoints and its own saved_tensors_hooks. Calling model(x), with "
                "any of those inside the model, would help"
            )
        if backward.calls:
            pool.scaler = scaler
        result = self._run(backward, run)
        if pool.peers or pool.clock.passes < _FIRST_PASSES:
            for ways in self._unwatched:
                ways.notice(Event.UNWATCHED_PASS)
        self._unwatched.clear()
        ended = joined(backward.passes)
        if ended and is_first:  # which is slow for other reasons
            ended = dataclasses.replace(ended, kind=None)
        pool.end_pass(backward.works, backward.loss, ended)
        if not self._nap.is_settling:
            for ways in self._all_ways():
                ways.explain()
            self._choose_sleep()
        self._gaps.open(roots[0].device if roots else None)
        return result

    def _find_calls(
        self, roots: list[torch.Tensor], arguments: dict[str, Any], loss: torch.Tensor | None
    ) -> BackwardPass:
        calls: dict[MarkedCall, dict[Edge, list[int]]] = defaultdict(dict)
        entered_inside: dict[ModelWays, None] = {}
        for edge, mark in walk(roots) if self._recent else ():
            if mark is not None:
                call, indices = mark
                if call.model() is not None:
                    calls[call][edge] = indices
            elif ways := self._note_inner_use(node_number(edge[0])):
                entered_inside[ways] = None
        for ways in entered_inside:
            ways.notice(Event.INNER_USE)
        wanted = arguments.get("inputs")
        is_double = bool(arguments.get("create_graph"))
        return BackwardPass(
            calls=calls,
            has_inner=bool(entered_inside),
            wanted=None if wanted is None else tensors_of(wanted),
            keeps_graph=is_double or bool(arguments.get("retain_graph")),
            is_double=is_double,
            loss=copy_of(loss),
        )

    def _note_inner_use(self, node: int) -> ModelWays | None:
        """The model, if any, inside whose call the node of this number was made."""
        for call in reversed(self._recent):
            if node in call.nodes and (ways := call.ways()):
                call.on_inner_use()
                return ways
            if node >= call.nodes.start:
                break
        return None

    def _run(self, backward: BackwardPass, run: Callable[[], Any]) -> Any:
        by_model: dict[ModelWays | None, list[MarkedCall]] = defaultdict(list)
        for call in backward.calls:
            by_model[call.model()].append(call)
        with contextlib.ExitStack() as contexts:
            for ways, calls in by_model.items():
                for way in ways.all if ways else ():
                    contexts.enter_context(way.backward(backward, calls))
            return run()

    def _choose_sleep(self) -> None:
        """Decide whether the next step is watched, and whether a nap may begin."""
        pool = self._pool
        models = self._all_ways()
        has_slept = self._is_asleep
        self._is_asleep = False
        if any(way.is_busy for ways in models for way in ways.all):
            return
        workloads = (workload for ways in models for workload in ways.next_workloads())
        rests = [workload.rest for workload in workloads] if pool.peers else []
        if not pool.scheduler.may_sleep(rests) or (pool.peers and self._nap.needs_look):
            return
        self._is_asleep = True
        self._recent.clear()
        if not has_slept:  # the ways have yet to see what becomes of a watched pass's gradient
            return
        if pool.peers:
            self._nap.allow(min((rest.until if rest else 0 for rest in rests), default=0))
        elif pool.clock.passes > _FIRST_PASSES and not self.is_observed():
            self._nap.begin_without_joiners()

    # The script's optimizers.

    def on_new_optimizer(self, plain: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """Wraps `Optimizer.__init__`."""
        plain(*args, **kwargs)
        self._tell_all(Event.NEW_OPTIMIZER, args[0])

    def before_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """A hook before each optimizer's step."""
        if is_dynamo_compiling() or self._nap.is_on:
            return
        if not torch.compiler.is_compiling() and self._pool.has_begun:
            self._tell_all(Event.STEPPING, optimizer)

    def on_scaled_step(
        self, plain: Callable[..., Any], scaler: Any, optimizer: Any, *args: Any, **kwargs: Any
    ) -> Any:
        """Wraps `GradScaler.step`."""
        self.before_step(optimizer)
        return plain(scaler, optimizer, *args, **kwargs)

    def on_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """A hook after each optimizer's step."""
        if is_dynamo_compiling() or not self._nap.needs_steps:
            return
        if not torch.compiler.is_compiling() and self._pool.has_begun:
            if not self._nap.is_on:
                self._tell_all(Event.STEPPED, optimizer)
            self._nap.note_step()

    def on_scale(self, plain: Callable[..., Any], scaler: Any, outputs: Any) -> Any:
        """Wraps `GradScaler.scale`."""
        if isinstance(outputs, torch.Tensor) and not torch.compiler.is_compiling():
            self._nap.scaled = scaler, outputs.detach()
        return plain(scaler, outputs)

    # The script's other uses of the GPU.

    def on_move(self, plain: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Wraps `Module.to` and `Module.cuda`, which can go on where they have failed."""
        if is_dynamo_compiling() or not self._is_between_passes():
            return plain(*args, **kwargs)

        def with_more_room() -> Any:
            with self._surroundings.pause():
                self._tell_all(Event.GPU_FULL)
            return plain(*args, **kwargs)

        return unless_full(lambda: plain(*args, **kwargs), with_more_room)

    def on_empty_cache(self, plain: Callable[[], None]) -> None:
        """Wraps `empty_cache`. A script that calls it only now and then is about to need memory."""
        if not is_dynamo_compiling() and self._is_between_passes():
            passes = self._pool.clock.passes
            if passes >= self._emptied_at + _EVALUATION_GAP:
                with self._surroundings.pause():
                    self._tell_all(Event.LEFT)
            self._emptied_at = passes
        plain()

    def _is_between_passes(self) -> bool:
        return self._thread == this_thread() and not self._surroundings.is_paused()

    def _tell_all(self, event: Event, optimizer: torch.optim.Optimizer | None = None) -> None:
        for ways in self._all_ways():
            ways.notice(event, optimizer)

    def _all_ways(self) -> list[ModelWays]:
        # A copy, since the garbage collector may remove a model at any time.
        return [ways for ways in [*self._models.values()] if ways]
