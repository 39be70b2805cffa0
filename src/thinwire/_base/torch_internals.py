"""The private names of torch that thinwire uses; see docs/internals/torch.md.

torch may rename any of them. This module then still imports. Public functions stand in where they
can; otherwise one feature is lost, with a warning or an error when it is first needed. `share` asks
for the names that a way of dividing needs before it takes that way.
"""

from __future__ import annotations

import contextlib
import functools
import math
import operator
import pkgutil
import sys
import traceback
import warnings
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from types import FrameType
from typing import TYPE_CHECKING, Any, NoReturn

import torch
from torch import nn
from torch.optim import Optimizer

from thinwire.errors import InputError

BEFORE_2_7 = torch.__version__.startswith("2.6.")

SCRIPTED: tuple[type, ...] = tuple(filter(None, [getattr(torch.jit, "ScriptModule", None)]))
"""For `isinstance`. TorchScript is being removed from torch, and 2.16 has only its classes left."""

CLIP = "torch.nn.utils.clip_grad._group_tensors_by_device_and_dtype"
NEXT_BATCH = "torch.utils.data.dataloader._BaseDataLoaderIter.__next__"
NEXT_INDICES = "torch.utils.data.dataloader._BaseDataLoaderIter._next_index"
LOADER_WITH_WORKERS = "torch.utils.data.dataloader._MultiProcessingDataLoaderIter"
STOP_WORKERS = f"{LOADER_WITH_WORKERS}._shutdown_workers"
COMPILED_CALL = "torch._dynamo.eval_frame._callback_from_stance"
UNSCALE = "torch.GradScaler._unscale_grads_"
NORMS = ("torch.nn.utils.clip_grad._get_total_norm", "torch.nn.utils.get_total_norm")

SIMULATED_DDP = (
    "distributed.Reducer",
    "distributed.Logger",
    "distributed._broadcast_coalesced",
    "distributed._register_comm_hook",
    "distributed._compute_bucket_assignment_by_size",
    "nn.parallel.distributed._get_default_group",
    "nn.parallel.distributed._verify_param_shape_across_processes",
)
"""What `run/_simulated/_ddp.py` replaces or calls in the processes of simulated ranks."""

_QUEUE_CALLBACK = "autograd.Variable._execution_engine.queue_callback"
_USE_COUNT = "_C._storage_Use_Count"
_SET_VERSION = "_C._autograd._unsafe_set_version_counter"

FOR_SHARING = (
    "Tensor._version",
    "Tensor._base",
    "Tensor._backward_hooks",
    "Tensor._post_accumulate_grad_hooks",
    "UntypedStorage._cdata",
    "_C.DisableTorchFunctionSubclass",
    "_C._current_graph_task_id",
    "autograd._get_sequence_nr",
    "utils._python_dispatch.TorchDispatchMode",
)
"""Without any of these, `share` can't tell whether a joiner computes what the first host would."""

FOR_SPLIT_BATCHES = (_QUEUE_CALLBACK,)
FOR_ALTERNATING_BATCHES = (_USE_COUNT, _SET_VERSION)

# Attributes that are set, or read with a default.
STEP_UNSCALES = "_step_supports_amp_scaling"
STEP_SCHEDULED = "_wrapped_by_lr_sched"
DDP_HOOKS = "_comm_hooks"
DDP_IGNORED = "_ddp_params_and_buffers_to_ignore"
DDP_TRACED = "_static_graph_delay_allreduce_enqueued"
NOT_COMPILED = "_torchdynamo_disable"
PARAMETERS = "_parameters"
SPMD_TYPE = "_local_type"
COMPILED_IN_PLACE = "_compiled_call_impl"
FORWARD_PRE_HOOKS = "_forward_pre_hooks"
FORWARD_HOOKS = "_forward_hooks"


def find(path: str) -> Any:
    """What a path below `torch` names, or None. The path may begin with "torch."."""
    path = path.removeprefix("torch.")
    try:
        return operator.attrgetter(path)(torch)
    except AttributeError:
        try:
            return pkgutil.resolve_name(f"torch.{path}")
        except (ImportError, AttributeError):
            return None


def lacks(path: str, consequence: str) -> str:
    """The message for a name that is gone."""
    path = path.removeprefix("torch.")
    return (
        f"torch {torch.__version__} has no torch.{path}, so {consequence}. Update thinwire, or "
        "install torch 2.16"
    )


def require(path: str, feature: str) -> Any:
    """What a path names; raises an InputError that names the feature if it is gone."""
    found = find(path)
    if found is None:
        raise InputError(lacks(path, f"thinwire can't {feature}"))
    return found


def _substitute(path: str, consequence: str, answer: Any = None) -> Callable[..., Any]:
    """A function that warns once and always gives the same answer."""
    warn = functools.cache(lambda: warnings.warn(lacks(path, consequence), stacklevel=3))
    return lambda *_: warn() or answer


def _function(path: str, consequence: str, answer: Any = None) -> Callable[..., Any]:
    return find(path) or _substitute(path, consequence, answer)


# Autograd.

graph_task_id: Callable[[], int] = _function(
    "_C._current_graph_task_id", "a wait inside a backward pass may hang instead of raising", -1
)
queue_callback: Callable[[Callable[[], object]], None] = _function(
    _QUEUE_CALLBACK, "a failed exchange of DDP's buckets is raised one step late"
)
any_autocast: Callable[[], bool] = find("_C._is_any_autocast_enabled") or (lambda: True)
set_grad_enabled: Callable[[bool], Any] = find("_C._set_grad_enabled") or torch.set_grad_enabled

_foreach_norm = find("_foreach_norm")

norms_of: Callable[[list[torch.Tensor]], list[torch.Tensor]] = _foreach_norm or (
    lambda tensors: [torch.linalg.vector_norm(x) for x in tensors]
)
"""Each tensor's Euclidean norm, in one call of a kernel."""


def largest_magnitudes(tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """Each tensor's largest absolute value, in one call of a kernel."""
    if _foreach_norm is None:
        return [torch.linalg.vector_norm(x, math.inf) for x in tensors]
    return _foreach_norm(tensors, math.inf)


_Lists = Callable[[list[torch.Tensor], list[torch.Tensor]], object]

copy_each: _Lists = find("_foreach_copy_") or (lambda xs, ys: list(map(torch.Tensor.copy_, xs, ys)))
add_each: _Lists = find("_foreach_add_") or (lambda xs, ys: list(map(torch.Tensor.add_, xs, ys)))
"""Write to each tensor of the first list from its partner in the second, in few kernels."""


OWN_CLIPPING = "clipping sees only this rank's gradient unless tw.exchange() is called before it"

version: Callable[[torch.Tensor], int] = (
    operator.attrgetter("_version")
    if find("Tensor._version")
    else _substitute("Tensor._version", OWN_CLIPPING, 0)
)
"""How often a tensor was written in place."""

keep_versions: Callable[[tuple[torch.Tensor, ...]], Any] = _function(
    "autograd.grad_mode._unsafe_preserve_version_counter",
    "a rank that has skipped a step may fail in its next backward pass",
    contextlib.nullcontext(),
)
"""A context in which autograd doesn't count writes to these tensors."""

next_node_number: Callable[[], int] = _function(
    "autograd._get_sequence_nr", "a loss on a model's inner values isn't noticed", 0
)
"""The `node_number` of the next operation that this thread records."""


def node_number(node: Any) -> int:
    """The position of a node of autograd's graph in the order of recording."""
    return getattr(node, "_sequence_nr", lambda: -1)()


def run_last(node: Any) -> None:
    """Have autograd prefer any other node that is ready. Only speed may depend on this."""
    getattr(node, "_set_sequence_nr", lambda _: None)(0)


def view_base(tensor: torch.Tensor) -> torch.Tensor | None:
    """The tensor of which this one is a view, if any."""
    return getattr(tensor, "_base", None)


def gradient_types(node: Any) -> list[torch.dtype]:
    """The types of the gradients that a node of autograd's graph takes, as far as torch tells."""
    return [metadata.dtype for metadata in getattr(node, "_input_metadata", ())]


def sparse_values(tensor: torch.Tensor) -> torch.Tensor:
    """The values that a sparse tensor stores, also before it is coalesced."""
    tensor = tensor.detach()
    return tensor._values() if tensor.is_sparse else tensor.values()


def gradient_hooks(tensor: torch.Tensor) -> dict[int, Any]:
    """The table that `register_hook` fills."""
    return getattr(tensor, "_backward_hooks", None) or {}


def accumulation_hooks(tensor: torch.Tensor) -> dict[int, Any]:
    """The table that `register_post_accumulate_grad_hook` fills."""
    return getattr(tensor, "_post_accumulate_grad_hooks", None) or {}


# Compilers and transforms.


def _has_saving_hooks(_ignores_tracing: bool) -> bool:
    """torch refuses to disable the hooks on saved tensors while a checkpoint has set some."""
    try:
        with torch.autograd.graph.disable_saved_tensors_hooks("hooks are set"):
            return False
    except RuntimeError:
        return True


_frame_callback = find("_C._dynamo.eval_frame.get_eval_frame_callback") or bool
_is_tracing = find("_C._is_tracing") or bool
_in_functorch = find("_C._are_functorch_transforms_active") or bool
_saving_hooks = find("_C._autograd._top_saved_tensors_default_hooks") or _has_saving_hooks


def saves_on_cpu() -> bool:
    """Whether the caller runs under torch's `save_on_cpu`, with no checkpoint around that."""
    hooks = _saving_hooks(False)
    pack = hooks[0] if isinstance(hooks, tuple) else None
    if not getattr(pack, "__qualname__", "").startswith("save_on_cpu."):
        return False
    # torch shows only the innermost hooks.
    return not is_called_from("torch.utils.checkpoint")


def is_transformed() -> bool:
    """Whether the caller runs under `torch.compile`, a tracer, `torch.func` or a checkpoint."""
    return bool(
        _frame_callback()
        or _in_functorch()
        or (_saving_hooks(False) and not saves_on_cpu())
        or _is_tracing()
        or torch.compiler.is_compiling()
    )


def is_wrapped_by_transform(tensor: torch.Tensor) -> bool:
    """Whether this is a tensor inside `vmap` or another function of `torch.func`."""
    if BEFORE_2_7:
        return find("_C._functorch.is_functorch_wrapped_tensor")(tensor)
    return torch.func.debug_unwrap(tensor) is not tensor


def never_compile_frame(function: Any) -> None:
    """Have `torch.compile` begin at the functions that this one calls."""
    frames = sys.modules.get("torch._dynamo.eval_frame")
    getattr(frames, "skip_code", bool)(function.__code__)


def never_compile(function: Any, with_calls: bool = True) -> None:
    """Keep `torch.compile` out of a function and of all that it calls, unless it is inlined.

    torch 2.6 leaves out only the function itself, so that one makes its calls by `call_uncompiled`.
    """
    frames = find("_C._dynamo.eval_frame")
    if BEFORE_2_7:
        return frames.skip_code(function.__code__)
    with contextlib.suppress(AttributeError):
        skip = frames._FrameAction.SKIP
        calls = skip if with_calls else frames._FrameAction.DEFAULT
        frames.set_code_exec_strategy(function.__code__, frames._FrameExecStrategy(skip, calls))


_set_frame_callback = find("_C._dynamo.eval_frame.set_eval_frame") if BEFORE_2_7 else None


def call_uncompiled(function: Callable[..., Any], *args: Any) -> Any:
    """Make a call from a function that was given to `never_compile`."""
    if _set_frame_callback is None:
        return function(*args)
    callback = _set_frame_callback(None)
    try:
        return function(*args)
    finally:
        _set_frame_callback(callback)


never_compile(call_uncompiled)

set_compiler = find("_C._dynamo.eval_frame.set_eval_frame") or (lambda _: None)
"""Sets what compiles this thread's next frames, or None for nothing. Returns what did before."""


def traces_whole_graph() -> bool:
    """While `torch.compile` traces: whether it was given `fullgraph=True`."""
    with contextlib.suppress(AttributeError):
        return find("_dynamo.symbolic_convert.InstructionTranslator").current_tx().one_graph
    return False


def is_exporting() -> bool:
    """Whether `torch.export` traces the caller. Where torch's own function is traced, older
    compilers take it for true, also outside an export. torch 2.6 lacks it."""
    return getattr(torch.compiler, "is_exporting", bool)()


# As by `torch.compiler.assume_constant_result`, which would import the compiler.
vars(traces_whole_graph)["_dynamo_marked_constant"] = True
vars(is_exporting)["_dynamo_marked_constant"] = True


def is_called_from(package: str) -> bool:
    """Whether code of this package or module is among the callers."""
    frames = traceback.walk_stack(sys._getframe())
    return any(str(frame.f_globals.get("__name__")).startswith(package) for frame, _ in frames)


def is_called_by_compiled() -> bool:
    """Whether a function or module of `torch.compile` is among the callers."""
    return is_called_from("torch._dynamo.eval_frame")


def fold_in_graphs(wrapper: Callable[..., Any] | None) -> None:
    """Have `torch.compile` take a patch's answer for a constant, as it takes the function's. It
    lists such functions when it is imported, which may have been before the patch."""
    tables = vars(sys.modules.get("torch._dynamo.variables.torch", object))
    for name in ("constant_fold_functions", "constant_fold_functions_need_guards"):
        if wrapper is not None and vars(wrapper)["__wrapped__"] in tables.get(name, ()):
            tables[name][wrapper] = None


def code_that_asks(frame: FrameType) -> Any:
    """On whose behalf a frame calls a function whose answer `torch.compile` takes for a constant.

    Returns:
        An object with `f_code` and `f_globals`: the frame, or what the compiler traces there. None
        for the compiler's guards, which run under any frame and need one answer.
    """
    module = frame.f_globals.get("__name__")
    if module == "torch._dynamo.variables.torch" and frame.f_code.co_name == "call_function":
        return frame.f_locals.get("tx", frame)
    if (is_in_guard := find("_C._is_torch_function_all_disabled")) and is_in_guard():
        return None
    # A guard gets its value by `eval`.
    return frame.f_back if frame.f_code.co_filename == "<string>" and not module else frame


def has_compiled() -> bool:
    """Whether `torch.compile` has compiled anything in this process, or that can't be told."""
    counters = find("_dynamo.utils.counters")
    return counters is None or bool(counters["frames"] or counters["stats"])


def _find_dict_version() -> Callable[[dict[Any, Any]], int] | None:
    """The compiler's counter, if it sees the ways in which an object's attributes are written."""
    counter = find("_C._dynamo.guards.dict_version")
    holder: Any = nn.Module()
    table = vars(holder)
    try:
        versions = [counter(table)]
        for value in range(3):
            object.__setattr__(holder, "first", value)
            versions.append(counter(table))
        table.pop("first")
        versions.append(counter(table))
    except Exception:
        return None
    return counter if len(set(versions)) == len(versions) else None


dict_version = _find_dict_version()
"""A number that changes with each write to a dict that isn't empty. None if torch has none."""


# Modules and optimizers.

if TYPE_CHECKING:
    from torch.nn.modules.batchnorm import _BatchNorm, _NormBase

    BatchNorm = _BatchNorm
    NormBase = _NormBase
else:
    BatchNorm = next(c for c in nn.BatchNorm1d.__mro__ if issubclass(nn.SyncBatchNorm, c))
    NormBase = next(c for c in nn.BatchNorm1d.__mro__ if issubclass(nn.InstanceNorm1d, c))

HOOK_TABLES = tuple(k for k, v in vars(nn.Module()).items() if "hook" in k and isinstance(v, dict))
"""A module's dicts of hooks and their options, by the hook's number."""

_no_active_ddp = _substitute(
    "nn.parallel.DistributedDataParallel._active_ddp_module",
    "wrapping a model in DDP after distribute() isn't noticed",
    False,
)


def in_ddp_forward() -> bool:
    """Whether the caller runs inside a forward pass of DistributedDataParallel."""
    try:
        return nn.parallel.DistributedDataParallel._active_ddp_module is not None
    except AttributeError:
        return _no_active_ddp()


def loader_parts(iterator: Any) -> tuple[Any, Any, Any, str]:
    """Of a DataLoader's iterator: what gives this pass's indices, the batch sampler, the data set,
    and why its batches can't be followed by their indices, or ""."""
    own = vars(iterator)
    obstacle = ""
    if isinstance(own.get("_dataset"), torch.utils.data.IterableDataset):
        obstacle = "the data are a stream"
    elif not own.get("_auto_collation"):
        obstacle = "the loader doesn't make the batches"
    elif not own.get("_in_order", True):
        obstacle = "the loader gives its batches out of order"
    return own.get("_sampler_iter"), own.get("_index_sampler"), own.get("_dataset"), obstacle


def inside_join(ddp: nn.Module) -> bool:
    """Whether a script has given this wrapper to `Join`, or called its `join()`."""
    return getattr(vars(ddp).get("_join_config"), "enable", False)


def local_shard(tensor: torch.Tensor) -> torch.Tensor:
    """What this rank holds of a DTensor; any other tensor itself. `to_local` would make a new
    tensor in each call, and put it into the graph."""
    return getattr(tensor, "_local_tensor", tensor)


def own_parameters(module: nn.Module) -> Mapping[str, nn.Parameter | None]:
    """A module's own table of parameters, which shows later assignments."""
    found = getattr(module, "_parameters", None)
    return dict(module.named_parameters(recurse=False)) if found is None else found


def stored_buffers(module: nn.Module) -> dict[str, torch.Tensor]:
    """Those of a module's own buffers that its state dict has."""
    left_out = getattr(module, "_non_persistent_buffers_set", ())
    return {name: x for name, x in module.named_buffers(recurse=False) if name not in left_out}


def may_be_compiled(module: nn.Module) -> bool:
    """Whether a module is compiled or scripted, or that can't be told."""
    wrapper = type(module).__name__ == "OptimizedModule"
    in_place = getattr(module, "_compiled_call_impl", True) is not None
    return wrapper or in_place or isinstance(module, SCRIPTED)


def behind_trace(module: nn.Module) -> nn.Module | None:
    """The scripted module that holds the weights of a traced one."""
    return vars(module).get("_actual_script_module")


def scripted_attributes(module: nn.Module) -> dict[str, Any]:
    """A scripted module's mode and attributes, which lie in C++. Any other module has none."""
    if not isinstance(module, getattr(torch.jit, "RecursiveScriptModule", ())):
        return {}
    listed = require("_C._jit_debug_module_iterators", "share a scripted module")(module._c)
    tables = ("named_children", "named_parameters", "named_buffers")
    registered = {key for table in tables for key, _ in listed[table]}
    return {key: value for key, value in listed["named_attributes"] if key not in registered}


def mark_stepped(optimizer: Optimizer) -> None:
    """Keep schedulers from warning that they are stepped before their optimizer."""
    vars(optimizer)["_opt_called"] = True


def step_hooks(optimizer: Optimizer) -> list[dict[int, Callable[..., Any]]]:
    """The hooks that torch runs around a step: the optimizer's own before it and after it, and then
    those of all optimizers. None if this optimizer's step runs no hooks."""
    names = [f"_optimizer_step_{when}_hooks" for when in ("pre", "post")]
    if not (getattr(type(optimizer).step, "hooked", False) and vars(optimizer).keys() >= {*names}):
        return []
    home = vars(sys.modules[Optimizer.__module__])
    common = [home.get(f"_global_optimizer_{when}_hooks", {}) for when in ("pre", "post")]
    return [*(vars(optimizer)[name] for name in names), *common]


def inner_schedulers(scheduler: Any) -> list[Any]:
    """The schedulers that a `SequentialLR` or `ChainedScheduler` steps."""
    lists = [each for each in vars(scheduler).values() if isinstance(each, list | tuple)]
    return [x for xs in lists for x in xs if isinstance(x, torch.optim.lr_scheduler.LRScheduler)]


def group_options(backend: str, **settings: Any) -> Any:
    """Options of a "Gloo" or "NCCL" process group."""
    path = f"distributed.ProcessGroup{backend}.{'_Options' if backend == 'Gloo' else 'Options'}"
    feature = f'set up {backend}; leave out "wire.collectives"'
    options = require(path, feature)()
    for name, value in settings.items():
        require(f"{path}._{name}", feature)
        setattr(options, f"_{name}", value)
    return options


# Counting operations.

_COUNT = "count a model's operations"

if TYPE_CHECKING:
    from torch.utils._python_dispatch import TorchDispatchMode as TorchDispatchMode
else:
    _MODE = "utils._python_dispatch.TorchDispatchMode"

    class _NoMode:
        def __init__(self) -> NoReturn:
            require(_MODE, _COUNT)

    TorchDispatchMode = find(_MODE) or _NoMode


def operator_name(func: Any) -> str:
    """An operator's name with its namespace and without its overload, such as "aten::mm"."""
    return func.name().partition(".")[0]


def operator_packet(func: Any) -> Any:
    """All overloads of an operator: the key of torch's table of formulas."""
    return getattr(func, "overloadpacket", func)


def operator_arguments(func: Any) -> list[Any]:
    """The arguments of an operator's schema."""
    return getattr(getattr(func, "_schema", None), "arguments", [])


def storage_id(tensor: torch.Tensor) -> int:
    """Equal for tensors that share a storage, also without data."""
    require("UntypedStorage._cdata", _COUNT)
    return tensor.untyped_storage()._cdata


def storage_users(tensor: torch.Tensor) -> int:
    """Grows by one with each tensor that has this one's storage."""
    return require(_USE_COUNT, "alternate batches")(storage_id(tensor))


_use_count = _function(
    _USE_COUNT, "a state dict that is taken before the training may stop following the weights", 0
)


def held_elsewhere(tensors: Sequence[torch.Tensor]) -> list[bool]:
    """For each of these distinct tensors, whether one that isn't among them has its storage.

    >>> weight, bias = torch.ones(2), torch.ones(2)
    >>> alias = weight.detach()
    >>> held_elsewhere([weight, bias]), held_elsewhere([weight, alias])
    ([True, False], [False, False])
    """
    # Releases of torch differ in whether the storage's Python object counts too.
    alone = torch.empty(1, device="cpu")
    beside_tensors = _use_count(storage_id(alone)) - 1
    storages = [storage_id(tensor) for tensor in tensors]
    own_users = Counter(storages)
    return [_use_count(storage) - beside_tensors > own_users[storage] for storage in storages]


def set_versions(tensors: Sequence[torch.Tensor], versions: Sequence[int]) -> None:
    """Set what `version` gives, and what autograd compares with that of a forward pass."""
    setter = require(_SET_VERSION, "alternate batches")
    if BEFORE_2_7:
        for tensor, number in zip(tensors, versions, strict=True):
            setter(tensor, number)
    else:
        setter(tuple(tensors), tuple(versions))


no_torch_function: Any = vars(nn.Parameter)["__torch_function__"]
"""As a class's `__torch_function__`, this has its tensors compute as plain ones."""


def without_subclasses() -> Any:
    """A context in which torch doesn't call the `__torch_function__` of a tensor's class."""
    return torch._C.DisableTorchFunctionSubclass()


# Nested containers.


def _map(function: Callable[[Any], Any], tree: Any) -> Any:
    if isinstance(tree, dict):
        return {key: _map(function, value) for key, value in tree.items()}
    if isinstance(tree, list | tuple):
        return getattr(tree, "_make", type(tree))([_map(function, value) for value in tree])
    return function(tree)


def _leaves(tree: Any) -> list[Any]:
    found: list[Any] = []
    _map(found.append, tree)
    return found


tree_map: Callable[[Callable[[Any], Any], Any], Any] = find("utils._pytree.tree_map") or _map
_torchs_leaves: Callable[[Any], list[Any]] = find("utils._pytree.tree_leaves") or _leaves
_PLAIN_LEAVES = frozenset({torch.Tensor, type(None), bool, int, float, str})


def tree_leaves(tree: Any) -> list[Any]:
    """What nested containers hold, in order.

    Each step looks into the script's inputs, outputs and losses several times. So plain containers
    don't go through torch's registry, which takes several times as long.

    >>> import collections
    >>> tree_leaves([{"a": (1, None), "b": []}, collections.deque([2, [3]]), "text"])
    [1, None, 2, 3, 'text']
    """
    kind = type(tree)
    if kind in _PLAIN_LEAVES:
        return [tree]
    if kind is dict:
        tree = tree.values()
    elif kind is not list and kind is not tuple:
        return _torchs_leaves(tree)
    leaves = []
    for part in tree:
        leaves += tree_leaves(part)
    return leaves


def tree_map_only(kind: type, function: Callable[[Any], Any], tree: Any) -> Any:
    """The same containers, with a function applied to the leaves of one type."""
    return tree_map(lambda x: function(x) if isinstance(x, kind) else x, tree)
