"""Runs a Trainer's script as a peer of real_models.py: _real_peer.py PERIOD SCRIPT [arguments]

A PERIOD of 0 gives DDP. Any other is the steps of a round of torchft's streaming DiLoCo. Both peers
are spared DDP's broadcasts, and each round trip that a setting can remove.
"""

from __future__ import annotations

import contextlib
import os
import runpy
import sys
from pathlib import Path
from typing import Any

from transformers import Trainer, TrainerCallback

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._torchft import fragments_of, with_torchft

FRAGMENTS = 4
DELAY = 4
"""Steps until a fragment of LoRA is merged, which is twice what it needs to arrive. A fragment of
the whole model needs all the steps that torchft allows, which end when the next one leaves."""


class StreamingDiLoCo(TrainerCallback):
    """Fragments of about equal bytes, each in one bucket, merged as in the method's paper."""

    def __init__(self, trainer: Trainer, period: int):
        self._trainer, self._period, self._running = trainer, period, contextlib.ExitStack()

    def on_train_begin(self, args: Any, *_: Any, **__: Any) -> None:
        trainer = self._trainer
        self._running.enter_context(trainer.model_wrapped.no_sync())
        delay = DELAY if "--model=lora" in sys.argv else self._period // FRAGMENTS - 1
        diloco = with_torchft(
            trainer.model,
            trainer.optimizer.optimizer,
            args.seed,
            fragments=fragments_of(trainer.model, FRAGMENTS),
            sync_every=self._period,
            fragment_sync_delay=delay,
            fragment_update_alpha=0.5,
            use_bucketization=True,
        )
        self._running.enter_context(diloco)

    def on_train_end(self, *_: Any, **__: Any) -> None:
        self._running.close()


if __name__ == "__main__":
    period, plain = int(sys.argv[1]), Trainer.train

    def train(trainer: Trainer) -> object:
        spared = {"init_sync": False, "broadcast_buffers": False, "bucket_cap_mb": 1000}
        trainer.accelerator.ddp_handler.to_kwargs = lambda: spared
        trainer.args.average_tokens_across_devices = False
        if period:
            trainer.add_callback(StreamingDiLoCo(trainer, period))
        return plain(trainer)

    Trainer.train = train
    sys.argv = sys.argv[2:]
    runpy.run_path(sys.argv[0], run_name="__main__")
    os._exit(0)  # gloo's threads may abort the interpreter's shutdown
