"""A method inside DistributedDataParallel or a framework: what both ways of running it share."""

from __future__ import annotations

import contextlib
import functools
import math
import warnings
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Self, TypeAlias

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from thinwire._base.observing import explain
from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.errors import InputError
from thinwire.loop.base._control import Control, LoopComm, connect_ranks
from thinwire.loop.base._wrappers import ranks_of
from thinwire.loop.core._division import Division
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._running import at_exit, running
from thinwire.loop.observer._model_hooks import members
from thinwire.loop.record._journal import Journal, Values, say
from thinwire.methods import SSGD, GTopK, Method, TopK
from thinwire.methods._fitting import has_settings
from thinwire.methods.auto import chooses_pace
from thinwire.methods.harm import Cautions
from thinwire.methods.table import method_from_repr

_FORMAT = 1

Part: TypeAlias = dict[str, Any]
"""One rank's state in a framework's checkpoint: `format`, `method`, `size`, `weights` (digests of
the trained weights that the framework saves beside it) and `state`: for each optimizer a dict,
whose `alike` is equal on all ranks."""

open_hooks: list[AbstractHook] = []


def close_hooks(error: BaseException | None = None) -> None:
    """Close every hook that is still open. The first is last, since its summary is of all."""
    for hook in open_hooks[::-1]:
        hook.leave(error)


def count_trainings() -> int:
    """The loops and the hooks on buckets that are open. Each has its own part of a record."""
    return len(running) + sum(hook.is_on_buckets for hook in open_hooks)


def hook_of(module: nn.Module) -> AbstractHook | None:
    """Return the open hook that trains the module inside a wrapper, alone or with others."""
    return next((hook for hook in open_hooks if module in members(hook.model)), None)


class AbstractHook(ABC):
    """What `ddp_hook` returns.

    Attributes:
        loops: the loops that run the method, one per optimizer; none if it works on buckets.
        model: the module inside the wrappers.
        length: steps of the whole training, where the method works on buckets; 0 if unknown.
        given: the user's settings, if those that suit the training are added; otherwise None.
        by_default: whether no method was named, so that a checkpoint's on buckets may be taken.
        goes_by_speed: whether the method that was asked for gives faster ranks more work.
        is_on_buckets: whether it exchanges DDP's buckets, and so has no loops.
        comm: this rank's endpoint; its `meter` counts what is sent.
        journal: takes the lines of the record and the progress; None without either.
        before_training: called before each training forward pass of a script's own loop.
        undo: takes what is to be undone when the hook closes.
    """

    comm: LoopComm
    is_on_buckets = False

    def __init__(
        self,
        method: Method,
        model: nn.Module,
        ddp: DistributedDataParallel | None = None,
        options: Mapping[str, Any] | None = None,
    ):
        self._method, self._ddp, self._options = method, ddp, dict(options or {})
        self.loops: list[Loop] = []
        self.journal: Journal | None = None
        self.given: Mapping[str, Any] | None = None
        self.by_default = False
        self.goes_by_speed = method.follows_speed or chooses_pace(method)
        self.model, self.length = model, 0
        self.before_training: Callable[[], None] = lambda: None
        self.undo = contextlib.ExitStack()
        self._division = Division()
        self._closed = False
        self._last: Part | None = None

    @property
    def method(self) -> Method:
        """The method at work; under `auto` it can change during the training."""
        return self.loops[0].method if self.loops else self._method

    @property
    def division(self) -> Division:
        """How the ranks divide the work in the present stage of the training."""
        return self.loops[0].division if self.loops else self._division

    @functools.cached_property
    def cautions(self) -> Cautions:
        """Warns of a method on buckets. A loop has its own."""
        return Cautions(self.method, self.comm.rank, self.comm.size)

    def check_optimizers(self, optimizers: Sequence[Any]) -> None:  # noqa: B027
        """Warn where a method on buckets doesn't suit them. A loop checks its own optimizer."""

    def expect(self, steps: float) -> None:
        """See `Loop.expect`."""
        if self.loops:
            self.loops[0].expect(steps)
        else:
            self.length = int(steps) if 0 < steps < math.inf else 0
            self.cautions.length(steps)

    @property
    def closed(self) -> bool:
        """Whether the method has ended."""
        return self._closed

    def reconnect(self) -> LoopComm:
        """Meet the other ranks once more, after the hook was closed. All ranks call. Blocks."""
        options = {k: v for k, v in self._options.items() if k in ("deadline", "interface")}
        with ranks_of(self._ddp):
            return connect_ranks(SSGD(), 0, {"purpose": "a checkpoint after the training"}, options)

    def open(self) -> None:
        """Have `tw.finish()` and the program's end close it."""
        open_hooks.append(self)
        at_exit(close_hooks)

    @property
    @abstractmethod
    def stateful(self) -> bool:
        """Whether resuming needs more than the framework saves; equal on all ranks."""

    @abstractmethod
    def shared(self) -> contextlib.AbstractContextManager[None]:
        """Within, all ranks have one model, to evaluate or save: the mean of theirs where they
        differ. The training isn't changed by it. All ranks enter. Blocks."""

    def before_saving(self) -> None:  # noqa: B027
        """The method's state is about to be saved beside the model. May block."""

    @abstractmethod
    def log(self, values: Values) -> None:
        """See `thinwire.log`."""

    def say(self, text: str) -> None:
        """Print a line on each host, and record it. All ranks call."""
        say(text, self.comm, self.journal)

    @abstractmethod
    def _state(self, copy: bool) -> Any:
        """This rank's state; with `copy`, safe from what closing changes."""

    @abstractmethod
    def _adopt(self, saved: str, size: int, steps: int) -> None:
        """See `Loop.adopt`."""

    @abstractmethod
    def _restore(self, own: Any, first: Any, steps: int) -> None:
        """Resume from this rank's state, else from what another's has for all, else anew."""

    @abstractmethod
    def _end(self, error: BaseException | None) -> None:
        """Leave the run."""

    def part(self) -> Part | None:
        """This rank's part of a checkpoint, in tensors that training writes. Doesn't block."""
        if self._closed or not self.stateful:
            return self._last
        return self._part(self._state(copy=False))

    def _part(self, state: Any) -> Part:
        about = {"format": _FORMAT, "method": repr(self.method), "size": self.comm.size}
        return {**about, "weights": self.digests(), "state": state}

    def digests(self) -> list[str]:
        """Return the digest of each trained parameter as it is now, also if the script has frozen
        it for a part of the step."""
        in_loops = {id(param) for loop in self.loops for param in loop.flat.params}
        params = self.model.parameters()
        return [fingerprint(p) for p in params if p.requires_grad or id(p) in in_loops]

    def resume(self, parts: Mapping[int, Part], steps: int = 0) -> None:
        """Restore the method's state, after the framework has loaded model and optimizers. Warns
        where the run can't continue exactly. All ranks call. Blocks.

        Args:
            parts: what this rank has found in the checkpoint, by the rank that saved it.
            steps: the steps done by the framework's count, used where there is no state.

        Raises:
            InputError: a later version wrote the state.
            SavedOnBuckets: another hook must resume it.
        """
        if not (self.stateful or self.by_default):
            return
        rank, control = self.comm.rank, Control(self.comm)
        first = parts[min(parts)] if parts else None
        has_chooser = bool(self.loops) and self.loops[0].chooser is not None
        if self.given is not None or self.by_default or has_chooser:
            saved = first and [first["method"], first["size"], first["state"][0]["steps"]]
            # Rank 0's counts also if a rank has none, as after the run went on without that rank.
            if choice := control.share(saved, "saved method")[0]:
                self._adopt(*choice)
        if not self.stateful:  # it keeps DDP's exact gradients
            return
        whole = rank in parts and parts[rank]["size"] == self.comm.size
        objection = next(self._objections(first), "")
        done = steps if objection or first is None else first["state"][0]["steps"]
        reports = control.share([objection, whole, done], "resume")
        problem = next((text for text, _, _ in reports if text), "")
        if problem or first is None:
            self._restore(None, None, steps or reports[0][2])
            self._warn(f"{problem}: the method restarts from the loaded weights")
        elif all(whole for _, whole, _ in reports):
            self._restore(parts[rank]["state"], first["state"], steps)
        else:
            self._restore(None, first["state"], steps)
            text = (
                f"the checkpoint lacks the per-rank state of some of these {self.comm.size} ranks, "
                "so all resume from the loaded weights and optimizer and the method's shared "
                "state. An exact resume needs a checkpoint from every rank, and as many ranks"
            )
            # Most scripts save on rank 0 alone, and no run of `continuous` repeats exactly anyway.
            if not self.method.in_background:
                self._warn(text)
            elif rank == 0:
                explain(text)

    def _saved_on_buckets(self, saved: str) -> Method | None:
        """A checkpoint's method, if that works on buckets and this hook may resume with it."""
        if self.by_default:
            kinds = [TopK, GTopK]
        else:
            kinds = [] if self.given is None else [type(self._method)]
        method = method_from_repr(saved, kinds)
        if not isinstance(method, TopK | GTopK) or method.select != "gradients":
            return None
        return method if has_settings(method, self.given or {}) else None

    def _objections(self, part: Part | None) -> Iterator[str]:
        if part is None:
            yield f"rank {self.comm.rank} finds no state of {self.method} in the checkpoint"
        elif part["format"] > _FORMAT:
            raise InputError("a later version of thinwire wrote this checkpoint: resume with it")
        elif part["method"] != repr(self.method):
            yield f"the checkpoint was saved with {part['method']}, but this run uses {self.method}"
        elif not self.method.traits.resumable:
            yield f"{self.method} can't be resumed"
        elif self.comm.rank == 0 and not set(part["weights"]) <= set(self.digests()):
            # A model on buckets, or of an earlier release, has saved none for its frozen layers.
            yield "the model's weights are not those that the method's state was saved with"

    def _warn(self, text: str) -> None:
        if self.comm.rank == 0:
            warnings.warn(f"thinwire: {text}", stacklevel=3)

    def close(self, *, keep_state: bool = False) -> None:
        """End the method, with one model on all ranks; from now on it is plain DDP. Blocks.

        Args:
            keep_state: whether checkpoints that are saved later still get the method's state.
        """
        keeps = keep_state and not self._closed and self.stateful
        state = self._state(copy=True) if keeps else None
        self.leave(None)
        if keeps:
            self._last = self._part(state)

    def leave(self, error: BaseException | None) -> None:
        """Close, or tell the other ranks of the error that ends this one. Blocks."""
        if not self._closed:
            self._closed = True
            if self in open_hooks:
                open_hooks.remove(self)
            with self.undo:
                self._end(error)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: Any, error: BaseException | None, trace: Any) -> None:
        self.leave(error)
