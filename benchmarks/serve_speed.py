"""Speed of `thinwire serve`. Needs Linux and two idle cores; the variants alternate in each repeat.

    python benchmarks/serve_speed.py throughput
    python benchmarks/serve_speed.py two-machines

throughput: 8 workers that compute nothing send gradients of 6M float32 and get the model back. The
server has one core and takes plain SGD steps; the workers share the other core.

two-machines: real training of the task `text` at 32 samples a batch. The fast worker has a core,
which the server also uses. The slow one shares the other with a busy loop of niceness 1, which
leaves it 1 / 1.8 of it. The ideal is the sum of both training alone under the same shares.
"""

from __future__ import annotations

import argparse
import itertools
import math
import os
import socket
import threading
import time
from collections.abc import Callable
from functools import partial

import torch
from torch.distributed import rpc

from _serve_lab import FORK, KEYS, Lab, silent, work
from _spread import spread
from thinwire.serve.job import Setup, describe
from thinwire.serve.link import Dialer, Link
from thinwire.serve.protocol import Commit, Join
from thinwire.tasks.text import Text
from thinwire.testing.toys import Moons
from thinwire.worker.batches import SampleStream

NUMEL, WORKERS = 6_000_000, 8
COUNTS = FORK.RawArray("q", WORKERS)
LAST = FORK.RawArray("d", WORKERS)


def count(worker: int) -> None:
    COUNTS[worker] += 1
    LAST[worker] = time.monotonic()


def rates(start: Callable[[Lab], None], workers: int, seconds: float) -> list[float]:
    """Updates a second of each worker, once all are warm."""
    COUNTS[:] = [0] * WORKERS
    with Lab() as lab:
        start(lab)
        while min(COUNTS[:workers]) < 3:
            assert all(process.is_alive() for process in lab.processes)
            time.sleep(0.05)
        counts, last = COUNTS[:], LAST[:]
        time.sleep(seconds)
        return [(COUNTS[i] - counts[i]) / max(1e-9, LAST[i] - last[i]) for i in range(workers)]


class Large(Moons):
    flops_per_sample = 0.0

    def model(self) -> torch.nn.Module:
        return torch.nn.Linear(NUMEL, 1, bias=False)

    def evaluate(self, model: torch.nn.Module) -> tuple[float, float]:
        return 0.0, 0.0


def served(setup: Setup, hold: int, lab: Lab) -> None:
    def push(worker: int) -> None:
        dialer, tensors = Dialer(lab.address, KEYS, 60, silent), (torch.empty(0), torch.ones(NUMEL))
        join = Join(os.urandom(16).hex(), "w", setup.fingerprint.model)
        link = Link(dialer, dialer.offer(), join, (0, 1), tensors, hold)
        while link.commit(Commit(0, 1), tensors):
            count(worker)

    lab.fork(lab.serve, setup, core=0)
    for worker in range(WORKERS):
        lab.fork(push, worker, core=1)


def copied(lab: Lab) -> None:
    """The same bytes through TCP and back, with nothing done to them."""
    listener = lab.enter_context(socket.create_server(lab.address))

    def echo(sock: socket.socket) -> None:
        data = torch.ones(NUMEL).numpy().copy()
        while sock.recv_into(data, 0, socket.MSG_WAITALL):
            sock.sendall(data)

    def accept() -> None:
        threading.excepthook = lambda _: None  # the workers end by being killed
        while True:
            threading.Thread(target=echo, args=listener.accept()[:1]).start()

    def push(worker: int) -> None:
        sock = socket.create_connection(lab.address)
        gradient, model = torch.ones(NUMEL).numpy(), torch.ones(NUMEL).numpy().copy()
        while True:
            sock.sendall(gradient)
            sock.recv_into(model, 0, socket.MSG_WAITALL)
            count(worker)

    lab.fork(accept, core=0)
    for worker in range(WORKERS):
        lab.fork(push, worker, core=1)


RPC_MODEL, RPC_LOCK = torch.empty(NUMEL), threading.Lock()


def rpc_update(gradient: torch.Tensor) -> torch.Tensor:
    with RPC_LOCK:
        return gradient.copy_(RPC_MODEL.add_(gradient, alpha=-0.05))


def by_rpc(lab: Lab) -> None:
    """TensorPipe over TCP, as between machines, and not through shared memory."""

    def member(rank: int) -> None:
        os.environ.update(TP_SOCKET_IFNAME="lo", GLOO_SOCKET_IFNAME="lo")
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # it warns of each peer that is killed
        options = rpc.TensorPipeRpcBackendOptions(
            init_method=f"file://{lab.folder}/store", _transports=["uv"], _channels=["basic"]
        )
        gradient = RPC_MODEL.fill_(1.0)
        rpc.init_rpc(f"r{rank}", rank=rank, world_size=WORKERS + 1, rpc_backend_options=options)
        while rank:
            rpc.rpc_sync("r0", rpc_update, (gradient,))
            count(rank - 1)
        threading.Event().wait()

    for rank in range(WORKERS + 1):
        lab.fork(member, rank, core=min(rank, 1))


def throughput() -> dict[str, Callable[[Lab], None]]:
    setup = Setup(describe("__main__:Large", "asgd", {"train.momentum": 0, "train.epochs": 1e6}))
    return {
        "copying the bytes": copied,
        "torch.distributed.rpc": by_rpc,
        "thinwire serve": partial(served, setup, 0),
        "thinwire serve, workers copy each commit": partial(served, setup, 4 * NUMEL),
    }


class Counted(Text):
    flops_per_sample = 0.0
    worker = None

    def loss(self, model: torch.nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        if self.worker is not None:
            count(self.worker)
        return super().loss(model, x, y)

    def evaluate(self, model: torch.nn.Module) -> tuple[float, float]:
        return math.nan, math.nan  # the ideal has no tests either


def on_two_machines(setup: Setup, together: bool, lab: Lab) -> None:
    def busy() -> None:
        os.nice(1)
        while True:
            pass

    def train(worker: int) -> None:
        Counted.worker = worker
        if together:
            return work(lab.address, setup.job.task)
        replica, stream = setup.replica, SampleStream(setup.task.num_train, worker)
        for step in itertools.count():
            replica.apply(replica.gradient(replica.batch_of(0, step, stream)))

    lab.fork(busy, core=1)
    if together:
        lab.fork(lab.serve, setup, core=0)
    for worker in range(2):
        lab.fork(train, worker, core=worker)


def two_machines() -> dict[str, Callable[[Lab], None]]:
    given = {"train.optimizer": "adamw", "train.lr": 1e-3, "train.batch": 32, "train.epochs": 1e3}
    free, locked = (Setup(describe("__main__:Counted", m, given)) for m in ("asgd", "ssp:bound=0"))
    print(free.fingerprint.model)
    return {
        "each alone": partial(on_two_machines, free, False),
        "in lockstep (ssp:bound=0)": partial(on_two_machines, locked, True),
        "asgd": partial(on_two_machines, free, True),
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("what", choices=("throughput", "two-machines"))
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3.0, help="of one measurement")
    asked = parser.parse_args()
    torch.set_num_threads(1)
    variants, size = (throughput(), WORKERS) if asked.what == "throughput" else (two_machines(), 2)
    found: dict[str, list[list[float]]] = {name: [] for name in variants}
    for _ in range(asked.repeats):
        for name, start in variants.items():
            found[name].append(rates(start, size, asked.seconds))
    bases = list(found)[:2]
    print(f"| | updates/s | fastest / slowest | over {bases[0]} | over {bases[1]} |")
    print("|---" * 5 + "|")
    for name, runs in found.items():
        columns = [[sum(run) for run in runs], [max(run) / max(1e-9, min(run)) for run in runs]]
        for base in bases:
            columns.append([sum(a) / sum(b) for a, b in zip(runs, found[base], strict=True)])
        print(f"| {name} | {' | '.join(map(spread, columns))} |")


if __name__ == "__main__":
    main()
