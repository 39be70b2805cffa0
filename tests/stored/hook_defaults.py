"""Stores the checkpoints of scripts that named no method, or gave their method one setting.

Up to af6bbbb6, the first trained by gTop-k, and the second with the class's other defaults.
test_hook_defaults.py resumes them with today's version. From the root of that version:

    export PYTHONPATH=$PWD/src:.../tests/stored
    python .../tests/stored/hook_defaults.py .../tests/stored/af6bbbb6
"""

import multiprocessing
import os
import sys
import warnings
from functools import partial
from pathlib import Path
from unittest.mock import patch

import folders
import torch
from folders import STEPS, STOP, Net, batch

import thinwire as tw

GTOPK = {"method": "gtopk", "warmup": 0}
ONE_SETTING = [
    GTOPK,
    {"method": "lags", "dense_below": 0},
    {"method": "diloco", "every": 4},
    {"method": "odsgd", "warmup": 2},
]


def steps(model, optimizer, first: int, save) -> None:
    for step in range(first, STEPS):
        optimizer.zero_grad()
        model(**batch(step))["loss"].backward()
        optimizer.step()
        if step + 1 == STOP:
            save()
    tw.finish()


def in_own_loop(folder: str, method: dict, resume: bool) -> Net:
    net = Net()
    model, optimizer = tw.distribute(net, net.sgd(), **method)
    assert tw.load(folder).steps == STOP * resume
    steps(model, optimizer, STOP * resume, lambda: tw.save(folder))
    return net


def in_ddp(name: str, method: dict, resume: bool, static_graph: bool = False) -> Net:
    net, file = Net(), f"{name}-{tw.rank()}.pt"
    model = torch.nn.parallel.DistributedDataParallel(net, static_graph=static_graph)
    optimizer = net.sgd()
    hook = tw.ddp_hook(model, **method)
    if resume:
        for part, state in zip((net, optimizer), torch.load(file), strict=True):
            part.load_state_dict(state)

    def save() -> None:
        with hook.shared():
            torch.save([net.state_dict(), optimizer.state_dict()], file)

    steps(model, optimizer, STOP * resume, save)
    return net


SCRIPTS = {
    "own loop": (in_own_loop, ONE_SETTING),
    "DDP": (in_ddp, [{}, *ONE_SETTING]),
    "static graph": (partial(in_ddp, static_graph=True), [{}, GTOPK]),
    "Trainer": (folders.in_trainer, [{}, GTOPK]),
    "Lightning": (folders.in_lightning, [{}, GTOPK]),
    "Accelerate": (folders.in_accelerate, [{}, GTOPK]),
}


def host(rank: int, size: int, folder: Path, resume: bool) -> dict[str, list[float]]:
    os.chdir(folder)
    warnings.simplefilter("ignore")
    torch.distributed.init_process_group("gloo")
    ends = {}
    for script, (train, methods) in SCRIPTS.items():
        for method in methods:
            name = f"{script}-{method.get('method', 'default')}"
            ends[name] = folders.weights(train(name, method, resume).layers.state_dict())
    return ends


def hook_defaults(resume: bool) -> dict[str, list[float]]:
    """The final weights of each script and method."""
    first, second = folders.on_two_hosts(host, resume)
    assert first == second
    return first


if __name__ == "__main__":
    import lightning  # noqa: F401 - once for all the forks
    import transformers.trainer  # noqa: F401

    folders.TRAININGS = (hook_defaults,)
    forking = multiprocessing.get_context("fork")
    with patch("thinwire.testing.processes.fork_context", return_value=forking):
        folders.main(Path(sys.argv[1]).resolve())
