"""Stores a DDP script's checkpoint from inside an epoch whose batches came on demand.

0.9.0 left its stand-in for the scheduler's `step` in the scheduler's state. With that version:

    thinwire run --hosts 1 --processes 2 --method ashl tests/stored/held_scheduler.py
    mv held_scheduler.pt tests/stored/f455c40e
"""

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

STEPS = 60


def parts_of(net):
    optimizer = torch.optim.SGD(net.parameters(), 0.2)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, STEPS)
    return {"model": net, "optimizer": optimizer, "scheduler": scheduler}


def main():
    dist.init_process_group("gloo")
    parts, data = parts_of(torch.nn.Linear(2, 1)), torch.ones(2 * STEPS, 2)
    model = torch.nn.parallel.DistributedDataParallel(parts["model"])
    for number, x in enumerate(DataLoader(data, sampler=DistributedSampler(data))):
        parts["optimizer"].zero_grad()
        model(x).square().mean().backward()
        parts["optimizer"].step()
        parts["scheduler"].step()
        if dist.get_rank() == 0 and number == 15:
            torch.save({k: part.state_dict() for k, part in parts.items()}, "held_scheduler.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
