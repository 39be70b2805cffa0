"""This PC's own devices: the first host's card, and a joiner on each further one of `--devices`."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, BinaryIO

from thinwire._base import log
from thinwire._base.printing import say
from thinwire.hosts._cards import VISIBLE, Device, claim_card, hide_gpus_if_on_cpu, visible_card
from thinwire.hosts._files.listing import counted
from thinwire.hosts._files.reads import Reads
from thinwire.hosts._meeting.lobby import Lobby
from thinwire.hosts._share.baseline import Baseline
from thinwire.hosts._share.quiet import fix_variables

if TYPE_CHECKING:
    from thinwire.hosts._share.local_joiners import LocalJoiners


def describe_devices(devices: Sequence[Device]) -> str:
    """The line that tells the user what `--devices` does."""
    own, *others = devices
    kind = own.name.partition(":")[0]
    sees = "sees no GPU" if own.card is None else f"sees only that GPU, as {kind}:0"
    if own.num_visible > 1:
        sees += ", so its batches are those of `python` on that GPU alone"
    joiners = ", ".join(device.description for device in others)
    rest = f"Joining from this PC: {joiners}" if others else "No further device joins from this PC"
    return f"the script trains on {own.description}, and {sees}. {rest}"


class LocalDevices:
    """Make it before the script's first line, in the process that may train.

    Args:
        devices: Those of `--devices`, the script's first. Empty without that option.
        command: The program of this process, and its arguments.
        coded: Whether the hosts compute coded parts.
        reads: What the script has made and opened before its training.
        on_failure: Called in any thread with the name of a joiner that has failed for good.
    """

    def __init__(
        self,
        devices: Sequence[Device],
        command: Sequence[str],
        coded: bool,
        reads: Reads,
        on_failure: Callable[[str], None],
    ):
        self._on_failure = on_failure
        self._devices = devices
        self._command = list(command)
        self._coded = coded
        self._reads = reads
        self._environment = dict(os.environ)
        self._claims: list[BinaryIO] = []
        self._joiners: LocalJoiners | None = None
        self._baseline: Baseline | None = None

    def take_own(self) -> None:
        """Give the script its device, and have joins on this PC avoid the run's cards."""
        if self._devices:
            variables = self._devices[0].variables
            os.environ.update(variables)
            hide_gpus_if_on_cpu()
            ignored = fix_variables({x: variables[x] for x in VISIBLE if x in variables})
            if self._devices[0].num_visible > 1:
                self._baseline = Baseline(self._devices[0], ignored)
            if self._devices[1:]:
                from thinwire.hosts._share.local_joiners import LocalJoiners

                self._joiners = LocalJoiners(
                    self._devices[1:],
                    self._environment,
                    self._command,
                    self._coded,
                    self._reads,
                    self._on_failure,
                )
            self._claim([device.card for device in self._devices if device.card is not None])
        elif (card := visible_card(0)) != "-1":
            self._claim([card])  # until the training shows which card it is

    def start(self, lobby: Lobby, training: int) -> None:
        """Start the joiners, unless they run. They only import until `release`."""
        if self._joiners is not None:
            self._joiners.start(lobby, training)

    def release(self) -> None:
        """The script trains, so what it downloads and prepares is there for the joiners too."""
        if self._joiners is not None:
            self._joiners.release()

    def advise(self) -> None:
        """At the first training pass, say what this PC's further GPUs mean for it."""
        baseline = self._baseline
        self._baseline = None  # it may hold a trainer, with its model
        with log.surviving("the advice on devices"):  # advice may not cost the training
            if not self._devices:
                self._note_cards()
            elif baseline is not None and (line := baseline.finish()):
                say(line)

    def stop(self) -> None:
        """End the joiners' processes. Blocks."""
        if self._joiners is not None:
            self._joiners.stop()

    def close(self) -> None:
        """End the joiners, and leave the cards to others. Blocks."""
        if self._joiners is not None:
            self._joiners.close()
        self._claim([])

    def _claim(self, cards: Sequence[str]) -> None:
        for claim in self._claims:
            claim.close()
        self._claims = list(filter(None, map(claim_card, cards)))

    def _note_cards(self) -> None:
        """Claim the cards that the script has taken, and advise on those that nobody has."""
        torch = sys.modules.get("torch")
        if torch is None or not hasattr(module := torch.get_device_module(), "memory_reserved"):
            return
        indices = range(module.device_count())
        used = [visible_card(index) for index in indices if module.memory_reserved(index)]
        if not used:
            return
        self._claim(used)
        idle = 0
        for card in map(visible_card, indices):
            if card not in used and (claim := claim_card(card)):
                claim.close()
                idle += 1
        if idle and len(used) == 1:
            say(
                f"thinwire: this PC has {counted(idle, 'more GPU')} that the training doesn't "
                "use. To use all of them: thinwire share --devices all ..."
            )
