"""Chooses a run's cuts, its bits and the rank of its head, and remembers them for the next start.

The cuts are needed before the script has shown how it trains. So the first start goes by what is
known: arguments, TrainingArguments that exist already, and the habits of QLoRA. At the first batch
the run sees the truth. It plans its schedule and bits anew, and rank 0 notes the truth in its cache
folder, where the next start of the same command finds it.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
import torch

from thinwire._base.files import write_whole
from thinwire._base.system.files import cache_folder
from thinwire.errors import InputError
from thinwire.planner.pipeline import Hop, Machine, Pipeline, best_pipeline
from thinwire.run.split._arguments import newest_arguments
from thinwire.run.split._channel import Channel
from thinwire.run.split._costs import Shapes, Usage
from thinwire.run.split._telling import bits_text, say
from thinwire.units import format_size
from thinwire.wire.virtual.remote import RemoteComm

_TOKENS = 512
"""The tokens of a batch where nothing tells."""


class _Note(msgspec.Struct):
    """What a run leaves for the next start: its arguments and usage, and its last save's cuts."""

    arguments: list[str] = []
    usage: Usage | None = None
    cuts: list[int] = []
    head: int = 0
    saved: str = ""


class Cutting:
    """The choice of one model's cuts. All ranks make it alike.

    Args:
        name: the model's name.
        shapes: the sizes of its parts.
        channel: the connection to the other ranks.
        device: this rank's device.
        machines: each rank's speed and free memory.
        hops: the link from each rank to the next.

    Attributes:
        pipeline: the stages, after `choose`.
        order: the rank of each stage, after `choose`.
        resumed: whether the cuts are those of the last saved run.
    """

    pipeline: Pipeline
    order: tuple[int, ...]

    def __init__(
        self,
        name: str,
        shapes: Shapes,
        channel: Channel,
        device: torch.device,
        machines: Sequence[Machine],
        hops: Sequence[Hop],
    ):
        self.name, self.device, self.resumed = name, device, False
        self._shapes, self._channel, self._machines, self._hops = shapes, channel, machines, hops
        self._file: Path | None = None
        self._note, self._given_cuts = _Note(), False

    def choose(
        self, guess: Usage, least: Usage, given: Mapping[str, Any], identity: Sequence[Any]
    ) -> None:
        """Choose all that the script hasn't given. All ranks call. Blocks.

        Args:
            guess: the usage that is likely if no earlier start tells.
            least: the usage that needs least memory. Only a model that can't have it is refused.
            given: the script's `cuts`, `head`, `bits` and `tokens`; None where it gives none.
            identity: plain values that tell this model from others of its name.

        Raises:
            InputError: the weights don't fit.
        """
        channel = self._channel
        if channel.rank == 0 and not isinstance(channel.comm, RemoteComm):
            self._read_note(identity)
        note = self._note
        usage = note.usage if note.usage and note.arguments == sys.argv[1:] else guess
        saved = [note.cuts, note.head] if note.saved and os.path.exists(note.saved) else None
        values, saved = channel.of_rank_0("choosing cuts", [asdict(usage), saved])
        usage = msgspec.convert(values, Usage)
        usage = replace(usage, tokens=given["tokens"] or usage.tokens)
        cuts, head, bits = given["cuts"], given["head"], given["bits"]
        self._given_cuts = cuts is not None
        if cuts is None and saved and head in (None, saved[1]):
            self.resumed = self._pipeline(usage, saved[1], saved[0], bits).fits()
            cuts, head = saved if self.resumed else (cuts, head)
        if head is None:
            head = 0 if cuts is not None else self._best_head(usage)
        self.order, self.pipeline = self._order(head), self._pipeline(usage, head, cuts, bits)
        if cuts is None and self._overfull(least):  # the guess was too careful to be of use
            self.pipeline = self._pipeline(least, head, cuts, bits)
        if problem := self._overfull(least):
            raise InputError(
                f"{self.name} doesn't fit with cuts={list(self.pipeline.cuts)}: {problem}. Add a "
                "machine, or load it with dtype='bfloat16' or a 4-bit quantization_config"
            )

    def _order(self, head: int) -> tuple[int, ...]:
        return *(rank for rank in range(self._channel.size)[::-1] if rank != head), head

    def _pipeline(self, usage: Usage, head: int, cuts: Sequence[int] | None, bits: Any) -> Pipeline:
        order, measured = self._order(head), self._hops
        slowest = Hop(rate=min(h.rate for h in measured), latency=max(h.latency for h in measured))
        hops = [measured[min(a, b)] if abs(a - b) == 1 else slowest for a, b in pairwise(order)]
        machines = [self._machines[rank] for rank in order]
        costs = self._shapes.costs(usage)
        return best_pipeline(costs, machines, hops, usage.tokens, cuts=cuts, bits=bits)

    def _best_head(self, usage: Usage) -> int:
        """Rank 0, unless the run fits only with the head elsewhere: scripts print its loss."""
        if self._pipeline(usage, 0, None, None).fits():
            return 0
        others = {r: self._pipeline(usage, r, None, None) for r in range(1, self._channel.size)}
        fitting = {
            rank: pipeline.step_time() for rank, pipeline in others.items() if pipeline.fits()
        }
        return min(fitting, key=fitting.__getitem__, default=0)

    def _overfull(self, usage: Usage) -> str:
        """Names a rank that can't even hold its weights; else empty."""
        parts = replace(self.pipeline, costs=self._shapes.costs(usage)).parts
        for rank, part, machine in zip(self.order, parts, self.pipeline.machines, strict=True):
            if part.held > machine.memory:
                return (
                    f"rank {rank} ({machine.name}) would hold {format_size(part.held)}, and has "
                    f"{format_size(machine.memory)} free"
                )
        return ""

    def adapt(self, pipeline: Pipeline, model: Any, tokens: int, choose_bits: bool) -> Pipeline:
        """The pipeline with the costs of the run as it is at its first batch. Blocks."""
        values = self._channel.of_rank_0(
            "the first batch", asdict(self._shapes.usage_of(model, tokens))
        )
        usage = msgspec.convert(values, Usage)
        costs, bits = self._shapes.costs(usage), "auto" if choose_bits else pipeline.bits
        machines, hops, cuts = pipeline.machines, pipeline.hops, pipeline.cuts
        real = best_pipeline(costs, machines, hops, usage.tokens, cuts=cuts, bits=bits)
        if self._channel.rank == 0:
            self._note.arguments, self._note.usage = sys.argv[1:], usage
            self._write_note()
            if real.bits != pipeline.bits:
                say(f"The batches are known now. {bits_text(real, chosen_bits=True)}")
            if not real.fits():
                say(self._memory_advice(real, usage))
        return real

    def _memory_advice(self, real: Pipeline, usage: Usage) -> str:
        stage = max(range(len(self.order)), key=lambda s: real.memory(s) - real.machines[s].memory)
        better = self._pipeline(usage, self._best_head(usage), None, real.bits)
        way = "use smaller batches or activation checkpointing"
        if better.fits():
            start = "leave out `cuts`" if self._given_cuts else "start the same command again"
            way = f"{start}. It will then take cuts={list(better.cuts)}, which fit"
        needed, free = map(format_size, (real.memory(stage), real.machines[stage].memory))
        return (
            f"with batches of {usage.tokens:,} tokens, rank {self.order[stage]} needs about "
            f"{needed}, and had {free} free. If it runs out of memory, {way}."
        )

    def remember(self, saved: Path) -> None:
        """Have later starts keep these cuts while they fit and this file of a save exists."""
        note = self._note
        note.cuts, note.head = list(self.pipeline.cuts), self.order[-1]
        note.saved = str(saved.resolve())
        self._write_note()

    def _read_note(self, identity: Sequence[Any]) -> None:
        machines = [machine.name for machine in self._machines]
        key = json.dumps([os.getcwd(), sys.argv[:1], self.name, machines, *identity], default=str)
        with contextlib.suppress(OSError, RuntimeError, msgspec.DecodeError):
            name = hashlib.blake2b(key.encode(), digest_size=8).hexdigest()
            self._file = cache_folder() / "splits" / f"{name}.json"
            self._note = msgspec.json.decode(self._file.read_bytes(), type=_Note)

    def _write_note(self) -> None:
        if self._file is not None:
            with contextlib.suppress(OSError):  # without the note, the next start guesses again
                self._file.parent.mkdir(parents=True, exist_ok=True)
                write_whole(self._file, msgspec.json.encode(self._note))


def likely_usage(dtype: torch.dtype, quantized: bool, full: bool) -> Usage:
    """How a script will probably use a model that it is loading.

    PEFT's `prepare_model_for_kbit_training` turns checkpointing on, and casts all to float32 that
    isn't quantized.
    """
    known = vars(newest_arguments[-1]) if newest_arguments else {}
    length = known.get("max_length") or known.get("generation_max_length") or _TOKENS
    asked = known.get("gradient_checkpointing") or known.get("activation_checkpointing")
    return Usage(
        tokens=known.get("per_device_train_batch_size", 1) * length,
        value_bytes=4 if quantized else dtype.itemsize,
        checkpointing=quantized or bool(asked),
        full=full,
    )
