"""Transformers' Trainer on a split model, and so TRL's SFTTrainer.

Each rank's Trainer believes that it trains alone, so it neither wraps the model in DDP nor divides
the data. Rank 0 has the losses, and writes ordinary checkpoints of the whole model: they resume on
any number of machines, with any cuts. The other ranks need no folder.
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

import torch

from thinwire._base.patching import patch, substitute
from thinwire.errors import InputError
from thinwire.split._channel import tensor_of
from thinwire.split._gradients import catch_up
from thinwire.split._leading import fetch_optimizer, follow, leading
from thinwire.split._saving import FACTS, load_model, load_optimizer, split_of
from thinwire.split._split import Split
from thinwire.split._stage import Sent
from thinwire.split._telling import say

_LAUNCHERS = ("LOCAL_RANK", "WORLD_SIZE", "PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE")
"""The variables by which Accelerate knows that it is one of several."""
_REFUSED = ("deepspeed", "fsdp", "torch_compile", "auto_find_batch_size")
_EQUAL = re.compile(
    r"(?!per_|dataloader_|ddp_).*(_steps|_strategy|_epochs|seed|learning_rate|_decay|_norm)"
    r"|optim|adam_.*|lr_.*|warmup_.*|fp16|load_best_model_at_end|eval_on_start|save_only_model"
)
"""The arguments that must be equal on all ranks. Batches are compared by themselves."""
_STATE = "trainer_state.json"
_SMALL_FILES = (_STATE, "scheduler.pt", "scaler.pt", "rng_state.pth", FACTS)
_UNANSWERED = 4
"""Evaluation batches that a stage may be ahead, beside those that keep later stages busy."""


@functools.cache
def patch_trainer() -> None:
    """Have Accelerate see one process from now on, and Trainers take care of a split model."""
    try:
        from accelerate.state import AcceleratorState, PartialState
        from accelerate.utils import DistributedType
        from transformers import Trainer
    except ImportError:
        return
    alone = {"num_processes": 1, "process_index": 0, "local_process_index": 0, "backend": None}
    for state in (PartialState._shared_state, AcceleratorState._shared_state):
        if state:  # TrainingArguments that were made before the model
            state.update(alone, distributed_type=DistributedType.NO)
    patch("accelerate.PartialState.__init__", _without_launcher)
    patch("transformers.Trainer.__init__", _init, on=Trainer)
    patch("transformers.Trainer.train", _check_adopted, on=Trainer)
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
    from transformers import TrainingArguments

    args = args or TrainingArguments(output_dir="tmp_trainer")
    for key in _REFUSED:
        if getattr(args, key, None):
            raise InputError(f"{key} in TrainingArguments doesn't work with a split model")
    _place(args, split.channel.rank)
    plain(trainer, model, args, *rest, **kwargs)
    trainer._split_trainer = _SplitTrainer(trainer, split)


def _place(args: Any, rank: int) -> None:
    """Give the arguments this rank's card alone, and its rank, so that only rank 0 prints."""
    if args.device.type != "cpu" and torch.accelerator.device_count() > 1:
        index = int(os.environ.get("LOCAL_RANK", "0")) % torch.accelerator.device_count()
        device = args.distributed_state.device = torch.device(args.device.type, index)
        vars(args).update(_setup_devices=device, _n_gpu=1)
        torch.accelerator.set_device_index(index)
    if rank:
        state = args.distributed_state = copy.copy(args.distributed_state)
        state.__dict__ = vars(state) | {"process_index": rank, "local_process_index": rank}


def _check_adopted(plain: Callable[..., Any], trainer: Any, *args: Any, **kwargs: Any) -> Any:
    if split_of(trainer.model) is not None and "_split_trainer" not in vars(trainer):
        raise InputError("give a split model to the Trainer as `model`, and not by `model_init`")
    return plain(trainer, *args, **kwargs)


class _SplitTrainer:
    """Wraps the methods of one Trainer that have the same names as its own."""

    def __init__(self, trainer: Any, split: Split):
        self._trainer, self._split, self._channel = trainer, split, split.channel
        self._unanswered = 0
        for name in (
            *("train", "training_step", "compute_loss", "log", "_get_dataloader"),
            *("evaluation_loop", "prediction_step", "save_model", "_save", "_save_checkpoint"),
            *("_save_optimizer_and_scheduler", "_load_from_checkpoint", "_load_best_model"),
            *("_load_optimizer_and_scheduler", "_finalize_training"),
        ):
            patch(f"transformers.Trainer.{name}", getattr(self, name), on=trainer)

    # Training.

    def train(
        self,
        plain: Callable[..., Any],
        resume_from_checkpoint: Any = None,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        if any(
            type(c).__name__ == "ThinwireCallback" for c in self._trainer.callback_handler.callbacks
        ):
            raise InputError(
                "leave ThinwireCallback out: it joins replicas, and a split model has none"
            )
        arguments = vars(self._trainer.args).items()
        self._channel.compare("Trainer.train", {k: v for k, v in arguments if _EQUAL.fullmatch(k)})
        found = self._checkpoint(resume_from_checkpoint) if self._channel.rank == 0 else None
        found = self._channel.of_rank_0("the start of training", found)
        with self._brought(found) if found else contextlib.nullcontext() as folder:
            if folder:
                self._keep_bits(Path(folder) / FACTS)
            out = plain(folder, *args, **kwargs)
        return out._replace(training_loss=out.metrics["train_loss"])

    def training_step(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        stage, step = self._split.stage, self._trainer.state.global_step
        if stage.position[0] != step:  # so a resumed run has the dropout of one that never stopped
            stage.position = step, 0
        return plain(*args, **kwargs)

    def compute_loss(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with self._split.passing(), self._split.stage.one_call():
            try:
                return plain(*args, **kwargs)
            except Sent as sent:
                if not torch.is_grad_enabled():
                    raise
                return sent.zero

    def log(
        self, plain: Callable[..., Any], logs: dict[str, Any], *args: Any, **kwargs: Any
    ) -> Any:
        """Callbacks may decide by the logs, so all ranks get rank 0's."""
        catch_up()
        logs.update(self._channel.of_rank_0("Trainer.log", _numbers(logs)))
        return plain(logs, *args, **kwargs)

    def _get_dataloader(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """The loader's workers are seeded by the rank, and must draw alike."""
        state = self._trainer.args.distributed_state
        with substitute("accelerate.PartialState.process_index", 0, on=state):
            return plain(*args, **kwargs)

    # Evaluation.

    def evaluation_loop(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        catch_up()
        out = plain(*args, **kwargs)
        self._await_answers(0)
        return out._replace(
            metrics=out.metrics | self._channel.of_rank_0("evaluation", _numbers(out.metrics))
        )

    def prediction_step(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._channel.rank == 0:
            with self._split.stage.one_call():
                out = plain(*args, **kwargs)
            self._channel.post_all("evaluated")
            return out
        with self._split.stage.one_call(), contextlib.suppress(Sent):
            plain(*args, **kwargs)
        self._unanswered += 1
        self._await_answers(self._channel.rank + _UNANSWERED)
        return None, None, None

    def _await_answers(self, left: int) -> None:
        while self._unanswered > left:
            self._channel.wait(0, "evaluated")
            self._unanswered -= 1

    # Saving.

    def _save(self, plain: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        if self._channel.rank:
            follow(self._split, "save_pretrained")
            return
        with leading(self._split, "save_pretrained"):
            plain(*args, **kwargs)

    save_model = _save  # before transformers 5.23, only the rank that writes reaches `_save`

    def _save_checkpoint(self, plain: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        if self._channel.rank:
            follow(self._split, "a checkpoint", self._trainer.optimizer)
            return
        with leading(self._split, "a checkpoint"):
            plain(*args, **kwargs)

    def _save_optimizer_and_scheduler(self, plain: Callable[..., None], folder: str) -> None:
        optimizer = self._trainer.optimizer
        whole = fetch_optimizer(self._split, optimizer, folder)
        with substitute("torch.optim.Optimizer.state_dict", lambda: whole, on=optimizer):
            plain(folder)

    # Resuming.

    def _checkpoint(self, asked: Any) -> str | None:
        """Rank 0's checkpoint to resume from. True is the newest that was written to its end."""
        if not asked:
            return None
        if asked is not True:
            if not _is_whole(Path(asked)):
                raise InputError(
                    f"{asked} is no whole checkpoint on rank 0's machine: it has no {_STATE}. A "
                    "split model resumes from the folder of rank 0"
                )
            return str(asked)
        folder = Path(self._trainer.args.output_dir)
        steps = {p.name.removeprefix("checkpoint-"): p for p in folder.glob("checkpoint-*")}
        whole = {int(k): path for k, path in steps.items() if k.isdecimal() and _is_whole(path)}
        if not whole:
            raise InputError(f"{folder} has no checkpoint on rank 0's machine to resume from")
        return str(whole[max(whole)])

    @contextlib.contextmanager
    def _brought(self, checkpoint: str) -> Iterator[str]:
        """A folder on this rank with rank 0's adapters and small files of a checkpoint."""
        if self._channel.rank:
            with tempfile.TemporaryDirectory(prefix="thinwire-") as folder:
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
                    rank, ((str(f.relative_to(source)), tensor_of(f.read_bytes())) for f in files)
                )
        yield checkpoint

    def _keep_bits(self, facts: Path) -> None:
        split, stored = self._split, None
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            stored = json.loads(facts.read_bytes())["bits"]
        now = split.stage.bits or "exact"
        if stored not in ("exact", 8, 4) or stored == now:
            return
        keep = split.chosen_bits and stored != "exact"
        if keep:
            split.use_bits(int(stored))
        if self._channel.rank == 0:
            goes_on = "so this run does, too" if keep else f"and this run goes on with {now!r}"
            say(f"the checkpoint was trained with bits={stored!r}, {goes_on}.")

    def _load_from_checkpoint(self, plain: Callable[..., None], folder: str, *args: Any) -> None:
        path = Path(folder)
        if any(path.glob("adapter_config.json")) or any(path.glob("*/adapter_config.json")):
            plain(folder, *args)
        elif self._channel.rank:
            follow(self._split, "loading weights")
        else:
            with leading(self._split, "loading weights"):
                load_model(self._split, path)

    def _load_optimizer_and_scheduler(self, _: Callable[..., None], folder: str | None) -> None:
        if folder is None or not (schedule := Path(folder, "scheduler.pt")).exists():
            return
        trainer = self._trainer
        if self._channel.rank:
            follow(self._split, "loading the optimizer", trainer.optimizer)
        else:
            with leading(self._split, "loading the optimizer"):
                load_optimizer(self._split, trainer.optimizer, Path(folder, "optimizer.pt"))
        trainer.lr_scheduler.load_state_dict(torch.load(schedule, weights_only=True))

    def _finalize_training(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        state = self._trainer.state
        catch_up()
        best = self._channel.of_rank_0("the end of training", state.best_model_checkpoint)
        state.best_model_checkpoint = best
        return plain(*args, **kwargs)

    def _load_best_model(self, _: Callable[..., None]) -> None:
        with self._brought(self._trainer.state.best_model_checkpoint) as folder:
            self._trainer._load_from_checkpoint(folder)


def _is_whole(checkpoint: Path) -> bool:
    """The Trainer writes its state last."""
    try:
        return bool(json.loads((checkpoint / _STATE).read_bytes()))
    except (OSError, ValueError):
        return False


def _numbers(values: dict[str, Any]) -> dict[str, float]:
    return {
        key: value if isinstance(value, int) else float(value)
        for key, value in values.items()
        if isinstance(value, int | float)
    }
