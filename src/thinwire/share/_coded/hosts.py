"""Both ends of `thinwire share --coded`: the first host is a master, and joiners its workers."""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, Self

from thinwire._base import log, pauses
from thinwire._base.importing import when_imported
from thinwire.errors import InputError
from thinwire.share._coded.links import LAST_WORD, LINGER, Connections
from thinwire.share._errors import log_error
from thinwire.share._settings import Sharing
from thinwire.share._transport.link import Link

if TYPE_CHECKING:
    from thinwire.share._coded.training import CodedTraining
    from thinwire.share._script.watcher import Watcher

_MIN_HOSTS = 3
_MAX_ANSWER = 2**32


class CodedFirstHost:
    """Codes the wide layers of the script that runs inside its `with` block.

    Args:
        settings: Only `hosts` applies.
        name: This machine's name.
        say: Prints a line.
        on_training: Called at the script's first training pass, before the wait for joiners.

    Raises:
        InputError: there are too few hosts for a code, or a setting would have no effect.
    """

    def __init__(
        self,
        settings: Sharing,
        name: str,
        say: Callable[[str], object],
        on_training: Callable[[], object],
    ):
        for flag in ("parts", "bits", "delay", "local-norm", "out"):
            if getattr(settings, flag.replace("-", "_")):
                raise InputError(f"--{flag} has no effect with --coded; leave one of them out")
        if settings.hosts < _MIN_HOSTS:
            raise InputError(
                f"--coded needs --hosts {_MIN_HOSTS} or more: this machine, and at least two "
                "joiners, of which one may be late. With --hosts 4, each joiner does half the work"
            )
        self._settings = settings
        self._say = say
        self._on_training = on_training
        self._connections = Connections(say)
        self._training: CodedTraining | None = None
        self._watcher: Watcher | None = None
        self._over = False

    def __enter__(self) -> Self:
        # The script may set variables that torch reads at its import.
        when_imported("torch", self._watch)
        return self

    def _watch(self, _: object) -> None:
        from thinwire.share._script.watcher import Watcher

        if not self._over:
            self._watcher = Watcher(self._on_call, lambda backward, _: backward())

    def _on_call(self, model: Any, call: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        if self._training is None:
            from thinwire.share._coded.training import CodedTraining
            from thinwire.share._script.adapters import weights_of
            from thinwire.share._script.devices import describe_device

            self._on_training()
            log.note_environment(describe_device(next(weights_of(model)).device))
            self._training = CodedTraining(self._connections, self._settings.num_awaited, self._say)
        self._training.before_call(model, args, kwargs)
        return call(*args, **kwargs)

    def __exit__(self, *_: object) -> None:
        self._over = True
        if self._watcher is not None:
            self._watcher.close()
        self._connections.dismiss()
        if self._training is None:
            self._say("nothing was coded, because the script's own process trained no torch module")
        else:
            self._say(self._training.close())

    def serve(self, sock: socket.socket, name: str) -> None:
        """Take a joiner's connection. Blocks until it is over."""
        self._connections.serve(Link(sock, _MAX_ANSWER), name)

    def drop(self, name: str, reason: str) -> None:
        """End a joiner's connection, if it has one. It may connect again. For any thread."""
        for joiner in list(self._connections.by_rank.values()):
            if joiner.name == name:
                joiner.link.close(reason=reason)

    def expect_joiner(self) -> None:
        """A PC has connected. This engine waits for its joiners anyway."""

    def stop_expecting(self, name: str) -> None:
        """A joiner has failed for good, so a wait for it ends with an error. For any thread."""
        self._connections.stop_expecting(name)


class CodedJoiner:
    """A coded worker. It needs no script, so it serves and leaves before its `with` block begins.

    Args:
        connect: Makes a new connection to the first host, or raises if the run is gone.
        name: This machine's name.
        say: Prints a line.
        leave: Ends the process, with the reason if this machine can't take part.
    """

    def __init__(
        self,
        connect: Callable[[], socket.socket],
        name: str,
        say: Callable[[str], object],
        leave: Callable[[str | None], NoReturn],
    ):
        self._connect = connect
        self._say = say
        self._leave = leave

    def __enter__(self) -> Self:
        self._leave(self._work())

    def __exit__(self, *_: object) -> None:
        return None

    def _work(self) -> str | None:
        import torch

        from thinwire._base.devices import choose_device
        from thinwire.coded import serve_coded
        from thinwire.share._coded.comm import WorkerComm
        from thinwire.share._script.devices import describe_device

        device = choose_device("auto", 0)
        log.note_environment(describe_device(device))
        # Decoding would amplify the rounding of TF32, which convolutions use by default.
        without_tf32 = partial(torch.backends.cudnn.flags, enabled=True, allow_tf32=False)
        while True:
            link = Link(self._connect())
            paused_before = pauses.paused_seconds()
            comm = WorkerComm(link)
            self._say(f"multiplying coded blocks on {device}")
            try:
                with without_tf32() if device.type == "cuda" else nullcontext():
                    serve_coded(comm, device=device)
            except (RuntimeError, MemoryError) as error:
                log_error("computing coded blocks", error)
                reason = (
                    f"it can't compute its blocks on {device} ({type(error).__name__}: {error})"
                )
                link.post(LAST_WORD, reason.encode(errors="replace"))
                link.close(LINGER)
                return reason
            finally:
                link.close()
            if comm.dismissed:
                return None
            if pauses.paused_seconds() == paused_before:  # the first host drops a paused joiner
                self._say(f"lost the first host: {link.reason}. Connecting again")
