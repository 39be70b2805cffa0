"""A master trains on handwritten digits, and any four of six simulated workers give its layer.

Two of the workers die after the first epoch. The same training on one machine is the baseline.
"""

from collections.abc import Callable

import torch
from torch import nn

from thinwire.cluster import load_cluster
from thinwire.coded import CodedSGD, Master, code_layers, serve_coded
from thinwire.tasks import Digits
from thinwire.wire import Comm
from thinwire.wire.faults import InjectedCrash
from thinwire.wire.virtual import World

DYING = (2, 5)
accuracies: list[float] = []


def make_model() -> nn.Module:
    """Its one wide layer is coded."""
    torch.manual_seed(0)
    wide = nn.Linear(256, 256)
    return nn.Sequential(
        nn.Flatten(), nn.Linear(64, 256), nn.ReLU(), wide, nn.ReLU(), nn.Linear(256, 10)
    )


def train(model: nn.Module, optimizer: torch.optim.Optimizer, backward: Callable) -> None:
    """Add the accuracy after each of three epochs to `accuracies`."""
    task, order = Digits(), torch.Generator().manual_seed(0)
    x, y = task.train_data()
    for _ in range(3):
        for index in torch.randperm(len(x), generator=order).split(64):
            optimizer.zero_grad()
            backward(task.loss(model, x[index], y[index]))
            optimizer.step()
        accuracies.append(task.evaluate(model)[0])


def program(comm: Comm) -> None:
    """Rank 0 is the master, and all other ranks are workers."""

    def die_in_time() -> None:
        if comm.rank in DYING and accuracies:
            print(f"worker {comm.rank} dies after the first epoch", flush=True)
            raise InjectedCrash

    if comm.rank > 0:
        serve_coded(comm, before_product=die_in_time)
        return
    model = make_model()
    with Master(comm) as master:
        code_layers(model, master, k=4, s=2, code="sazd")
        train(model, CodedSGD(master, model.parameters(), lr=0.05, momentum=0.9), master.backward)


if __name__ == "__main__":
    World(load_cluster("gigabit"), placement=range(7), losses="elastic").run(program)
    coded, plain = accuracies[-1], make_model()
    train(plain, torch.optim.SGD(plain.parameters(), lr=0.05, momentum=0.9), torch.Tensor.backward)
    print(f"accuracy on one machine, without coding:  {accuracies[-1]:.3f}")
    print(f"accuracy with two of six workers lost:    {coded:.3f}")
