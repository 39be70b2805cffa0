"""`Sharing`: when a script sees the model that all ranks share, while each rank trains its own.

                  together()
      TOGETHER ◄──────────────►┐                       stepping()
                               ├─── OWN ◄──────────────────────────────► STEPPING
         SHOWN ◄──────────────►┘     │
           ◄── a barrier, an evaluation, a state dict or a file
           ──► the rank trains again │ before_end(), from any state
                                     ▼
                                   ENDED

* OWN: the model has this rank's weights.
* STEPPING: a trainer takes a step, which needs this rank's weights also in eval mode.
* SHOWN: the mean is swapped in. One rank can get here alone, by a request to the others.
* TOGETHER: the mean is swapped in on all ranks, until they leave a `with` block.
* ENDED: the method does its last exchange, and `settle` leaves one model on all ranks.

An evaluation is a call of the model, or any other use of its weights between two training passes
(`observer/_reads.py`). Both count in eval mode, and without gradients if they are rare.

An own loop sees the mean only while it writes a file, inside `tw.evaluate`, and once it has turned
a weight into an array.
Digests decide what is averaged, and what the script has changed while it saw the mean.
"""

from __future__ import annotations

import contextlib
import functools
import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from enum import Enum, auto
from types import MethodType
from typing import Any

import torch
from torch import nn

from thinwire._base.advice import method_words, worded
from thinwire._base.fibers import inside_backward
from thinwire._base.held_signals import held_signals
from thinwire._base.observing import explain
from thinwire._base.patching import substitute, this_thread
from thinwire._base.torch_internals import version
from thinwire.errors import PeerDiedError, WorkerFailedError
from thinwire.loop.base._equalize import equalize
from thinwire.loop.base._optimizer import state_of
from thinwire.loop.base._wrappers import asked_by_thinwire
from thinwire.loop.core._catching_up import caught_up, wake_waiting, when_woken
from thinwire.loop.core._loop import Loop
from thinwire.loop.launch import current_launch
from thinwire.loop.observer._calls import Forward, Kind
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._model_hooks import add_state_dict_hook, members
from thinwire.loop.observer._observer import observer
from thinwire.loop.observer._reads import Reads
from thinwire.loop.shared._mean import (
    AveragingService,
    Mean,
    Moment,
    Weights,
    edited_unlike,
    find_mean,
    other_weights_on,
)
from thinwire.loop.shared._model import SharedModel, always_equal, holds_shared_model
from thinwire.loop.shared._rare_passes import RarePasses
from thinwire.methods.continuous.interface import averaging_of
from thinwire.units import format_size

_UNTIL_WRITE = 5.0
"""Seconds in which a script that has taken a state dict is expected to begin writing it."""

_STOPPED = "the run is being stopped"


class LocalModelWarning(UserWarning):
    """A script evaluates or writes one rank's weights, where the ranks' models differ."""


class View(Enum):
    """Which weights a script sees; the diagram is at the top of the file."""

    OWN, STEPPING, SHOWN, TOGETHER, ENDED = auto(), auto(), auto(), auto(), auto()


class Sharing:
    """Swaps the shared model in and out for one training of two or more ranks.

    Args:
        module: the script's model, without wrappers.
        loops: the loops that train it, just begun.
        undo: takes what is to be undone at the training's end.

    Attributes:
        state: see the diagram.
        loop: the last of the loops, whose steps and connections count.
        resumable_at: the step at which an own loop has last called `tw.state_dict()`.
        saved: the step whose mean the script has last saved or changed, and the mean's digests.
        before_waiting: called before this rank waits for the others to find the mean.
    """

    def __init__(self, module: nn.Module, loops: Sequence[Loop], undo: contextlib.ExitStack):
        self.state, self.model = View.OWN, SharedModel(module, loops)
        self.loop, self._loops = loops[-1], loops
        self._hooked = hooked = self.loop.inside_ddp
        served = not self.loop.comm.simulated and (hooked or self.loop.method.steps_together)
        self._service = AveragingService(self.loop.comm, own_loop=not hooked) if served else None
        self.resumable_at = -1
        self.saved: tuple[int, dict[str, str]] = -1, {}
        self.before_waiting: Callable[[], None] = lambda: None
        self._thread = this_thread()
        self._until_training = contextlib.ExitStack()
        self._optimizer_mode = "train"
        self._said: set[str] = set()
        self._gradients: Any = None  # their versions at the forward pass of the step under way
        self._refusal: tuple[tuple[Moment, float], str] | None = None
        self._num_collectives = [0, 0]  # after the step before the last, and after the last
        self._epoch_began = self._trains_in_train_mode = False
        self._last_use: dict[str, tuple[int, bool]] = {}
        self._passes_without_grad = RarePasses()
        self._reads_without_grad = RarePasses()
        self._reads = [Reads(model, self._on_read) for model in members(module) if hooked]
        self._last_gradients_kind: Kind | None = None
        self._final: Weights | None = None
        self._last_mean: Mean | None = None  # a simulated script has no service that keeps it
        for loop in loops:
            # The training goes on from there.
            loop.events.before_zero_grad.listen(Listener.ONE_MODEL, self.hide)
            loop.events.before_step.listen(Listener.ONE_MODEL, self._before_step)
            loop.events.after_step.listen(
                Listener.ONE_MODEL, functools.partial(self._after_step, loop)
            )
            for mode in ("train", "eval") if hooked and has_modes(loop.optimizer) else ():
                switch = self._switching(loop.optimizer, mode)
                target = f"schedulefree.Optimizer.{mode}"
                undo.callback(substitute(target, switch, on=loop.optimizer))
        if hooked:
            undo.callback(observer.before_forward(module, Listener.ONE_MODEL, self._on_forward))
            # Gradients that are left over at an epoch's end are followed by no step.
            undo.callback(observer.loss.listen(Listener.ONE_MODEL, lambda _: self._start_reads()))
            undo.callback(observer.export.listen(Listener.ONE_MODEL, self._on_state_dict))
            undo.callback(observer.replay.listen(Listener.ONE_MODEL, self._on_replay))
            for model, reads in zip(members(module), self._reads, strict=True):
                uncompiled = getattr(model, "_orig_mod", model)
                undo.callback(add_state_dict_hook(uncompiled, self._on_state_dict))
                undo.callback(observer.compiled.listen(Listener.ONE_MODEL, reads.before_compiled))
                undo.callback(reads.stop)
        else:
            undo.callback(observer.before_forward(module, Listener.ONE_MODEL, self._on_own_forward))
        if served:
            undo.callback(observer.loader.listen(Listener.ONE_MODEL, self._on_epoch))
            when_woken.append(self._publish_and_block)
            undo.callback(when_woken.remove, self._publish_and_block)

    @property
    def showing(self) -> bool:
        """Whether the parameters are the shared ones now."""
        return bool(self.model.depth)

    @property
    def local(self) -> bool:
        """Whether the ranks have taken steps of their own and go on, and the script is asking."""
        apart = self.loop.steps > 0 and not self.loop.method.traits.lockstep
        return apart and self.state is not View.ENDED and this_thread() == self._thread

    @property
    def may_ask(self) -> bool:
        """Whether the ranks' models differ, and the script is between two of its steps."""
        if not self.local or self.state is View.TOGETHER or always_equal(self.loop.method):
            return False
        return not any(loop.inside_step for loop in self._loops) and not self._inside_step

    @property
    def _moment(self) -> Moment:
        return Moment(self.loop.steps, self._optimizer_mode == "eval")

    @property
    def _inside_step(self) -> bool:
        """Whether a backward pass is still to come, which needs the weights of its forward pass."""
        stepping = self.state is View.STEPPING or inside_backward()
        return stepping or self._gradients == self._gradient_versions()

    @property
    def _same_steps(self) -> bool:
        """Whether all ranks pass the same step numbers."""
        if self.loop.body.in_step:
            return True
        is_between_rounds = self.loop.global_step.stride is None
        return self.loop.method.steps_together and (is_between_rounds or not self.loop.steps_differ)

    @property
    def _keeps_averaging(self) -> bool:
        """Whether the ranks' models stay near each other, whatever steps they are at."""
        return self.loop.method.in_background

    def _gradient_versions(self) -> list[Any]:
        """Changes with each backward pass."""
        params = self.loop.flat.params
        grads = (param.grad for param in (params[0], params[len(params) // 2], params[-1]))
        return [None if grad is None else (id(grad), version(grad)) for grad in grads]

    def ranks_agree(self) -> bool:
        """Whether the method has just made the ranks' parameters equal."""
        if not all(map(holds_shared_model, self._loops)) or self._optimizer_mode == "eval":
            return False
        weights = self.model.weights()
        return len(weights.params) == len(self.model.trained) and not weights.edited

    def _used_every_step(self, use: str) -> bool:
        """Whether a use of the model came after the step before, too. What a script does after
        every step, such as a moving average, must not cost an exchange each time."""
        steps, (last, frequent) = self.loop.steps, self._last_use.get(use, (-2, False))
        if last != steps:
            self._last_use[use] = steps, (frequent := last == steps - 1)
        return frequent

    # The transitions.

    @contextlib.contextmanager
    def _within(self, state: View) -> Iterator[None]:
        self.hide()
        if state is not View.STEPPING and self.loop.chooser is not None:
            self.loop.chooser.shown()
        outer, depth, self.state = self.state, self.model.depth, state
        try:
            yield
        finally:
            self._swap_out(depth)
            if self.state is not View.ENDED:
                self.state = outer
                self._start_reads()

    def stepping(self) -> contextlib.AbstractContextManager[None]:
        """Within, a trainer takes a step: the model is the rank's own, also in eval mode."""
        return self._within(View.STEPPING)

    @contextlib.contextmanager
    def together(self) -> Iterator[None]:
        """Within, all ranks have one model. Entering again within compares the digests anew. All
        ranks enter. Blocks."""
        with self._within(View.TOGETHER):
            self._publish()
            self.before_waiting()
            with caught_up():
                self._swap_in(self._find_mean(self.model.weights()))
                yield

    def evaluating(self) -> contextlib.AbstractContextManager[None]:
        """Within, `tw.evaluate` has given an own loop's ranks one model."""
        return self._within(View.TOGETHER)

    def _show(self, mean: Mean) -> None:
        self._until_training.enter_context(self._within(View.SHOWN))
        for name in () if self._hooked else mean.own.buffers:  # an own loop gets its buffers back
            buffer = self.model.module.get_buffer(name).data
            self._until_training.callback(buffer.copy_, buffer.clone())
        self._swap_in(mean)

    def hide(self) -> None:
        """Give this rank its own model back, unless it is inside `together()`."""
        if self.state is View.SHOWN:
            self._until_training.close()

    def _swap_in(self, mean: Mean) -> None:
        self.model.swap_in(mean)
        self._report(mean)

    def _swap_out(self, depth: int = 0) -> None:
        while self.model.depth > depth:
            if self.model.swap_out() and not self.showing:
                self.saved = self.loop.steps, {}

    # Finding the mean.

    def _publish(self) -> None:
        if self._service is not None and self.local and not self.showing:
            with torch.inference_mode(False), self._service.copying():
                self._service.publish(self._moment, self.model.weights().on_host())

    def _find_mean(self, own: Weights) -> Mean:
        with torch.inference_mode(False):
            last = self._last_mean if self._service is None else self._service.last
            mean = find_mean(self.loop.control, own, last)
        if self._service is not None and not self.showing:
            self._service.last = mean
        elif self._hooked and not self.showing:
            self._last_mean = mean
        return mean

    def mean_tensors(self) -> dict[int, torch.Tensor]:
        """The shared model's values, by the `id` of the tensors that may differ from them. The
        model stays as it is. All ranks call. Blocks."""
        if self.loop.chooser is not None:
            self.loop.chooser.shown()
        with torch.inference_mode(False):
            own = self.model.weights()
            own = replace(own, buffers={name: x.clone() for name, x in own.buffers.items()})
        module = self.model.module
        tensors = dict([*module.named_parameters(), *module.named_buffers()])
        values = own.params | own.buffers | self._find_mean(own).params
        return {id(tensors[name]): x for name, x in values.items()}

    def _request(self) -> str:
        """Show the mean on this rank alone; returns why that can't be, or "". May block."""
        if self.showing or self.state is View.TOGETHER:
            return ""
        # The others may end before they answer, and a signal's handler may run inside an exchange.
        if current_launch().is_stopping() or held_signals.caught:
            return _STOPPED
        situation = self._moment, self.model.edited()
        if self._refusal is not None and self._refusal[0] == situation:
            return self._refusal[1]
        if self.resumable_at == self.loop.steps:
            return "a resume from tw.state_dict() needs it"
        if not (self._same_steps or self._keeps_averaging):
            return "the ranks take their steps at different speeds"
        if self._service is None:
            return "on the virtual cluster a single rank can't fetch the others' weights"
        if self._inside_step:
            return "a training step is under way"
        self._publish()
        self.before_waiting()
        answer = self._service.request(
            self._moment, wake_waiting, lambda: _STOPPED if held_signals.caught else ""
        )
        if isinstance(answer, str):
            self._refusal = situation, answer
            return answer
        self._show(answer)
        return ""

    # What the script does.

    def _before_step(self) -> None:
        self.hide()
        self._last_mean = None
        if (service := self._service) is not None and not self.loop.method.traits.lockstep:
            service.takes_later_steps = self._keeps_averaging
            new_epoch, self._epoch_began = self._epoch_began, False
            if service.wanted(self._moment) or (new_epoch and not self.ranks_agree()):
                self._publish()
            # On demand, a rank may still evaluate the last epoch while the others train this one.
            on_demand = not self.loop.body.place.stride
            service.begin_step(self.loop.steps, math.inf if on_demand else self.loop.method.period)

    def _after_step(self, loop: Loop) -> None:
        self._trains_in_train_mode, self._gradients = self._gradients is not None, None
        self._num_collectives = [self._num_collectives[1], 0]
        if loop is self.loop:
            self._passes_without_grad.after_step()
            self._reads_without_grad.after_step()
        self._start_reads()
        if not always_equal(loop.method):
            if loop is self.loop:
                self.model.note_step(is_in_sync=True)
            if holds_shared_model(loop):
                self.model.note_shared(loop.flat.params)

    def after_other_step(self) -> None:
        """Another model has stepped. A pass through this one may have served only that step, as a
        frozen critic's does, so no backward pass is awaited any more."""
        if self._gradients is not None:
            self._gradients = []

    def _on_epoch(self, plain: Callable[..., Any], loader: Any) -> Any:
        """Rank 0 may be saving the epoch that has just ended, while this rank goes on."""
        self._epoch_began = True
        return plain(loader)

    def _on_forward(self, forward: Forward) -> None:
        if forward.kind is Kind.TRAINING:
            self.hide()
            self._gradients = self._gradient_versions()
        elif forward.kind is Kind.WITHOUT_GRADIENTS:
            self._show_if_rare(self._passes_without_grad)
        elif not _is_critic(forward):
            self._show_to_evaluation(forward.kind)
        if forward.has_gradients:
            held_signals.deliver()  # no file has followed the state dict
            self._last_gradients_kind = forward.kind
            self._stop_reads()

    def _on_own_forward(self, forward: Forward) -> None:
        if forward.has_gradients:
            self.hide()
            held_signals.deliver()

    def _on_read(self, kind: Kind) -> None:
        """The script uses the weights, perhaps without calling the model. May block."""
        if kind is Kind.TRAINING:
            return
        # Eval mode says nothing about a model that also trains in it.
        if kind is not Kind.WITHOUT_GRADIENTS and self._last_gradients_kind is Kind.TRAINING:
            self._show_to_evaluation(kind)
        elif kind is not Kind.IN_EVAL_MODE and self._gradients is None:
            self._show_if_rare(self._reads_without_grad)

    def _on_replay(self) -> None:
        """A CUDA graph takes the weights without a look-up, and needs neither `eval()` nor
        `no_grad()` to evaluate. One that is replayed between two steps most likely does so."""
        if not self.loop.inside_step and all(reads.is_watching for reads in self._reads):
            is_training = self.model.module.training
            self._on_read(Kind.WITHOUT_GRADIENTS if is_training else Kind.EVALUATION)

    def _start_reads(self) -> None:
        for reads in self._reads if self.local else ():
            reads.start()

    def _stop_reads(self) -> None:
        for reads in self._reads:
            reads.stop()

    def _show_if_rare(self, passes: RarePasses) -> None:
        # That it evaluates is a guess, so there is no warning where the mean can't be had.
        if passes.is_rare(self.loop.steps) and self.local:
            self._request()

    def _show_to_evaluation(self, kind: Kind) -> None:
        if self.showing or not self.local or self._inside_step:
            return
        if kind is Kind.EVALUATION or self._trains_in_train_mode:
            frequent = self._used_every_step("forward")
            reason = "it evaluates after every step" if frequent else self._request()
            if reason and not ("evaluation" in self._said or self.ranks_agree()):
                self._said.add("evaluation")
                self.warn_of_own("evaluates its own model", reason)

    def _on_state_dict(self, *_: Any) -> None:
        if not asked_by_thinwire():
            self.before_saving("model")

    def before_saving(self, what: str) -> None:
        """Something is taken that belongs to the saved weights: show the mean now. May block."""
        asking = self.local and self.state is not View.TOGETHER
        if asking and (not self._used_every_step(what) or self.showing):
            self.show_for_file()

    def show_for_array(self) -> None:
        """A weight leaves torch, probably for a file. Show the mean, unless that happens after
        every step. May block."""
        if self._used_every_step("array") or self.showing:
            return
        if (reason := self.show_for_file()) and not self.ranks_agree():
            self.warn_of_own("turns its own weights into arrays", reason)

    def show_for_file(self) -> str:
        """Show the mean, since the model is being saved; returns why that can't be, or "". May
        block."""
        # The script may have emptied its last checkpoint by opening it. So it must get to write,
        # if only its own weights. Another rank's failure is raised again by the next exchange.
        with held_signals.holding(linger=_UNTIL_WRITE):
            try:
                reason = self._request()
            except (PeerDiedError, WorkerFailedError):
                reason = "another rank has ended"
                self._refusal = (self._moment, self.model.edited()), reason
        if self.state is View.SHOWN:
            self.saved = self.loop.steps, self.model.digests
        elif reason and self.loop.method.paced and self.ranks_agree():
            self.model.note_shared(self.model.trained)  # no step has said that its round ends
            return ""
        return reason

    def after_file(self) -> None:
        """A file has been written. Nothing tells when an own loop next needs its own weights."""
        if not self._hooked:
            self.hide()

    def before_collective(self, can_be_woken: bool = False) -> None:
        """The script is about to wait for the other ranks, of which one may be saving.

        Args:
            can_be_woken: whether such a rank can still have this one publish while it waits.
        """
        self._num_collectives[1] += 1
        service, (before, now) = self._service, self._num_collectives
        if service is None:
            return
        service.collectives += 1
        # A rank may also save just after the collective. Most methods then need this very moment's
        # weights, but one that comes in every step must not cost a copy in every step.
        is_needed_later = not (can_be_woken and self._keeps_averaging) and now == before + 1
        is_needed = service.wanted(self._moment) or (is_needed_later and not self.ranks_agree())
        if self.state is View.TOGETHER:  # the parameters aren't this rank's own
            service.blocked_in = service.collectives
        elif is_needed:
            self._publish_and_block()
        elif not can_be_woken:
            service.blocked_in = service.collectives

    def _publish_and_block(self) -> None:
        """Publish once in a collective. A request that these weights don't answer is in vain."""
        service = self._service
        if service is not None and service.blocked_in < service.collectives:
            self._publish()
            service.blocked_in = service.collectives

    def before_meeting(self) -> None:
        """thinwire is about to wait for the other ranks, of which one may be saving."""
        if not self._inside_step:
            self._publish()

    def after_barrier(self) -> None:
        """All ranks have passed a barrier, as scripts do before they save. Blocks."""
        if self.loop.method.traits.lockstep or inside_backward():
            return
        free = self.local and self._same_steps and self.state in (View.OWN, View.SHOWN)
        free = free and not (self._inside_step or self._used_every_step("barrier"))
        edited = self.loop.control.share(self.model.edited() if free else None, "after a barrier")
        if None not in edited and not edited_unlike(edited):
            self.hide()
            mean = self._find_mean(self.model.weights())
            self._publish()
            self._show(mean)

    def _switching(self, optimizer: Any, mode: str) -> Callable[..., Any]:
        """A schedule-free optimizer computes other weights from the rank's own in `eval()`, and
        the former ones in `train()`."""
        plain = getattr(optimizer, mode)

        @functools.wraps(plain)
        def switch(_: Any, *args: Any, **kwargs: Any) -> Any:
            if self._optimizer_mode == mode:
                return plain(*args, **kwargs)
            self.hide()
            self._publish()
            depth = self.model.depth
            self._swap_out()
            result, self._optimizer_mode = plain(*args, **kwargs), mode
            if mode == "train":
                self.model.note_step()
            for _level in range(depth):  # inside `together()`, so on all ranks
                self._swap_in(self._find_mean(self.model.weights()))
            return result

        return MethodType(switch, optimizer)

    # Messages.

    def _report(self, mean: Mean) -> None:
        method, steps = self.loop.method, self.loop.steps
        if self.loop.comm.rank:
            return
        if mean.nbytes and "mean" not in self._said and self.state is not View.ENDED:
            self._said.add("mean")
            size = format_size(mean.nbytes)
            free = method.agrees_after_rounds and steps % method.period
            explain(
                f"the ranks' models differ at step {steps}, so their mean is evaluated and saved. "
                f"That takes an exchange of {size} each time"
                + (f"; none at multiples of {method.period} steps" if free else "")
            )
        if mean.unlike:
            warn_once(
                self._said,
                f"unlike {mean.unlike[0]}",
                f"at step {steps} the ranks don't share one model: only some of them have changed "
                f"{mean.unlike[0]!r}, which no optimizer trains. Change it on all ranks alike",
            )

    def warn_of_own(self, action: str, reason: str) -> None:
        """Warn that the script uses this rank's own weights, and say how to get the shared ones."""
        if reason == other_weights_on(self.loop.comm.rank):
            return  # it means those weights, such as its moving average
        method = self.loop.method
        code = (
            "do it right after torch.distributed.barrier() or wait_for_everyone(), or on all ranks "
            "inside `with hook.shared():`"
        )
        rounds = f"set every=N in --method so that N divides {self.loop.steps}, or "
        remedy = worded(
            code=code if self._hooked else when_to_save(self.loop),
            flags=f"{rounds if method.agrees_after_rounds else ''}use {method_words('ssgd')}",
        )
        warn_once(
            self._said,
            f"own model {action.split()[0]} {reason}",
            f"rank {self.loop.comm.rank} {action} at step {self.loop.steps}, because {reason}. "
            "It differs from the other ranks' models, and that may happen again without a "
            f"warning. For one model, {remedy}",
        )

    # The end.

    def before_end(self, failed: bool) -> None:
        """The method is about to end. Rank 0 may still want to save the last step."""
        self.hide()
        self._swap_out()
        if self.local and not failed and (self._hooked or self._service or self._keeps_averaging):
            first = self._loops[0]
            if lent := self._service is not None and first.ends_at_rest:
                first.before_last_exchange = functools.partial(self._take_back, self._moment)
            with torch.inference_mode(False):
                self._final = self.model.weights().on_host(lent)
            if self._service is not None:
                self._service.publish(self._moment, self._final)
        self.saved = self.saved if self.saved[0] == self.loop.steps else (-1, {})
        if self._hooked and self._final is not None and self.saved[0] >= 0:
            for loop in self._loops:
                averaging_of(loop.worker).note_last_save()  # see `settle`
        self.state = View.ENDED
        self._stop_reads()
        if self._service is not None:
            self._service.end()

    def _take_back(self, moment: Moment, others_go_on: bool) -> None:
        """The lent weights are about to change. Copy them if a rank may still ask for them, or if
        `settle` may need them. Blocks."""
        service, lent = self._service, self._final
        assert service is not None
        assert lent is not None
        needed = others_go_on or (self._hooked and service.has_averaged(moment.steps))
        needed = needed or self._keeps_averaging  # any rank's script may have edited its weights
        with torch.inference_mode(False):
            self._final = lent.on_host() if needed else None
        service.take_back(moment, self._final)

    def stop(self) -> None:
        """All ranks have the final model, so none can make a request any more. All ranks call."""
        if self._service is not None:
            self._service.stop()
        self._final = self._service = self._last_mean = None

    def restore_edits(self) -> None:
        """Bring back weights that the script has put into the model after its last step, such as
        its best ones. `continuous` has ended with the mean of its steps. All ranks call. Blocks."""
        if not self._keeps_averaging:
            return
        final = self._final
        edited = self.loop.control.share(final and final.edited, "last edits")
        if final is None or None in edited or not any(edited):
            return
        if edited_unlike(edited) and edited[0] == max(edited):
            equalize(self.loop.control, final.params)  # a mean would be neither model
        with torch.inference_mode(False):
            mean = find_mean(self.loop.control, Weights(final.params, {}, zeros=final.zeros))
            for name, values in (final.params | mean.params).items():
                self.model.module.get_parameter(name).data.copy_(values)
            for loop in self._loops:
                loop.flat.pull()

    def settle(self) -> None:
        """Leave one model on all ranks, after the method's last exchange. If the script has saved
        or changed the mean after its last step, that is the model. All ranks call. Blocks."""
        final, module = self._final, self.model.module
        self.restore_edits()
        reports = self.loop.control.share([self.saved[0] >= 0, final is not None], "last save")
        pinned = any(saved for saved, _ in reports) and all(kept for _, kept in reports)
        own = final if pinned and final is not None else self.model.weights()
        mean = self._find_mean(own)
        self._report(mean)
        with torch.inference_mode(False):
            tensors = dict([*module.named_parameters(), *module.named_buffers()])
            for name, values in (own.buffers | own.params | mean.params).items():
                tensors[name].data.copy_(values)
            for loop in self._loops:
                loop.flat.pull()
                if has_modes(loop.optimizer) and not loop.method.traits.lockstep:
                    self._average_state(loop.optimizer)
        self.stop()

    def _average_state(self, optimizer: torch.optim.Optimizer) -> None:
        """Its `eval()` computes the weights from this state, also after the training."""
        state = {
            f"{key} of {name}": x
            for name, param in self.model.module.named_parameters()
            for key, x in state_of(optimizer, param).items()
            if x.shape == param.shape
        }
        for name, values in find_mean(self.loop.control, Weights(state, {})).params.items():
            state[name].copy_(values)


def _is_critic(forward: Forward) -> bool:
    """Whether a frozen model judges the output of another, which is being trained."""
    has_graph = any(isinstance(x, torch.Tensor) and x.grad_fn is not None for x in forward.args)
    is_recorded = has_graph and forward.has_gradients
    return is_recorded and not any(param.requires_grad for param in forward.module.parameters())


def has_modes(optimizer: Any) -> bool:
    """Whether an optimizer is schedule-free, and so has other weights for evaluating."""
    return all(callable(getattr(optimizer, name, None)) for name in ("train", "eval"))


def when_to_save(loop: Loop) -> str:
    """Advice: when the weights of an own loop are those of all ranks."""
    rounds = f", or at multiples of {loop.method.period} steps"
    return f"save after tw.finish(){rounds if loop.method.agrees_after_rounds else ''}"


def warn_once(said: set[str], kind: str, text: str) -> None:
    """Give a `LocalModelWarning` for the first of a kind. The log gets the others.

    Args:
        said: The kinds that this training has warned of. It is updated.
        kind: Is equal for warnings that have one cause and one cure.
        text: The warning.
    """
    if kind in said:
        explain(text)
        return
    said.add(kind)
    # Python's own memory of warnings would hide that of a further training.
    warnings.warn_explicit(f"thinwire: {text}", LocalModelWarning, "thinwire", 0)
