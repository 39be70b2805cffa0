"""How exact the values are that travel: the most that the link hides behind computing."""

from __future__ import annotations

from dataclasses import dataclass, replace

from thinwire.share._script.marks import name_of
from thinwire.share._script.state import State
from thinwire.share._transport.codec import size_of

_BEARABLE = 0.03
"""The part of one PC's step that a joiner may wait for its link in lockstep."""

LEAST_BITS = 8
"""Fewer need `--bits`. They end beyond the seeds' spread in benchmarks/sharing/quantization.py."""


CPU_COPYING = 2e9
GPU_COPYING = 6e9
"""Roughly the bytes per second from one host of a PC to another, with the copies at both ends."""


@dataclass(frozen=True)
class Precision:
    """The bits of each value, and whether joiners compute with the weights of the step before."""

    bits: int = 32
    is_delayed: bool = False


@dataclass(frozen=True, kw_only=True)
class Load:
    """What a pass asks of a link.

    Attributes:
        count: The number of trained values.
        piece: The seconds of one piece, of which the forward pass takes about a third. It is 0 in
            lockstep, where computing hides next to nothing.
        step: The seconds of the whole pass on one PC.
        awaits_weights: Whether a joiner needs all weights before it begins, as compiled code does.
    """

    count: int
    piece: float
    step: float
    awaits_weights: bool = False

    def wait(self, precision: Precision, rate: float) -> float:
        """The seconds of an exchange that a joiner's first and last piece don't hide."""
        one_way = size_of(self.count, precision.bits) / rate
        forward = 0.0 if self.awaits_weights else self.piece / 3
        for_weights = 0.0 if precision.is_delayed else max(0.0, one_way - forward)
        return for_weights + max(0.0, one_way - 2 * self.piece / 3)

    def choose(self, rate: float) -> Precision:
        """The precision for a link of so many bytes per second.

        >>> Load(count=42_000_000, piece=2.0, step=8.0).choose(117e6)
        Precision(bits=8, is_delayed=False)
        """
        unfelt = 0.002 if self.piece else max(0.002, _BEARABLE * self.step)
        # A large frozen head, as a language model's, takes up to half of a pass and hides nothing.
        halved = replace(self, piece=self.piece / 2)
        for bits in (32, 16):
            if halved.wait(Precision(bits), rate) <= unfelt:
                return Precision(bits)
        return Precision(LEAST_BITS)

    def choose_for_all(self, rates: list[float], present: Precision | None) -> Precision:
        """That of the slowest link which is of any use. A rate that wavers changes nothing."""
        useful = [rate for rate in rates if self.wait(self.choose(rate), rate) < self.step / 2]
        rate = min(useful, default=max(rates))
        if present and present in (self.choose(0.8 * rate), self.choose(1.25 * rate)):
            return present
        return self.choose(rate)


def trains_adapters(state: State) -> bool:
    """Whether nine tenths of the trained values are LoRA's, by their names."""
    sizes = {name_of(path).lower(): param.numel() for path, param in state.trained.items()}
    return sum(size for name, size in sizes.items() if "lora" in name) >= 0.9 * sum(sizes.values())
