"""One run of a Trainer's `evaluation_loop` on the first host.

    batch 0   computed here and timed. It shows whether the step samples, and how large it is.
    batch 1   computed here, which shows its effects. Joiners get the weights, and repeat batch 0.
    later     joiners get batches that lie ahead, and the loop finds their results waiting.

The first host computes each of its batches when the loop has come to it, just as under `python`.
So whatever goes wrong with a joiner's batch, the first host only has to compute that one too.
"""

from __future__ import annotations

import contextlib
import functools
import math
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import torch

from thinwire._base.patching import Patch, patch, substitute
from thinwire._base.torch_internals import FOR_SHARING
from thinwire.share import _time
from thinwire.share._errors import UndividableError, describe_obstacle, log_error
from thinwire.share._evaluation.ahead import ReadAhead, size_of
from thinwire.share._evaluation.check import Reference
from thinwire.share._evaluation.costs import Pace, Upkeep, refuse_large
from thinwire.share._evaluation.effects import Effects, Unmarked
from thinwire.share._evaluation.evaluator import Past
from thinwire.share._evaluation.joiners import Joiners
from thinwire.share._evaluation.task import Batch, EvaluationTask, Output, predict
from thinwire.share._pool.replicas import Replica, Replicas
from thinwire.share._script.devices import finished
from thinwire.share._script.obstacles import obstacle_in_torch
from thinwire.share._script.trees import detached

_FEWEST = 5
"""With fewer batches, a joiner would be done with its check when only the last one is left."""


@dataclass
class Experience:
    """What one kind of evaluation has shown of one Trainer so far.

    Attributes:
        pace: The first host's seconds for a batch.
        upkeep: What sharing has added to each batch.
        is_refused: Whether its step has effects that joiners can't follow.
    """

    pace: float = math.inf
    upkeep: float = 0.0
    is_refused: bool = False
    joiners: weakref.WeakKeyDictionary[Replica, Past] = field(
        default_factory=weakref.WeakKeyDictionary
    )


class SharedLoop:
    """Wraps the loader and `prediction_step` of one evaluation.

    Args:
        reading: The seconds that reading the model's state has taken.
        experience_of: Gives the record for the arguments of a step.
    """

    def __init__(
        self,
        trainer: Any,
        replicas: Replicas,
        loader: Any,
        reading: float,
        experience_of: Callable[[str], Experience],
    ):
        self._trainer = trainer
        self._replicas = replicas
        self._pool = replicas.pool
        self._loader = loader
        self._batches = ReadAhead(loader, trainer.args.device)
        self._reading = reading
        self._experience_of = experience_of
        self._experience = Experience()
        self._pace = Pace()
        self._upkeep = Upkeep()
        self._unmarked: Unmarked | None = None
        self._joiners: Joiners | None = None
        self._effects: Effects | None = None
        self._is_over = False
        self._counts: Counter[str] = Counter()
        self._passing = Patch()

    def run(self, plain: Callable[[Any], Any]) -> Any:
        """Run the plain loop, which takes the loader."""
        trainer = self._trainer
        began = _time.now()
        try:
            with patch("transformers.Trainer.prediction_step", self._step, on=trainer):
                return plain(self._batches)
        finally:
            self._passing()
            if trainer.callback_handler.eval_dataloader is self._batches:
                trainer.callback_handler.eval_dataloader = self._loader
            self._stop()
            self._account(_time.now() - began)

    def _step(self, plain: Callable[..., Output], model: Any, inputs: Any, *args: Any, **more: Any):
        step = functools.partial(plain, model, inputs, *args, **more)
        if self._is_over or not self._batches.claim(inputs):
            return step()
        if self._joiners is None:
            return self._sample(step, model, inputs, args, more)
        output = None
        with self._bookkeeping():
            output = self._take(self._joiners)
        if output is not None:
            return self._reduced(output)
        return step() if self._is_over else self._compute(step)

    def _sample(
        self, step: Callable[[], Output], model: Any, inputs: Any, args: Any, kwargs: Any
    ) -> Output:
        """Compute the first batch at which a joiner is connected. It is the one for the check."""
        trainer = self._trainer
        copy = None
        with self._bookkeeping():
            kind = args, kwargs, vars(trainer).get("_gen_kwargs"), trainer.args.eval_batch_size
            self._experience = self._experience_of(repr(kind))
            if self._experience.is_refused or self._is_short():
                self._stop()
            elif self._pool.poll():
                if obstacle := obstacle_in_torch(FOR_SHARING):
                    raise obstacle
                if not any(param.requires_grad for param in trainer.model.parameters()):
                    raise UndividableError("all its weights are frozen, as by `disable_adapter()`")
                self._unmarked = Unmarked(trainer)
                copy = detached(inputs)  # the step may change its inputs
        if copy is None:
            return step()
        device_type = trainer.args.device.type
        has_autocast = torch.is_autocast_enabled(device_type)
        output = self._compute(step)
        with self._bookkeeping():
            if self._is_over:
                return output
            if model is not trainer.model and model is not trainer.model_wrapped:
                raise UndividableError(f"the Trainer wraps it in a {type(model).__name__}")
            # Before the reference is copied, since whole logits may have gigabytes.
            rate = max((peer.rate for peer in self._pool.peers.values()), default=math.inf)
            refuse_large(size_of(copy), size_of(output), rate, self._own_pace())
            task = EvaluationTask(
                checked=Batch(inputs=copy, watched={}, room=2 * size_of(output)),
                args=args,
                kwargs=kwargs,
                generation=vars(trainer).get("_gen_kwargs"),
                is_wrapped=model is not trainer.model,
                autocast=torch.get_autocast_dtype(device_type) if has_autocast else None,
            )
            reference = Reference(
                copy, output, getattr(trainer.args, "predict_with_generate", False)
            )
            pasts = self._experience.joiners
            self._joiners = Joiners(trainer, self._replicas, task, reference, pasts)
        return output

    def _is_short(self) -> bool:
        """Nothing is read ahead for this, since the step and a collator may both draw numbers."""
        try:
            return len(self._loader) - self._batches.position < _FEWEST
        except TypeError:
            return False

    def _take(self, joiners: Joiners) -> Output | None:
        """Keep the joiners busy, and return the present batch's output if one has computed it."""
        self._pool.poll()
        pace = self._own_pace()
        position = self._batches.position
        joiners.collect(pace)
        if (effects := self._effects) is not None:
            effects.before_step()
            joiners.hand_out(self._batches, pace, effects)
            is_handed = position in joiners.handed
            if is_handed and (result := joiners.result(position, pace, effects.watched)):
                effects.apply(result.record)
                self._counts[result.name] += 1
                return result.output
            if not (joiners.active or joiners.handed):
                self._effects = None
        if self._upkeep.per_batch > pace / 2 and not self._pool.fixed:
            self._stop()
        else:
            self._invite(joiners, pace)
        return None

    def _invite(self, joiners: Joiners, pace: float) -> None:
        """Send the weights and the check to those joiners with which the rest ends sooner."""
        count = self._batches.count_left()
        upkeep = self._experience.upkeep
        choose = functools.partial(joiners.choose, count, pace, self._reading, upkeep)
        if not choose():
            return
        if self._effects is None:
            with self._refusing():
                self._effects = Effects(self._trainer, self._replicas.structure)
        state = self._effects.state
        with contextlib.ExitStack() as contexts:
            if torch.is_autocast_enabled(state.device.type):  # it would change the checksums
                contexts.enter_context(torch.autocast(state.device.type, enabled=False))
            joiners.prepare(state)
            joiners.invite(state, choose())

    def _compute(self, step: Callable[[], Output]) -> Output:
        """The first host's own batch. Its errors are the script's."""
        unmarked = self._unmarked
        assert unmarked is not None
        if self._joiners is not None and self._effects is None and self._pace.count > 2:
            return step()  # nobody takes part, so the GPU needn't be waited for
        device = self._trainer.args.device
        with unmarked.watching():
            began = finished(device)
            output = predict(self._trainer, step)
            self._pace.note(finished(device) - began)
        with self._bookkeeping():
            if unmarked.has_drawn and self._batches.has_drawn:
                self._pool.say_once(
                    "unlike on one PC, an evaluation has drawn its random numbers in another "
                    "order: its loader draws some, and its step did so only in a later batch"
                )
            if self._effects is not None:
                with self._refusing():
                    unmarked.refuse()
                    self._effects.after_step()
            unmarked.refuse()
        return self._reduced(output)

    def _own_pace(self) -> float:
        """A first batch may have compiled something, so the last evaluation limits its time."""
        if self._pace.count > 1:
            return self._pace.seconds
        return min(self._pace.seconds, 2 * self._experience.pace)

    def _reduced(self, output: Output) -> Output:
        """Have the loop's next call of `preprocess_logits_for_metrics` leave these logits alone."""

        def leave(logits: Any, _labels: Any) -> Any:
            self._passing()
            return logits

        trainer = self._trainer
        if output[1] is not None and trainer.preprocess_logits_for_metrics is not None:
            target = "transformers.Trainer.preprocess_logits_for_metrics"
            self._passing = substitute(target, leave, on=trainer)
        return output

    @contextlib.contextmanager
    def _bookkeeping(self) -> Iterator[None]:
        """Around all that the script wouldn't do. An error leaves the rest to the first host."""
        began = _time.now() - self._batches.seconds
        try:
            # The next training step writes to tensors that are made here.
            with torch.inference_mode(False), torch.no_grad():
                yield
        except Exception as error:
            log_error("sharing an evaluation", error)
            self._stop()
            reason = describe_obstacle(error)
            name = self._replicas.name
            key = name, reason.partition(" takes ")[0]  # the times differ in each evaluation
            self._pool.say_once(f"{name} is evaluated on {self._pool.name} alone: {reason}", key)
        finally:
            self._upkeep.add(_time.now() - self._batches.seconds - began, self._batches.position)

    @contextlib.contextmanager
    def _refusing(self) -> Iterator[None]:
        """Around a search for effects. Later evaluations would send their weights in vain."""
        try:
            yield
        except UndividableError:
            self._experience.is_refused = True
            raise

    def _stop(self) -> None:
        if self._joiners is not None and not self._is_over:
            self._joiners.close()
        self._is_over = True
        self._effects = None

    def _account(self, seconds: float) -> None:
        journal = self._pool.journal
        first = self._pool.name
        num_handed = self._counts.total()
        experience = self._experience
        if self._pace.count:
            experience.pace = self._own_pace()
        # An old figure fades, so that one busy moment doesn't end the sharing for good.
        experience.upkeep = self._upkeep.per_batch if num_handed else experience.upkeep / 2
        journal.evaluation_saving += num_handed * self._pace.seconds - self._upkeep.seconds
        if not num_handed:
            return
        journal.evaluation_seconds += seconds
        self._counts[first] = self._batches.position + 1 - num_handed
        for name, count in self._counts.items():
            journal.evaluated[name] = journal.evaluated.get(name, 0) + count
