"""Runs the script once, on one host or on two, and shows its progress."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from thinwire._base.allocator import variables_to_keep_memory
from thinwire.api._demo_run.link import Link
from thinwire.api._demo_run.programs import Programs
from thinwire.api._demo_run.results import Losses, wrapped
from thinwire.api._demo_run.setting import NUM_EPOCHS, SLOW_SPEED
from thinwire.api._demo_run.slowdown import slowed
from thinwire.api.demo import SCRIPT
from thinwire.report.progress import Progress, RunView
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.invitation import Invitation
from thinwire.wire._relay import RELAY_ONLY

_INVITATION = re.compile(r"thinwire join (tw1\w+)")
_STEP = re.compile(r"epoch (\d+), step (\d+):")

_LEFT_OUT = re.compile(r"thinwire: (step \d|each of the 2 ranks|2 hosts trained)")
"""The bar replaces the lines of progress. The summary estimates times that the demo measures."""

_BETWEEN_LINES = 10.0
"""Seconds between two lines of progress, where no bar can be drawn."""


@dataclass(frozen=True, kw_only=True)
class Training:
    """One run of the script.

    Args:
        label: Its name in the progress bar.
        stem: The beginning of its files' names.
        folder: Where the script lies and runs.
        epoch_steps: The steps of an epoch.
        num_epochs: Fewer than `NUM_EPOCHS` stop the training before its schedule ends.
    """

    label: str
    stem: str
    folder: Path
    epoch_steps: int
    num_epochs: int = NUM_EPOCHS

    @property
    def num_steps(self) -> int:
        """The steps that the script takes."""
        return self.num_epochs * self.epoch_steps

    @property
    def arguments(self) -> list[str]:
        """Those of the script that decide the training."""
        arguments = ["--epochs", str(NUM_EPOCHS), "--epoch-steps", str(self.epoch_steps)]
        if self.num_epochs < NUM_EPOCHS:
            arguments += ["--stop-after", str(self.num_epochs)]
        return arguments

    @property
    def losses_file(self) -> Path:
        """Where the script writes its losses."""
        return self.folder / f"{self.stem}-losses.json"

    @property
    def script(self) -> list[str]:
        """The script with all its arguments."""
        return [SCRIPT, *self.arguments, "--out", self.losses_file.name]


def train_alone(training: Training) -> Losses:
    """Train under `python`. Blocks.

    Raises:
        ThinwireError: The script has failed.
    """
    with _view_of(training) as view, Programs(training.folder, _variables()) as programs:
        programs.start(training.script)
        _follow(programs.lines(), view, training.epoch_steps, lambda: 0)
    return _read_losses(training)


def train_on_two_hosts(
    training: Training, options: Sequence[str], link: Link, is_uneven: bool
) -> Losses:
    """Train under `thinwire run` with these options, and join it through the link. Blocks.

    Raises:
        ThinwireError: One of the hosts has failed.
    """
    # No other PC is to join, and so no firewall asks.
    hosting = ["--hosts", "2", "--listen", "127.0.0.1:0", "--no-send", "--require-all"]
    hosting += ["--out", training.stem]
    with contextlib.ExitStack() as stack:
        view = stack.enter_context(_view_of(training))
        stack.enter_context(link)
        programs = stack.enter_context(Programs(training.folder, _variables()))
        programs.start(["-m", "thinwire", "run", *hosting, *options, *training.script])
        lines = programs.lines()
        invitation = _through(link, _find_invitation(lines))
        joining = ["join", "--yes", "--name", "second-host", str(invitation), *training.script]
        joiner = programs.start(["-m", "thinwire", *joining])
        if is_uneven:
            stack.enter_context(slowed(joiner, SCRIPT, SLOW_SPEED))
        _follow(lines, view, training.epoch_steps, lambda: link.to_joiner.size)
    return _read_losses(training)


def _variables() -> dict[str, str]:
    return {
        "OMP_NUM_THREADS": "1",
        "MKL_NUM_THREADS": "1",
        "CUDA_VISIBLE_DEVICES": "",
        RELAY_ONLY: "1",
        # `run` keeps freed memory. That would else pass for a part of the speed-up.
        **variables_to_keep_memory(),
    }


def _view_of(training: Training) -> RunView:
    waiting = f"{training.label}: starting"
    return RunView(training.label, training.num_steps, 0, waiting=waiting, interval=_BETWEEN_LINES)


def _follow(
    lines: Iterator[str], view: RunView, epoch_steps: int, bytes_sent: Callable[[], int]
) -> None:
    """Show the script's steps, and what thinwire says during the training. Blocks."""
    num_done = 0

    def look() -> Progress:
        return num_done + 1, bytes_sent(), {}

    for line in lines:
        if match := _STEP.match(line):
            if not num_done:
                view.begin(look)
            # Where steps go by speed, rank 0 takes more than its half of an epoch's batches.
            num_done = int(match[1]) * epoch_steps + min(int(match[2]), epoch_steps)
        elif line.startswith("thinwire: ") and not _LEFT_OUT.match(line):
            view.tell("\n".join(wrapped([line], "  ")))


def _find_invitation(lines: Iterator[str]) -> Invitation:
    for line in lines:
        if match := _INVITATION.search(line):
            return Invitation.parse(match[1])
    raise AssertionError("the first host has ended well without a joiner")


def _through(link: Link, invitation: Invitation) -> Invitation:
    entrance = link.open(Address(invitation.addresses[0], invitation.port))
    return replace(invitation, addresses=(entrance.host,), port=entrance.port)


def _read_losses(training: Training) -> Losses:
    return msgspec.json.decode(training.losses_file.read_bytes(), type=Losses)
