"""One process of coded.py: steps of one coded layer. Rank 0 prints a line a trial."""

from __future__ import annotations

import json
import sys

import torch

from thinwire.coded import CodedLinear, CodedSGD, Master, Pauses, Update, serve_coded
from thinwire.wire import Comm
from thinwire.wire.sockets import connect

WIDTH, BATCH, K = 512, 32, 4
WARM = 5


def lead(comm: Comm, update: Update, s: int, steps: int) -> dict[str, float]:
    """Seconds of a step, its bytes each way over the formula's, and the last loss."""
    torch.manual_seed(0)
    with Master(comm, announce=lambda line: None) as master:
        code = "sazd" if s else "none"
        layer = CodedLinear(master, WIDTH, WIDTH, k=K, s=s, code=code, update=update)
        optimizer = CodedSGD(master, layer.parameters(), lr=2.0)
        marks, losses = [], []
        for x in torch.randn(WARM + steps, BATCH, WIDTH):
            optimizer.zero_grad()
            loss = (layer(x.requires_grad_()) - x).square().mean()
            master.backward(loss)
            optimizer.step()
            losses.append(loss.item())
            marks.append((comm.now(), comm.meter.sent, comm.meter.received))
    seconds, sent, received = (
        (b - a) / steps for a, b in zip(marks[WARM - 1], marks[-1], strict=True)
    )
    rows = sum(layer.coded.by_row.lengths)
    down = 2 * WIDTH * (BATCH * (K + s) + (rows if update == "master" else 0))
    sent, received = sent / (4 * down), received / (4 * 2 * BATCH * rows)
    return {"seconds": seconds, "sent": sent, "received": received, "loss": losses[-1]}


def main() -> None:
    """Run the trials that the argument lists, each on connections of its own."""
    torch.set_num_threads(1)
    for update, s, probability, steps, seed in json.loads(sys.argv[1]):
        with connect(losses="elastic") as comm:
            if comm.rank:
                pause = Pauses(probability=probability, seconds=0.03).of(comm, seed)
                serve_coded(comm, before_product=pause)
            else:
                print(json.dumps(lead(comm, update, s, steps)), flush=True)


if __name__ == "__main__":
    main()
