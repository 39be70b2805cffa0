"""Small forms of optimizers that treat the weights in unusual ways."""

import torch
from torch.optim import Optimizer


class Adam(Optimizer):
    """Adam, whose subclasses apply the update in their own ways."""

    def __init__(self, params, lr=0.003):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for weight in group["params"]:
                state, grad = self.state[weight], weight.grad.float()
                state["step"] = step = state.get("step", 0) + 1
                mean = state.setdefault("mean", torch.zeros_like(grad)).lerp_(grad, 0.1)
                square = state.setdefault("square", torch.zeros_like(grad)).lerp_(grad**2, 0.001)
                size = (square / (1 - 0.999**step)).sqrt() + 1e-8
                self.apply(weight, state, -group["lr"] * mean / (1 - 0.9**step) / size)

    def apply(self, weight, state, update):
        weight.add_(update)


class Masters(Adam):
    def apply(self, weight, state, update):
        weight.copy_(state.setdefault("master", weight.float().clone()).add_(update))


class HiddenMasters(Adam):
    """Its master weights are no part of its state."""

    def __init__(self, params, lr=0.003):
        super().__init__(params, lr)
        self.masters = {p: p.detach().float().clone() for p in self.param_groups[0]["params"]}

    def apply(self, weight, state, update):
        weight.copy_(self.masters[weight].add_(update))


class Kahan(Adam):
    def apply(self, weight, state, update):
        rest, before = state.setdefault("rest", torch.zeros_like(weight)), weight.clone()
        weight.add_(rest.add_(update))
        rest.add_(before - weight)


class Clamping(Adam):
    def apply(self, weight, state, update):
        weight.add_(update).clamp_(-0.01, 0.01)


class Lookahead(Adam):
    every = 2

    def apply(self, weight, state, update):
        slow = state.setdefault("slow", weight.clone())
        weight.add_(update)
        if state["step"] % self.every == 0:
            weight.copy_(slow.lerp_(weight, 0.5))


class Madgrad(Optimizer):
    def __init__(self, params, lr=0.003):
        super().__init__(params, {"lr": lr})
        self.steps = 0

    @torch.no_grad()
    def step(self, closure=None):
        self.steps += 1
        rate = self.param_groups[0]["lr"] * self.steps**0.5
        for weight in self.param_groups[0]["params"]:
            state = self.state[weight]
            total = state.setdefault("total", torch.zeros_like(weight)).add_(rate * weight.grad)
            square = state.setdefault("square", torch.zeros_like(weight))
            square.add_(rate * weight.grad**2)
            first = state.setdefault("first", weight.clone())
            weight.lerp_(first - total / (square ** (1 / 3) + 1e-6), 0.1)


class Prodigy(Optimizer):
    """It estimates its step size from the distance to the first weights."""

    def __init__(self, params, lr=1.0):
        super().__init__(params, {"lr": lr})
        self.d, self.numerator = 1e-6, 0.0

    @torch.no_grad()
    def step(self, closure=None):
        d, weights, denominator = self.d, self.param_groups[0]["params"], 0.0
        for weight in weights:
            state, grad = self.state[weight], weight.grad
            first = state.setdefault("first", weight.clone())
            self.numerator += d * d * float((grad * (first - weight)).sum())
            total = state.setdefault("total", torch.zeros_like(grad)).add_(d * d * grad)
            denominator += float(total.abs().sum())
            mean = state.setdefault("mean", torch.zeros_like(grad)).lerp_(d * grad, 0.1)
            square = state.setdefault("square", torch.zeros_like(grad))
            square.lerp_((d * grad) ** 2, 0.001)
            weight.sub_(d * mean / (square.sqrt() + d * 1e-8))
        self.d = max(d, self.numerator / denominator)


def hooked_masters(params, lr=0.003):
    """torch's SGD, after whose step a hook copies master weights into the model."""
    optimizer = torch.optim.SGD(params, lr)
    masters = {p: p.detach().clone() for p in optimizer.param_groups[0]["params"]}

    def copy(*_):
        for weight, master in masters.items():
            weight.data.copy_(master.sub_(lr * weight.grad))

    optimizer.register_step_post_hook(copy)
    return optimizer
