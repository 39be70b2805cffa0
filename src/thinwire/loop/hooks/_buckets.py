"""`ssgd`, `topk` and `gtopk` on the gradient buckets of DistributedDataParallel.

DDP goes on deciding when a bucket is ready; each then travels in a task beside the rest of the
backward pass, over thinwire's own wire. Its thread never touches a GPU's memory: Lightning
runs DDP's hooks on a side stream, which isn't ordered with another thread's.

Under a GradScaler the error memories hold unscaled gradients. A bucket that overflows on one rank
is NaN on all, so all scalers skip the step, and what that step has sent returns to the memories.
"""

from __future__ import annotations

import contextlib
import math
import weakref
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain, pairwise
from typing import Any, TypeAlias

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from thinwire import collectives
from thinwire._base.fibers import inside_backward
from thinwire._base.observing import tell
from thinwire._base.torch_internals import DDP_HOOKS, queue_callback
from thinwire.collectives import Sparse, all_gather_sparse
from thinwire.compress import accumulate_and_select, add_sets
from thinwire.compress.coded import prepare_coding
from thinwire.compress.cost import selection_work
from thinwire.compress.rounding import sum_in_16_bits
from thinwire.compress.warmup import num_warmed
from thinwire.errors import InputError, NonFiniteError, ThinwireError
from thinwire.loop.auto._suited import facts_of
from thinwire.loop.base._control import Control, LoopComm, connect_ranks, disconnect
from thinwire.loop.base._equalize import compare_models, send_missing
from thinwire.loop.base._place import size
from thinwire.loop.base._wrappers import group_of, ranks_of
from thinwire.loop.core._captured import guard_passes
from thinwire.loop.core._length import TrainingLength
from thinwire.loop.core._steps import check_scales
from thinwire.loop.hooks._base import AbstractHook, count_trainings, open_hooks
from thinwire.loop.hooks._beside import before_meeting
from thinwire.loop.launch import current_launch
from thinwire.loop.observer._calls import Forward
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.loop.record._journal import Training, Values, asked
from thinwire.loop.record._start import start_journal
from thinwire.methods import SSGD, GTopK, Method, TopK
from thinwire.methods._fitting import resumed_line
from thinwire.wire._waiting import waits_for_ranks
from thinwire.wire.base import Comm, Task
from thinwire.wire.sockets import SocketComm
from thinwire.wire.staging import HostCopy, on_accelerator
from thinwire.wire.virtual.remote import RemoteComm

_hook_of: weakref.WeakKeyDictionary[nn.Module, DDPHook] = weakref.WeakKeyDictionary()
"""The last hook of each model: DDP takes one function, once."""

Future: TypeAlias = "torch.futures.Future[torch.Tensor]"

_LOG_EVERY = 10
"""Steps between lines of the record, as in `distribute`."""

_AVERAGING_HOOKS = [
    f"torch.distributed.algorithms.ddp_comm_hooks.{name}"
    for name in ("default_hooks", "powerSGD_hook", "quantization_hooks")
]

_ONE_HOOK = (
    "DDP allows one communication hook, and this model has another: remove the existing one, or "
    "the framework option that sets it"
)


def by_buckets(method: Method) -> bool:
    """Whether a method exchanges DDP's buckets, and doesn't run its own program."""
    each_gradient = method.traits.lockstep and getattr(method, "accumulate", 1) == 1
    return isinstance(method, SSGD | TopK | GTopK) and each_gradient


class _NotSaved(list[Any]):
    """DDP's list of its one hook, if that is ours. A copy or a file of the wrapper gets none."""

    def __reduce_ex__(self, _: Any) -> Any:
        return list, ()


def has_other_hook(ddp: DistributedDataParallel) -> bool:
    """Whether the model has a communication hook that isn't ours."""
    return any(hook is not _send for hook, _ in vars(ddp).get(DDP_HOOKS, ()))


def has_own_hook(ddp: DistributedDataParallel) -> bool:
    """Whether that hook may change the training, and isn't only torch's way to send the mean."""
    return any(
        not (hook is _send or _only_averages(hook)) for hook, _ in vars(ddp).get(DDP_HOOKS, ())
    )


def _only_averages(hook: Callable[..., Any]) -> bool:
    """torch's wrappers, such as `fp16_compress_wrapper`, may have any hook inside."""
    if getattr(hook, "__module__", "") not in _AVERAGING_HOOKS:
        return False
    inner = (cell.cell_contents for cell in getattr(hook, "__closure__", None) or ())
    return all(_only_averages(x) for x in inner if callable(x))


def bucket_hook(
    method: Method,
    model: nn.Module,
    ddp: DistributedDataParallel | None,
    compare: bool,
    options: Mapping[str, Any],
    sends: bool = True,
) -> DDPHook:
    """Connect the ranks and register a hook. All ranks call. Blocks.

    Args:
        method: see `by_buckets`.
        model: the module inside the wrappers.
        ddp: its wrapper; None in a world of one.
        compare: whether DDP may have left the ranks with different weights.
        options: `deadline` and `interface` of `ddp_hook`.
        sends: if False, DDP goes on sending its buckets in its own way.
    """
    if sends and ddp is not None and has_other_hook(ddp):
        raise InputError(_ONE_HOOK)
    num_params = sum(p.numel() for p in model.parameters() if p.requires_grad)
    before_meeting()
    with ranks_of(ddp):
        comm = connect_ranks(method, num_params, {"method inside DDP": repr(method)}, options)
    hook = DDPHook(method, comm, model, ddp, options)
    hook.open()
    if ddp is None:
        _start_journal(hook)
        return hook
    if isinstance(comm, SocketComm):
        comm.watch_script()
    with contextlib.ExitStack() as failed:
        failed.push(hook)
        if compare:
            control = Control(comm)
            send_missing(control, compare_models(control, model))
        if sends and ddp not in _hook_of:
            try:
                ddp.register_comm_hook(weakref.ref(ddp), _send)
            except RuntimeError as error:  # one of torch's built-in ones
                raise InputError(_ONE_HOOK) from error
            vars(ddp)[DDP_HOOKS] = _NotSaved(vars(ddp).get(DDP_HOOKS, ()))
        if sends:
            _load_kernels(method, model)
            _hook_of[ddp] = hook
            hook.undo.callback(guard_passes(model))
            _start_journal(hook)
        elif current_launch().record is not None and group_of(ddp).size() == size():
            _start_journal(hook, timed=False)
            hook.undo.callback(observer.before_forward(ddp, Listener.BUCKETS, hook.count_step))
        failed.pop_all()
    return hook


def _load_kernels(method: Method, model: nn.Module) -> None:
    """Load what a sparse method needs, before the clock starts and the buckets are known."""
    if isinstance(method, TopK | GTopK):
        params = [param for param in model.parameters() if param.requires_grad]
        k = num_warmed(method.density, 0, method.warmup, sum(map(torch.numel, params)))
        for param in params:
            prepare_coding(method.packing, k, param)


def _start_journal(hook: DDPHook, timed: bool = True) -> None:
    """On real machines, a hook on buckets is recorded only under `thinwire run`. Blocks."""
    if isinstance(hook.comm, RemoteComm) or current_launch().record is not None:
        training = Training(
            comm=hook.comm,
            method=current_launch().method or hook.method,
            params=lambda: [param for param in hook.model.parameters() if param.requires_grad],
            agree=True,
            length=lambda: hook.length,
            timed=timed,
            is_on_buckets=True,
        )
        part = count_trainings() - 1 or None
        hook.journal = start_journal(training, asked(None, None, False, _LOG_EVERY), part)
    if hook.journal is not None:
        hook.journal.count(hook.model)


def open_hook(method: Method, comm: LoopComm, model: nn.Module | None = None) -> DDPHook:
    """A hook on an endpoint of its own, which is closed with the program at the latest."""
    hook = DDPHook(method, comm, model)
    hook.open()
    return hook


def _send(ddp, bucket):  # without annotations, which DDP would read as objects
    """The buckets of a model go by its last hook, or once that is closed as DDP would send them."""
    model = ddp()
    hook = _hook_of[model]
    if hook in open_hooks:
        return hook.send(bucket)
    return _all_reduce_mean(model.process_group, bucket.buffer())


def _all_reduce_mean(group: Any, buffer: torch.Tensor) -> Any:
    work = group.allreduce(buffer.div_(group.size()))
    return work.get_future().then(lambda done: done.value()[0])


class _TaskFuture(torch.futures.Future[torch.Tensor]):
    """The future of a task on the virtual cluster, which runs while somebody waits for it."""

    task: Task

    def wait(self) -> torch.Tensor:
        """Block until it is over; raises what it raised."""
        self.task.wait()
        return super().wait()


class DDPHook(AbstractHook):
    """Exchanges the buckets of one DDP model; made by `ddp_hook`.

    Attributes:
        before_wait: called when the backward pass is queued, before its exchange is waited for.
    """

    is_on_buckets = True

    def __init__(
        self,
        method: Method,
        comm: LoopComm,
        model: nn.Module | None = None,
        ddp: DistributedDataParallel | None = None,
        options: Mapping[str, Any] | None = None,
    ):
        super().__init__(method, nn.Module() if model is None else model, ddp, options)
        self.comm = comm
        self.before_wait: Callable[[], None] = lambda: None
        self._memories = _ErrorMemories()
        self._step = 0
        self._pending: list[Future] = []
        self._writes: list[Callable[[], object]] = []
        self._error: BaseException | None = None
        self._scale = 0.0  # of a GradScaler; 0 without one
        self._sent: list[tuple[torch.Tensor, Sequence[Sparse]]] = []
        self._overflowed = False
        self._frozen = [param for param in self.model.parameters() if not param.requires_grad]
        # The ranks of one host have one kind of device, and so one precision.
        self._scales_compared = comm.simulated or len(set(comm.hosts or range(comm.size))) == 1
        self.undo.callback(observer.scaling.listen(Listener.BUCKETS, self._note_scale))

    def _note_scale(self, scaler: torch.GradScaler) -> None:
        if not (self.method.exact and self._scales_compared):  # reading it waits for the device
            self._scale = scaler.get_scale() if scaler.is_enabled() else 0.0

    @waits_for_ranks
    def _compare_scales(self, trains: bool) -> None:
        """Refuse to add scaled gradients to unscaled ones. All ranks call. Blocks."""
        self._scales_compared = True
        own = [self._scale or None] if trains else []
        # In a task, because the script's own endpoint may not wait inside a backward pass.
        future: torch.futures.Future[None] = torch.futures.Future()

        def compare(comm: Comm) -> None:
            try:
                check_scales(list(chain.from_iterable(Control(comm).share(own, "scales"))))
            except ThinwireError as error:
                self._error = error
            finally:
                future.set_result(None)

        self.comm.start(compare, "scales")
        with self.comm.phase("wait"):
            future.wait()

    def _settle_step(self) -> None:
        """Give the memories back what a step that was skipped has sent."""
        for memory, sets in self._sent if self._overflowed and self.comm.rank == 0 else ():
            add_sets(sets, memory)
        self._sent, self._overflowed = [], False

    def count_step(self, forward: Forward) -> None:
        """A forward pass of a wrapper whose buckets don't come here."""
        is_exchanged = forward.has_gradients and forward.module.require_backward_grad_sync
        if self.journal is not None and is_exchanged:
            self._step += 1
            self.journal.stepped(self._step)

    def send(self, bucket: Any) -> Future:
        """Begin to exchange a bucket; called by DDP inside the backward pass.

        Returns:
            A future of the bucket's mean gradient.
        """
        if not self._scales_compared:
            self._compare_scales(trains=inside_backward())
        if self._error is not None:
            raise self._error
        # A rank without data left, inside DDP's join(), exchanges and waits outside such a pass.
        in_backward = inside_backward() and not self.comm.simulated
        if bucket.index() == 0:
            self._settle_step()
            self._step += 1
            self.comm.step = self._step
            if self.journal is not None:
                self.journal.stepped(self._step)
            if in_backward:
                # Before DDP's own, which would take what came of a failed exchange for a gradient.
                queue_callback(self._finish_step)
        future: Future = _TaskFuture() if self.comm.simulated else torch.futures.Future()
        buffer = bucket.buffer()
        exchange = self._prepare(bucket, buffer)
        writes_here = on_accelerator(buffer) and not self.comm.simulated

        def program(comm: Comm) -> None:
            try:
                write = exchange(comm)
                if writes_here:
                    self._writes.append(write)
                else:
                    write()
            except BaseException as error:
                self._error = self._error or error
                raise
            finally:
                future.set_result(buffer)

        task = self.comm.start(program, f"ddp/{self._step}/{bucket.index()}")
        if isinstance(future, _TaskFuture):
            future.task = task
        elif in_backward or writes_here:
            self._pending.append(future)
        if writes_here and bucket.is_last():  # with a static graph DDP reads before any callback
            self._write_back()
        return future

    def _prepare(self, bucket: Any, buffer: torch.Tensor) -> Callable[[Comm], Callable[[], object]]:
        """Read a bucket now. Returns its exchange, which returns how to write the result."""
        method, size = self.method, self.comm.size
        if buffer.is_complex():  # torch 2.9; later ones hand over real numbers themselves
            buffer = torch.view_as_real(buffer).view(-1)
        if not isinstance(method, TopK | GTopK):
            mean, add_up = HostCopy(buffer / size), collectives.all_reduce
            if isinstance(method, SSGD) and method.compress != "none":
                add_up = partial(sum_in_16_bits, form=method.compress)
            return lambda comm: partial(buffer.copy_, add_up(comm, mean.wait(comm)[0]))
        k = num_warmed(method.density, self._step - 1, method.warmup, buffer.numel())
        memory = self._memories.of(bucket.parameters(), buffer)
        own, scale = None, self._scale
        with contextlib.suppress(*([NonFiniteError] if scale else [])):
            own = accumulate_and_select(memory, buffer, 1 / size / (scale or 1), k)
        self.comm.spend(selection_work(buffer.numel()))

        def write(sets: Sequence[Sparse], left: Sparse | None = None) -> None:
            if left is not None:
                left.add_into(memory)
            add_sets(sets, buffer.zero_())
            if scale:
                buffer.mul_(scale)
                self._sent.append((memory, sets))

        def overflow() -> None:
            if own is not None:
                own.add_into(memory)
            buffer.fill_(math.nan)
            self._overflowed = True

        def exchange(comm: Comm) -> Callable[[], object]:
            failed = torch.tensor([float(own is None)], device="cpu")
            if (scale and collectives.all_reduce(comm, failed, tag="overflow")) or own is None:
                return overflow
            if isinstance(method, TopK):
                return partial(write, all_gather_sparse(comm, own))
            chosen, left = method.merge(comm, own, k)
            return partial(write, [chosen], left)

        return exchange

    @waits_for_ranks
    def _write_back(self) -> None:
        self.before_wait()
        pending, self._pending = self._pending, []
        for future in pending:
            with self.comm.phase("wait"):
                future.wait()
            while self._writes:
                self._writes.pop()()

    def _finish_step(self) -> None:
        """Wait for all buckets of a backward pass, and let a failure out of it."""
        self._write_back()
        if self._error is not None:
            raise self._error
        self._average_unfrozen()
        if self.journal is not None:
            # DDP's own callback comes next. With find_unused_parameters it waits for an all-reduce.
            phases = self.comm.meter.phases
            queue_callback(partial(phases.enter, phases.enter("wait")))

    @waits_for_ranks
    def _average_unfrozen(self) -> None:
        """DDP has no bucket for a parameter that was frozen when it wrapped the model, and would
        let each rank train it alone. Such gradients are averaged whole, by DDP's group."""
        params = [param for param in self._frozen if param.requires_grad]
        if self._ddp is None or not params:
            return
        grads = [torch.zeros_like(p) if p.grad is None else p.grad for p in params]
        used = grads[0].new_tensor([param.grad is not None for param in params])
        vector = torch.cat([*(grad.reshape(-1) for grad in grads), used])
        means = _all_reduce_mean(self._ddp.process_group, vector).wait()
        *parts, used = means.split([*(grad.numel() for grad in grads), len(params)])
        for param, grad, part, anywhere in zip(params, grads, parts, used.tolist(), strict=True):
            param.grad = grad.copy_(part.view(grad.shape)) if anywhere else None

    @property
    def stateful(self) -> bool:
        """See `AbstractHook`."""
        return self.comm.size > 1 and not self.method.exact

    def shared(self) -> contextlib.AbstractContextManager[None]:
        """See `AbstractHook`: they always have."""
        return contextlib.nullcontext()

    def log(self, values: Values) -> None:
        """See `AbstractHook`."""
        if self.journal is not None:
            self.journal.log(self._step, values)

    def _state(self, copy: bool) -> Any:
        self._settle_step()
        kept = self._memories.of_param
        memory = {name: kept[id(p)] for name, p in self.model.named_parameters() if id(p) in kept}
        return [{"steps": self._step, "own": memory}]

    def check_optimizers(self, optimizers: Sequence[Any]) -> None:
        """See `AbstractHook`."""
        if not optimizers:
            return
        if self.stateful:
            facts = facts_of(self.model, optimizers, self.comm.size)
            has_fallen_back = self.given is not None and "select" not in self.given
            self.cautions.facts = replace(facts, on_buckets=has_fallen_back)
            self.cautions.optimizers(optimizers)
        if self.stateful or current_launch().record is not None:
            self._find_length(optimizers[0])

    def _find_length(self, optimizer: torch.optim.Optimizer) -> None:
        """Learn the length from the script's scheduler, unless a trainer tells it."""
        length = TrainingLength(optimizer, self.comm.size)
        exchanges: deque[int] = deque(maxlen=3)

        def found(steps: int) -> None:
            if self.stateful:
                self.cautions.length(steps)
            # Here each exchange is a step, also where the script accumulates without `no_sync`.
            self.length = self.length or steps * min(b - a for a, b in pairwise(exchanges))

        def after_step(*_: Any) -> None:
            exchanges.append(self._step)
            length.after_step()

        length.on_found = found
        self.undo.callback(length.watch_loaders())
        self.undo.callback(optimizer.register_step_post_hook(after_step).remove)

    def _adopt(self, saved: str, size: int, steps: int) -> None:
        method = self._saved_on_buckets(saved)
        if method is not None and method != self.method:
            self._method = method
            self.cautions.follow(method)
            if self.comm.rank == 0:
                tell(resumed_line(method))

    def _restore(self, own: Any, first: Any, steps: int) -> None:
        self._settle_step()
        self._step, self._memories = first[0]["steps"] if first else steps, _ErrorMemories()
        for name, param in self.model.named_parameters():
            if own and name in own[0]["own"]:
                self._memories.of_param[id(param)] = own[0]["own"][name]

    def _end(self, error: BaseException | None) -> None:
        try:
            if error is None:
                before_meeting()
                self.expect(self.comm.step)
            if self.journal is not None:
                self.journal.end(self.cautions.given) if error is None else self.journal.fail(error)
        except BaseException as late:
            disconnect(self.comm, late)
            raise
        disconnect(self.comm, error)


class _ErrorMemories:
    """The error memory of each bucket. DDP deals its parameters out anew after the first step."""

    def __init__(self) -> None:
        self._of_bucket: dict[tuple[int, ...], torch.Tensor] = {}
        self.of_param: dict[int, torch.Tensor] = {}

    def of(self, params: Sequence[nn.Parameter], buffer: torch.Tensor) -> torch.Tensor:
        """A vector like the bucket's buffer, holding what its parameters have not sent."""
        names = tuple(map(id, params))
        memory = self._of_bucket.get(names)
        if memory is None:
            sizes = [p.numel() for p in params]
            if sum(sizes) != buffer.numel():
                raise ThinwireError("DDP's bucket holds more than its parameters' gradients")
            memory = torch.zeros_like(buffer)
            for name, view in zip(names, memory.split(sizes), strict=True):
                if name in self.of_param:
                    view.copy_(self.of_param[name])
                self.of_param[name] = view
            self._of_bucket = {
                ids: kept for ids, kept in self._of_bucket.items() if not set(ids) & set(names)
            }
            self._of_bucket[names] = memory
        return memory
