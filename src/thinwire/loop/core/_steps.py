"""A loop's rules for gradients, and what its ranks settle together before each step."""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch

from thinwire._base.advice import method_words, worded
from thinwire._base.flat import Flat, digest
from thinwire._base.torch_internals import STEP_UNSCALES
from thinwire.errors import InputError, nearest
from thinwire.loop.base._control import AbstractGather, Control, OwnGather
from thinwire.methods import Method
from thinwire.methods.serving import Served

_ON_ALL_RANKS = {
    "weight": "calls tw.weigh()",
    "overflow": "has an enabled GradScaler",
    "scale": "has an enabled GradScaler",
}
"""What a script must do on all ranks or on none, by the kind of value that it makes them share."""


@dataclass(frozen=True, kw_only=True)
class GradientRules:
    """How a loop treats its gradients.

    Args:
        accumulate: backward passes before each step, for a method that sends during the last.
        clipping: "exchanged" where it acts on what has been exchanged, "own" on the rank's own.
        non_finite: "skip" where a gradient that isn't finite on some rank skips the step on all.
    """

    accumulate: int = 1
    clipping: Literal["exchanged", "own"] = "own"
    non_finite: Literal["raise", "skip"] = "raise"


def rules_for(method: Method, accumulate: int, clipping: str, non_finite: str) -> GradientRules:
    """How gradients are treated, if it can be done with this method."""
    for name, value, valid in (
        ("clipping", clipping, ("auto", "exchanged", "own")),
        ("non_finite", non_finite, ("raise", "skip")),
    ):
        if value not in valid:
            raise InputError(f"{name} = {value!r}; {nearest(str(value), valid)}")
    early, what = method.traits.kind == "overlapped", type(method).__name__
    if early and (clipping == "own" or non_finite == "skip"):
        raise InputError(
            f"{what} sends gradients during backward: they can't be clipped or held back on one "
            'rank. Leave out clipping="own" and non_finite="skip", or use a method that exchanges '
            "in optimizer.step(), such as ssgd"
        )
    if clipping == "exchanged" and method.num_servers:
        raise InputError(
            f'clipping = "exchanged": with {what} a server takes the steps; valid: auto, own'
        )
    exchanged = clipping == "exchanged" or (clipping == "auto" and (method.exact or early))
    return GradientRules(
        accumulate=accumulate,
        clipping="exchanged" if exchanged else "own",
        non_finite="skip" if non_finite == "skip" else "raise",
    )


class StepAgreement:
    """Whether a step is taken, what each rank's gradient weighs, which layers none has used.

    Args:
        control: carries the ranks' control messages.
        flat: the parameters and gradients.
        optimizer: the optimizer, whose settings must be equal on all ranks.
        rules: say what a gradient that isn't finite does.
        method: the training method. If its ranks don't step together, each decides by itself.

    Attributes:
        skipping: whether no rank takes the step that is under way.
        own_overflow: whether this rank's scaler leaves out its gradient, while the step counts.
        skipped: updates that this rank has left out for gradients that weren't finite, as far as
            the host knows; see `count_skipped`.
        optimizer_skips: whether the optimizer's kernel leaves out an overflow, unseen by the host.
        savers: the gather of `tw.save`, which this rank leaves when its loop ends.
        round_alike: whether equal steps keep the replicas equal on these processors.
        before_first_step: called on all ranks together, also on one that ends without a step.
    """

    def __init__(
        self,
        control: Control,
        flat: Flat,
        optimizer: torch.optim.Optimizer,
        rules: GradientRules,
        method: Method,
    ):
        self.skipping = self.own_overflow = False
        self.skipped = 0
        self.optimizer_skips = False
        self._unseen_skips: torch.Tensor | None = None
        self.savers: AbstractGather | None = None
        self.round_alike = True
        self.before_first_step: list[Callable[[], None]] = []
        self._control = control
        self._comm = control.comm
        self._flat = flat
        self._optimizer = optimizer
        self._skip = rules.non_finite == "skip"
        self._synchronized = self._counts_skipped = False
        self._scales: list[float | None] | None = None
        self._gather: AbstractGather = OwnGather()
        self.follow(method)
        self._pending = False
        self._factor = 1.0
        self._compared = control.comm.size == 1
        self._some_unused: bool | None = None
        self._sets_to_none = True
        self._never_used: set[int] | None = None

    def follow(self, method: Method) -> None:
        """Decide as this method needs from now on. All ranks call, between two steps."""
        several, before = self._comm.size > 1, self._synchronized
        repeats = method.paced and not self._counts_skipped
        self._synchronized = method.steps_together and not repeats and several
        self._local = self._synchronized and _steps_locally(method)
        self._sums_scaled = method.exact and method.traits.kind == "overlapped"
        self._lockstep = method.traits.lockstep and several
        if self._synchronized != before:
            self._gather = (
                self._control.gather("facts of a step") if self._synchronized else OwnGather()
            )

    def count_skipped_steps(self, method: Method) -> None:
        """The script won't repeat a step that it skips, not even in a round by speed."""
        self._counts_skipped = True
        self.follow(method)

    @property
    def steps_for_sure(self) -> bool:
        """Whether a step that begins now will count, whatever its gradients are."""
        return self._local or not (self._skip or self.skipping)

    def compare(self) -> None:
        """Once, before the first step: hold the ranks to equal settings. Blocks.

        Raises:
            InputError: naming what differs.
        """
        if not self._compared:
            self._compared = True
            self._control.compare_settings(self._optimizer)
            for call in self.before_first_step:
                call()

    def _share(self, kind: str, value: Any) -> list[Any]:
        """A value of every rank whose loop goes on. Blocks."""
        self._drop_pending()
        self._gather.post([kind, value])
        return self._receive()

    def _receive(self) -> list[Any]:
        """Return the values that the ranks have posted, which must all be of one kind.

        Raises:
            InputError: naming those that do what others don't.
        """
        facts = self._gather.wait()
        for kind, what in _ON_ALL_RANKS.items():
            count = sum(other == kind for other, _ in facts)
            if 0 < count < len(facts):
                ranks = ", ".join(str(r) for r, (other, _) in enumerate(facts) if other == kind)
                raise InputError(f"only rank {ranks} {what}: do so on all ranks, or on none")
        return [value for _, value in facts]

    def _drop_pending(self) -> None:
        if self._pending:
            self._pending = False
            self._receive()

    def weigh(self, amount: float) -> None:
        """Let this rank's next gradient, a mean over so many samples, count by them. Blocks.

        Raises:
            InputError: no amount, or none on any rank.
        """
        if not 0 <= amount < float("inf"):
            raise InputError(f"weigh({amount!r}): a number of samples or tokens is needed")
        total = sum(self._share("weight", float(amount)))
        if not total:
            raise InputError("weigh(0) on all ranks: at least one needs samples")
        self._factor = amount * self._comm.size / total

    def zeroed(self, set_to_none: bool) -> None:
        """The loop has zeroed its gradients."""
        self.skipping = False
        self._sets_to_none = set_to_none

    def before_step(self) -> bool:
        """The gradient is in the flat vector: make it what this rank gives. Blocks where the ranks
        have something to settle.

        Returns:
            Whether the step is taken.
        """
        if self.skipping:
            return False
        flat = self._flat
        self.compare()
        if self._factor != 1.0:
            flat.grad_P.mul_(self._factor)
            self._factor = 1.0
        flat.unused = self._layers_without_grad()
        finite = not self._skip or flat.non_finite_layer() is None
        if self._local:
            if not finite and not self.own_overflow:
                self._count_skip()
            if not finite or self.own_overflow:
                flat.discard_grad()
            return True  # it counts, so that all ranks end the round together
        if self._synchronized and not self._comm.simulated:  # simulated ranks have one device
            self.compare_scales(lambda: None)
        if self.own_overflow:
            flat.grad_P.zero_()
            finite = True
        if self._skip:
            finite = all(self._share("step", finite))
        if not finite:
            self.skipping = True
            self._count_skip()
        elif self._lockstep and self._some_unused is not False and not self._pending:
            # Where a method adds up several gradients, those of its first step count.
            self._gather.post(["step", flat.unused])
            self._pending = True
        return finite

    def exchanged(self) -> None:
        """The optimizer is about to step: a layer that has no gradient on any rank is to have none.
        Blocks where there is such a layer, and in the first step."""
        if not self._pending:
            return
        self._pending = False
        unused = self._receive()
        self._some_unused = any(unused)
        self._flat.unused = [i for i in unused[0] if all(i in theirs for theirs in unused)]

    def _layers_without_grad(self) -> list[int]:
        """Layers whose gradient would be None in a plain loop."""
        unused = self._flat.unused
        if self._never_used is None:
            self._never_used = set(unused)
        elif self._never_used:
            self._never_used.intersection_update(unused)
        return unused if self._sets_to_none else [i for i in unused if i in self._never_used]

    def forget_unused(self) -> None:
        """The layers have new indices, so find out anew which of them are used."""
        self._never_used = self._some_unused = None

    def _count_skip(self) -> None:
        self.skipped += 1
        if self.skipped == 1:
            everywhere = self._synchronized and not self._local
            warnings.warn(
                f"rank {self._comm.rank}, step {self._comm.step}: a gradient is not finite"
                f"{' on some rank; all ranks skip' if everywhere else '; the rank skips'} such "
                + worded(code="steps (further ones are counted in tw.stats())", flags="steps"),
                stacklevel=6,
            )

    def overflow(self, overflowed: bool, scale: Callable[[], float]) -> bool:
        """Whether this rank's GradScaler is to skip the update. Blocks unless steps are local."""
        self.compare()
        # A rank without a scaler can't skip a step: its framework would advance the schedule.
        if self._local or (self._synchronized and None in self.compare_scales(scale)):
            self.own_overflow = overflowed
        else:
            self.skipping = overflowed = any(self._share("overflow", overflowed))
        self.skipped += overflowed
        return overflowed

    def leave_overflows_to_optimizer(self, may_skip: bool) -> None:
        """Let a GradScaler hand its overflows to a fused optimizer, as it does under DDP. The host
        then needn't wait for the backward pass. That suits only a step that counts in any case.

        Args:
            may_skip: whether the method bears a gradient that isn't finite.
        """
        optimizer = self._optimizer
        skips = (
            may_skip
            and self._local
            and not self._skip
            and type(optimizer).__module__.startswith("torch.optim.")
            and all(group.get("fused") for group in optimizer.param_groups)
        )
        if skips != self.optimizer_skips:
            self.optimizer_skips = vars(optimizer)[STEP_UNSCALES] = skips

    def note_unseen_overflow(self, flags: Iterable[torch.Tensor]) -> None:
        """The optimizer will skip this update if a GradScaler has set the flag of any device."""
        flag = functools.reduce(lambda x, y: x.maximum(y.to(x)), flags)
        count = self._unseen_skips
        self._unseen_skips = flag.clone() if count is None else count + flag.to(count)

    def count_skipped(self) -> int:
        """`skipped`, with the updates that the optimizer has left out. May wait for a GPU."""
        return self.skipped + (0 if self._unseen_skips is None else int(self._unseen_skips))

    def compare_scales(self, scale: Callable[[], float | None]) -> list[float | None]:
        """Each rank's first scale, or None for a rank without a GradScaler. Blocks once.

        Raises:
            InputError: they differ, and the method sums gradients that are still scaled.
        """
        if self._scales is None:
            self.compare()
            self._scales = self._share("scale", scale())
            if self._sums_scaled:
                check_scales(self._scales)
        return self._scales

    def stepped(self) -> None:
        """The loop has called the optimizer."""
        self.skipping = self.own_overflow = False

    def leave(self) -> None:
        """The loop has ended; all ranks call at their ends. Blocks if no step came before."""
        self.compare()
        self._gather.leave()
        if self.savers is not None:
            self.savers.leave()

    def equalize_replicas(self, steps: int) -> None:
        """Compare the replicas at the end; where they differ, all take those of the rank that went
        furthest, the lowest of several. All ranks call. Blocks.

        Args:
            steps: the number of steps that this rank's loop has taken.
        """
        flat = self._flat
        digests = self._control.share(digest(flat.params_P), "digest")
        if len(set(digests)) == 1:
            return
        lengths = self._control.share(steps, "steps")
        root = lengths.index(max(lengths))
        self._control.broadcast(flat.params_P.data, 0, root)
        flat.push()
        # What a loop has done to exchanged gradients, ranks that ended sooner can't know.
        diverged = [
            r for r, d in enumerate(digests) if d != digests[root] and lengths[r] == max(lengths)
        ]
        if diverged and self.round_alike:
            ranks = ", ".join(map(str, diverged))
            warnings.warn(
                f"the parameters of rank {ranks} differed from rank {root}'s at the end; all ranks "
                f"have rank {root}'s now. This happens when a script changes parameters, optimizer "
                "settings or optimizer state on some ranks only",
                stacklevel=5,
            )


def _steps_locally(method: Method) -> bool:
    """Whether each rank updates its own model between exchanges, as in rounds and gossip."""
    own_models = not method.traits.lockstep and method.traits.evaluate_at == "call"
    return own_models and (method.period > 1 or not method.num_servers)


def takes_local_steps(method: Method) -> bool:
    """Whether a rank's own optimizer makes the updates that travel, also to a server."""
    return method.local_steps if isinstance(method, Served) else _steps_locally(method)


def check_scales(scales: Sequence[float | None]) -> None:
    """Raise an InputError unless gradients with these scales can be summed. None is no scaler."""
    ranks = [str(rank) for rank, scale in enumerate(scales) if scale is not None]
    if 0 < len(ranks) < len(scales):
        raise InputError(
            f"only rank {', '.join(ranks)} has an enabled GradScaler, as fp16 gives it on a GPU, "
            f"and this method sums scaled gradients. Take {method_words('auto')}, or the same "
            "precision on all ranks"
        )
    if len(set(scales)) > 1:
        raise InputError(f"the ranks' GradScalers need equal scales, but have {scales}")
