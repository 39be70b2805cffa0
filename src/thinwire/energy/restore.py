"""Clocks and power limits outlive the process that set them: here they are always put back.

Before anything is set, a file says what was there. Whoever holds the file's lock may set; the
kernel takes the lock from a process that dies, however it dies. A watchdog waits for that lock and
then puts back what the file still names. If it is killed too, the next start does so.

Only what a sweep has set is put back, and only while nobody else has replaced it.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn, NotRequired, TypedDict

from thinwire._base.interrupts import handling
from thinwire._base.system.files import lock, state_folder
from thinwire._base.system.signals import ENDINGS, unignored_endings
from thinwire.energy.control import ClockControl, Control, ControlError, controls_of_uuid
from thinwire.errors import InputError

_BOOT = Path("/proc/sys/kernel/random/boot_id")


class _Entry(TypedDict):
    """What the file holds for one control.

    Attributes:
        uuid: The device's.
        what: See `Control`.
        former: The result of `Control.former` before the sweep. None if a setting can't be read.
        values: The last two values that the sweep has begun to set. One of them is in force. Files
            up to version 0.12.0 lack them.
    """

    uuid: str
    what: str
    former: Any
    values: NotRequired[list[int]]


def state_file() -> Path:
    """Where it is written down for this user what must be put back."""
    return state_folder() / "clocks.json"


def restore_leftovers(file: Path) -> int:
    """Put back what a process that was killed has left, and say for how many devices.

    Raises:
        ControlError: another process is setting clocks now, or some can't be put back.
    """
    with _locked(file) as handle:
        return _put_back(handle, is_late=True)


@contextmanager
def restored(controls: Sequence[Control], file: Path) -> Iterator[Callable[[int], None]]:
    """Whatever ends the block, or the process, the controls are as before.

    Args:
        controls: that the block may set.
        file: see `state_file`.

    Yields:
        A function that sets all controls to a value. A control that it hasn't set is never touched.

    Raises:
        ControlError: as `restore_leftovers`, which is done first; or a control can't be set, or
            somebody else has changed it.
    """
    uuids = [control.device.uuid for control in controls]
    with ExitStack() as stack:
        handle = stack.enter_context(_locked(file))
        _put_back(handle, is_late=True, uuids=uuids)
        others = _read(handle)
        entries = [
            _Entry(uuid=control.device.uuid, what=control.what, former=control.former(), values=[])
            for control in controls
        ]

        def set_all(value: int) -> None:
            for control, entry in zip(controls, entries, strict=True):
                _set(control, entry, value, save=lambda: _write(handle, others + entries))

        watchdog = _start_watchdog(file)
        stack.callback(watchdog.wait)
        stack.callback(handle.close)  # lets the watchdog go
        stack.enter_context(handling(dict.fromkeys(unignored_endings(), _exit_at_signal)))
        try:
            yield set_all
        finally:
            # Nothing interrupts this; what comes meanwhile is forgotten, for the end is near.
            with handling(dict.fromkeys((signal.SIGINT, *ENDINGS), signal.SIG_IGN)):
                _put_back(handle, is_late=False, uuids=uuids)


def _set(control: Control, entry: _Entry, value: int, save: Callable[[], None]) -> None:
    """Note the value in the file first, since the process may die at any moment."""
    earlier = entry.get("values", [])
    is_readable = entry["former"] is not None
    if is_readable:
        is_untouched = (
            control.holds(earlier[-1]) if earlier else control.former() == entry["former"]
        )
        if not is_untouched:
            entry["values"] = []
            save()
            raise ControlError(_changed(control))
    entry["values"] = [*earlier[-1:], value]
    save()
    try:
        control.set(value, entry["former"])
    except ControlError:
        if not is_readable:  # or the restoring would remove a lock that was never ours
            entry["values"] = earlier
            save()
        raise


def watch(file: Path) -> None:
    """What the watchdog does: wait for the end of the process that holds the lock."""
    for each in (signal.SIGINT, *ENDINGS):
        signal.signal(each, signal.SIG_IGN)
    with open(file, "r+", encoding="utf-8") as handle:
        print("ready", flush=True)
        lock(handle.fileno(), wait=True)
        try:
            _put_back(handle, is_late=False)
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
        file.touch()
        handle = open(file, "r+", encoding="utf-8")  # noqa: SIM115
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


def _put_back(handle: Any, is_late: bool, uuids: Sequence[str] | None = None) -> int:
    """Restore and forget what the file names. A device that fails doesn't hold up the others.

    Args:
        handle: of the locked file.
        is_late: whether the sweep has ended some time ago, and not just now.
        uuids: the devices whose failures are raised; None: all. A GPU that is lost for good must
            not stop the sweeps of the others.
    """
    count, remaining, problems = 0, [], []
    for entry in _read(handle):
        if entry.get("values") == []:
            continue
        try:
            [control] = controls_of_uuid(entry["what"], entry["uuid"])
            if entry["former"] is not None and control.former() == entry["former"]:
                continue
            if _is_replaced(control, entry, is_late):
                problem = _changed(control)
            else:
                control.restore(entry["former"])
                count += 1
                continue
        except ControlError as error:
            remaining.append(entry)
            problem = str(error)
        if uuids is None or entry["uuid"] in uuids:
            problems.append(problem)
    _write(handle, remaining)
    if problems:
        raise ControlError("; ".join(problems))
    return count


def _is_replaced(control: Control, entry: _Entry, is_late: bool) -> bool:
    """Whether somebody else has set the device since the sweep did."""
    if "values" not in entry:
        return False
    # A clock's lock can only be guessed, and a wrong guess would leave ours. Directly after the
    # sweep, that is the greater risk.
    if entry["former"] is None and not is_late:
        return False
    return not any(control.holds(value) for value in entry["values"])


def _changed(control: Control) -> str:
    text = (
        f"{control.device.name}: somebody else seems to have changed its {control.what} setting "
        "since the sweep began, so it is left as it is"
    )
    if isinstance(control, ClockControl):
        text += ". If nobody has, unlock it: sudo nvidia-smi -rgc -i " + control.device.uuid
    return text


def _read(handle: Any) -> list[_Entry]:
    handle.seek(0)
    with suppress(ValueError):  # half a text: it was killed before it set anything
        state = json.loads(handle.read())
        if state["boot"] == _boot():
            return state["devices"]
    return []


def _write(handle: Any, entries: Sequence[_Entry]) -> None:
    """In one write over the old text, so that a kill never leaves the file without its entries."""
    if entries:
        size = os.fstat(handle.fileno()).st_size
        handle.seek(0)
        handle.write(json.dumps({"boot": _boot(), "devices": entries}).ljust(size))
    else:
        handle.truncate(0)
    handle.flush()
    os.fsync(handle.fileno())


def _boot() -> str:
    """A restart of the machine puts everything back by itself."""
    return _BOOT.read_text("utf-8") if _BOOT.exists() else ""


def _exit_at_signal(number: int, frame: FrameType | None) -> NoReturn:
    """What would end the process at once ends the block instead."""
    raise SystemExit(128 + number)
