"""torchft's DiLoCo on the hosts of a lab, for the benchmarks that have it as a peer."""

from __future__ import annotations

import contextlib
import datetime
import importlib
import os
from collections.abc import Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

EVERY = 30
OUTER_LR = 1.0
OUTER_MOMENTUM = 0.5
PATIENCE = datetime.timedelta(minutes=10)
"""A large fragment on a slow link takes longer than torchft's default of one minute."""


@contextlib.contextmanager
def with_torchft(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    seed: int,
    fragments: Sequence[nn.Module] = (),
    momentum: float = OUTER_MOMENTUM,
    **settings: Any,
) -> Iterator[None]:
    """Each host is a replica group of one; the lighthouse runs on the first. With `fragments` it
    is streaming DiLoCo. `settings` are further arguments of torchft's `DiLoCo`."""
    torchft, local, coordination = (
        importlib.import_module(f"torchft{part}") for part in ("", ".local_sgd", ".coordination")
    )
    rank, size, first = dist.get_rank(), dist.get_world_size(), os.environ["MASTER_ADDR"]
    own, port = f"{first.rpartition('.')[0]}.{rank + 1}", 29600 + seed
    with contextlib.ExitStack() as stack:
        if rank == 0:
            lighthouse = coordination.LighthouseServer(bind=f"{first}:{port}", min_replicas=size)
            stack.callback(lighthouse.shutdown)
        dist.barrier()
        store = dist.TCPStore(own, 0, is_master=True, wait_for_workers=False)
        manager = torchft.Manager(
            pg=torchft.ProcessGroupGloo(PATIENCE),
            timeout=PATIENCE,
            quorum_timeout=PATIENCE,
            load_state_dict=model.load_state_dict,
            state_dict=model.state_dict,
            min_replica_size=size,
            use_async_quorum=False,
            rank=0,
            world_size=1,
            store_addr=own,
            store_port=store.port,
            lighthouse_addr=f"http://{first}:{port}",
            replica_id=str(rank),
            hostname=own,
            init_sync=False,
        )
        stack.callback(manager.shutdown)
        parts, settings = list(fragments or [model]), {"sync_every": EVERY, **settings}
        outer = [
            torch.optim.SGD(part.parameters(), OUTER_LR, momentum, nesterov=momentum > 0)
            for part in parts
        ]
        with local.DiLoCo(manager, parts, optimizer, outer, pin_memory=False, **settings):
            yield
        dist.barrier()


def fragments_of(model: nn.Module, count: int) -> list[nn.ParameterList]:
    """The trained parameters, in fragments of about equal bytes."""
    trained = [param for param in model.parameters() if param.requires_grad]
    total = sum(param.numel() for param in trained)
    fragments = [nn.ParameterList() for _ in range(count)]
    done = 0
    for param in trained:
        fragments[count * (done + param.numel() // 2) // total].append(param)
        done += param.numel()
    return fragments
