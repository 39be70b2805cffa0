"""Has torch call `wire/process_group.py` whenever a script or its framework makes a process group.

The hooks lie below `init_process_group`, because scripts import that function by name before they
import thinwire. This module imports torch only once a group is being made.
"""

from __future__ import annotations

import functools
import inspect
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from types import ModuleType
from typing import TYPE_CHECKING, Any

from thinwire._base.importing import when_imported
from thinwire._base.patching import patch
from thinwire._frameworks import adapt_frameworks
from thinwire.errors import InputError, ThinwireError

if TYPE_CHECKING:
    from thinwire.wire.rendezvous import Meeting


HOOKS = {
    "torch.distributed.rendezvous": ("_create_c10d_store", "hostname port rank world_size timeout"),
    "torch.distributed.distributed_c10d": (
        "_new_process_group_helper",
        "group_size group_rank global_ranks_in_group backend store backend_options timeout",
    ),
}
"""By module, the private function that is wrapped and the arguments that it must have. If torch
changes one, a warning says so, and groups are made as they are without thinwire."""

_Call = Callable[[], Any]


@dataclass
class _State:
    watching: bool = False
    interface: str | None = None
    backend: str = ""
    shown: str = ""


_state = _State()


def watch_process_groups(interface: str | None = None) -> None:
    """From now on, prepare the network of every default process group that spans hosts.

    Args:
        interface: name or address of the network that the script has chosen for thinwire.
    """
    _state.interface = interface or _state.interface
    if _state.watching:
        return
    _state.watching = True
    for module, around in zip(HOOKS, (_open_store, _make_group), strict=True):
        when_imported(module, functools.partial(_wrap, around))
    adapt_frameworks(replaced=lambda: bool(_state.backend))
    c10d = sys.modules.get("torch.distributed.distributed_c10d")
    if getattr(c10d, "is_initialized", bool)():
        from thinwire.wire.process_group import catch_up

        catch_up(getattr(c10d, "_get_default_store", bool)(), _state.interface)


def replaced_backend() -> str:
    """The backend that the ranks have taken in place of the script's; empty if they keep that."""
    return _state.backend


def _wrap(around: Callable[[_Call, dict[str, Any]], Any], module: ModuleType) -> None:
    """Make the module's function call `around(call, arguments)`, which may change the arguments."""
    name, needed = HOOKS[module.__name__]

    def with_arguments(plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        bound = inspect.signature(plain).bind(*args, **kwargs)
        bound.apply_defaults()
        return around(lambda: plain(*bound.args, **bound.kwargs), bound.arguments)

    patch(f"{module.__name__}.{name}", with_arguments, on=module, needs=needed)


def _seconds(timeout: timedelta | None) -> float:
    return timeout.total_seconds() if timeout else 1800.0


def _true_rank(rank: int, size: int) -> int:
    """A script for one host may give its LOCAL_RANK as its rank. Then no group would ever form."""
    if os.environ.get("WORLD_SIZE") == str(size) and os.environ.get("LOCAL_RANK") == str(rank):
        return int(os.environ.get("RANK", rank))
    return rank


def _open_store(call: _Call, given: dict[str, Any]) -> Any:
    from thinwire.wire.process_group import reaching_store
    from thinwire.wire.store import invited_store, store_client

    given["rank"] = _true_rank(given["rank"], given["world_size"])
    place = given["hostname"], given["port"], given["rank"], given["world_size"]
    with reaching_store(*place, _seconds(given["timeout"])) as address:
        given["hostname"] = address
        try:
            return invited_store(address, given["port"], given["timeout"]) or call()
        except RuntimeError as error:
            # torch asks for libuv whenever it calls a launcher's store, and Windows has none.
            if "without libuv" not in str(error) or given.get("use_libuv"):
                raise
        return store_client(address, given["port"], given["timeout"], given["world_size"])


def _make_group(call: _Call, given: dict[str, Any]) -> Any:
    from thinwire.wire._warning import warn
    from thinwire.wire.backend_choice import WIRE, resolved
    from thinwire.wire.process_group import agree
    from thinwire.wire.store import lasting_timeout

    if given["timeout"] and (timeout := lasting_timeout(given["timeout"])) > given["timeout"]:
        given["timeout"] = timeout
        given["store"].set_timeout(timeout)
    backend = str(given["backend"])
    c10d = sys.modules["torch.distributed.distributed_c10d"]
    meeting = None
    if not c10d.is_initialized():
        rank = _true_rank(given["group_rank"], given["group_size"])
        if rank != given["group_rank"]:
            warn(
                f"the script gives init_process_group rank={given['group_rank']}, which is its "
                f"LOCAL_RANK. It gets rank {rank} instead. If it also chooses its samples or its "
                "seed by LOCAL_RANK, the hosts train the same samples: start it with `thinwire run "
                "--hosts`"
            )
            given["group_rank"] = rank
        place = given["store"], given["group_rank"], given["group_size"]
        agreement = agree(*place, backend, _state.interface, _seconds(given["timeout"]))
        _state.backend = agreement.backend
        _state.shown = agreement.shown
        meeting = agreement.meeting
    if _state.backend:  # later groups follow the default one
        given |= {"backend": _state.backend, "backend_options": None, "device_id": None}
    if _state.backend != WIRE:
        return call()
    group, store = call() if meeting is None else _start_wire(call, meeting)
    if store is None:  # this rank is no member
        return group, store
    group.stand_in_for(resolved(backend))
    if _state.shown != WIRE:
        # `get_backend` reads this table. Scripts import that function by name, so it isn't patched.
        c10d._world.pg_map[group] = (_state.shown or resolved(backend), store)
    return group, store


def _start_wire(call: _Call, meeting: Meeting) -> Any:
    """Make the default group. No other backend stands in after a failure, since none encrypts."""
    from thinwire._base.installing import TESTED_TORCH
    from thinwire._base.observing import one_line
    from thinwire.wire._place import is_encrypted
    from thinwire.wire.backend_choice import BACKEND

    try:
        from thinwire.collectives._backend.group import use_wire

        use_wire(meeting)
        return call()
    except ThinwireError:
        raise
    except Exception as error:
        other = "--no-tls" if is_encrypted() else f"{BACKEND}=torch"
        raise InputError(
            "thinwire's backend of torch.distributed doesn't start under torch "
            f"{sys.modules['torch'].__version__} ({one_line(error)[:200]}). Update thinwire, or "
            f"install torch {TESTED_TORCH[-1]}. On a network that you trust, {other} takes gloo "
            "or NCCL, which don't encrypt"
        ) from error
