"""What finetune_whole.py puts around its unedited script: the clock, a slow host, and a peer.

A `sitecustomize` module calls `install` in every Python of a run. The variable WHOLE has the run's
settings as JSON. Rank 0 writes what it has measured to result.json in the run's folder.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

FRAGMENTS = 4
"""Of torchft's streaming DiLoCo."""

_PATIENCE = 600.0


def install() -> None:
    """Prepare this process if it trains. A launcher is left as it is."""
    run, rank = json.loads(os.environ["WHOLE"]), int(os.environ.get("RANK", 0))
    if run["way"] != "alone" and "RANK" not in os.environ:
        return
    rank = int(os.environ.get("COPY", rank))
    if run["timed"] and not run["paces"]:
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[rank % len(cores)]})
    from thinwire._base.importing import when_imported

    when_imported("transformers.trainer", _Host(run, rank).watch)


def _around(owner: type, name: str, around: Callable[..., Any]) -> None:
    plain = getattr(owner, name)
    setattr(owner, name, functools.wraps(plain)(lambda *a, **k: around(plain, *a, **k)))


class _Host:
    """Times are seconds since the hosts, with their imports and loading done, began to connect."""

    def __init__(self, run: dict[str, Any], rank: int):
        self._run, self._rank, self._began, self._period = run, rank, 0.0, 1
        self._found: dict[str, Any] = {"ends": [], "exchanges": 0.0}

    def watch(self, module: Any) -> None:
        _around(module.TrainingArguments, "__post_init__", self._meet)
        _around(module.Trainer, "train", self._train)
        _around(module.Trainer, "save_model", self._save)
        if self._run["paces"]:
            _around(module.Trainer, "training_step", self._paced)

    def _paced(self, plain: Any, *args: Any, **kwargs: Any) -> Any:
        """Sleeping for the rest of a fixed time lets more hosts run than there are cores."""
        until = time.monotonic() + self._run["paces"][self._rank]
        loss = plain(*args, **kwargs)
        time.sleep(max(until - time.monotonic(), 0))
        return loss

    def _now(self) -> float:
        return round(time.monotonic() - self._began, 4)

    def _meet(self, plain: Any, args: Any) -> None:
        """The arguments open the process group. The hosts first wait for each other by files."""
        from finetuning import _finetune_host  # noqa: F401  (before the clock starts)

        folder, until = Path(self._run["folder"]), time.monotonic() + _PATIENCE
        (folder / f"loaded {self._rank}").touch()
        hosts = int(os.environ.get("WORLD_SIZE", self._run.get("copies", 1)))
        while len(list(folder.glob("loaded *"))) < hosts:
            assert time.monotonic() < until, "the other host has not loaded its model"
            time.sleep(0.005)
        self._began = self._began or time.monotonic()
        plain(args)

    def _train(self, plain: Any, trainer: Any, *args: Any, **kwargs: Any) -> Any:
        from transformers import TrainerCallback

        from finetuning._finetune_host import slow_down

        run, callback = self._run, TrainerCallback()
        self._found["train"] = self._now()
        self._found["bytes"] = sum(p.nbytes for p in trainer.model.parameters() if p.requires_grad)
        if self._rank and run["slowdown"] > 1:
            slow_down(trainer.model, run["slowdown"], also_evaluating=True)
        if run["way"] not in ("alone", "auto"):
            _be_peer(trainer, run)
        for event in ("on_step_begin", "on_step_end", "on_evaluate", "on_save"):
            setattr(callback, event, getattr(self, event))
        trainer.add_callback(callback)
        return plain(trainer, *args, **kwargs)

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self._found.setdefault("first_begin", self._now())

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        from thinwire.loop.interface import running

        self._found["ends"].append(self._now())
        if running:
            self._period = running[0].method.period
        self._found["exchanges"] += 1 / self._period
        if stop := self._run["stop"]:  # with the one evaluation and checkpoint of this run
            last = state.global_step >= stop
            control.should_evaluate = control.should_save = control.should_training_stop = last

    def on_evaluate(self, *_: Any, metrics: dict[str, float], **__: Any) -> None:
        self._found["loss"] = metrics["eval_loss"]

    def on_save(self, *_: Any, **__: Any) -> None:
        self._found["pause"] = self._now() - self._found["ends"][-1]

    def _save(self, plain: Any, *args: Any, **kwargs: Any) -> None:
        from common.netns import on_the_wire

        plain(*args, **kwargs)
        self._found |= {"seconds": self._now(), "sent": on_the_wire()}
        if not self._rank:
            Path(self._run["folder"], "result.json").write_text(json.dumps(self._found))
        if self._run["way"] != "auto" and not kwargs.get("_internal_call"):
            atexit.register(os._exit, 0)  # gloo's threads may abort the interpreter's shutdown


def _be_peer(trainer: Any, run: dict[str, Any]) -> None:
    """Every peer is spared DDP's broadcasts, and each round trip that a setting can remove."""
    from transformers import TrainerCallback

    from finetuning._finetune_host import AcceleratesLocalSGD, HalfHook

    spared = {"init_sync": False, "broadcast_buffers": False, "bucket_cap_mb": 1000}
    trainer.accelerator.ddp_handler.to_kwargs = lambda: spared
    trainer.args.average_tokens_across_devices = False
    callback, running = TrainerCallback(), contextlib.ExitStack()
    if run["way"] == "bf16":
        callback = HalfHook(trainer)
    elif run["way"] == "accelerate":
        callback = AcceleratesLocalSGD(trainer, run["period"])
    elif run["way"] == "powersgd":
        callback.on_train_begin = lambda *_, **__: _start_powersgd(trainer, run["matrix_rank"])
    elif run["way"] == "torchft":
        callback.on_train_begin = lambda *_, **__: _start_torchft(trainer, run, running)
        callback.on_train_end = lambda *_, **__: running.close()
    trainer.add_callback(callback)


def _start_powersgd(trainer: Any, matrix_rank: int) -> None:
    from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as hooks

    # With error feedback, PyTorch allows no fewer uncompressed steps.
    state = hooks.PowerSGDState(None, matrix_rank, start_powerSGD_iter=2)
    trainer.model_wrapped.register_comm_hook(state, hooks.powerSGD_hook)


def _start_torchft(trainer: Any, run: dict[str, Any], running: contextlib.ExitStack) -> None:
    """Fragments of about equal bytes, each in one bucket, merged as in the method's paper."""
    from common._torchft import fragments_of, with_torchft

    running.enter_context(trainer.model_wrapped.no_sync())
    running.enter_context(
        with_torchft(
            trainer.model,
            trainer.optimizer.optimizer,
            run["seed"],
            fragments=fragments_of(trainer.model, FRAGMENTS),
            momentum=run["momentum"],
            sync_every=run["period"],
            fragment_sync_delay=run["delay"],
            fragment_update_alpha=0.5,
            use_bucketization=True,
        )
    )
