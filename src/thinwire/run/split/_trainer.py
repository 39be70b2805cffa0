"""Transformers' Trainer on a split model, and so TRL's SFTTrainer.

Each rank's Trainer believes that it trains alone, so it neither wraps the model in DDP nor divides
the data. The head has the losses. Rank 0 writes ordinary checkpoints of the whole model: they
resume on any number of machines, with any cuts. The other ranks need no folder.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import json
import os
import re
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from accelerate.state import AcceleratorState, PartialState
from accelerate.utils import DistributedType
from transformers import TrainingArguments

from thinwire._base.patching import patch, substitute
from thinwire._base.torch_internals import tree_map_only
from thinwire.errors import InputError
from thinwire.integrations.transformers import _internals as internals
from thinwire.integrations.transformers._checkpoints import STATE_FILE, checkpoints_in, is_whole
from thinwire.run.split._arguments import use_one_card, watch_arguments
from thinwire.run.split._channel import tensor_of
from thinwire.run.split._gradients import catch_up
from thinwire.run.split._leading import fetch_optimizer, follow, leading
from thinwire.run.split._passes import passing
from thinwire.run.split._saving import FACTS, load_model, load_optimizer, split_of
from thinwire.run.split._split import Split
from thinwire.run.split._stage import Sent
from thinwire.run.split._telling import say

_LAUNCHERS = ("LOCAL_RANK", "WORLD_SIZE", "PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE")
"""The variables by which Accelerate knows that it is one of several."""
_REFUSED = ("deepspeed", "fsdp", "torch_compile", "auto_find_batch_size")
_EQUAL = re.compile(
    r"(?!per_|dataloader_|ddp_).*(_steps|_strategy|_epochs|seed|learning_rate|_decay|_norm)"
    r"|optim|adam_.*|lr_.*|warmup_.*|fp16|load_best_model_at_end|eval_on_start|save_only_model"
)
"""The arguments that must be equal on all ranks. Batches are compared by themselves."""
_SMALL_FILES = (STATE_FILE, "scheduler.pt", "scaler.pt", "rng_state.pth", FACTS)
_UNANSWERED = 4
"""Evaluation batches that a stage may be ahead, beside those that keep later stages busy."""


@functools.cache
def patch_trainer() -> None:
    """Have Accelerate see one process from now on, and Trainers take care of a split model."""
    alone = {"num_processes": 1, "process_index": 0, "local_process_index": 0, "backend": None}
    for state in (PartialState._shared_state, AcceleratorState._shared_state):
        if state:  # TrainingArguments that were made before the model
            state.update(alone, distributed_type=DistributedType.NO)
    patch("accelerate.PartialState.__init__", _without_launcher)
    watch_arguments(TrainingArguments)
    internals.wrap(None, "__init__", _init)
    internals.wrap_train(None, _check_adopted)
    patch("accelerate.Accelerator.clip_grad_norm_", _clip)


def _without_launcher(plain: Callable[..., None], state: Any, *args: Any, **kwargs: Any) -> None:
    hidden = {name: os.environ.pop(name) for name in _LAUNCHERS if name in os.environ}
    try:
        plain(state, *args, **kwargs | {"backend": None})
    finally:
        os.environ.update(hidden)


def _clip(_: Any, accelerator: Any, parameters: Any, max_norm: float, norm_type: float = 2) -> Any:
    """Accelerate's own would leave out a rank that has no gradient."""
    accelerator.unscale_gradients()
    parameters = list(parameters)
    grads = [param.grad for param in parameters if param.grad is not None]
    norm = torch.nn.utils.get_total_norm(grads, norm_type)
    if max_norm != torch.inf:
        torch.nn.utils.clip_grads_with_norm_(parameters, max_norm, norm)
    return norm


def _init(plain: Callable[..., None], trainer: Any, model: Any = None, args: Any = None,
          *rest: Any, **kwargs: Any) -> None:  # fmt: skip
    split = split_of(model)
    if split is None:
        return plain(trainer, model, args, *rest, **kwargs)
    args = args or TrainingArguments(output_dir="tmp_trainer")
    for key in _REFUSED:
        if getattr(args, key, None):
            raise InputError(f"{key} in TrainingArguments doesn't work with a split model")
    _place(args, split.channel.rank, split.cutting.device)
    split.output_dir = Path(args.output_dir)
    plain(trainer, model, args, *rest, **kwargs)
    trainer._split_trainer = _SplitTrainer(trainer, split)


def _place(args: Any, rank: int, card: torch.device) -> None:
    """Give the arguments this rank's card alone, and its rank, so that only rank 0 prints."""
    use_one_card(args, card.index or 0)
    if rank:
        state = args.distributed_state = copy.copy(args.distributed_state)
        state.__dict__ = vars(state) | {"process_index": rank, "local_process_index": rank}


def _check_adopted(trainer: Any, train: Callable[..., Any], checkpoint: Any) -> Any:
    if split_of(trainer.model) is not None and "_split_trainer" not in vars(trainer):
        raise InputError("give a split model to the Trainer as `model`, and not by `model_init`")
    return train(checkpoint)


class _SplitTrainer:
    """Wraps the methods of one Trainer that have the same names or roles as its own."""

    def __init__(self, trainer: Any, split: Split):
        self._trainer, self._split, self._channel = trainer, split, split.channel
        self._head, self._unanswered = split.stage.head, 0
        internals.wrap_train(trainer, self.train)
        internals.wrap_step(trainer, self.training_step)
        public = (
            "compute_loss",
            "log",
            "evaluation_loop",
            "prediction_step",
            "predict",
            "save_model",
        )
        for name in (*public, *internals.SPLIT_METHODS):
            internals.wrap(trainer, name, getattr(self, name))

    # Training.

    def train(self, trainer: Any, train: Callable[..., Any], asked: Any) -> Any:
        if any(type(c).__name__ == "ThinwireCallback" for c in trainer.callback_handler.callbacks):
            raise InputError(
                "leave ThinwireCallback out: it joins replicas, and a split model has none"
            )
        arguments = vars(trainer.args).items()
        self._channel.compare("Trainer.train", {k: v for k, v in arguments if _EQUAL.fullmatch(k)})
        if trainer.args.fp16:
            self._check_scalers(trainer.accelerator.scaler is not None)
        source = self._checkpoint(asked) if asked and self._channel.rank == 0 else None
        source = self._channel.of_rank_0("the start of training", source)
        with self._local_copy(source) if source else contextlib.nullcontext() as folder:
            if folder:
                self._keep_bits(Path(folder) / FACTS)
            out = train(folder)
        return out._replace(training_loss=out.metrics["train_loss"])

    def _check_scalers(self, has_scaler: bool) -> None:
        """The stages pass scaled gradients on, so all of them must know the scale. Blocks."""
        scaled = [message.facts for message in self._channel.share("scalers", has_scaler)]
        if any(scaled) and not all(scaled):
            raise InputError(
                f"fp16=True has no effect on the device of rank {scaled.index(False)}, and a split "
                "model needs it on all ranks or on none. Take bf16=True, or neither"
            )

    def training_step(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        split, stage, step = self._split, self._split.stage, self._trainer.state.global_step
        split.max_steps = split.num_steps + self._trainer.state.max_steps - step
        if stage.position[0] != step:  # so a resumed run has the dropout of one that never stopped
            stage.position = step, 0
        return plain(*args, **kwargs)

    def compute_loss(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with passing(self._split), self._split.stage.one_call():
            try:
                return plain(*args, **kwargs)
            except Sent as sent:
                if not torch.is_grad_enabled():
                    raise
                return sent.zero

    def log(
        self, plain: Callable[..., Any], logs: dict[str, Any], *args: Any, **kwargs: Any
    ) -> Any:
        """Callbacks may decide by the logs, so all ranks get the head's."""
        catch_up()
        logs.update(self._channel.of_rank(self._head, "Trainer.log", _numbers(logs)))
        self._split.log({key: logs[key] for key in ("loss", "eval_loss") if key in logs})
        return plain(logs, *args, **kwargs)

    def make_loader(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """The loader's workers are seeded by the rank, and must draw alike."""
        state = self._trainer.args.distributed_state
        with substitute("accelerate.PartialState.process_index", 0, on=state):
            return plain(*args, **kwargs)

    # Evaluation.

    def evaluation_loop(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        catch_up()
        out = plain(*args, **kwargs)
        self._await_answers(0)
        metrics = self._channel.of_rank(self._head, "evaluation", _numbers(out.metrics))
        return out._replace(metrics=out.metrics | metrics)

    def prediction_step(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        stage = self._split.stage
        if stage.is_last:
            with stage.one_call(evaluating=True):
                out = plain(*args, **kwargs)
            self._channel.post_all("evaluated")
            return out
        with stage.one_call(evaluating=True), contextlib.suppress(Sent):
            plain(*args, **kwargs)
        self._unanswered += 1
        self._await_answers(len(stage.order) - 1 - stage.index + _UNANSWERED)
        return None, None, None

    def _await_answers(self, left: int) -> None:
        while self._unanswered > left:
            self._channel.wait(self._head, "evaluated")
            self._unanswered -= 1

    def predict(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Scripts score the predictions on every rank, as under DDP."""
        out = plain(*args, **kwargs)
        if self._channel.rank == self._head:
            tensors = tree_map_only(np.ndarray, torch.tensor, (out.predictions, out.label_ids))
            for rank in self._channel.others:
                self._channel.send_all(rank, [tensors])
            return out
        [tensors] = self._channel.receive_all(self._head)
        predictions, labels = tree_map_only(torch.Tensor, torch.Tensor.numpy, tensors)
        return out._replace(predictions=predictions, label_ids=labels)

    # Saving.

    def save_weights(self, plain: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        if self._channel.rank:
            follow(self._split, "save_pretrained")
            return
        with leading(self._split, "save_pretrained"):
            plain(*args, **kwargs)

    save_model = save_weights  # before transformers 5.23, only the rank that writes gets there

    def save_checkpoint(self, plain: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        if self._channel.rank:
            follow(self._split, "a checkpoint", self._trainer.optimizer)
            return
        with leading(self._split, "a checkpoint"):
            plain(*args, **kwargs)

    def save_optimizer(self, plain: Callable[..., None], folder: str) -> None:
        optimizer = self._trainer.optimizer
        whole = fetch_optimizer(self._split, optimizer, folder)
        with substitute("torch.optim.Optimizer.state_dict", lambda: whole, on=optimizer):
            plain(folder)

    # Resuming.

    def _checkpoint(self, asked: Any) -> str:
        """Rank 0's checkpoint to resume from. True is the newest that was written to its end."""
        folder = Path(self._trainer.args.output_dir if asked is True else asked)
        candidates = reversed(checkpoints_in(folder).values()) if asked is True else [folder]
        if whole := next(filter(is_whole, candidates), None):
            return str(whole)
        if asked is True:
            raise InputError(f"{folder} has no checkpoint on rank 0's machine to resume from")
        raise InputError(
            f"{asked} is no whole checkpoint on rank 0's machine: its {STATE_FILE} or its weights "
            "are missing or cut off. A split model resumes from the folder of rank 0"
        )

    @contextlib.contextmanager
    def _local_copy(self, checkpoint: str) -> Iterator[str]:
        """A folder on this rank with rank 0's adapters and small files of a checkpoint."""
        if self._channel.rank:
            with tempfile.TemporaryDirectory(
                prefix="thinwire-", ignore_cleanup_errors=True
            ) as folder:
                follow(self._split, "resuming", folder=Path(folder))
                yield folder
            return
        source = Path(checkpoint)
        files = [source / name for name in _SMALL_FILES if (source / name).exists()]
        files += [*source.glob("adapter_*"), *source.glob("*/adapter_*")]
        with leading(self._split, "resuming"):
            for rank in self._channel.others:
                self._channel.post(rank, "files")
                self._channel.send_all(
                    rank,
                    ((f.relative_to(source).as_posix(), tensor_of(f.read_bytes())) for f in files),
                )
        yield checkpoint

    def _keep_bits(self, facts: Path) -> None:
        split, stored = self._split, None
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            stored = json.loads(facts.read_bytes())["bits"]
        now = split.stage.bits or "exact"
        if stored not in ("exact", 8, 4):
            return
        keep = split.chosen_bits and stored != "exact"
        if keep:
            split.use_bits(int(stored))
        if self._channel.rank == 0 and stored != now:
            goes_on = "so this run does, too" if keep else f"and this run goes on with {now!r}"
            say(f"the checkpoint was trained with bits={stored!r}, {goes_on}.")

    def load_weights(self, plain: Callable[..., None], folder: str, *args: Any) -> None:
        path = Path(folder)
        if any(path.glob("adapter_config.json")) or any(path.glob("*/adapter_config.json")):
            plain(folder, *args)
        elif self._channel.rank:
            follow(self._split, "loading weights")
        else:
            with leading(self._split, "loading weights"):
                load_model(self._split, path)

    def load_optimizer(self, _: Callable[..., None], folder: str | None) -> None:
        if folder is None or not (schedule := Path(folder, "scheduler.pt")).exists():
            return
        trainer = self._trainer
        if self._channel.rank:
            follow(self._split, "loading the optimizer", trainer.optimizer)
        else:
            with leading(self._split, "loading the optimizer"):
                load_optimizer(self._split, trainer.optimizer, Path(folder, "optimizer.pt"))
        trainer.lr_scheduler.load_state_dict(torch.load(schedule, weights_only=True))

    def end_training(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        state = self._trainer.state
        catch_up()
        best = self._channel.of_rank_0("the end of training", state.best_model_checkpoint)
        state.best_model_checkpoint = best
        return plain(*args, **kwargs)

    def load_best(self, _: Callable[..., None]) -> None:
        with self._local_copy(self._trainer.state.best_model_checkpoint) as folder:
            getattr(self._trainer, internals.SPLIT_METHODS["load_weights"])(folder)


def _numbers(values: dict[str, Any]) -> dict[str, float]:
    return {
        key: value if isinstance(value, int) else float(value)
        for key, value in values.items()
        if isinstance(value, int | float)
    }
