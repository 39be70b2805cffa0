"""The observer of a script: one wrapper for each name, and one event for what has happened.

    script ─► a wrapper of this file ─► an event ─► its listeners, in the order of `_listeners.py`

    stop = observer.collective.listen(Listener.RECORD, count_as_waiting)

A name is wrapped only while its event has a listener. `Observer` has the events in the order of a
step. The listeners of an event that goes *around* a call get the function that they are to call,
and then the call's arguments. `_compiler.py` keeps `torch.compile` out of all that.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import io
import os
import sys
import weakref
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import torch
from torch import nn
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from thinwire._base.captures import is_capturing, under_way
from thinwire._base.devices import note_activations
from thinwire._base.held_signals import held_signals
from thinwire._base.importing import when_imported
from thinwire._base.patches import COLLECTIVES, GRAPHS, WRITERS
from thinwire._base.patching import patch_everywhere, this_thread
from thinwire._base.torch_internals import (
    CLIP,
    COMPILED_CALL,
    NEXT_BATCH,
    NEXT_INDICES,
    UNSCALE,
    tree_leaves,
)
from thinwire.loop.observer import _listeners as order
from thinwire.loop.observer._calls import Collective, Forward
from thinwire.loop.observer._compiler import passing_on, uncompiled, wrap
from thinwire.loop.observer._events import Event, Undo
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._model_hooks import (
    add_forward_hook,
    add_forward_pre_hook,
    call_between_hooks,
    hooks_on,
    members,
)

Around: TypeAlias = Callable[..., Any]
AroundCollective: TypeAlias = Callable[[Callable[[Collective], Any], Collective], Any]
AroundWrite: TypeAlias = Callable[[Callable[[list[Any], str], Any], list[Any], str], Any]
OnForward: TypeAlias = Callable[[Forward], object]

_DATA = "torch.utils.data"
_DDP = "torch.nn.parallel.DistributedDataParallel"
_SCALER = "torch.GradScaler"
_LOADERS = ("torch.load", "safetensors.torch.load_file")
_OPENERS = ("builtins.open", "io.open", "tarfile.bltn_open", "bz2._builtin_open")


class Observer:
    """The events of a process. Those of one model come from `before_forward` and `after_forward`,
    and those of a method's steps from `StepEvents`.

    Attributes:
        loader: around `iter(loader)`.
        sampler: around `iter(sampler)` of a DistributedSampler.
        batch: around `next()` on a loader's iterator.
        indices: around that iterator's draw of a batch's indices.
        before_wrapper: a DDP module or its `forward` is called, before any of its hooks.
        after_wrapper: that call has returned; also gets the output.
        compiled: a function or module of `torch.compile` is about to run.
        captured_pass: in place of `before_wrapper` and `before_forward`, while the script captures
            a CUDA graph. It comes only where one of those has a listener.
        replay: a CUDA graph is about to be replayed.
        export: `torch.export.export` is about to trace a model, also for ONNX.
        array: around `Tensor.numpy`, by which values reach all writers outside of torch.
        scaling: a GradScaler is about to scale a loss.
        backward: around `torch.autograd.backward`.
        gradient: around `torch.autograd.grad`.
        loss: `backward()` has run on this scalar, which comes without a GradScaler's factor. The
            tensor is the script's own, which it may overwrite. So copy what is read later.
        clipping: torch is about to clip these gradients; returns those that it is to clip.
        unscaling: around a GradScaler's look for overflows in an optimizer's gradients.
        scaler_stepped: a GradScaler has taken or skipped this optimizer's step.
        before_update: torch's own step of this optimizer begins.
        after_update: it has ended.
        scaler_updated: a GradScaler has updated its scale.
        collective: around a collective of the script.
        buffers: around DDP's broadcast of a model's buffers.
        message: around a send to single ranks.
        load: around `torch.load` and safetensors' `load_file`, in any thread.
        open: around Python's `open`, whoever calls it, in any thread.
        write: around the writing of a file, with the writer's arguments and the file's name.
            Ctrl-C and SIGTERM wait until it has ended.
        write_shards: around `save` and `async_save` of torch.distributed.checkpoint.
        gathering: around a DTensor's `full_tensor`.
        sharding: around FSDP2's `fully_shard`. A listener has FSDP imported.
        wrapping: around DDP's constructor.
        new_parameters: around an optimizer's `add_param_group`, which its constructor calls too.
        end: around `destroy_process_group`.
    """

    def __init__(self) -> None:
        self.loader = _around(order.LOADER, f"{_DATA}.DataLoader.__iter__")
        self.sampler = _around(order.SAMPLER, f"{_DATA}.DistributedSampler.__iter__")
        self.batch = _around(order.BATCH, NEXT_BATCH)
        self.indices = _around(order.INDICES, NEXT_INDICES)

        self._wrapper_call = _Shared(self._watch_wrappers)
        self.before_wrapper = Event[OnForward](order.WRAPPER, self._wrapper_call.use)
        self.after_wrapper = Event[Callable[[Forward, Any], object]](
            order.AFTER_WRAPPER, self._wrapper_call.use
        )
        self.compiled = Event[Callable[[], object]](
            order.COMPILED, lambda _: wrap(COMPILED_CALL, self._on_compiled)
        )
        self.captured_pass = Event[OnForward](order.CAPTURED_PASS, in_captures=True)
        self.replay = Event[Callable[[], object]](order.REPLAY, self._watch_replays)
        self.export = Event[Callable[[], object]](
            order.EXPORT,
            lambda _: patch_everywhere("torch.export", ["export"], self._on_export),
            by_name=True,
        )
        self.array = _around(order.ARRAY, "torch.Tensor.numpy")

        self._scale = _Shared(lambda: wrap(f"{_SCALER}.scale", self._on_scale))
        self.scaling = Event[Callable[[torch.GradScaler], object]](order.SCALING, self._scale.use)
        self.backward = _around_pass("torch.autograd.backward")
        self.gradient = _around_pass("torch.autograd.grad")
        self.loss = Event[Callable[[torch.Tensor], object]](order.LOSS, self._watch_losses)
        self.clipping = Event[Callable[[list[torch.Tensor]], list[torch.Tensor]]](
            order.CLIPPING, lambda _: wrap(CLIP, self._on_clipping)
        )
        self.unscaling = _around(order.GRADIENTS, UNSCALE)
        self.scaler_stepped = Event[Callable[[torch.optim.Optimizer], object]](
            order.GRADIENTS, lambda _: wrap(f"{_SCALER}.step", self._on_scaler_step)
        )
        self.before_update = _on_step(order.BEFORE_UPDATE, register_optimizer_step_pre_hook)
        self.after_update = _on_step(order.AFTER_UPDATE, register_optimizer_step_post_hook)
        self.scaler_updated = Event[Callable[[], object]](
            order.SCALER_UPDATED, lambda _: wrap(f"{_SCALER}.update", self._on_scaler_update)
        )

        self.collective = _distributed(order.COLLECTIVE, COLLECTIVES)
        self.buffers = _distributed(order.COLLECTIVE, "_broadcast_coalesced")
        self.message = _distributed(order.COLLECTIVE, "send batch_isend_irecv")
        self.load = _around_readers(order.LOAD, _LOADERS)
        self.open = _around_readers(order.OPEN, _OPENERS)
        self.write = Event[AroundWrite](
            order.WRITE, self._watch_writers, by_name=True, in_captures=True
        )
        self.write_shards = _around_imported("torch.distributed.checkpoint", "save async_save")
        self.gathering = _around(order.SHARDS, "torch.distributed.tensor.DTensor.full_tensor")
        self.sharding = _around_imported("torch.distributed.fsdp", "fully_shard")
        self.wrapping = _around(order.WRAPPING, f"{_DDP}.__init__")
        self.new_parameters = _around(order.NEW_PARAMETERS, "torch.optim.Optimizer.add_param_group")
        self.end = _distributed(order.END, "destroy_process_group")
        self._lengths: dict[type, Event[Around]] = {}
        self._writing: set[tuple[int, int]] = set()

    def length(self, kind: type) -> Event[Around]:
        """Around `len()` of a DataLoader, or of the samplers of one class."""
        if kind not in self._lengths:
            name = "DataLoader" if kind is torch.utils.data.DataLoader else "DistributedSampler"
            self._lengths[kind] = _around(order.LENGTH, f"{_DATA}.{name}.__len__", kind)
        return self._lengths[kind]

    def before_forward(self, model: nn.Module, listener: Listener, function: OnForward) -> Undo:
        """Call before each forward pass of a model, and before the script's own hooks on it.
        Returns how to stop."""
        return _listen_to(model, _BeforeForward, listener, function)

    def after_forward(
        self, model: nn.Module, listener: Listener, function: Callable[..., object]
    ) -> Undo:
        """Call after each forward pass, with its output if it has one. Returns how to stop."""
        return _listen_to(model, _AfterForward, listener, function)

    def tell_again(self, forward: Forward) -> None:
        """Tell of the pass that is beginning once more, for those who have only just listened."""
        _hook_of(forward.module, _BeforeForward).event.tell(forward)

    def tell_of_call(self, modules: Sequence[nn.Module], args: Any, kwargs: Any) -> None:
        """Tell of a call that the script leaves out: of a DDP module, and of those inside it that
        follow. Nothing is computed, so the call has no output."""

        def call(modules: Sequence[nn.Module]) -> None:
            if modules:
                call_between_hooks(modules[0], lambda *_, **__: call(modules[1:]), args, kwargs)

        forward = Forward.of(modules[0], args, kwargs)
        self.before_wrapper.tell(forward)
        call(modules)
        self.after_wrapper.tell(forward, None)

    # The wrappers.

    def _watch_wrappers(self) -> Undo:
        called: weakref.WeakSet[nn.Module] = weakref.WeakSet()  # those on their way to `forward`

        @uncompiled
        def begin(ddp: nn.Module, args: Any, kwargs: Any) -> None:
            event = self.captured_pass if under_way and is_capturing() else self.before_wrapper
            event.tell(Forward.of(ddp, args, kwargs))

        @uncompiled
        def end(ddp: nn.Module, args: Any, kwargs: Any, output: Any) -> None:
            self.after_wrapper.tell(Forward.of(ddp, args, kwargs), output)

        @uncompiled
        def begin_call(ddp: nn.Module, args: Any, kwargs: Any) -> None:
            begin(ddp, args, kwargs)
            called.add(ddp)

        @uncompiled
        def has_come_by_call(ddp: nn.Module) -> bool:
            was_called = ddp in called
            called.discard(ddp)
            return was_called

        @passing_on
        def call(plain: Any, ddp: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            begin_call(ddp, args, kwargs)
            output = plain(ddp, *args, **kwargs)
            end(ddp, args, kwargs, output)
            return output

        @passing_on
        def forward(plain: Any, ddp: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            if has_come_by_call(ddp):
                return plain(ddp, *args, **kwargs)
            # DDP trains as well through `ddp.forward(x)`, for which torch calls none of its hooks.
            # Only thinwire's are made up for, since the script's own would not have run.
            begin(ddp, args, kwargs)
            output = call_between_hooks(ddp, functools.partial(plain, ddp), args, kwargs)
            end(ddp, args, kwargs, output)
            return output

        undo = contextlib.ExitStack()
        undo.callback(wrap(f"{_DDP}.__call__", call, passes_on=True))
        undo.callback(wrap(f"{_DDP}.forward", forward, passes_on=True))
        return undo.close

    def _on_compiled(self, plain: Any, compiler: Any) -> Any:
        if callable(compiler):  # `torch.compiler.disable` comes here too, without one
            self.compiled.tell()
        return plain(compiler)

    def _watch_replays(self, event: Event[Any]) -> Undo:
        def replay(plain: Any, graph: Any) -> None:
            event.tell()
            plain(graph)

        undo = contextlib.ExitStack()
        for kind in GRAPHS:
            undo.callback(wrap(f"{kind}.replay", replay))
        return undo.close

    def _on_export(self, _: str, plain: Any, /, *args: Any, **kwargs: Any) -> Any:
        self.export.tell()
        return plain(*args, **kwargs)

    def _on_scale(self, plain: Any, scaler: torch.GradScaler, outputs: Any) -> Any:
        self.scaling.tell(scaler)
        scaled = plain(scaler, outputs)
        if self.loss.functions and isinstance(scaled, torch.Tensor):
            vars(scaled)["_unscaled"] = outputs.detach()
        return scaled

    def _watch_losses(self, _: object) -> Undo:
        undo = contextlib.ExitStack()
        undo.callback(wrap("torch.Tensor.backward", self._on_backward))
        undo.callback(self._scale.use())
        return undo.close

    def _on_backward(self, plain: Any, loss: torch.Tensor, *args: Any, **kwargs: Any) -> None:
        if torch.overrides.has_torch_function_unary(loss):
            plain(loss, *args, **kwargs)  # its subclass, or a mode, passes the call back to here
            return
        note_activations(loss.device)
        plain(loss, *args, **kwargs)
        if loss.numel() == 1 and not loss.is_meta:
            self.loss.tell(vars(loss).get("_unscaled", loss).detach())

    def _on_clipping(self, plain: Any, lists: list[Any], *args: Any, **kwargs: Any) -> Any:
        grads = lists[0]
        for function in self.clipping.functions:
            grads = function(grads)
        return plain([grads or lists[0], *lists[1:]], *args, **kwargs)

    def _on_scaler_step(
        self, plain: Any, scaler: Any, optimizer: Any, *args: Any, **kwargs: Any
    ) -> Any:
        result = plain(scaler, optimizer, *args, **kwargs)
        self.scaler_stepped.tell(optimizer)
        return result

    def _on_scaler_update(self, plain: Any, *args: Any, **kwargs: Any) -> None:
        plain(*args, **kwargs)
        self.scaler_updated.tell()

    def _watch_writers(self, _: object) -> Undo:
        """`save_pretrained`, Accelerate, Lightning and the Trainer all write by `torch.save` or by
        safetensors. Scripts also write arrays and lists by NumPy, pickle, joblib and json."""
        with contextlib.suppress(ImportError):  # libraries import these only when they save
            importlib.import_module("safetensors.torch")
            importlib.import_module("safetensors.numpy")
        undo = contextlib.ExitStack()
        for module, names in WRITERS.items():
            if module in sys.modules:
                undo.callback(
                    patch_everywhere(module, names.split(), self._on_write, all_threads=True)
                )
        return undo.close

    def _on_write(self, _: str, plain: Any, /, *args: Any, **kwargs: Any) -> Any:
        def write(content: list[Any], _: str) -> Any:
            by_name = dict(zip(kwargs, content[len(args) :], strict=True))
            return plain(*content[: len(args)], **by_name)

        thread = this_thread()
        if thread in self._writing:  # one writer calls another
            return plain(*args, **kwargs)
        arguments = [*args, *kwargs.values()]
        names = (getattr(x, "name", None) if isinstance(x, io.IOBase) else x for x in arguments)
        file = next((str(x) for x in names if isinstance(x, str | os.PathLike)), "a file")
        with held_signals.holding():
            self._writing.add(thread)
            try:
                result = self.write.around(write, arguments, file)
            finally:
                self._writing.discard(thread)
            for argument in arguments if held_signals.caught else ():
                if isinstance(argument, io.IOBase):  # the signal may end the process at once
                    argument.flush()
        return result


def _around(listeners: Sequence[Listener], target: str, owner: Any = None) -> Event[Around]:
    return Event[Around](listeners, lambda event: wrap(target, event.around, on=owner))


def _around_imported(module: str, names: str) -> Event[Around]:
    """Around functions for sharded models, which scripts may import by name."""

    def attach(event: Event[Around]) -> Undo:
        def wrapper(_: str, plain: Any, /, *args: Any, **kwargs: Any) -> Any:
            return event.around(plain, *args, **kwargs)

        return patch_everywhere(module, names.split(), wrapper)

    return Event(order.SHARDS, attach, by_name=True)


def _around_readers(listeners: Sequence[Listener], targets: Sequence[str]) -> Event[Around]:
    """Each function is wrapped once the script has imported its module."""

    def attach(event: Event[Around]) -> Undo:
        undo = contextlib.ExitStack()
        pending = set(targets)
        undo.callback(pending.clear)

        def on_import(target: str, module: Any) -> None:
            if target in pending:
                undo.callback(wrap(target, event.around, on=module))
                if wrapper := getattr(module, target.rpartition(".")[2], None):
                    wrapper.__module__ = module.__name__  # so that a pool can pickle it

        for target in targets:
            when_imported(target.rpartition(".")[0], functools.partial(on_import, target))
        return undo.close

    return Event(listeners, attach, in_captures=True)


def _around_pass(target: str) -> Event[Around]:
    """torch hands a backward pass to a tensor's subclass or a mode, which calls the wrapper again.
    Listeners hear only of the first call, or a loss would be weighted twice."""
    handed_over: set[tuple[int, int]] = set()

    def once(event: Event[Around], plain: Any, /, *args: Any, **kwargs: Any) -> Any:
        thread = this_thread()
        if thread in handed_over:
            handed_over.remove(thread)
            return plain(*args, **kwargs)
        if torch.overrides.has_torch_function(tree_leaves((args, kwargs))):
            handed_over.add(thread)
        try:
            return event.around(plain, *args, **kwargs)
        finally:
            handed_over.discard(thread)

    return Event[Around](order.BACKWARD, lambda x: wrap(target, functools.partial(once, x)))


def _on_step(
    listeners: Sequence[Listener], register: Callable[..., Any]
) -> Event[Callable[[torch.optim.Optimizer], object]]:
    def attach(event: Event[Any]) -> Undo:
        return register(uncompiled(lambda optimizer, *_: event.tell(optimizer))).remove

    return Event(listeners, attach)


def _distributed(listeners: Sequence[Listener], names: str) -> Event[AroundCollective]:
    def make_call(plain: Any, call: Collective) -> Any:
        return plain(*call.args, **call.kwargs)

    def attach(event: Event[AroundCollective]) -> Undo:
        def wrapper(name: str, plain: Any, /, *args: Any, **kwargs: Any) -> Any:
            return event.around(functools.partial(make_call, plain), Collective(name, args, kwargs))

        return patch_everywhere("torch.distributed", names.split(), wrapper, all_threads=True)

    return Event(listeners, attach, by_name=True)


class _Shared:
    """A wrapper that serves several events, and stays for as long as one of them needs it."""

    def __init__(self, attach: Callable[[], Undo]):
        self._attach = attach
        self._users = 0
        self._detach: Undo = lambda: None

    def use(self, _: object = None) -> Undo:
        if not self._users:
            self._detach = self._attach()
        self._users += 1
        return self._release

    def _release(self) -> None:
        self._users -= 1
        if not self._users:
            self._detach()


class _BeforeForward:
    """The one hook of thinwire's before a module's forward passes."""

    def __init__(self, module: nn.Module):
        self.event = Event[OnForward](
            order.FORWARD,
            lambda _: add_forward_pre_hook(module, self, with_kwargs=True, prepend=True),
        )

    def __call__(self, module: nn.Module, args: Any, kwargs: Any = None) -> None:
        # torch leaves out the keywords if an earlier hook of this very pass has removed this one.
        event = observer.captured_pass if under_way and is_capturing() else self.event
        event.tell(Forward.of(module, args, kwargs or {}))


class _AfterForward:
    """The one hook of thinwire's after them."""

    def __init__(self, module: nn.Module):
        self.event = Event[Any](order.AFTER_FORWARD, lambda _: add_forward_hook(module, self))

    def __call__(self, *arguments: Any) -> None:
        self.event.tell(*arguments[-1:])  # torch's last argument is the output


def _hook_of(module: nn.Module, kind: type[_BeforeForward] | type[_AfterForward]) -> Any:
    return next((hook for hook in hooks_on(module) if isinstance(hook, kind)), None)


def _listen_to(
    model: nn.Module,
    kind: type[_BeforeForward] | type[_AfterForward],
    listener: Listener,
    function: Any,
) -> Undo:
    """The module itself holds the hook with its listeners, so nothing else keeps it alive."""
    undo = contextlib.ExitStack()
    for module in members(model):
        hook = _hook_of(module, kind) or kind(module)
        undo.callback(hook.event.listen(listener, function))
    return undo.close


observer = Observer()
