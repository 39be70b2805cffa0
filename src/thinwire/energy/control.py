"""What can be set to save energy: a GPU's clock or power limit, or the processor's frequency."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, ClassVar, Protocol

from thinwire.energy import cpufreq
from thinwire.energy._nvml import Device, NVMLFailure, load_library
from thinwire.errors import InputError, ThinwireError, nearest

PRIVILEGE = "setting clocks and power limits takes root, or SYS_ADMIN in a container"

NEAR_MHZ = 15
"""A locked clock may be off by so much."""

_IDLE, _SET_BY_USER = 0x1, 0x2
"""Bits of NVML's reasons for a lower clock. All other bits are causes such as heat or power."""

_POWER_STEP = 5
"""Watts between two power limits that are tried."""


class ControlError(ThinwireError):
    """A device can't be set, or not by this process."""

    exit_code = 3


class Control(Protocol):
    """One setting of one device.

    Attributes:
        what: a key of `CONTROLS`.
        unit: of its values.
        command: that holds a value for good, with a place for it.
    """

    what: ClassVar[str]
    unit: ClassVar[str]
    command: ClassVar[str]

    @property
    def device(self) -> Device | cpufreq.Processor:
        """Whose it is."""
        ...

    def values(self) -> list[int]:
        """What it can be set to, the highest first. None is above a limit that is in force."""
        ...

    def former(self) -> Any:
        """What it is now, for `restore`, as JSON can hold it; None: the driver chooses."""
        ...

    def set(self, value: int, former: Any) -> None:
        """Hold a value until `restore`, also after this process has ended.

        `former` is the result of `former` from before the first value. It isn't exceeded.
        """
        ...

    def holds(self, value: int) -> bool:
        """False if the device shows that something other than this value is in force."""
        ...

    def restore(self, former: Any) -> None:
        """Put back what `former` gave."""
        ...

    def running(self) -> int | None:
        """The value at which the card works now; None: that isn't known."""
        ...


@dataclass(frozen=True)
class ClockControl:
    """The clock of the cores, held at one value.

    NVML has no call that reads a lock, so `restore` can only leave the choice to the driver, as
    after a restart. `apparent_lock` infers a lock from the clock.

    Args:
        device: Volta or newer.
    """

    device: Device
    what: ClassVar[str] = "clock"
    unit: ClassVar[str] = "MHz"
    command: ClassVar[str] = "nvidia-smi -lgc {:g}"

    def values(self) -> list[int]:
        """See `Control`; at the highest clock of the memory."""
        memory = max(_ask(self.device, "nvmlDeviceGetSupportedMemoryClocks"))
        clocks = _ask(self.device, "nvmlDeviceGetSupportedGraphicsClocks", memory)
        return sorted(clocks, reverse=True)

    def former(self) -> int | None:
        """See `Control`."""
        return None

    def set(self, value: int, former: int | None) -> None:
        """See `Control`."""
        _ask(self.device, "nvmlDeviceSetGpuLockedClocks", value, value)

    def holds(self, value: int) -> bool:
        """See `Control`. It is a guess, as `apparent_lock` is."""
        locked = self.apparent_lock()
        return locked is None or abs(locked - value) <= NEAR_MHZ

    def apparent_lock(self) -> int | None:
        """The present clock, if only a lock explains it.

        A free GPU runs at its highest clock, idles at its lowest, or names a cause such as heat.
        """
        clock, reasons = self.running(), self.device.clock_reasons()
        if clock is None or reasons & _SET_BY_USER:
            return clock
        values = self.values()
        is_idle = bool(reasons & _IDLE) and clock <= values[-1]
        if is_idle or reasons & ~_IDLE or clock >= values[0] - NEAR_MHZ:
            return None
        return clock

    def restore(self, former: int | None) -> None:
        """See `Control`."""
        _ask(self.device, "nvmlDeviceResetGpuLockedClocks")

    def running(self) -> int | None:
        """See `Control`."""
        try:
            return self.device.call("nvmlDeviceGetClockInfo", 1)  # NVML_CLOCK_SM
        except NVMLFailure:
            return None


@dataclass(frozen=True)
class PowerControl:
    """The most that the card may draw.

    Args:
        device: any whose driver lets it be set.
    """

    device: Device
    what: ClassVar[str] = "power"
    unit: ClassVar[str] = "W"
    command: ClassVar[str] = "nvidia-smi -pl {:g}"

    def values(self) -> list[int]:
        """See `Control`. The driver allows more than the present limit; a power supply may not."""
        least, most = _ask(self.device, "nvmlDeviceGetPowerManagementLimitConstraints")
        most = min(most, self.former())
        with suppress(NVMLFailure):  # a server's controller may have a lower limit of its own
            most = min(most, self.device.call("nvmlDeviceGetEnforcedPowerLimit"))
        top = most // 1000
        allowed = range(top, (least - 1) // 1000, -1)
        # Whole steps, so that GPUs with different limits have values in common.
        return [watts for watts in allowed if watts == top or watts % _POWER_STEP == 0]

    def former(self) -> int:
        """See `Control`; in milliwatts."""
        return _ask(self.device, "nvmlDeviceGetPowerManagementLimit")

    def set(self, value: int, former: int) -> None:
        """See `Control`."""
        _ask(self.device, "nvmlDeviceSetPowerManagementLimit", min(1000 * value, former))

    def holds(self, value: int) -> bool:
        """See `Control`."""
        return abs(self.former() - 1000 * value) < 1000

    def restore(self, former: int) -> None:
        """See `Control`."""
        _ask(self.device, "nvmlDeviceSetPowerManagementLimit", former)

    def running(self) -> int | None:
        """See `Control`: a limit needn't be reached."""
        return None


@dataclass(frozen=True)
class FrequencyControl:
    """The highest frequency of all of the processor's cores.

    Args:
        device: with a cpufreq driver.
    """

    device: cpufreq.Processor
    what: ClassVar[str] = "cpu"
    unit: ClassVar[str] = "MHz"
    command: ClassVar[str] = "cpupower frequency-set --max {:g}MHz"

    def values(self) -> list[int]:
        """See `Control`."""
        with _cpufreq_errors():
            return self.device.frequencies_mhz()

    def former(self) -> dict[str, int]:
        """See `Control`; kHz by policy."""
        with _cpufreq_errors():
            return self.device.limits_khz()

    def set(self, value: int, former: dict[str, int]) -> None:
        """See `Control`. A policy that has come online since `former` is left alone."""
        with _cpufreq_errors():
            nearest = self.device.nearest_khz(value)
            names = [name for name in nearest if name in former]
            self.device.limit({name: min(nearest[name], former[name]) for name in names})

    def holds(self, value: int) -> bool:
        """See `Control`. The kernel rounds a limit and shows it late, so it proves nothing."""
        return True

    def restore(self, former: dict[str, int]) -> None:
        """See `Control`."""
        with _cpufreq_errors():
            self.device.limit(former)

    def running(self) -> int | None:
        """See `Control`: a limit needn't be reached."""
        return None


@contextmanager
def _cpufreq_errors() -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        raise ControlError(
            f"processor: {error}; setting its frequency takes root and a writable /sys"
        ) from None


CONTROLS: dict[str, Callable[[Any], Control]] = {
    "clock": ClockControl,
    "power": PowerControl,
    "cpu": FrequencyControl,
}


def controls_of(what: str, visible: str | None = None) -> Sequence[Control]:
    """That setting of every GPU that is seen and can be opened, or of the processor.

    Args:
        what: a key of `CONTROLS`.
        visible: as CUDA_VISIBLE_DEVICES.

    Raises:
        InputError: no such setting.
        ControlError: there is no such device, or nothing to reach it by.
    """
    if what not in CONTROLS:
        raise InputError(f"{what!r} can't be set: {nearest(what, CONTROLS)}")
    if what == FrequencyControl.what:
        return controls_of_uuid(what, str(cpufreq.CPUFREQ))
    try:
        devices, reasons = load_library().devices(visible)
    except NVMLFailure as error:
        raise ControlError(str(error)) from None
    if not devices:
        raise ControlError("; ".join(reasons) or "no GPU is visible: see CUDA_VISIBLE_DEVICES")
    return [CONTROLS[what](device) for device in devices]


def controls_of_uuid(what: str, uuid: str) -> Sequence[Control]:
    """As `controls_of`, of the device that has this `uuid`."""
    if what != FrequencyControl.what:
        return controls_of(what, uuid)
    processor = cpufreq.Processor(uuid)
    if not processor.policies():
        raise ControlError(
            f"processor: no frequency to set in {uuid} (few virtual machines have one); "
            "`thinwire energy choose` takes measurements from another machine"
        )
    return [FrequencyControl(processor)]


def _ask(device: Device, name: str, *arguments: Any) -> Any:
    try:
        return device.call(name, *arguments)
    except NVMLFailure as error:
        why = f"; {PRIVILEGE}" if error.refused else ""
        raise ControlError(f"{error}{why}") from None
