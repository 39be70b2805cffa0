"""From a job's description to its method, plan and model, in the same way on server and worker."""

from __future__ import annotations

import hashlib
import re
import time
from collections.abc import Mapping
from dataclasses import asdict, fields
from typing import Any, NoReturn

import msgspec
import torch

from thinwire._base.flat import digest, is_finite
from thinwire.errors import InputError
from thinwire.methods import METHODS, build_method
from thinwire.methods.serving import Served
from thinwire.methods.table import convert_settings
from thinwire.run.recipes import recipes_for
from thinwire.run.settings import MethodSpec, TrainSettings, assign
from thinwire.runtime.frozen import frozen_digests
from thinwire.serve.protocol import Fingerprint, Job, printable
from thinwire.tasks.table import TASKS, load_task
from thinwire.wire.base import Comm, Work
from thinwire.worker.plan import Optimizer, Plan
from thinwire.worker.replica import Replica

__all__ = ["Setup", "describe", "trusted"]

_NEED_RANKS = ("split", "parts", "lr_batch")


def describe(task: str, method: str, given: Mapping[str, Any], seed: int = 0) -> Job:
    """The job that a server's command line asks for.

    Raises:
        InputError: a method that can't be served, or a setting that has no effect here.
    """
    spec = MethodSpec.parse(method)
    _served(spec.name, spec.settings)
    for key, value in given.items():
        *groups, name = key.split(".")
        if "wire" in groups or ("train" in groups and name in _NEED_RANKS):
            raise InputError(f"{key} = {value!r} has no effect on workers that come and go")
    recipes = recipes_for(task, spec.name)
    recipes["*"] = {"momentum": 0.0, **recipes["*"]}  # staleness already acts as momentum
    (found,) = assign([spec], given, recipes, real=True)
    values = {each: getattr(found.method, each.name) for each in fields(found.method)}
    settings = {each.name: value for each, value in values.items() if value != each.default}
    job = Job(task, spec.name, settings, asdict(found.train), seed)
    try:
        return msgspec.json.decode(msgspec.json.encode(job), type=Job)
    except (msgspec.ValidationError, TypeError) as error:
        raise InputError(f"these settings can't be sent to workers: {error}") from None


def trusted(job: Job, task: str | None, method: str | None) -> Job:
    """A server's job as a worker may run it: a server can choose only among built-in names.

    Args:
        job: from the network.
        task: from the worker's own command line.
        method: likewise.

    Raises:
        InputError: the job names code or a path that the worker's user hasn't named.
    """
    for kind, named, own, table in (
        ("task", job.task, task, TASKS),
        ("method", job.method, method, METHODS),
    ):
        if own is None and named not in table:
            raise InputError(
                f"the server's {kind} is {printable(named)!r}, which is not built in; a worker "
                f"runs only code that you name, so give --{kind} with your copy of it"
            )
        if own is not None and own.rpartition(":")[2] != named.rpartition(":")[2]:
            raise InputError(f"--{kind} {own}: the server's is {printable(named)!r}")
    for key, value in (*job.settings.items(), *job.train.items()):
        if not key.isidentifier() or (isinstance(value, str) and re.search(r"[^\w-]", value)):
            raise InputError(
                f"the server sets {printable(f'{key} = {value!r}')}; a worker accepts only "
                "numbers and plain words, not paths or modules"
            )
    return msgspec.structs.replace(job, task=task or job.task, method=method or job.method)


def _served(name: str, settings: Mapping[str, Any]) -> Served:
    method = build_method(name, settings)
    if not isinstance(method, Served):
        valid = ", ".join(name for name, each in METHODS.items() if issubclass(each, Served))
        raise InputError(
            f"--method {name} needs a fixed set of workers: use thinwire run, or serve {valid}"
        )
    return method


class Setup:
    """A job made ready on this machine.

    Args:
        job: what is trained.
        data: where the task's data are here.
        device: of the model; None is the task's choice.
        steps: batches of the whole run, as the server counts them; None counts them here.

    Attributes:
        replica: a model with the run's initial weights; see `renew`.
        fingerprint: to be equal on server and workers.
    """

    def __init__(
        self,
        job: Job,
        data: str | None = None,
        device: torch.device | None = None,
        steps: int | None = None,
    ):
        self.job = job
        self.method = _served(job.method, job.settings)
        self.train = convert_settings(TrainSettings, "train", job.train)
        self.task = load_task(job.task, data, train_limit=self.train.train_limit)
        if self.task.timing_only:
            raise InputError(f"--task {job.task} only models time and can't be trained")
        steps = steps or max(1, round(self.train.epochs * self.task.num_train / self.train.batch))
        self.plan = _plan(self.train, steps, job.seed)
        self._device = device
        self.renew(0)
        # Constant masks may hold infinities; they aren't statistics and stay where they are.
        stored = self.replica.model.state_dict()
        self._buffer_names = [
            name
            for name, x in self.replica.model.named_buffers()
            if name in stored and x.is_floating_point() and is_finite(x)
        ]
        frozen = "".join(frozen_digests(self.replica.model).values())
        base = frozen and hashlib.blake2b(frozen.encode(), digest_size=4).hexdigest()
        self.fingerprint = Fingerprint(self._describe_model(), self._describe_data(), base)

    def renew(self, worker: int) -> None:
        """Make `replica` anew, with that worker's random numbers for dropout and augmentation."""
        comm = _NoPeers(worker)
        self.replica = Replica(self.task, self.plan, comm, lambda *_: None, self._device)
        comm.rank = 0  # its place in the plan, which has one share

    def part(self, shard: int, num_shards: int) -> slice:
        """Where a shard's parameters lie in the flat vector."""
        numel = self.replica.params.numel()
        return slice(numel * shard // num_shards, numel * (shard + 1) // num_shards)

    def buffers(self) -> torch.Tensor:
        """A copy of the model's floating-point buffers, such as batch-norm statistics; 1-D."""
        found = [self.replica.model.get_buffer(name) for name in self._buffer_names]
        return torch.cat([torch.empty(0), *(x.detach().reshape(-1).cpu() for x in found)])

    def load(self, buffers: torch.Tensor, params: torch.Tensor) -> None:
        """Write flat buffers and parameters into the model."""
        self.replica.params.copy_(params)
        own = [self.replica.model.get_buffer(name) for name in self._buffer_names]
        for x, values in zip(own, buffers.split([x.numel() for x in own]), strict=True):
            x.copy_(values.view(x.shape))

    def _describe_model(self) -> str:
        layout = [(layer.name, layer.shape) for layer in self.replica.layers], len(self.buffers())
        code = hashlib.blake2b(repr(layout).encode(), digest_size=4).hexdigest()
        params = self.replica.params
        return f"{params.numel()} parameters of {params.dtype}, layout {code}"

    def _describe_data(self) -> str:
        """Without floats, which other processors may round differently."""
        x, y = self.task.train_data()
        words = f"{len(y)} samples of shape {tuple(x.shape[1:])}"
        if y.is_floating_point():
            return words
        some = y[torch.arange(0, len(y), max(1, len(y) // 256))]
        return f"{words}, targets {digest(some)[:8]}"


def _plan(train: TrainSettings, steps: int, seed: int) -> Plan:
    """A step is one batch of any worker."""
    shared = {each.name: getattr(train, each.name) for each in fields(Optimizer)[1:]}
    return Plan(
        shares=(train.batch,),
        steps=steps,
        speeds=(1.0,),
        optimizer=Optimizer(name=train.optimizer, **shared),
        seed=seed,
        eval_every=max(1, steps // train.evals),
        evaluate_at="call",
    )


class _NoPeers(Comm):
    """A clock for a program whose only way out is its `commit`."""

    def __init__(self, rank: int):
        self.rank, self.size, self.num_servers, self.step = rank, 1, 1, 0
        self._began = time.monotonic()

    def now(self) -> float:
        return time.monotonic() - self._began

    def spend(self, work: Work) -> None:
        """Real work takes its time by itself."""

    def post(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise InputError("under thinwire serve a method may communicate only through commit()")

    wait = start = post
