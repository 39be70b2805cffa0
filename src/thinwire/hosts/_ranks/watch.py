"""While the ranks train: signs of life between the launchers, pauses, lost joiners, and the end."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import FrameType
from typing import NamedTuple, Protocol

from thinwire._base import log
from thinwire._base.interrupts import handling
from thinwire._base.printing import printable
from thinwire._base.system.signals import unignored_endings
from thinwire.errors import ThinwireError
from thinwire.hosts._channel import Channel, EndedError, LeftError, LostError, SilentError
from thinwire.hosts._files.listing import counted
from thinwire.hosts._messages import Advice, Again, Alive, Done, Failed, Halt, Note, Start, Weights
from thinwire.hosts._ranks.pause import Pause
from thinwire.hosts._ranks.ranks import OF_RANKS, Ranks, TerminatedError, signal_behind
from thinwire.run._unedited._mailbox import MAX_ERROR, TIME_TO_SAVE
from thinwire.run._unedited.restarts._fallback import Fallback

NOTICE = 10.0
"""Seconds of silence after which the user is told."""

TRUST = "each machine of the run trusts the others with running code"

UNENCRYPTED = (
    "with --no-tls the training's traffic is not encrypted, and the ports of gloo and NCCL accept "
    "any caller: use a trusted network or a VPN"
)

_TURN = 0.05
_SIGN_EVERY = 1.0

_QUIET_WAIT = 3.0
"""Seconds for which a joiner waits for the first host's last note without saying so."""

_CONSULTING = 5.0
"""Seconds for which a failed joiner waits to hear whether it lacks a file."""

TOGETHER_AGAIN = (
    "To train on all machines again, stop the run on {first}, start it again so that the script "
    "resumes from its checkpoint, and join with the new invitation"
)


def describe_start(start: Start) -> str:
    """The line that says who takes part."""
    hosts = zip(start.names, start.processes, start.devices, strict=True)
    return "starting " + ", ".join(
        f"{counted(count, 'rank')} on {name} ({devices})" for name, count, devices in hosts
    )


class Setback(NamedTuple):
    """Why the first host ends all ranks before the run is over.

    Attributes:
        error: That of the rank.
        fallback: The restart that it asks for. Without one, only further files can help.
        lacking: What the user is to be asked to send.
    """

    error: str
    fallback: Fallback | None
    lacking: Sequence[Path] = ()


class Files(Protocol):
    """What the first host knows of the files that its joiners lack."""

    def lacking(self, error: str, channel: Channel | None, may_guess: bool) -> list[Path]:
        """What to ask the user about after the error of this joiner, or of all ranks.

        Without `may_guess`, only the paths in the error count.
        """
        ...

    def advice(self) -> str:
        """The sentences for an error."""
        ...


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
        first_answers: on a joiner, calls the first host anew, and returns whether it is there.
        files: Given on the first host.
    """

    def __init__(
        self,
        ranks: Ranks,
        channels: Sequence[Channel],
        is_first: bool,
        silence: float,
        say: Callable[[str], None],
        first_answers: Callable[[], bool] = lambda: False,
        files: Files | None = None,
    ):
        self._ranks, self._channels, self._is_first = ranks, list(channels), is_first
        self._mailbox = ranks.mailbox
        self._hosts = {channel: host for host, channel in enumerate(channels, start=1)}
        self._silence, self._say = silence, say
        self._running = list(channels)
        self._own_failure: EndedError | None = None
        self._restart: Setback | Halt | None = None
        self._files = files
        self._ending: set[Channel] = set()
        self._has_asked = False
        self._has_ended_well = False
        self._silent: dict[Channel, float] = {}
        self._first_answers = first_answers
        self._are_weights_lost = False
        self._longest_stalls: dict[int, float] = {}
        effect = "the run is paused" + " on all machines" * bool(channels)
        self._pause = Pause(ranks.own_name, lambda: self._channels, is_first, effect)

    def run(self) -> Setback | Halt | None:
        """Watch until the ranks of all hosts have ended well, or must start again.

        Returns:
            None after a good end. For a restart, the first host gets the reason, and a joiner the
            first host's word.

        Raises:
            EndedError: the run has ended in any other way.
        """
        try:
            with self._pause.handling():
                self._watch_to_end()
        except KeyboardInterrupt as stop:
            # Before the joiners are told, or their ranks' end could reach rank 0 sooner than this.
            if self._is_first:
                self._ranks.stop(stop)
                self._tell_of_weights(are_lost=False)
            raise
        if self._is_first and self._has_ended_well:
            if shortfall := self._ranks.folder.shortfall():
                raise EndedError(
                    f"the training has ended, but its results aren't whole: {shortfall}"
                )
            self._send_all(Done())
        return self._restart

    def _watch_to_end(self) -> None:
        try:
            with self._pause.following():
                self._watch()
        except EndedError as error:
            if not (self._hosts and self._mailbox.started.exists()):
                raise
            if not self._is_first:
                self._rescue_if_lost(error)
                raise
            self._tell_of_weights(are_lost=self._ranks.first_was_killed)
            is_own = error is self._own_failure
            # Another rank of this host may notice a lost joiner before this launcher does.
            if is_own and not self._ranks.first_runs:
                raise
            self._go_on_alone(error)
            if is_own:
                raise

    def _rescue_if_lost(self, error: EndedError) -> None:
        is_cut_off = isinstance(error, LostError)
        is_dropped = is_cut_off and self._first_answers()
        if self._are_weights_lost or (is_cut_off and not is_dropped):
            self._ranks.rescue()
        else:
            self._mailbox.rescue.write()
        if is_dropped:
            # This machine has slept, and has missed the word that it was dropped.
            first = self._ranks.names[0]
            advice = TOGETHER_AGAIN.format(first=first)
            raise EndedError(f"{error}, and {first} runs on without this machine. {advice}")

    def _tell_of_weights(self, are_lost: bool) -> None:
        """The first host is about to end the run; see `Weights`."""
        if not self._mailbox.started.exists():
            return
        for channel in self._channels:
            channel.patience = min(channel.patience, 1.0)
        self._send_all(Weights(are_lost=are_lost))
        self._ranks.at_end = self._tell_where_saved

    def _tell_where_saved(self) -> None:
        if (paths := self._mailbox.saved.read()) is None:
            return
        # A script may write to a buffer, or give its file another name afterwards.
        places = " and ".join(path for path in paths if os.path.exists(path))
        text = f"the weights are saved on {self._ranks.names[0]}, "
        self._send_all(Note(text=text + (f"in {places}" if places else "by the script itself")))

    def _await_where_saved(self) -> None:
        """Print the first host's last note, unless it closes the connection without one. Blocks."""
        channel = self._channels[0]
        began = time.monotonic()
        has_said = False
        with contextlib.suppress(LostError):
            while (waited := time.monotonic() - began) < TIME_TO_SAVE + _QUIET_WAIT:
                try:
                    message = channel.poll()
                except LostError:
                    raise
                except EndedError:  # the first host may say twice why it ends
                    continue
                if isinstance(message, Note):
                    self._say(message.text)
                    return
                if waited > _QUIET_WAIT and not has_said:
                    has_said = True
                    self._say(f"waiting to hear whether {channel.peer} has saved the weights")
                time.sleep(_TURN)

    def _go_on_alone(self, error: EndedError) -> None:
        """Only the ranks know whether they still need the others. If so, they save and fail."""
        self._mailbox.alone.write(str(error))
        log.said(str(error))
        for channel in self._channels:
            channel.end(str(error))
            self._ranks.folder.drop(self._hosts[channel])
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
        self._ending.discard(channel)
        advice = TOGETHER_AGAIN.format(first=self._ranks.names[0])
        channel.end(f"the run has gone on without this machine, because {reason}. {advice}")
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
            self._pause.update()
            if self._pause.is_on:
                time.sleep(_TURN)
                continue
            are_done = self._ranks.done
            records = log.follow()
            if not self._is_first:
                self._channels[0].send_log(records)
            if not self._is_first and not reported and are_done and self._ranks.folder.finish():
                self._channels[0].send(Done())
                reported = True
                self._pause.effect = ""  # the first host listens no more
                self._say("this machine has done its part, and may leave")
            if time.monotonic() - signed > _SIGN_EVERY:
                signed = time.monotonic()
                self._send_all(Alive())
                self._check_stalls()
            time.sleep(_TURN)
        log.follow()
        self._has_ended_well = True

    def _check_ranks(self) -> None:
        # A joiner that is about to give its error has probably caused this host's.
        is_decided = self._restart is not None or self._has_asked or self._ending
        if is_decided or not (failure := self._ranks.failure()):
            return
        reason = (self._ranks.first_failure() or failure).message
        fallback = self._mailbox.wanted_restart(reason.replace(" failed: ", ": ", 1))
        if fallback is not None and self._may_restart:
            if self._is_first:
                self._restart = Setback(reason, fallback)
            else:
                self._channels[0].send(Again(fallback=fallback))
                self._has_asked = True
            return
        if not (self._is_first or failure.needs_lost_rank):
            self._consult_first_host(reason)
            failure = self._ranks.failure() or failure
        elif OF_RANKS.search(reason) and (lacking := self._lacking("", None, may_guess=True)):
            self._restart = Setback(reason, None, lacking)
        if self._restart is not None:
            return
        error = self._own_failure = EndedError(failure.message, failure.needs_lost_rank)
        error.exit_code = failure.exit_code
        raise error

    def _consult_first_host(self, error: str) -> None:
        """Wait a moment for its advice, or for its word that the ranks may start again."""
        channel = self._channels[0]
        may_restart = not self._mailbox.no_restart.exists()
        until = time.monotonic() + _CONSULTING
        with contextlib.suppress(EndedError):  # this host's own error says more
            channel.send_log(log.follow())
            channel.send(Failed(error=error[: 2 * MAX_ERROR], may_restart=may_restart))
            while time.monotonic() < until:
                match channel.poll():
                    case Advice(text=text):
                        self._mailbox.advice.write(text)
                        return
                    case Halt() as halt:
                        self._restart = halt
                        return
                    case Note(text=text):
                        self._say(text)
                    case None:
                        time.sleep(0.01)

    def _on_failed(self, channel: Channel, failed: Failed) -> None:
        # A question stops the training, so a guess isn't enough if that could go on.
        lacking = self._lacking(failed.error, channel, may_guess=not self._ranks.can_go_on)
        if lacking and failed.may_restart:
            self._restart = Setback(printable(failed.error), None, lacking)
        elif self._files is not None:
            channel.send(Advice(text=self._files.advice()))
            self._ending.add(channel)

    def _lacking(self, error: str, channel: Channel | None, may_guess: bool) -> list[Path]:
        lacking = self._files.lacking(error, channel, may_guess) if self._files else []
        is_possible = self._may_restart and not (self._ending or self._mailbox.no_restart.exists())
        return lacking if is_possible and not self._ranks.has_trained_long else []

    def _check_stalls(self) -> None:
        """Name a host whose script keeps the others waiting. It may only be slow, as in each
        evaluation, so the line comes again only for a wait that is twice as long."""
        if not (stalls := self._mailbox.stalls.read()):
            return
        with contextlib.suppress(OSError):
            self._mailbox.stalls.remove()
        for rank, seconds, line, in_collective in stalls:
            host = self._ranks.host_of(rank)
            name = self._ranks.names[host]
            is_silent = any(channel.peer == name for channel in self._silent)
            # The first host speaks of the joiners, since only it knows the cure.
            is_told_here = self._is_first or (host == 0 and not self._silent)
            if is_silent or not is_told_here or seconds < 2 * self._longest_stalls.get(host, 0):
                continue
            self._longest_stalls[host] = seconds
            text = (
                f"the run has waited {seconds:.0f} s for the script on {name} (rank {rank})"
                + (f", which stands at {printable(line, lines=False)}" if line else "")
                + f". If it hangs, press Ctrl-C on {name}, and "
                + self._after_ctrl_c(host, in_collective)
            )
            if host:
                self._notify(text)
            else:
                self._say(text)
                log.said(text)

    def _after_ctrl_c(self, host: int, in_collective: bool) -> str:
        if host and self._ranks.can_go_on:
            doubt = ", unless the script's present collective needs its data"
            return "the run goes on without that machine" + (doubt if in_collective else "")
        if self._mailbox.can_save.exists():
            return f"the run ends with its weights saved on {self._ranks.names[0]}"
        return "the run ends"

    @property
    def _may_restart(self) -> bool:
        return len(self._running) == len(self._hosts)  # a host that is done may have left

    def _listen(self, channel: Channel) -> None:
        now = time.monotonic()  # before the poll, or this host's own sleep would count as silence
        while (message := channel.poll()) is not None:
            if isinstance(message, Note):
                self._say(message.text)
            elif isinstance(message, Weights) and not self._is_first:
                self._are_weights_lost = message.are_lost
                if not message.are_lost:
                    self._ranks.at_end = self._await_where_saved
            elif isinstance(message, Halt) and not self._is_first:
                self._restart = message
                return
            elif isinstance(message, Again) and self._is_first and self._restart is None:
                reason = printable(message.fallback.reason)
                if not self._may_restart or self._mailbox.no_restart.exists():
                    raise EndedError(reason)
                lacking = self._lacking(message.fallback.reason, channel, may_guess=False)
                self._restart = Setback(reason, message.fallback, lacking)
            elif isinstance(message, Failed) and self._is_first and self._restart is None:
                self._on_failed(channel, message)
            elif isinstance(message, Done) and channel in self._running:
                self._running.remove(channel)
                return
        silent = now - channel.heard
        if silent > self._silence or (self._pause.is_on and channel.is_cut_off(self._silence)):
            raise SilentError(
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

    def _send_all(self, message: Alive | Done | Note | Weights) -> None:
        for channel in self._channels:
            if channel not in self._running:
                channel.patience = 0.0  # it may sleep, and take nothing more
            with contextlib.suppress(EndedError):  # `_listen` finds that, and the reason
                channel.send(message)
