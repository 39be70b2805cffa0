"""While the ranks train: signs of life between the launchers, lost joiners, and the end."""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from types import FrameType

from thinwire._base import log
from thinwire._base.interrupts import handling
from thinwire._base.printing import printable
from thinwire._base.system.signals import unignored_endings
from thinwire.errors import ThinwireError
from thinwire.hosts._channel import Channel, EndedError, LeftError
from thinwire.hosts._files.listing import counted
from thinwire.hosts._messages import Again, Alive, Done, Note, Start
from thinwire.hosts._ranks.ranks import Ranks, TerminatedError, signal_behind

NOTICE = 10.0
"""Seconds of silence after which the user is told."""

TRUST = "each machine of the run trusts the others with running code"

UNENCRYPTED = (
    "with --no-tls the training's traffic is not encrypted, and the ports of gloo and NCCL accept "
    "any caller: use a trusted network or a VPN"
)

_TURN = 0.05
_SIGN_EVERY = 1.0


def describe_start(start: Start) -> str:
    """The line that says who takes part."""
    hosts = zip(start.names, start.processes, start.devices, strict=True)
    return "starting " + ", ".join(
        f"{counted(count, 'rank')} on {name} ({devices})" for name, count, devices in hosts
    )


def describe_restart(reason: str) -> str:
    """The line that says why the ranks start again."""
    return (
        f"unequal batches have failed, so the script starts again with equal ones: {reason}. To "
        "begin with those, pass --parts equal"
    )


@contextlib.contextmanager
def telling(
    channels: Callable[[], Sequence[Channel]], own: str, is_first: bool = False
) -> Iterator[None]:
    """Whatever ends the block early is told to the other hosts, with this host's name."""

    def stop(number: int, _: FrameType | None) -> None:
        raise TerminatedError(signal.Signals(number).name)

    try:
        with handling(dict.fromkeys(unignored_endings(), stop)):
            yield
    except BaseException as error:
        if isinstance(error, KeyboardInterrupt):
            cause = error if isinstance(error, TerminatedError) else "Ctrl-C"
            reason = f"{own} was stopped by {cause}"
        else:
            reason = str(error) if isinstance(error, ThinwireError) else f"{own} failed: {error!r}"
        if isinstance(error, Exception) and not isinstance(error, ThinwireError):
            log.failed("the launcher", error)
        records = log.follow()
        log.said(reason)
        may_return = isinstance(error, KeyboardInterrupt | LeftError)
        number = signal_behind(error) if is_first else None
        name = number.name if number else ""
        needs_lost_rank = isinstance(error, EndedError) and error.needs_lost_rank
        for channel in channels():
            if not is_first:
                channel.patience = min(channel.patience, 1.0)
                channel.send_log(records)
            channel.end(reason, may_return=may_return, signal=name, needs_lost_rank=needs_lost_rank)
        raise


class Watch:
    """Watches this host's ranks and its connections to other launchers.

    Args:
        ranks: this host's.
        channels: the first host's to all joiners, or a joiner's to the first host.
        is_first: whether this is the first host.
        silence: the seconds of silence after which a host is lost.
        say: prints a line.
    """

    def __init__(
        self,
        ranks: Ranks,
        channels: Sequence[Channel],
        is_first: bool,
        silence: float,
        say: Callable[[str], None],
    ):
        self._ranks, self._channels, self._is_first = ranks, list(channels), is_first
        self._mailbox = ranks.mailbox
        self._hosts = {channel: host for host, channel in enumerate(channels, start=1)}
        self._silence, self._say = silence, say
        self._running = list(channels)
        self._own_failure: EndedError | None = None
        self._restart: Again | Start | None = None
        self._has_asked = False
        self._silent: dict[Channel, float] = {}

    def run(self) -> Again | Start | None:
        """Watch until the ranks of all hosts have ended well, or must start again.

        Returns:
            None after a good end. For a restart, the first host gets the reason, and a joiner its
            new place.

        Raises:
            EndedError: the run has ended in any other way.
        """
        try:
            self._watch_to_end()
        except KeyboardInterrupt as stop:
            # Before the joiners are told, or their ranks' end could reach rank 0 sooner than this.
            if self._is_first:
                self._ranks.stop(stop)
            raise
        return self._restart

    def _watch_to_end(self) -> None:
        try:
            self._watch()
        except EndedError as error:
            is_own = error is self._own_failure
            has_work = self._is_first and self._hosts and self._mailbox.started.exists()
            # Another rank of this host may notice a lost joiner before this launcher does.
            if not has_work or (is_own and not self._ranks.first_runs):
                raise
            self._go_on_alone(error)
            if is_own:
                raise

    def _go_on_alone(self, error: EndedError) -> None:
        """Only the ranks know whether they still need the others. If so, they save and fail."""
        self._mailbox.alone.write(str(error))
        log.said(str(error))
        for channel in self._channels:
            channel.end(str(error))
        self._say(f"{error}\nthis machine finishes alone if the training is over, or else saves")
        if not self._ranks.finish_alone():
            failure = self._ranks.failure()
            error.exit_code = failure.exit_code if failure else 1
            raise error

    def _go_on_without(self, channel: Channel, error: EndedError) -> None:
        """Rank 0 says so on this host, since it knows which samples are left out."""
        reason = str(error)
        self._ranks.go_on_without(self._hosts[channel], error)
        log.said(reason)
        self._running.remove(channel)
        self._channels.remove(channel)
        self._silent.pop(channel, None)
        channel.end(f"the run has gone on without this machine, because {reason}")
        self._tell_joiners(f"the run goes on without {channel.peer}, because {reason}")

    def _watch(self) -> None:
        signed, reported = 0.0, False
        for channel in self._channels:
            channel.heard = time.monotonic()
        while self._running or not self._ranks.done:
            for channel in list(self._running):  # one that is done may leave
                try:
                    self._listen(channel)
                except EndedError as error:
                    if not self._ranks.can_go_on:
                        raise
                    self._go_on_without(channel, error)
            self._check_ranks()
            if self._restart is not None:
                return
            are_done = self._ranks.done
            records = log.follow()
            if not self._is_first:
                self._channels[0].send_log(records)
            if not self._is_first and not reported and are_done:
                self._channels[0].send(Done())
                reported = True
                self._say("this machine has done its part, and may leave")
            if time.monotonic() - signed > _SIGN_EVERY:
                signed = time.monotonic()
                self._send_all(Alive())
            time.sleep(_TURN)
        log.follow()
        if self._is_first:
            self._send_all(Done())

    def _check_ranks(self) -> None:
        if self._restart is not None or self._has_asked or not (failure := self._ranks.failure()):
            return
        if self._mailbox.trial.exists() and self._may_restart:
            again = Again(reason=failure.message.replace(" failed: ", ": ", 1))
            if self._is_first:
                self._restart = again
            else:
                self._channels[0].send(again)
                self._has_asked = True
            return
        error = self._own_failure = EndedError(failure.message, failure.needs_lost_rank)
        error.exit_code = failure.exit_code
        raise error

    @property
    def _may_restart(self) -> bool:
        return len(self._running) == len(self._hosts)  # a host that is done may have left

    def _listen(self, channel: Channel) -> None:
        now = time.monotonic()  # before the poll, or this host's own sleep would count as silence
        while (message := channel.poll()) is not None:
            if isinstance(message, Note):
                self._say(message.text)
            elif isinstance(message, Start) and not self._is_first:
                self._restart = message
                return
            # A request may cross the answer to another host's.
            elif isinstance(message, Again) and self._is_first and not self._mailbox.is_restarted:
                if not self._may_restart:
                    raise EndedError(printable(message.reason))
                self._restart = self._restart or Again(reason=printable(message.reason))
            elif isinstance(message, Done) and channel in self._running:
                self._running.remove(channel)
                return
        silent = now - channel.heard
        if silent > self._silence:
            raise EndedError(
                f"{channel.peer} has been silent for {self._silence:g} s: its link is down, or it "
                "sleeps. --silence on the first host allows more"
            )
        if silent > NOTICE and channel not in self._silent:
            self._silent[channel] = channel.heard
            left = self._silence - NOTICE
            self._notify(
                f"{channel.peer} has been silent for {NOTICE:g} s. The run goes on "
                + (
                    f"without it, unless it is back within {left:g} s"
                    if self._ranks.can_go_on
                    else f"if it is back within {left:g} s"
                )
            )
        elif silent < NOTICE and channel in self._silent:
            self._notify(
                f"{channel.peer} is back after {channel.heard - self._silent.pop(channel):.0f} s",
                channel,
            )

    def _notify(self, text: str, concerned: Channel | None = None) -> None:
        self._say(text)
        log.said(text)
        self._tell_joiners(text, concerned)

    def _tell_joiners(self, text: str, concerned: Channel | None = None) -> None:
        for channel in self._running if self._is_first else ():
            if channel is not concerned and channel not in self._silent:
                with contextlib.suppress(EndedError):  # `_listen` finds that, and the reason
                    channel.send(Note(text=text))

    def _send_all(self, message: Alive | Done) -> None:
        for channel in self._channels:
            if channel not in self._running:
                channel.patience = 0.0  # it may sleep, and take nothing more
            with contextlib.suppress(EndedError):  # `_listen` finds that, and the reason
                channel.send(message)
