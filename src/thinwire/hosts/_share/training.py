"""One shared training: that of this process, with the joiners who wait for it or take part."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from thinwire._base import log
from thinwire._base.began import seconds_since_import
from thinwire._base.importing import when_imported
from thinwire._base.printing import say
from thinwire._base.system.sockets import keep_alive
from thinwire.errors import InputError, ThinwireError
from thinwire.hosts._cards import Device
from thinwire.hosts._channel import PATIENCE, Channel, EndedError, LeftError, LostError
from thinwire.hosts._files.bundle import Bundle
from thinwire.hosts._files.file_list import FileList
from thinwire.hosts._files.interfaces import has_imported_gui, running_interface
from thinwire.hosts._files.leftovers import needs_reading, removed_here
from thinwire.hosts._files.sending import ANSWER, hand_out, host_name
from thinwire.hosts._meeting.lobby import Lobby
from thinwire.hosts._messages import IS_OVER, MAY_WORK, Done, Hello, Help, Note, Ready
from thinwire.hosts._ranks.pause import Pause
from thinwire.hosts._ranks.ranks import reads_utf8, seed_in
from thinwire.hosts._share.arguments import without_secrets
from thinwire.hosts._share.local import LocalDevices
from thinwire.run._unedited.children import keep_accelerate_here
from thinwire.run.program import Program
from thinwire.share._joiner.place import Line, Place, find_places, line_of, script_frames
from thinwire.share._settings import Sharing
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.invitation import Kind
from thinwire.wire._invitations.invited import Purpose
from thinwire.wire.keys import Keys

_TURN = 0.2

_FAREWELL = 2.0
"""Seconds for which the end of the script waits for joiners to be told."""

_RETURN = 5.0
"""Seconds for which it waits for those that are on their way back from a child's training."""


@dataclass(frozen=True, kw_only=True)
class Inviting:
    """The command line of `thinwire share`. The fields from `send` on are those of `Hosting`.

    Args:
        command: The program and its arguments.
        settings: How the training is shared.
        coded: Whether the hosts compute coded parts.
        devices: Those of `--devices`, the script's first.
        log_file: The host's log, for the other processes that may train.
    """

    command: Sequence[str]
    settings: Sharing
    coded: bool = False
    devices: Sequence[Device] = ()
    log_file: str = ""
    send: Sequence[str] | None = ()
    listen: Address | None = None
    addresses: Sequence[str] = ()
    interface: str | None = None
    pair: bool = False

    def lobby(self, taken_over: tuple[Keys, socket.socket] | None = None) -> Lobby:
        """Open the port, or go on with what `Lobby.pause` has returned in another process."""
        return Lobby(Kind.SHARE, self.listen, self.addresses, self.interface, self.pair, taken_over)


class UnsharedError(Exception):
    """A training can't be shared. The text says why, and what would help."""


def unshared_line(name: str, reason: object) -> str:
    """What the user reads when such a training begins."""
    return f"thinwire: {name} trains on {host_name()} alone: {reason}"


def _engine(coded: bool) -> Any:
    if coded:
        from thinwire.share._coded.hosts import CodedFirstHost

        return CodedFirstHost
    from thinwire.share._first import FirstHost

    return FirstHost


class Training:
    """The script has the main thread, and each joiner has threads of the lobby.

    Args:
        request: Its command is the one that this process runs.
        claim: Called at the first training pass, to reserve the port for this process. It calls
            `open` unless that was done before, or raises an `UnsharedError`.

    Attributes:
        trains: Whether the training has begun, and is shared.
        is_elsewhere: Whether another process has the port, so that joiners must call again.
        returning: The number of joiners that are on their way from another process's training.
        local: The script's device, and the joiners on this PC's others.
        num_guests: The number of joiners that were told of the end.
    """

    def __init__(self, request: Inviting, claim: Callable[[], None]):
        self.trains = False
        self.is_elsewhere = False
        self.returning = 0
        self.num_guests = 0
        self._request = request
        self._claim = claim
        self._program = Program.of(request.command)
        self._files = FileList(
            request.command, request.send, request.settings.out, is_quiet=bool(request.devices)
        )
        self.local = LocalDevices(
            request.devices,
            request.command,
            request.coded,
            self._files.reads,
            self._on_local_failure,
        )
        # With three devices and --hosts 2, either local joiner ends the wait.
        self._num_spare = len(request.devices[1:]) - request.settings.num_awaited
        self._counting = threading.Lock()
        self._hash_seed = seed_in("PYTHONHASHSEED")
        self._number = 0
        self._lobby: Lobby
        self._is_refused = False
        self._is_quiet = False
        self._starts_early = False
        self._built_at: list[Line] | None = None
        self._places: list[Place] = []
        self._hooks = contextlib.ExitStack()
        self._over = threading.Event()
        self._farewell = Done()
        self._tickets: set[object] = set()
        self._guests: list[Channel] = []
        self._attended: list[Channel] = []
        self._pause = Pause(host_name(), lambda: self._attended, is_first=True, effect="")
        self._signals = contextlib.ExitStack()
        self._settings = replace(
            request.settings,
            program=self._program.name,
            arguments=without_secrets(self._program.arguments),
        )
        self._first = _engine(request.coded)(
            self._settings, host_name(), self._say, self._on_training
        )

    def watch(self, starts_early: bool) -> None:
        """Call this before the script's first line.

        With `starts_early`, joiners that come before the training may begin with their scripts.
        """
        log.hide_answers()
        self._signals.enter_context(self._pause.handling())
        self.local.take_own()
        keep_accelerate_here()
        self._first.__enter__()
        self._files.reads.start()
        self._starts_early = starts_early and not self._request.coded
        when_imported("torch", self._watch_models)

    def open(self, lobby: Lobby, number: int) -> None:
        """Admit joiners. `number` tells this training from the run's others."""
        self._lobby = lobby
        self._number = number
        lobby.training = max(lobby.training, number)
        lobby.open(self)
        if self._starts_early:
            self.local.start(lobby, number)

    def note_start(self) -> None:
        """Call this last before the script's first line, so that the summary counts the start."""
        if not self._request.coded:
            self._first.note_start(seconds_since_import())

    def stop(self, error: BaseException | None, is_only: bool) -> None:
        """Have the engine conclude. With `is_only`, it also says if nothing has trained."""
        self._is_quiet = self._is_refused or not (self.trains or is_only)
        self._files.close()
        log.follow()  # a local joiner's last error is named before the summary
        if not self._is_refused:
            self._first.__exit__(error and type(error), error, None)

    def dismiss(self, error: BaseException | None, has_next: bool) -> None:
        """Tell the joiners of the end. Blocks.

        With `has_next` they call again, so the lobby must be paused, for another process.
        """
        if threading.current_thread() is threading.main_thread():  # any thread may call `exec`
            self._signals.close()
        self._files.reads.stop()
        self._farewell = Done(
            has_next=has_next, failure=_failure(error), is_interrupted=_is_ctrl_c(error)
        )
        self.num_guests = len(self._guests)
        self._over.set()
        self.local.close()
        began = time.monotonic()
        with contextlib.suppress(KeyboardInterrupt):
            while time.monotonic() - began < (_RETURN if self.returning > 0 else _FAREWELL):
                if not self._guests and self.returning <= 0:
                    break
                time.sleep(0.01)

    def welcome(self, channel: Channel, hello: Hello) -> None:
        """See `Run`."""
        channel.peer = self._lobby.name_for(hello)
        if not hello.is_back:
            say(f"{channel.peer} has connected")
        self._files.reads.ignore_thread()
        self._first.expect_joiner()
        self._files.speak()
        self._guests.append(channel)
        self.returning -= hello.is_back
        try:
            if self._await_files(channel, hello):
                coded = self._request.coded
                bundle = None if coded else self._files.current(needs_files=not hello.has_script)
                self._start(channel, hello, bundle)
                if not self._attend(channel, hello):
                    return
            channel.send(self._farewell if self._over.is_set() else Done(has_next=True))
            channel.await_close(_TURN)
        except ThinwireError as error:
            if not isinstance(error, LostError):
                self._on_departure(channel, hello, error)
            raise
        finally:
            self._guests.remove(channel)

    def serve(self, sock: ssl.SSLSocket, purpose: int) -> None:
        """See `Run`."""
        if purpose not in (Purpose.WORK, Purpose.FAREWELL):
            return
        channel = Channel(sock, "a joiner", PATIENCE)
        hello = channel.receive(Hello)
        channel.peer = self._lobby.name_for(hello)
        if purpose == Purpose.FAREWELL:
            self._attend(channel, hello)
        elif hello.training != self._number:  # its script has built another training's model
            channel.write(IS_OVER)
        elif self.trains and not self._over.is_set():
            channel.write(MAY_WORK)  # the joiner waits for this, so nothing was read ahead
            sock.settimeout(None)
            keep_alive(sock, PATIENCE)
            self._first.serve(sock, channel.peer)

    def _say(self, text: str) -> None:
        if not self._is_quiet:
            say(text)

    def _watch_models(self, torch: Any) -> None:
        def note(*_: object) -> None:
            self._built_at = list(map(line_of, script_frames()))

        hook = torch.nn.modules.module.register_module_parameter_registration_hook(note)
        self._hooks.callback(hook.remove)

    def _on_training(self) -> None:
        self._hooks.close()
        self._files.reads.stop()
        if self._program.tool is None:
            self._places = find_places(self._built_at or [])
        try:
            self._refuse_interface()
            self._claim()
        except UnsharedError as error:
            self._train_alone(error)
            if self._request.devices:
                self.local.advise()
            return
        self.trains = True
        self._pause.effect = "the training is paused on all PCs"
        self.local.advise()
        self.local.start(self._lobby, self._number)
        self.local.release()
        if self._request.coded:
            self._files.listed.set()
        else:
            threading.Thread(target=self._files.fill, daemon=True).start()

    def _refuse_interface(self) -> None:
        sends_program = self._request.send is not None and not self._request.coded
        if sends_program and (package := running_interface()):
            raise UnsharedError(
                f"the training runs inside the process of a GUI or server ({package}), which no "
                "joiner may run. Giving `thinwire share` the training as a script or a notebook "
                "would help"
            )

    def _train_alone(self, reason: UnsharedError) -> None:
        if self._request.coded:
            raise InputError(f"--coded can't train without joiners, and {reason}")
        say(unshared_line(self._program.name, reason))
        self.local.stop()
        self._is_refused = True
        self._is_quiet = True
        # The engine is about to wait for the machines of these settings, which are our own copy.
        vars(self._settings).update(hosts=1, parts=None)

    def _await_files(self, channel: Channel, hello: Hello) -> bool:
        """False if the script ends first, or another process trains."""
        # One that calls again may have met a file which the script is still writing.
        may_start = self._starts_early and hello.ticket not in self._tickets
        self._tickets.add(hello.ticket)
        may_start = may_start and not self._start_early(channel, hello, is_any_program=False)
        if not (self.trains or self._number or self._over.is_set()):
            self._explain_wait(channel, hello)
        while not (self._over.is_set() or self.is_elsewhere):
            if self._files.listed.wait(_TURN):
                return not self._over.is_set()
            channel.poll()
            if may_start and self._built_at is not None and not has_imported_gui():
                may_start = False
                self._start_early(channel, hello, is_any_program=True)
        return False

    def _explain_wait(self, channel: Channel, hello: Hello) -> None:
        name = self._lobby.name
        if not hello.is_back:
            channel.send(Note(text=f"waiting until {name}'s script begins to train"))
        elif self._lobby.training:
            channel.send(Note(text=f"waiting for {name}'s next training"))

    def _start_early(self, channel: Channel, hello: Hello, is_any_program: bool) -> bool:
        if self.trains or self.is_elsewhere or not (early := self._files.early(is_any_program)):
            return False
        self._start(channel, hello, early)
        return True

    def _start(self, channel: Channel, hello: Hello, bundle: Bundle | None) -> None:
        files = self._files
        leftovers = []
        is_early = imports_only = False
        if bundle is not None:
            hand_out(channel, hello, bundle, self._lobby.name, say, files.root, self._number)
            leftovers = channel.receive(Ready, ANSWER).leftovers
            if is_early := bundle.is_early:
                if needs_reading(leftovers, files.root):
                    return  # which would look like the script's own, and so select those files
                # Two scripts on one PC might download or unpack into one place at the same time.
                imports_only = channel.is_local or bundle.may_grow or not bundle.trains_itself
            else:
                say(f"{channel.peer} starts {self._program.name}")
        message = Help(
            name=channel.peer,
            coded=self._request.coded,
            removed=removed_here(leftovers, files.root, is_new=files.reads.is_new),
            hash_seed=self._hash_seed,
            utf8=reads_utf8(),
            is_early=is_early,
            imports_only=imports_only,
            training=self._number,
            is_rank=bool(self._number) and "RANK" in os.environ,
            places=[] if hello.has_script else self._places,
        )
        channel.send(message)

    def _attend(self, channel: Channel, hello: Hello) -> bool:
        """Print what a joiner's launcher says, until the run is over. False if it is gone first."""
        self._attended.append(channel)
        try:
            while not self._over.wait(_TURN):
                if isinstance(message := channel.poll(), Note):
                    say(message.text[:4000])
                if channel.paused_by:
                    # It connects again after `fg`, so no late answer is taken for its speed.
                    self._first.drop(channel.peer, "it is paused")
        except LostError:
            return False  # the training has connections of its own, and tells of their loss
        except EndedError as error:
            log.said(str(error))
            say(str(error))
            self._on_departure(channel, hello, error)
            return False
        finally:
            self._attended.remove(channel)
        return True

    def _on_departure(self, channel: Channel, hello: Hello, error: ThinwireError) -> None:
        """A joiner's `join` has ended. One that its user has stopped is still waited for."""
        self._lobby.forget(hello)
        if not isinstance(error, LeftError) and self._num_spare < 0:
            self._first.stop_expecting(channel.peer)

    def _on_local_failure(self, name: str) -> None:
        with self._counting:
            self._num_spare -= 1
            if self._num_spare < 0:
                self._first.stop_expecting(name)


def _is_ctrl_c(error: BaseException | None) -> bool:
    """A program in another process tells it by its exit code."""
    if isinstance(error, SystemExit):
        return error.code == 128 + signal.SIGINT
    return isinstance(error, KeyboardInterrupt)


def _failure(error: BaseException | None) -> str:
    """What joiners are told of the error that has ended the script; "" for a good end."""
    if _is_ctrl_c(error):
        return f"{host_name()} was stopped by Ctrl-C"
    if error is None or (isinstance(error, SystemExit) and not error.code):
        return ""
    return f"the script has failed on {host_name()}, which shows the error"
