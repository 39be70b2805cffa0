"""A pretrained language model with coded layers on real processes, one of which is killed.

    python benchmarks/published/coded_language.py                       distilgpt2, from the hub

A master and three workers (k = 2, s = 1) take five steps of SGD with momentum on Shakespeare. The
first worker is killed before the third step. The same steps are then taken by the plain model. The
exit code is 1 if a loss differs by more than 1e-4.

`make bench` leaves this script out: it needs a model hub.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from collections.abc import Callable
from typing import Any

import torch

from thinwire.coded import CodedSGD, Master, code_layers, serve_coded
from thinwire.testing.processes import Ended, run_processes
from thinwire.wire import Packet
from thinwire.wire.sockets import connect

STEPS, KILLED_AT, TOLERANCE = 5, 2, 1e-4
SGD = {"lr": 1e-3, "momentum": 0.9}
TEXT = (
    "To be, or not to be, that is the question: Whether 'tis nobler in the mind to suffer the "
    "slings and arrows of outrageous fortune, or to take arms against a sea of troubles"
)


def learn(
    name: str,
    optimizer_for: Callable[[Any], torch.optim.Optimizer],
    backward: Callable[[torch.Tensor], object],
    before_step: Callable[[int], None] = lambda step: None,
) -> list[float]:
    """The loss of each step."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(name).train()
    tokens = AutoTokenizer.from_pretrained(name)(TEXT, return_tensors="pt").input_ids
    optimizer, losses = optimizer_for(model), []
    torch.manual_seed(0)
    for step in range(STEPS):
        before_step(step)
        optimizer.zero_grad()
        loss = model(input_ids=tokens, labels=tokens).loss
        backward(loss)
        optimizer.step()
        losses.append(loss.item())
    return losses


def program(rank: int, size: int, name: str, code: str) -> Any:
    """One process. Rank 0 returns the coded layers' names, their losses and the plain losses."""
    with connect(losses="elastic") as comm:
        if rank:
            comm.post(0, Packet((torch.tensor([os.getpid()]),)), "pid")
            return serve_coded(comm)
        pids = [int(comm.wait(src, "pid").packet.buffers[0]) for src in range(1, size)]
        layers: list[str] = []

        def coded_sgd(model: Any) -> CodedSGD:
            layers.extend(code_layers(model, master, k=2, s=1, code=code))
            return CodedSGD(master, model.parameters(), **SGD)

        def kill(step: int) -> None:
            if step == KILLED_AT:
                os.kill(pids[0], signal.SIGKILL)

        with Master(comm, timeout=300.0, announce=lambda line: None) as master:
            coded = learn(name, coded_sgd, master.backward, kill)
    plain = learn(name, lambda m: torch.optim.SGD(m.parameters(), **SGD), torch.Tensor.backward)
    return layers, coded, plain


def main() -> int:
    """See the module."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--code", default="sazd")
    options = parser.parse_args()
    found, *workers = run_processes(program, 4, options.model, options.code, deadline=1800.0)
    if not isinstance(found, tuple):
        raise SystemExit(f"the master failed: {found!r}")
    layers, coded, plain = found
    killed = [rank for rank, end in enumerate(workers, 1) if end == Ended(-signal.SIGKILL)]
    print(f"{options.model}: {len(layers)} layers coded by {options.code}; killed: rank {killed}")
    for step, (ours, theirs) in enumerate(zip(coded, plain, strict=True), 1):
        print(f"step {step}: coded {ours:.6f}, plain {theirs:.6f}, off by {abs(ours - theirs):.1e}")
    near = all(abs(ours - theirs) <= TOLERANCE for ours, theirs in zip(coded, plain, strict=True))
    return 0 if near and killed == [1] else 1


if __name__ == "__main__":
    sys.exit(main())
