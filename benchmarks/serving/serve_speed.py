"""Speed of `thinwire serve`. Needs Linux and two idle cores; the variants alternate in each repeat.

    python benchmarks/serving/serve_speed.py

8 workers that compute nothing send gradients of 6M float32 and get the model back. The server has
one core and takes plain SGD steps; the workers share the other core. thinwire has its defaults: it
saves, and workers hold their unsaved commits, which needs 10 GB of memory in all. It is timed
after several saves, and in its first seconds, while workers still take new memory.
`join.py speed` times real training.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import os
import socket
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch
from torch.distributed import rpc

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._spread import spread
from serving._serve_lab import FORK, KEYS, Lab, silent
from thinwire._base.forks import load_compiler
from thinwire.run.serve.client import ClientSettings
from thinwire.run.serve.job import Setup, describe
from thinwire.run.serve.link import Dialer, Link
from thinwire.run.serve.protocol import Commit, Join
from thinwire.testing.toys import Moons

NUMEL, WORKERS = 6_000_000, 8
COUNTS = FORK.RawArray("q", WORKERS)
LAST = FORK.RawArray("d", WORKERS)
CPU: list[float] = []
"""Milliseconds for an update in the last measurement: of the server, and of a worker."""


def cpu_seconds(lab: Lab) -> list[float]:
    stats = [Path(f"/proc/{each.pid}/stat").read_text().split() for each in lab.processes]
    return [(int(x[13]) + int(x[14])) / os.sysconf("SC_CLK_TCK") for x in stats]


def count(worker: int) -> None:
    COUNTS[worker] += 1
    LAST[worker] = time.monotonic()


def rates(start: Callable[[Lab], None], workers: int, seconds: float, warm: int = 3) -> list[float]:
    """Updates a second of each worker, once all have made `warm`."""
    COUNTS[:] = [0] * WORKERS
    with Lab() as lab:
        start(lab)
        while min(COUNTS[:workers]) < warm:
            assert all(process.is_alive() for process in lab.processes)
            time.sleep(0.05)
        counts, last, before = COUNTS[:], LAST[:], cpu_seconds(lab)
        time.sleep(seconds)
        server, *others = (b - a for a, b in zip(before, cpu_seconds(lab), strict=True))
        CPU[:] = [1e3 * x / max(1, sum(COUNTS) - sum(counts)) for x in (server, sum(others))]
        return [(COUNTS[i] - counts[i]) / max(1e-9, LAST[i] - last[i]) for i in range(workers)]


class Large(Moons):
    flops_per_sample = 0.0

    def model(self) -> torch.nn.Module:
        return torch.nn.Linear(NUMEL, 1, bias=False)

    def evaluate(self, model: torch.nn.Module) -> tuple[float, float]:
        return 0.0, 0.0


def served(setup: Setup, lab: Lab) -> None:
    def push(worker: int) -> None:
        dialer, tensors = Dialer(lab.address, KEYS, 60, silent), (torch.empty(0), torch.ones(NUMEL))
        join = Join(os.urandom(16).hex(), "w", setup.fingerprint.model)
        link = Link(dialer, dialer.offer(), join, (0, 1), tensors, ClientSettings.hold)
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


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0, help="of one measurement")
    asked = parser.parse_args()
    torch.set_num_threads(1)
    load_compiler()
    setup = Setup(describe("__main__:Large", "asgd", {"train.epochs": 1e6}))
    variants = {
        "copying the bytes": (copied, 3),
        "torch.distributed.rpc": (by_rpc, 3),
        "thinwire serve": (partial(served, setup), 120),
        "thinwire serve, first seconds": (partial(served, setup), 3),
    }
    found: dict[str, list[list[float]]] = {name: [] for name in variants}
    for _ in range(asked.repeats):
        for name, (start, warm) in variants.items():
            found[name].append([sum(rates(start, WORKERS, asked.seconds, warm)), *CPU])
    print("| | updates/s | server's CPU ms | worker's CPU ms | over rpc |\n" + "|---" * 5 + "|")
    for name, runs in found.items():
        ratios = [a[0] / b[0] for a, b in zip(runs, found["torch.distributed.rpc"], strict=True)]
        print(f"| {name} | {' | '.join(map(spread, (*zip(*runs, strict=True), ratios)))} |")


if __name__ == "__main__":
    main()
