"""`thinwire demo share`: one script under `python` and under `share --devices`, by the clock."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from thinwire._base.allocator import variables_to_keep_memory
from thinwire._base.cores import num_cores
from thinwire._base.folders import claim_folder, place_files
from thinwire._base.system.processes import ProcessTree
from thinwire._base.system.shell import command_line
from thinwire._base.system.signals import describe_exit
from thinwire.errors import ThinwireError
from thinwire.hosts._cards import Device, all_cards, unused_gpu_line
from thinwire.units import format_time

SCRIPT = "train.py"

_ROWS_A_CORE = 512
_ROWS_A_CARD = 768
"""A step then takes some tenths of a second, and 2 GB of a card's memory."""

_CPUS = "cpu,cpu"

_SHOWN = ("step ", "thinwire: ")
"""The beginnings of the lines that are passed on. An invitation would be of no use."""

Say = Callable[[str], None]


@dataclass(frozen=True, kw_only=True)
class Run:
    """One command of the demo.

    Args:
        command: As a user would type it in the script's folder.
        seconds: From the command's start to its end.
        test_loss: The trained network's loss on new images.
        losses: Each step's seconds since the command's start, and its loss.
    """

    command: str
    seconds: float
    test_loss: float
    losses: list[tuple[float, float]]


@dataclass(frozen=True, kw_only=True)
class Demo:
    """Both runs, what they have computed on, and the folder with the script and the report."""

    alone: Run
    shared: Run
    setting: str
    folder: Path

    @property
    def gain(self) -> float:
        """The time of `python` over that of `share`."""
        return self.alone.seconds / self.shared.seconds

    @property
    def loss_difference(self) -> float:
        """As a fraction of the test loss of `python`."""
        return abs(self.shared.test_loss / self.alone.test_loss - 1)

    @property
    def verdict(self) -> str:
        """The result in a sentence or two."""
        losses = f"test losses differ by {100 * self.loss_difference:.3f} %"
        if self.gain >= 1.05:
            return f"share finished {self.gain:.2f}× sooner, and the {losses}."
        outcome = "saved no time"
        if self.gain <= 0.95:
            outcome = f"was {100 * (1 / self.gain - 1):.0f} % slower"
        return (
            f"share {outcome} here, and the {losses}. It helps only in a run of many seconds, "
            "and with a second device that no other program keeps busy."
        )

    @property
    def summary(self) -> str:
        """The closing lines of the command."""
        runs = {"python": self.alone, "thinwire share": self.shared}
        rows = [
            f"{name:<16}{run.seconds:6.1f} s   test loss {run.test_loss:.6f}"
            for name, run in runs.items()
        ]
        return "\n".join(
            [
                *rows,
                self.verdict,
                "",
                f"report: {self.folder / 'report.html'}",
                f"script: {self.folder / SCRIPT}",
                "For your own script, put one of these in place of `python`:",
                "  thinwire share --devices all train.py   with all GPUs of this PC",
                "  thinwire share train.py                 and its `join` line on other PCs",
                "`thinwire demo` shows `run`, which is for a DDP script on a slow link.",
            ]
        )


@dataclass(frozen=True, kw_only=True)
class _Setting:
    """The value of `--devices`, the variables that give `python` the first one, and the batch."""

    devices: str
    alone: dict[str, str]
    shared: dict[str, str]
    batch: int
    description: str


def run_demo(seconds: float, out: Path | None, say: Say) -> Demo:
    """Train with `python` for so many seconds, then share the same steps. Blocks.

    Args:
        seconds: How long `python` trains. It decides the steps, so any PC takes about as long.
        out: The folder for the script and the report. None makes one in `runs`.
        say: Prints a line.

    Raises:
        InputError: The folder can't be written, or has a script already.
        ThinwireError: A run has failed.
    """
    folder = claim_folder(out, "demo")
    place_files(folder, {SCRIPT: Path(__file__).with_name("_demo_script.py").read_bytes()})
    setting = _choose_setting()
    say(setting.description)
    script = [SCRIPT, "--batch", str(setting.batch)]
    say(f"\n1 of 2: {SCRIPT} trains under python for {format_time(seconds)}")
    limits = ["--steps", "1000000", "--seconds", f"{seconds:g}"]
    # On a CPU, `share` keeps freed memory. That would else pass for a part of the speed-up.
    allocator = variables_to_keep_memory() if setting.devices == _CPUS else {}
    alone = _run("python", [], [*script, *limits], setting.alone | allocator, folder, say)
    steps = len(alone.losses)
    say(f"\n2 of 2: the same {steps} steps under thinwire share --devices {setting.devices}")
    # No other PC is to join, and so no firewall asks.
    options = ["--devices", setting.devices, "--listen", "127.0.0.1:0", "--out", "share"]
    words = [*options, *script, "--steps", str(steps)]
    shared = _run("share", ["-m", "thinwire", "share"], words, setting.shared, folder, say)
    demo = Demo(alone=alone, shared=shared, setting=setting.description, folder=folder)
    _write_report(demo)
    return demo


def _choose_setting() -> _Setting:
    cards = all_cards()
    if len(cards) > 1:
        first, second = cards[:2]
        return _Setting(
            devices=f"{first.name},{second.name}",
            alone=first.variables,
            shared={},
            batch=_ROWS_A_CARD,
            description=f"python gets {first.description}, and share adds {second.description}.",
        )
    cores = num_cores()
    half = Device(name="cpu", threads=max(1, cores // 2))
    description = (
        f"Without two GPUs, each half of the {cores} cores stands for a PC: python gets "
        "one half, and share gets both. On one PC, python needs no thinwire to use all cores."
    )
    if cores < 2:
        description = "With one core and without two GPUs, share can save little or no time."
    if not cards and (line := unused_gpu_line()):
        description = f"{line}.\n{description}"
    return _Setting(
        devices=_CPUS,
        alone=half.variables,
        shared=half.variables,
        batch=_ROWS_A_CORE * half.threads,
        description=description,
    )


def _run(
    name: str,
    launcher: Sequence[str],
    words: Sequence[str],
    variables: Mapping[str, str],
    folder: Path,
    say: Say,
) -> Run:
    words = [*words, "--out", f"{name}-losses.json"]
    command = command_line([*(launcher[1:] or ["python"]), *words])
    output = []
    began = time.time()
    with ProcessTree(
        [sys.executable, *launcher, *words],
        env={**os.environ, **variables, "PYTHONIOENCODING": "utf-8"},
        cwd=folder,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    ) as tree:
        assert tree.process.stdout is not None
        with tree.process.stdout as lines:
            for line in lines:
                output.append(text := line.decode(errors="replace").rstrip())
                if text.startswith(_SHOWN) and not text.startswith("thinwire: report"):
                    say(f"  {text}")
        code = tree.process.wait()
        seconds = round(time.time() - began, 1)  # as printed, so that a reader gets our quotient
    if code:
        raise ThinwireError("\n".join([f"{command} {describe_exit(code)}:", *output[-20:]]))
    record = json.loads((folder / words[-1]).read_bytes())
    losses = [(step["time"] - began, step["loss"]) for step in record["steps"]]
    return Run(command=command, seconds=seconds, test_loss=record["test_loss"], losses=losses)


def _write_report(demo: Demo) -> None:
    from thinwire.report import svg
    from thinwire.report.charts import Axis, chart_pair, loss_axis, stacked_pair
    from thinwire.report.curves import Curve
    from thinwire.report.pages import fill
    from thinwire.share._record import RECORD, SharedRun

    runs = {"python": demo.alone, "thinwire share": demo.shared}
    by_time = [
        Curve.through(name, [(at, step) for step, (at, _) in enumerate(run.losses, 1)])
        for name, run in runs.items()
    ]
    by_step = [
        Curve.through(name, [(step, loss) for step, (_, loss) in enumerate(run.losses, 1)])
        for name, run in runs.items()
    ]
    longest = max(run.seconds for run in runs.values())
    clock = Axis(title="time since the command", high=longest, words=format_time)
    steps = Axis(title="step", high=len(demo.alone.losses), words="{:g}".format)
    losses = loss_axis([curve.mean for curve in by_step], None)
    record = msgspec.json.decode((demo.folder / "share" / RECORD).read_bytes(), type=SharedRun)
    shares = []
    if record.stretches:
        name = "Each device's share of the work"
        shares = stacked_pair(record.edges, record.stretches, clock, (190, 170), name=name)
    page = fill(
        "demo.html",
        verdict=demo.verdict,
        setting=demo.setting,
        facts={name: f"{x.seconds:.1f} s, test loss {x.test_loss:.6f}" for name, x in runs.items()},
        by_time=chart_pair(by_time, None, clock, steps, (300, 240), name="Steps over time"),
        by_step=chart_pair(by_step, None, steps, losses, (300, 240), name="Loss by step"),
        legend={name: svg.swatch(style) for style, name in enumerate(runs)},
        shares=shares,
        devices={host: svg.patch(style) for style, host in enumerate(record.hosts)},
        commands={name: run.command for name, run in runs.items()},
    )
    (demo.folder / "report.html").write_text(page, encoding="utf-8")
