"""An accelerator that isn't there, for tests on any machine.

    def program(rank, size):
        accelerator = simulate_accelerator()
        model = Net().to(accelerator.device)
        ...

    run_processes(program, 2)

Its tensors are torch's own, on a device of their own, in a part of main memory that nobody is told
of: `numpy()` and an operation with a tensor of the host fail as they do on a real one, and hooks of
a backward pass run on a thread of torch's.

It works asynchronously: an operation returns at once, and the accelerator stays busy for the time
that `simulated_costs.py` gives. Kernels, waits and the bytes on the bus are counted. Time is
virtual, so a test never sleeps, until a benchmark calls `run_in_real_time`. It has events, streams
and pinned memory (`simulated_queue.py`). A copy to the host that doesn't block leaves NaN or
nonsense there until somebody has waited for it.

Like a card, it refuses memory beyond `limit`, parameters that aren't aligned to 16 bytes, and fused
optimizers on tensors of unequal strides. After an index out of range, every later operation fails,
as after an assertion in a CUDA kernel. It has its own random generator and can be torch's default
device. A process computes on one accelerator, whose index is 0. Nothing is compiled for it, and a
captured graph can't be replayed.

It is made for the process, for good: call it in one that was started for the test. A Trainer
needs `simulated_card.py`, which builds on this.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import re
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from simulated_costs import RTX_4090, RealClock, count_launches, kernel_seconds, shares_launches
from simulated_numerics import in_tf32, reordered, summed_in_float32
from simulated_queue import Event, Queue, Stream
from torch import nn

from thinwire._base.torch_internals import require

__all__ = ["SimulatedAccelerator", "host_view", "simulate_accelerator"]

SIMULATED_DEVICE = (
    "_C._acc.create_empty_tensor",
    "_C._construct_storage_from_data_pointer",
    "_C.DispatchKeySet",
    "_C.DispatchKey.CPU",
    "utils.backend_registration._setup_privateuseone_for_python_backend",
)
"""The private names of torch that the device is built from."""

_FEATURE = "simulate an accelerator"

_aten = torch.ops.aten
_empty = torch.empty
_ADD = _aten.add_.Tensor
_SET = _aten.set_.source_Storage_storage_offset
_VIEWS = ("aten::view", "aten::as_strided", "aten::_reshape_alias", _SET.name())
"""What only makes another tensor of the same memory: the host's kernels do that for any device."""

_HOSTS = {
    _aten.convolution_overrideable.default: _aten.convolution.default,
    _aten.convolution_backward_overrideable.default: lambda grad, x, weight, *rest: (
        _aten.convolution_backward.default(grad, x, weight, [weight.shape[0]], *rest)
    ),
    _aten.native_layer_norm.default: _aten.native_layer_norm.default,
}
"""Operations that torch would put together for a foreign device, and the host's own."""

_ASSERTIONS = re.compile(
    "out of (DATA )?bounds|index out of range in self|Class values must be"
    "|elements of (input|target) should|probability tensor contains|invalid multinomial"
)
"""The host's errors for values that CUDA checks inside its kernels."""

_SEARCHED_KERNELS = 8
"""An assumption: how many algorithms `cudnn.benchmark` tries for a new shape."""


@dataclass(frozen=True)
class _Traits:
    """What is asked of an operator at each call. `written` names the arguments that it writes."""

    name: str
    is_view: bool
    launches: bool
    draws: bool
    waits: bool
    takes_tensor: tuple[bool, ...]
    written: tuple[str, ...]


@functools.cache
def _traits(operation: Any) -> _Traits:
    name = operation.overloadpacket.__name__
    arguments = operation._schema.arguments
    needs_values = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
    return _Traits(
        name=name,
        is_view=operation.name() in _VIEWS,
        launches=not (
            operation.is_view or name.startswith(("empty", "resize_", "set_", "_local_"))
        ),
        draws=torch.Tag.nondeterministic_seeded in operation.tags,
        waits=name != "index" and bool(needs_values.intersection(operation.tags)),
        takes_tensor=tuple(str(x.type) == "Tensor" for x in arguments),
        written=tuple(x.name for x in arguments if x.is_out),
    )


class Runtime:
    """As `torch.cuda.cudart()`.

    Attributes:
        locked: the size of each registered range, by its address.
        refuses: whether it locks nothing, as some drivers under WSL.
    """

    def __init__(self) -> None:
        self.locked: dict[int, int] = {}
        self.refuses = False

    def cudaHostRegister(self, address: int, size: int, flags: int) -> int:
        if self.refuses or self.holds(address):
            return 1
        self.locked[address] = size
        return 0

    def cudaHostUnregister(self, address: int) -> int:
        return int(self.locked.pop(address, None) is None)

    def holds(self, address: int) -> bool:
        return any(0 <= address - start < size for start, size in self.locked.copy().items())


_runtime = Runtime()


class SimulatedAccelerator:
    """The one of this process; `simulate_accelerator` makes it.

    Attributes:
        device: to be given to `to` and to what makes tensors.
        model: the kind of card, which has the costs. It may be replaced.
        is_exact: whether it adds in the CPU's order; otherwise by `model` and the batch's size.
        has_tf32: whether it rounds factors to TF32 where torch's settings for CUDA allow that.
        to_host: bytes that were copied to the host.
        to_device: bytes that were copied to the device.
        kernels: kernels and copies that were launched.
        waits: times that a thread had to wait for the device: for a number, for a copy, for an
            event.
        busy: seconds of work that the device was given.
        allocated: bytes of device memory that tensors hold.
        limit: the most that may be allocated; None for no limit.
        peak: the most of that since `restart`.
        reserved: the most of that since the cache was emptied, as a caching allocator keeps it.
        spills: whether it goes on beyond `limit`, as under Windows.
        fraction: the part of `limit` that the process has allowed itself; None if it hasn't.
        runtime: page-locks memory that torch hasn't allocated.
        threads: operations by the name of the thread that called them.
    """

    def __init__(self, name: str) -> None:
        self._empty, self._storage_at, keys, key, register = (
            require(path, _FEATURE) for path in SIMULATED_DEVICE
        )
        self._host_kernels = keys(key)
        register(name, device_guard=_guard_that_keeps_errors())
        self._generator = generator = torch.Generator()
        self.device = torch.device(name, 0)
        self.queue = Event.queue = queue = Queue(self)
        vars(torch.get_device_module(name)).update(
            Event=Event,
            cudart=lambda: self.runtime,
            Stream=partial(Stream, queue),
            current_stream=queue.current_stream,
            default_stream=lambda *_: queue.default_stream,
            is_current_stream_capturing=lambda: queue.is_capturing,
            set_stream=queue.set_stream,
            stream=queue.on,
            synchronize=self.synchronize,
            get_rng_state=lambda *_: generator.get_state(),
            set_rng_state=lambda state, *_: generator.set_state(state),
            manual_seed=generator.manual_seed,
            manual_seed_all=generator.manual_seed,
        )
        self.runtime = _runtime
        self.model = RTX_4090
        self.is_exact = True
        self.has_tf32 = False
        self.limit: int | None = None
        self.threads: Counter[str] = Counter()
        self.allocated = 0
        self.reserved = 0
        self.spills = False
        self.fraction: float | None = None
        self.restart()
        self._scale = 1.0
        self._assertion = ""
        self._searched: set[tuple[Any, ...]] = set()
        self._libraries = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")
        self._libraries[0].fallback(self._call, "PrivateUse1")
        # Inside a dispatch mode, `torch.tensor(..., device=...)` doesn't find the fallback.
        direct = {*_HOSTS, _aten.empty_strided.default, _aten._copy_from.default, _ADD}
        for operation in {*direct, _aten._to_copy.default, *_foreach_operations()}:
            self._libraries[1].impl(operation, partial(self._call, operation), "PrivateUse1")

    def restart(self) -> None:
        """Count from zero."""
        self.to_host = self.to_device = self.waits = self.kernels = 0
        self.busy = 0.0
        self.peak = self.allocated
        self.threads.clear()

    def run_in_real_time(self, scale: float = 1.0) -> None:
        """For benchmarks: from now on, whoever waits for the device sleeps.

        The host still computes all values, which takes far longer than a launch. So take a small
        model with the real number of tensors, and let each byte and product count `scale` times.
        """
        self.queue.reach(self.queue.ends)
        self.queue.clock = RealClock()
        self._scale = scale

    def now(self) -> float:
        """The host's time in seconds."""
        return self.queue.clock.now()

    def sleep(self, seconds: float) -> None:
        """Let the host do something else for so long, such as loading a batch."""
        self.queue.clock.sleep_until(self.now() + seconds)

    def work(self, seconds: float) -> None:
        """Launch a kernel that takes so long, and computes nothing."""
        self._launch(1, seconds / self._scale)

    def synchronize(self, device: Any = None) -> None:
        """Wait for all streams."""
        self.queue.wait(self.queue.ends)

    @contextlib.contextmanager
    def capturing(self) -> Iterator[None]:
        """As the capture of a CUDA graph: a wait for the device is an error. Kernels do run."""
        self.queue.is_capturing = True
        try:
            yield
        finally:
            self.queue.is_capturing = False

    def refuse_if_broken(self) -> None:
        """Raise an error if an assertion has ever failed."""
        if self._assertion:
            raise torch.AcceleratorError(f"device-side assert triggered: {self._assertion}")

    def adopt(self, memory: torch.UntypedStorage) -> torch.UntypedStorage:
        """Memory of the host, which is given up, as memory of the device."""
        return self._move(_empty(0, dtype=torch.uint8, device="cpu").set_(memory)).untyped_storage()

    def _call(self, operation: Any, *args: Any, **kwargs: Any) -> Any:
        """Any operation with a tensor of the device, or that makes one."""
        self.threads[threading.current_thread().name] += 1
        traits = _traits(operation)
        _check(operation, _leaves((*args, *kwargs.values())))
        if traits.is_view:
            return operation.redispatch(self._host_kernels, *args, **kwargs)
        self.refuse_if_broken()
        if operation is _ADD and not kwargs and _are_alike(*args):
            return self._accumulate(*args)
        if traits.name.startswith("_fused_"):
            _check_strides(args)
        if traits.name == "_copy_from":
            return self._copy(*args, **kwargs)
        if traits.name == "_to_copy":
            return self._converted(*args, **kwargs)
        if traits.name == "record_stream":
            return None
        if traits.name.startswith("_foreach_"):
            if not shares_launches(traits.name, args):
                return operation.redispatch(self._host_kernels, *args, **kwargs)
            if traits.name.endswith("_"):
                torch.autograd.graph.increment_version(args[0])
        try:
            return self._compute(operation, traits, args, kwargs)
        except (IndexError, RuntimeError) as error:
            if traits.name.startswith("_assert_async") or _ASSERTIONS.search(str(error)):
                self._assertion = str(error)
                self.refuse_if_broken()
            raise

    def _accumulate(self, total: torch.Tensor, addend: torch.Tensor) -> torch.Tensor:
        """A short cut for `total += addend`, which a backward pass does for each parameter."""
        began = self.now()
        host_view(total).add_(host_view(addend))
        self._launch(1, 3 * total.nbytes / self.model.bandwidth, began=began)
        return total

    def _compute(self, operation: Any, traits: _Traits, args: tuple, kwargs: dict) -> Any:
        began = self.now()
        own: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}

        def lent(value: Any) -> Any:
            if isinstance(value, torch.device):
                return torch.device("cpu")
            if not isinstance(value, torch.Tensor):
                return value
            if value.device == self.device:
                seen = host_view(value)
                own[id(seen)] = seen, value
                return seen
            if value.dim():
                raise RuntimeError(f"{operation}: a tensor on {value.device} meets {self.device}")
            return value

        def given(x: Any) -> Any:
            if not isinstance(x, torch.Tensor):
                return x
            return own[id(x)][1] if id(x) in own else self._move(x)

        # A number that was given in place of a tensor comes as a number.
        args = tuple(
            torch.tensor(x, device="cpu") if is_tensor and isinstance(x, int | float) else x
            for x, is_tensor in zip(_map(lent, args), traits.takes_tensor, strict=False)
        )
        kwargs = {name: _map(lent, value) for name, value in kwargs.items()}
        factors = in_tf32(traits.name, args) if self.has_tf32 else args
        if not self.is_exact:
            factors = reordered(traits.name, factors, self.model.order)
        with self._drawing() if traits.draws else contextlib.nullcontext():
            kernel = _HOSTS.get(operation, operation)
            if not self.is_exact and traits.name.startswith("convolution_"):
                kernel = partial(summed_in_float32, kernel)
            output = kernel(*factors, **kwargs)
        for seen, value in own.values():
            if seen.shape != value.shape:  # what was given as `out` has been made larger
                self._move(seen, value)
        if traits.launches:
            self._charge(traits, args, kwargs, output, began)
        if traits.waits or _writes_by_mask(traits.name, args):
            self.queue.current_stream().synchronize()
        return _map(given, output)

    def _charge(
        self, traits: _Traits, args: tuple, kwargs: dict, output: Any, began: float
    ) -> None:
        read = [*args, *(x for name, x in kwargs.items() if name not in traits.written)]
        nbytes = sum(x.nbytes for x in _leaves((*read, output)) if isinstance(x, torch.Tensor))
        seconds = kernel_seconds(self.model, traits.name, args, output, nbytes)
        if traits.name.startswith("convolution_") and torch.backends.cudnn.benchmark:
            shapes = (traits.name, args[0].shape, args[1].shape)
            if shapes not in self._searched:
                self._searched.add(shapes)
                self._launch(_SEARCHED_KERNELS, _SEARCHED_KERNELS * seconds)
                self.synchronize()
        self._launch(count_launches(traits.name, args), seconds, began=began)

    def _launch(
        self, count: int, seconds: float, is_kernel: bool = True, began: float | None = None
    ) -> float:
        """Returns when the work will end. In real time, computing since `began` pays the launch."""
        self.kernels += count
        self.busy += self._scale * seconds
        began = self.now() if began is None else began
        self.queue.clock.sleep_until(began + count * self.model.launch)
        return self.queue.add(self._scale * seconds, is_kernel)

    @contextlib.contextmanager
    def _drawing(self) -> Iterator[None]:
        host = torch.get_rng_state()
        torch.set_rng_state(self._generator.get_state())
        try:
            yield
        finally:
            self._generator.set_state(torch.get_rng_state())
            torch.set_rng_state(host)

    def _move(self, x: torch.Tensor, into: torch.Tensor | None = None) -> torch.Tensor:
        """A tensor of the device in the memory of one of the host, which is given up."""
        memory = x.untyped_storage()
        storage = self._storage_at(memory.data_ptr(), self.device, memory.nbytes())
        storage.memory = memory  # pyright: ignore[reportAttributeAccessIssue]  kept for as long
        if not (x.is_inference() or x.is_conj() or x.is_neg()):
            storage.bases = {x.dtype: x}  # pyright: ignore[reportAttributeAccessIssue]  for host_view
        # For deepcopy: torch's own would crash, since this device has no allocator.
        storage.clone = lambda: self.adopt(memory.clone())  # pyright: ignore[reportAttributeAccessIssue]
        storage.cpu = lambda: memory  # pyright: ignore[reportAttributeAccessIssue]  for torch.save
        self._allocate(memory.nbytes())
        weakref.finalize(storage, self._allocate, -memory.nbytes())
        into = self._empty([0], x.dtype) if into is None else into
        return _SET.redispatch(
            self._host_kernels, into, storage, x.storage_offset(), x.shape, x.stride()
        )

    def _allocate(self, nbytes: int) -> None:
        limit = None if self.spills else self.limit
        if self.limit is not None and self.fraction is not None:
            limit = self.fraction * self.limit
        if limit is not None and nbytes > max(0, limit - self.allocated):
            raise torch.OutOfMemoryError(
                f"out of memory: {nbytes} bytes asked for, {self.allocated} of {self.limit} in use"
            )
        self.allocated += nbytes
        self.peak = max(self.peak, self.allocated)
        self.reserved = max(self.reserved, self.allocated)

    def _converted(self, x: torch.Tensor, non_blocking: bool = False, **options: Any) -> Any:
        """As `to`. A copy to the host that doesn't block gets pinned memory."""
        convert = partial(_aten._to_copy.default.redispatch, self._host_kernels)
        if not non_blocking or (options.get("device") or x.device).type != "cpu":
            return convert(x, non_blocking=non_blocking, **options)
        host = _pin(torch.empty_like(x, dtype=options.get("dtype"), device="cpu"))
        return self._copy(x, host, non_blocking=True)

    def _copy(self, src: torch.Tensor, dst: torch.Tensor, non_blocking: bool = False) -> Any:
        """With pageable memory even `non_blocking` may wait, says NVIDIA's page "API
        synchronization behavior". Here it does, but a copy to the host still needs its event."""
        began = self.now()
        nbytes = dst.numel() * dst.itemsize
        if src.device == dst.device:
            host_view(dst).copy_(host_view(src))
            self._launch(1, (src.nbytes + nbytes) / self.model.bandwidth, began=began)
            return dst
        is_to_host = src.device == self.device
        is_pinned = _is_pinned(dst if is_to_host else src)
        rates = self.model.to_host if is_to_host else self.model.to_device
        ends = self._launch(1, nbytes / rates[is_pinned], is_kernel=False)
        if blocks := not (non_blocking and is_pinned):
            self.queue.wait(ends)
        if not is_to_host:
            self.to_device += nbytes
            host_view(dst).copy_(self.queue.read(src, None if blocks else ends))
            return dst
        self.to_host += nbytes
        if non_blocking:
            self.queue.start_to_host(host_view(src), dst)
        else:
            dst.copy_(host_view(src))
        return dst


def _foreach_operations() -> list[Any]:
    """torch would take these apart for a foreign device."""
    names = [x for x in dir(torch) if x.startswith("_foreach_") and hasattr(_aten, x)]
    packets = [getattr(_aten, name) for name in names]
    return [getattr(x, name) for x in packets for name in x.overloads() if "out" not in name]


def _are_alike(x: torch.Tensor, y: Any) -> bool:
    return type(y) is torch.Tensor and x.device == y.device and x.shape == y.shape


def _writes_by_mask(name: str, args: tuple) -> bool:
    """Whether an assignment must first count the true values of a mask."""
    if name != "_index_put_impl_" or (len(args[1]) == 1 and args[2].numel() == 1):
        return False  # a single value is written by masked_fill_
    return any(x is not None and x.dtype == torch.bool for x in args[1])


def _map(function: Callable[[Any], Any], value: Any) -> Any:
    if type(value) in (list, tuple):
        return type(value)([_map(function, item) for item in value])
    return function(value)


def _leaves(values: tuple) -> list[Any]:
    return [x for value in values for x in (value if type(value) in (list, tuple) else [value])]


def _check(operation: Any, values: list[Any]) -> None:
    for x in values:
        if type(x) in (torch.Tensor, int, float, bool):  # most are, and isinstance is slow here
            continue
        if isinstance(x, torch.device) and x.type != "cpu" and x.index:
            raise RuntimeError(f"invalid device ordinal: {x}, but there is one device")
        trained = isinstance(x, nn.Parameter) and torch.is_grad_enabled()
        if trained and not x.is_cpu and x.data_ptr() % 16:
            raise RuntimeError(f"{operation}: misaligned address of a parameter {tuple(x.shape)}")


def _check_strides(args: tuple[Any, ...]) -> None:
    for tensors in zip(*(each for each in args if isinstance(each, list) and each), strict=False):
        if len({x.stride() for x in tensors if x.dim()}) > 1:
            raise RuntimeError("parameters, gradients and state must have the same layout")


def _guard_that_keeps_errors() -> Any:
    """torch calls the guard while an error of a backward pass is still set, and would then abort.

    So the guard takes that error, and the engine raises it in place of its own complaint.
    """
    errors: list[BaseException] = []
    raise_pending = ctypes.pythonapi.PyErr_Occurred  # ctypes raises what it finds set
    engine = torch.autograd.Variable._execution_engine

    class Guard(torch._C._acc.DeviceGuard):
        def type_(self) -> Any:
            try:
                raise_pending()
            except BaseException as error:
                errors.append(error)
            return torch._C._autograd.DeviceType.PrivateUse1

    class Engine:
        queue_callback = engine.queue_callback
        is_checkpoint_valid = engine.is_checkpoint_valid

        def run_backward(self, *args: Any, **kwargs: Any) -> Any:
            try:
                return engine.run_backward(*args, **kwargs)
            except SystemError:
                if not errors:
                    raise
            raise errors.pop()

    torch.autograd.Variable._execution_engine = Engine()
    return Guard()


def _pin(x: torch.Tensor) -> torch.Tensor:
    x.untyped_storage().is_locked = True  # pyright: ignore[reportAttributeAccessIssue]
    return x


def _is_pinned(x: torch.Tensor, device: Any = None) -> bool:
    if x.layout != torch.strided:
        return False
    storage = x.untyped_storage()
    return hasattr(storage, "is_locked") or (x.is_cpu and _runtime.holds(storage.data_ptr()))


@functools.wraps(_empty)
def _empty_or_pinned(*args: Any, pin_memory: bool = False, **kwargs: Any) -> torch.Tensor:
    x = _empty(*args, **kwargs)
    return _pin(x) if pin_memory else x


def _replace_torchs_own(accelerator: SimulatedAccelerator) -> None:
    """For a device that Python provides, torch's events don't wait, and pinning fails."""
    from torch.utils._device import _device_constructors

    torch.Event = Event  # pyright: ignore[reportAttributeAccessIssue]
    torch.accelerator.current_stream = accelerator.queue.current_stream
    torch.accelerator.set_stream = accelerator.queue.set_stream
    torch.accelerator.synchronize = accelerator.synchronize
    _device_constructors()  # a default device must know the real `empty`
    torch.jit._builtins._register_builtin(_empty_or_pinned, "aten::empty")
    torch.empty = _empty_or_pinned
    torch.Tensor.is_pinned = _is_pinned
    torch.Tensor.record_stream = lambda *_: None  # which takes only streams of torch's own
    torch.Tensor.pin_memory = lambda x, *_: x if _is_pinned(x) else _pin(x.clone())


def host_view(x: torch.Tensor) -> torch.Tensor:
    """A tensor of the device as the host's kernels see it: the same memory."""
    storage = x.untyped_storage()
    bases = vars(storage).setdefault("bases", {})
    if (base := bases.get(x.dtype)) is None:
        with torch.inference_mode(False):
            base = bases[x.dtype] = _empty(0, dtype=x.dtype, device="cpu").set_(storage.memory)  # pyright: ignore[reportAttributeAccessIssue]
    return base.data.as_strided_(x.shape, x.stride(), x.storage_offset())


_accelerators: list[SimulatedAccelerator] = []


def simulate_accelerator(name: str = "simulated") -> SimulatedAccelerator:
    """This process's simulated accelerator. The first call makes it, and names its device type.

    Raises:
        InputError: this release of torch can't have one; 2.14 can.
    """
    if not _accelerators:
        accelerator = SimulatedAccelerator(name)
        _accelerators.append(accelerator)
        _replace_torchs_own(accelerator)
    return _accelerators[0]
