"""What the observer makes of a script's calls: the kind of a pass, and a collective's nature."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn

from thinwire._base.fibers import inside_backward


class Kind(Enum):
    """What a forward pass is for, as far as the model's mode and autograd's tell."""

    TRAINING = auto()
    IN_EVAL_MODE = auto()
    """With gradients, as where a script trains without dropout, or forgets `no_grad()`."""
    WITHOUT_GRADIENTS = auto()
    """In training mode, as for pseudo-labels, or where a script forgets `eval()`."""
    EVALUATION = auto()


def may_train() -> bool:
    """Whether the script could train on what it does now, such as beginning to read a loader."""
    return torch.is_grad_enabled()


def kind_of_pass(module: nn.Module) -> Kind:
    """The kind of a forward pass of this module that would begin now."""
    if may_train():
        return Kind.TRAINING if module.training else Kind.IN_EVAL_MODE
    return Kind.WITHOUT_GRADIENTS if module.training else Kind.EVALUATION


class Forward(NamedTuple):
    """A call of a model, or of DDP's wrapper around one.

    Attributes:
        module: what is called.
        args: the call's positional arguments.
        kwargs: its keyword arguments.
        kind: what the pass is for.
        is_repeated: whether activation checkpointing makes it again, inside a backward pass.
    """

    module: Any
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    kind: Kind
    is_repeated: bool

    @classmethod
    def of(cls, module: nn.Module, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Forward:
        """The pass that begins now."""
        return cls(module, args, kwargs, kind_of_pass(module), inside_backward())

    @property
    def has_gradients(self) -> bool:
        """Whether autograd records it."""
        return self.kind is Kind.TRAINING or self.kind is Kind.IN_EVAL_MODE

    @property
    def trains(self) -> bool:
        """Whether it is a new pass that a backward pass may follow, in either mode."""
        return self.has_gradients and not self.is_repeated


class Collective(NamedTuple):
    """A call of a function of torch.distributed.

    Attributes:
        name: the function's name.
        args: the call's positional arguments.
        kwargs: its keyword arguments.
    """

    name: str
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]

    @property
    def arguments(self) -> tuple[Any, ...]:
        """The values of all arguments."""
        return (*self.args, *self.kwargs.values())

    @property
    def blocks(self) -> bool:
        """Whether the script's own thread waits in it, on every rank."""
        # On an accelerator backward has a thread of its own, so not all ranks would be seen there.
        return not (self.kwargs.get("async_op") or inside_backward())

    def spans(self, size: int) -> bool:
        """Whether so many ranks take part, and no smaller group."""
        for value in self.arguments:
            if isinstance(value, dist.ProcessGroup) and value.size() != size:
                return False
            if isinstance(value, int) and value == dist.GroupMember.NON_GROUP_MEMBER:
                return False
        return True
