"""What rank 0 says of a split: its stages and bits at the start, and how busy the ranks are."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from thinwire._base.printing import progress
from thinwire.planner.pipeline import Pipeline, best_pipeline
from thinwire.units import format_compute, format_rate, format_size, format_time

_BUSY = 0.75
"""A step should reach this share of the speed that a very long one has."""


def say(text: str) -> None:
    """Print to the error stream."""
    progress().print(f"thinwire: {text}", soft_wrap=True)


def stages_text(
    name: str, pipeline: Pipeline, order: Sequence[int], chosen_bits: bool, remark: str
) -> str:
    """The stages with their ranks, their links and the bits. `remark` follows the cuts."""
    size = len(pipeline.machines)
    lines = [f"{name} is split over {size} ranks, cuts={list(pipeline.cuts)}{remark}"]
    for stage, machine in enumerate(pipeline.machines):
        layers = pipeline.layers(stage)
        held = f"layers {layers[0]} to {layers[-1]}" if len(layers) > 1 else f"layer {layers[0]}"
        held = "embedding, " * (stage == 0) + held + ", head and loss" * (stage == size - 1)
        free = f" of {format_size(machine.memory)} free" if machine.memory < 1e18 else ""
        lines.append(
            f"  rank {order[stage]} ({machine.name}, {format_compute(machine.flops)}): {held}; "
            f"{format_size(pipeline.parts[stage].held)}{free}"
        )
    lines.append(f"  {bits_text(pipeline, chosen_bits)}")
    if order[-1]:
        lines.append(
            f"  In a loop of your own, only rank {order[-1]} has the training loss, and rank 0 "
            "gets zeros. Rank 0 still saves the model."
        )
    return "\n".join(lines)


def bits_text(pipeline: Pipeline, chosen_bits: bool) -> str:
    """A sentence about the precision at the cuts, and the links."""
    rate, latency = min(h.rate for h in pipeline.hops), max(h.latency for h in pipeline.hops)
    link = f"the {'slowest ' * (len(pipeline.hops) > 1)}link"
    link += f" has {format_rate(rate)} and {format_time(latency)}"
    if pipeline.bits is None:
        return f"Hidden states cross exactly; {link}."
    gain = replace(pipeline, bits=None).step_time() / pipeline.step_time()
    why = f", about {gain:.1f} times as fast as bits='exact'" if chosen_bits else ""
    return f"Hidden states and gradients cross in {pipeline.bits} bits{why}; {link}."


def accumulation_advice(pipeline: Pipeline, batches: int) -> str:
    """A sentence if so many batches a step leave the machines idle; else empty."""

    def busy(count: int) -> float:
        return (count / pipeline.step_time(count)) / (256 / pipeline.step_time(256))

    if busy(batches) >= _BUSY:
        return ""
    enough = next((count for count in (4, 8, 16, 32, 64) if busy(count) >= 0.85), 128)
    return (
        f"with {batches} batch{'es' * (batches != 1)} a step, the ranks wait for each other and "
        f"reach about {busy(batches):.0%} of their speed. Accumulate {enough} batches or more "
        "(gradient_accumulation_steps), with smaller batches if need be."
    )


def step_text(
    pipeline: Pipeline,
    order: Sequence[int],
    batches: int,
    seconds: float,
    busy: Sequence[float],
    peaks: Sequence[int],
) -> str:
    """How a step went, from each stage's rank, seconds of computing and bytes at its peak."""
    ranks = []
    for stage in sorted(range(len(order)), key=order.__getitem__):
        text = f"rank {order[stage]} computed {min(1.0, busy[stage] / seconds):.0%} of it"
        if peaks[stage]:
            planned = format_size(pipeline.memory(stage, batches))
            text += f" and has needed {format_size(peaks[stage])} (planned: {planned})"
        ranks.append(text)
    text = f"a step took {format_time(seconds)}; {'; '.join(ranks)}."
    machines = tuple(
        replace(machine, flops=machine.flops * batches * pipeline.compute_time(s) / busy[s])
        for s, machine in enumerate(pipeline.machines)
    )
    now = replace(pipeline, machines=machines)
    best = best_pipeline(now.costs, machines, now.hops, now.tokens, bits=now.bits)
    if (gain := now.step_time(batches) / best.step_time(batches)) >= 1.1:
        text += f" With cuts={list(best.cuts)} it would be about {gain:.1f} times as fast."
    return text
