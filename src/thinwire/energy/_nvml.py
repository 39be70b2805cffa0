"""NVIDIA's management library through nvidia-ml-py, which is imported only where it is asked for.

Every failure is an `NVMLFailure` that says what to do.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib import import_module
from itertools import takewhile
from typing import Any, NamedTuple

from thinwire.energy.meter import Unmeasurable


class _Card(NamedTuple):
    handle: Any
    uuid: str
    model: str


class NVMLFailure(Unmeasurable):
    """A call failed.

    Args:
        message: the whole text for the user.
        refused: the process lacks a privilege.
        unsupported: the device or driver can't do it.
    """

    def __init__(self, message: str, *, refused: bool = False, unsupported: bool = False):
        super().__init__(message)
        self.refused = refused
        self.unsupported = unsupported


@dataclass(frozen=True)
class Library:
    """The loaded library.

    Args:
        module: pynvml.
    """

    module: Any

    def call(self, name: str, *arguments: Any) -> Any:
        """What a function of the library returns.

        Raises:
            NVMLFailure: it failed.
        """
        nvml = self.module
        try:
            return getattr(nvml, name)(*arguments)
        except AttributeError:
            text = f"nvidia-ml-py has no {name}: pip install -U nvidia-ml-py"
            raise NVMLFailure(text, unsupported=True) from None
        except nvml.NVMLError as error:
            missing = (nvml.NVML_ERROR_NOT_SUPPORTED, nvml.NVML_ERROR_FUNCTION_NOT_FOUND)
            raise NVMLFailure(
                f"{name}: {error}",
                refused=error.value == nvml.NVML_ERROR_NO_PERMISSION,
                unsupported=error.value in missing,
            ) from None

    def devices(self, visible: str | None = None) -> tuple[list[Device], list[str]]:
        """The GPUs that a process sees, and why others of them can't be opened.

        The driver also counts a GPU that is lost or forbidden. Such a GPU keeps its number, so the
        others have the names that they would have beside a working one.

        Args:
            visible: its CUDA_VISIBLE_DEVICES; None: all.

        Raises:
            NVMLFailure: one isn't there, or it isn't certain which is meant.
        """
        count = self.call("nvmlDeviceGetCount")
        cards = [self._open("nvmlDeviceGetHandleByIndex", index) for index in range(count)]
        if visible is not None:
            words = [word.strip() for word in visible.split(",")]
            valid = takewhile(lambda word: word and word != "-1", words)  # as CUDA reads it
            cards = [self._named(word, cards) for word in valid]
        # Two instances of one card are one card.
        distinct = {card.uuid if isinstance(card, _Card) else card: card for card in cards}
        devices, reasons = [], []
        for index, card in enumerate(distinct.values()):
            if isinstance(card, _Card):
                devices.append(Device(self, card.handle, card.uuid, f"gpu{index} {card.model}"))
            else:
                reasons.append(f"gpu{index}: {card}")
        return devices, reasons

    def _open(self, function: str, argument: Any) -> _Card | NVMLFailure:
        """The card whose handle this function of the library gives."""
        try:
            handle = self.call(function, argument)
            uuid = _text(self.call("nvmlDeviceGetUUID", handle))
            return _Card(handle, uuid, _text(self.call("nvmlDeviceGetName", handle)))
        except NVMLFailure as error:
            return error

    def _named(self, word: str, cards: Sequence[_Card | NVMLFailure]) -> _Card | NVMLFailure:
        opened = [card for card in cards if isinstance(card, _Card)]
        if word.startswith("MIG-"):
            try:
                instance = self.call("nvmlDeviceGetHandleByUUID", word)
            except NVMLFailure as error:
                return error
            return self._open("nvmlDeviceGetDeviceHandleFromMigDeviceHandle", instance)
        if word.isdigit():
            models = {card.model for card in opened}
            if len(models) > 1 and os.environ.get("CUDA_DEVICE_ORDER") != "PCI_BUS_ID":
                raise NVMLFailure(
                    f"CUDA_VISIBLE_DEVICES: {word} may be another GPU for CUDA than for the "
                    "driver, since the models differ: set CUDA_DEVICE_ORDER=PCI_BUS_ID, or name "
                    "GPUs by UUID"
                )
            named = list(cards[int(word) : int(word) + 1])
        else:
            named = [card for card in opened if card.uuid.startswith(word)]
            if not named and len(opened) < len(cards):  # their UUIDs are unknown
                failure = next(card for card in cards if isinstance(card, NVMLFailure))
                return NVMLFailure(f"{word} is none of the GPUs that can be opened ({failure})")
        if len(named) != 1:
            uuids = ", ".join(card.uuid for card in opened)
            raise NVMLFailure(f"CUDA_VISIBLE_DEVICES: {word!r} names no GPU; there are: {uuids}")
        return named[0]


@dataclass(frozen=True)
class Device:
    """One GPU.

    Args:
        library: it is reached through.
        handle: the library's.
        uuid: the same in every process and after a restart.
        name: its place among those seen, and its model.
    """

    library: Library
    handle: Any
    uuid: str
    name: str

    def call(self, name: str, *arguments: Any) -> Any:
        """See `Library.call`; the handle comes first."""
        try:
            return self.library.call(name, self.handle, *arguments)
        except NVMLFailure as error:
            text = f"{self.name}: {error}"
            raise NVMLFailure(text, refused=error.refused, unsupported=error.unsupported) from None

    def processes(self) -> Sequence[int]:
        """Ids of those that compute on it; none where the driver doesn't say."""
        try:
            return sorted(p.pid for p in self.call("nvmlDeviceGetComputeRunningProcesses"))
        except NVMLFailure:
            return ()

    def clock_reasons(self) -> int:
        """The bits of NVML's reasons for a lower clock; none where the driver doesn't say."""
        for word in ("Event", "Throttle"):  # the call's name today, and in older drivers
            with suppress(NVMLFailure):
                return self.call(f"nvmlDeviceGetCurrentClocks{word}Reasons")
        return 0


def load_library() -> Library:
    """The library, ready for calls.

    Raises:
        NVMLFailure: it isn't installed, or there is no driver.
    """
    try:
        module = import_module("pynvml")
    except ImportError:
        raise NVMLFailure(
            "NVIDIA GPUs: the package nvidia-ml-py isn't installed (pip install nvidia-ml-py)"
        ) from None
    library = Library(module)
    try:
        library.call("nvmlInit")
    except NVMLFailure as error:
        raise NVMLFailure(f"NVIDIA GPUs: {error}; is there one, and its driver?") from None
    return library


def _text(value: str | bytes) -> str:
    """Old releases give bytes."""
    return value.decode() if isinstance(value, bytes) else value
