"""`UnequalBatches`: gives an unedited DDP script's ranks different shares of each global batch.

Every rank runs DDP's loop, with the same steps, schedule, counters and collectives, and each step
has DDP's samples. This file connects the parts with the script's calls:

    _feed.py, _passes.py, _orders.py  cut each global batch, and follow it to its backward pass
    _report.py, _meetings.py          tell the other ranks what this one has seen
    _balancer.py                      decides, by _sizes.py, _room.py and _loss_kind.py
    _models.py                        weighs each model's losses
    ../core/_division.py              holds what is decided, and why batches stay equal
    _guards.py, _trial.py             notice what assumes equal batches, and act on it
    _coupling.py                      notices a loss that does
    _numbers.py, _totals.py           notice a number that does
    _work.py                          says when it is too late for a trial
    _takeover.py                      gives a lost rank's samples to the others
"""

from __future__ import annotations

import contextlib
import os
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import Any, cast

import torch
from torch.nn.parallel import DistributedDataParallel

from thinwire._base.autograd_graph import nodes_behind
from thinwire._base.fibers import inside_backward
from thinwire._base.observing import tell
from thinwire._base.parts import Parts
from thinwire._base.torch_internals import inside_join, tree_leaves, tree_map_only
from thinwire.collectives._backend import estimates
from thinwire.loop.base._place import rank, size
from thinwire.loop.base._shards import LocalShards
from thinwire.loop.base._wrappers import group_of
from thinwire.loop.batches._balancer import Balancer, Policy
from thinwire.loop.batches._coupling import loss_obstacle
from thinwire.loop.batches._feed import Feed
from thinwire.loop.batches._guards import (
    SamplerLength,
    StackedNumbers,
    assumes_equal_sizes,
    place_in_script,
    tensors_in,
    unequal_shapes,
    watch_reshaping,
)
from thinwire.loop.batches._models import OUTPUT, TrainedModel, model_behind, trains
from thinwire.loop.batches._orders import refuse_collective, samplers_in
from thinwire.loop.batches._passes import GlobalBatch
from thinwire.loop.batches._takeover import why_no_room
from thinwire.loop.batches._trial import EQUAL_FLAG, Computation, Trial
from thinwire.loop.core._division import Cause, Obstacle
from thinwire.loop.data._checks import OWN_DATA
from thinwire.loop.data._schedule import Schedule, schedule_watchers
from thinwire.loop.hooks._base import AbstractHook, hook_of, open_hooks
from thinwire.loop.hooks._buckets import has_other_hook
from thinwire.loop.hooks._fallback import spans_run
from thinwire.loop.launch import current_launch
from thinwire.loop.observer._calls import Collective, Forward
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.wire._lost import lost_hosts_are_allowed
from thinwire.wire._survivors import lost_ranks

_SEVERAL_MODELS = "the script has begun to train another model"
_OWN_DATA = Obstacle(f"{OWN_DATA} says that the hosts have different data")
_OWN_HOOK = Obstacle("the script's own communication hook hides the ranks' speeds", Cause.DOUBT)
_JOIN = Obstacle("the script trains inside DDP's join()", Cause.DOUBT)

_CHECKED_STEPS = 2
"""The first steps, whose losses are checked. Their times and their memory don't count."""

_MOST_CHECKS = 16
"""Backward passes that are checked in them. A step may accumulate hundreds of batches."""

_CHECK_INTERVAL = 100
"""Batches between later checks, from each epoch's first on. A loss may gain a term later."""

_KEPT_NUMBERS = 16
"""Single numbers of the script's collectives among which its loss is looked for."""


class UnequalBatches:
    """Watches a process from before the script's first line.

    Args:
        parts: as `--parts` gives them; None without the flag.

    Attributes:
        trial: the first steps with unequal batches.
        undo: leaves torch as it was.
    """

    def __init__(self, parts: Parts | None):
        assert parts != "equal"
        self.trial = Trial()
        self.undo = contextlib.ExitStack()
        self._parts = parts
        self._fixed = parts if isinstance(parts, tuple) else None
        self._is_on = True
        self._rank = rank()
        self._num_ranks = size()
        self._feed = Feed(self._rank, self._num_ranks, self._fixed, self._on_fixed, self.trial.fail)
        self._feed.lost = self._lost
        self._feed.before_pass = self._before_pass
        self._balancer: Balancer | None = None
        self._has_successor = False  # whether a model was wrapped after the balancer's had begun
        self._has_new_optimizer = False  # since the last training pass
        self._suspect: Obstacle | None = None
        self._stacks = StackedNumbers()
        self._has_evaluated = False
        self._num_forwards = 0
        self._num_checks = 0  # of the present training's loss
        self._trained: TrainedModel | None = None  # by the last backward pass, where that matters
        # Between a forward and a backward pass: what collectives overwrite, and its earlier value.
        self._overwritten: deque[tuple[torch.Tensor, torch.Tensor]] | None = None
        self._reshaping = contextlib.ExitStack()
        self._checked_shapes: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()
        self._length_read: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
        self._watched_batches: Any = None
        self._has_warned = False
        self._has_refused = False
        self._feed.watch(self.undo)
        schedule_watchers.append(self._on_schedule)
        self.undo.callback(schedule_watchers.remove, self._on_schedule)
        estimates.on_count.append(self._on_count)
        self.undo.callback(estimates.on_count.remove, self._on_count)
        self._sampler_length = SamplerLength(self._on_length, self.undo)
        events = (
            (observer.wrapping, self._on_wrap),
            (observer.new_parameters, self._on_parameters),
            (observer.before_wrapper, self._before_forward),
            (observer.after_wrapper, self._after_forward),
            (observer.backward, self._on_backward),
            (observer.gradient, self._on_gradient),
            (observer.loss, self._on_loss),
            (observer.collective, self._on_collective),
            (observer.message, self._on_collective),
        )
        for event, function in cast(Any, events):
            self.undo.callback(event.listen(Listener.UNEQUAL, function))

    def _on_wrap(self, init: Any, ddp: DistributedDataParallel, *args: Any, **kwargs: Any) -> None:
        init(ddp, *args, **kwargs)
        self._feed.models.add(ddp)
        balancer = self._balancer
        if balancer is not None and all(x.hook.model is not ddp.module for x in balancer.models):
            self._has_successor = True
            self.trial.work.on_stage()
            balancer.end_shares("the script wraps another model")

    def _on_parameters(self, plain: Callable[..., None], optimizer: Any, group: Any) -> None:
        plain(optimizer, group)
        if self._balancer is not None and len(optimizer.param_groups) == 1:
            self._has_new_optimizer |= any(trains(optimizer, x.hook) for x in self._balancer.models)

    def _before_pass(self) -> None:
        """A new stage may have another loss, which no trial has shown to bear unequal batches."""
        if self._has_new_optimizer and self._balancer is not None:
            self._has_successor |= self._balancer.end_shares("the script makes another optimizer")

    def _on_write(self, write: Callable[..., Any], content: list[Any], file: str) -> Any:
        if self._balancer is not None and not self.trial.has_begun:
            steps = self._balancer.meetings.count
            self.trial.work.on_write(content, self._balancer.hook.model, steps)
        return write(content, file)

    def _on_schedule(self, schedule: Schedule) -> None:
        self._feed.named = getattr(schedule.loader, "batch_sampler", None)

    def _before_forward(self, forward: Forward) -> None:
        if not self._is_on or forward.is_repeated:
            return
        ddp = forward.module
        if not forward.has_gradients:
            self._has_evaluated = True
            self._feed.on_evaluation()
            return
        self._has_new_optimizer = False
        model = self._model_of(ddp)
        balancer = self._balancer
        self._overwritten = deque(maxlen=_KEPT_NUMBERS)
        is_elsewhere = self._has_evaluated or self._feed.is_elsewhere
        is_new_batch = self._feed.on_forward([*forward.args, forward.kwargs])
        batch = self._feed.global_batch
        if balancer is not None and model is not None:
            is_further = model is not balancer.models[0]
            if not is_further:
                self.trial.work.on_forward()
            if balancer.is_active:
                reporter = balancer.reporter
                if self._suspect and not is_elsewhere:
                    reporter.doubt = reporter.doubt or self._suspect
                reporter.on_forward(is_new_batch, is_elsewhere, is_further)
                if is_new_batch and reporter.numbers.is_due():
                    with balancer.meetings.aside():
                        reporter.numbers.on_batch(ddp.module, is_elsewhere)
            if (journal := model.hook.journal) is not None:
                journal.batch_factor = 1.0 if batch is None else batch.factor(model.hook.comm.rank)
                journal.is_loss_summed = model.loss.kind == "sum"
        self._suspect = None
        self._has_evaluated = False
        current = self._feed.current
        if (
            model is not None
            and current is not None
            and current.batches is not self._watched_batches
        ):
            self._watched_batches = current.batches
            self._check_length()
        if batch is not None and batch.is_divided:
            if is_new_batch:
                self._check_divided(batch)
            if model is not None:
                self._check_shapes(ddp, batch)

    def _after_forward(self, forward: Forward, output: Any) -> None:
        """The call may have begun a new stage of the training."""
        self._reshaping.close()
        if self._is_on and forward.trains and (model := self._model_of(forward.module)):
            assert self._balancer is not None
            self._num_forwards += 1
            is_first = self._balancer.reporter.computation is None
            if is_first or self._is_divided or len(self._balancer.models) > 1:
                model.mark(tensors_in([output]), self._num_forwards)

    def _model_of(self, ddp: DistributedDataParallel) -> TrainedModel | None:
        """Have the balancer follow a wrapper's training, or make a new one for it. Returns None for
        a model that gets no shares."""
        hook = hook_of(ddp.module)
        balancer = self._balancer
        if hook is None or not hasattr(hook, "comm") or hook.comm.size == 1:
            return None
        if balancer is None or self._follows(balancer, hook):
            if balancer is not None:
                balancer.end_shares(_SEVERAL_MODELS)
                balancer.leave(Obstacle(_SEVERAL_MODELS, Cause.DOUBT))
            elif current_launch().restart is not None:
                self.undo.callback(observer.write.listen(Listener.UNEQUAL, self._on_write))
            if not self._is_on:
                return None
            policy = self._policy_for(hook)
            balancer = Balancer(self._feed, self.trial, policy, self._fixed, self._on_end)
            self._balancer = balancer
            self._has_successor = False
            self._watched_batches = None
            self._num_checks = 0
        if (model := balancer.attach(hook)) is None:
            balancer.reporter.obstacle = Obstacle(_SEVERAL_MODELS)
            balancer.end_shares(_SEVERAL_MODELS)
            return None
        if os.environ.get(OWN_DATA) == "1":
            balancer.reporter.obstacle = _OWN_DATA
        # `spans_run` reads the whole environment, which is too slow for each pass.
        if group_of(ddp).size() != self._num_ranks and not spans_run(ddp):
            balancer.reporter.obstacle = Obstacle("only some of the ranks train the model")
        if hook.is_on_buckets and has_other_hook(ddp) and not self._fixed:
            balancer.leave(_OWN_HOOK)  # its waits can't be told from the computing
            self._say_if_asked(_OWN_HOOK.reason)
        if inside_join(ddp):
            balancer.leave(_JOIN)  # a rank without batches would come to no meeting
            self._feed.stop_guessing()
            self._say_if_asked(_JOIN.reason)
        return model

    def _follows(self, balancer: Balancer, hook: AbstractHook) -> bool:
        """Whether this hook's training comes after the balancer's, and gets shares of its own."""
        if (model := balancer.model_of(hook)) is None:
            return balancer.hook.closed or self._has_successor
        return self._has_successor and hook.comm is not model.stage and not balancer.is_active

    def _policy_for(self, hook: AbstractHook) -> Policy:
        if self._parts is not None:
            return Policy.FIXED if self._fixed else Policy.MEASURED
        by_default = hook.goes_by_speed and current_launch().restart is not None
        return Policy.IF_UNEVEN if by_default else Policy.ADVICE

    def _say_if_asked(self, reason: str) -> None:
        if self._parts is not None and not (self._has_refused or rank()):
            tell(f"--parts can't follow this training, because {reason}")
        self._has_refused = True

    def on_start(self) -> None:
        """A method has begun to train some model."""
        if all(isinstance(hook.model, LocalShards) for hook in open_hooks):  # or there is none
            self._feed.stop_guessing()
            self.trial.end()
            self._say_if_asked("no optimizer trains a model in DistributedDataParallel")

    def check_end(self) -> None:
        """The script has ended without an error, maybe only because a batch had another size."""
        self._feed.check_held()

    def _on_end(self) -> None:
        """With equal batches for good, the script's steps needn't pay for any watching."""
        if not (self.trial.has_begun or lost_hosts_are_allowed()) and self._parts is None:
            self._is_on = False
            self.undo.close()

    def _on_fixed(self, global_batch: GlobalBatch) -> None:
        if global_batch.is_full:
            self.trial.use(global_batch.sizes, has_work=bool(self.trial.work.reason))

    # A lost rank.

    @property
    def global_batch(self) -> GlobalBatch | None:
        """See `Feed.global_batch`."""
        return self._feed.global_batch

    def samples_ahead(self, ranks: Sequence[int]) -> int:
        """The samples of these ranks in the global batches that are drawn beyond that one."""
        return sum(ahead.sizes[rank] for ahead in self._feed.drawn_ahead for rank in ranks)

    def why_no_takeover(self, newly_lost: Sequence[int] = ()) -> str:
        """What keeps the ranks from taking over the lost ones' samples; "" if nothing."""
        balancer = self._balancer
        if balancer is None or balancer.hook.closed:
            return _SEVERAL_MODELS
        agreed = balancer.division.batch_obstacle
        reporter = balancer.reporter
        for obstacle in (agreed, reporter.obstacle, reporter.doubt, self._feed.obstacle):
            # A mere doubt is no reason to leave samples out.
            if obstacle is not None and obstacle.cause not in (Cause.DOUBT, Cause.NO_GAIN):
                return obstacle.reason
        lost = list(dict.fromkeys([*lost_ranks(balancer.hook.comm), *newly_lost]))
        current = self._feed.current
        if not lost or current is None or next(balancer.hook.model.parameters()).is_cpu:
            return ""
        sizes = balancer.division.sizes or (current.batch,) * size()
        # All survivors judge by the last meeting's reports, and so alike.
        return why_no_room(sizes, lost, balancer.largest or sizes)

    def _lost(self) -> Sequence[int]:
        if self._balancer is None or not (lost := lost_ranks(self._balancer.hook.comm)):
            return ()
        return () if self.why_no_takeover() else lost

    def _on_count(self) -> None:
        for model in list(self._balancer.models) if self._balancer else ():
            model.grown_loss.on_count(self._feed.num_requests)

    # The weight of a gradient.

    def _on_backward(self, plain: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        if inside_backward():  # a checkpointed layer's pass has the weight in its gradients
            return plain(*args, **kwargs)
        self.trial.work.on_backward()
        is_first = self._feed.on_backward()
        self._trained = None
        balancer = self._balancer
        global_batch = self._feed.global_batch
        if balancer is None or global_batch is None:
            return plain(*args, **kwargs)
        losses = args[0] if args else kwargs["tensors"]
        if balancer.reporter.computation is None:
            balancer.reporter.computation = self._computation(balancer, losses)
        self._check_loss(balancer, global_batch, losses)
        if is_first:  # a later pass, as of a probe, may follow the sums for a log
            for model in balancer.models:
                model.grown_loss.before_backward(self._feed.num_requests)
        if global_batch.is_divided or (len(balancer.models) > 1 and lost_hosts_are_allowed()):
            self._trained = model_behind(tree_leaves(losses), balancer.models)
        weight = 1.0 if self._trained is None else self._trained.gradient_weight(global_batch)
        if weight == 1.0:
            plain(*args, **kwargs)
        else:
            kwargs.pop("tensors", None)
            with torch.enable_grad():
                weighted = tree_map_only(torch.Tensor, lambda x: x * weight, losses)
            plain(weighted, *args[1:], **kwargs)
        if balancer.is_active:
            balancer.reporter.memory.after_backward(global_batch.sizes[balancer.hook.comm.rank])

    def _on_gradient(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._balancer is None:  # inside a wrapped model's step, these only give penalties
            self.trial.work.on_backward()
        return plain(*args, **kwargs)

    def _computation(self, balancer: Balancer, losses: Any) -> Computation:
        assert self._feed.current is not None
        nodes = takewhile(lambda x: OUTPUT not in x.metadata, nodes_behind(tree_leaves(losses)))
        return Computation(
            layers=tuple(map(type, balancer.hook.model.modules())),
            batch=self._feed.current.batch,
            loss=tuple(node.name() for node in nodes),
        )

    @property
    def _is_divided(self) -> bool:
        global_batch = self._feed.global_batch
        return global_batch is not None and global_batch.is_divided

    def _on_loss(self, loss: torch.Tensor) -> None:
        balancer = self._balancer
        global_batch = self._feed.global_batch
        overwritten = self._overwritten or ()
        self._overwritten = None
        if balancer is None or global_batch is None:
            return
        is_reported = balancer.is_active and self._trained is not None and global_batch.is_divided
        if not (is_reported or lost_hosts_are_allowed()):
            return
        # The script may sum its loss over the ranks in place, before the backward pass or after it.
        earlier = (value for number, value in overwritten if number.data_ptr() == loss.data_ptr())
        own_loss = next(earlier, loss)
        model = self._trained or balancer.models[0]
        if is_reported:
            balancer.reporter.on_loss(balancer.models.index(model), own_loss.clone())
        if lost_hosts_are_allowed():
            model.grown_loss.add(global_batch, balancer.hook.comm.rank, own_loss)

    def _keep_value(self, tensor: object) -> None:
        """A collective may overwrite this argument, which may turn out to be the loss."""
        if self._overwritten is None or not isinstance(tensor, torch.Tensor):
            return
        if tensor.numel() == 1 and tensor.is_floating_point():
            self._overwritten.append((tensor.detach(), tensor.detach().clone()))

    # What assumes equal batches.

    def _check_divided(self, global_batch: GlobalBatch) -> None:
        own = global_batch.sizes[self._rank]
        if global_batch.is_taken_over:
            self.trial.grown_to = max(self.trial.grown_to, own)
            if self._feed.obstacle:  # no meeting would act on it any more
                self.trial.fail(self._feed.obstacle.reason)

    def _check_shapes(self, ddp: DistributedDataParallel, global_batch: GlobalBatch) -> None:
        """Watch the layers in each model's first pass with a larger batch."""
        assert self._feed.current is not None
        usual = self._feed.current.batch
        own = global_batch.sizes[self._rank]
        if global_batch.is_full and own > usual and ddp not in self._checked_shapes:
            self._checked_shapes.add(ddp)
            self._reshaping = watch_reshaping(ddp.module, usual, own, self.trial.fail)

    def _on_length(self, sampler: Any, place: str, by_library: bool) -> None:
        if by_library and self._balancer is None:
            return  # before the training it sizes a loader or a schedule, as Ultralytics does
        with contextlib.suppress(TypeError):  # one that can't be hashed
            self._length_read[sampler] = place
        is_late = self.trial.has_begun and not (self.trial.is_on or self._fixed)
        if self._check_length() and is_late and not (self._has_warned or rank()):
            self._has_warned = True  # equal batches come too late for the figure of this line
            tell(
                f"warning: {place} reads the sampler's length after unequal batches. If the script "
                f"divides a rank's own total by it, start with {EQUAL_FLAG}"
            )

    def _check_length(self) -> bool:
        """Whether the script has read the length of the training's sampler, which is a doubt."""
        current = self._feed.current
        if current is None or self._balancer is None:
            return False
        inner = list(samplers_in(current.batches, current.dataset))[1:]
        for sampler in inner:
            self._sampler_length.watch(type(sampler))
        for sampler, place in list(self._length_read.items()):
            if any(sampler is part for part in inner):
                reason = f"{place} reads the sampler's length, which holds only for equal batches"
                reporter = self._balancer.reporter
                reporter.doubt = reporter.doubt or Obstacle(reason, Cause.BATCH)
                return True
        return False

    def _check_loss(self, balancer: Balancer, global_batch: GlobalBatch, losses: Any) -> None:
        current = self._feed.current
        assert current is not None
        if any(getattr(loss, "is_meta", False) for loss in tree_leaves(losses)):
            return  # a simulation counts a pass's operations
        is_open = balancer.is_active and not balancer.reporter.doubt
        # A last layer that begins with zeros shows nothing in the first step.
        is_early = balancer.meetings.count < _CHECKED_STEPS and self._num_checks < _MOST_CHECKS
        loaded = self._feed.loaded if is_early else None
        if not (is_open and is_early):
            self._feed.loaded = None
        if is_open and (is_early or current.current % _CHECK_INTERVAL == 0):
            self._num_checks += 1
            own = global_batch.sizes[balancer.hook.comm.rank]
            balancer.reporter.doubt = loss_obstacle(tree_leaves(losses), own, loaded)

    def _on_collective(self, make_call: Callable[[Collective], Any], call: Collective) -> Any:
        name, args, kwargs = call
        refuse_collective()
        balancer = self._balancer
        if balancer is None:
            return make_call(call)
        self._keep_value(args[0] if args else kwargs.get("tensor"))
        reporter = balancer.reporter
        reporter.numbers.on_sent(call.arguments)
        is_watched = balancer.is_active and not reporter.doubt
        if is_watched and assumes_equal_sizes(*call) and not self._stacks.are_summed(*call):
            reason = f"the {name} at {place_in_script()} combines more than single numbers"
            if reporter.is_inside_step:
                reporter.doubt = Obstacle(f"{reason} inside a step", Cause.DOUBT)
            else:  # it may follow an epoch or an evaluation, which the next batch will show
                self._suspect = Obstacle(f"{reason} between two steps", Cause.DOUBT)
        with balancer.meetings.waiting():
            # All ranks must agree on whether they compare. Fixed shares begin without a meeting.
            if self.trial.has_begun or self._fixed:
                wrong = unequal_shapes(name, args, kwargs, self.trial.smallest or 2)
                if wrong and self.trial.has_begun:
                    self.trial.fail(wrong)
            return make_call(call)
