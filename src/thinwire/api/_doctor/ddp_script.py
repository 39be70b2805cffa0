"""The step of `thinwire doctor` on two ranks. Like a user's script, it doesn't import thinwire."""

from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn


def main() -> None:
    """Take one step, and write the weight. The ranks' gradients are 1 and 2, so it is -1.5."""
    dist.init_process_group("gloo")
    layer = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(layer.weight)
    model = nn.parallel.DistributedDataParallel(layer)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    model(torch.tensor([[1.0 + dist.get_rank()]])).sum().backward()
    optimizer.step()
    if dist.get_rank() == 0:
        Path("weight.txt").write_text(str(layer.weight.item()), "utf-8")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
