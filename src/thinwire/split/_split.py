"""A split model as one rank sees it: its stage, and what all ranks settle at each step."""

from __future__ import annotations

import contextlib
import functools
import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, NoReturn

import torch
from torch import nn

from thinwire._base.passes import step_bytes
from thinwire.errors import InputError
from thinwire.planner.pipeline import Pipeline
from thinwire.split._machines import memory_in_use
from thinwire.split._stage import Stage
from thinwire.split._telling import accumulation_advice, say, step_text
from thinwire.units import format_size
from thinwire.wire import Work
from thinwire.wire.virtual.remote import RemoteComm

_TOLD_STEP = 3
"""The step whose times are printed: the first ones also allocate and warm up."""


class Split:
    """One rank's part in a split model.

    Args:
        number: of the model among those that this process has split.
        stage: this rank's.
        pipeline: as it was measured and chosen.
        chosen_bits: whether the bits were left to thinwire.
        memory_before: bytes that the process held before it loaded the model.
    """

    def __init__(
        self, number: int, stage: Stage, pipeline: Pipeline, chosen_bits: bool, memory_before: int
    ):
        self.number, self.stage, self.pipeline = number, stage, pipeline
        self.model: Any = stage.model
        self.channel = stage.channel
        self.chosen_bits = chosen_bits
        self._memory_before = memory_before
        self._steps = self._stepped_batches = self._settled_batches = 0
        self._mark = 0.0, 0.0
        self._summed: list[nn.Parameter] = []
        self._passes = 0
        self.use_bits(pipeline.bits)
        if stage.index:
            self.model.get_input_embeddings().register_forward_pre_hook(self._refuse_embedding)

    def _refuse_embedding(self, embedding: nn.Module, _: Any) -> None:
        if not self._passes and any(param.is_meta for param in embedding.parameters()):
            raise InputError(
                f"only rank {self.channel.size - 1} has the embedding of the split model, so give "
                "input_ids to the whole model. It trains with LoRA and its kin, but not with "
                "prompt or prefix tuning"
            )

    def __deepcopy__(self, memo: Any) -> NoReturn:
        raise InputError(
            "a split model can't be copied: call tw.split_pretrained again for a second one"
        )

    def use_bits(self, bits: int | None) -> None:
        """Send so many bits a value from now on; None is exact."""
        pipeline = self.pipeline = replace(self.pipeline, bits=bits)
        index = self.stage.index
        self.stage.bits = bits
        self.stage.num_warmup_microbatches = functools.cache(
            lambda n: replace(pipeline, tokens=n).num_warmup_microbatches(index)
        )

    def ranks_of(self, name: str) -> list[int]:
        """The ranks that hold a module or a parameter, that of the earliest stage first."""
        layout, last = self.stage.layout, self.channel.size - 1
        return [last - stage for stage in layout.stages_of(name, self.stage.cuts)]

    def holders(self) -> dict[nn.Parameter, list[int]]:
        """For each trained parameter, in the model's order, the ranks that compute with it."""
        found: dict[nn.Parameter, set[int]] = {}
        for name, param in self.model.named_parameters(remove_duplicate=False):
            if param.requires_grad and param.numel():
                found.setdefault(param, set()).update(self.ranks_of(name))
        return {param: sorted(ranks, reverse=True) for param, ranks in found.items()}

    def owns(self, params: Sequence[torch.Tensor]) -> bool:
        """Whether one of these is the model's."""
        return not set(self.model.parameters()).isdisjoint(params)

    @contextlib.contextmanager
    def passing(self) -> Iterator[None]:
        """Around a forward pass and its loss."""
        self.stage.stub_remote_modules()
        training = torch.is_grad_enabled()
        if training:
            # A sum of tied gradients that is still there must not be added up twice.
            for param in self._summed:
                param.grad = None
            self._summed = []
        self._passes += 1
        try:
            with self.stage.time.counting() if training else contextlib.nullcontext():
                yield
        finally:
            self._passes -= 1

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
        found = [x for each in self.channel.share("norm", None, own)[::-1] for x in each.tensors]
        total = torch.linalg.vector_norm(torch.cat(found), order) if found else torch.zeros(())
        return total.to(self.stage.device)

    def before_step(self) -> None:
        """An optimizer is about to step. All ranks call. Blocks."""
        self.settle()
        stage, comm = self.stage, self.channel.comm
        batches = stage.num_batches - self._stepped_batches
        if not batches:
            return
        self._stepped_batches, self._steps = stage.num_batches, self._steps + 1
        comm.step = self._steps
        if isinstance(comm, RemoteComm):
            trained = sum(p.numel() for p in self.holders() if not p.is_meta)
            comm.spend(Work(memory_bytes=step_bytes(trained)))
            if comm.rank == 0:
                comm.log("measure", self._steps, {})
        pipeline = replace(self.pipeline, tokens=stage.tokens)
        if self._steps == 1 and comm.rank == 0 and (text := accumulation_advice(pipeline, batches)):
            say(text)
        if self._steps == _TOLD_STEP:
            self._tell_step(pipeline, batches)
        if self._steps == _TOLD_STEP - 1:
            self._mark = comm.now(), self.channel.waited

    def _tell_step(self, pipeline: Pipeline, batches: int) -> None:
        seconds = max(1e-9, self.channel.comm.now() - self._mark[0])
        busy = max(1e-9, seconds - (self.channel.waited - self._mark[1]))
        peak = max(0, memory_in_use(self.stage.device, peak=True) - self._memory_before)
        told = [each.facts for each in self.channel.share("step", [busy, peak])][::-1]
        if self.channel.rank == 0:
            say(step_text(pipeline, batches, seconds, *zip(*told, strict=True)))
