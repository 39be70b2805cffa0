"""Puts a host's shards together for a rescue, when no collective can be trusted any more.

Each further rank of the host writes its shards into the mailbox: when its script fails or is
stopped, or when the host's first rank asks for them. A rank's script may meanwhile wait for ever.
"""

from __future__ import annotations

import threading
import time
import weakref

import torch

from thinwire._base.files import replacing
from thinwire._base.torch_internals import stored_buffers
from thinwire.loop import rank
from thinwire.loop.interface import LocalShards
from thinwire.run._unedited._mailbox import TIME_TO_SAVE, TURN, Job, Mailbox

_WRAPPERS = ("_checkpoint_wrapped_module", "_orig_mod", "_fsdp_wrapped_module")
"""Activation checkpointing, `torch.compile` and the older FSDP add these to a name."""


class ShardFiles:
    """One rank's side.

    Args:
        mailbox: Has the files.
    """

    def __init__(self, mailbox: Mailbox):
        self._mailbox = mailbox
        self._models: list[weakref.ref[LocalShards]] = []
        self._is_first = True
        self._offering = threading.Lock()
        self._has_offered = False

    def add(self, model: LocalShards) -> None:
        """A method has begun to train this model."""
        self._is_first = model.host_ranks[0] == rank()
        if not (self._is_first or self._models) and self._mailbox.folder:
            self._mailbox.watch(self._look)
        self._models.append(weakref.ref(model))

    def _look(self) -> Job | None:
        is_asked = self._mailbox.wants_shards.exists() and not self._has_offered
        return self.offer if is_asked else None

    def offer(self) -> None:
        """Write this rank's shards once, unless it is its host's first. Any thread may call."""
        with self._offering:
            if self._is_first or self._has_offered or not self._mailbox.folder:
                return
            self._has_offered = True
            for number, reference in enumerate(self._models):
                if (model := reference()) is not None:
                    with replacing(self._mailbox.shards(rank(), number)) as file:
                        torch.save([plain.detach().cpu() for _, plain in model.pairs], file)

    def whole_weights(self, model: LocalShards) -> dict[str, torch.Tensor]:
        """The state dict that the model would have without FSDP, in main memory. Blocks.

        Raises:
            TimeoutError: A rank of this host hasn't written its shards.
        """
        number = self._models.index(weakref.ref(model))
        self._mailbox.wants_shards.write()
        by_rank = [[plain.detach().cpu() for _, plain in model.pairs]]
        until = time.monotonic() + 2 * TIME_TO_SAVE
        for other in model.host_ranks[1:]:
            while not (file := self._mailbox.shards(other, number)).exists():
                if time.monotonic() > until:
                    raise TimeoutError(f"rank {other} has ended without saving its shards")
                time.sleep(TURN)
            by_rank.append(torch.load(file, mmap=True))
        whole = {}
        for (param, plain), shards in zip(model.pairs, zip(*by_rank, strict=True), strict=True):
            parts = [shard for shard in shards if shard.numel()] or [shards[0]]
            whole[id(plain)] = (
                parts[0] if len(parts) == 1 else torch.cat(parts, param.placements[-1].dim)
            )
        weights = {name: whole[id(x)] for name, x in model.named_parameters(remove_duplicate=False)}
        # Not by `state_dict`, at which FSDP frees weights that the script's thread may be using.
        for prefix, module in model.original.named_modules(remove_duplicate=False):
            for name, buffer in stored_buffers(module).items():
                weights[f"{prefix}.{name}".lstrip(".")] = buffer.cpu()
        return {_plain_name(name): x for name, x in weights.items()}


def _plain_name(name: str) -> str:
    return ".".join(part for part in name.split(".") if part not in _WRAPPERS)
