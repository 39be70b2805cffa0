"""Checks of model, optimizer and method: when a loop begins, and as the script changes them."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Iterable, Sequence
from typing import NoReturn

import torch
from torch import nn

from thinwire._base.advice import method_words, worded
from thinwire._base.flat import Flat
from thinwire._base.torch_internals import in_ddp_forward, own_parameters
from thinwire.errors import InputError
from thinwire.loop.base._optimizer import optimized
from thinwire.loop.base._settings import note_settings
from thinwire.loop.base._shards import plain_parameter
from thinwire.loop.base._wrappers import advice, remedy
from thinwire.methods import GradientCoding, Method
from thinwire.methods.serving import Served

_WRAPPERS = ("DistributedDataParallel", "DataParallel")
_SHARDED = ("FullyShardedDataParallel", "FSDPModule")

_LORA_ROUND = 20
"""Rounds of so many steps reach DDP's held-out loss in benchmarks/finetuning/finetune.py.
Longer ones have not been measured."""


class Unsuited(InputError):
    """A script does something that DDP can train and a method can't.

    Attributes:
        reason: the message without its advice.
    """

    def __init__(self, reason: str, remedy: str = ""):
        super().__init__(f"{reason}. {remedy}" if remedy else reason)
        self.reason = reason


class SavedOnBuckets(Unsuited):
    """A hook has begun as a loop, and its checkpoint is of a method on DDP's buckets.

    Attributes:
        method: the checkpoint's method.
    """

    def __init__(self, method: Method):
        super().__init__(f"the checkpoint was saved with {method}, on DDP's buckets")
        self.method = method


def check(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Reject what is no plain model with a plain optimizer.

    Raises:
        InputError: naming the module, parameter or group.
    """
    if not isinstance(model, nn.Module):
        raise InputError(f"model is a {type(model).__name__}; allowed: a torch.nn.Module")
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise InputError(
            f"optimizer is a {type(optimizer).__name__}; allowed: a torch.optim.Optimizer. Call "
            "distribute() before another library wraps it"
        )
    closure = inspect.signature(type(optimizer).step).parameters.get("closure")
    if closure is not None and closure.default is closure.empty:  # as LBFGS and line searches do
        raise Unsuited(
            f"optimizer is {type(optimizer).__name__}, which takes many gradients in one step",
            "Allowed: optimizers that take one, such as SGD and AdamW",
        )
    refuse_sharded(model)
    for name, module in model.named_modules():
        kinds = [kind.__name__ for kind in type(module).__mro__]
        for wrapper in _WRAPPERS:
            if wrapper in kinds:
                raise Unsuited(
                    f"{name or 'the model'} is wrapped in {wrapper}, which exchanges gradients "
                    "itself",
                    worded(code="Give distribute() the model inside (model.module)", flags=""),
                )
    for name, param in model.named_parameters():
        if isinstance(param, nn.parameter.UninitializedParameter):
            raise InputError(
                f"parameter {name!r} has no shape yet: run one forward pass before the training"
            )
    _check_groups(model, optimizer)


def _check_groups(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    own = {id(p) for p in model.parameters()}
    for index, group in enumerate(optimizer.param_groups):
        for param in map(plain_parameter, group["params"]):
            if id(param) not in own and param.requires_grad:
                raise Unsuited(
                    f"parameter group {index} of the optimizer holds a tensor of shape "
                    f"{tuple(param.shape)} that is not a parameter of the model",
                    worded(
                        code="Make it one: assign it, or the module that owns it, to an attribute "
                        "of the model",
                        flags="",
                    ),
                )


def refuse_sharded(model: nn.Module) -> None:
    """Raise an InputError for a model whose parameters FSDP has sharded."""
    for name, module in model.named_modules():
        if any(kind.__name__ in _SHARDED for kind in type(module).__mro__):
            raise InputError(
                f"{name or 'the model'} is sharded by FSDP, but thinwire's methods need whole "
                "parameters on every rank. Leave out fully_shard or FullyShardedDataParallel (in a "
                "framework, its fsdp setting). If the model then doesn't fit, train LoRA adapters, "
                "or ask `thinwire plan` how to fit it on your machines"
            )


def refuse_prepared(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Raise an InputError that names the line for a pair that a framework has prepared."""
    if not isinstance(model, nn.Module):
        return
    refuse_sharded(model)
    if (instead := advice(model, optimizer)) is not None:
        raise InputError(
            "DDP or a framework already synchronizes this model, so distribute() can't be "
            f"used: {instead}"
        )


def check_method(method: Method, model: nn.Module, size: int) -> None:
    """Reject a method that cannot do what it says in a loop of this many ranks.

    Raises:
        InputError: naming the method and the setting.
    """
    name = type(method).__name__
    if reason := why_not_in_loops(method, size):
        raise InputError(reason)
    if method.traits.kind == "overlapped":
        for part, module in model.named_modules():
            if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.sparse:
                raise InputError(
                    f"parameter '{part}.weight' has sparse gradients, which {name} can't send "
                    "during backward: build its layer with sparse=False, or take ssgd"
                )


def why_not_in_loops(method: Method, size: int) -> str:
    """Why a method can't run in a user's loop or framework on so many ranks; "" if it can."""
    name = type(method).__name__
    if method.traits.workers == "fastest" and size > 1:
        return f"method {name} needs one process, but {size} were started"
    if isinstance(method, GradientCoding) and size > 1:
        return (
            f"{name} needs other workers' batches, which a script's loop can't provide. "
            "Use thinwire run, or another method"
        )
    if (
        isinstance(method, Served)
        and method.waits_for_faster
        and size > 1
        and not method.follows_speed
    ):
        return (
            f"{name} blocks ranks at different steps, so a script would hang at its next barrier. "
            "Use adsp, ashl or ssp, or train with thinwire serve"
        )
    if not (method.num_servers or method.equal_steps or method.follows_speed):
        return f"{method}: this method can't take steps by speed in a script's loop. " + worded(
            code="Use equal steps, or diloco or localsgd with tw.rounds()",
            flags="Leave pace=speed out of --method",
        )
    return ""


def refuse_outside_rounds(method: Method) -> NoReturn:
    """Raise the InputError for a step that can't go by speed."""
    raise InputError(
        f"{method}: steps by speed need a loop that lets thinwire count them"
        + worded(
            code=":\n    for steps in tw.rounds(3000):"
            "\n        for step in steps:\n            ...",
            flags=", as that of Transformers' Trainer does. Leave pace=speed out of --method",
        )
    )


def warn_of_lora(method: Method, model: nn.Module) -> None:
    """Say where both factors of low-rank adapters are averaged after local steps."""
    names = " ".join(name.lower() for name, p in model.named_parameters() if p.requires_grad)
    both = any(f"lora_{a}" in names and f"lora_{b}" in names for a, b in ("ab", ("down", "up")))
    if both and method.period > _LORA_ROUND and not (method.traits.lockstep or method.num_servers):
        warnings.warn(
            f"{type(method).__name__} averages the two factors of each LoRA adapter separately, "
            "which is not the average of their products; the error grows with the steps between "
            "exchanges. "
            + worded(
                code="Freeze the first factor (lora_A) before training to make it exact",
                flags=f"Rounds as short as in {method_words('localsgd', every=_LORA_ROUND)} have "
                "reached DDP's loss",
            ),
            stacklevel=5,
        )


def sparse_parameters(model: nn.Module, optimizer: torch.optim.Optimizer) -> set[int]:
    """Identities of the parameters whose gradients will be sparse, as far as can be told."""
    if isinstance(optimizer, torch.optim.SparseAdam):
        return {id(param) for param in optimized(optimizer)}
    tables = [m for m in model.modules() if isinstance(m, nn.Embedding | nn.EmbeddingBag)]
    return {id(table.weight) for table in tables if table.sparse}


def check_free(
    model: nn.Module, optimizer: torch.optim.Optimizer, taken: Sequence[nn.Parameter]
) -> None:
    """Reject parameters that another open loop trains already.

    Raises:
        InputError: naming the parameter.
    """
    busy, wanted = {id(p) for p in taken}, {id(p) for p in optimized(optimizer)}
    for name, param in model.named_parameters():
        if id(param) in wanted and id(param) in busy:
            raise InputError(
                f"parameter {name!r} has been given to distribute() already; call tw.finish() first"
            )


class ChangeDetector:
    """Notices what a script changes about a model and its optimizer during the training.

    Args:
        model: the model when the loop begins, or when it has taken in further parameters.
        optimizer: the optimizer at that time.
    """

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer):
        note_settings(optimizer)
        self._model, self._optimizer = model, optimizer
        self._group_sizes = self._sizes()
        self._frozen = [p for p in optimized(optimizer) if not p.requires_grad]
        self._existing = {id(p): p for p in model.parameters()}
        self._foreign = [p for p in self._frozen if id(p) not in self._existing]
        stepped = {id(p) for p in optimized(optimizer)}
        self._owned = [
            (own_parameters(module), key, param, f"{name}.{key}" if name else key)
            for name, module in model.named_modules()
            for key, param in own_parameters(module).items()
            if param is not None and id(param) in stepped
        ]

    def _sizes(self) -> list[int]:
        return [len(group["params"]) for group in self._optimizer.param_groups]

    def check(self, begin_again: Callable[[], str]) -> None:
        """See that the optimizer still steps what the model uses.

        Args:
            begin_again: returns the advice on how the user starts a new stage of the training.

        Raises:
            InputError: naming what has changed.
        """
        if self._sizes() != self._group_sizes or any(p.requires_grad for p in self._foreign):
            _check_groups(self._model, self._optimizer)
        for own, key, param, name in self._owned:
            now = own.get(key)
            if now is not param and now is not None and now.requires_grad:
                raise InputError(
                    f"parameter {name!r} was replaced during the training, so the optimizer no "
                    "longer updates it. Load checkpoints without assign=True, or rebuild the "
                    f"optimizer and {begin_again()}"
                )

    @property
    def unfrozen(self) -> bool:
        """Whether the optimizer has got further parameters, or a frozen one is trainable now."""
        return self._sizes() != self._group_sizes or any(p.requires_grad for p in self._frozen)

    def created(self) -> dict[str, nn.Parameter]:
        """The parameters that the script has added to the model since, by name."""
        return {n: p for n, p in self._model.named_parameters() if id(p) not in self._existing}


class UnexchangedCheck:
    """Warns of parameters that change although no loop exchanges them.

    Their sums are compared at the 1st, 2nd, 4th, 8th ... step: version counters miss fused
    optimizers, and reading a sum waits for the accelerator.

    Args:
        model: the script's model.
        exchanged: returns the parameters of all loops.
        inside_ddp: returns whether a hook has begun the loop.
    """

    def __init__(
        self,
        model: nn.Module,
        exchanged: Callable[[], Iterable[nn.Parameter]],
        inside_ddp: Callable[[], bool],
    ):
        self._model, self._exchanged, self._inside_ddp = model, exchanged, inside_ddp
        self._sums: dict[str, str] | None = {}
        self._steps = 0

    def __call__(self) -> None:
        """A step is done."""
        self._steps += 1
        if self._sums is None or self._steps.bit_count() > 1:
            return
        taken, before = {id(param) for param in self._exchanged()}, self._sums
        self._sums = {
            name: repr(param.detach().abs().sum(dtype=torch.float32).item())
            for name, param in self._model.named_parameters()
            if param.requires_grad and id(param) not in taken
        }
        moved = [name for name, now in self._sums.items() if before.get(name, now) != now]
        if moved:
            self._sums = None
            instead = "Give thinwire all optimizers: tw.distribute(model, [optimizer, other], ...)"
            if self._inside_ddp():
                instead = (
                    f"Let an optimizer of torch.optim step them, or take {method_words('ddp')}"
                )
            warnings.warn(
                f"{len(moved)} parameters ({', '.join(moved[:3])}) are trained but not exchanged, "
                f"so each rank ends with its own. {instead}",
                stacklevel=6,
            )


def refuse_wrapped(size: int) -> None:
    """Called as a forward pass begins.

    Raises:
        InputError: it was begun by DistributedDataParallel, which exchanges gradients, too.
    """
    if size > 1 and in_ddp_forward():
        raise InputError(
            "the model was wrapped in DistributedDataParallel after distribute(): all gradients "
            f"would be exchanged twice. Leave out distribute(), and {remedy()}; or leave out the "
            "wrapper"
        )


def follow_moves(flat: Flat) -> None:
    """Keep up with parameters that have left the flat vector, and warn of the cost."""
    apart = flat.attach()
    if apart:
        warnings.warn(
            f"the model was moved or shared during the training: {len(apart)} of its parameters "
            f"({apart[0]} ...) are copied at every step from now on. To avoid that, move the model "
            "before the training begins",
            stacklevel=5,
        )
