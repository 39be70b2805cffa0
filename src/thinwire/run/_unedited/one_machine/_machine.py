"""Shows a program that is written for one machine a machine with a GPU for each rank.

Every script first gets torchrun's variables, and one that is written for torchrun keeps them. The
ranks start again with the other view when the script shows one of these habits before it trains:

* It takes `LOCAL_RANK` for its rank, its rank for its GPU, or its GPUs for all ranks.
* Its ranks meet at an address of loopback, which leads to no other host.
* It counts its GPUs, and then fails or trains alone, without having opened a process group.
* It starts its own ranks; see `_workers.py`.

With `--one-machine`, the first start has that view.

In that view `LOCAL_RANK` is the rank, `device_count()` is the number of ranks, the GPU with the
rank's number is the rank's own (`_gpus.py`), and all groups meet at the launcher's store.
"""

from __future__ import annotations

import contextlib
import inspect
import os
import time
from collections.abc import Callable, Iterable
from datetime import timedelta
from types import FrameType
from typing import Any
from urllib.parse import ParseResult, parse_qs, urlparse

import torch
from torch.distributed import PrefixStore  # pyright: ignore[reportPrivateImportUsage]
from torch.distributed.rendezvous import rendezvous

from thinwire._base.own_code import is_programs, is_scripts_own, package_of
from thinwire._base.patching import patch
from thinwire._base.system.kind import HAS_LIBUV
from thinwire._base.torch_internals import code_that_asks, fold_in_graphs
from thinwire.errors import InputError
from thinwire.run._unedited._mailbox import TURN, Mailbox
from thinwire.run._unedited.one_machine._gpus import caller, renumber_functions, renumber_tensors
from thinwire.run._unedited.restarts._fallback import Fallback, Level
from thinwire.run._unedited.restarts.restart import request_restart
from thinwire.wire._address import names_loopback
from thinwire.wire._place import hide_place, local_rank, place_from_environment

_OF_LAUNCHER = ("MASTER_ADDR", "MASTER_PORT", "LOCAL_WORLD_SIZE")
"""Variables that a program for one machine sets as it likes, and by which the ranks meet."""

_OPENERS = (
    "torch.distributed",
    "torch.distributed.distributed_c10d",
    "torch.distributed.device_mesh",
)
"""The modules that have `init_process_group` under its name."""

_VISIBLE = "CUDA_VISIBLE_DEVICES"

_OWN_CODE = ""
"""In place of a package's name."""

_LOOK_UPS = ("getenv", "get", "__contains__")
"""The functions by which `os` passes on a question for one variable."""

_PATIENCE = 30.0
"""Seconds for which an early error waits until the other ranks have shown their habits."""

_TIMEOUT = timedelta(minutes=30)


class Machine:
    """One rank's view.

    Args:
        mailbox: Leads to the launcher.
        name: What messages call the program.
        may_restart: Says whether a restart would lose no work.

    Attributes:
        rank: This process's.
        size: The number of ranks.
        is_one: Whether the script sees one machine.
        has_group: Whether the script itself has begun to open a process group in this process.
        counted: The number of GPUs that the program has been told, if that isn't `size`.
        store: The launcher's, if there is one.
        before_group: Called before the script opens a group of all ranks.
    """

    def __init__(self, mailbox: Mailbox, name: str, may_restart: Callable[[], bool]):
        place = place_from_environment()
        assert place is not None
        self.rank = place.rank
        self.size = place.size
        self.is_one = mailbox.has_level(Level.ONE_MACHINE, Level.OWN_WORKERS)
        self.has_group = False
        self.counted: int | None = None
        self.store: Any = None
        self.before_group: Callable[[], None] = lambda: None
        self._place = place
        self._mailbox = mailbox
        self._name = name
        self._may_restart = may_restart
        self._local_rank = local_rank(self.rank)
        self._variables = {name: os.environ[name] for name in _OF_LAUNCHER if name in os.environ}
        self._visible = os.environ.get(_VISIBLE)
        self._true_count = torch.cuda.device_count
        self._pid = os.getpid()
        self._counters: set[str] = set()  # the packages that have been told `counted`
        self._sampled: set[int] = set()  # the ranks that the script has given to samplers
        self._watching = contextlib.ExitStack()

    def install(self) -> None:
        """Call before the script's first line, and before any listener wraps torch."""
        if not self._mailbox.may_restart or (self.size == 1 and not self.is_one):
            return
        for module in _OPENERS:
            self._watching.callback(patch(f"{module}.init_process_group", self._open_group))
        for module in ("torch.cuda", "torch.accelerator"):
            self._watching.callback(patch(f"{module}.device_count", self._count))
        self._watching.callback(patch("os._Environ.__getitem__", self._get_variable))
        if self.is_one:
            self._show_one_machine()
        elif self.rank != self._local_rank:
            for setter in ("torch.cuda.set_device", "torch.accelerator.set_device_index"):
                self._watching.callback(patch(setter, self._on_set_device))
            sampler = "torch.utils.data.DistributedSampler.__init__"
            self._watching.callback(patch(sampler, self._on_sampler))

    def on_start(self) -> None:
        """The training has begun, so the view is settled."""
        # A script may also make a sampler for each of the ranks.
        if self._sampled == {self._local_rank}:
            self._restart(f"{self._name} divides its data by LOCAL_RANK")
        self._sampled.clear()
        if not self.is_one:
            self._watching.close()

    # The view.

    def _show_one_machine(self) -> None:
        os.environ["LOCAL_RANK"] = str(self._local_rank)  # a parent may have changed it already
        hide_place()  # thinwire itself reads the hidden variables from now on
        os.environ.update(RANK=str(self.rank), LOCAL_RANK=str(self.rank), WORLD_SIZE=str(self.size))
        patch("torch.distributed.TCPStore.__init__", self._open_store)
        if not (count := torch.cuda.device_count()):
            return
        own = self._local_rank % count
        if own == self.rank:
            renumber_functions(lambda index: index if index < count else own)
            return
        # Another rank's GPU is on another host. What the script puts there is meant for this rank.
        renumber_functions(lambda _: own)
        renumber_tensors(lambda _: own)
        for getter in ("torch.cuda.current_device", "torch.accelerator.current_device_index"):
            fold_in_graphs(patch(getter, self._current_device).wrapper)
        if not self._mailbox.has_level(Level.OWN_WORKERS):
            self.take_gpu()

    def take_gpu(self) -> None:
        """Open this rank's GPU before the script can hide it, by CUDA_VISIBLE_DEVICES=RANK."""
        if self.rank != self._local_rank and torch.cuda.device_count():
            torch.cuda.set_device(self.rank)

    def _current_device(self, plain: Any) -> int:
        """Libraries hand this number to CUDA itself, as Triton does."""
        index, asker = plain(), code_that_asks(caller())
        return self.rank if asker is not None and is_scripts_own(asker) else index

    def _count(self, plain: Any) -> int:
        return self._shown_count(plain(), caller())

    def _get_variable(self, plain: Any, variables: Any, name: Any) -> Any:
        """A program may count its GPUs by CUDA_VISIBLE_DEVICES, and else by nvidia-smi. The
        variable itself stays as it is, since CUDA and the program's children go by it."""
        if variables is not os.environ or name != _VISIBLE or self.has_group:
            return plain(variables, name)
        frame = caller()
        while frame.f_back is not None and frame.f_code.co_name in _LOOK_UPS:
            frame = frame.f_back
        value = None
        with contextlib.suppress(KeyError):
            value = plain(variables, name)
        # The standard library copies all variables, and a script knows what it has set itself.
        if is_programs(frame) and value == self._visible:
            count = self._true_count()
            if (shown := self._shown_count(count, frame)) > count:
                own = value.split(",")[:count] if value else []
                others = [str(index) for index in range(shown) if str(index) not in own]
                return ",".join([*own, *others][:shown])
        return plain(variables, name)

    def _shown_count(self, count: int, frame: FrameType) -> int:
        if not count or package_of(frame) in ("torch", "thinwire"):
            return count
        if self.is_one:
            return self.size
        if count != self.size:
            self.counted = count
            self._counters.add(_OWN_CODE if is_scripts_own(frame) else package_of(frame))
        return count

    def has_counted_for(self, count: int, packages: Iterable[str]) -> bool:
        """Whether code of these packages may have this number from counting the host's GPUs.

        Many libraries count for their own ends, which says nothing of another one's processes.
        """
        return count == self.counted and not self._counters.isdisjoint({_OWN_CODE, *packages})

    def _open_store(self, plain: Any, store: Any, *args: Any, **kwargs: Any) -> None:
        if package_of(caller()) in ("torch", "thinwire"):
            plain(store, *args, **kwargs)
            return
        address = self._place.master, self._place.port
        plain(store, *address, timeout=_TIMEOUT, wait_for_workers=False, use_libuv=HAS_LIBUV)

    def _open_group(self, plain: Any, *args: Any, **kwargs: Any) -> None:
        if os.getpid() != self._pid:  # a forked child is no rank
            return plain(*args, **kwargs)
        given = inspect.signature(plain).bind(*args, **kwargs).arguments
        url = urlparse(given.get("init_method") or "env://")
        rank, size = (group_number(name, given, url) for name in ("rank", "world_size"))
        if not self.is_one:
            host = url.hostname or os.environ.get("MASTER_ADDR", "")
            port = url.port or os.environ.get("MASTER_PORT")
            is_elsewhere = url.scheme != "file" and str(port) != str(self._place.port)
            self._check_habits(rank, size, is_elsewhere and names_loopback(host))
            self.has_group = True
            self.settle()
            return plain(*args, **kwargs)
        if (rank, size) != (self.rank, self.size):
            raise InputError(
                f"{self._name} opens a process group as rank {rank} of {size}, but this is rank "
                f"{self.rank} of {self.size}. Start it as on one machine with {self.size} GPUs"
            )
        self.before_group()
        self.has_group = True
        given |= {"init_method": None, "store": self._meet(), "rank": rank, "world_size": size}
        if given.get("device_id") is not None and torch.cuda.device_count():
            given["device_id"] = torch.device("cuda", self._local_rank % torch.cuda.device_count())
        plain(**given)

    def _meet(self) -> Any:
        os.environ.update(self._variables)
        store, _, _ = next(rendezvous("env://", self.rank, self.size, timeout=_TIMEOUT))
        # The store outlives a group, and a program may start its workers once for each fold.
        number = store.add(f"thinwire/groups/{self.rank}", 1)
        return PrefixStore(f"group-{number}", store)

    # The habits.

    def _check_habits(self, rank: int, size: int, meets_at_loopback: bool) -> None:
        if size == self.counted:
            self._restart(f"{self._name} takes this host's {size} GPUs for all ranks")
        elif size == self.size and rank == self._local_rank != self.rank:
            self._restart(f"{self._name} gives init_process_group its LOCAL_RANK as its rank")
        elif size == self.size and meets_at_loopback and not self._place.one_host:
            self._restart(f"the ranks of {self._name} meet at an address of their own machine")

    def _on_set_device(self, plain: Any, device: Any) -> None:
        index = torch.device(device).index if isinstance(device, str | torch.device) else device
        if index == self.rank >= torch.cuda.device_count() > 0:
            self._restart(f"{self._name} chooses its GPU by its rank")
        plain(device)

    def _on_sampler(self, plain: Any, sampler: Any, *args: Any, **kwargs: Any) -> None:
        plain(sampler, *args, **kwargs)
        if sampler.num_replicas == self.size:
            self._sampled.add(sampler.rank)

    def _restart(self, reason: str) -> None:
        if os.getpid() == self._pid and self._may_restart():
            request_restart(self._mailbox, Fallback(Level.ONE_MACHINE, reason))

    def settle(self) -> None:
        """Tell the other ranks that this one won't start workers."""
        if self.store is not None:
            with contextlib.suppress(RuntimeError):  # the first host is lost
                self.store.set(f"thinwire/settled/{self.rank}", "")

    def after_early_error(self, error: BaseException, have_children_run: bool) -> None:
        """The script has failed or is refused, and has no process group. This returns only if no
        restart comes of it. Blocks."""
        if self.is_one or self.has_group or self.store is None or not self._may_restart():
            return
        # Transformers counts in every script, and a missing file or module doesn't come of that.
        is_unrelated = _OWN_CODE not in self._counters and isinstance(error, OSError | ImportError)
        # A child may have trained alone for hours, as the one worker of one GPU.
        if self.counted is not None and not have_children_run and not is_unrelated:
            libraries = " or ".join(sorted(self._counters))
            counter = self._name if _OWN_CODE in self._counters else libraries
            reason = f"{counter} has counted {self.counted} of the run's {self.size} GPUs"
            request_restart(self._mailbox, Fallback(Level.OWN_WORKERS, reason))
        # The code before a program's workers is meant to run once. Here it may have failed only
        # since another rank has run it too, as when it makes the run's folder. That rank asks soon.
        self.settle()
        keys = [f"thinwire/settled/{rank}" for rank in range(self.size)]
        until = time.monotonic() + _PATIENCE
        with contextlib.suppress(RuntimeError):  # the first host is lost
            while not self.store.check(keys) and time.monotonic() < until:
                time.sleep(TURN)


def group_number(name: str, given: dict[str, Any], url: ParseResult) -> int:
    """A group's `rank` or `world_size`, from where torch would take it."""
    if given.get(name, -1) != -1:
        return given[name]
    query = {key: int(x[0]) for key, x in parse_qs(url.query).items() if x[0].isdecimal()}
    return query[name] if name in query else int(os.environ.get(name.upper(), -1))
