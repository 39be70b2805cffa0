"""One call in the hosts' turns, from the script's call until its `backward()` has returned."""

from __future__ import annotations

import dataclasses
import functools
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from thinwire._base.torch_internals import copy_each, version
from thinwire.seeds import seed_for
from thinwire.share._calls.deferred import Deferred, Withheld
from thinwire.share._calls.metadata import (
    Source,
    give_metadata,
    metadata_of,
    own_metadata,
    source_of,
)
from thinwire.share._calls.probe import sketch_inputs, sketch_outputs
from thinwire.share._calls.task import (
    CallTask,
    GradOutputs,
    Inputs,
    autocast_type,
    sources_of,
)
from thinwire.share._checking.noise import epsilon_of_model
from thinwire.share._checking.sketch import Sketch
from thinwire.share._checking.terms import Plan, Result
from thinwire.share._errors import MalformedError, RepeatError, SurpriseError
from thinwire.share._joiner.check import Cue
from thinwire.share._pool.checks import Check
from thinwire.share._pool.reference import AddedGradients
from thinwire.share._pool.replicas import Replica
from thinwire.share._pool.workload import Workload
from thinwire.share._script.devices import Stopwatch, finished
from thinwire.share._script.gradients import drop_guards
from thinwire.share._script.marks import Path
from thinwire.share._script.random import Generators
from thinwire.share._script.rows import cost_of
from thinwire.share._script.state import State
from thinwire.share._script.trees import detached, dump, plain_data, tensors_of, with_tensors
from thinwire.share._script.watcher import Pause
from thinwire.share._whole_calls.check import ALL_OUTPUTS, CheckedWholeCall
from thinwire.share._whole_calls.effects import apply_effects, norms_of, set_norms
from thinwire.share._whole_calls.handed import (
    HandedCall,
    WeightValues,
    backward_and_free,
    computing_with,
)
from thinwire.share._whole_calls.outputs import Forms, OutputPath, output_paths
from thinwire.share._whole_calls.owed import OwedGradients
from thinwire.share._whole_calls.own import OwnBackward, Thread
from thinwire.share._whole_calls.packed import WeightCopies
from thinwire.share._whole_calls.planner import Assignment
from thinwire.share._whole_calls.remote import RemoteCall
from thinwire.share._whole_calls.task import Returned, WholeCall
from thinwire.wire.staging import copied_to

_CPU = torch.device("cpu")


@dataclass
class CallProfile:
    """What the first host's checked calls, and the joiners' trials, have shown of a model's calls.

    Attributes:
        effects: The paths that a call has changed.
        unwanted: The places of the outputs that the script has neither differentiated nor read.
        wanted: The places of the others.
        sources: Where the metadata of the outputs at each place comes from.
        carriers: The positions of the inputs that have had metadata then.
        size: The bytes of a call's outputs and effects, for `work`.
        reached: The positions of the parameters that a call has given a gradient.
        has_other_noise: Whether some joiner can't draw the first host's random numbers.
    """

    plan: Plan = field(default_factory=Plan)
    forms: Forms = field(default_factory=Forms)
    effects: list[Path] = field(default_factory=list)
    unwanted: set[OutputPath] = field(default_factory=set)
    wanted: set[OutputPath] = field(default_factory=set)
    sources: dict[OutputPath, Source] = field(default_factory=dict)
    carriers: list[int] = field(default_factory=list)
    size: int = 0
    work: float = 1.0
    reached: set[int] = field(default_factory=set)
    has_other_noise: bool = False
    withheld: Withheld = field(default_factory=Withheld)
    copies: WeightCopies = field(default_factory=WeightCopies)

    def adopt(self, plan: Plan) -> None:
        """Take a joiner's plan."""
        self.plan = dataclasses.replace(plan, cut=None)


@dataclass
class _Checked:
    """What a check keeps of the forward pass."""

    check: Check
    sketch: Sketch
    places: list[OutputPath]
    dtypes: set[torch.dtype | None]


class CallInTurn:
    """A `Strategy` for one call. It gives the script's output, and the tensors in the graph.

    The workload calls `check`, or `deal` and then `compute` if a joiner gets the call. Otherwise
    the way calls `compute_here`. After the script's `backward()`, the way calls `backward_here` or
    `backward_later` for a call on the first host, and `close` for any call.

    Args:
        model: Calls the model plainly.
        assign: Gives the host of a call with so much work, given the joiners that have passed.
        pause: A context in which the script's calls aren't watched.

    Attributes:
        assignment: None if the call wasn't dealt.
        handed: Set unless the script has the call's real outputs.
        outputs: The real ones of a call on the first host that is handed over.
        weights: Those of such a call, unless they are the script's own.
    """

    includes_backward = False
    needs_whole_batch = True

    def __init__(
        self,
        workload: Workload,
        profile: CallProfile,
        owed: OwedGradients,
        model: Callable[..., Any],
        inputs: Inputs,
        assign: Callable[[State, Sequence[Replica], float], Assignment | None],
        pause: Pause,
    ):
        self.work = cost_of(inputs)
        self.assignment: Assignment | None = None
        self.remote: RemoteCall | None = None
        self.handed: HandedCall | None = None
        self.outputs: list[torch.Tensor] = []
        self.weights: WeightValues | None = None
        self.versions: list[int] = []
        self.is_checked = False
        self._workload = workload
        self._profile = profile
        self._owed = owed
        self._model = model
        self._inputs = inputs
        self._assign = assign
        self._pause = pause
        self._check: Check | None = None
        self._checked: _Checked | None = None

    @property
    def plan(self) -> Plan:
        """What the trials have found for the model's whole calls."""
        return self._profile.plan

    def has_sample(self, state: State) -> bool:
        """A whole call is the smallest piece, and the window's other calls stay shared."""
        return False

    def check(self, state: State, check: Check) -> None:
        """Send the call to the tested joiners. `compute_here` then records the real one."""
        task = CallTask(inputs=self._inputs, autocast=autocast_type(state.device))
        subject = CheckedWholeCall(
            task=task,
            plan=self.plan,
            used=ALL_OUTPUTS,
            scale=self._workload.pool.scale,
            generators=Generators(state.device),
        )
        rows = next((len(tensor) for tensor in tensors_of(self._inputs) if tensor.ndim), 1)
        if check.terms.is_deterministic:
            self._profile.has_other_noise = True
            self._owed.finish_own(state)
        else:
            self._check = check
            check.recorded_by(self)
        self.is_checked = True
        extra_pass = functools.partial(subject.probe, self._model)
        check.begin(state, subject, rows, self.work, self._profile.adopt, extra_pass)

    def deal(self, state: State, replicas: Sequence[Replica]) -> Replica | None:
        """The joiner that gets the call, or None if the first host does."""
        self.assignment = self._assign(state, replicas, self.work)
        return self.assignment and self.assignment.replica

    def compute(self, state: State, deal: Replica) -> tuple[Any, list[torch.Tensor]]:
        """Have that joiner compute the forward pass, and take its outputs. Blocks."""
        profile = self._profile
        workload = self._workload
        if self._carriers() != profile.carriers:
            raise SurpriseError("the metadata of its inputs changes from call to call")
        is_other = profile.has_other_noise or workload.pool.has_other_device(deal.peer)
        has_noise = is_other and profile.plan.has_noise
        with workload.replicas.stream.summing_ahead(state.params):
            task = self._task_for_joiner(state)
            remote = RemoteCall(workload, deal, self._model, state, task, self.work, has_noise)
        if has_noise:
            workload.announce_draws(state.device)
        own = self._owed.own
        is_urgent = self.assignment is None or self.assignment.is_urgent
        returned, tensors = remote.result(lambda x: own.advance(x if is_urgent else None, state))
        try:
            output = self._take(state, remote.handed, task, returned, tensors)
        except MalformedError as error:
            deal.peer.dismiss(error)
            raise RepeatError from None
        self.remote = remote
        self.handed = remote.handed
        return output

    def compute_here(
        self, state: State | None, predicted: WeightValues | None, watch: Stopwatch
    ) -> tuple[Any, list[torch.Tensor]]:
        """The call on the first host. The `predicted` weights are in the parameters already."""
        waits = (
            self.assignment is not None
            and self.assignment.waits
            and self.assignment.replica is None
        )
        if state is None or not (waits or self._check or predicted):
            with watch.running():
                output = self._model(*self._inputs[0], **self._inputs[1])
            return output, tensors_of(output)
        params = state.params
        copies = self._profile.copies.of(params) if waits and not predicted else None
        # The script may use its inputs' memory again before the backward pass has run.
        sources = sources_of(self._inputs)
        inputs = detached(self._inputs) if waits or sources else self._inputs
        autocast = autocast_type(state.device)
        task = CallTask(inputs=inputs, autocast=autocast, generators=Generators(state.device))
        torch.clear_autocast_cache()  # or the call would share its casts with an earlier one
        with computing_with(params, copies), watch.running():
            output = self._model(*inputs[0], **inputs[1])
        torch.clear_autocast_cache()
        if copies:
            copy_each(list(map(plain_data, params)), copies)  # in case the call has written to them
        weights = self.weights = predicted or copies
        self.versions = list(map(version, params))
        self.outputs = tensors_of(output)
        drop_guards(self.outputs)
        self.handed = HandedCall(self._model, state, lambda: task, lambda: weights)
        if self._check:
            with self._check.recording():
                self._note_checked(self._check, state, output, autocast)
        needing = [index for index, tensor in enumerate(self.outputs) if tensor.requires_grad]
        tensors = self.handed.attach(self.outputs, needing, sources)
        return with_tensors(output, tensors), tensors

    def backward_here(
        self, grad_outputs: dict[int, torch.Tensor], watch: Stopwatch, forward: Stopwatch
    ) -> None:
        """Run the backward pass that was handed over, and add to `.grad`. It empties the dict."""
        assert self.handed is not None
        state = self.handed.state
        checked = self._checked
        used = list(grad_outputs)
        with computing_with(state.params, self.weights, self.versions), watch.running():
            if checked is None or not checked.check.is_recording():
                return backward_and_free(self.outputs, grad_outputs)
            gradients = AddedGradients(checked.check, state, is_tapped=lambda _: True)
            with checked.check.recording():
                checked.check.give(Cue(grad_outputs))
            with gradients.watching():
                backward_and_free(self.outputs, grad_outputs)
        with checked.check.recording():
            profile = self._profile
            profile.wanted.update(checked.places[index] for index in used)
            profile.reached = gradients.reached
            sketches = [gradients.sketch(), checked.sketch, sketch_inputs({})]
            epsilon = epsilon_of_model(state, checked.dtypes)
            finished(state.device)  # only now, so that the sketch is launched during the pass
            seconds = forward.seconds + watch.seconds
            checked.check.finish(Result(sketches, seconds, epsilon))
            if state.device.type != "cpu":
                self._workload.note_checked_on_gpu(self.work, seconds)

    def backward_later(
        self, grad_outputs: GradOutputs, thread: Thread, watch: Stopwatch
    ) -> OwnBackward:
        """The backward pass that was handed over, to be run while the script waits for a joiner."""
        assert self.handed is not None
        assert self.weights is not None
        return OwnBackward(
            self.handed, self.outputs, grad_outputs, self.weights, self.versions, thread, watch
        )

    def close(self) -> None:
        """After a backward pass. A check that hasn't been finished by now is cancelled."""
        if self._check:
            self._check.close()

    def _task_for_joiner(self, state: State) -> WholeCall:
        """Waits for the GPU, to copy the inputs."""
        profile = self._profile
        device = state.device
        return WholeCall(
            inputs=dump(self._inputs, device),
            autocast=autocast_type(device),
            generators=Generators(device),
            seed=seed_for(torch.initial_seed(), "share", next(self._workload.pool.piece_numbers)),
            effects=list(profile.effects),
            withheld=profile.unwanted - profile.wanted,
            counts=norms_of(state)[1].cpu(),
            # The outputs may grow with a length's square.
            room=int(4 * profile.size * max(1.0, self.work / profile.work) ** 2) + (1 << 20),
        )

    def _note_checked(
        self, check: Check, state: State, output: Any, autocast: torch.dtype | None
    ) -> None:
        profile = self._profile
        profile.forms.learn(output)
        changed = list(state.changes())
        profile.effects += [path for path in changed if path not in profile.effects]
        places = list(output_paths(output))
        floats = (x for x, y in zip(places, self.outputs, strict=True) if y.is_floating_point())
        profile.unwanted.update(floats)
        self._note_metadata(places)
        tensors = [*self.outputs, *tensors_of([state.get(path) for path in changed])]
        profile.size = sum(tensor.nbytes for tensor in [*tensors, *norms_of(state)])
        profile.work = self.work
        self._workload.speeds.traffic = sum(x.nbytes for x in tensors_of(self._inputs)) / self.work
        dtypes = {autocast, *(tensor.dtype for tensor in self.outputs)}
        self._checked = _Checked(check, sketch_outputs(self.outputs), places, dtypes)

    def _note_metadata(self, places: Sequence[OutputPath]) -> None:
        profile = self._profile
        inputs = tensors_of(self._inputs)
        sources: dict[OutputPath, Source] = {}
        for place, output in zip(places, self.outputs, strict=True):
            source = source_of(output, inputs)
            if sources.setdefault(place, source) != source:  # a list's items have one place
                raise own_metadata(type(output))
        profile.sources = sources
        profile.carriers = self._carriers()
        profile.wanted.update(place for place, source in sources.items() if source is not None)

    def _carriers(self) -> list[int]:
        return [position for position, x in enumerate(tensors_of(self._inputs)) if metadata_of(x)]

    def _take(
        self,
        state: State,
        handed: HandedCall,
        task: WholeCall,
        returned: Returned,
        received: Sequence[torch.Tensor],
    ) -> tuple[Any, list[torch.Tensor]]:
        """Make a joiner's outputs and effects the script's."""
        forms = self._profile.forms
        count = returned.num_outputs
        values = []
        for layout, tensor in zip(returned.layouts, received, strict=False):
            value = copied_to(tensor, state.device if layout.is_beside_model else _CPU)
            if layout.is_withheld:
                value = value.new_full((), torch.nan).expand(layout.shape)
            values.append(value)
        needing = [index for index, layout in enumerate(returned.layouts) if layout.requires_grad]
        attached = handed.attach(values, needing, sources_of(self._inputs))
        places = list(output_paths(forms.build(returned.form, attached[:count])))
        tensors = list(attached)
        replayed = _Replayed(handed, self._profile, self._owed, self._pause)
        inputs = tensors_of(self._inputs)
        for index, (layout, place) in enumerate(zip(returned.layouts, places, strict=False)):
            give_metadata(attached[index], self._profile.sources.get(place), inputs)
            if layout.is_withheld:
                compute = functools.partial(replayed.output, index, place)
                tensors[index] = Deferred.of(attached[index], compute)
        self._profile.withheld.add([x for x in tensors if isinstance(x, Deferred)])
        effects = forms.build(returned.effects, attached[count:])
        handed.effects = apply_effects(state, effects, task.effects)
        set_norms(state, *received[-2:])
        task.generators.advance(returned.generators)
        return forms.build(returned.form, tensors[:count]), attached


class _Replayed:
    """The outputs that haven't travelled. The first host computes them if the script reads one."""

    def __init__(self, handed: HandedCall, profile: CallProfile, owed: OwedGradients, pause: Pause):
        self._handed = handed
        self._wanted = profile.wanted
        self._owed = weakref.ref(owed)
        self._pause = pause

    def output(self, index: int, place: OutputPath) -> torch.Tensor:
        self._wanted.add(place)
        return self._outputs[index]

    @functools.cached_property
    def _outputs(self) -> list[torch.Tensor]:
        with self._pause():
            if (owed := self._owed()) is not None:
                owed.own.advance(None)
            with self._handed.repeated() as here:
                return here.outputs()
