"""A plain loop on the model of `_real_size_script.py`, with calls of one row.

    python _real_size_loop.py SECONDS ROWS CALLS STEPS

SECONDS is the card's time for a step's calls. The output is that of the other script.
"""

import sys
import time

import _real_size
import _real_size_script
import torch
from simulated_card import simulate_card

if __name__ == "__main__":
    _real_size.begin()
    rows, calls, steps = map(int, sys.argv[2:5])
    _real_size_script.per_row = float(sys.argv[1]) / (rows * calls)
    torch.manual_seed(0)
    device = simulate_card().device
    model = _real_size_script.Model().to(device)
    weights = [weight for weight in model.parameters() if weight.requires_grad]
    optimizer = torch.optim.SGD(weights, 1e-5, momentum=0.9, foreach=True)
    for _ in range(steps):
        for _ in range(calls):
            loss = model(torch.randn(rows, _real_size_script.WIDTH).to(device))["loss"]
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        loss.item()  # as a progress bar does
        print(f"step ends at {time.perf_counter():.4f}")
