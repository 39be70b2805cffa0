"""`thinwire run`: this process is one worker of a real run.

Processes are started by torchrun, or whatever starts torchrun; `--processes N` starts it here.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import torch
from rich.console import Console

from thinwire import collectives
from thinwire._base.allocator import keep_freed_memory
from thinwire._base.cores import num_processors, threads_per_process
from thinwire._base.devices import choose_device, use_device
from thinwire._base.folders import claim_folder, refuse_used
from thinwire._base.forks import without_processes
from thinwire._base.observing import LastingStream, Observer, tell
from thinwire._base.rounding import rounding, rounding_warning
from thinwire._base.system.processes import CAN_EXEC, load_average
from thinwire._base.system.signals import ignores_hangup
from thinwire._version import __version__
from thinwire.checkpoints import save_model
from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.cluster import Cluster, cluster_to_toml, load_cluster
from thinwire.cluster.emulation import SleepingStopwatch, check_emulation
from thinwire.collectives.native import NativeGroup, join_native
from thinwire.energy.ranks import RankMeter, energy_fields, estimated_joules
from thinwire.errors import InputError, ThinwireError
from thinwire.loop.runtime.control import share
from thinwire.loop.runtime.frozen import frozen_digests, listed, note_origin, replaceable
from thinwire.loop.runtime.results import RankResult, gather_results
from thinwire.methods.harm import Cautions
from thinwire.planner.measure.group import start_processes as start_ranks
from thinwire.planner.workload import cautions, measured_beside, model_of
from thinwire.report import RunView, render
from thinwire.report.heading import header
from thinwire.report.writer import RunWriter, Totals
from thinwire.run._tasks._elastic import quit_on_signal, start_independently
from thinwire.run._tasks._resuming import TaskCheckpoints, refuse_unresumable_run
from thinwire.run._tasks.foresee import foresee
from thinwire.run._tasks.recipes import recipes_for
from thinwire.run._tasks.weights import KeptWeights
from thinwire.run.elastic import RollCall
from thinwire.run.experiment import Done, Job, Programs, resolve_auto, summary
from thinwire.run.settings import MethodSpec, assign
from thinwire.seeds import seed_for
from thinwire.tasks import Task, load_task
from thinwire.tasks.fingerprint import data_fingerprint
from thinwire.wire._address import host_id, names_loopback
from thinwire.wire.among import Among
from thinwire.wire.base import Comm
from thinwire.wire.keys import token_environment
from thinwire.wire.packet import DTYPES
from thinwire.wire.sockets import SocketComm, connect
from thinwire.worker import Plan, Replica, Worker

_TORCHRUN = """# torchrun, which shares this store: its own would listen on all addresses
import sys
from torch.distributed.run import main
from thinwire.wire.store import host_store
store = host_store("127.0.0.1")
main(["--master-addr", "127.0.0.1", "--master-port", str(store.port), *sys.argv[1:]])
"""


@dataclass(frozen=True, kw_only=True)
class Running:
    """One real run.

    Args:
        cluster: a preset or TOML file; rank r is its node r.
        method: as `MethodSpec.parse` reads it.
        task: a key of TASKS or `module:Class`.
        data: where the task's data are, if it needs any.
        seed: of everything random.
        given: flat settings, as `--set` gives them.
        out: run folder, written by rank 0; None is a new one under `runs`.
        interface: network interface or address; None is the one that leads to the master.
        predict: whether rank 0 predicts the step first, and puts that into the record.
        device: see `choose_device`; None is the one that the task makes its model on, the CPU.
        resume: a folder of checkpoints to resume from and to save in; None for none.
    """

    cluster: str
    method: str = "ssgd"
    task: str = "digits"
    data: str | None = None
    seed: int = 0
    given: Mapping[str, Any] = field(default_factory=dict)
    out: Path | None = None
    interface: str | None = None
    predict: bool = False
    device: str | None = None
    resume: str | None = None


def start_processes(count: int, request: Running, arguments: list[str]) -> int:
    """Become torchrun with `count` processes of this command on this machine. Only a run with
    elastic losses or on Windows returns, with its exit code.

    Args:
        count: at least 1.
        request: checked here, so that bad input is reported once and at once.
        arguments: the command line's, from the verb on.
    """
    job, _ = _job(request, count)
    refuse_used(request.out)
    if request.device is not None:
        choose_device(request.device)
    kept = list(without_processes(arguments))
    environment = {**os.environ, **token_environment()}
    environment.setdefault("OMP_NUM_THREADS", str(threads_per_process(count)))
    if ignores_hangup():  # nohup: torchrun would end at a hangup
        environment["PET_SIGNALS_TO_HANDLE"] = "SIGTERM,SIGINT,SIGQUIT"
    command = [sys.executable, "-c", _TORCHRUN, "--nproc-per-node", str(count), "-m", "thinwire"]
    processes = "one process" if count == 1 else f"{count} processes"
    LastingStream().write(f"starting {processes} on this machine\n")
    sys.stdout.flush()
    if job.wire.losses == "elastic":
        return start_independently(count, kept, environment)
    if not CAN_EXEC:
        return start_ranks(count, kept)
    os.execve(sys.executable, command + kept, environment)


def _job(request: Running, size: int) -> tuple[Job, Task]:
    cluster = load_cluster(request.cluster)
    spec = MethodSpec.parse(request.method)
    assigned = assign([spec], request.given, recipes_for(request.task, spec.name), real=True)[0]
    _check_size(cluster, assigned.method.traits.workers, size)
    if request.resume is not None:
        refuse_unresumable_run(assigned.method)
    job = Job.of(spec, assigned, cluster.select(range(size)), request.seed)
    if job.regroups:  # the other machines may join
        job = replace(job, cluster=cluster)
    if job.wire.emulate:
        check_emulation(job.cluster, request.device)
    task = load_task(request.task, request.data, train_limit=job.train.train_limit)
    return resolve_auto(job, task), task


def _check_size(cluster: Cluster, workers: str, size: int) -> None:
    if size > cluster.size:
        raise InputError(
            f"{size} processes, but cluster {cluster.name!r} has {cluster.size} nodes: start at "
            "most one per node, or describe more nodes"
        )
    if workers == "fastest" and size > 1:
        raise InputError(f"{size} processes for a method that uses one machine: start 1")


def run_here(request: Running) -> int:
    """Run as the rank that the environment says; the exit code.

    Raises:
        InputError: bad settings, or not started by torchrun.
        ThinwireError: the run failed; the record says so too.
    """
    if "RANK" not in os.environ:
        raise InputError(
            "no launcher started this process: add --processes 4 to start four here (1 for the "
            "method alone), or start it with torchrun --nproc-per-node 4 -m thinwire run ..."
        )
    job, task = _job(request, _world_size())
    first = os.environ["RANK"] == "0"
    if os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") == "0" and (first or not job.regroups):
        refuse_used(request.out)  # a restarted run, and a rank that joins, find the folder in use
    task.train_data()
    threads = job.train.threads or threads_per_process()
    torch.set_num_threads(threads)
    keep_freed_memory()
    plan = job.plan(task.num_train)
    num_params, shapes = _inspect_model(job, task, plan, first)
    ready = _Ready(
        request=request,
        job=job,
        task=task,
        plan=plan,
        num_params=num_params,
        data=data_fingerprint(task),
        threads=threads,
        device=_use_device(request),
        predicted=_predicted(request, job, task),
    )
    # torch imports its compiler with the first optimizer: seconds that are not the training's.
    ready.plan.optimizer.build(torch.nn.Parameter(torch.zeros(1)))
    energy = RankMeter(ready.device or torch.device("cpu"), host_id())
    with _view(job, ready.plan) if first else contextlib.nullcontext() as view:
        joined = connect(
            losses=job.wire.losses,
            deadline=job.wire.deadline,
            warn_after=job.wire.warn_after,
            num_servers=job.num_servers,
            interface=request.interface,
            expected={**_expected(request, job), "model": shapes, **ready.data},
            watch=view.gather if view else None,
            capacity=job.cluster.size if job.regroups else 0,
        )
        with joined as comm:
            folder = claim_folder(request.out, "run") if view else None
            with _recording(ready, folder, comm, view) as record:
                energy.start()
                try:
                    model = _train(ready, comm, record, energy, folder)
                finally:
                    energy.stop()
    if folder is not None:
        Observer("the report")(render, folder, console=_console(sys.stdout))
    if model is not None:
        LastingStream(sys.stdout).write(f"Model: {model}\n")
    return 0


def _inspect_model(job: Job, task: Task, plan: Plan, first: bool) -> tuple[int, str]:
    """Warn of harmful settings. Returns the number of parameters, and what ranks compare."""
    model = task.model()
    if first:
        check = Cautions(job.method, 0, job.cluster.size)
        check.begin(model)
        check.length(plan.steps)
    tensors = [*model.named_parameters(), *model.named_buffers()]
    table = repr([(name, tuple(x.shape), x.dtype, x.requires_grad) for name, x in tensors])
    mark = hashlib.blake2b(table.encode(), digest_size=4).hexdigest()
    count = sum(p.numel() for p in model.parameters())
    return count, f"{count} parameters (names, shapes and dtypes: {mark})"


def _predicted(request: Running, job: Job, task: Task) -> dict[str, float]:
    if not request.predict or os.environ["RANK"] != "0":
        return {}
    return Observer("the prediction")(_predict, request, job, task) or {}


def _predict(request: Running, job: Job, task: Task) -> dict[str, float]:
    told = []
    times = measured_beside(request.cluster)
    if times is not None:
        num_params = sum(p.numel() for p in task.model().parameters() if p.requires_grad)
        told += cautions(times, model_of(request.task), num_params)
    load, cores = load_average(), num_processors()
    if load > cores / 2 + 1:
        told.append(
            f"this machine has other work (load {load:.1f} on {cores} cores): the run will take "
            "longer than an idle one, which is predicted"
        )
    for text in told:
        LastingStream().write(f"prediction: {text}\n")
    found = foresee(job, task, times=times)
    if not found:
        LastingStream().write("no prediction: it would take too long; the run begins\n")
    return found


def _use_device(request: Running) -> torch.device | None:
    if request.device is None:
        return None
    device = use_device(request.device)
    if device.type != "cpu":
        # What is drawn there, as by dropout, comes from the device's own generator.
        torch.manual_seed(seed_for(request.seed, "device", int(os.environ["RANK"])))
    return device


@dataclass(frozen=True, kw_only=True)
class _Ready:
    """A request with everything looked up and checked."""

    request: Running
    job: Job
    task: Task
    plan: Plan
    num_params: int
    data: dict[str, str]
    threads: int
    device: torch.device | None
    predicted: dict[str, float]


def _world_size() -> int:
    text = os.environ.get("WORLD_SIZE", "")
    if not text.isdecimal() or int(text) < 1:
        raise InputError(
            f"RANK is set but WORLD_SIZE = {text!r}: start the run with torchrun, or unset RANK"
        )
    return int(text)


def _expected(request: Running, job: Job) -> dict[str, str]:
    """What must be equal on all ranks for the run to make sense."""
    return {
        "thinwire": __version__,
        "cluster": cluster_to_toml(job.cluster),
        "method": repr(job.method),
        "task": request.task,
        "seed": str(request.seed),
        "train settings": repr(job.train),
        "collectives": job.wire.collectives,
        "roll call": str(job.wire.roll_call),
        "emulate": str(job.wire.emulate),
    }


def _view(job: Job, plan: Plan) -> RunView:
    # Where nobody waits for the others, a rank knows its own pace only, and a server all of them.
    whole = job.method.traits.synchronous or job.num_servers > 0
    samples, whose = (plan.global_batch, "") if whole else (plan.shares[0], "rank 0")
    return RunView(job.label, plan.steps, samples, whose=whose, console=_console(sys.stderr))


def _console(stream: Any) -> Console:
    lasting: Any = LastingStream(stream)
    return Console(file=lasting)


@contextlib.contextmanager
def _recording(
    ready: _Ready, folder: Path | None, comm: SocketComm, view: RunView | None
) -> Iterator[RunWriter]:
    """On rank 0, write the record and feed the display; a failure is recorded too."""
    request, job, began = ready.request, ready.job, time.perf_counter()
    if view is None or folder is None:
        yield RunWriter(job.run)
        return
    settings = {
        "verb": "run",
        "task": request.task,
        "methods": [job.label],
        "given": dict(request.given),
        "threads": ready.threads,
        "device": str(ready.device or "cpu"),
    }
    start = job.run_line("real", ready.num_params, [node.name for node in job.cluster.nodes])
    start.predicted = ready.predicted
    record = RunWriter.open(folder, header(settings, cluster_to_toml(job.cluster)), start)
    show = Observer("the progress display")
    record.sinks.append(lambda line: show(view.feed, line))
    show(view.begin, lambda: (comm.progress, comm.meter.sent, comm.meter.phases.seconds()))
    try:
        yield record
    except BaseException as error:
        steps, wall = max(comm.step - 1, 0), time.perf_counter() - began
        record.end(comm.now(), [Totals.of(comm.meter)], error, comm.rank, steps=steps, wall=wall)
        raise
    finally:
        record.close()


def _train(
    ready: _Ready, comm: SocketComm, record: RunWriter, energy: RankMeter, folder: Path | None
) -> Path | None:
    """Train and record the end. Rank 0 has the folder, and returns the model's file in it."""
    began = time.perf_counter()
    job, plan = ready.job, ready.plan
    group = _native_group(job, comm)
    if job.wire.emulate:
        comm.phases = comm.meter.phases = SleepingStopwatch(job.cluster, comm.rank, comm.now)

    def note(text: str) -> None:
        if comm.rank == 0:
            tell(text)
            record.note(comm.now(), text)

    resume, about = ready.request.resume, _expected(ready.request, job)
    about = {key: about[key] for key in ("method", "task", "seed", "train settings")} | ready.data
    entrance, checkpoints = comm.entrance, None
    if resume is not None and (entrance is None or comm.rank == 0):
        savers = comm if entrance is None else Among(comm, [0])
        checkpoints = TaskCheckpoints(resume, about, savers, note)

    def begin(worker: Worker, replica: Replica) -> None:
        if entrance is None:
            begin_alike(comm, replica, note)
        elif not entrance.late:
            begin_alike(Among(comm, entrance.founders), replica, note)

    result, tested = RankResult(), KeptWeights(ready.task)
    # The final model may be a server's, or the mean of all ranks': then it is the one tested last.
    elsewhere = job.num_servers or not job.method.traits.agree
    task = tested.as_task() if elsewhere else ready.task
    emit = result.collect if comm.rank else record.write
    programs = Programs(job, task, plan, emit, group, begin, ready.device)
    servers = (
        [comm.serve(programs.server, i) for i in range(job.num_servers)] if (comm.rank == 0) else []
    )
    roll = None
    if entrance is not None:
        roll = RollCall(comm, job.cluster.nodes, note, entrance)
        if comm.rank:
            quit_on_signal(roll)
        elif (count := len(entrance.founders)) < comm.size:
            note(f"{count} of {comm.size} workers begin, and share batches of {plan.global_batch}")
    runner = programs.runner(comm)
    if checkpoints is not None:
        checkpoints.begin(runner)
    comm.meter.peers.clear()  # what was said until here is none of the training's traffic
    own = programs.train(runner, roll, checkpoints and (lambda *_: checkpoints.save_if_due()))
    elapsed, before = comm.now(), 0
    if checkpoints is not None:
        checkpoints.end()
        before = checkpoints.first
    served = [server.wait() for server in servers]
    if servers:  # what they test last is of this run
        elapsed = comm.now()
    result.energy = energy.stop()
    if group is not None:
        group.close()
    result.totals, result.digest = Totals.of(comm.meter, own.steps), own.digest
    result.received = comm.meter.received
    results = gather_results(comm, result, record)
    if folder is None:
        return None
    done = [Done(digest=each.digest, steps=each.totals.steps) for each in results]
    for rank in (rank for rank, each in enumerate(done) if servers and not each.digest):
        note(f"rank {rank} died and the others went on")
    meters = [*(each.totals for each in results), *(server.comm.meter for server in servers)]
    fields = summary(job, plan, meters, [*done, *served])
    fields["steps"] -= before  # what is counted per step is of this part of the run
    fields["samples"] -= before * plan.global_batch
    fields |= Observer("the energy meter")(_energy, job, results, elapsed) or {}
    wall, file = time.perf_counter() - began, None
    if not task.timing_only:
        try:
            save_model(folder / "model.pt", tested.last or runner.body.model.state_dict())
            file = folder / "model.pt"
        except ThinwireError as error:
            note(f"the trained model is not saved: {error}")
    record.end(elapsed, wall=wall, **fields)
    return file


def _energy(job: Job, results: Sequence[RankResult], elapsed: float) -> dict[str, Any]:
    """The fields of the `End` line: measured joules, else those of the cluster's powers."""
    readings, estimates = [], []
    for node, result in zip(job.cluster.nodes, results, strict=True):
        if result.energy is None:  # the rank has died
            return {}
        busy = sum(seconds for name, seconds in result.totals.phases.items() if name != "wait")
        readings.append(result.energy)
        estimates.append(estimated_joules(node, elapsed, busy, result.totals.sent, result.received))
    return energy_fields(readings, estimates)


def _native_group(job: Job, comm: SocketComm) -> NativeGroup | None:
    if job.wire.collectives == "written" or comm.size == 1:
        return None
    assert comm.store is not None
    address = comm.local_address if names_loopback(comm.local_address or "") else None
    return join_native(
        comm.store, comm.rank, comm.size, deadline=job.wire.deadline, address=address
    )


def begin_alike(comm: Comm, replica: Replica, note: Callable[[str], None]) -> None:
    """Have all ranks begin with rank 0's model, and say so where they will not keep it alike. All
    ranks call, before anything is counted. Blocks.

    Each draws the model from the run's seed. Processors that round differently draw different ones.

    Args:
        comm: of the ranks.
        replica: this rank's.
        note: takes what the user should know.
    """
    model = replica.model
    frozen = frozen_digests(model)
    tensors = {"": replica.params, **dict(model.named_buffers())}
    digests = {name: fingerprint(x) for name, x in tensors.items()} | frozen
    own = {"model": digests, "rounding": rounding(replica.params.device)}
    found = share(comm, own, "beginning")
    differ = [name for name in digests if len({each["model"].get(name) for each in found}) > 1]
    note_origin(model, {name: x for name, x in frozen.items() if name not in differ})
    if base := [name for name in differ if name in frozen]:
        tensors |= {name: replaceable(model, name) for name in base}
        note(f"the ranks' frozen weights differ, so rank 0 sends its own: {listed(base)}")
    for index, name in enumerate(differ):
        if tensors[name].dtype in DTYPES:
            collectives.broadcast(comm, tensors[name], tag=("beginning", index))
    warning = rounding_warning([each["rounding"] for each in found])
    if warning:
        note(warning)
