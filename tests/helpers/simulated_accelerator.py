"""An accelerator that isn't there, for tests on any machine.

    def program(rank, size):
        accelerator = simulate_accelerator()
        model = Net().to(accelerator.device)
        ...

    run_processes(program, 2)

Its tensors are torch's own, on a device of their own, in a part of main memory that nobody is told
of: `numpy()` and an operation with a tensor of the host fail as they do on a real one, and hooks of
a backward pass run on a thread of torch's. A copy to the host that doesn't block leaves NaN or
nonsense there until somebody has waited for its event. What crosses is counted.

Like a machine with one card, it refuses other device indices, memory beyond `limit`, parameters
that aren't aligned to 16 bytes, and fused optimizers on tensors of unequal strides. It has its own
random generator and can be torch's default device. It has no streams, cuDNN or pinned memory, and
torch aborts if a hook of its backward pass raises.

It is made for the process, for good: call it in one that was started for the test. DDP and the
frameworks need `simulated_card.py`, which builds on this.
"""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from torch import nn

from thinwire._base.torch_internals import (
    require,
    tree_leaves,
    tree_map,
    tree_map_only,
)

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


class SimulatedAccelerator:
    """The one of this process; `simulate_accelerator` makes it.

    Attributes:
        device: to be given to `to` and to what makes tensors.
        to_host: bytes that were copied to the host.
        to_device: bytes that were copied to the device.
        waits: times that a thread had to wait for the device: for a number, for a copy, for an
            event.
        allocated: bytes of device memory that tensors hold.
        limit: the most that may be allocated; None for no limit.
        peak: the most of that since `restart`.
        threads: operations by the name of the thread that called them.
    """

    def __init__(self, name: str) -> None:
        self._empty, self._storage_at, keys, key, register = (
            require(path, _FEATURE) for path in SIMULATED_DEVICE
        )
        self._host_kernels = keys(key)
        register(name)
        self._generator = generator = torch.Generator()
        vars(torch.get_device_module(name)).update(
            get_rng_state=lambda *_: generator.get_state(),
            set_rng_state=lambda state, *_: generator.set_state(state),
            manual_seed=generator.manual_seed,
            manual_seed_all=generator.manual_seed,
        )
        self.limit: int | None = None
        self.device = torch.device(name, 0)
        self.threads: Counter[str] = Counter()
        self.allocated = 0
        self.restart()
        self._under_way: list[Callable[[], Any]] = []
        self._libraries = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")
        self._libraries[0].fallback(self._call, "PrivateUse1")
        # Inside a dispatch mode, `torch.tensor(..., device=...)` doesn't find the fallback.
        for operation in {*_HOSTS, _aten.empty_strided.default, _aten._copy_from.default}:
            self._libraries[1].impl(operation, partial(self._call, operation), "PrivateUse1")

    def restart(self) -> None:
        """Count from zero."""
        self.to_host = self.to_device = self.waits = 0
        self.peak = self.allocated
        self.threads.clear()

    def wait(self, copies: list[Callable[[], Any]]) -> None:
        """Let some copies arrive."""
        self.waits += 1
        for copy in copies:
            copy()

    def under_way(self) -> list[Callable[[], Any]]:
        """What has been begun since this was asked last."""
        begun, self._under_way = self._under_way, []
        return begun

    def adopt(self, memory: torch.UntypedStorage) -> torch.UntypedStorage:
        """Memory of the host, which is given up, as memory of the device."""
        return self._move(
            torch.empty(0, dtype=torch.uint8, device="cpu").set_(memory)
        ).untyped_storage()

    def alias(self, x: torch.Tensor) -> torch.Tensor:
        """As DLPack gives it: the same memory, in a storage that holds only this tensor."""
        alias = self._move(torch.from_dlpack(host_view(x)), counted=False)
        alias.untyped_storage().base = x.untyped_storage()  # pyright: ignore[reportAttributeAccessIssue]
        return alias

    def _call(self, operation: Any, *args: Any, **kwargs: Any) -> Any:
        """Any operation with a tensor of the device, or that makes one."""
        self.threads[threading.current_thread().name] += 1
        _check(operation, tree_leaves((args, kwargs)))
        if operation.name().startswith("aten::_fused_"):
            _check_strides(args)
        if operation.name() in _VIEWS:
            return operation.redispatch(self._host_kernels, *args, **kwargs)
        if operation is _aten._copy_from.default:
            return self._copy(*args, **kwargs)
        if operation is _aten._local_scalar_dense.default:
            self.waits += 1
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

        args, kwargs = tree_map(lent, (args, kwargs))
        # A number that was given in place of a tensor comes as a number.
        declared = zip(args, operation._schema.arguments, strict=False)
        args = tuple(
            torch.tensor(x, device="cpu")
            if isinstance(x, int | float) and str(a.type) == "Tensor"
            else x
            for x, a in declared
        )
        draws = torch.Tag.nondeterministic_seeded in operation.tags
        with self._drawing() if draws else contextlib.nullcontext():
            found = _HOSTS.get(operation, operation)(*args, **kwargs)
        for seen, value in own.values():
            if seen.shape != value.shape:  # what was given as `out` has been made larger
                self._move(seen, value)

        def given(x: torch.Tensor) -> torch.Tensor:
            return own[id(x)][1] if id(x) in own else self._move(x)

        return tree_map_only(torch.Tensor, given, found)

    @contextlib.contextmanager
    def _drawing(self) -> Iterator[None]:
        host = torch.get_rng_state()
        torch.set_rng_state(self._generator.get_state())
        try:
            yield
        finally:
            self._generator.set_state(torch.get_rng_state())
            torch.set_rng_state(host)

    def _move(
        self, x: torch.Tensor, into: torch.Tensor | None = None, counted: bool = True
    ) -> torch.Tensor:
        """A tensor of the device in the memory of one of the host, which is given up."""
        memory = x.untyped_storage()
        storage = self._storage_at(memory.data_ptr(), self.device, memory.nbytes())
        storage.memory = memory  # pyright: ignore[reportAttributeAccessIssue]  kept for as long
        # For deepcopy: torch's own would crash, since this device has no allocator.
        storage.clone = lambda: self.adopt(memory.clone())  # pyright: ignore[reportAttributeAccessIssue]
        storage.cpu = lambda: memory  # pyright: ignore[reportAttributeAccessIssue]  for torch.save
        if counted:
            self._allocate(memory.nbytes())
            weakref.finalize(storage, self._allocate, -memory.nbytes())
        into = self._empty([0], x.dtype) if into is None else into
        return _SET.redispatch(
            self._host_kernels, into, storage, x.storage_offset(), x.shape, x.stride()
        )

    def _allocate(self, nbytes: int) -> None:
        if self.limit is not None and nbytes > max(0, self.limit - self.allocated):
            raise torch.OutOfMemoryError(
                f"out of memory: {nbytes} bytes asked for, {self.allocated} of {self.limit} in use"
            )
        self.allocated += nbytes
        self.peak = max(self.peak, self.allocated)

    def _copy(self, src: torch.Tensor, dst: torch.Tensor, non_blocking: bool = False) -> Any:
        nbytes = src.numel() * dst.itemsize
        if src.device == dst.device:
            host_view(dst).copy_(host_view(src))
        elif dst.device == self.device:
            self.to_device += nbytes
            self.waits += 1
            host_view(dst).copy_(src)
        else:
            self.to_host += nbytes
            if non_blocking:
                now = host_view(src).clone()
                dst.fill_(torch.nan if dst.is_floating_point() else 85)
                self._under_way.append(lambda: dst.copy_(now))
            else:
                self.waits += 1
                dst.copy_(host_view(src))
        return dst


def _check(operation: Any, values: list[Any]) -> None:
    for x in values:
        if isinstance(x, torch.device) and x.type != "cpu" and x.index:
            raise RuntimeError(f"invalid device ordinal: {x}, but there is one device")
        trained = isinstance(x, nn.Parameter) and torch.is_grad_enabled()
        if trained and not x.is_cpu and x.data_ptr() % 16:
            raise RuntimeError(f"{operation}: misaligned address of a parameter {tuple(x.shape)}")


def _check_strides(args: tuple[Any, ...]) -> None:
    for tensors in zip(*(each for each in args if isinstance(each, list) and each), strict=False):
        if len({x.stride() for x in tensors if x.dim()}) > 1:
            raise RuntimeError("parameters, gradients and state must have the same layout")


class _Event:
    """As `torch.Event`: the copies that had been begun when it was recorded."""

    def __init__(self, device: torch.device | None = None):
        self._accelerator = simulate_accelerator()
        self._copies: list[Callable[[], Any]] = []
        self._asked = False

    def record(self, stream: torch.Stream | None = None) -> None:
        self._copies = self._accelerator.under_way()

    def query(self) -> bool:
        """Not at the first time that it is asked."""
        if self._asked:
            self.synchronize()
        self._asked = True
        return not self._copies

    def synchronize(self) -> None:
        self._accelerator.wait(self._copies)
        self._copies = []


def host_view(x: torch.Tensor) -> torch.Tensor:
    """A tensor of the device as the host's kernels see it: the same memory."""
    memory = x.untyped_storage().memory  # pyright: ignore[reportAttributeAccessIssue]
    return torch.empty(0, dtype=x.dtype, device="cpu").set_(
        memory, x.storage_offset(), x.shape, x.stride()
    )


_accelerators: list[SimulatedAccelerator] = []


def simulate_accelerator(name: str = "simulated") -> SimulatedAccelerator:
    """This process's simulated accelerator. The first call makes it, and names its device type.

    Raises:
        InputError: this release of torch can't have one; 2.14 can.
    """
    if not _accelerators:
        accelerator = SimulatedAccelerator(name)
        _accelerators.append(accelerator)
        torch.Event = _Event  # pyright: ignore[reportAttributeAccessIssue]  its own would not wait
    return _accelerators[0]
