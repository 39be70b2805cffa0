"""`thinwire doctor --share`: each way of `share` on this PC's devices, judged by `python`."""

from __future__ import annotations

import importlib.util
import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec
import torch

from thinwire._base.observing import one_line
from thinwire.api._doctor.needs import describe_pc
from thinwire.api._doctor.runs import Run, RunError, run_alone, run_shared
from thinwire.hosts._cards import Device, all_cards, read_devices
from thinwire.share._settings import BITS
from thinwire.share._transport import codec
from thinwire.units import format_size

WIDTH = 128
"""The model's width. Its activations then outweigh its weights, and a CPU still needs seconds."""

_ALLOWED_MEMORY = 1.05
_ALLOCATOR_SLACK = 2 * 10**6
"""CUDA's allocator may hand out a block that is 1 MB larger than a tensor, and counts all of it."""

_WHILE_WAITING = 0.1
"""A backward pass that waits keeps its inputs and activations while the next batch is loaded."""

_LEAST_SHARE = 0.25
"""What a joiner must compute of an equal share. The first step and checks aren't shared."""

_PAUSE = 0.3
"""The seconds by which the first host's pass is slowed, so that offloading pays."""

_SAMPLES_A_HOST = 8
"""Batch norm isn't split into fewer."""


@dataclass(frozen=True, kw_only=True)
class Case:
    """One way to share the script.

    Attributes:
        arguments: The script's arguments.
        bits: The value of `--bits`.
        way: How the run must divide its steps.
        transport: By default shared memory if this PC has two GPUs or none, and else TCP.
        allowed_error: The distance from the weights of `python`, as a part of their whole change.
        copies: The copies of the trained weights that the first host may add on its GPU.
    """

    arguments: str = ""
    bits: int = 32
    way: Literal["split", "alternating", "delayed", "offloaded"] = "split"
    transport: Literal["default", "TCP", "shared memory"] = "default"
    allowed_error: float = 1e-4
    copies: int = 2


CASES = {
    "split batch": Case(transport="shared memory"),
    "batch norm": Case(arguments="--batch-norm"),
    "float16": Case(arguments="--float16", allowed_error=1e-2),
    "alternating batches": Case(arguments="--accumulate 2 --steps 8", way="alternating"),
    "delayed gradients": Case(arguments="--adapters", way="delayed", copies=6),
    "offloading": Case(arguments="--batch 1 --steps 40", way="offloaded", transport="TCP"),
    "Trainer": Case(arguments="--trainer --adapters --accumulate 4 --batch 4"),
    "4 bits": Case(bits=4, transport="TCP", allowed_error=0.1, copies=5),
}


class Verdict(msgspec.Struct, frozen=True):
    """The outcome of one check. `details` are the lines that may explain a failure."""

    outcome: Literal["ok", "not checked", "FAILED"]
    text: str
    details: Sequence[str] = ()


class Checks(msgspec.Struct, frozen=True):
    """The lines that describe this PC, and each check's verdict."""

    pc: list[str]
    verdicts: dict[str, Verdict]

    @property
    def exit_code(self) -> int:
        """1 if a check has failed, else 0."""
        return int(any(verdict.outcome == "FAILED" for verdict in self.verdicts.values()))


def check_share(say: Callable[[str], object], width: int = WIDTH) -> Checks:
    """Run all checks, and meanwhile print a block of Markdown for a bug report. Blocks."""
    say("A small model now trains under python and in each way of share. That takes a few minutes.")
    gpus = all_cards()
    checks = Checks(describe_pc(gpus)[0], {})
    say("\n".join(["```text", *checks.pc, ""]))
    folder = Path(tempfile.mkdtemp(prefix="thinwire-doctor-"))
    try:
        for name, verdict in _verdicts(gpus, folder, width):
            checks.verdicts[name] = verdict
            say("\n    ".join([f"{name:<22}{verdict.outcome}: {verdict.text}", *verdict.details]))
    finally:
        say("```")
        if not checks.exit_code:
            shutil.rmtree(folder, ignore_errors=True)
    if checks.exit_code:
        say(f"A check has failed. Please put this block into a bug report. Logs are in {folder}")
    else:
        say("No check has failed." + ("" if gpus else " Without a GPU, only the CPU was checked."))
    return checks


def _verdicts(gpus: Sequence[Device], folder: Path, width: int) -> Iterator[tuple[str, Verdict]]:
    for gpu in gpus:
        yield f"quantizing on {gpu.name}", judge_codecs(torch.device(gpu.name))
    trainings = _Trainings(gpus, folder, width)
    for name, case in CASES.items():
        try:
            yield name, trainings.check(name, case)
        except RunError as error:
            reason, *lines = str(error).splitlines()
            yield name, Verdict("FAILED", reason, lines)


class _Trainings:
    """Puts each case on this PC's devices. Cases with equal arguments share a run of `python`."""

    def __init__(self, gpus: Sequence[Device], folder: Path, width: int):
        self._gpus = gpus
        self._folder = folder
        self._width = width
        self._references: dict[tuple[str, ...], Run] = {}

    def check(self, name: str, case: Case) -> Verdict:
        if obstacle := self._obstacle(case):
            return Verdict("not checked", obstacle)
        folder = self._folder / name.replace(" ", "-")
        devices = self._devices(case)
        batch = _SAMPLES_A_HOST * len(devices)
        arguments = f"--width {self._width} --batch {batch} {case.arguments}".split()
        try:
            shared = self._shared(folder / "share", arguments, case, devices)
        except RunError:
            self._reference(folder / "python", arguments, devices[0])  # it may fail as well
            raise
        if case.way == "delayed" and shared.empty_step is not None:
            arguments += ["--delay-from", str(shared.empty_step)]
        alone = self._reference(folder / "python", arguments, devices[0])
        return judge(case, shared, alone, len(devices))

    def _obstacle(self, case: Case) -> str:
        frameworks = ("transformers", "accelerate")
        if "--trainer" in case.arguments and not all(map(importlib.util.find_spec, frameworks)):
            return "it needs transformers and accelerate"
        has_cuda = any(gpu.name.startswith("cuda") for gpu in self._gpus)
        if "--float16" in case.arguments and not has_cuda:
            return "it needs a GPU with CUDA or ROCm"
        return ""

    def _devices(self, case: Case) -> Sequence[Device]:
        """One case uses every GPU. An only GPU is its own joiner, except in shared memory."""
        cpus = read_devices("cpu,cpu")
        if len(self._gpus) == 1:
            return [self._gpus[0], cpus[1] if case.transport == "shared memory" else self._gpus[0]]
        devices = self._gpus or cpus
        return devices if case.transport == "shared memory" else devices[:2]

    def _shared(
        self, folder: Path, arguments: Sequence[str], case: Case, devices: Sequence[Device]
    ) -> Run:
        options = ["--bits", str(case.bits), "--hosts", str(len(devices))]
        variables = {}
        if case.way == "offloaded":
            variables["DOCTOR_PAUSE"] = str(_PAUSE)
        else:
            options += ["--parts", ":".join("1" * len(devices))]
        if case.way == "delayed":
            options.append("--delay")
        first, second = devices[:2]
        if case.transport == "TCP" or first == second:
            return run_shared(folder, arguments, options, variables | first.variables, second)
        names = ",".join("cpu" if device.card is None else device.name for device in devices)
        return run_shared(folder, arguments, [*options, "--devices", names], variables, None)

    def _reference(self, folder: Path, arguments: Sequence[str], device: Device) -> Run:
        key = tuple(arguments)
        if key not in self._references:
            try:
                self._references[key] = run_alone(folder, arguments, device)
            except RunError as error:
                raise RunError(f"under plain python, without thinwire, {error}") from None
        return self._references[key]


def judge(case: Case, shared: Run, alone: Run, num_hosts: int) -> Verdict:
    """Compare a shared training with that of `python`."""
    error = float((shared.change - alone.change).norm() / alone.change.norm())
    figures = (
        f"weights {error:.0e} from python's, joiners computed {100 * sum(shared.shares):.0f} %"
    )
    if alone.peak:
        figures += f", peak {format_size(shared.peak)} (python: {format_size(alone.peak)})"
    allowed_peak = _ALLOWED_MEMORY * alone.peak + case.copies * alone.change.nbytes
    allowed_peak += _ALLOCATOR_SLACK
    if case.way != "split":
        allowed_peak += _WHILE_WAITING * alone.peak + alone.workspace  # that pass has a thread
    have_all_worked = sum(x >= _LEAST_SHARE / num_hosts for x in shared.shares) == num_hosts - 1
    output = "\n".join(shared.lines)
    is_alternating = "take alternating batches of" in output
    problems = {
        "the weights aren't those of python": not error <= case.allowed_error,  # or are NaN
        "it needs too much memory": shared.peak > allowed_peak,
        "a joiner did too little": not have_all_worked and case.way != "offloaded",
        "batches didn't alternate": case.way == "alternating" and not is_alternating,
        "no gradient was delayed": case.way == "delayed" and shared.empty_step is None,
        "there is no shared memory": "no shared memory" in output,
        "thinwire has survived an error": bool(shared.errors),
    }
    if failures := [problem for problem, is_present in problems.items() if is_present]:
        traceback = shared.errors[0].splitlines() if shared.errors else []
        return Verdict("FAILED", "; ".join(failures), [figures, *shared.lines, *traceback])
    if case.way == "offloaded" and "computes each batch of" not in output:  # no option forces it
        return Verdict("not checked", "share didn't choose it, as may happen on a busy PC")
    return Verdict("ok", figures)


def judge_codecs(device: torch.device) -> Verdict:
    """Compare a device's quantization with the CPU's, at each number of bits."""
    all_bits = [bits for bits in BITS if bits < 32]
    try:
        failures = [f"in {n} bits, {text}" for n in all_bits for text in _codec_problems(device, n)]
    except RuntimeError as error:
        failures = [one_line(error)]
    if failures:
        return Verdict("FAILED", "; ".join(failures))
    return Verdict("ok", f"as on a CPU, in {', '.join(map(str, all_bits))} bits")


def _codec_problems(device: torch.device, bits: int) -> list[str]:
    noise = torch.randn(1024, codec.BLOCK, generator=torch.Generator().manual_seed(0))
    scales = torch.logspace(-12, 4, len(noise))[:, None]
    values = (noise * scales).flatten()

    def size(error: torch.Tensor) -> float:
        return float((error.view_as(noise) / scales).norm() / noise.norm())

    left_on_cpu = values.clone()
    codec.encode(left_on_cpu, bits)
    left = values.to(device, copy=True)
    buffers = codec.encode(left, bits)
    decoded = codec.decode(buffers, bits).cpu()
    decoded_on_cpu = codec.decode([buffer.cpu() for buffer in buffers], bits)
    is_absent = {
        "the codes aren't on the GPU": all(buffer.device == left.device for buffer in buffers),
        "a CPU decodes other values": torch.equal(decoded, decoded_on_cpu),
        "it is coarser than on a CPU": size(values - decoded) <= 1.01 * size(left_on_cpu),
        "the rounding error is lost": size(values - decoded - left.cpu()) <= 1e-6,
    }
    return [problem for problem, absent in is_absent.items() if not absent]
