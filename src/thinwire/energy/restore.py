"""Clocks and power limits outlive the process that set them: here they are always put back.

Before anything is set, a file says what was there. Whoever holds the file's lock may set; the
kernel takes the lock from a process that dies, however it dies. A watchdog waits for that lock and
then puts back what the file still names. If it is killed too, the next start does so.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn

from thinwire._base.interrupts import handling
from thinwire._base.system.files import lock, state_folder
from thinwire._base.system.signals import ENDINGS, unignored_endings
from thinwire.energy.control import Control, ControlError, controls_of_uuid
from thinwire.errors import InputError

_BOOT = Path("/proc/sys/kernel/random/boot_id")


def state_file() -> Path:
    """Where it is written down for this user what must be put back."""
    return state_folder() / "clocks.json"


def restore_leftovers(file: Path) -> int:
    """Put back what a process that was killed has left, and say for how many devices.

    Raises:
        ControlError: another process is setting clocks now, or they can't be put back.
    """
    with _locked(file) as handle:
        return _put_back(handle)


@contextmanager
def restored(controls: Sequence[Control], file: Path) -> Iterator[None]:
    """Whatever ends the block, or the process, the controls are as before.

    Args:
        controls: that the block may set.
        file: see `state_file`.

    Raises:
        ControlError: as `restore_leftovers`, which is done first; or they may not be set at all.
    """
    with ExitStack() as stack:
        handle = stack.enter_context(_locked(file))
        _put_back(handle)
        formers = [{"uuid": c.device.uuid, "what": c.what, "former": c.former()} for c in controls]
        for control in controls:  # what may not be put back is never set
            control.restore(control.former())
        _write(handle, {"boot": _boot(), "devices": formers})
        watchdog = _start_watchdog(file)
        stack.callback(watchdog.wait)
        stack.callback(handle.close)  # lets the watchdog go
        stack.enter_context(handling(dict.fromkeys(unignored_endings(), _exit_at_signal)))
        try:
            yield
        finally:
            # Nothing interrupts this; what comes meanwhile is forgotten, for the end is near.
            with handling(dict.fromkeys((signal.SIGINT, *ENDINGS), signal.SIG_IGN)):
                _put_back(handle)


def watch(file: Path) -> None:
    """What the watchdog does: wait for the end of the process that holds the lock."""
    for each in (signal.SIGINT, *ENDINGS):
        signal.signal(each, signal.SIG_IGN)
    with open(file, "r+", encoding="utf-8") as handle:
        print("ready", flush=True)
        lock(handle.fileno(), wait=True)
        try:
            _put_back(handle)
        except ControlError as error:
            sys.exit(f"error: the clocks were not restored: {error}; try: thinwire energy restore")


def _start_watchdog(file: Path) -> subprocess.Popen[str]:
    code = "import sys, pathlib; from thinwire.energy.restore import watch; "
    process = subprocess.Popen(
        [sys.executable, "-c", f"{code}watch(pathlib.Path(sys.argv[1]))", str(file)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        encoding="utf-8",
        start_new_session=True,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
    )
    assert process.stdout is not None
    with process.stdout as answers:
        ready = answers.readline() == "ready\n"
    if not ready:
        raise ControlError(
            "the watchdog that restores the clocks didn't start, so nothing was changed"
        )
    return process


@contextmanager
def _locked(file: Path) -> Iterator[Any]:
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        handle = open(file, "a+", encoding="utf-8")  # noqa: SIM115
    except OSError as error:
        raise InputError(f"{file}: cannot be written: {error.strerror}") from None
    with handle:
        try:
            lock(handle.fileno())
        except BlockingIOError:
            raise ControlError(
                f"another process sets clocks or power limits now (it holds {file}): wait for it"
            ) from None
        except OSError as error:
            raise InputError(
                f"{file}: cannot be locked: {error.strerror}; set XDG_STATE_HOME to a local folder"
            ) from None
        yield handle


def _put_back(handle: Any) -> int:
    """What the file names is restored and then forgotten."""
    handle.seek(0)
    text = handle.read()
    devices = []
    with suppress(ValueError):  # half a text: it was killed before it set anything
        state = json.loads(text)
        devices = state["devices"] if state["boot"] == _boot() else []
    for device in devices:
        for control in controls_of_uuid(device["what"], device["uuid"]):
            control.restore(device["former"])
    _write(handle, None)
    return len(devices)


def _write(handle: Any, state: Any) -> None:
    handle.seek(0)
    handle.truncate()
    handle.write("" if state is None else json.dumps(state))
    handle.flush()
    os.fsync(handle.fileno())


def _boot() -> str:
    """A restart of the machine puts everything back by itself."""
    return _BOOT.read_text("utf-8") if _BOOT.exists() else ""


def _exit_at_signal(number: int, frame: FrameType | None) -> NoReturn:
    """What would end the process at once ends the block instead."""
    raise SystemExit(128 + number)
