"""What is usual in a training loop gives what DistributedDataParallel gives, bit for bit.

On two ranks both halve each gradient and add two numbers, so there is no rounding to allow for.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.distributed as dist
from class_defaults import pinned
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_norm_  # as many import it: before distribute()

import thinwire as tw
from thinwire.testing.processes import run_processes

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

STEPS = 6
Make = Callable[[], tuple[nn.Module, torch.optim.Optimizer]]
Told = list[float]


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=0.02, weight_decay=0.1)


def pair() -> tuple[nn.Module, torch.optim.Optimizer]:
    model = network()
    return model, adamw(model)


def data(step: int) -> tuple[torch.Tensor, torch.Tensor]:
    draw = torch.Generator().manual_seed(100 * step + tw.rank())
    return torch.randn(8, 6, generator=draw), torch.randint(0, 3, (8,), generator=draw)


def backward(model: nn.Module, step: int, scale: float = 1.0) -> float:
    x, y = data(step)
    loss = scale * nn.functional.cross_entropy(model(x).float(), y)
    loss.backward()
    return loss.item()


def clipped(model: nn.Module, optimizer: torch.optim.Optimizer) -> Told:
    told = []
    for step in range(STEPS):
        optimizer.zero_grad()
        backward(model, step, 50.0)
        told.append(float(clip_grad_norm_(model.parameters(), 0.5)))
        optimizer.step()
    return told


def clipped_by_value_and_accumulated(model: nn.Module, optimizer: torch.optim.Optimizer) -> Told:
    for step in range(STEPS):
        for part in range(3):
            last = part == 2 or not isinstance(model, DistributedDataParallel)
            with contextlib.nullcontext() if last else model.no_sync():
                backward(model, 3 * step + part, 10.0)
        torch.nn.utils.clip_grad_value_(model.parameters(), 0.05)
        optimizer.step()
        model.zero_grad()  # the model's, so that gradients are made anew
    return []


def skipped_by_its_norm(model: nn.Module, optimizer: torch.optim.Optimizer) -> Told:
    """Steps with a large norm are left out: alike on all ranks, for the norm is."""
    told = []
    for step in range(STEPS):
        optimizer.zero_grad()
        backward(model, step, 1.0 + 50.0 * (step == 2 and tw.rank() == 1))
        told.append(float(clip_grad_norm_(model.parameters(), 1.0)))
        if told[-1] < 5.0:
            optimizer.step()
    return told


def scaled(model: nn.Module, optimizer: torch.optim.Optimizer) -> Told:
    """Rank 1 overflows in the third step, rank 0 in the fourth."""
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, growth_interval=2)
    told = []
    for step in range(STEPS):
        optimizer.zero_grad()
        x, y = data(step)
        loss = nn.functional.cross_entropy(model(x), y)
        bad = (step, tw.rank()) in ((2, 1), (3, 0))
        scaler.scale(loss * (float("inf") if bad else 1.0)).backward()
        if step % 2:
            scaler.unscale_(optimizer)
            clip_grad_norm_(model.parameters(), 0.5)
        scaler.step(optimizer)
        scaler.update()
        told.append(scaler.get_scale())
    return told


class Heads(nn.Module):
    """The second head is used by rank 1 from the fourth step on, the third never."""

    def __init__(self) -> None:
        super().__init__()
        self.trunk = nn.Linear(6, 8)
        self.heads = nn.ModuleList([nn.Linear(8, 3) for _ in range(3)])

    def forward(self, x: torch.Tensor, second: bool = False) -> torch.Tensor:
        return self.heads[int(second)](self.trunk(x))


def with_unused_heads(model: nn.Module, optimizer: torch.optim.Optimizer) -> Told:
    for step in range(STEPS):
        optimizer.zero_grad()
        x, y = data(step)
        nn.functional.cross_entropy(model(x, step >= 3 and tw.rank() == 1), y).backward()
        optimizer.step()
    return []


class Words(nn.Module):
    """An embedding with sparse gradients before a layer with dense ones."""

    def __init__(self) -> None:
        super().__init__()
        self.words, self.out = nn.Embedding(50, 6, sparse=True), nn.Linear(6, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.out(self.words((x[:, 0].abs() * 20).long() % 50))


def plain(model: nn.Module, optimizer: torch.optim.Optimizer) -> Told:
    told = []
    for step in range(STEPS):
        optimizer.zero_grad()
        told.append(backward(model, step))
        optimizer.step()
    return told


def words() -> tuple[nn.Module, torch.optim.Optimizer]:
    model = Words()
    return model, torch.optim.SGD(model.parameters(), lr=0.5)


def mixed() -> tuple[nn.Module, torch.optim.Optimizer]:
    """The middle in bfloat16, as norms are kept in float32 elsewhere."""
    model = network()
    model[0].to(torch.bfloat16)
    model[0].register_forward_pre_hook(lambda m, args: args[0].bfloat16())
    model[0].register_forward_hook(lambda m, args, out: out.float())
    return model, torch.optim.SGD(model.parameters(), lr=0.5)


def heads() -> tuple[nn.Module, torch.optim.Optimizer]:
    model = Heads()
    return model, adamw(model)


def fused() -> tuple[nn.Module, torch.optim.Optimizer]:
    model = network()
    return model, torch.optim.AdamW(model.parameters(), lr=0.02, fused=True)


def uneven(model: nn.Module, optimizer: torch.optim.Optimizer) -> Told:
    """Rank 1 has two batches less."""
    joined = (
        model.join() if isinstance(model, DistributedDataParallel) else contextlib.nullcontext()
    )
    with joined:
        for step in range(STEPS - 2 * tw.rank()):
            optimizer.zero_grad()
            backward(model, step)
            optimizer.step()
    return []


class Block(nn.Module):
    """Of a GPT: causal attention and a perceptron, with norms before both."""

    def __init__(self, width: int):
        super().__init__()
        self.norms = nn.ModuleList([nn.LayerNorm(width) for _ in range(2)])
        self.qkv, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        q, k, v = self.qkv(self.norms[0](x)).unflatten(-1, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        seen = nn.functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(seen.transpose(1, 2).flatten(2))
        return x + self.down(nn.functional.gelu(self.up(self.norms[1](x))))


class GPT(nn.Module):
    """Of characters, with the embedding's weights used again at the end."""

    def __init__(self) -> None:
        super().__init__()
        self.words, self.places = nn.Embedding(32, 16), nn.Embedding(12, 16)
        self.blocks = nn.Sequential(Block(16), Block(16))
        self.head = nn.Linear(16, 32, bias=False)
        self.head.weight = self.words.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(self.blocks(self.words(x) + self.places.weight[: x.shape[1]]))


def gpt() -> tuple[nn.Module, torch.optim.Optimizer]:
    """Matrices decay, the rest doesn't."""
    model = GPT()
    decayed = [p for p in model.parameters() if p.dim() > 1]
    others = [p for p in model.parameters() if p.dim() <= 1]
    groups = [{"params": decayed, "weight_decay": 0.1}, {"params": others, "weight_decay": 0.0}]
    return model, torch.optim.AdamW(groups, lr=0.01, betas=(0.9, 0.95))


def like_a_language_model(model: nn.Module, optimizer: torch.optim.Optimizer) -> Told:
    """Warm-up by hand, accumulation, a scaler that is off, clipping, zeroing at the end."""
    scaler = torch.amp.GradScaler("cpu", enabled=False)
    draw, told = torch.Generator().manual_seed(tw.rank()), []
    for step in range(STEPS):
        for group in optimizer.param_groups:
            group["lr"] = 0.01 * min(1.0, (step + 1) / 3)
        for part in range(4):
            if isinstance(model, DistributedDataParallel):
                model.require_backward_grad_sync = part == 3
            text = torch.randint(0, 32, (3, 13), generator=draw).sort(dim=1).values
            out = model(text[:, :-1])
            loss = nn.functional.cross_entropy(out.flatten(0, 1), text[:, 1:].flatten()) / 4
            scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        told.append(float(torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)))
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad(set_to_none=True)
        told.append(loss.item())
    return told


CASES: dict[str, tuple[Make, Any]] = {
    "language model": (gpt, like_a_language_model),
    "clipped": (pair, clipped),
    "clipped by value": (pair, clipped_by_value_and_accumulated),
    "skipped by norm": (pair, skipped_by_its_norm),
    "scaled": (pair, scaled),
    "scaled, fused": (fused, scaled),
    "unused heads": (heads, with_unused_heads),
    "sparse": (words, plain),
    "mixed dtypes": (mixed, plain),
    "uneven": (pair, uneven),
}


def flat(model: nn.Module) -> list[float]:
    return torch.cat([p.detach().float().reshape(-1) for p in model.parameters()]).tolist()


def both(rank: int, size: int) -> dict[str, Any]:
    """Parameters and told numbers of each case, by DDP and by thinwire."""
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    found: dict[str, Any] = {}
    dist.init_process_group("gloo")
    for name, (make, train) in CASES.items():
        torch.manual_seed(1)
        model, optimizer = make()
        ddp = DistributedDataParallel(model, find_unused_parameters=name == "unused heads")
        told = train(ddp, optimizer)
        found[name] = [(flat(model), told)]
    torch.manual_seed(1)
    model, optimizer = fused()
    ddp = DistributedDataParallel(model)
    with tw.ddp_hook(ddp, method="ddp", optimizer=optimizer):
        told = scaled(ddp, optimizer)
    found["scaled, hook"] = [found["scaled, fused"][0], (flat(model), told)]
    dist.destroy_process_group()
    warnings.simplefilter("error")
    for name, (make, train) in CASES.items():
        torch.manual_seed(1 + rank)
        model, optimizer = make()
        with tw.distribute(model, optimizer):
            told = train(model, optimizer)
        found[name].append((flat(model), told))
    for name in ("clipped", "skipped by norm", "scaled"):
        torch.manual_seed(1 + rank)
        model, optimizer = pair()
        with tw.distribute(model, optimizer, method="wfbp"):
            told = CASES[name][1](model, optimizer)
        found[f"{name}, wfbp"] = [found[name][0], (flat(model), told)]
    for method, settings in (("ddp", {}), ("bytescheduler", {}), ("lags", {"density": 1.0})):
        torch.manual_seed(1 + rank)
        model, optimizer = pair()
        with tw.distribute(model, optimizer, method=method, **pinned(method, settings)):
            told = scaled(model, optimizer)
        assert tw.stats().skipped == 2
        found[f"scaled, {method}"] = [found["scaled"][0], (flat(model), told)]
    return found


@pytest.fixture(scope="module")
def found() -> list[dict[str, Any]]:
    results = run_processes(both, 2, env={"OMP_NUM_THREADS": "1"}, deadline=240)
    for result in results:
        assert isinstance(result, dict), result
    return results


def same_as_ddp(found: list[dict[str, Any]], name: str) -> None:
    (reference, told), (ours, we_told) = found[0][name]
    assert ours == reference
    assert we_told == told
    assert found[1][name][1][0] == ours


AREA = "The training step"


@pytest.mark.support(
    AREA, "a language model's loop: accumulation, clipping, warm-up, tied weights", "works"
)
def test_a_loop_of_the_shape_of_nanogpt_prints_the_same_losses(found):
    same_as_ddp(found, "language model")


@pytest.mark.support(
    AREA, "`clip_grad_norm_` between backward and step, or a step left out by the norm", "works"
)
def test_clipping_acts_on_the_exchanged_gradient(found):
    same_as_ddp(found, "clipped")
    same_as_ddp(found, "skipped by norm")


def test_gradients_that_left_during_backward_are_clipped_alike(found):
    same_as_ddp(found, "clipped, wfbp")
    same_as_ddp(found, "skipped by norm, wfbp")


@pytest.mark.support(AREA, "several backward passes before a step; `clip_grad_value_`", "works")
def test_accumulated_gradients_are_clipped_by_value(found):
    same_as_ddp(found, "clipped by value")


@pytest.mark.support(
    AREA, "`GradScaler` on several ranks: an overflow on one skips the step on all", "works"
)
def test_an_overflow_on_one_rank_skips_the_step_on_all_and_lowers_the_scale_once(found):
    same_as_ddp(found, "scaled")
    for way in ("fused", "hook", "ddp", "wfbp", "bytescheduler", "lags"):
        same_as_ddp(found, f"scaled, {way}")


@pytest.mark.support(AREA, "layers that a step doesn't use, on some ranks or on all", "works")
def test_a_layer_that_no_rank_uses_does_not_decay(found):
    same_as_ddp(found, "unused heads")


@pytest.mark.support("The model", "embeddings with `sparse=True`", "works")
def test_sparse_gradients_are_exchanged(found):
    same_as_ddp(found, "sparse")


@pytest.mark.support(
    "The model", "parameters of several dtypes, such as bfloat16 with float32 norms", "works"
)
def test_parameters_of_several_dtypes_train_together(found):
    same_as_ddp(found, "mixed dtypes")


@pytest.mark.support("Data", "ranks with unequal numbers of batches", "works")
def test_loops_of_unequal_length_end_like_join(found):
    same_as_ddp(found, "uneven")
