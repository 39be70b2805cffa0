"""Any method inside DistributedDataParallel: DDP is muted, and a loop runs on the model inside."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from thinwire._base.torch_internals import tree_map_only
from thinwire.loop.base._shards import LocalShards
from thinwire.loop.base._wrappers import mute, ranks_of, refresh_scaled_steps
from thinwire.loop.core._division import Obstacle
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._refuse import SavedOnBuckets
from thinwire.loop.core._steps import GradientRules
from thinwire.loop.hooks._base import AbstractHook, open_hooks
from thinwire.loop.hooks._beside import before_meeting, train_beside_others
from thinwire.loop.hooks._buckets import by_buckets
from thinwire.loop.hooks._buffers import CommonBuffers, broadcasts_buffers
from thinwire.loop.hooks._reducer import free_buckets
from thinwire.loop.hooks._sharded import ShardedGradients, show_mean_to_files
from thinwire.loop.hooks._waits import Waits
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._model_hooks import as_one_model
from thinwire.loop.observer._observer import observer
from thinwire.loop.public import begin_loops, end_loops
from thinwire.loop.record._journal import Values
from thinwire.loop.shared._files import watch_files
from thinwire.loop.shared._sharing import Sharing
from thinwire.methods import Alone, Method
from thinwire.methods._fitting import name_of


class LoopHook(AbstractHook):
    """Runs a method's program, as `distribute` does. One process trains as without it.

    Args:
        method: the method.
        model: the module inside the wrappers.
        ddp: its wrapper; None in a world of one, and for `LocalShards`.
        options: further arguments of `distribute`.

    Attributes:
        sharing: shows the model that all ranks share; None alone, and outside the training.
        waits: counts the script's own collectives; None when `sharing` is.
        wrappers: the DDP modules of all models that the optimizers train; none in a world of one.
        successor: the hook that trains the model since this one has handed it over.
        lasting: takes what is undone when the hook closes; `undo` also ends with each stage.
    """

    def __init__(
        self,
        method: Method,
        model: nn.Module,
        ddp: DistributedDataParallel | None,
        options: Mapping[str, Any],
    ):
        self._is_alone = ddp is None and not isinstance(model, LocalShards)
        super().__init__(Alone() if self._is_alone else method, model, ddp, options)
        self._options.setdefault("progress", False)
        self.sharing: Sharing | None = None
        self.waits: Waits | None = None
        self.wrappers = [] if ddp is None else [ddp]
        self.successor: AbstractHook | None = None
        self.lasting = contextlib.ExitStack()
        self._muted: list[DistributedDataParallel] = []
        if ddp is None:
            self._options.pop("accumulate", None)

    @property
    def method(self) -> Method:
        """See `AbstractHook`."""
        return super().method if self.successor is None else self.successor.method

    @property
    def asked(self) -> Method:
        """The method that was asked for, which stays `auto` when that has chosen another."""
        return self._method

    @property
    def may_use_buckets(self) -> bool:
        """Whether the user's settings allow a form of the method on DDP's buckets."""
        return self.given is not None and by_buckets(self.asked)

    @property
    def options(self) -> Mapping[str, Any]:
        """The further arguments of `distribute`."""
        return self._options

    def begin(
        self, optimizers: Sequence[Optimizer], wrappers: Sequence[DistributedDataParallel] = ()
    ) -> None:
        """Connect the ranks and start the method. `wrappers` are those of all models that the
        optimizers train, if there are several. All ranks call. Blocks."""
        if wrappers:
            self.wrappers, self.model = list(wrappers), as_one_model([x.module for x in wrappers])
        self.mute_ddp()
        before_meeting()
        try:
            with ranks_of(self._ddp):
                method = self.asked if self.given is None else name_of(type(self.asked))
                arguments = {"method": method, **(self.given or {}), **self._options}
                self.loops = begin_loops(self.model, optimizers, **arguments)
        except BaseException as error:
            self.leave(error)
            raise
        self.comm = self.loops[0].comm
        self.journal = self.loops[0].journal
        for loop in self.loops:
            loop.inside_ddp = True
            refresh_scaled_steps(loop.optimizer)
            self.undo.callback(refresh_scaled_steps, loop.optimizer)
        if not self._is_alone:
            self.sharing = Sharing(self.model, self.loops, self.undo)
            self.undo.callback(watch_files(self.sharing))
            is_further = any(isinstance(hook, LoopHook) and hook.waits for hook in open_hooks)
            self.waits = Waits(self.loops, self.sharing, self.leave, self.undo, is_further)
            train_beside_others(self.sharing, self.loops, self.undo)
            if isinstance(self.model, LocalShards):
                self.division.keep_steps_equal(Obstacle("it shards its model"))
                ShardedGradients(self.model, self.loops, self.undo)
                show_mean_to_files(self.model, self.sharing, self.undo)
        if broadcasting := [ddp for ddp in self.wrappers if broadcasts_buffers(ddp)]:
            on_forward = CommonBuffers(broadcasting, self.loops).on_forward
            for ddp in broadcasting:
                self.undo.callback(observer.before_forward(ddp, Listener.BUFFERS, on_forward))

    def mute_ddp(self) -> None:
        """Keep DDP from exchanging until the hook is closed."""
        for ddp in (ddp for ddp in self.wrappers if ddp not in self._muted):
            self._muted.append(ddp)
            free_buckets(ddp)
            self.lasting.enter_context(mute(ddp, self._on_forward))

    def end_stage(self) -> None:
        """End the method with one model on all ranks, so that `begin` can follow. Blocks."""
        with self.undo:
            self._end(None)
        self.loops = []

    def hand_over(self) -> None:
        """Close, because another hook takes the training over. Blocks."""
        for loop in self.loops:
            if self.may_use_buckets and not loop.steps:
                # The form on updates would end with an average, which can round equal weights.
                loop.is_settled = True
                loop.settle(self.asked, GradientRules())
            if loop.chooser is not None:
                loop.chooser.pending = False  # the successor says why there is nothing to choose
            if loop.journal is not None:
                loop.journal.is_handed_over = not loop.steps
        self.leave(None)

    def leave(self, error: BaseException | None) -> None:
        """See `AbstractHook`."""
        with self.lasting:
            super().leave(error)
        if self.successor is not None:
            self.successor.leave(error)

    def _on_forward(self, accumulates: bool) -> None:
        if "accumulate" not in self._options:
            for loop in self.loops:
                loop.hold_gradients(accumulates)

    def log(self, values: Values) -> None:
        """See `AbstractHook`."""
        for loop in self.loops:
            loop.log(values)

    # One model for all ranks.

    def shared(self) -> contextlib.AbstractContextManager[None]:
        """See `AbstractHook`."""
        if self.successor is not None:
            return self.successor.shared()
        return contextlib.nullcontext() if self.sharing is None else self.sharing.together()

    def before_saving(self) -> None:
        """See `AbstractHook`."""
        if self.sharing is not None:
            self.sharing.before_saving("method's state")

    # Checkpoints.

    @property
    def stateful(self) -> bool:
        """See `AbstractHook`. A sharded model's files don't depend on the ranks, and neither
        may a state in them. So its method begins anew from the mean."""
        return self._ddp is not None and bool(self.loops) and not self._method.exact

    def _state(self, copy: bool) -> Any:
        def kept(state: Any) -> Any:
            return tree_map_only(torch.Tensor, _on_host, state) if copy else state

        states = []
        for loop in self.loops:
            snapshot = loop.runner.snapshot()
            method, alike = snapshot.method, snapshot.method.only("alike")
            state = {
                "steps": method.steps,
                "alike": kept(alike),
                "own": kept({k: v for k, v in method.state.items() if k not in alike}),
                "mergeable": all(map(method.ranks.get, method.state)),
                "generators": [method.rng, method.shared_rng],
                "servers": kept(snapshot.own["servers"]),
            }
            if not self.method.traits.lockstep:
                if self.sharing is not None and self.sharing.showing:
                    state["params"] = self.sharing.model.own_vector(loop)
                else:
                    state["params"] = kept(snapshot.params)
                state["optimizer"] = snapshot.optimizers[0]["state"]
                if self.method.period == 1:  # may end with a step that it had delayed
                    state["optimizer"] = kept(state["optimizer"])
            states.append(state)
        return states

    def _adopt(self, saved: str, size: int, steps: int) -> None:
        if (method := self._saved_on_buckets(saved)) is not None:
            raise SavedOnBuckets(method)
        self.loops[0].adopt(saved, size, steps)

    def _restore(self, own: Any, first: Any, steps: int) -> None:
        if self.sharing is not None:
            self.sharing.hide()
        for index, loop in enumerate(self.loops):
            saved = (own or first)[index] if first else {}
            rng, shared_rng = loop.worker.rng.get_state(), loop.worker.shared_rng.get_state()
            memory, done = {}, saved.get("steps", steps)
            loop.compare_steps(done)
            loop.flat.pull()
            if own:
                rng, shared_rng = saved["generators"]
                memory = first[index]["alike"] | saved["own"]
                _restore_replica(loop, saved)
            elif saved and saved["mergeable"]:
                memory, shared_rng = saved["alike"], saved["generators"][1]
            for served in loop.body.served:
                served.params.copy_(loop.flat.params_P.data)
            if len(saved.get("servers", ())) == len(loop.body.served):
                for place, served in enumerate(loop.body.served):
                    served.load_state_dict(saved["servers"][place])
            loop.control.share(None, "resumed servers")
            if self.method.traits.resumable:
                loop.restart(done, memory, rng.cpu(), shared_rng.cpu())

    def _end(self, error: BaseException | None) -> None:
        sharing, waits, self.sharing, self.waits = self.sharing, self.waits, None, None
        if sharing is not None and waits is not None:
            if error is None:
                before_meeting(sharing)
            sharing.before_end(failed=error is not None)
            self.loops[-1].after_last_step = lambda _: sharing.settle()
            if error is None:
                waits.report_cost()
        end_loops(self.loops, error)


def _on_host(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().to("cpu", copy=True)


def _restore_replica(loop: Loop, saved: Mapping[str, Any]) -> None:
    """This rank's own weights and optimizer state. The rates stay as the framework set them."""
    if "params" in saved:
        loop.flat.params_P.data.copy_(saved["params"])
        loop.flat.push()
        loop.optimizer.load_state_dict(loop.optimizer.state_dict() | {"state": saved["optimizer"]})
