"""The processor's highest frequency, through Linux' cpufreq files.

Only the upper limit is written. The governor stays, so an idle core still slows down.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

CPUFREQ = Path("/sys/devices/system/cpu/cpufreq")

_STEP_KHZ = 100_000


@dataclass(frozen=True)
class Processor:
    """All cores of a machine. Methods raise `OSError` or `ValueError` where a file is of no use.

    Args:
        uuid: the folder of its policies, by which another process finds it again.
        name: for messages.
    """

    uuid: str
    name: str = "processor"

    def processes(self) -> Sequence[int]:
        """None are listed: a processor always has other processes."""
        return ()

    def policies(self) -> list[Path]:
        """Folders of the groups of cores that share a frequency, without those that are offline."""
        return [each for each in sorted(Path(self.uuid).glob("policy*")) if _online(each)]

    def frequencies_mhz(self) -> list[int]:
        """What some core can be limited to without raising its limit, the highest first."""
        found: list[int] = []
        for policy in self.policies():
            low, high = _range_khz(policy)
            high = min(high, _limit_khz(policy))
            listed = policy / "scaling_available_frequencies"  # the pstate drivers have none
            steps = (
                listed.read_text("utf-8").split()
                if listed.exists()
                else range(low, high, _STEP_KHZ)
            )
            found += [khz for khz in (*map(int, steps), high) if low <= khz <= high]
        # Upwards: a limit just below a frequency would select the next lower one.
        return sorted({math.ceil(khz / 1000) for khz in found}, reverse=True)

    def limits_khz(self) -> dict[str, int]:
        """The limits in force, by policy."""
        return {policy.name: _limit_khz(policy) for policy in self.policies()}

    def nearest_khz(self, mhz: int) -> dict[str, int]:
        """By policy, the limit nearest to a frequency: small and large cores differ in range."""
        ranges = {policy.name: _range_khz(policy) for policy in self.policies()}
        return {name: min(max(1000 * mhz, low), high) for name, (low, high) in ranges.items()}

    def limit(self, limits_khz: Mapping[str, int]) -> None:
        """Set limits, by policy."""
        for policy in self.policies():
            if policy.name in limits_khz:
                (policy / "scaling_max_freq").write_text(f"{limits_khz[policy.name]:d}\n", "utf-8")


def _limit_khz(policy: Path) -> int:
    return int((policy / "scaling_max_freq").read_text("utf-8"))


def _range_khz(policy: Path) -> tuple[int, int]:
    low, high = (policy / name for name in ("scaling_min_freq", "cpuinfo_max_freq"))
    return int(low.read_text("utf-8")), int(high.read_text("utf-8"))


def _online(policy: Path) -> bool:
    try:
        return bool((policy / "affected_cpus").read_text("utf-8").strip())
    except OSError:  # the kernel answers "busy" for a policy without cores
        return False
