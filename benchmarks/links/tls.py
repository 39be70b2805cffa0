"""What a step takes with the TLS of `run --hosts`, over what it takes with `--no-tls`.

    sudo python benchmarks/links/tls.py [--rate 1gbit] [--steps 12]

Two hosts of `netns.py` train two copies of a network of 25 million weights with the method `ddp`,
so each host sends 100 MB a step. One copy's connections have TLS. The copies take turns, step by
step, and host 0 times them. The batch is tiny, so that no computing hides the encryption.

`make bench` leaves this script out. It needs root and two idle cores.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._spread import spread
from common.netns import Lab, awake, why_not

WIDTH = 1000
LAYERS = 25
BATCH = 4


def training(stack: contextlib.ExitStack, tls: bool) -> Callable[[], tuple[float, float]]:
    """Connect a copy. Returns what takes a step, and gives its seconds and processor seconds."""
    import torch
    import torch.distributed as dist

    import thinwire as tw
    from thinwire.wire._encrypted import EncryptedSocket
    from thinwire.wire._place import TLS

    os.environ[TLS] = "1" if tls else ""
    torch.manual_seed(0)
    net = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))
    model = torch.nn.parallel.DistributedDataParallel(net, init_sync=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    stack.enter_context(tw.ddp_hook(model, method="ddp"))

    def step() -> tuple[float, float]:
        dist.barrier()
        began = time.perf_counter()
        used = time.process_time()
        optimizer.zero_grad()
        model(torch.randn(BATCH, WIDTH)).square().mean().backward()
        optimizer.step()
        return time.perf_counter() - began, time.process_time() - used

    step()
    assert any(type(x) is EncryptedSocket for x in gc.get_objects()) == tls
    return step


def host(steps: int) -> None:
    import torch.distributed as dist

    import thinwire  # noqa: F401

    dist.init_process_group("gloo")
    with contextlib.ExitStack() as stack:
        plain = training(stack, tls=False)
        encrypted = training(stack, tls=True)
        pairs = [(plain(), encrypted()) for _ in range(steps)]
    if dist.get_rank() == 0:
        print(json.dumps(pairs), flush=True)
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rate", default="1gbit", help="of both links, as tc writes it")
    parser.add_argument("--steps", type=int, default=12, help="that are timed of each copy")
    parser.add_argument("--host", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.host:
        return host(options.steps)
    if reason := why_not():
        sys.exit(reason)
    with Lab(2, options.rate) as lab, awake():
        command = [sys.executable, __file__, "--host", *sys.argv[1:]]
        first, second = lab.start(command, env={"OMP_NUM_THREADS": "1"}, stdout=subprocess.PIPE)
        output = first.communicate()[0].decode()
        if first.returncode or second.wait(120):
            sys.exit("a host has failed")
    pairs = json.loads(output.splitlines()[-1])
    print(f"| at {options.rate} | without TLS, s | with TLS, s | with over without |")
    print("|---|---|---|---|")
    for column, row in enumerate(("a step", "its processor time")):
        plain = [pair[0][column] for pair in pairs]
        encrypted = [pair[1][column] for pair in pairs]
        ratios = [ours / theirs for ours, theirs in zip(encrypted, plain, strict=True)]
        print(f"| {row} | {spread(plain)} | {spread(encrypted)} | {spread(ratios)} |")


if __name__ == "__main__":
    main()
