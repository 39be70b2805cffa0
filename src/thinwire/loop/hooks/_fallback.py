"""What a script under DDP may do that no method can follow, and what happens then.

Every such check raises `Unsuited`. `fall_back` is the one place that handles it: `auto` keeps
DDP's exact gradients and says why, `topk` and `gtopk` take their form on DDP's buckets if the
user's settings allow that, and any other method is refused.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from thinwire._base.advice import method_words, worded
from thinwire._base.observing import tell
from thinwire._base.torch_internals import DDP_IGNORED, inside_join
from thinwire.errors import InputError
from thinwire.loop.base._control import Control
from thinwire.loop.base._equalize import equalize, named_weights
from thinwire.loop.base._optimizer import optimized
from thinwire.loop.base._place import rank, size
from thinwire.loop.base._wrappers import group_of, ranks_of
from thinwire.loop.core._refuse import SavedOnBuckets, Unsuited, check
from thinwire.loop.hooks._base import AbstractHook, hook_of, open_hooks
from thinwire.loop.hooks._buckets import bucket_hook, has_other_hook, has_own_hook
from thinwire.loop.hooks._muted import LoopHook
from thinwire.methods import SSGD, Auto, Method
from thinwire.methods._fitting import Facts, fitted, fitted_line, name_of, resumed_line

COMMUNICATES = "the optimizer exchanges its updates by torch.distributed itself"
NO_OPTIMIZER = "no optimizer of torch.optim holds the model's parameters"


def spans_run(ddp: DistributedDataParallel) -> bool:
    """Whether all of the run's ranks train this model."""
    with ranks_of(ddp):
        return group_of(ddp).size() == size()


def check_world(ddp: DistributedDataParallel) -> None:
    """Raise `Unsuited` for a model that only some of the run's ranks train."""
    if not spans_run(ddp):
        raise Unsuited(f"the DDP model has {group_of(ddp).size()} ranks, this run has {size()}")


def check_wrapper(ddp: DistributedDataParallel) -> None:
    """Raise `Unsuited` for a wrapper that can't be muted, or whose model differs by rank."""
    check_world(ddp)
    if has_own_hook(ddp):
        raise Unsuited(
            "DDP allows one communication hook, and this model has another",
            "Remove the existing one, or the framework option that sets it",
        )
    if inside_join(ddp):
        raise Unsuited(
            "the script trains inside DDP's join()",
            "Remove it: thinwire's methods allow loops of unequal lengths without it",
        )
    ignored = getattr(ddp.module, DDP_IGNORED, ())
    for name, param in ddp.module.named_parameters():
        if param.requires_grad and name in ignored:
            raise Unsuited(f"DDP is told to ignore the trained parameter {name!r}")
        if param.requires_grad and param.is_complex():
            raise Unsuited(f"parameter {name!r} is complex")


def check_optimizers(model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
    """Raise `Unsuited` unless each of the model's updates is one step of one plain optimizer."""
    holders = Counter(key for x in optimizers for key in {id(param) for param in optimized(x)})
    if not holders:
        raise Unsuited(
            NO_OPTIMIZER,
            worded(code="Pass it: tw.ddp_hook(optimizer=...)", flags=""),
        )
    if any(type(optimizer).__module__.startswith("torch.distributed.") for optimizer in optimizers):
        raise Unsuited(COMMUNICATES)
    if max(holders.values()) > 1:
        raise Unsuited(
            f"{len(optimizers)} optimizers hold the same parameters of the model",
            worded(
                code="Pass the one that trains it: tw.ddp_hook(model, optimizer=optimizer, ...)",
                flags="",
            ),
        )
    for optimizer in optimizers:
        check(model, optimizer)


def accept_fallback(problem: Unsuited, method: Method, speaks: bool) -> None:
    """Say why `auto` keeps DDP's gradients; for any other method, raise an InputError."""
    if not isinstance(method, Auto):
        raise InputError(
            f"{type(method).__name__} can't train this script: {problem}. With "
            f"{method_words('auto')} the script trains with DDP's exact gradients"
        ) from None
    if speaks:
        tell(
            f"auto keeps DDP's exact gradients, because {problem.reason}. Every step exchanges all "
            "gradients"
        )


def keep_exact(ddp: DistributedDataParallel) -> AbstractHook | None:
    """Send the gradients of a model without an optimizer as DDP does, beside a model that has a
    method, so that they are counted. None if DDP must send them. All ranks call. Blocks."""
    if not spans_run(ddp) or has_other_hook(ddp):
        return None
    hook = bucket_hook(SSGD(), ddp.module, ddp, False, {})
    if not all(other.is_on_buckets and other.method.exact for other in open_hooks):
        hook.say(
            f"a further model, a {type(ddp.module).__name__}, keeps DDP's exact gradients, because "
            f"{NO_OPTIMIZER}. Every step exchanges all its gradients"
        )
    return hook


def fall_back(
    problem: Unsuited,
    hook: LoopHook,
    models: Mapping[nn.Module, DistributedDataParallel | None],
    compare: bool,
) -> list[AbstractHook]:
    """Return a hook for each model with which it trains as under DDP. All ranks call. Blocks.

    Args:
        problem: why no method suits.
        hook: the hook that can't go on, which has been closed.
        models: each module with its wrapper, which is None in a world of one.
        compare: whether DDP may have left the ranks with different weights.

    Raises:
        InputError: the method has no form that suits.
    """
    method, options = hook.asked, hook.options
    network = {key: options[key] for key in ("deadline", "interface") if key in options}
    if hook.may_use_buckets or isinstance(problem, SavedOnBuckets):
        return _use_buckets(problem, hook, models, compare, network)
    first = next(iter(models.values()))
    if first is not None:  # a single process trains as without thinwire, whatever the method
        with ranks_of(first):
            accept_fallback(problem, method, speaks=rank() == 0)
    hooks = []
    for model, ddp in models.items():
        whole_world = ddp is not None and spans_run(ddp)
        # The script's own hook, and a smaller group, go on by torch.distributed.
        sends = ddp is not None and whole_world and not has_other_hook(ddp)
        hooks.append(hook_of(model) or bucket_hook(SSGD(), model, ddp, False, network, sends))
        hooks[-1].goes_by_speed = hook.goes_by_speed
        hooks[-1].by_default = hook.by_default and sends
        if compare and whole_world:
            ignored = getattr(model, DDP_IGNORED, ())
            weights = {name: x for name, x in named_weights(model) if name not in ignored}
            equalize(Control(hooks[-1].comm), weights)
    return hooks


def _use_buckets(
    problem: Unsuited,
    hook: LoopHook,
    models: Mapping[nn.Module, DistributedDataParallel | None],
    compare: bool,
    network: Mapping[str, Any],
) -> list[AbstractHook]:
    """`fall_back` for `topk` and `gtopk`."""
    with ranks_of(next(iter(models.values()))):
        facts = Facts(ranks=size(), on_buckets=True, given=hook.given or {})
    if isinstance(problem, SavedOnBuckets):
        method = problem.method
        line = resumed_line(method)
    else:
        kind = type(hook.asked)
        method = fitted(kind, facts)
        line = fitted_line(kind, facts) or f"{name_of(kind)} selects from gradients"
        line += f". It can't select from updates: {problem.reason}"
    hooks = []
    for model, ddp in models.items():
        if (successor := hook_of(model)) is None:
            successor = bucket_hook(method, model, ddp, compare, network)
            successor.given = None if isinstance(problem, SavedOnBuckets) else hook.given
            if successor.journal is not None:
                successor.journal.note(line)
        hooks.append(successor)
    if hooks[0].comm.rank == 0 and not hooks[0].comm.simulated:
        tell(line)
    return hooks
