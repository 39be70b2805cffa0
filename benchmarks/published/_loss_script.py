"""An ordinary DDP script for time_to_loss.py, with a sleep in the place of each host's GPU.

It trains the model of training.pt for one epoch, and saves model.pt.
"""

import json
import time
from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn import functional as F
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset


class SleepingGPU(nn.Module):
    """Sleeps so that the forward and the backward pass, with their arithmetic, take a batch's time.

    All of the sleep comes before the backward pass, because no gradient may leave earlier than it
    would on a GPU. So a backward pass's own time is taken off the next sleep.

    Args:
        layers: the model.
        batch_end: gives the time at which a batch ends, from the time at which it begins and its
            number of samples.
    """

    def __init__(self, layers: nn.Sequential, batch_end: Callable[[float, int], float]):
        super().__init__()
        self.layers = layers
        self.batch_end = batch_end
        self.origin = time.perf_counter()
        self.overdue = 0.0

    def now(self) -> float:
        return time.perf_counter() - self.origin

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        due = self.batch_end(self.now(), len(x)) - self.overdue
        first, *others = self.layers
        x = first(x.flatten(0, 1))
        x.register_hook(self._end_backward)
        for layer in others:
            x = layer(x)
        x.register_hook(self._begin_backward)
        time.sleep(max(0.0, due - self.now()))
        self.overdue = self.now() - due
        return x

    def _begin_backward(self, _: torch.Tensor) -> None:
        self.overdue -= self.now()

    def _end_backward(self, _: torch.Tensor) -> None:
        self.overdue += self.now()


def main() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    training = torch.load("training.pt", weights_only=False)
    data = TensorDataset(*training["samples"])  # they are shuffled already
    loader = DataLoader(data, training["batch"], sampler=DistributedSampler(data, shuffle=False))
    gpu = SleepingGPU(training["model"], training["batch_ends"][rank])
    model = nn.parallel.DistributedDataParallel(gpu)
    if training["powersgd_rank"]:
        state = PowerSGDState(None, training["powersgd_rank"], start_powerSGD_iter=2)
        model.register_comm_hook(state, powerSGD_hook)
    optimizer = training["optimizer"](model)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, len(loader))

    dist.barrier()
    gpu.origin = time.perf_counter()
    step_ends = []
    num_samples = 0
    for x, y in loader:
        optimizer.zero_grad()
        F.cross_entropy(model(x), y.flatten()).backward()
        optimizer.step()
        schedule.step()
        step_ends.append(round(gpu.now(), 4))
        num_samples += len(x)
    if rank == 0:
        torch.save(gpu.state_dict(), "model.pt")
    times = {"seconds": gpu.now(), "step_ends": step_ends, "samples": num_samples}
    # Printed, since a script that stores its counts gets no batches on demand.
    with Path(f"times-{rank}.json").open("w", encoding="utf-8") as file:
        print(json.dumps(times), file=file)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
