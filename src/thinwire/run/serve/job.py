"""From a job's description to its method, plan and model, in the same way on server and worker."""

from __future__ import annotations

import re
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import asdict, fields
from pathlib import Path
from typing import Any, NoReturn

import msgspec
import torch

from thinwire._base.flat import Flat, digest, is_finite
from thinwire.checkpoints._files import save_model
from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.errors import InputError
from thinwire.methods import METHODS, load_method
from thinwire.methods.serving import Served
from thinwire.methods.table import convert_settings
from thinwire.run._tasks.recipes import recipes_for
from thinwire.run.serve.auto import AutoRounds
from thinwire.run.serve.facts import short_digest
from thinwire.run.serve.frozen import Table, frozen_tensors, other_values, tabulate
from thinwire.run.serve.protocol import Fingerprint, Job, printable
from thinwire.run.serve.rounds import ROUNDS, Rounds
from thinwire.run.settings import MethodSpec, TrainSettings, assign
from thinwire.tasks.fingerprint import data_fingerprint
from thinwire.tasks.table import TASKS, load_task
from thinwire.wire.base import Comm, Work
from thinwire.worker.plan import Optimizer, Plan
from thinwire.worker.replica import Replica

NO_BUFFERS = torch.empty(0)
_NEED_RANKS = ("split", "parts", "lr_batch")


def describe(task: str, method: str, given: Mapping[str, Any], seed: int = 0) -> Job:
    """The job that a server's command line asks for.

    Raises:
        InputError: a method that can't be served, or a setting that has no effect here.
    """
    spec = MethodSpec.parse(method)
    served(spec.name, spec.settings)
    for key, value in given.items():
        *groups, name = key.split(".")
        if "wire" in groups or ("train" in groups and name in _NEED_RANKS):
            raise InputError(f"{key} = {value!r} has no effect under thinwire serve")
    recipes = recipes_for(task, "localsgd" if spec.name == "auto" else spec.name)
    if spec.name in ROUNDS:
        tuned = {**recipes["*"], **recipes.get(spec.name, {})}
        settings, train = split_settings(spec.name, tuned)
        own, given = split_settings(spec.name, given)
        settings |= {**own, **spec.settings}
        (found,) = assign([MethodSpec(name="localsgd")], given, {"*": train}, real=True)
    else:
        recipes["*"] = {"momentum": 0.0, **recipes["*"]}  # staleness already acts as momentum
        (found,) = assign([spec], given, recipes, real=True)
        settings = changed_settings(found.method)
    return sendable(Job(task, spec.name, settings, asdict(found.train), seed))


def split_settings(name: str, given: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """The method's own settings among those of `--set`, and the others."""
    given = {key.replace(f"{name}.train.", "train."): value for key, value in given.items()}
    keys = [key for key in given if key.rpartition(".")[0] in ("method", name)]
    return {key.rpartition(".")[2]: given.pop(key) for key in keys}, given


def changed_settings(method: Any) -> dict[str, Any]:
    """Those that differ from the method's defaults."""
    values = {each: getattr(method, each.name) for each in fields(method)}
    return {each.name: value for each, value in values.items() if value != each.default}


def sendable(job: Job) -> Job:
    """The job as workers will receive it."""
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
        ("method", job.method, method, {*METHODS, *ROUNDS}),
    ):
        if own is None and named not in table:
            raise InputError(
                f"the server's {kind} is {printable(named)!r}, which is not built in; a worker "
                f"imports only code named on its command line, so give --{kind} with your copy"
            )
        if own is not None and own.rpartition(":")[2] != named.rpartition(":")[2]:
            raise InputError(f"--{kind} {own} differs from the server's, {printable(named)!r}")
    for key, value in (*job.settings.items(), *job.train.items()):
        if not key.isidentifier() or (isinstance(value, str) and re.search(r"[^\w-]", value)):
            raise InputError(
                f"the server sets {printable(f'{key} = {value!r}')}; a worker accepts only "
                "numbers and plain words, not paths or modules"
            )
    return msgspec.structs.replace(job, task=task or job.task, method=method or job.method)


def served(name: str, settings: Mapping[str, Any]) -> Served:
    """The method as a server runs it. Raises an InputError if it has no such form."""
    if name in ROUNDS:
        rounds = convert_settings(Rounds, name, {**ROUNDS[name], **settings})
        return AutoRounds(**vars(rounds), given=tuple(settings)) if name == "auto" else rounds
    if issubclass(kind := load_method(name), Served):
        return convert_settings(kind, name, settings)
    valid = [*ROUNDS, *(name for name, each in METHODS.items() if issubclass(each, Served))]
    raise InputError(
        f"{name} needs a fixed set of workers: use torchrun or thinwire run, or serve with "
        f"--method {', '.join(valid)}"
    )


class AbstractSetup(ABC):
    """What server and worker need of a task or a script.

    Attributes:
        flat: the model and its trained parameters.
        plan: a step is one batch of any worker.
        fingerprint: to be equal on server and workers.
        table: all tensors of the model, with digests of the frozen ones.
        command: a script and its arguments, with digests of the files among them.
    """

    job: Job
    method: Served
    flat: Flat
    plan: Plan
    fingerprint: Fingerprint
    table: Table
    command: str = ""

    @abstractmethod
    def optimizer(self, params: torch.Tensor) -> torch.optim.Optimizer:
        """For the server; its parameters are views of that vector."""

    @abstractmethod
    def schedule(
        self, optimizer: torch.optim.Optimizer, samples: int, rates: Sequence[float]
    ) -> None:
        """Prepare the server's step after so many samples, for a commit with these rates."""

    @abstractmethod
    def rates(self) -> list[float]:
        """See `Commit`."""

    @abstractmethod
    def evaluate(self) -> tuple[float, float] | None:
        """The model's accuracy and loss, if they can be known."""

    def save(self, folder: Path) -> Path:
        """Write the model, a script's from transformers or PEFT in their own format."""
        model: Any = self.flat.model
        if not self.job.train and hasattr(model, "save_pretrained"):
            model.save_pretrained(path := folder / "model")
        else:
            save_model(path := folder / "model.pt", model.state_dict())
        return path

    @property
    def params(self) -> torch.Tensor:
        """The flat vector."""
        return self.flat.params_P.data

    def part(self, shard: int, num_shards: int) -> slice:
        """Where a shard's parameters lie in the flat vector."""
        numel = self.params.numel()
        return slice(numel * shard // num_shards, numel * (shard + 1) // num_shards)

    def buffers(self) -> torch.Tensor:
        """A copy of the model's floating-point buffers, such as batch-norm statistics; 1-D."""
        found = [self.flat.model.get_buffer(name) for name in self._buffer_names]
        return torch.cat([NO_BUFFERS, *(x.detach().reshape(-1).cpu() for x in found)])

    def load(self, buffers: torch.Tensor, params: torch.Tensor) -> None:
        """Write flat buffers and parameters into the model."""
        self.params.copy_(params)
        self.flat.push()
        own = [self.flat.model.get_buffer(name) for name in self._buffer_names]
        for x, values in zip(own, buffers.split([x.numel() for x in own]), strict=True):
            x.data.copy_(values.view(x.shape))

    def frozen(self) -> dict[str, torch.Tensor]:
        """The model's tensors that commits don't carry, by name."""
        return frozen_tensors(self.flat, self._buffer_names)

    def replace_frozen(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Give some of the `frozen` tensors other values."""
        own = self.frozen()
        for name, values in tensors.items():
            own[name].data.copy_(values)
            self.table[name] = self.table[name][0], fingerprint(values)
        self.fingerprint = msgspec.structs.replace(self.fingerprint, **self._digests())

    def changed_frozen(self) -> list[str]:
        """The names of the parameters outside the optimizer that have changed since the start."""
        changed = other_values(self.table, tabulate(self.flat, self._buffer_names))
        params = dict(self.flat.model.named_parameters())
        return [name for name in changed if name in params]

    def _digests(self) -> dict[str, Any]:
        params = [(k, p) for k, p in self.flat.model.named_parameters() if k in self.table]
        params.sort(key=lambda pair: pair[1].requires_grad)
        base = "".join(self.table[name][1] for name, _ in params)
        tensors = short_digest(repr(sorted(self.table.items())))
        return {"base": base and short_digest(base), "tensors": tensors}

    def _identify(self, data: str, facts: dict[str, str], remarks: Mapping[str, str] = {}) -> None:
        # Constant masks may hold infinities; they aren't statistics and stay where they are.
        stored = self.flat.model.state_dict()
        self._buffer_names = [
            name
            for name, x in self.flat.model.named_buffers()
            if name in stored and x.is_floating_point() and is_finite(x)
        ]
        layout = [(layer.name, layer.shape) for layer in self.flat.layers], len(self.buffers())
        code = short_digest(repr(layout))
        model = f"{self.params.numel()} parameters of {self.params.dtype}, layout {code}"
        self.table = tabulate(self.flat, self._buffer_names)
        self.fingerprint = Fingerprint(
            model, data, facts=facts, remarks=dict(remarks), **self._digests()
        )


class Setup(AbstractSetup):
    """A task's job made ready on this machine.

    Args:
        job: what is trained.
        data: where the task's data are here.
        device: of the model; None is the task's choice.
        steps: batches of the whole run, as the server counts them; None counts them here.

    Attributes:
        replica: a model with the run's initial weights; see `renew`.
    """

    def __init__(
        self,
        job: Job,
        data: str | None = None,
        device: torch.device | None = None,
        steps: int | None = None,
    ):
        self.job = job
        self.method = served(job.method, job.settings)
        self.train = convert_settings(TrainSettings, "train", job.train)
        self.task = load_task(job.task, data, train_limit=self.train.train_limit)
        if self.task.timing_only:
            raise InputError(f"--task {job.task} only models time and can't be trained")
        steps = steps or max(1, round(self.train.epochs * self.task.num_train / self.train.batch))
        self.plan = _plan(self.train, steps, job.seed)
        self._device = device
        self.renew(0)
        self._identify(self._describe_data(), data_fingerprint(self.task))

    def renew(self, worker: int) -> None:
        """Make `replica` anew, with that worker's random numbers for dropout and augmentation."""
        comm = _NoPeers(worker)
        self.replica = Replica(self.task, self.plan, comm, lambda *_: None, self._device)
        comm.rank = 0  # its place in the plan, which has one share
        self.flat = self.replica.flat

    def optimizer(self, params: torch.Tensor) -> torch.optim.Optimizer:
        """See `AbstractSetup`."""
        return self.plan.optimizer.build(torch.nn.Parameter(params), self.flat.layers)

    def schedule(
        self, optimizer: torch.optim.Optimizer, samples: int, rates: Sequence[float]
    ) -> None:
        """See `AbstractSetup`."""
        steps = samples // self.plan.global_batch
        progress = min(1.0, steps / self.plan.steps)
        optimizer.param_groups[0]["lr"] = self.plan.optimizer.rate(steps, progress)

    def rates(self) -> list[float]:
        """None: the server knows a task's schedule."""
        return []

    def evaluate(self) -> tuple[float, float]:
        """See `AbstractSetup`."""
        return self.task.evaluate(self.replica.model)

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
        self._began = time.perf_counter()

    def now(self) -> float:
        return time.perf_counter() - self._began

    def spend(self, work: Work) -> None:
        """Real work takes its time by itself."""

    def post(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise InputError("under thinwire serve a method may communicate only through commit()")

    wait = start = post
