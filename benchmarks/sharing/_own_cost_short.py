"""Trains a small network with steps of about 2 ms.

    python _own_cost_short.py STEPS

A machine's speed drifts by more than thinwire costs. So after every few steps, the script times
the same step without modules and optimizer, which thinwire doesn't see, as the unit for those
steps. Mere products would drift by another factor than a step does. The last line is JSON.
"""

import inspect
import json
import sys
import time

import torch
from torch import nn

WIDTH = 128
STRETCH = 5
UNTIMED = 200
"""The steps in which a joiner starts, is checked and has its first tries."""


unwatched_grad = inspect.unwrap(torch.autograd.grad)


def unit(x, labels, weights, momenta):
    for weight, bias in zip(weights[::2], weights[1::2], strict=True):
        x = nn.functional.linear(x, weight, bias).relu()
    gradients = unwatched_grad(nn.functional.cross_entropy(x, labels), weights)
    with torch.no_grad():
        for weight, momentum, gradient in zip(weights, momenta, gradients, strict=True):
            weight.add_(momentum.mul_(0.9).add_(gradient), alpha=-0.01)


if __name__ == "__main__":
    torch.manual_seed(0)
    model = nn.Sequential(*(x for _ in range(6) for x in (nn.Linear(WIDTH, WIDTH), nn.ReLU())))
    copies = [x.detach().clone().requires_grad_() for x in model.parameters()]
    momenta = list(map(torch.zeros_like, copies))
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
        unit(x, labels, copies, momenta)
        in_steps += middle - began
        in_units += time.perf_counter() - middle
    print(json.dumps({"steps": in_steps, "units": in_units}))
