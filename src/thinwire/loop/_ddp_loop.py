"""Any method inside DistributedDataParallel: DDP is muted, and a loop runs on the model inside."""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from thinwire import collectives
from thinwire._base.observing import tell
from thinwire._base.torch_internals import tree_map_only
from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.loop._beginning import equalize
from thinwire.loop._ddp_base import AbstractHook
from thinwire.loop._hooks import add_forward_pre_hook, add_state_dict_hook
from thinwire.loop._journal import Values
from thinwire.loop._loop import Loop
from thinwire.loop._wrappers import asked_by_thinwire, mute, ranks_of, refresh_scaled_steps
from thinwire.loop.public import begin_loops, end_loops
from thinwire.methods import Alone, DiLoCo, LocalSGD, Method, SlowMo, SparseLoCo
from thinwire.units import format_size

_EQUAL_AFTER_ROUNDS = (DiLoCo, LocalSGD, SlowMo, SparseLoCo)


class LoopHook(AbstractHook):
    """Runs a method's program, as `distribute` does. One process trains as without it.

    Args:
        method: the method.
        model: the module inside the wrappers.
        ddp: its wrapper; None in a world of one.
        options: further arguments of `distribute`.
    """

    def __init__(
        self,
        method: Method,
        model: nn.Module,
        ddp: DistributedDataParallel | None,
        options: Mapping[str, Any],
    ):
        super().__init__(Alone() if ddp is None else method, model)
        self._ddp = ddp
        self._options = {"progress": False, **options}
        self._sharing = self._told_mean = self._told_own = False
        if ddp is None:
            self._options.pop("accumulate", None)

    def begin(self, optimizers: Sequence[Optimizer]) -> None:
        """Connect the ranks and start the method. All ranks call. Blocks."""
        with ranks_of(self._ddp):
            self.loops = begin_loops(self.model, optimizers, method=self.method, **self._options)
        self.comm = self.loops[0].comm
        for loop in self.loops:
            loop.inside_ddp = True
            refresh_scaled_steps(loop.optimizer)
            self.undo.callback(refresh_scaled_steps, loop.optimizer)
        if self._ddp is not None and not self.method.traits.lockstep:
            self.undo.callback(add_forward_pre_hook(self.model, self._on_use))
            self.undo.callback(add_state_dict_hook(self.model, self._on_save))

    def mute_ddp(self) -> None:
        """Keep DDP from exchanging until the hook is closed."""
        if self._ddp is not None:
            self.undo.enter_context(mute(self._ddp, self._on_forward))

    def _on_forward(self, accumulates: bool) -> None:
        if "accumulate" not in self._options:
            for loop in self.loops:
                loop.hold_gradients(accumulates)

    def log(self, values: Values) -> None:
        """See `AbstractHook`."""
        for loop in self.loops:
            loop.log(values)

    # One model for all ranks.

    @contextlib.contextmanager
    def shared(self) -> Iterator[None]:
        """See `AbstractHook`."""
        if self._closed or self._sharing or self._ddp is None or not self.loops:
            yield
            return
        with contextlib.ExitStack() as undo:
            with torch.inference_mode(False):
                equalize(self.loops[0].talk, dict(self.model.named_buffers()))
                # In other memory: a method may be writing the rank's own in the background.
                for param, mean in (pair for loop in self.loops for pair in self._means(loop)):
                    undo.callback(setattr, param, "data", param.data)
                    param.data = mean.to(param, copy=True)
            self._sharing = True
            undo.callback(setattr, self, "_sharing", False)
            yield

    def _means(self, loop: Loop) -> list[tuple[nn.Parameter, torch.Tensor]]:
        """Each trained parameter with its mean over the ranks; none where the ranks agree."""
        own_P = loop.flat.params_P.data
        if self.method.traits.lockstep or len(set(loop.talk.share(fingerprint(own_P), "own"))) == 1:
            return []
        mean_P = own_P.to("cpu", torch.promote_types(own_P.dtype, torch.float32)) / self.comm.size
        if not (self._told_mean or self._closed or self.comm.rank):
            self._told_mean = True
            free = f"; none at multiples of {self.method.period} steps"
            tell(
                f"the ranks' models differ at step {loop.steps}, so their mean is evaluated and "
                f"saved. That takes an exchange of {format_size(mean_P.nbytes)} each time"
                f"{free if isinstance(self.method, _EQUAL_AFTER_ROUNDS) else ''}"
            )
        collectives.all_reduce(loop.comm, mean_P, tag="shared model")
        means = [mean_P[layer.start : layer.stop].view(layer.shape) for layer in loop.flat.layers]
        return list(zip(loop.flat.params, means, strict=True))

    def _on_use(self, model: nn.Module, args: Any) -> None:
        if not model.training and not torch.is_grad_enabled():
            self._warn_of_own("evaluates")

    def _on_save(self, *_: Any) -> None:
        if not asked_by_thinwire():
            self._warn_of_own("saves")

    def _warn_of_own(self, verb: str) -> None:
        steps = self.loops[0].steps
        equal = isinstance(self.method, _EQUAL_AFTER_ROUNDS) and not steps % self.method.period
        equal |= self.method.traits.lockstep
        if steps and not (equal or self._sharing or self._told_own):
            self._told_own = True
            warnings.warn(
                f"thinwire: rank {self.comm.rank} {verb} its own model at step {steps}, which "
                f"under {type(self.method).__name__} differs from the other ranks' models. For one "
                "model, do it after tw.finish(), or inside `with hook.shared():` on all ranks",
                stacklevel=6,
            )

    # Checkpoints.

    @property
    def stateful(self) -> bool:
        """See `AbstractHook`."""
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
                state["params"] = kept(snapshot.params)
                state["optimizer"] = snapshot.optimizers[0]["state"]
                if self.method.period == 1:  # may end with a step that it had delayed
                    state["optimizer"] = kept(state["optimizer"])
            states.append(state)
        return states

    def _restore(self, own: Any, first: Any, steps: int) -> None:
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
            loop.talk.share(None, "resumed servers")
            if self.method.traits.resumable:
                loop.go_on(done, memory, rng.cpu(), shared_rng.cpu())

    def _end(self, error: BaseException | None) -> None:
        if self._ddp is not None:
            for loop in self.loops:
                loop.after_last_step = self._settle
        end_loops(self.loops, error)

    def _settle(self, loop: Loop) -> None:
        """Leave one model on all ranks, as DDP would."""
        equalize(loop.talk, dict(self.model.named_buffers()))
        for param, mean in self._means(loop):
            param.data.copy_(mean)


def _on_host(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().to("cpu", copy=True)


def _restore_replica(loop: Loop, saved: Mapping[str, Any]) -> None:
    """This rank's own weights and optimizer state. The rates stay as the framework set them."""
    if "params" in saved:
        loop.flat.params_P.data.copy_(saved["params"])
        loop.flat.push()
        loop.optimizer.load_state_dict(loop.optimizer.state_dict() | {"state": saved["optimizer"]})
