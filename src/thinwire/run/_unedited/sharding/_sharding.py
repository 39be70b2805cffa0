"""Keeps the shards of a script that uses FSDP off a slow link.

`fully_shard` gets the mesh of this rank's host in place of the script's. Each host then holds the
whole model, and the method runs between the ranks that hold the same shards:

    host A:  rank 0 ── FSDP ── rank 1
               │ method          │ method
    host B:  rank 2 ── FSDP ── rank 3

The older `FullyShardedDataParallel` gets a group of one rank. Its shards on several ranks are flat
pieces of many weights, whose state dicts assume the default group.

That is decided at the first call. From then on the hosts would each train alone unless a method
runs, so all that no method covers is an error. `run --hosts` answers any failure of the first steps
by a second start with the script's own sharding.
"""

from __future__ import annotations

import dataclasses
import inspect
import math
import os
import re
import warnings
import weakref
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from thinwire._base.devices import spare_memory
from thinwire._base.fibers import inside_backward
from thinwire._base.importing import when_imported
from thinwire._base.observing import tell
from thinwire._base.patching import patch
from thinwire._base.system.interfaces import loopback_id
from thinwire._base.torch_internals import SPMD_TYPE, accumulation_hooks, local_shard
from thinwire.errors import InputError
from thinwire.loop import rank, size
from thinwire.loop.interface import (
    Forward,
    Listener,
    LocalShards,
    alive,
    before_closure,
    equalize_among,
    hook_of,
    observer,
    optimizers_of,
    reshard,
    share,
    time_group,
)
from thinwire.loop.launch import current_launch, set_launch
from thinwire.planner.measure.host import memory_facts
from thinwire.run._unedited._imposed import begin_hook
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited.restarts._fallback import Fallback, Level
from thinwire.run._unedited.restarts.restart import Restart, request_restart
from thinwire.run.split.unedited import is_language_model
from thinwire.units import format_size, format_time

KEEP_SHARDING = "To shard the model over all hosts, as the script does, pass --keep-sharding"

_FAST_FOR_CPUS = 500e6 / 8
_FAST_FOR_GPUS = 20e9 / 8
"""Bytes a second from which a link is fast. A GPU's step takes about 1 ns for each weight, and
FSDP sends about 3 bytes for each. A CPU's step takes some 40 times as long."""

_FREE_SHARE = 1 / 3
"""Of the memory. Later steps may have longer samples, and an evaluation or a save needs some."""

_FIRST_STEPS = 8
"""Those whose memory counts. By then `auto` has chosen, and its method has all its buffers."""

_STOP = "_thinwire_stop_listening"
_SHARDS = "_thinwire_shards"

_MODEL_PARALLEL = re.compile(r"(?i)(?<![a-z])([ctpes]p|tensor|context|pipe\w*|expert|sequence)\b")
"""The names of a mesh's dimensions along which the ranks don't have samples of their own."""

_DATA_PARALLEL = re.compile(r"(?i)dp|data")
"""torchtune's `dp_shard_cp` joins two dimensions, which the mesh also has one by one."""


class HostSharding:
    """Follows a rank's calls of `fully_shard`, from before the script's first line.

    Args:
        mailbox: Leads to the launcher.
        restart: The rank's side of a second start; None if there can't be one.
        is_named: Whether the user has asked for local steps, on any link and any hosts.
        keeps: Whether the script's own sharding stays, by the flag or after a restart.
        on_host_mesh: Called when the hosts get their meshes.

    Attributes:
        is_on: Whether this host holds the whole model.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        restart: Restart | None,
        is_named: bool,
        keeps: bool,
        on_host_mesh: Callable[[], None],
    ):
        self.is_on = False
        self._mailbox = mailbox
        self._restart = None if is_named else restart
        self._is_named = is_named
        self._keeps = keeps
        self._on_host_mesh = on_host_mesh
        self._is_decided = False
        self._hosts: list[list[int]] = []
        self._rate = 0.0  # of a link that is too slow for the script's own sharding
        self._step_bytes = 0.0
        self._is_language_model = False
        self._meshes: dict[str, Any] = {}
        self._fsdp: Any = None
        self._is_wrapping = False
        self._divisor: float | None = None
        self._replicas: Any = None  # the group of the ranks that hold this one's shards
        self._is_on_trial = False
        self._equalized: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self._roots: weakref.WeakSet[nn.Module] = weakref.WeakSet()  # the outermost sharded ones
        when_imported("torch.distributed.fsdp", self._patch)

    def _patch(self, fsdp: Any) -> None:
        self._fsdp = fsdp
        patch(
            "torch.distributed.fsdp.FullyShardedDataParallel.__init__",
            self._wrap,
            on=fsdp.FullyShardedDataParallel,
        )
        observer.sharding.listen(Listener.HOOKING, self._fully_shard)
        target = "torch.distributed.fsdp.FSDPModule.set_gradient_divide_factor"
        patch(target, self._set_divisor, on=fsdp.FSDPModule)

    # Sharding.

    def _fully_shard(self, plain: Any, module: Any, **options: Any) -> Any:
        modules = [module] if isinstance(module, nn.Module) else list(module)
        params = {id(param): param for part in modules for param in part.parameters()}.values()
        new = [param for param in params if not self._is_ours(param)]
        is_suited = _is_data_parallel(options.get("mesh"), options.get("dp_mesh_dims"), new)
        self._decide(is_suited, options.get("mesh"))
        if not self.is_on:
            self._count(modules, new, options.get("mp_policy"))
            return plain(module, **options)
        if not is_suited:
            self._give_up("it has tensor, expert or pipeline parallelism")
        options["mesh"] = self._host_mesh(options.get("mesh"))
        if options.pop("dp_mesh_dims", None) is not None:
            # On the script's mesh, these only say that all ranks have the same weight.
            for param in new:
                vars(param).pop(SPMD_TYPE, None)
        if type(options.get("reshard_after_forward")) is int:  # a number of ranks
            options["reshard_after_forward"] = True
        result = plain(module, **options)
        for part in modules:
            if any(_is_sharded(x) and not self._is_ours(x) for x in part.parameters()):
                self._give_up("it gives some parameters a mesh of their own")
            self._add_root(part)
        return result

    def _wrap(
        self, init: Any, wrapper: nn.Module, module: nn.Module, *args: Any, **kwargs: Any
    ) -> None:
        """Goes around the older FSDP's constructor, which calls itself for the model's layers."""
        if self._is_wrapping:
            return init(wrapper, module, *args, **kwargs)
        names = list(inspect.signature(init).parameters)[2:]
        options = dict(zip(names, args, strict=False)) | kwargs
        mesh, group = options.get("device_mesh"), options.get("process_group")
        groups = group if isinstance(group, tuple) else (group or dist.group.WORLD,)
        params = list(module.parameters())
        is_suited = _is_data_parallel(mesh, None, params)
        is_suited = is_suited and math.prod(map(dist.get_world_size, groups)) == size()
        obstacle = ""
        if not options.get("use_orig_params"):
            obstacle = "it gives FullyShardedDataParallel no use_orig_params=True"
        elif getattr(options.get("cpu_offload"), "offload_params", False):
            obstacle = "it has FullyShardedDataParallel offload its weights"
        self._decide(is_suited, mesh, obstacle, is_older=True)
        if not self.is_on:
            self._count([module], params, options.get("mixed_precision"))
        elif obstacle or not is_suited or self._num_shards > 1:
            self._give_up(obstacle or "it shards a further model in another way")
        else:
            options |= {
                "process_group": self._host_mesh(mesh).get_group(),
                "device_mesh": None,
                "sharding_strategy": self._fsdp.ShardingStrategy.NO_SHARD,
            }
            warnings.filterwarnings("ignore", ".*NO_SHARD")  # the script hasn't chosen it
        self._is_wrapping = True
        try:
            init(wrapper, module, **options)
        finally:
            self._is_wrapping = False
        if self.is_on:
            if options.get("sync_module_states"):  # the weights follow at the first pass
                equalize_among(self._replicas, dict(wrapper.named_buffers()))
            self._add_root(wrapper)
        return None

    def _add_root(self, model: nn.Module) -> None:
        for inner in model.modules():
            if inner in self._roots:
                self._roots.remove(inner)
                vars(inner).pop(_STOP)()
        self._roots.add(model)
        # On the module, since it would keep the module alive anywhere else.
        vars(model)[_STOP] = observer.before_forward(model, Listener.HOOKING, self._on_forward)

    def _is_ours(self, param: Any) -> bool:
        return _is_sharded(param) and param.device_mesh in self._meshes.values()

    def _decide(
        self, is_suited: bool, mesh: Any, obstacle: str = "", is_older: bool = False
    ) -> None:
        """Every rank comes to the same verdict, at the first call. May block.

        Args:
            is_suited: Whether the call shards whole parameters over all ranks.
            mesh: The script's, if it has given one.
            obstacle: What rules local steps out, if the user could change that.
            is_older: Whether the call is of `FullyShardedDataParallel`.
        """
        was_decided, self._is_decided = self._is_decided, True
        if was_decided or not is_suited or not (self._is_named or self._mailbox.folder):
            return
        if _has_model_parallel_mesh():
            return
        if not dist.is_initialized():
            dist.init_process_group()  # as `fully_shard` would
        places = share((os.environ.get("GROUP_RANK"), loopback_id()))
        groups = [group for group, _ in places]
        self._hosts = [[r for r, x in enumerate(groups) if x == group] for group in Counter(groups)]
        if self._is_named and len(self._hosts) == 1:  # to try it out on one machine
            self._hosts = [[other] for other in range(size())]
        if not self._is_named:
            is_one_machine = len({machine for _, machine in places}) == 1
            if len(self._hosts) == 1 or is_one_machine:
                return
            is_cpu = _device_type(mesh) == "cpu"
            if (rate := time_group()) >= (_FAST_FOR_CPUS if is_cpu else _FAST_FOR_GPUS):
                return
            self._rate = rate
        if self._keeps or (self._restart is None and not self._is_named):
            return
        if len({len(ranks) for ranks in self._hosts}) > 1:
            counts = " and ".join(str(len(ranks)) for ranks in self._hosts)
            obstacle = f"the hosts have {counts} ranks. Give each as many by --processes"
        elif is_older and self._num_shards > 1:
            obstacle = "it uses FullyShardedDataParallel, and the hosts have several ranks"
        if not obstacle:
            self._begin(is_older)
        elif self._is_named:
            raise InputError(f"the script can't take local steps, because {obstacle}")
        elif rank() == 0:
            tell(f"the script's shards must cross the link, because {obstacle}")

    def _begin(self, is_older: bool) -> None:
        self.is_on = True
        self._on_host_mesh()
        observer.backward.listen(Listener.HOOKING, self._on_backward)
        before_closure.listen(Listener.HOOKING, self._before_closure)
        if self._restart is not None:
            self._is_on_trial = True
            self._mailbox.whole_model.write()
        launch = current_launch()
        if (self._num_shards > 1 or is_older) and not self._is_named:
            # `auto` may choose exact steps. It would do so for each shard by itself, and they need
            # an exchange before the clipping, which the older FSDP does unseen.
            launch = dataclasses.replace(launch, method="continuous", settings={})
        if self._own_host.index(rank()):  # the first shard's ranks record and speak for the hosts
            launch = dataclasses.replace(launch, is_silent=True)
        set_launch(launch)
        if rank() == 0:
            tell(f"each host holds the whole model, so no shard crosses the link. {KEEP_SHARDING}")

    @property
    def _own_host(self) -> list[int]:
        return next(ranks for ranks in self._hosts if rank() in ranks)

    @property
    def _num_shards(self) -> int:
        return len(self._hosts[0])

    def _host_mesh(self, mesh: Any) -> Any:
        """The mesh of this host's ranks. All ranks call."""
        kind = _device_type(mesh)
        if kind not in self._meshes:
            names = getattr(mesh, "mesh_dim_names", None) or ("dp_shard",)
            ranks = torch.tensor(self._hosts, device="cpu")
            whole = DeviceMesh(kind, ranks, mesh_dim_names=("hosts", names[-1]))
            self._meshes[kind] = whole[names[-1]]
            self._replicas = whole.get_group("hosts")
        return self._meshes[kind]

    def _set_divisor(self, plain: Any, module: nn.Module, factor: float | None) -> None:
        """The script means the sum over all ranks, and a host has only its part of that."""
        if self.is_on and factor is not None:
            factor = self._divisor = factor / len(self._hosts)
        plain(module, factor)

    # Training.

    def _on_forward(self, forward: Forward) -> None:
        model = forward.module
        if forward.is_repeated or hook_of(model) is not None:
            return
        if forward.trains and any(param.requires_grad for param in model.parameters()):
            if self._begin_method(model):
                observer.tell_again(forward)
        elif model not in self._equalized:
            # Rank 0 may have been the only one to load the weights, and scattered them over its
            # mesh. A method begins with rank 0's anyway, but a frozen model gets none.
            self._equalized.add(model)
            shards = {name: local_shard(x).detach() for name, x in model.named_parameters()}
            plain = {name: x for name, x in shards.items() if type(x) is torch.Tensor}
            equalize_among(self._replicas, plain)

    def _before_closure(self, optimizer: torch.optim.Optimizer) -> None:
        held = {id(param) for group in optimizer.param_groups for param in group["params"]}
        for model in list(self._roots):
            if hook_of(model) is None and not held.isdisjoint(map(id, model.parameters())):
                self._begin_method(model)

    def _begin_method(self, model: nn.Module) -> bool:
        """Returns whether the model has an optimizer, and so has got the method. Blocks."""
        self._equalized.add(model)
        reshard(model)
        is_older = isinstance(model, self._fsdp.FullyShardedDataParallel)
        for name, param in model.named_parameters():
            is_plain = type(local_shard(param).detach()) is torch.Tensor
            is_plain = is_plain and (is_older or self._is_ours(param))
            if param.requires_grad and not is_plain:
                self._give_up(f"its trained parameter {name!r} is no plain shard")
            if accumulation_hooks(param):
                self._give_up("it takes its steps during the backward pass")
        replicas = dist.get_process_group_ranks(self._replicas)
        shards = LocalShards(model, replicas, self._own_host, self._divisor or self._num_shards)
        if not optimizers_of(shards):
            return False
        vars(model)[_SHARDS] = shards  # a rescue may need them after the method's end
        begin_hook(shards)
        return True

    def _on_backward(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if inside_backward():
            return plain(*args, **kwargs)
        if self._is_on_trial:  # now, since a CPU doesn't tell of its peak
            self._check_memory()
        result = plain(*args, **kwargs)
        for model in list(self._roots):
            if hook_of(model) is None and any(x.grad is not None for x in model.parameters()):
                self._give_up("it trains a model without calling it, or without torch.optim")
        return result

    def _check_memory(self) -> None:
        loops = [loop for model in self._roots if (hook := hook_of(model)) for loop in hook.loops]
        assert self._restart is not None
        if not loops:
            return
        # With offloading, the shards lie in main memory.
        for kind in {*self._meshes, loops[0].flat.params_P.device.type}:
            free, total = _memory(kind)
            if free < _FREE_SHARE * total and not self._restart.loses_work():
                self._give_up(
                    f"the whole model leaves only {format_size(max(free, 0))} of rank {rank()}'s "
                    f"{format_size(total)} free"
                )
        if loops[0].steps >= _FIRST_STEPS or self._restart.has_work:
            self._is_on_trial = False
            self._mailbox.whole_model.remove()

    def _give_up(self, reason: str) -> NoReturn:
        if self._restart is not None and not self._restart.loses_work():
            request_restart(self._mailbox, Fallback(Level.OWN_SHARDING, reason))
        remedy = "Leave out --method" if self._is_named else KEEP_SHARDING
        raise InputError(f"the script can't take local steps, because {reason}. {remedy}")

    # The script's own sharding.

    def _count(self, modules: list[nn.Module], params: list[nn.Parameter], policy: Any) -> None:
        """Each step gathers every weight at least once, and scatters the gradients. Either costs
        half of an all-reduce."""
        dtype = getattr(policy, "param_dtype", None)
        for param in params:
            if not _is_sharded(param):
                nbytes = param.numel() * (dtype or param.dtype).itemsize
                self._step_bytes += nbytes if param.requires_grad else nbytes / 2
        inner = (part for module in modules for part in module.modules())
        self._is_language_model |= any(is_language_model(type(part)) for part in inner)

    def cost(self) -> str:
        """A sentence on what the script's own sharding costs; "" unless the link is slow."""
        if not (self._rate and self._step_bytes):
            return ""
        text = (
            f"Its sharding sends at least {format_size(self._step_bytes)} in each step, which "
            f"takes {format_time(self._step_bytes / self._rate)} on this link"
        )
        if self._is_language_model:
            text += ". With its FSDP turned off, --split sends only hidden states"
        return text


def _is_sharded(param: torch.Tensor) -> bool:
    return local_shard(param) is not param


def _device_type(mesh: Any) -> str:
    """That of a mesh, or of the one that `fully_shard` would make."""
    if mesh is not None:
        return mesh.device_type
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    return "cpu" if accelerator is None else accelerator.type


def _is_data_parallel(mesh: Any, dims: Any, params: Iterable[nn.Parameter]) -> bool:
    """Whether FSDP would shard whole parameters over all ranks, given its `dp_mesh_dims`."""
    if mesh is not None and mesh.size() != size():
        return False
    if mesh is not None and dims is not None:
        names = (*dims.shard_names, *dims.replicate_names)
        if math.prod(mesh.size(mesh.mesh_dim_names.index(name)) for name in names) != size():
            return False
    return not any(map(_is_sharded, params))


def _has_model_parallel_mesh() -> bool:
    """Context parallelism leaves no trace on the parameters, and FSDP's mesh includes its ranks."""
    for mesh in alive("torch.distributed.device_mesh", "DeviceMesh"):
        for index, name in enumerate(mesh.mesh_dim_names or ()):
            words = name.replace("_", " ")
            is_parallel = _MODEL_PARALLEL.search(words) and not _DATA_PARALLEL.search(words)
            if is_parallel and mesh.size(index) > 1:
                return True
    return False


def _memory(kind: str) -> tuple[int, int]:
    """The free and the total bytes of this rank's device; zeros if it doesn't tell."""
    if kind == "cpu":
        total, available = memory_facts()
        return available, total
    module = torch.get_device_module(kind)
    device = torch.device(kind, module.current_device())
    return spare_memory(device), module.mem_get_info(device)[1]
