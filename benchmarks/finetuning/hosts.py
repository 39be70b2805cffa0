"""Bytes on the link between two hosts, with one rank on each and with several.

    sudo python benchmarks/finetuning/hosts.py [--steps 40] [--rate 100mbit]
        [--rows ssgd diloco:paper:every=20]

Two hosts of `netns.py` train a linear layer of 1 MB. The figure is what the first host's interface
has sent and received in the whole run, with the rendezvous, the first weights and TCP's headers.
The ranks begin with different weights, and must end with equal ones. For "one level", each rank
claims a host of its own by THINWIRE_HOST_ID. A row that begins with "DDP+" hooks its method into
DistributedDataParallel, which sends the first weights itself.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import hashlib
import itertools
import json
import multiprocessing
import os
import subprocess
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.netns import Lab, on_the_wire, why_not

ROWS = (
    "ssgd", "ddp", "DDP+ssgd", "ssgd:compress=bf16", "localsgd:every=10", "diloco:paper:every=10",
    "diloco:paper:every=10:up=int8",
    "streaming:every=10", "sparseloco:every=10", "auto",
)  # fmt: skip
LAYOUTS = {"1 + 1": (1, 1), "2 + 2": (2, 2), "3 + 1": (3, 1), "2 + 2, one level": (2, 2)}
WIDTH = 512


def train(row: str, steps: int, env: dict[str, str]) -> None:
    """One rank; prints a digest of its last weights."""
    import torch
    import torch.distributed as dist

    import thinwire as tw
    from thinwire.methods.table import split_spec

    os.environ.update(env)
    torch.manual_seed(int(env["RANK"]))
    model = layer = torch.nn.Linear(WIDTH, WIDTH)
    optimizer = torch.optim.SGD(layer.parameters(), lr=0.1)
    method, settings = split_spec(row.removeprefix("DDP+"))
    if method == "auto":
        settings.setdefault("steps", steps)
    if row.startswith("DDP+"):
        dist.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(layer)
        training = tw.ddp_hook(model, method=method, **settings)
    else:
        training = tw.distribute(model, optimizer, method=method, **settings)
    with training:
        for _ in range(steps):
            optimizer.zero_grad()
            model(torch.randn(8, WIDTH)).square().mean().backward()
            time.sleep(0.02)  # so that `auto` sees equally long steps with any number of ranks
            optimizer.step()
    report("digest", env["MASTER_PORT"], hashlib.sha256(layer.weight.detach().numpy()).hexdigest())


def report(*values: object) -> None:
    os.write(1, f"{json.dumps(values)}\n".encode())


def host(rows: list[str], steps: int) -> None:
    import torch._dynamo  # noqa: F401  (imported once, before the forks)

    import thinwire.loop  # noqa: F401

    own, port = int(os.environ["RANK"]), int(os.environ["MASTER_PORT"])
    for number, (row, (name, sizes)) in enumerate(itertools.product(rows, LAYOUTS.items())):
        before, ranks = on_the_wire() + on_the_wire("rx_bytes"), []
        for local in range(sizes[own]):
            rank = sum(sizes[:own]) + local
            env = {"RANK": rank, "LOCAL_RANK": local, "LOCAL_WORLD_SIZE": sizes[own]}
            env |= {"WORLD_SIZE": sum(sizes), "GROUP_RANK": own, "MASTER_PORT": port + number}
            env |= {"THINWIRE_HOST_ID": f"rank {rank}"} if "one level" in name else {}
            args = row, steps, {key: str(value) for key, value in env.items()}
            ranks.append(multiprocessing.get_context("fork").Process(target=train, args=args))
            ranks[-1].start()
        for process in ranks:
            process.join()
        if any(process.exitcode for process in ranks):
            sys.exit(1)
        if own == 0:
            report("bytes", row, on_the_wire() + on_the_wire("rx_bytes") - before)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--rate", default="100mbit", help="of the link, as tc writes it")
    parser.add_argument("--rows", nargs="+", default=ROWS, help="methods with their settings")
    parser.add_argument("--host", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.host:
        return host(options.rows, options.steps)
    if reason := why_not():
        return print(f"skipped: {reason}")
    with Lab(2, options.rate) as lab:
        command = [sys.executable, __file__, "--host", *sys.argv[1:]]
        hosts = lab.start(command, env={"OMP_NUM_THREADS": "1"}, stdout=subprocess.PIPE)
        lines = []
        for process in hosts:
            lines += process.communicate()[0].decode().splitlines()
            if process.returncode:
                sys.exit("a host has failed")
    found = [json.loads(line) for line in lines if line.startswith('["')]
    digests = {(run, digest) for kind, run, digest in found if kind == "digest"}
    if len(digests) != len(options.rows) * len(LAYOUTS):
        sys.exit("the ranks of a run have ended with different weights")
    print(f"| method | {' | '.join(LAYOUTS)} |\n|---|{'---|' * len(LAYOUTS)}")
    for row in options.rows:
        one, *others = (nbytes for kind, of, nbytes in found if (kind, of) == ("bytes", row))
        cells = f"{one / 1e6:.3g} MB", *(f"{nbytes / one:.2f}" for nbytes in others)
        print(f"| `{row}` | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
