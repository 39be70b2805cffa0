"""Shows a script the model that all ranks share, while each rank trains a model of its own.

The mean lies in other memory, and the parameters point to it for a while. Inside `together()` that
is on all ranks at once. Otherwise it begins when a rank evaluates the model, takes its state dict,
writes it to a file or passes a barrier, and ends when that rank trains again. Digests decide what
is averaged and what was changed meanwhile.
"""

from __future__ import annotations

import contextlib
import functools
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from types import MethodType
from typing import Any

import torch
from torch import nn

from thinwire._base.fibers import inside_backward
from thinwire._base.observing import tell
from thinwire._base.patching import patch, substitute, this_thread
from thinwire._base.torch_internals import version
from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._model_hooks import add_forward_pre_hook, add_state_dict_hook
from thinwire.loop.hooks._wrappers import asked_by_thinwire
from thinwire.loop.launch import current_launch
from thinwire.loop.shared._mean import Mean, Meetings, Moment, Weights, find_mean
from thinwire.units import format_size

_SMALL = 1 << 16
"""Bytes up to which a buffer is compared even if its sum hasn't changed."""


@dataclass
class _Swap:
    """Parameters that point to the mean.

    Attributes:
        own: by name, each such parameter with its own memory.
        marks: the digest of every parameter as it was shown.
        own_marks: the same before.
    """

    own_marks: dict[str, str]
    marks: dict[str, str]
    own: dict[str, tuple[nn.Parameter, torch.Tensor]] = field(default_factory=dict)

    def undo(self) -> bool:
        """Point to the own memory again. A parameter that was changed meanwhile keeps its new
        values; returns whether there was one."""
        changed = False
        for name, (param, own) in self.own.items():
            if fingerprint(param) != self.marks[name]:
                changed = True
                if (param.dtype, param.device, param.shape) != (own.dtype, own.device, own.shape):
                    own = own.to(param)  # the model was moved or cast, not trained
                else:
                    own.copy_(param.data)
            param.data = own
        return changed


class Sharing:
    """The shared model of one hook.

    Args:
        model: the module inside the wrappers.
        loops: that train it, just begun, with two ranks or more.
        undo: takes what is to be undone at the hook's end.

    Attributes:
        shared_marks: the digests of all parameters that were ever shown as shared.
        gave_own: whether the script has taken a state dict of this rank's own weights.
    """

    def __init__(self, model: nn.Module, loops: Sequence[Loop], undo: contextlib.ExitStack):
        self._paused = self.gave_own = False
        self._model, self._loops, self._loop = model, loops, loops[-1]
        self._meetings = None if self._loop.comm.simulated else Meetings(self._loop.comm)
        self._swaps: list[_Swap] = []
        self._shown = contextlib.ExitStack()
        self._depth, self._thread = 0, this_thread()
        self._stepped = self._new_pass = self._evaluating = self._ending = False
        self._told_mean = self._told_evaluation = self._trains = False
        self._gradients: Any = None
        self._refusal: tuple[Moment, str] | None = None
        self._used_at: dict[str, tuple[int, bool]] = {}
        self._collectives = [0, 0]
        self._final_at = -1
        self._final: Weights | None = None
        self.shared_marks: set[str] = set()
        self._sums = {name: _sum(x) for name, x in self._untrained()}
        for loop in loops:
            loop.before_step.append(self._before_step)
            loop.after_step.append(self._after_step)
            if _has_modes(each := loop.optimizer):
                for name in ("train", "eval"):
                    switch = self._switching(each, name)
                    undo.callback(substitute(f"schedulefree.Optimizer.{name}", switch, on=each))
        undo.callback(add_forward_pre_hook(model, self._on_forward, prepend=True))
        undo.callback(add_state_dict_hook(model, self._on_state_dict))
        undo.callback(patch("torch.utils.data.DataLoader.__iter__", self._on_pass))

    @property
    def showing(self) -> bool:
        """Whether the parameters are the shared ones now."""
        return bool(self._swaps)

    @property
    def _moment(self) -> Moment:
        return Moment(self._loop.steps, self._evaluating)

    @property
    def local(self) -> bool:
        """Whether the ranks have taken steps of their own and go on, and the script is asking."""
        apart = self._stepped and not (self._ending or self._loop.method.traits.lockstep)
        return apart and this_thread() == self._thread

    @property
    def _inside_step(self) -> bool:
        """Whether a backward pass is still to come, which needs the weights of its forward pass."""
        return self._paused or inside_backward() or self._gradients == self._gradient_marks()

    @property
    def _in_step(self) -> bool:
        """Whether all ranks pass the same step numbers."""
        method = self._loop.method
        return method.traits.synchronous and (not method.paced or self._loop.stride is None)

    # What may differ between the ranks.

    def _untrained(self) -> Iterator[tuple[str, torch.Tensor]]:
        trained = {id(param) for loop in self._loops for param in loop.flat.params}
        for name, x in (*self._model.named_parameters(), *self._model.named_buffers()):
            if id(x) not in trained and x.layout is torch.strided:
                yield name, x

    def _weights(self) -> Weights:
        """The trained parameters, and the others that something has changed, as a teacher's
        moving average does. Sums find those sooner than digests of a whole frozen model would."""
        params, buffers, same = dict(self._model.named_parameters()), {}, set()
        for name, x in self._untrained():
            if name in params and not (x.is_floating_point() and type(x.data) is torch.Tensor):
                same.add(name)  # quantised
            elif (name in params or x.nbytes > _SMALL) and self._sums.get(name) == _sum(x):
                same.add(name)
            elif name not in params:
                buffers[name] = x.data
        return Weights({name: p.data for name, p in params.items() if name not in same}, buffers)

    def _offer(self) -> None:
        if self._meetings is not None and self.local and not self._swaps:
            with torch.inference_mode(False):
                self._meetings.offer(self._moment, self._weights().on_host())

    # Showing the mean.

    @contextlib.contextmanager
    def together(self) -> Iterator[None]:
        """Within, all ranks have one model. Entering again within compares the digests anew. All
        ranks enter. Blocks."""
        self.hide()
        self._offer()
        self._push(self._find(self._weights()))
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1
            if self._swaps:
                self._pop()

    def _find(self, own: Weights) -> Mean:
        with torch.inference_mode(False):
            mean = find_mean(self._loop.control, own, self._meetings and self._meetings.last)
        if self._meetings is not None and not (self._swaps or self._depth):
            self._meetings.last = mean
        return mean

    def _push(self, mean: Mean) -> None:
        swap = _Swap(mean.own.marks, dict(mean.own.marks))
        self._swaps.append(swap)
        params, buffers = dict(self._model.named_parameters()), dict(self._model.named_buffers())
        with torch.inference_mode(False):
            for name, values in mean.params.items():
                # In other memory: a method may be writing the rank's own in the background.
                param = params[name]
                swap.own[name] = param, param.data
                param.data = torch.empty_like(param.data).copy_(values)
                swap.marks[name] = fingerprint(param)
            for name, values in mean.own.buffers.items() if self._loop.comm.rank else ():
                if name in buffers and buffers[name].shape == values.shape:
                    buffers[name].data.copy_(values)
        self.shared_marks.update(swap.marks.values())
        self._tell_of(mean)

    def _tell_of(self, mean: Mean) -> None:
        method, steps = self._loop.method, self._loop.steps
        if mean.params and not (self._told_mean or self._ending or self._loop.comm.rank):
            self._told_mean = True
            size = format_size(sum(x.nbytes for x in mean.params.values()))
            free = method.agrees_after_rounds and steps % method.period
            tell(
                f"the ranks' models differ at step {steps}, so their mean is evaluated and saved. "
                f"That takes an exchange of {size} each time"
                + (f"; none at multiples of {method.period} steps" if free else "")
            )
        if mean.unlike and not self._loop.comm.rank:
            _warn(
                f"at step {steps} the ranks don't share one model: only some of them have changed "
                f"{mean.unlike[0]!r}, which no optimizer trains. Change it on all ranks alike"
            )

    def _pop(self) -> None:
        with torch.inference_mode(False):
            if self._swaps.pop().undo() and not self._swaps:
                self._final_at = self._loop.steps
            for loop in () if self._swaps else self._loops:
                loop.flat.pull()  # a checkpoint may have pulled the mean

    def _show(self, mean: Mean) -> None:
        """Until this rank trains again."""
        self._push(mean)
        self._shown.callback(self._pop)
        for loop in self._loops:  # which would take the mean's memory for a moved model
            hiding = patch("torch.optim.Optimizer.zero_grad", self._hiding, on=loop.optimizer)
            self._shown.callback(hiding)

    def _hiding(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self.hide()
        return plain(*args, **kwargs)

    def hide(self) -> None:
        """Give this rank its own model back, unless it is inside `together()`."""
        self._shown.close()

    @contextlib.contextmanager
    def stepping(self) -> Iterator[None]:
        """Within, a trainer takes a step: the model is the rank's own, also in eval mode."""
        self.hide()
        before, self._paused = self._paused, True
        try:
            yield
        finally:
            self._paused = before

    @contextlib.contextmanager
    def own(self) -> Iterator[None]:
        """Within, the parameters point to this rank's own memory."""
        with contextlib.ExitStack() as undo:
            for swap in reversed(self._swaps):
                for param, own in swap.own.values():
                    undo.callback(setattr, param, "data", param.data)
                    param.data = own
            yield

    def _ask(self) -> str:
        """Show the mean on this rank alone; returns why that can't be, or "". May block."""
        if self._swaps:
            return ""
        if self._refusal is not None and self._refusal[0] == self._moment:
            return self._refusal[1]
        if self._meetings is None:
            return "on the virtual cluster a single rank can't fetch the others' weights"
        if not self._in_step:
            return "the ranks take their steps at different speeds"
        if self._inside_step:
            return "a training step is under way"
        self._offer()
        answer = self._meetings.ask(self._moment)
        if isinstance(answer, str):
            self._refusal = self._moment, answer
            return answer
        self._show(answer)
        return ""

    def _gradient_marks(self) -> list[Any]:
        """Changes with each backward pass."""
        params = self._loop.flat.params
        grads = (param.grad for param in (params[0], params[len(params) // 2], params[-1]))
        return [None if grad is None else (id(grad), version(grad)) for grad in grads]

    def _rarely(self, use: str) -> bool:
        """Whether a use of the model didn't come after the step before, too. What a script does
        after every step, such as a moving average, must not cost an exchange each time."""
        steps, (last, rare) = self._loop.steps, self._used_at.get(use, (-2, True))
        if last != steps:
            self._used_at[use] = steps, (rare := last != steps - 1)
        return rare

    def _alike(self) -> bool:
        """Whether the method has just made the ranks' parameters equal."""
        method = self._loop.method
        ended = method.agrees_after_rounds and not self._loop.steps % method.period
        if not (ended and self._in_step) or self._evaluating:
            return False
        return len(self._weights().params) == sum(len(loop.flat.params) for loop in self._loops)

    # What the script does.

    def _before_step(self) -> None:
        self.hide()
        if self._meetings is not None:
            if self._meetings.wanted(self._moment) or (self._new_pass and not self._alike()):
                self._offer()
            self._meetings.begin_step(self._loop.steps, self._loop.method.period)
        self._new_pass = False

    def _after_step(self) -> None:
        self._stepped, self._trains, self._gradients = True, self._gradients is not None, None
        self._collectives = [self._collectives[1], 0]

    def _on_pass(self, plain: Callable[..., Any], loader: Any) -> Any:
        """Rank 0 may be saving the epoch that has just ended, while this rank goes on."""
        self._new_pass = True
        return plain(loader)

    def _on_forward(self, model: nn.Module, args: Any) -> None:
        if model.training and torch.is_grad_enabled():
            self.hide()
            self._gradients = self._gradient_marks()
        elif model.training or self._swaps or not self.local or self._inside_step:
            return
        elif self._trains or not torch.is_grad_enabled():  # some scripts train in eval mode
            rarely = self._rarely("forward")
            reason = self._ask() if rarely else "it evaluates after every step"
            if reason and not (self._told_evaluation or self._alike()):
                self._told_evaluation = True
                self._warn_of_own("evaluates its own model", reason)

    def _on_state_dict(self, *_: Any) -> None:
        if not asked_by_thinwire():
            self.before_saving("model")

    def before_saving(self, what: str) -> None:
        """Something is taken that belongs to the saved weights: show the mean now. May block."""
        if not self.local or self._depth:
            return
        if self._rarely(what):
            self._ask()
        if self._swaps:
            self._final_at = self._loop.steps
        elif not self.gave_own:
            self.gave_own = not self._alike()

    def before_collective(self) -> None:
        """The script is about to wait for the other ranks, of which one may be saving."""
        self._collectives[1] += 1
        meetings, (before, now) = self._meetings, self._collectives
        if meetings is not None:
            # A collective that comes in every step must not cost a copy in every step.
            if meetings.wanted(self._moment) or (now == before + 1 and not self._alike()):
                self._offer()
            meetings.collectives += 1

    def after_barrier(self) -> None:
        """All ranks have passed a barrier, as scripts do before they save. Blocks."""
        if self._loop.method.traits.lockstep or inside_backward():
            return
        free = self.local and self._in_step and not (self._depth or self._inside_step)
        if all(self._loop.control.share(free and self._rarely("barrier"), "after a barrier")):
            self.hide()
            mean = self._find(self._weights())
            self._offer()
            self._show(mean)

    def _switching(self, optimizer: Any, mode: str) -> Callable[..., Any]:
        """A schedule-free optimizer computes other weights from the rank's own in `eval()`, and
        the former ones in `train()`."""
        plain = getattr(optimizer, mode)

        @functools.wraps(plain)
        def switch(_: Any, *args: Any, **kwargs: Any) -> Any:
            if self._evaluating == (mode == "eval"):
                return plain(*args, **kwargs)
            self.hide()
            self._offer()
            depth = len(self._swaps)
            while self._swaps:
                self._pop()
            result, self._evaluating = plain(*args, **kwargs), mode == "eval"
            for _level in range(depth):  # inside `together()`, so on all ranks
                self._push(self._find(self._weights()))
            return result

        return MethodType(switch, optimizer)

    # Files.

    def own_marks(self) -> dict[str, str]:
        """The digests of this rank's own parameters, of those that may differ between ranks."""
        return self._swaps[0].own_marks if self._swaps else self._weights().marks

    def show_for_file(self, file: str) -> bool:
        """Show the mean, since the model is being written, or else warn. May block.

        Returns:
            Whether the parameters are the shared ones now.
        """
        reason = self._ask()
        if reason and not self._alike():
            self._warn_of_own(f"writes its own model to {file}", reason)
            return False
        if not (reason or self._depth):
            self._final_at = self._loop.steps
        return True

    def _warn_of_own(self, does: str, reason: str) -> None:
        remedy = "do it right after torch.distributed.barrier() or wait_for_everyone()"
        if current_launch().method is None:
            remedy += ", or on all ranks inside `with hook.shared():`"
        _warn(
            f"rank {self._loop.comm.rank} {does} at step {self._loop.steps}, because {reason}. "
            f"Under {type(self._loop.method).__name__} it differs from the other ranks' models. "
            f"For one model, {remedy}"
        )

    # The end.

    def before_end(self, failed: bool) -> None:
        """The method is about to end. Rank 0 may still want to save the last step."""
        self.hide()
        while self._swaps:
            self._pop()
        if self.local and not failed:
            with torch.inference_mode(False):
                self._final = self._weights().on_host()
            if self._meetings is not None:
                self._meetings.offer(self._moment, self._final)
        self._final_at = self._final_at if self._final_at == self._loop.steps else -1
        self._ending = True
        if self._meetings is not None:
            self._meetings.end()

    def settle(self) -> None:
        """Leave one model on all ranks, after the method's last exchange. If the script has saved
        or changed the mean after its last step, that is the model. All ranks call. Blocks."""
        control, final = self._loop.control, self._final
        told = control.share([self._final_at >= 0, final is not None], "last save")
        if self._meetings is not None:
            self._meetings.stop()
        pinned = any(saved for saved, _ in told) and all(kept for _, kept in told)
        own = final if pinned and final is not None else self._weights()
        mean = self._find(own)
        self._tell_of(mean)
        with torch.inference_mode(False):
            tensors = dict([*self._model.named_parameters(), *self._model.named_buffers()])
            for name, values in (own.buffers | own.params | mean.params).items():
                tensors[name].data.copy_(values)
            for loop in self._loops:
                loop.flat.pull()
                if _has_modes(loop.optimizer) and not loop.method.traits.lockstep:
                    self._average_state(loop.optimizer)
        self._final = self._meetings = None

    def _average_state(self, optimizer: torch.optim.Optimizer) -> None:
        """Its `eval()` computes the weights from this state, also after the training."""
        state = {
            f"{key} of {name}": x
            for name, param in self._model.named_parameters()
            for key, x in optimizer.state.get(param, {}).items()
            if isinstance(x, torch.Tensor) and x.shape == param.shape
        }
        for name, values in find_mean(self._loop.control, Weights(state, {})).params.items():
            state[name].copy_(values)


def _has_modes(optimizer: Any) -> bool:
    return all(callable(getattr(optimizer, name, None)) for name in ("train", "eval"))


def _sum(tensor: torch.Tensor) -> str:
    """Changes with nearly every change of the values, and is quick on any device."""
    if type(tensor.data) is not torch.Tensor or tensor.is_meta:
        return ""
    wide = torch.float32 if tensor.is_floating_point() and tensor.itemsize < 4 else None
    return repr(tensor.data.sum(dtype=wide).item())


def _warn(text: str) -> None:
    warnings.warn(f"thinwire: {text}", stacklevel=2)
