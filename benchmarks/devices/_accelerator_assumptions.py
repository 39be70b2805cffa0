"""Part 8 of accelerator.py: does this machine's card behave as the tests' simulated one?

Whether a call waits is seen by giving the card work first. A call that returns long before that
work ends hasn't waited.
"""

from __future__ import annotations

import platform
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F

import thinwire
from thinwire.share._memory import copies, heap
from thinwire.share._transport import codec
from thinwire.testing.processes import run_processes

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/helpers"))
from simulated_costs import MODELS, RTX_4090

AGREES = "as simulated"

Row = tuple[str, str]
"""An assumption, and the verdict on it."""


@dataclass(frozen=True)
class Card:
    """A device and the means to time it.

    Attributes:
        keep_busy: Gives the device some hundredths of a second of work.
        now: The host's clock, in seconds.
        side: That of the square matrices whose products and copies are timed.
    """

    device: torch.device
    keep_busy: Callable[[], object]
    now: Callable[[], float] = time.perf_counter
    side: int = 4096

    def seconds(self, call: Callable[[], object], repeats: int = 1) -> float:
        """The median time of a call, with the device's work."""
        times = []
        for _ in range(4):
            torch.accelerator.synchronize()
            began = self.now()
            for _ in range(repeats):
                call()
            torch.accelerator.synchronize()
            times.append((self.now() - began) / repeats)
        return statistics.median(times[1:])

    def waits_in(self, call: Callable[[], object]) -> bool:
        """Whether a call returns only when the device has done its earlier work."""
        busy = self.seconds(self.keep_busy)
        self.seconds(call)  # a first call loads kernels and allocates, which may wait
        began = self.now()
        self.keep_busy()
        call()
        return self.now() - began > busy / 2


def _verdict(holds: bool, otherwise: str) -> str:
    return AGREES if holds else f"DIFFERS: {otherwise}"


def waits(card: Card) -> Iterator[Row]:
    """Which calls wait for the card."""
    device = card.device
    module = torch.get_device_module(device)
    x = torch.ones(1 << 18, device=device)
    pieces = list(x.clone().split(1024))
    pageable = torch.ones(len(x))
    pinned = pageable.pin_memory()
    free = {
        "a kernel": lambda: x.add(1),
        "cat and foreach": lambda: (torch.cat(pieces), torch._foreach_add_(pieces, pieces)),
        "an event": lambda: module.current_stream().record_event().query(),
        "pinned memory to the card": lambda: x.copy_(pinned, non_blocking=True),
        "the card to pinned memory": lambda: pinned.copy_(x, non_blocking=True),
        "pinned memory from the cache": lambda: torch.empty(1 << 16, pin_memory=True),
        "asking for free memory": lambda: module.mem_get_info(device),
        "coding 4 bits": lambda: codec.decode(codec.encode(x.clone(), 4), 4),
    }
    blocking = {
        "item": lambda: x[0].item(),
        "nonzero": x.nonzero,
        "a plain copy to the card": lambda: x.copy_(pinned),
        "pageable memory to the card": lambda: x.copy_(pageable, non_blocking=True),
        "the card to pageable memory": lambda: pageable.copy_(x, non_blocking=True),
    }
    for name, call in free.items():
        yield f"no wait: {name}", _verdict(not card.waits_in(call), "it waits")
    for name, call in blocking.items():
        yield f"a wait: {name}", _verdict(card.waits_in(call), "it doesn't wait")


def order(card: Card) -> Iterator[Row]:
    """What events, streams and autograd promise."""
    module = torch.get_device_module(card.device)
    busy = card.seconds(card.keep_busy)
    start, end = (torch.Event(card.device, enable_timing=True) for _ in range(2))
    start.record()
    card.keep_busy()
    end.record()
    end.synchronize()
    ratio = start.elapsed_time(end) / 1e3 / busy
    yield "events time the work", _verdict(0.8 < ratio < 1.25, f"{ratio:.2f} x the host's time")

    x = torch.arange(1e5, device=card.device)
    pinned = torch.zeros(len(x)).pin_memory()
    card.keep_busy()
    back = pinned.copy_(x, non_blocking=True).to(card.device, non_blocking=True)
    yield "copies keep their order", _verdict(back.equal(x), "the second has read old values")

    side = module.Stream()

    def copy_beside() -> None:
        with module.stream(side):
            back.copy_(pinned, non_blocking=True)
        side.synchronize()

    yield "a copy runs beside a kernel", _verdict(not card.waits_in(copy_beside), "it comes after")

    threads = []
    leaf = torch.ones(1, device=card.device, requires_grad=True)
    leaf.register_hook(lambda _: threads.append(threading.get_ident()))
    leaf.sum().backward()
    yield "backward has its own thread", _verdict(threads != [threading.get_ident()], "it hasn't")


def shared_memory(card: Card) -> Iterator[Row]:
    """What the copies to and from the shared memory of `--devices` rely on."""
    device = card.device
    x = torch.arange(1 << 22, dtype=torch.float32, device=device)
    own = heap.Heap(heap.new_region())
    written = torch.frombuffer(own.allocate(x.nbytes), dtype=x.dtype)
    place = own.place_of(written.data_ptr(), x.nbytes)
    assert place is not None
    # A second mapping of the same pages, as the reader's process has.
    segment = heap.Segment(place.key, own.region.map(place.key, place.segment_size))
    read = torch.frombuffer(segment.block(place.start, place.size), dtype=x.dtype)
    copies.lock_pages(device)
    is_locked = written.is_pinned() and read.is_pinned()
    yield "shared memory can be page-locked", _verdict(is_locked, "its copies wait, and are slower")

    segment.is_offered = False  # the driver refuses to lock it twice
    copies.lock_pages(device)
    is_harmless = not _fails(lambda: x.add(1).sum().item())
    yield "a refused lock harms no later kernel", _verdict(is_harmless, "the next one fails")

    def download() -> copies.Download:
        return copies.Download(x, into=written)

    def upload() -> torch.Tensor:
        return copies.uploaded(read.chunk(4), device, beside=True)

    yield "no wait: the GPU to shared memory", _verdict(not card.waits_in(download), "it waits")
    yield "no wait: shared memory to the GPU", _verdict(not card.waits_in(upload), "it waits")

    busy = card.seconds(card.keep_busy)
    began = card.now()
    copy = download()
    card.keep_busy()
    waiter = threading.Thread(target=copy.wait)
    waiter.start()
    waiter.join()
    is_beside = card.now() - began < busy / 2
    yield "weights leave beside a later kernel", _verdict(is_beside, "they leave after it")

    card.keep_busy()
    copy = copies.Download(x + 1, into=written)
    torch.zeros_like(x)  # which would take the memory of that sum, if it were free
    copy.wait()
    is_whole = torch.equal(upload(), x + 1)
    yield "side streams wait for their values", AGREES if is_whole else "FAILED: others arrived"
    torch.accelerator.synchronize()
    copies.release_arrived()


def numerics(card: Card) -> Iterator[Row]:
    """How the card's results differ from the CPU's."""
    chance = torch.Generator().manual_seed(0)
    x, weight = (torch.randn(n, 2048, generator=chance).to(card.device) for n in (256, 64))
    whole = F.linear(x, weight)
    error = max(_error(F.linear(x[:n], weight), whole[:n]) for n in (1, 4, 16, 128))
    yield "a batch and its part round apart", _verdict(0 < error < 1e-5, f"by {error:.1e}")

    images = torch.randn(16, 64, 16, 16, generator=chance)
    filters = torch.randn(64, 64, 3, 3, generator=chance)
    on_card = F.conv2d(images.to(card.device), filters.to(card.device))
    error = _error(on_card.cpu(), F.conv2d(images, filters))
    yield "convolutions take TF32", _verdict(1e-5 < error < 2e-3, f"they are {error:.1e} off")

    weight.requires_grad_()
    with torch.autocast(card.device.type, torch.float16):
        y = F.linear(x[:2], weight)
        dtypes = [z.dtype for z in (y, y.softmax(1), y.sum())]
        weight.data.zero_()
        is_cached = bool(F.linear(x[:2], weight).any())
    expected = [torch.float16, torch.float32, torch.float32]
    yield "autocast's types", _verdict(dtypes == expected, str(dtypes))
    yield "autocast keeps a weight's cast", _verdict(is_cached, "it casts anew")


def _error(x: torch.Tensor, exact: torch.Tensor) -> float:
    return float((x - exact).norm() / exact.norm())


def costs(card: Card) -> Iterator[Row]:
    """The card's figures, beside those of the simulated card of its name or else the RTX 4090."""
    name = torch.get_device_module(card.device).get_device_name(0)
    model = next((x for x in MODELS.values() if x.name in name), RTX_4090)
    x = torch.ones(card.side, card.side, device=card.device)
    y = torch.empty_like(x)
    small = torch.ones(64, device=card.device)
    pieces = list(torch.ones(448, 64, device=card.device).unbind())

    def row(what: str, measured: float, simulated: float, unit: str) -> Row:
        return what, f"{measured:.3g} {unit}; the simulated {model.name} has {simulated:.3g}"

    yield row("a launch", 1e6 * card.seconds(small.neg_, 200), 1e6 * model.launch, "us")
    together = card.seconds(lambda: torch._foreach_add_(pieces, pieces))
    yield row("foreach on 448 tensors", 1e6 * together, 7e6 * model.launch, "us")
    rate = 2 * x.nbytes / card.seconds(lambda: y.copy_(x), 5)
    yield row("memory", rate / 1e9, model.bandwidth / 1e9, "GB/s")
    for factor, simulated in ((x, model.float32), (x.half(), model.float16)):
        rate = 2 * card.side**3 / card.seconds(lambda factor=factor: factor @ factor, 2)
        yield row(f"products in {factor.dtype}", rate / 1e12, simulated / 1e12, "TFLOP/s")
    for is_pinned, kind in enumerate(("pageable", "pinned")):
        host = torch.empty(x.shape, pin_memory=bool(is_pinned)).zero_()
        rate = x.nbytes / card.seconds(lambda host=host: y.copy_(host))
        yield row(f"bus, from {kind} memory", rate / 1e9, model.to_device[is_pinned] / 1e9, "GB/s")
        rate = x.nbytes / card.seconds(lambda host=host: host.copy_(y))
        yield row(f"bus, to {kind} memory", rate / 1e9, model.to_host[is_pinned] / 1e9, "GB/s")


def assertions(card: Card) -> Iterator[Row]:
    """Whether a wrong index is fatal. The process may not use the card afterwards."""
    x = torch.ones(3, device=card.device)
    failures = [_fails(lambda: x[(5 * x).long()].tolist()), _fails(lambda: x.sum().item())]
    yield "a wrong index is fatal", _verdict(all(failures), "the process goes on")


def capture(card: Card) -> Iterator[Row]:
    """Whether a wait breaks the capture of a graph. The process may not use the card afterwards."""

    def wait_inside() -> None:
        with torch.cuda.graph(torch.cuda.CUDAGraph()):
            torch.accelerator.synchronize()

    if card.device.type == "cuda":
        yield "no wait while a graph is captured", _verdict(_fails(wait_inside), "it is allowed")


def _fails(call: Callable[[], object]) -> bool:
    try:
        call()
    except (IndexError, RuntimeError):
        return True
    return False


PARTS = (waits, order, shared_memory, numerics, costs, assertions)


def verdicts(card: Card, parts: tuple[Callable[[Card], Iterator[Row]], ...]) -> dict[str, str]:
    """The rows of these parts. One that fails, as for a function that a Mac lacks, says why."""
    rows = {}
    for part in parts:
        try:
            for name, verdict in part(card):
                rows[name] = verdict
        except Exception as error:
            rows[part.__name__] = f"FAILED: {error!r}"
    return rows


def _in_own_process(
    rank: int, size: int, device: torch.device, parts: Any, side: int
) -> dict[str, str]:
    if device.type == "cuda":  # a kernel that leaves the GPU's memory and cores to the others
        return verdicts(Card(device, lambda: torch.cuda._sleep(100_000_000), side=side), parts)
    x = torch.ones(4096, 4096, device=device)
    repeats = max(1, round(0.05 / Card(device, lambda: None).seconds(lambda: x @ x)))
    return verdicts(Card(device, lambda: [(x @ x).shape for _ in range(repeats)], side=side), parts)


def report(device: torch.device, rows: dict[str, str]) -> str:
    """A block of Markdown for a bug report."""
    module = torch.get_device_module(device)
    name = module.get_device_name(0) if hasattr(module, "get_device_name") else device.type
    build = torch.version.cuda or torch.version.hip or "no CUDA"
    versions = f"thinwire {thinwire.__version__}, torch {torch.__version__} ({build})"
    lines = [f"{assumption:<40}{verdict}" for assumption, verdict in rows.items()]
    return "\n".join(["```text", f"{name}, {platform.platform()}", versions, *lines, "```"])


def print_assumptions(device: torch.device, is_large: bool = True) -> dict[str, Any]:
    """Measure and print part 8."""
    print("8. This card beside the simulated one of the tests:", flush=True)
    if device.type == "cpu":
        print("  NOT checked without a card")
        return {}
    print("  One check breaks an assertion on purpose, so the card's driver may print an error.")
    rows = {}
    side = 4096 if is_large else 128
    for parts in (PARTS, (capture,)):
        (result,) = run_processes(_in_own_process, 1, device, parts, side, deadline=170)
        rows |= result if isinstance(result, dict) else {"its process": f"FAILED: {result!r}"}
    print("  DIFFERS means that the tests assume something else, and not that a result is wrong.")
    print("  Please put this block into a bug report, above all if a line says DIFFERS or FAILED:")
    print(report(device, rows), flush=True)
    return {"assumptions": rows}
