"""A split model as one rank sees it: its stage, and what all ranks settle at each step."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import itertools
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NoReturn

import torch
from torch import nn

from thinwire._base.passes import step_bytes
from thinwire.errors import InputError
from thinwire.loop.interface import Journal, Training, asked, start_journal
from thinwire.loop.launch import current_launch
from thinwire.planner.pipeline import Pipeline
from thinwire.run.split._cutting import Cutting
from thinwire.run.split._machines import memory_in_use
from thinwire.run.split._placeholder import Origin, Placeholder, mark
from thinwire.run.split._stage import Stage
from thinwire.run.split._telling import accumulation_advice, say, step_text
from thinwire.units import format_size
from thinwire.wire import Work
from thinwire.wire.virtual.remote import RemoteComm

_TOLD_STEP = 3
"""The step whose times are printed: the first ones also allocate and warm up."""

journals: list[Journal] = []
"""The journal of this process's training, which `_ranks.leave` ends."""


class Split:
    """One rank's part in a split model.

    Args:
        number: counts the models that this process has split.
        stage: this rank's layers.
        cutting: how the cuts were chosen.
        chosen_bits: whether the bits were left to thinwire.
        memory_before: bytes that the process held before it loaded the model.

    Attributes:
        num_steps: how many steps optimizers have taken.
        num_changes: how often the script has changed the model, as by adding tokens or adapters.
        changed_at_step, saved_at_step: `num_steps` at the last change and at the last save.
        checked: the occasions on which `_copies.py` has compared the ranks' weights.
        parameter_counts: what `num_parameters` has answered in the middle of steps.
        num_samples: how often rank 0 has sampled from a random stream of its own.
        has_fetched: whether rank 0's script has read a weight of another rank.
        peft_model: the newest PeftModel around the model.
        output_dir, max_steps: the Trainer's folder, and the steps of its training.
        journal: records the training, under `thinwire run`.
        fetch: gives the values of parameters and buffers that other ranks hold, or Nones.
    """

    def __init__(
        self, number: int, stage: Stage, cutting: Cutting, chosen_bits: bool, memory_before: int
    ):
        self.number, self.stage, self.cutting = number, stage, cutting
        self.pipeline = cutting.pipeline
        self.model: Any = stage.model
        self.channel = stage.channel
        self.chosen_bits = chosen_bits
        self.num_steps = self.num_changes = self.changed_at_step = self.saved_at_step = 0
        self.checked: set[Any] = set()
        self.parameter_counts: dict[Any, int] = {}
        self.num_samples, self.has_fetched = 0, False
        self.peft_model: Any = None
        self.output_dir: Path | None = None
        self.max_steps = 0
        self.journal: Journal | None = None
        self.fetch: Callable[[list[torch.Tensor]], list[Any]] = lambda xs: [None] * len(xs)
        self._memory_before = memory_before
        self._stepped_batches = self._settled_batches = 0
        self._mark = 0.0, 0.0
        self._summed: list[nn.Parameter] = []
        self._changing = self._has_begun = False
        self.use_bits(self.pipeline.bits)
        self._bits_open = chosen_bits
        stage.on_batch = self._on_batch

    def __deepcopy__(self, memo: Any) -> NoReturn:
        raise InputError(
            "a split model can't be copied: call tw.split_pretrained again for a second one"
        )

    @property
    def between_steps(self) -> bool:
        """Whether every batch so far belongs to a step that is complete."""
        return self.stage.num_batches == self._settled_batches

    def use_bits(self, bits: int | None) -> None:
        """Send so many bits a value from now on; None is exact."""
        self._bits_open = False
        pipeline = self.pipeline = replace(self.pipeline, bits=bits)
        index = self.stage.index
        self.stage.bits = bits
        self.stage.num_warmup_microbatches = functools.cache(
            lambda n: replace(pipeline, tokens=n).num_warmup_microbatches(index)
        )

    def ranks_of(self, name: str) -> list[int]:
        """The ranks that run a module or a parameter, that of the earliest stage first."""
        stage = self.stage
        return [stage.order[index] for index in stage.layout.stages_of(name, stage.cuts)]

    def holders(self) -> dict[nn.Parameter, list[int]]:
        """For each trained parameter, in the model's order, the ranks that compute with it."""
        ranks: dict[nn.Parameter, set[int]] = {}
        for name, param in self.model.named_parameters(remove_duplicate=False):
            if param.requires_grad and param.numel():
                ranks.setdefault(param, set()).update(self.ranks_of(name))
        return {param: sorted(ranks[param], key=self.stage.order.index) for param in ranks}

    def names_by_rank(self, buffers: bool = False) -> dict[torch.Tensor, dict[int, str]]:
        """For each parameter, the ranks that compute with it, each with the name that it uses."""
        named = self.model.named_parameters(remove_duplicate=False)
        if buffers:
            named = itertools.chain(named, self.model.named_buffers(remove_duplicate=False))
        names: dict[torch.Tensor, dict[int, str]] = {}
        for name, weight in named:
            if weight.numel():
                own = {rank: name for rank in self.ranks_of(name)}
                names[weight] = own | names.get(weight, {})
        return names

    def name_of(self, weight: torch.Tensor) -> str | None:
        """The name of a parameter or buffer; None if the model doesn't have it."""
        named = itertools.chain(self.model.named_parameters(), self.model.named_buffers())
        return next((name for name, x in named if x is weight), None)

    def mark_placeholders(self) -> None:
        """Make a placeholder of each weight that only other ranks compute with.

        Libraries add such weights, as plain meta tensors or with values that will go stale.
        """
        emptied: dict[torch.Tensor, torch.Tensor] = {}
        for weight, names in self.names_by_rank(buffers=True).items():
            is_marked = isinstance(weight, Placeholder) and weight.origin.weight is weight
            if self.channel.rank in names or is_marked:
                continue
            x = weight
            if not weight.is_meta:
                x = torch.empty(weight.shape, dtype=weight.dtype, device="meta")
                is_param = isinstance(weight, nn.Parameter)
                x = emptied[weight] = nn.Parameter(x, weight.requires_grad) if is_param else x
            mark(x, Origin(weakref.ref(self), x, names[min(names)], min(names)))
        for module in self.model.modules() if emptied else ():
            for weights in (module._parameters, module._buffers):
                weights.update({k: emptied[x] for k, x in weights.items() if x in emptied})

    @contextlib.contextmanager
    def changing(self, what: str | None, facts: Any = None) -> Iterator[None]:
        """Around a change of the model that all ranks make. Blocks all but rank 0.

        No rank begins before rank 0, which may still be saving the model as it was. A rank that
        doesn't make the change gets an error.

        Args:
            what: names the change; None if rank 0 has announced it already.
            facts: plain values that rank 0 sends along.
        """
        if self._changing or self.channel.in_call:
            yield
            return
        if what is not None:
            self.channel.of_rank_0(what, facts)
        self.num_changes, self.changed_at_step = self.num_changes + 1, self.num_steps
        self._changing = True
        try:
            yield
        finally:
            self._changing = False
        self.mark_placeholders()

    def owns(self, params: Sequence[torch.Tensor]) -> bool:
        """Whether one of these is the model's."""
        return not set(self.model.parameters()).isdisjoint(params)

    def before_training_pass(self) -> None:
        """A forward pass with gradients begins."""
        # A sum of tied gradients that is still there must not be added up twice.
        for param in self._summed:
            param.grad = None
        self._summed = []

    def _on_batch(self, shape: torch.Size) -> None:
        if not self._has_begun:
            self._has_begun, tokens = True, shape.numel()
            self.pipeline = self.cutting.adapt(self.pipeline, self.model, tokens, self._bits_open)
            self.use_bits(self.pipeline.bits)
            self._start_journal()
        if self.journal is not None:
            works = [part.forward + part.backward for part in self.pipeline.parts]
            self.journal.add_samples(shape[0], share=works[self.stage.index] / sum(works))

    def _start_journal(self) -> None:
        """Under `thinwire run`, the first model that trains has progress lines and a report."""
        comm = self.channel.comm
        if current_launch().record is None or isinstance(comm, RemoteComm) or journals:
            return
        training = Training(
            comm=comm,
            method="split",
            params=lambda: [param for param in self.holders() if not param.is_meta],
            agree=False,
            length=lambda: self.max_steps,
        )
        self.journal = start_journal(training, asked(None, None, False, 10))
        journals.extend(filter(None, [self.journal]))

    def log(self, values: Mapping[str, Any]) -> None:
        """Give the report numbers of the present step."""
        if self.journal is not None:
            self.journal.log(self.num_steps, values)

    def settle(self) -> None:
        """Make the gradients whole: run the passes that are due, and add up the gradients of
        weights that several ranks hold. All ranks call. Blocks."""
        self.stage.drain()
        if self._settled_batches == self.stage.num_batches:
            return
        first, self._settled_batches = not self._settled_batches, self.stage.num_batches
        holders = self.holders()
        if first:
            self._check_trained(holders)
        for param, ranks in holders.items():
            if len(ranks) > 1 and self.channel.rank in ranks:
                self._add_up(param, ranks)

    def _check_trained(self, holders: dict[nn.Parameter, list[int]]) -> None:
        table = [(name, p.shape) for name, p in self.model.named_parameters() if p in holders]
        mark = hashlib.blake2b(repr(table).encode(), digest_size=4).hexdigest()
        own = f"{sum(p.numel() for p in holders):,} weights (names and shapes: {mark})"
        told = [each.facts for each in self.channel.share("trained", own)]
        if len(set(told)) > 1:
            raise InputError(
                f"the ranks of a split model train different weights, by rank: {'; '.join(told)}. "
                "Give all ranks the same adapter settings"
            )
        shared = sum(p.nbytes for p, ranks in holders.items() if len(ranks) > 1)
        if shared > 1e6 and self.channel.rank == 0:
            say(
                f"several ranks train the same tied weights, so {format_size(shared)} of gradients "
                "cross each way at each step. Freezing the embedding would save that."
            )

    def _add_up(self, param: nn.Parameter, ranks: list[int]) -> None:
        channel, own = self.channel, [] if param.grad is None else [param.grad]
        for rank in ranks:
            if rank != channel.rank:
                channel.post(rank, "tied", None, own)
        # In the order of the ranks on all of them, so that the copies stay equal to the bit.
        grads = [own if r == channel.rank else channel.wait(r, "tied").tensors for r in ranks]
        if parts := [part.to(param.device) for each in grads for part in each]:
            total = functools.reduce(torch.add, parts)
            param.grad = total if param.grad is None else param.grad.copy_(total)
        if channel.rank != ranks[0]:
            self._summed.append(param)

    def total_norm(self, grads: Sequence[torch.Tensor], order: float) -> torch.Tensor:
        """Of these gradients and those that the other ranks give. All ranks call. Blocks."""
        self.settle()
        holders, rank = self.holders(), self.channel.rank
        copies = {id(p.grad) for p, ranks in holders.items() if ranks[0] != rank and not p.is_meta}
        norms = [torch.linalg.vector_norm(g, order).cpu() for g in grads if id(g) not in copies]
        own = [torch.stack(norms)] if norms else []
        # The norm of all tensors' norms in the model's order: torch's own sum, to the bit.
        shared = self.channel.share("norm", None, own)
        found = [x for rank in self.stage.order for x in shared[rank].tensors]
        total = torch.linalg.vector_norm(torch.cat(found), order) if found else torch.zeros(())
        return total.to(self.stage.device)

    def before_step(self) -> None:
        """An optimizer is about to step. All ranks call. Blocks."""
        self.settle()
        stage, comm = self.stage, self.channel.comm
        batches = stage.num_batches - self._stepped_batches
        if not batches:
            return
        self._stepped_batches, self.num_steps = stage.num_batches, self.num_steps + 1
        comm.step = self.num_steps
        if self.journal is not None:
            self.journal.stepped(self.num_steps)
        if isinstance(comm, RemoteComm):
            trained = sum(p.numel() for p in self.holders() if not p.is_meta)
            comm.spend(Work(memory_bytes=step_bytes(trained)))
            if comm.rank == 0:
                comm.log("measure", self.num_steps, {})
        pipeline = replace(self.pipeline, tokens=stage.tokens)
        if (
            self.num_steps == 1
            and comm.rank == 0
            and (text := accumulation_advice(pipeline, batches))
        ):
            say(text)
        if self.num_steps == _TOLD_STEP:
            self._tell_step(pipeline, batches)
        if self.num_steps == _TOLD_STEP - 1:
            self._mark = comm.now(), self.channel.waited

    def _tell_step(self, pipeline: Pipeline, batches: int) -> None:
        seconds = max(1e-9, self.channel.comm.now() - self._mark[0])
        busy = max(1e-9, seconds - (self.channel.waited - self._mark[1]))
        peak = max(0, memory_in_use(self.stage.device, peak=True) - self._memory_before)
        shared, order = self.channel.share("step", [busy, peak]), self.stage.order
        if self.channel.rank == 0:
            works, peaks = zip(*(shared[rank].facts for rank in order), strict=True)
            say(step_text(pipeline, order, batches, seconds, works, peaks))
