"""What thinwire does with models on an accelerator: parity with the CPU, selection, whole steps.

    python benchmarks/accelerator.py [--json FILE] [--small]
        [--share-only|--bench-only|--checks-only|--frameworks-only|--assumptions-only]

Runs on any machine in about ten minutes or less. Without an accelerator it goes through the same
parts on the CPU, with small models, and says what that leaves unchecked. `--small` takes the
smallest sizes on any device, so its times mean little.

1. Parity: 13 methods train a small model on the device and on the CPU, two processes. Where the
   device rounds differently, the difference is held to 1e-4 of the largest parameter. QSGD
   draws other random numbers there, so it must be as far from SSGD as it is on the CPU. Then what
   only a card can show, each against plain torch: Inductor on odd sizes, cuDNN's RNNs,
   channels_last, float16, a default device, DDP on a side stream; and how much memory is pinned.
2. Selection: adding a gradient of 25M and 125M to the memory and taking the 0.1 % largest out,
   beside `torch.topk` of the magnitudes and a copy of the whole vector to pinned main memory.
3. Steps of transformers of 25M and 125M parameters, plain DistributedDataParallel beside thinwire's
   methods, by turns. Two processes share one card and talk by gloo; with two cards or more each has
   its own, and DistributedDataParallel takes NCCL.
4. Meters and `thinwire bench`: power at rest and at work, a few rows in every precision that the
   device has, and a large matrix product beside `torch.utils.benchmark`. No clock is set.
5. Frameworks: Transformers' Trainer and Lightning, each with plain DDP and with two methods. It
   compares their models, and the card's peak memory in the steps and while a checkpoint is written.
6. A split model's gradients beside the whole model's: exact, in float16, and with 4 bits at a cut.
7. The checks of `thinwire doctor --share`, on a GPU with a larger model.
8. What the tests' simulated card assumes: which calls wait, the order of copies, page-locked
   shared memory, rounding, autocast, fatal assertions, and the costs. It prints a block for a bug
   report.

Times are medians with the least and the most.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import time
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from devices._accelerator_assumptions import print_assumptions
from devices._accelerator_frameworks import print_frameworks
from devices._accelerator_split import print_split
from thinwire._base.allocator import keep_freed_memory
from thinwire._base.observing import one_line
from thinwire._base.printing import page
from thinwire.api._doctor.checks import check_share
from thinwire.compress import accumulate_and_select, num_kept
from thinwire.energy.device import DeviceMeter
from thinwire.methods import build_method
from thinwire.methods.harm import SettingsWarning
from thinwire.planner import bench
from thinwire.planner.bench.measure import measure
from thinwire.planner.bench.mode import Mode
from thinwire.planner.bench.operations import matmul
from thinwire.planner.bench.render import card_report
from thinwire.testing.processes import run_processes
from thinwire.wire.staging import to_host

PARITY: dict[str, dict[str, Any]] = {
    "ssgd": {},
    "topk": {"density": 0.01},
    "gtopk": {"density": 0.01},
    "oktopk": {"density": 0.01},
    "dgc": {"density": 0.01},
    "lags": {"density": 0.01},
    "wfbp": {},
    "powersgd": {"rank": 2},
    "qsgd": {},
    "localsgd": {"every": 2},
    "diloco": {"every": 2},
    "streaming": {"every": 4, "fragments": 2},
    "sparseloco": {"every": 2},
}
WAYS: dict[str, dict[str, Any]] = {
    "DDP": {},
    "ssgd": {},
    "ddp": {},  # waits for the card a few times during backward
    "topk": {"density": 0.001},
    "gtopk": {"density": 0.001},
    "diloco": {"every": 3},  # a round in each three steps that are timed together
    "streaming": {"every": 3, "fragments": 3},
    "sparseloco": {"every": 3},
}
SIZES = {"25M": (512, 8), "125M": (1024, 10)}
SMALL_SIZES = {"0.4M": (64, 8), "2M": (128, 10)}
SMALLEST_SIZES = {"10k": (16, 3)}
ROUNDS = 7
STEP_BUDGET = 35.0
"""Seconds after which no further round of a model begins."""


def device_of(rank: int) -> torch.device:
    """The accelerator of a rank, or the CPU."""
    if not torch.accelerator.is_available():
        return torch.device("cpu")
    kind = torch.accelerator.current_accelerator()
    assert kind is not None
    return torch.device(kind.type, rank % torch.accelerator.device_count())


def wait(device: torch.device) -> None:
    """Until the device has done what it was given."""
    if device.type != "cpu":
        torch.accelerator.synchronize(device)


def transformer(width: int, layers: int) -> nn.Module:
    """12 · width² parameters a layer."""
    torch.manual_seed(0)
    layer = nn.TransformerEncoderLayer(width, width // 64 or 1, 4 * width, 0.0, batch_first=True)
    return nn.TransformerEncoder(layer, layers, enable_nested_tensor=False)


# 1. Parity.


def trained(rank: int, method: str, device: torch.device) -> torch.Tensor:
    """The parameters after five steps."""
    model = transformer(64, 2).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    data = torch.Generator().manual_seed(rank)
    with tw.distribute(model, optimizer, method=build_method(method, PARITY[method])):
        for _ in range(5):
            x = torch.randn(4, 16, 64, generator=data).to(device)
            optimizer.zero_grad()
            (model(x) - x).square().mean().backward()
            optimizer.step()
    return torch.cat([p.detach().cpu().reshape(-1) for p in model.parameters()])


def parity(rank: int, size: int) -> dict[str, Any]:
    """By method: the largest difference to the CPU, relative to the largest parameter; the verdict;
    and the parameters' sum, which is to be equal on both ranks."""
    warnings.simplefilter("ignore", SettingsWarning)  # of too few steps
    found = {}
    for method in PARITY:
        on_cpu, on_device = (
            trained(rank, method, device) for device in (torch.device("cpu"), device_of(rank))
        )
        difference = float((on_device - on_cpu).abs().max() / on_cpu.abs().max())
        verdict = "ok" if difference <= 1e-4 else "TOO LARGE"
        if method == "qsgd":
            verdict = noise_verdict(on_device, on_cpu, trained(rank, "ssgd", torch.device("cpu")))
        found[method] = [difference, verdict, float(on_device.double().sum())]
    return found


def noise_verdict(on_device: torch.Tensor, on_cpu: torch.Tensor, exact: torch.Tensor) -> str:
    """For a method that rounds at random. Over 100,000 parameters, its noise has a steady size."""
    ratio = float(on_device.dist(exact) / on_cpu.dist(exact))
    verdict = "ok" if abs(ratio - 1) <= 0.05 else "DIFFERS"
    return f"{verdict} (its random rounding has {ratio:.3f} x the CPU's noise)"


class Recurrent(nn.LSTM):
    """As scripts use cuDNN."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """The outputs."""
        self.flatten_parameters()
        return super().forward(x)[0]


CASES = (
    "odd sizes",
    "compiled",
    "LSTM",
    "channels_last",
    "float16",
    "default device",
    "side stream",
)


def trained_in(case: str, device: torch.device, ours: bool) -> tuple[torch.Tensor, float]:
    """The parameters after eight steps, and the seconds of a step. All ranks have the same data, so
    plain torch in one process is the reference."""
    torch.manual_seed(0)
    if case == "LSTM":
        model, x = Recurrent(64, 128, 2), torch.randn(16, 8, 64)
    elif case == "channels_last":
        model = nn.Sequential(nn.Conv2d(8, 32, 3), nn.Tanh(), nn.Conv2d(32, 32, 1))
        model, x = model.to(memory_format=torch.channels_last), torch.randn(8, 8, 32, 32)
    else:
        model = nn.Sequential(nn.Linear(64, 33), nn.Linear(33, 256), nn.LayerNorm(256), nn.Tanh())
        x = torch.randn(32, 64)
    call, x, cuda = model.to(device), x.to(device), device.type == "cuda"
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, fused=True)
    scaler = torch.GradScaler(device.type, enabled=case == "float16")

    def step(number: int) -> None:
        optimizer.zero_grad()
        with torch.autocast(device.type, torch.float16, enabled=case == "float16"):
            loss = call(x).float().square().mean()
        if case == "side stream" and cuda:  # the card lags behind the hooks, which exposes a race
            torch.cuda._sleep(50_000_000)
        scaler.scale(loss * (1e30 if case == "float16" and number == 3 else 1)).backward()
        scaler.step(optimizer)
        scaler.update()

    with contextlib.ExitStack() as stack:
        if ours and case == "default device":
            stack.enter_context(device)
        if ours and case == "side stream":
            wait(device)
            with torch.cuda.stream(torch.cuda.Stream()) if cuda else contextlib.nullcontext():
                call = DistributedDataParallel(model, bucket_cap_mb=0.01)
            stack.enter_context(tw.ddp_hook(call, method="ssgd", optimizer=optimizer))
        elif ours:
            stack.enter_context(tw.distribute(model, optimizer, method="ddp"))
        if case == "compiled":
            call = torch.compile(model, backend="eager" if device.type == "cpu" else "inductor")
        times = [timed(lambda number=number: step(number), device) for number in range(8)]
    params = torch.cat([p.detach().cpu().reshape(-1) for p in model.parameters()])
    return params, statistics.median(times)


def card_checks(rank: int, size: int) -> dict[str, str]:
    """A verdict for each case."""
    device, found = device_of(rank), {}
    if device.type == "cuda":
        torch.cuda.set_device(device)
    dist.init_process_group("gloo")
    warnings.filterwarnings("error", "RNN module weights are not part of single")
    for case in CASES:
        try:
            plain, alone = trained_in(case, device, ours=False)
        except Exception as error:  # as Inductor does without Triton
            found[case] = f"NOT checked, since it fails in plain torch: {one_line(error)}"
            continue
        try:
            ours, took = trained_in(case, device, ours=True)
        except Exception as error:
            found[case] = f"FAILED: {error!r}"
            continue
        difference = float((ours - plain).abs().max() / plain.abs().max())
        good = "ok" if difference <= 1e-4 else "TOO LARGE"
        found[case] = (
            f"{difference:.1e} {good}, {1e3 * took:.1f} ms a step ({1e3 * alone:.1f} alone)"
        )
    if device.type == "cuda":
        small, large = to_host(*(torch.ones(n, device=device) for n in (1 << 20, 1 << 26)))
        good = "ok" if small.is_pinned() and not large.is_pinned() and large.all() else "WRONG"
        found["pinned memory"] = f"for 4 MiB, not for 256 MiB: {good}"
    dist.destroy_process_group()
    return found


def print_checks() -> dict[str, Any]:
    """Run and print `card_checks`."""
    found, _ = two_ranks(card_checks)
    print(" Difference to plain torch on this device after 8 steps, relative:")
    print(*(f"  {case:<16}{verdict}" for case, verdict in found.items()), sep="\n", flush=True)
    return {"checks": found}


# 2. Selection.


def timed(call: Callable[[], Any], device: torch.device) -> float:
    """Seconds, the device's included."""
    wait(device)
    began = time.perf_counter()
    call()
    wait(device)
    return time.perf_counter() - began


def selection(numel: int, device: torch.device) -> dict[str, list[float]]:
    """Seconds of each round, by way."""
    memory, grad = torch.randn(numel, device=device), torch.randn(numel, device=device)
    host = torch.empty(numel, pin_memory=device.type == "cuda")
    k = num_kept(0.001, numel)
    ways: dict[str, Callable[[], Any]] = {
        "thinwire": lambda: accumulate_and_select(memory, grad, 0.5, k),
        "torch.topk": lambda: torch.topk(memory.abs(), k, sorted=False),
        "copy to host": lambda: host.copy_(memory),
    }
    for call in ways.values():
        call()
    times: dict[str, list[float]] = {name: [] for name in ways}
    for _ in range(ROUNDS):
        for name, call in ways.items():
            times[name].append(timed(call, device))
    return times


# 3. Steps.


def way_to_step(way: str, shape: tuple[int, int], device: torch.device) -> Callable[[], None]:
    """A model of its own and a step with it."""
    width, layers = shape
    model = transformer(width, layers).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)
    x = torch.randn(4, 64, width, device=device)
    if way == "DDP":
        ids = [device.index] if device.type == "cuda" else None
        model = DistributedDataParallel(model, device_ids=ids)
    else:
        method = build_method(way, WAYS[way])
        model, optimizer = tw.distribute(model, optimizer, method=method, name=way)

    def step() -> None:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()

    return step


def steps(
    rank: int, size: int, shape: tuple[int, int], group: str, ways: list[str]
) -> dict[str, list[float]]:
    """Seconds of a step in each round, by way."""
    device = device_of(rank)
    if device.type == "cuda":
        torch.cuda.set_device(device)
    warnings.simplefilter("ignore", SettingsWarning)
    dist.init_process_group(group)
    calls = {way: way_to_step(way, shape, device) for way in ways}
    for call in calls.values():
        for _ in range(2):
            call()
    times: dict[str, list[float]] = {way: [] for way in ways}
    began = time.perf_counter()
    for _ in range(ROUNDS):
        for way, call in calls.items():
            dist.barrier()
            times[way].append(timed(lambda call=call: [call() for _ in range(3)], device) / 3)
        over = torch.tensor([time.perf_counter() - began > STEP_BUDGET], device=device).int()
        dist.all_reduce(over)  # all ranks end with the same round
        if over.any():
            break
    tw.finish()
    dist.destroy_process_group()
    return times


# 4. Meters and bench.


def products(side: int, device: torch.device, seconds: float) -> dict[str, list[float]]:
    """Seconds of a matrix product in each round, by who times it."""
    # Its import starts CUDA, after which the ranks of part 5 could no longer choose their GPUs.
    from torch.utils.benchmark import Timer

    mode, meter, work = Mode(), DeviceMeter(device), matmul(str(side), side, side, side)
    operands = {name: torch.randn(side, side, device=device) for name in "ab"}
    timer = Timer("a @ b", globals=operands, num_threads=torch.get_num_threads())
    times: dict[str, list[float]] = {"torch's Timer": [], "thinwire": []}
    for _ in range(ROUNDS):
        times["thinwire"].append(measure(work, device, mode, seconds, meter).time)
        with mode.in_force():
            times["torch's Timer"].append(timer.blocked_autorange(min_run_time=seconds).median)
    return times


def meters_and_bench(device: torch.device, is_small: bool) -> dict[str, Any]:
    """Measure and print part 4."""
    print("4. Meters and thinwire bench:", flush=True)
    keep_freed_memory()
    side, seconds = (2048, 0.5) if device.type == "cpu" else (8192, 2.0)
    if is_small:
        side, seconds = 128, 0.02
    chosen = [] if is_small else bench.works(device, f"matmul {side},copy,ResNet")
    middle = min(side, 1024)
    chosen += [matmul(str(n), n, n, n) for n in (64, middle)]
    card = bench.run_list(chosen, device, bench.modes_of(device), seconds, DeviceMeter(device))
    page().print(card_report(card))
    small, large = card.rows[len(chosen) - 2 : len(chosen)]
    print(f" matmul {middle} reaches {large.rate / small.rate:.1f} x the FLOP/s of matmul 64")
    busy = card.rows[0].watts
    if is_small:
        print(" NOT checked with so little work: the meter")
    elif busy and card.idle_watts:
        good = "ok" if busy > card.idle_watts else "NO MORE AT WORK: is it another device's meter?"
        print(f" {card.idle_watts:.0f} W at rest, {busy:.0f} W at work: {good}")
    else:
        print(" NOT checked without a sensor: the meter")
    times = products(side, device, min(seconds, 0.5))
    print(f" matmul {side}", *told(times, "torch's Timer"), sep="\n", flush=True)
    return {"card": json.loads(card.to_json()), f"matmul {side}": times}


# All of it.


def told(times: dict[str, list[float]], first: str) -> list[str]:
    """A line each: milliseconds, and the ratio to the first."""
    lines = []
    for name, found in times.items():
        low, middle, high = (1e3 * f(found) for f in (min, statistics.median, max))
        ratio = statistics.median(a / b for a, b in zip(found, times[first], strict=True))
        lines.append(
            f"  {name:<14}{middle:9.2f} ms ({low:.2f} .. {high:.2f}), {ratio:.2f} x {first}"
        )
    return lines


def two_ranks(program: Callable[..., Any], *args: Any) -> list[Any]:
    """What the program returns in each of two processes; exits with the reason if one fails."""
    environment = {"OMP_NUM_THREADS": str(max(1, (os.cpu_count() or 2) // 2))}
    results = run_processes(program, 2, *args, env=environment, deadline=170)
    for rank, result in enumerate(results):
        if not isinstance(result, dict):
            raise SystemExit(f"{program.__name__} failed on rank {rank}: {result!r}")
    return results


def training(device: torch.device, cards: int, group: str, is_small: bool) -> dict[str, Any]:
    """Measure and print parts 1 to 3."""
    is_large = device.type != "cpu" and not is_small
    sizes = SMALLEST_SIZES if is_small else SMALL_SIZES
    found: dict[str, Any] = {}
    first, second = two_ranks(parity)
    found["parity"] = {method: first[method][0] for method in PARITY}
    print("1. Largest difference to the CPU after 5 steps, relative:")
    for method, (difference, good, total) in first.items():
        agree = "ranks agree" if total == second[method][2] else "RANKS DIFFER"
        print(f"  {method:<14}{difference:.1e} {good}, {agree}", flush=True)
    found |= print_checks()

    print("2. Selection of 0.1 %:")
    for numel in (25_000_000, 125_000_000) if is_large else (1_000_000,):
        times = found[f"selection of {numel}"] = selection(numel, device)
        print(f" {numel / 1e6:.0f}M elements", *told(times, "torch.topk"), sep="\n", flush=True)

    print(f"3. A step, two processes, DDP over {group}:")
    for size, shape in (SIZES if is_large else sizes).items():
        baseline, *others = WAYS
        # In two groups: the card would not hold all models of both ranks at once.
        for name, ways in (("step", others[:4]), ("local step", others[4:])):
            times, _ = two_ranks(steps, shape, group, [baseline, *ways])
            found[f"{name} of {size}"] = times
            print(f" {size} parameters, a {name}", *told(times, baseline), sep="\n", flush=True)
    if cards == 1:
        print("NOT checked with one card: NCCL, and a card for each process")
    return found


def main() -> None:
    """Measure, print, and save if asked."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--json", type=Path, help="write all times here")
    parser.add_argument("--small", action="store_true", help="the smallest sizes of each part")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--checks-only", action="store_true", help="the checks against plain torch")
    only.add_argument("--bench-only", action="store_true", help="part 4 alone")
    only.add_argument("--frameworks-only", action="store_true", help="part 5 alone")
    only.add_argument("--share-only", action="store_true", help="part 7 alone")
    only.add_argument("--assumptions-only", action="store_true", help="part 8 alone")
    args = parser.parse_args()
    began, device = time.perf_counter(), device_of(0)
    real = device.type != "cpu"
    cards = torch.accelerator.device_count() if real else 0
    group = "nccl" if device.type == "cuda" and cards > 1 else "gloo"
    name = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
    print(f"{cards or 'no'} accelerator(s): {name}, torch {torch.__version__}")
    if not real:
        print("NOT checked without one: everything about its speed, its rounding and its streams")
    found: dict[str, Any] = {"device": name, "cards": cards, "group": group}

    is_large = real and not args.small
    everything = not any(value for name, value in vars(args).items() if name.endswith("_only"))
    if everything:
        found |= training(device, cards, group, args.small)
    if args.checks_only:
        found |= print_checks()
    if everything or args.bench_only:
        found |= meters_and_bench(device, args.small)
    if everything or args.frameworks_only:
        found |= print_frameworks(cards * (device.type == "cuda"), group, is_large)
    if everything or args.checks_only:
        found |= print_split()
    if everything or args.share_only:
        print("7. thinwire doctor --share:")
        checks = check_share(partial(print, flush=True), width=768 if is_large else 32)
        found["share"] = msgspec.to_builtins(checks.verdicts)
    if everything or args.assumptions_only:
        found |= print_assumptions(device, is_large)
    print(f"took {time.perf_counter() - began:.0f} s")
    if args.json:
        args.json.write_text(json.dumps(found, indent=2) + "\n")


if __name__ == "__main__":
    main()
