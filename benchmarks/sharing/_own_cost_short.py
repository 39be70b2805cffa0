"""Trains a small network with steps of about 2 ms.

    python _own_cost_short.py STEPS

A machine's speed drifts by more than thinwire costs. So after every few steps, the script times
some arithmetic that thinwire doesn't see, as the unit for those steps. The last line is JSON.
"""

import json
import sys
import time

import torch
from torch import nn

WIDTH = 128
STRETCH = 50
UNTIMED = 200
"""The steps in which a joiner starts, is checked and has its first tries."""


def unit(x, layers):
    for _ in range(STRETCH):
        y = x
        for weight, bias in layers:
            y = torch.addmm(bias, y, weight.T).relu()


if __name__ == "__main__":
    torch.manual_seed(0)
    model = nn.Sequential(*(x for _ in range(6) for x in (nn.Linear(WIDTH, WIDTH), nn.ReLU())))
    copies = [(x.weight.detach().clone(), x.bias.detach().clone()) for x in model[::2]]
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    criterion = nn.CrossEntropyLoss()
    x = torch.randn(32, WIDTH)
    labels = x.argmax(1)

    def step():
        optimizer.zero_grad()
        criterion(model(x), labels).backward()
        optimizer.step()

    for _ in range(UNTIMED):
        step()
    in_steps = 0.0
    in_units = 0.0
    stretches = int(sys.argv[1]) // STRETCH
    for _ in range(stretches):
        began = time.perf_counter()
        for _ in range(STRETCH):
            step()
        middle = time.perf_counter()
        unit(x, copies)
        in_steps += middle - began
        in_units += time.perf_counter() - middle
    print(json.dumps({"steps": in_steps, "units": in_units}))
