"""A network whose large layer is held by workers, of whom any two may be late, dead or gone.

    python examples/train_digits_coded.py                     # on a virtual cluster
    torchrun --nproc-per-node 7 examples/train_digits_coded.py
    python examples/train_digits_coded.py --lose 3            # one more than the code can bear

Rank 0 trains, the others multiply. `--lose N` has so many workers die on the way; torchrun would
end the others with them, so start each process by itself for that (docs/guides/coded.md).
"""

import argparse
import os

import torch
from torch import nn

from thinwire.cluster import load_cluster
from thinwire.coded import CodedLinear, CodedSGD, Master, serve_coded
from thinwire.tasks import Digits
from thinwire.wire import Comm, Crash, FaultPlan
from thinwire.wire.sockets import connect
from thinwire.wire.virtual import World


def program(comm: Comm) -> None:
    if comm.rank > 0:
        serve_coded(comm)
        return
    task = Digits()
    x, y = task.train_data()
    torch.manual_seed(0)
    with Master(comm) as master:
        model = nn.Sequential(
            nn.Flatten(),
            nn.Linear(64, 256),
            nn.ReLU(),
            CodedLinear(master, 256, 256, k=4, s=2),
            nn.ReLU(),
            nn.Linear(256, 10),
        )
        optimizer = CodedSGD(master, model.parameters(), lr=0.05, momentum=0.9)
        for epoch in range(5):
            for index in torch.randperm(len(x)).split(64):
                optimizer.zero_grad()
                loss = task.loss(model, x[index], y[index])
                master.backward(loss)  # instead of loss.backward()
                optimizer.step()
            accuracy, _ = task.evaluate(model)
            print(f"epoch {epoch + 1}: accuracy {accuracy:.3f}", flush=True)
        print(f"products decoded without the answer of worker: {master.late}")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--lose", type=int, default=0, help="workers that die, 0..6")
    args = parser.parse_args()
    faults = FaultPlan([Crash(rank=rank, step=80 * rank) for rank in range(1, args.lose + 1)])
    if "WORLD_SIZE" in os.environ:
        with connect(losses="elastic", faults=faults) as comm:
            program(comm)
    else:
        cluster = load_cluster("gigabit")
        World(cluster, placement=range(7), losses="elastic", faults=faults).run(program)


if __name__ == "__main__":
    main()
