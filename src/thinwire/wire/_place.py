"""Who started this process, and which place it has among the processes of a run.

torchrun says it all: rank, size, and where the processes meet. Schedulers and MPI's launchers say
rank and size only; the meeting point is known where all tasks are on one host, or from Slurm's list
of nodes. Where it isn't, the run is refused: each task would train alone, and nobody would know.
"""

from __future__ import annotations

import os
import re
import zlib
from collections import ChainMap
from collections.abc import Mapping
from dataclasses import dataclass

from thinwire._base.system.processes import parent_arguments
from thinwire.errors import RendezvousError


@dataclass(frozen=True, kw_only=True)
class Place:
    """What the environment says about this process.

    Args:
        rank: 0..size-1.
        size: number of processes.
        master: host name or address of the meeting point.
        port: its port.
        attempt: restarts that this process's own launcher has counted; others may count otherwise.
        agent_store: whether the launcher itself holds the store at the meeting point; else rank 0.
        one_host: whether all processes are known to be on this host.
        launcher: what started the process, for messages.
        job: the launcher's id of the job, equal on all ranks; empty if it has none.
    """

    rank: int
    size: int
    master: str
    port: int
    attempt: int = 0
    agent_store: bool = False
    one_host: bool = False
    launcher: str = "torchrun"
    job: str = ""


_RANKS, _HIDDEN = ("RANK", "WORLD_SIZE", "LOCAL_RANK"), "THINWIRE_HIDDEN_"


def hide_place() -> None:
    """Make this process and its children seem alone to all but `place_from_environment`."""
    for name in _RANKS:
        if name in os.environ:
            os.environ[_HIDDEN + name] = os.environ.pop(name)


def local_rank(default: int) -> int:
    """This process's number among those on its host, also after `hide_place`."""
    return int(os.environ.get(f"{_HIDDEN}LOCAL_RANK", os.environ.get("LOCAL_RANK", default)))


def place_from_environment() -> Place | None:
    """The place of this process, or None when nothing has started it as part of a group.

    Raises:
        RendezvousError: it is part of one, but the variables contradict each other, or don't say
            where its processes can meet.
    """
    hidden = {name: os.environ[_HIDDEN + name] for name in _RANKS if _HIDDEN + name in os.environ}
    env = ChainMap[str, str](hidden, os.environ)  # no copy, since scripts ask in each step
    if "WORLD_SIZE" not in env and "RANK" not in env:
        return _place_of_task(env)
    rank, size = _whole(env, "RANK"), _whole(env, "WORLD_SIZE")
    _check(rank, size, "RANK", "WORLD_SIZE")
    if size == 1 and "MASTER_ADDR" not in env:
        return None
    job = env.get("TORCHELASTIC_RUN_ID", "none")  # "none" is torchrun's default
    return Place(
        rank=rank,
        size=size,
        master=env.get("MASTER_ADDR", "127.0.0.1"),
        port=_whole(env, "MASTER_PORT"),
        attempt=_whole(env, "TORCHELASTIC_RESTART_COUNT", "0"),
        agent_store=env.get("TORCHELASTIC_USE_AGENT_STORE") == "True",
        one_host=env.get("LOCAL_WORLD_SIZE") == str(size),
        launcher="thinwire" if is_invited() else "torchrun",
        job="" if job == "none" else job,
    )


def is_invited() -> bool:
    """Whether `run --hosts` or `join` has started this rank. They say themselves why a run ends."""
    return "THINWIRE_HOSTS" in os.environ


TLS = "THINWIRE_TLS"
"""The variable by which those launchers and `launch --ssh` tell ranks to encrypt: 1 or empty."""


def is_encrypted() -> bool:
    """Whether this rank's connections to other hosts must have TLS."""
    return os.environ.get(TLS) == "1"


def outlasting_downloads(deadline: float) -> float:
    """The seconds for which a rank waits for one that hasn't come yet. The launchers of `run
    --hosts` notice a lost host, so there a late rank is only slow, and gets a day."""
    return max(deadline, 86400.0) if is_invited() else deadline


def torchrun_endpoint() -> tuple[str, int] | None:
    """Host and port of the `--rdzv-endpoint` of the torchrun that started this process, if it has
    one. torchrun doesn't pass it on, so it is read from torchrun's command line."""
    text = os.environ.get("PET_RDZV_ENDPOINT", "")
    if given := re.search(r"\0--rdzv[-_]endpoint[=\0]([^\0]+)", "\0".join(parent_arguments())):
        text = given[1]
    found = re.fullmatch(r"(?:\[(.+)\]|([^:]+))(?::(\d+))?", text.strip())
    return (found[1] or found[2], int(found[3] or 29400)) if found else None


def _whole(env: Mapping[str, str], name: str, default: str | None = None) -> int:
    value = env.get(name, default)
    if value is None:
        raise RendezvousError(
            f"the variable {name} is not set, although other launcher variables are; start the run "
            "by torchrun, or unset RANK and WORLD_SIZE to run alone"
        )
    try:
        return int(value)
    except ValueError:
        raise RendezvousError(f"{name} = {value!r} is not an integer") from None


def _check(rank: int, size: int, rank_name: str, size_name: str) -> None:
    if not 0 <= rank < size:
        raise RendezvousError(
            f"{rank_name} = {rank} with {size_name} = {size}; valid: 0..{size - 1}"
        )


# Started by something else than torchrun.


@dataclass(frozen=True, kw_only=True)
class _Launcher:
    """What starts tasks, and the variables by which each knows itself.

    Args:
        name: for messages.
        rank: has the task's number.
        size: of how many.
        local_size: how many of them are on this host.
        nodes: Slurm's list of hosts, of which the first has task 0.
        marks: equal for all tasks of one start, and other ones at the next.
        job: those of the marks that reach every host.
        line: how all tasks are told where to meet.
    """

    name: str
    rank: str
    size: str
    local_size: str
    nodes: str = "SLURM_JOB_NODELIST"
    marks: tuple[str, ...]
    job: tuple[str, ...] = ()
    line: str


# Under Slurm, mpirun starts helpers by srun on the other hosts, whose variables the tasks see, too.
_LAUNCHERS = (
    _Launcher(
        name="mpirun (Open MPI)",
        rank="OMPI_COMM_WORLD_RANK",
        size="OMPI_COMM_WORLD_SIZE",
        local_size="OMPI_COMM_WORLD_LOCAL_SIZE",
        marks=("SLURM_JOB_ID", "PMIX_NAMESPACE", "OMPI_MCA_ess_base_jobid"),
        job=("PMIX_NAMESPACE",),
        line="mpirun -x MASTER_ADDR=FIRST_HOST -x MASTER_PORT=29500 python ...",
    ),
    _Launcher(
        name="mpiexec (MPICH, Intel MPI)",
        rank="PMI_RANK",
        size="PMI_SIZE",
        local_size="MPI_LOCALNRANKS",
        marks=("SLURM_JOB_ID",),
        line="mpiexec -genv MASTER_ADDR FIRST_HOST -genv MASTER_PORT 29500 python ...",
    ),
    _Launcher(
        name="srun (Slurm)",
        rank="SLURM_PROCID",
        # Of the step: a batch script, or a notebook in an allocation for many tasks, is alone.
        size="SLURM_STEP_NUM_TASKS",
        local_size="SLURM_STEP_TASKS_PER_NODE",
        nodes="SLURM_STEP_NODELIST",
        marks=("SLURM_JOB_ID", "SLURM_STEP_ID"),
        job=("SLURM_JOB_ID", "SLURM_STEP_ID"),
        line="MASTER_ADDR=FIRST_HOST MASTER_PORT=29500 srun python ...",
    ),
)


def _place_of_task(env: Mapping[str, str]) -> Place | None:
    """The place among the tasks of a scheduler or of MPI; None where this is the only one."""
    found = next((la for la in _LAUNCHERS if {la.rank, la.size} <= env.keys()), None)
    if found is None or env[found.size] == "1":
        return None
    rank, size = _whole(env, found.rank), _whole(env, found.size)
    _check(rank, size, found.rank, found.size)
    one_host = env.get(found.local_size) == str(size)
    known = "127.0.0.1" if one_host else _first_host(env.get(found.nodes, ""))
    master = env.get("MASTER_ADDR") or known
    if not master:
        raise RendezvousError(
            f"{found.name} started this process as task {rank} of {size}, but MASTER_ADDR is not "
            f"set. Set it, for example by\n    {found.line}\nor start torchrun on each host. With "
            "RANK=0 WORLD_SIZE=1 set, each task trains alone"
        )
    # Below the ports that systems give away; two runs on one host are to get different ones.
    mark = "/".join(env.get(name, "") for name in found.marks)
    port = 20_000 + zlib.crc32(mark.encode()) % 10_000
    return Place(
        rank=rank,
        size=size,
        master=master,
        port=_whole(env, "MASTER_PORT", str(port)),
        one_host=one_host,
        launcher=found.name,
        job=".".join(env[name] for name in found.job if name in env),
    )


def _first_host(nodes: str) -> str:
    """The first of a list as Slurm writes it; empty without one.

    >>> _first_host("gpu[07-09,12]-ib,login")
    'gpu07-ib'
    """
    first = re.match(r"(?:[^,\[]|\[[^\]]*\])*", nodes)
    return re.sub(r"\[(\w+)[^\]]*\]", r"\1", first[0]) if first else ""
