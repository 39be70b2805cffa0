"""The registry of all that thinwire changes in other libraries.

`patching.py` applies only what is listed here, and docs/internals/torch.md has the rules.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class Row:
    """Attributes of one class or module that are changed for one reason.

    Args:
        owner: the dotted name of the class or module.
        names: its attributes, separated by spaces.
        why: completes the sentence "thinwire changes it …".
        if_missing: what a release without such an attribute causes. "skip" is for a name that
            thinwire changes only to see a script's call: once it is gone, no script can call it.
            A name that the library itself calls, or that has an alias, is an error or a warning,
            since the work would go on unseen under another name.
    """

    owner: str
    names: str
    why: str
    if_missing: Literal["raise", "warn", "skip"] = "raise"

    @property
    def targets(self) -> list[str]:
        """The dotted name of each attribute."""
        return [f"{self.owner}.{name}" for name in self.names.split()]


REGISTRY: dict[str, list[Row]] = {}
"""By the situation in which the rows are applied."""

_by_target: dict[str, Row] = {}


def register(situation: str, *rows: Row) -> None:
    """Allow these patches. A target that has several rows behaves as its first one says."""
    REGISTRY.setdefault(situation, []).extend(rows)
    for row in rows:
        for target in row.targets:
            _by_target.setdefault(target, row)


def row_of(target: str) -> Row:
    """The row of a dotted name."""
    assert target in _by_target, f"{target} is not in the registry of patches"
    return _by_target[target]


_C10D = "torch.distributed.distributed_c10d"
_DDP = "torch.nn.parallel.DistributedDataParallel"
_CLIP = "torch.nn.utils.clip_grad"
_LIGHTNING = "lightning.pytorch"
_PARTIAL = "to gather a step's metrics without a lost rank"
_NEW_FILES = "to see which files a script creates or overwrites"
_NETWORK = "to prepare the network of a process group that spans hosts"
_QUEUED = "to wait for the collectives of thinwire's backend too, once it stands in for NCCL"
_CHILDREN = "to notice child processes, until the method has begun"
_BATCH = "to say which batch several visible GPUs would give"
_ANSWERS = "to pass the user's answers on to local joiners, and to keep them out of the log"
_TYPED = "to keep the user's answers out of the log"
_STEP_WRITES = "to notice what a joiner's pass or an evaluation's step writes"
_PAUSES = "to leave pauses out of all deadlines and speeds"
_OWN_GPU = "to keep TrainingArguments from opening another rank's GPU"
_OF_COMMAND = "to fetch the files that another program is given"
_FETCHED = "to fetch the file that the script opens"
_ANNOUNCED = "to show that the script, and not its user, changes a path"
_ONE_FOLDER = "to fetch the file that the script reads, and to show which one it writes"
_OWN_RANKS = "to run the workers that a program starts as the run's ranks"
_ONE_MACHINE = "to notice a program for one machine, and to show it one"
_GPU_NUMBERS = "to give a rank its own GPU under the number of its rank"
_ELSEWHERE = "to reach a training in another process"
_CAPTURES = "to leave a graph's weights in place, and to keep off the GPU during its capture"

GRAPHS = (
    "torch.cuda.graphs.CUDAGraph",
    "torch.xpu.graphs.XPUGraph",
    "torch.accelerator.graphs.Graph",
)
"""The classes that capture kernels and replay them. An older torch lacks some."""

COLLECTIVES = (
    "all_gather all_gather_into_tensor all_gather_object all_gather_single all_reduce all_to_all "
    "all_to_all_single barrier broadcast broadcast_object_list gather gather_into_tensor "
    "gather_object gather_single monitored_barrier reduce reduce_scatter reduce_scatter_single "
    "reduce_scatter_tensor scatter scatter_object_list"
)
"""The functions of torch.distributed in which all ranks of a group take part."""

WAITING = f"{COLLECTIVES} _broadcast_coalesced"
"""With the one by which DDP sends a model's buffers."""

WEIGHT_WRITERS = (
    "detach copy_ add_ sub_ mul_ div_ addmm_ lerp_ zero_ __iadd__ __isub__ __imul__ __setitem__"
)
"""Beside `.data`, the methods by which scripts write to a weight."""

WRITERS = {
    "torch": "save",
    "safetensors.torch": "save save_file",
    "safetensors.numpy": "save save_file",
    "numpy": "save savetxt savez savez_compressed",
    "pickle": "dump",
    "joblib": "dump",
    "json": "dump",
}
"""By module, the functions with which scripts write tensors to files."""

TRACKERS = {
    "torch.utils.tensorboard.writer:FileWriter": ("TensorBoard", "add_event"),
    "tensorboardX.writer:FileWriter": ("TensorBoard", "add_event"),
    "wandb": ("wandb", "log"),
    "wandb:run": ("wandb", "log"),
    "mlflow": ("MLflow", "log_metric log_metrics"),
    "swanlab": ("SwanLab", "log"),
    "trackio": ("Trackio", "log"),
}
"""By a module, or a name in it after a colon: a tracker, and the functions that write to it."""

_DISTRIBUTED = (
    f"{COLLECTIVES} all_gather_coalesced all_reduce_coalesced batch_isend_irecv irecv isend recv "
    "recv_object_list send send_object_list init_process_group destroy_process_group "
    "is_initialized get_backend get_backend_config get_rank get_world_size new_group"
)


def _writers(why: str) -> list[Row]:
    return [Row(module, names, why, "skip") for module, names in WRITERS.items()]


register(
    "From the import of thinwire",
    Row("torch.distributed.rendezvous", "_create_c10d_store", _NETWORK, "warn"),
    Row(_C10D, "_new_process_group_helper", _NETWORK, "warn"),
    Row(_C10D, "_new_process_group_helper", "to keep the name that get_backend() returns", "warn"),
    Row("torch._C", "_cuda_synchronize _accelerator_synchronizeDevice", _QUEUED, "skip"),
    Row("torch.xpu", "synchronize", _QUEUED, "skip"),
    *(Row(kind, "capture_begin capture_end", _CAPTURES, "warn") for kind in GRAPHS),
    Row("torch.UntypedStorage", "_share_cuda_", "to show another process a GPU's weights", "warn"),
    Row(
        "torch.distributed.Reducer",
        "_set_forward_pass_work_handle",
        "to let DDP's `join` count the ranks on thinwire's backend",
        "warn",
    ),
)
register(
    "While a CUDA graph is captured",
    Row("torch.autograd", "backward", "to notice a captured training step"),
)
register(
    "While a method trains",
    Row("torch.optim.Optimizer", "step zero_grad", "to run the method"),
    Row("torch.utils.data.DataLoader", "__iter__", "to follow the position in the data"),
    Row("torch.utils.data.DistributedSampler", "__iter__", "to check the ranks' data"),
    Row(
        _CLIP,
        "_group_tensors_by_device_and_dtype",
        "to clip the exchanged gradient (without that, clipping sees only this rank's gradient "
        "unless tw.exchange() is called before it)",
        "warn",
    ),
    Row("torch.GradScaler", "scale step update", "to handle overflows on all ranks alike"),
    Row("torch.GradScaler", "_unscale_grads_", "to see a GradScaler's overflows", "warn"),
    Row("torch.Tensor", "backward", "to read the loss"),
    Row(
        "torch.utils.data.dataloader._BaseDataLoaderIter",
        "__next__",
        "to count loading as a part of a step, where the ranks' speeds are measured",
        "warn",
    ),
    Row("torch.optim.lr_scheduler.LRScheduler", "step", "to follow steps by speed"),
    Row("schedulefree.Optimizer", "train eval", "to average the weights that it evaluates"),
)
register(
    "While a method with local steps trains",
    *_writers("to check which model a file holds"),
    Row("torch.Tensor", "numpy", "to give the ranks' mean to other writers, such as h5py"),
)
register(
    "While a method trains inside DDP",
    Row(_DDP, "reducer logger", "to free the buckets until DDP exchanges gradients again"),
    Row(_DDP, "__call__", "to learn that a rank is about to wait in another model's wrapper"),
    Row("json.JSONEncoder", "iterencode", "to leave the method's state out of an optimizer's JSON"),
    *(
        Row(
            f"torch.distributed.checkpoint.Default{kind}Planner",
            "set_up_planner",
            "to keep one rank's optimizer and no method's state, also after the training",
            "warn",
        )
        for kind in ("Save", "Load")
    ),
    Row("torch.export", "export", "to export the ranks' mean", "skip"),
    *(
        Row(kind, "replay", "to give the ranks' mean to a captured evaluation", "skip")
        for kind in GRAPHS
    ),
    Row(_DDP, "forward", "to see a pass for which the script calls this method directly"),
    Row("torch.optim.Optimizer", "add_param_group", "to notice a script's further optimizers"),
    Row(
        "torch._dynamo.eval_frame",
        "_callback_from_stance",
        "to give the ranks' mean to an evaluation by a compiled method or submodule",
        "warn",
    ),
    Row(
        "torch.distributed",
        f"{WAITING} destroy_process_group",
        "to count waits, to share the model at a barrier, and to end the method",
        "skip",
    ),
)
register(
    "With Transformers' Trainer",
    Row("transformers.Trainer", "train save_model", "to resume and save on every host"),
    Row("transformers.PreTrainedModel", "should_save_on_this_rank", "to save on every host"),
    Row(
        "transformers.Trainer",
        "training_step prediction_step",
        "to report each loss as a single process would",
    ),
    Row(
        "transformers.TrainingArguments",
        "average_tokens_across_devices",
        "to keep local steps from waiting for the other ranks' numbers of tokens",
    ),
    Row(
        "accelerate.Accelerator",
        "gather gather_for_metrics reduce pad_across_processes",
        "to keep metrics from being sent in the middle of a round",
    ),
    Row("transformers.trainer", "nested_gather", "to log with one collective, or none", "warn"),
    Row("transformers.Trainer", "store_flos", "to log inside a round without waiting", "warn"),
    Row("transformers.Trainer", "evaluation_loop", "to gather an evaluation's losses once"),
    Row("transformers.Trainer", "gather_function", "to hold losses back until then", "skip"),
    Row("accelerate.DistributedDataParallelKwargs", "to_kwargs", "to skip DDP's first broadcast"),
    Row("transformers.Trainer", "get_batch_samples", "to give faster ranks more batches"),
    Row("accelerate.data_loader.BatchSamplerShard", "batch_sampler", "to assign batches by speed"),
    Row(
        "accelerate.data_loader.BatchSamplerShard",
        "num_processes process_index",
        "to divide an evaluation among the survivors of a lost joiner",
    ),
    Row("accelerate.Accelerator", "clip_grad_norm_", "to clip each of a faster rank's steps"),
)
register(
    "With Lightning, Fabric or Accelerate",
    Row(f"{_LIGHTNING}.Trainer", "save_checkpoint", "to save the shared model"),
    Row(
        f"{_LIGHTNING}.loops._EvaluationLoop",
        "_on_evaluation_epoch_start",
        "to check that all ranks validate one model",
        "warn",
    ),
    Row(
        f"{_LIGHTNING}.loops._TrainingEpochLoop",
        "_broadcast_sigterm_tensor",
        "to leave out a broadcast in each step",
        "skip",
    ),
    Row(
        f"{_LIGHTNING}.trainer.connectors.checkpoint_connector._CheckpointConnector",
        "_restore_modules_and_callbacks",
        "to send a checkpoint to hosts that lack it",
        "warn",
    ),
    Row("accelerate.Accelerator", "load_state", "to send hosts a checkpoint they lack", "skip"),
    Row(
        "lightning.fabric.strategies.Strategy",
        "save_checkpoint load_checkpoint",
        "to add the method's state, and to send a checkpoint to hosts that lack it",
    ),
)
register(
    "Under `thinwire run`, and in the ranks of `thinwire compare SCRIPT`",
    Row("os", "listdir scandir", "to list a folder in the first host's order"),
    Row("glob._StringGlobber", "scandir lstat", "to let Path.glob see the changed `os`", "skip"),
    Row("random", "seed", "to learn whether a script seeds itself", "skip"),
    Row("numpy.random", "seed", "to learn whether a script seeds itself", "skip"),
    Row("torch.utils.data.dataset", "randperm", "to have random_split cut alike", "warn"),
    Row("torch.autograd", "backward grad", "to notice a training without torch.optim"),
    Row("transformers.TrainingArguments", "__post_init__", "to train on a host without a GPU"),
    Row("accelerate.utils.memory", "should_reduce_batch_size", "to keep batches equal", "warn"),
    Row(f"{_LIGHTNING}.Trainer", "predict test validate", "to give whole results", "skip"),
    Row(f"{_LIGHTNING}.Trainer", "strategy", "to give whole results"),
    Row("torch.utils.data.DataLoader", "__len__", "to count the batches that a rank is assigned"),
    Row("torch", "load", "to open a checkpoint that holds a scheduler of 0.9.0", "skip"),
    Row(
        "torch.utils.data.dataloader._BaseDataLoaderIter",
        "_next_index __next__",
        "to divide each global batch by the ranks' shares",
        "warn",
    ),
    Row("torch.autograd", "backward", "to weight a rank's gradient by its share"),
    Row("torch.utils.data.DistributedSampler", "__len__", "to notice a script that relies on it"),
    Row(
        "torch.distributed",
        f"{COLLECTIVES} send batch_isend_irecv",
        "to notice what assumes equal batches",
        "skip",
    ),
    Row(_DDP, "__init__ __call__", "to add the method"),
    Row("torch.optim.Optimizer", "__new__", "to find the script's optimizers"),
    Row("torch.optim.lr_scheduler.LRScheduler", "__new__", "to find the script's schedulers"),
    Row("torch.optim.Optimizer", "step add_param_group", "to see a `step` that a script has kept"),
    Row(
        "torch.nn.parallel.distributed",
        "_sync_module_states",
        "to send only the first weights that differ",
        "skip",
    ),
    Row("transformers.Trainer", "train evaluate", "to add the callback"),
    Row("transformers.Trainer", "predict", "to add the callback", "skip"),
    Row(f"{_LIGHTNING}.Trainer", "__init__ fit", "to name the run's ranks, and add the callback"),
    Row("lightning.fabric.Fabric", "__init__", "to name the run's ranks"),
    Row("accelerate.Accelerator", "__init__", "to learn which checkpoint a script loads"),
    Row("torch.distributed.launcher.api", "launch_agent", "to run torchrun's script as this rank"),
    Row("accelerate.commands.launch", "simple_launcher", "to run its script as this rank"),
    Row("subprocess", "run", "to run the script that a tool's command starts as this rank"),
    Row("subprocess.Popen", "__init__", _CHILDREN),
    Row("os", "system execv execve", _CHILDREN),
    Row("torch.distributed.rendezvous", "_create_c10d_store", "to stop a child's own group"),
    Row("torch.multiprocessing", "spawn", "to refuse the ranks of a simulated script", "skip"),
    Row("torch.multiprocessing", "start_processes", _OWN_RANKS, "skip"),
    Row("torch.multiprocessing.spawn", "start_processes", _OWN_RANKS, "skip"),
    Row("multiprocessing.process.BaseProcess", "start", _OWN_RANKS),
    Row(_C10D, "rendezvous _new_process_group_helper", "to tell a program's ranks from helpers"),
    Row("transformers.TrainingArguments", "__post_init__", "to give a compared run its own folder"),
)
register(
    "For a script that shards its model by FSDP, under `thinwire run`",
    Row("torch.distributed.fsdp", "fully_shard", "to shard a model inside each host", "skip"),
    Row(
        "torch.distributed.fsdp.FullyShardedDataParallel",
        "__init__",
        "to give a host with one rank the whole model",
        "skip",
    ),
    Row(
        "torch.distributed.fsdp.FSDPModule",
        "set_gradient_divide_factor",
        "to keep the size of a gradient that is summed on one host",
        "skip",
    ),
    Row("torch.distributed.tensor.DTensor", "full_tensor", "to gather the hosts' mean", "skip"),
    Row("torch.distributed.checkpoint", "save async_save", "to save the hosts' mean", "skip"),
)
register(
    "For a program that is written for one machine, under `thinwire run --hosts`",
    Row("torch.distributed", "init_process_group", _ONE_MACHINE),
    Row(_C10D, "init_process_group", _ONE_MACHINE),
    Row("torch.distributed.device_mesh", "init_process_group", _ONE_MACHINE, "skip"),
    Row("torch.distributed.TCPStore", "__init__", "to have its ranks meet at the launcher"),
    Row("torch.utils.data.DistributedSampler", "__init__", _ONE_MACHINE),
    Row("torch.cuda", "device_count set_device current_device", _ONE_MACHINE, "skip"),
    Row(
        "torch.accelerator",
        "device_count set_device_index current_device_index",
        _ONE_MACHINE,
        "skip",
    ),
    Row("os._Environ", "__getitem__", _ONE_MACHINE, "skip"),
    *(
        Row(f"torch.{module}", "_get_device_index", _GPU_NUMBERS, "warn")
        for module in ("cuda", "cuda._utils", "cuda.memory", "nn.parallel.distributed")
    ),
    Row("torch.accelerator", "_get_device_index", _GPU_NUMBERS, "skip"),
    Row("torch.accelerator.memory", "_get_device_index", _GPU_NUMBERS, "skip"),
    Row("torch.accelerator.random", "_get_device_index", _GPU_NUMBERS, "skip"),
    Row("torch.accelerator.device_index", "__init__", _GPU_NUMBERS, "skip"),
    Row("torch", "Generator Stream Event", _GPU_NUMBERS),
    Row("torch.distributed", "barrier", _GPU_NUMBERS, "skip"),
    Row("threading.Thread", "start", _GPU_NUMBERS),
)
register(
    "In the ranks of `thinwire run`",
    Row("warnings", "showwarning", "to show each of thinwire's own warnings once on a host"),
    Row("io.FileIO", "write", "to erase the live line before a print to the terminal"),
    Row("builtins", "input", _TYPED, "skip"),
    Row("getpass", "getpass", _TYPED, "skip"),
)
register(
    "In the ranks of `run --hosts` and a joiner's script; under `share`, from the first Ctrl-Z on",
    Row("time", "monotonic monotonic_ns perf_counter perf_counter_ns", _PAUSES),
    Row("queue", "time", _PAUSES, "warn"),
    Row("threading", "_time", _PAUSES, "warn"),
    Row("threading.Event", "wait", _PAUSES),
)
register(
    "Under `thinwire run --hosts`, where the run may go on without a joiner",
    Row("accelerate.Accelerator", "gather_for_metrics pad_across_processes", _PARTIAL),
)
register(
    "Under `thinwire run --hosts` and `share`, and in a simulated script",
    Row("torch.serialization", "_open_zipfile_writer", _NEW_FILES, "warn"),
    Row("safetensors.torch", "serialize_file", _NEW_FILES, "warn"),
    Row("safetensors.numpy", "serialize_file", _NEW_FILES, "warn"),
    Row("cv2", "imwrite", _NEW_FILES, "skip"),
)
register(
    "Before the training, in the ranks of `thinwire run --hosts`",
    Row("torch", "load", "to learn whether all ranks resume", "skip"),
    Row("safetensors.torch", "load_file", "to learn whether all ranks resume", "skip"),
)
register(
    "In the ranks of `thinwire run --hosts`, and in their workers",
    Row("os", "listdir scandir stat lstat access readlink", "to show the other hosts' files"),
    Row("os.path", "exists isdir isfile", "to show them on Windows too"),
    Row("os", "mkdir rmdir remove unlink rename replace link symlink truncate", _ANNOUNCED),
    Row("builtins", "open", _ONE_FOLDER),
    Row("io", "open", _ONE_FOLDER),
    Row("os", "open", _ONE_FOLDER),
    Row("tarfile", "bltn_open", _ONE_FOLDER, "skip"),
    Row("bz2", "_builtin_open", _ONE_FOLDER, "skip"),
    Row("shutil", "rmtree", _ANNOUNCED),
    Row("_winapi", "CopyFile2", _ONE_FOLDER, "skip"),
    Row("os", "system", _OF_COMMAND),
    Row("subprocess.Popen", "__init__", _OF_COMMAND),
    Row("torch.jit", "load", _FETCHED, "skip"),
    Row("torch", "from_file", _FETCHED, "skip"),
    Row("torch.PyTorchFileReader", "__init__", _FETCHED, "skip"),
    Row("safetensors", "safe_open", _FETCHED, "skip"),
    Row("cv2", "imread", _FETCHED, "skip"),
    Row("multiprocessing.spawn", "get_preparation_data", "to follow a spawned worker's files"),
    Row("multiprocessing.util", "spawnv_passfds", "to follow a fork server's files", "skip"),
    Row("torch.distributed", COLLECTIVES, "to let all hosts hear of changed files first", "skip"),
)
register(
    "In rank 0 of `thinwire run --hosts`",
    *_writers("to see if a stopped script saves"),
)
register(
    "Under `thinwire serve` and `join`",
    Row("transformers.TrainingArguments", "eval_on_start", "to evaluate on the server only"),
    Row("transformers.PreTrainedTokenizerBase", "from_pretrained", "to compare vocabularies"),
    Row("thinwire.loop.sharding.ShardedLoader", "__iter__", "to let the server divide the data"),
)
register(
    "Where a loader's workers are spawned, as on Windows and macOS",
    Row("torch.utils.data.DataLoader", "_get_iterator", "to load a script's data anyway", "warn"),
)
register(
    "In the ranks of a split model",
    Row(_CLIP, "_get_total_norm", "to take the norm over the layers of all ranks"),
    Row(
        "torch.nn.utils", "get_total_norm", "to take the norm over the layers of all ranks", "skip"
    ),
    Row("torch.GradScaler", "_unscale_grads_", "to skip a step on all ranks together"),
    Row("torch.autograd", "backward", "to send gradients to the stage before"),
    Row("accelerate.PartialState", "__init__", "to train without DDP"),
    Row("accelerate.PartialState", "process_index", "to seed the workers of all loaders alike"),
    Row("accelerate.Accelerator", "clip_grad_norm_", "to clip on ranks that have no gradient"),
    Row(
        "transformers.Trainer",
        "__init__ train training_step compute_loss log evaluation_loop prediction_step",
        "to train and evaluate a split model",
    ),
    Row("torch.optim.Optimizer", "state_dict", "to save the optimizer's state of all ranks"),
    Row("transformers.Trainer", "predict", "to give all ranks the predictions", "skip"),
    Row("torch", "save", "to save the weights of all ranks", "skip"),
    Row("safetensors.torch", "save save_file", "to save the weights of all ranks", "skip"),
    Row("torch.distributed", "barrier", "to answer rank 0 while waiting for it", "skip"),
    Row("peft.PeftModel", "__init__ save_pretrained", "to save the whole adapter"),
    Row(
        "peft.tuners.tuners_utils.BaseTuner",
        "inject_adapter _create_and_replace",
        "to add adapters on all ranks together",
    ),
    Row(
        "peft.tuners.tuners_utils.BaseTuner",
        "merge_and_unload unload merge_adapter unmerge_adapter",
        "to merge adapters on all ranks together",
        "skip",
    ),
    Row("peft.LoraModel", "add_weighted_adapter", "to keep the ranks' random states equal", "skip"),
    Row("transformers.PreTrainedModel", "from_pretrained", "to split the model under --split"),
    Row("transformers.TrainingArguments", "__post_init__", "to choose cuts that suit the batches"),
    Row("torch.cuda", "set_device", _OWN_GPU, "skip"),
    Row("torch.xpu", "set_device", _OWN_GPU, "skip"),
    Row(
        "transformers.PreTrainedModel",
        "_load_pretrained_model _initialize_missing_keys",
        "to load one stage's weights",
    ),
    Row("transformers.modeling_utils", "get_checkpoint_shard_files", "to fetch one stage's files"),
)
register(
    "Under `thinwire share`",
    Row("torch.nn.Module", "__call__", "to split a call's batch, or to hand the call over"),
    Row("torch.nn.Module", "to cuda", "to free its own memory if a module doesn't fit", "skip"),
    Row(
        "torch.cuda",
        "empty_cache",
        "to end a waiting backward pass, which holds activations",
        "skip",
    ),
    Row("torch.nn.Parameter", "grad _grad", "to wait for the gradients of alternating batches"),
    Row(
        "torch.nn.Parameter",
        f"data {WEIGHT_WRITERS}",
        "to end a waiting backward pass before a frozen weight changes",
        "skip",
    ),
    Row("torch.nn.DataParallel", "parallel_apply", "to check a pass without its dropout"),
    Row("torch.nn.DataParallel", "__init__", "to leave out the GPUs that a joiner doesn't have"),
    Row("torch", "batch_norm", "to give batch norm the statistics of all machines' samples"),
    Row("torch.autograd", "backward grad", "to see which calls a loss comes from"),
    Row("torch.optim.Optimizer", "__init__", "to tell a library's self-test from the training"),
    Row("torch.optim.Optimizer", "__init__", "to keep a late gradient from a new optimizer"),
    Row(
        "torch.Tensor",
        "item __bool__ __int__ __float__ __index__",
        "to notice that a divided pass takes a branch which no check has seen",
        "skip",
    ),
    Row("torch.GradScaler", "scale", "to know the factor of a scaled loss"),
    Row("torch.GradScaler", "step", "to tell its skipped steps from those that the script skips"),
    Row("torch.nn.Module", "__init__ __setstate__", "to know the models that a joiner has built"),
    Row("builtins", "__import__", "to import at full speed while a joiner's script is traced"),
    Row("rich.live.Live", "start", "to end a script's progress bars on a joiner", "skip"),
    Row("transformers.Trainer", "train get_batch_samples training_step", "to assign micro-batches"),
    Row("transformers.TrainingArguments", "n_gpu", "to scale a joiner's loss as the first host's"),
    Row("transformers.Trainer", "log", "to log on the first host what a joiner's batches log"),
    Row(
        "transformers.Trainer",
        "evaluation_loop prediction_step preprocess_logits_for_metrics",
        "to have joiners compute some of an evaluation's batches",
    ),
    Row("builtins", "open", _STEP_WRITES),
    Row("io", "open", _STEP_WRITES),
    Row("io.TextIOWrapper", "write", "to stop a divided pass before it writes to an open file"),
    Row("logging.FileHandler", "emit", "to stop a divided pass before it writes to a log"),
    Row("sys.stdout", "write", _STEP_WRITES, "skip"),
    Row("sys.stderr", "write", _STEP_WRITES, "skip"),
    *(Row(x.replace(":", "."), names, _STEP_WRITES, "skip") for x, (_, names) in TRACKERS.items()),
    Row("subprocess.Popen", "__init__", _ELSEWHERE),
    Row("os", "system execv execve", _ELSEWHERE),
    Row("torch.backends.mps", "is_available", "to hide Apple's GPU where `cpu` was chosen", "skip"),
    Row("torch.mps", "device_count", "to hide Apple's GPU where `cpu` was chosen", "skip"),
    Row("torch.xpu", "device_count", "to hide Intel's GPU where `cpu` was chosen", "skip"),
)
register(
    "Under `thinwire share --coded`",
    *(
        Row(layer, "forward", "to have the joiners multiply, while the model keeps its layers")
        for layer in ("torch.nn.Linear", "torch.nn.Conv2d", "transformers.pytorch_utils.Conv1D")
    ),
    Row("torch.jit._recursive", "create_script_module", "to fetch weights for an export", "warn"),
    Row("torch.export", "export", "to fetch weights for an export", "skip"),
)
register(
    "Under `thinwire share --devices`, until the training begins",
    Row("transformers.Trainer", "train", _BATCH, "skip"),
    Row(f"{_LIGHTNING}.Trainer", "__init__", _BATCH, "skip"),
    Row("pytorch_lightning.Trainer", "__init__", _BATCH, "skip"),
    Row("torch.utils.data.DataLoader", "__iter__", _BATCH, "skip"),
    Row("builtins", "input", _ANSWERS, "skip"),
    Row("getpass", "getpass", _ANSWERS, "skip"),
    Row("click.termui", "visible_prompt_func", _ANSWERS, "skip"),
)
register(
    "In simulated ranks",
    Row("torch.distributed", _DISTRIBUTED, "to use the virtual network", "skip"),
    Row(_C10D, f"{_DISTRIBUTED} _get_default_group", "to use the virtual network", "skip"),
    Row(_DDP, "__init__", "to show the model to the simulated reducer"),
    Row(
        "torch.distributed",
        "Reducer Logger _broadcast_coalesced _register_comm_hook",
        "to simulate DistributedDataParallel",
    ),
    Row(
        "torch.nn.parallel.distributed",
        "_get_default_group _verify_param_shape_across_processes",
        "to simulate DistributedDataParallel",
    ),
    Row("torch.autograd", "backward grad", "to charge virtual time"),
    Row(
        "torch.cuda",
        "graph CUDAGraph make_graphed_callables",
        "to refuse what can't be timed",
        "skip",
    ),
)
register(
    "While a model is described, or a method is checked",
    Row("torch", "autocast", "to run a model without weights", "skip"),
    Row("torch.amp", "autocast", "to run a model without weights", "skip"),
    Row("transformers.PreTrainedModel", "from_pretrained", "to build a model without weights"),
    Row("time", "sleep", "to refuse a method that sleeps"),
)
