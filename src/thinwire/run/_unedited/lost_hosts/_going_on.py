"""Lets a script's training go on without a lost joiner, and says what that has cost.

Rank 0 learns of a lost host when a connection ends, or from its launcher, which also notices
silence and knows the reason. `wire/_lost.py` then makes all survivors agree.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from dataclasses import dataclass, field

from thinwire._base import pauses
from thinwire._base.observing import tell
from thinwire.collectives._backend.group import WireGroup
from thinwire.integrations._partial_metrics import leave_lost_ranks_out
from thinwire.loop import rank, size
from thinwire.loop.interface import (
    Forward,
    Journal,
    LeftOut,
    Listener,
    Loop,
    UnequalBatches,
    hook_of,
    num_samples,
    observer,
    open_hooks,
    running,
)
from thinwire.methods import SSGD, Auto, load_method
from thinwire.methods._going_on import goes_on
from thinwire.report.words import join_words
from thinwire.run._unedited._mailbox import File, Job, Mailbox
from thinwire.run._unedited.lost_hosts._evaluations import Evaluations
from thinwire.run._unedited.lost_hosts._rescue import Rescue
from thinwire.run._unedited.lost_hosts._sums import Sums
from thinwire.wire._lost import Decider, allow_lost_hosts

_REASON_WAIT = 3.0
"""Seconds for which the line waits for the launcher's reason, which says more than a closed
connection does."""


@dataclass
class _LostHost:
    """A lost host. Its name is empty until the launcher has given it."""

    ranks: list[int]
    reason: str
    step: int
    outlook: str
    name: str = ""
    time: float = field(default_factory=pauses.monotonic)
    is_told: bool = False

    def __str__(self) -> str:
        ranks = f"rank{'s' * (len(self.ranks) > 1)} {join_words(list(map(str, self.ranks)))}"
        who = f"{self.name} ({ranks})" if self.name else ranks
        return f"{who} after step {self.step}, because {self.reason.rstrip('. ')}"


class GoingOn:
    """One rank's part. It does nothing unless `run --hosts` and the method allow going on.

    Args:
        mailbox: leads to the launcher.
        method: the name that `--method` gives, or "auto".
        rescue: keeps the weights where the script can't go on after all.

    Attributes:
        unequal: gives a lost rank's samples to the others; None with equal batches.
    """

    def __init__(self, mailbox: Mailbox, method: str, rescue: Rescue):
        self.unequal: UnequalBatches | None = None
        self._mailbox = mailbox
        self._rescue = rescue
        self._file: File | None = None  # `go_on` on rank 0, while it decides
        self._decider = Decider(self._may_go_on, self._on_lost_host)
        self._left_out = LeftOut()
        self._lost_hosts: list[_LostHost] = []
        self._journal: Journal | None = None
        self._last_batch: object = None
        self._steps = 0
        self._is_suited = self._is_watching = False
        self._evaluations: Evaluations | None = None
        self._telling = threading.Lock()
        self._pid = os.getpid()
        if not mailbox.may_go_on or not goes_on(load_method(method)):
            return
        allow_lost_hosts(self._decider)
        evaluations = self._evaluations = Evaluations(self._first_lost_rank)
        sums = Sums(lambda: self.unequal, lambda: evaluations.is_latest)
        leave_lost_ranks_out(sums.reach_line)
        observer.before_wrapper.listen(Listener.GOING_ON, self._before_forward)
        if rank() == 0:
            self._file = mailbox.go_on

    def _first_lost_rank(self) -> int | None:
        """Only rank 0 knows."""
        return self._lost_hosts[0].ranks[0] if self._lost_hosts else None

    def _before_forward(self, forward: Forward) -> None:
        if not forward.trains:
            return
        ddp, args, kwargs = forward[:3]
        if self._evaluations is not None:
            self._evaluations.follow(ddp.module)
        if self._file is None:
            return
        hook = hook_of(ddp.module)
        loop = hook.loops[0] if hook is not None and hook.loops else None
        self._is_suited = loop is not None and isinstance(ddp.process_group, WireGroup)
        if loop is None:
            return
        self._journal = self._journal if loop.journal is None else loop.journal
        self._steps = loop.steps
        global_batch = None if self.unequal is None else self.unequal.global_batch
        if global_batch is None and loop.division.has_gone_by_speed:
            self._left_out.on_dealt_batch(loop, num_samples([*args, kwargs]))
        elif global_batch is None:
            self._left_out.on_batch(loop, [num_samples([*args, kwargs])] * size())
        elif global_batch is not self._last_batch:
            self._left_out.on_batch(loop, global_batch.sizes)
        self._last_batch = global_batch
        if not self._is_watching:
            self._is_watching = True
            self._mailbox.watch(self._look)

    def close(self) -> str:
        """The script has ended. Returns what its summary must repeat, and records that."""
        if os.getpid() != self._pid:
            return ""
        with self._telling:
            if (file := self._file) is None or not self._is_watching:
                return ""
            with contextlib.suppress(OSError):
                file.remove()
            self._read_launcher()
            self._file = None
            self._tell(is_late=True)
        if not self._lost_hosts:
            return ""
        hosts = "; and without ".join(map(str, self._lost_hosts))
        text = f"Warning: the run went on without {hosts}. {_left_out_words(self._left_out.total)}."
        if self._journal is not None:
            self._journal.note(text)
        return text

    # Called by any thread.

    def _may_go_on(self) -> bool:
        is_on_trial = self.unequal is not None and self.unequal.trial.is_on
        is_over = self._file is None or self._mailbox.stop.exists()  # a stopped joiner isn't lost
        if not self._is_suited or not self._steps or is_on_trial or is_over:
            return False
        return all(hook.loops for hook in list(open_hooks)) and all(map(_goes_on, list(running)))

    def _on_lost_host(self, ranks: list[int], reason: str) -> None:
        loop = next(iter(list(running)), None)
        steps = self._steps + 1 if loop is None else loop.steps
        outlook = "The training is over, so no samples were left out"
        if loop is not None:
            outlook = self._outlook(loop, ranks)
        self._lost_hosts.append(_LostHost(ranks, reason, steps, outlook))
        self._rescue.on_going_on(reason)

    def _outlook(self, loop: Loop, ranks: list[int]) -> str:
        count = self._left_out.on_lost(loop, ranks)
        if (desk := self._left_out.desk) is not None:
            obstacle = "the script needs equally many steps on all ranks" * desk.is_even
        elif self.unequal is None:
            obstacle = "their batches must stay equal"
        elif not (obstacle := self.unequal.why_no_takeover(ranks)):
            count += self.unequal.samples_ahead(ranks)
        if not obstacle:
            return f"The others take over its samples. {_left_out_words(count)}"
        return (
            f"The others can't take over its samples, because {obstacle}. "
            f"{_left_out_words(count)} so far, and its share of each further step is too"
        )

    # Called by the mailbox.

    def _look(self) -> Job | None:
        if (file := self._file) is None:
            return None
        has_news = self._may_go_on() != file.exists() or self._mailbox.all_lost()
        are_told = all(host.is_told for host in self._lost_hosts)
        return self._update if has_news or not are_told else None

    def _update(self) -> None:
        with self._telling:
            if (file := self._file) is None:
                return
            if self._may_go_on():
                file.write()
            else:
                with contextlib.suppress(OSError):
                    file.remove()
            self._read_launcher()
            self._tell(is_late=False)

    def _read_launcher(self) -> None:
        for file in self._mailbox.all_lost():
            if (news := file.read()) is None:
                continue
            with contextlib.suppress(OSError):  # the decider ignores a repeated report
                file.remove()
            name, ranks, reason, needs_lost_rank = news
            if not self._decider.lose(ranks, reason, needs_lost_rank):
                self._rescue.give_up(reason)
            for host in self._lost_hosts:
                if host.ranks[0] in ranks and not host.is_told:
                    host.name, host.reason = name, reason

    def _tell(self, is_late: bool) -> None:
        for host in list(self._lost_hosts):
            is_due = is_late or host.name or time.monotonic() > host.time + _REASON_WAIT
            if is_due and not host.is_told:
                host.is_told = True
                tell(f"the run goes on without {host}. {host.outlook}")
                if self._journal is not None:
                    who = host.name or f"rank {host.ranks[0]}"
                    self._journal.mark(f"{who} lost", time.monotonic() - host.time)


def _goes_on(loop: Loop) -> bool:
    """`auto` may have taken another method from a checkpoint, or found none to choose."""
    kind = type(loop.method)
    is_ready = kind is SSGD or (kind is not Auto and goes_on(kind))
    return loop.inside_ddp and loop.comm.may_lose and is_ready


def _left_out_words(count: int) -> str:
    return f"About {count:,} samples were left out" if count else "No samples were left out"
