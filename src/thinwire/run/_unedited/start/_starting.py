"""The start of a rank of `run --hosts`: it begins as the others do, checks that, and says what
several ranks change about the training."""

from __future__ import annotations

import contextlib
import os
import sys
import time
import weakref
from collections.abc import Sequence
from typing import Any

from torch import nn

from thinwire._base.observing import tell
from thinwire.loop import rank, size
from thinwire.loop.interface import (
    Forward,
    Listener,
    Schedule,
    ddp_in,
    observer,
    open_hooks,
    running,
    schedule_watchers,
    sharded_loaders,
)
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited.one_folder._folder_order import (
    FirstHostsOrder,
    answer_listings,
    roots_of,
)
from thinwire.run._unedited.one_folder._one_folder import follow_script
from thinwire.run._unedited.start._agreement import Facts, Source, compare_ranks, source_of
from thinwire.run._unedited.start._resuming import Resuming
from thinwire.run._unedited.start._seeding import Seeding, launchers_seed
from thinwire.wire._place import local_rank
from thinwire.wire._waiting import meets_all_ranks
from thinwire.wire.store import launchers_store

_PATIENCE = 120.0
"""Seconds for which a rank waits for the others' first batches. One that has no batch never comes.
One that comes later still finds the others' facts in the store, and compares them."""

_UNLESS_DIVIDED = "unless it divides its batch by the number of ranks"


class Start:
    """Follows a script up to the first pass of each of its trainings.

    Args:
        arguments: The arguments of the script.
        quiet: Whether to leave out the lines about the batch and the steps.
        mailbox: Leads to the launcher.

    Attributes:
        same_samples: Whether the ranks together train on as many samples as one host would. It is
            None where that is unknown, as in a script's own loop.
        store: This rank's connection to the launcher's store, if it has one.
    """

    def __init__(self, arguments: Sequence[str], quiet: bool, mailbox: Mailbox):
        self._arguments = arguments
        self._quiet = quiet
        self._store: Any = None
        self.store: Any = None
        self._order: FirstHostsOrder | None = None
        self._resuming: Resuming | None = None
        self._mailbox = mailbox
        self._model: weakref.ref[nn.Module] | None = None
        self._seeding: Seeding | None = None
        self._sources: weakref.WeakKeyDictionary[Any, Source] = weakref.WeakKeyDictionary()
        self._hooks = contextlib.ExitStack()
        self._pending = False
        self._config: Any = None
        self._number = 0
        self._said: list[str] = []
        self.same_samples: bool | None = None

    def install(self, is_split: bool, is_child: bool) -> None:
        """Prepare this process, before the script's first line. Blocks."""
        # A pool's workers must not all draw the same numbers.
        if size() == 1 or "--multiprocessing-fork" in sys.orig_argv:
            return
        seed = launchers_seed()
        seeding = None if seed is None else Seeding(seed, rank())
        if seeding is not None:
            seeding.install()
        store = self.store = launchers_store()
        is_joiner = os.environ.get("GROUP_RANK") != "0"
        # First, so that the order below holds for stand-ins too.
        project = follow_script(rank(), size(), self._mailbox)
        arguments = [*self._arguments, *project]  # the project's folder is listed alike too
        if store is not None and rank() == 0:
            answer_listings(store, roots_of(arguments), is_last=not is_child)
        elif store is not None and is_joiner:
            self._order = FirstHostsOrder(store, roots_of(arguments))
            self._order.install()
        # A split's ranks must go on drawing alike, and they compare every batch themselves.
        if is_split or (seeding is None and store is None):
            return
        self._seeding = seeding
        self._store = store
        if store is not None:
            self._resuming = Resuming(store)
            self._resuming.install()
        observer.loader.listen(Listener.START, self._on_loader)
        observer.wrapping.listen(Listener.START, self._on_wrap)
        # A script may call only parts of its model.
        observer.loss.listen(Listener.START, lambda _: self._begin(None))
        schedule_watchers.append(self._begin)

    def on_start(self, model: nn.Module) -> None:
        """A method has begun to train this model."""
        if self._resuming is not None:
            self._resuming.on_start()
        if self._seeding is not None:
            self._seeding.on_wrap()
        elif self._store is None:
            return
        if not self._pending:
            # Only a training of all ranks is compared. The store counts across child processes.
            self._number = 0
            if self._store is not None and (open_hooks or running):
                self._number = self._store.add(f"thinwire/start/{rank()}", 1)
        self._pending = True
        ddp = ddp_in(model)
        inner = model if ddp is None else ddp.module
        self._model = weakref.ref(inner)
        self._config = getattr(inner, "config", None)
        self._hooks.callback(observer.before_forward(model, Listener.START, self._on_forward))

    def _on_wrap(self, init: Any, *args: Any, **kwargs: Any) -> None:
        if self._resuming is not None:
            self._resuming.on_wrap()
        init(*args, **kwargs)
        if self._seeding is not None:
            self._seeding.on_wrap()

    def _on_loader(self, plain: Any, loader: Any) -> Any:
        if self._seeding is not None:
            self._seeding.on_batches()
        iterator = plain(loader)
        with contextlib.suppress(TypeError):  # a subclass's iterator may allow no weak reference
            self._sources[iterator] = source_of(loader, size())
        return iterator

    def _on_forward(self, forward: Forward) -> None:
        if forward.has_gradients:
            self._begin(None)

    def _begin(self, schedule: Schedule | None) -> None:
        if not self._pending:
            return
        self._pending = False
        self._hooks.close()
        if self._seeding is not None:
            self._seeding.on_training()
        if not self._number:
            return
        speaks = local_rank(rank()) == 0
        assert self._resuming is not None
        source = self._source(schedule)
        advice = self._mailbox.advice.read() or ""
        ranks = compare_ranks(
            self._share, source, self._config, schedule, speaks, self._resuming.loads, advice
        )
        model = self._model and self._model()
        self._resuming.check([facts.loads for facts in ranks], model, self._share)
        if self._order is not None:
            self._order.on_training()
        self.same_samples = same_samples(ranks, schedule)
        text = describe_change(ranks, schedule) if ranks else ""
        if text and speaks and not self._quiet and text not in self._said:
            self._said.append(text)
            tell(text)

    def _source(self, schedule: Schedule | None) -> Source:
        """The trainer's data, or else the largest data set of the loaders that are being read."""
        if schedule is not None and hasattr(schedule.loader, "dataset"):
            return source_of(schedule.loader, size())
        sharded = [
            source_of(loader, size()) for loader in sharded_loaders.values() if loader.in_use
        ]
        return max(sharded or self._sources.values(), key=_weight, default=Source())

    @meets_all_ranks
    def _share(self, name: str, value: bytes) -> list[bytes]:
        keys = [f"thinwire/start/{other}/{self._number}/{name}" for other in range(size())]
        self._store.set(keys[rank()], value)
        until = time.monotonic() + _PATIENCE
        while not self._store.check(keys):
            if time.monotonic() > until:
                return []
            time.sleep(0.02)
        return self._store.multi_get(keys)


def _weight(source: Source) -> tuple[bool, int]:
    with contextlib.suppress(Exception):  # a stream has no length
        return source.division.divided, len(source.dataset)
    return source.division.divided, 0


def same_samples(ranks: Sequence[Facts], schedule: Schedule | None) -> bool | None:
    """See `Start.same_samples`."""
    if ranks and ranks[0].division.splits_batches:
        return True
    if not ranks or schedule is None:
        return None
    return False if schedule.fixed_steps else ranks[0].division.divided or None


def describe_change(ranks: Sequence[Facts], schedule: Schedule | None) -> str:
    """How these ranks change the batch and the steps of one rank alone."""
    first = ranks[0]
    count = len(ranks)
    batches = [facts.division.batch * max(facts.passes, 1) for facts in ranks]
    if first.division.splits_batches:
        return f"the {count} ranks divide each batch, so the batch and the steps stay as they are"
    text = f"each of the {count} ranks takes a batch of its own"
    # Any script may have divided its batch or its accumulation by the number of ranks. So what it
    # would do alone is said only with that condition.
    has_framework = schedule is not None or "accelerate.accelerator" in sys.modules
    if all(facts.division.batch == 1 for facts in ranks):
        # That one item may be a whole batch, as from a data set that groups images by their shapes.
        text += f", so a step has {count} times as many samples as one rank's"
    elif all(batches):
        text += f", so their batches have {sum(batches)} samples together"
    if schedule is not None and schedule.fixed_steps:
        text += (
            f". The script's {first.steps} steps stay, so it trains on more samples and saves no "
            f"time, {_UNLESS_DIVIDED}"
        )
    elif first.division.divided and first.length and all(batches):
        samples = first.division.drawn or first.length
        alone = -(-samples // batches[0])
        together = -(-samples // (batches[0] * count))
        about = "about " if first.division.may_drop else ""
        unit = "steps" if schedule else "batches"
        text += f". An epoch has {about}{together} {unit}"
        if has_framework:
            text += f", where one rank would take {alone} with its batch"
    else:
        text += f". With a fixed number of steps the script saves no time, {_UNLESS_DIVIDED}"
    if has_framework:
        text += ". If the script is written for one PC, `thinwire share` keeps its batch and steps"
    return text
