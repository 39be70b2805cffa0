"""Passes with noise and batch statistics held still, so that any two of them can be compared."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from thinwire._base.torch_internals import (
    BatchNorm,
    TorchDispatchMode,
    graph_task_id,
    operator_arguments,
    operator_name,
    storage_id,
)
from thinwire.share._checking.noise import epsilon_of_result
from thinwire.share._checking.sketch import Sketch, gradient_name
from thinwire.share._errors import UndividableError
from thinwire.share._script.data_parallel import without_threads
from thinwire.share._script.marks import SMALL, Array, Path, name_of
from thinwire.share._script.random import global_seed, python_generators, seed_torch, seeded
from thinwire.share._script.state import State
from thinwire.share._script.trees import dense_tensors, plain_data

_LOW_SEED = 1751
"""With it, Python's and numpy's first numbers are below 0.02."""

_TORCH_SEED = 0x7A1D_93C5
"""No script chooses this seed, so a generator with another one is under the script's control."""


class DeterministicMode(TorchDispatchMode):
    """Replaces random numbers by values that are the same for every row and on every device.

    Args:
        guarded: By storage, the names of tensors that may not be written.
        known: The storages of the tensors that may get gradients. The pass adds its own.
        level: What stands for a uniform number between 0 and 1.

    Attributes:
        has_noise: Whether a random number was asked for.
        host_noise: How many were asked for on the CPU.
        gpu_noise: A measure of how many were asked for on other devices.
        own_draws: For each draw from a generator that the script has seeded, that generator's
            position and the count of numbers. A piece's seed has no effect on these.
        has_choice: Whether a single number was drawn, by which a branch may be chosen.
        python_draws: Where Python's and numpy's generators stand afterwards, if they have moved.
        epsilon: The rounding error of the narrowest type in which anything was computed.
    """

    supports_higher_order_operators = True

    def __init__(self, guarded: dict[int, str], known: set[int], level: float = 0.6):
        super().__init__()
        self.has_noise = False
        self.epsilon = 0.0
        self.host_noise = 0
        self.gpu_noise = 0
        self.own_draws: set[tuple[int, int]] = set()
        self._guarded = guarded
        self._known = known
        self._level = level
        self.has_choice = False
        self.python_draws: object = None
        self._operators: dict[Any, tuple[str, list[str], list[str]] | None] = {}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        for tensor in dense_tensors(args):
            is_trained = tensor.requires_grad and torch.is_grad_enabled()
            if is_trained and storage_id(tensor) not in self._known:
                raise UndividableError(
                    "it trains a tensor that is neither its parameter nor its input",
                    "Registering that tensor or its module in the model would help",
                )
        if func not in self._operators:
            self._operators[func] = _describe(func)
        if description := self._operators[func]:
            result = self._run(func, *description, list(args), dict(kwargs or {}))
        else:
            result = func(*args, **(kwargs or {}))
        for tensor in dense_tensors([result]):
            self._known.add(storage_id(tensor))
            self.epsilon = max(self.epsilon, epsilon_of_result(func, tensor))
        return result

    def _run(
        self, func: Any, name: str, names: list[str], written: list[str], args: Any, kwargs: Any
    ) -> Any:
        given = dict(zip(names, args, strict=False)) | kwargs
        for tensor in dense_tensors(map(given.get, written)):
            if weight := self._guarded.get(storage_id(tensor)):
                raise UndividableError(f"its pass writes to {weight}")
        if name == "_cudnn_init_dropout_state":  # which refuses the rate 0
            return func(*args, **kwargs)
        if name == "native_dropout_backward":
            return args[0].clone()
        if name == "native_dropout":
            self._note_draw(args[0])
            return args[0].clone(), torch.ones_like(args[0], dtype=torch.bool)
        if rate := next((key for key in ("dropout_p", "dropout") if key in names), None):
            for tensor in dense_tensors(args[:1]) if given.get(rate) else ():
                self._note_draw(tensor)
            if rate in kwargs:
                kwargs[rate] = 0.0
            elif rate in given:
                args[names.index(rate)] = 0.0
            return func(*args, **kwargs)
        if torch.Tag.nondeterministic_seeded not in func.tags:
            return func(*args, **kwargs)
        self.has_noise = True
        # A generator of the script's own moves on, which the state then shows as an effect.
        is_skipped = name.endswith("_") and given.get("generator") is None
        result = args[0] if is_skipped else func(*args, **kwargs)
        for tensor in dense_tensors([result]):
            self._note_draw(tensor, given.get("generator"))
        self.has_choice |= any(tensor.numel() == 1 for tensor in dense_tensors([result]))
        return _constant(name, result, given, self._level)

    def _note_draw(self, tensor: torch.Tensor, generator: torch.Generator | None = None) -> None:
        self.has_noise = True
        if graph_task_id() >= 0:  # some of the passes that are compared have no backward pass
            return
        if tensor.is_cpu:
            self.host_noise += tensor.numel()
        else:
            self.gpu_noise += tensor.numel()
        seed = global_seed(tensor.device) if generator is None else generator.initial_seed()
        if seed != _TORCH_SEED:
            position = seed if generator is None else hash(generator.get_state().numpy().tobytes())
            self.own_draws.add((position, tensor.numel()))


def _describe(func: Any) -> tuple[str, list[str], list[str]] | None:
    """The name, arguments and written arguments of an operator that writes or draws."""
    if not (arguments := operator_arguments(func)):  # such as flex_attention, which holds others
        return None
    name = operator_name(func).removeprefix("aten::")
    names = [argument.name for argument in arguments]
    written = [x.name for x in arguments if x.alias_info and x.alias_info.is_write]
    draws = torch.Tag.nondeterministic_seeded in func.tags or "dropout" in " ".join([name, *names])
    return (name, names, written) if written or draws else None


def _constant(name: str, result: Any, given: dict[str, Any], level: float) -> Any:
    """Fill a random operator's result. Dropout divides its mask by `p`, and so does nothing."""
    kind = name.rstrip("_").removesuffix("_like")
    if kind == "bernoulli":
        value = given.get("p", 0.5 if name.endswith("_") else given["self"])
        value = value if result.is_floating_point() else value >= 0.5
    elif kind in ("rand", "uniform"):
        value = (1 - level) * given.get("from", 0.0) + level * given.get("to", 1.0)
    elif kind in ("randn", "normal"):
        value = given.get("mean", 0.0) + 0.5 * given.get("std", 1.0)
    elif kind in ("randint", "random"):
        low = given.get("low", given.get("from", 0))
        value = low + int(level * ((given.get("high", given.get("to")) or low) - low))
    elif kind == "randperm":  # which must still mix the rows, for the check to see that
        value = torch.arange(len(result), device=result.device).flip(0)
    elif kind == "multinomial":
        value = given["self"].topk(1 if given.get("replacement") else result.shape[-1]).indices
    elif kind in ("exponential", "geometric", "cauchy", "log_normal", "poisson", "_standard_gamma"):
        value = 1
    else:
        return result
    return result.copy_(value) if isinstance(value, torch.Tensor) else result.fill_(value)


@contextlib.contextmanager
def held_still(
    state: State, inputs: Sequence[torch.Tensor] = (), low: bool = False
) -> Iterator[DeterministicMode]:
    """Compute without noise. The caller restores the state; what can't be restored is guarded.

    With `low`, the numbers are such that `if random() < p` takes its other branch.
    """
    large = {path: x for path, x in state.tensors.items() if x.numel() > SMALL} | state.trained
    own = (x for path, x in state.tensors.items() if path[0] in state.modules)
    frozen = [x for x in own if isinstance(x, torch.nn.Parameter)]
    still = DeterministicMode(
        {storage_id(plain_data(x)): name_of(path) for path, x in large.items()},
        {storage_id(plain_data(x)) for x in (*state.params, *frozen, *inputs)},
        0.01 if low else 0.6,
    )

    def refuse_step(*_: Any) -> None:
        raise UndividableError("its optimizer steps inside the pass")

    torch.clear_autocast_cache()
    with (
        seeded(_LOW_SEED if low else 0, state.device),
        register_optimizer_step_pre_hook(refuse_step),
        torch.compiler.set_stance("force_eager"),
        without_threads(),
        still,
    ):
        seed_torch(_TORCH_SEED, state.device)
        before = python_generators()
        yield still
        if (after := python_generators()) != before:
            still.python_draws = after
            still.has_noise = still.has_choice = True


@contextlib.contextmanager
def guarding_arrays(state: State) -> Iterator[None]:
    """On a joiner, refuse a write to an array that is too large to be compared afterwards."""
    large = (x for x, mark in state.marks.items() if isinstance(mark, Array) and not mark.is_whole)
    arrays = {path: state.objects[path] for path in large if state.objects[path].flags.writeable}
    for array in arrays.values():
        array.flags.writeable = False
    try:
        yield
    except ValueError as error:
        if arrays and "read-only" in str(error):
            raise UndividableError(
                f"its pass writes to {' or '.join(map(name_of, arrays))}"
            ) from None
        raise
    finally:
        for array in sorted(arrays.values(), key=lambda x: x.base is not None):
            array.flags.writeable = True


def effects_undone(state: State) -> dict[Path, Any]:
    """Undo what a pass has changed, and return the marks that it had left.

    Raises:
        UndividableError: It has changed a weight, or something too large to put back.
    """
    effects = state.changes()
    lost = state.restore(effects)
    if written := lost + [path for path in effects if path in state.trained]:
        raise UndividableError(f"its pass writes to {name_of(written[0])}")
    return effects


def sketch_gradients(state: State, scale: float = 1.0) -> Sketch:
    """The trained parameters' present gradients."""
    named = {gradient_name(path): x.grad for path, x in state.trained.items()}
    return Sketch.of(named, scale)


@contextlib.contextmanager
def running_statistics(state: State) -> Iterator[State]:
    """Have batch norm use its running statistics. Gives the state with that change."""
    modes = {x: x.training for x in state.modules.values() if isinstance(x, BatchNorm)}
    for norm in modes:
        norm.training = False
        vars(norm)["train"] = functools.partial(_stay, norm)  # a Trainer calls it in each step
    try:
        yield state.again() if modes else state
    finally:
        for norm, mode in modes.items():
            norm.training = mode
            del vars(norm)["train"]


def _stay(module: Any, mode: bool = True) -> Any:
    return module


@contextlib.contextmanager
def weights_as(params: Sequence[torch.Tensor], values: Sequence[torch.Tensor]) -> Iterator[None]:
    """Compute with other weights for a while. The real ones wait in main memory."""
    memory = [plain_data(param) for param in params]
    real = [data.to("cpu", copy=True) for data in memory]
    try:
        for data, value in zip(memory, values, strict=True):
            data.copy_(value)
        torch.clear_autocast_cache()
        yield
    finally:
        for param, data, value in zip(params, memory, real, strict=True):
            data.copy_(value)
            if storage_id(plain_data(param)) != storage_id(data):
                param.data = data
        torch.clear_autocast_cache()
