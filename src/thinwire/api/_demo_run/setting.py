"""The training's length and the link's rate, both fitted to the speed of this PC."""

from __future__ import annotations

from dataclasses import dataclass

from thinwire.units import format_count, format_rate, format_size

SLOW_SPEED = 2 / 3
"""That of the second host under `--uneven`."""

EXCHANGE_STEPS = 8
"""An exchange of all gradients takes as long as so many steps of the first host. This ratio
decides what DDP loses, so a fixed rate would flatter the default on a fast PC. `REAL_PAIR` has
about the same ratio."""

REAL_PAIR = (
    "thinwire plan --model gpt2 --gpu rtx3090 --precision bf16 --batch 16 --nodes 2 --link 1gbit"
)

NUM_EPOCHS = 20

_LEAST_EPOCH_STEPS = 2
"""The training then outlasts its warm-up and `auto`'s choice."""

_BYTES_PER_WEIGHT = 4


@dataclass(frozen=True, kw_only=True)
class Setting:
    """What all rows have in common.

    Args:
        epoch_steps: The steps of an epoch.
        num_weights: The size of the model.
        bandwidth: The link's bytes per second in each direction.
        is_uneven: Whether the second host has only `SLOW_SPEED`.
    """

    epoch_steps: int
    num_weights: int
    bandwidth: float
    is_uneven: bool = False

    @property
    def num_steps(self) -> int:
        """The training's length."""
        return NUM_EPOCHS * self.epoch_steps

    @property
    def imitated(self) -> list[str]:
        """What stands for the two PCs, and how that relates to real ones."""
        rate = format_rate(self.bandwidth)
        weights = format_count(self.num_weights)
        gradients = format_size(_BYTES_PER_WEIGHT * self.num_weights)
        hosts = "Each host is a real process that computes with one thread."
        if self.is_uneven:
            hosts += (
                " The second host is stopped for a third of the time, so it has two thirds of the "
                "first one's speed."
            )
        return [
            hosts,
            f"All traffic between the hosts passes a relay that carries {rate} each way. The "
            "relay adds no latency and loses no packets.",
            f"The model is a transformer of {weights} weights. The rate is chosen so that sending "
            f"its {gradients} of gradients takes about {EXCHANGE_STEPS} steps of the first host.",
            "GPT-2 has about that ratio on two RTX 3090 with gigabit Ethernet, by the estimate of "
            "`thinwire plan`. With a faster link, larger batches or LoRA, DDP waits much less.",
        ]


def fit_setting(seconds: float, step_seconds: float, num_weights: int) -> Setting:
    """The setting in which one host trains for about so many seconds.

    Args:
        seconds: The wanted length of that training.
        step_seconds: One host's time for a whole batch, of which each of two hosts gets half.
        num_weights: The size of the model.
    """
    epoch_steps = max(_LEAST_EPOCH_STEPS, round(seconds / step_seconds / NUM_EPOCHS))
    exchange_seconds = EXCHANGE_STEPS * step_seconds / 2
    bits_per_second = 8 * _BYTES_PER_WEIGHT * num_weights / exchange_seconds
    return Setting(
        epoch_steps=epoch_steps,
        num_weights=num_weights,
        bandwidth=float(f"{bits_per_second:.2g}") / 8,
    )
