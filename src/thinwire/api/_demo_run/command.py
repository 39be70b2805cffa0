"""The demo from its first line to its report."""

from __future__ import annotations

import re
import statistics
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

from thinwire._base.compiled import are_compiled
from thinwire._base.cores import num_cores
from thinwire._base.folders import claim_folder, place_files
from thinwire._base.installing import refuse_old_torch
from thinwire._base.system.shell import command_line
from thinwire.api._demo_run.link import Link
from thinwire.api._demo_run.report import write_report
from thinwire.api._demo_run.results import Demo, Row, extrapolate, wrapped
from thinwire.api._demo_run.setting import Setting, fit_setting
from thinwire.api._demo_run.training import Training, train_alone, train_on_two_hosts
from thinwire.api.demo import SCRIPT, Say
from thinwire.errors import InputError, ThinwireError

_TIMED_STEPS = 30

_DDP_EPOCHS = 2
"""DDP is stopped after so many epochs. The first includes its start, and the rest give its pace."""


def run_demo(
    seconds: float, out: Path | None, methods: Sequence[str], say: Say, *, is_uneven: bool = False
) -> Demo:
    """Train on one host, under DDP, under the default and under each named method. Blocks.

    Args:
        seconds: About how long one host trains. It decides the steps of all rows.
        out: The folder for the script and the report. None makes one in `runs`.
        methods: Further rows, as `thinwire run --method` takes them. With `ddp`, DDP isn't stopped.
        say: Prints a line.
        is_uneven: Whether the second host is slowed.

    Raises:
        InputError: A method is unknown, or the folder can't be written or has another script.
        ThinwireError: One of the first three trainings has failed.
    """
    refuse_old_torch("thinwire demo, unlike thinwire demo share,")
    _check_methods(methods)
    folder = claim_folder(out, "demo")
    _place_script(folder)
    _compile_kernels()
    if num_cores() < 2:
        say("This PC has one core, so two hosts can't be faster than one here.")
    say("Timing a few steps, to fit the training and the link to this PC.")
    setting = replace(_measure_setting(seconds, folder), is_uneven=is_uneven)
    say("\n".join(["", "What is imitated:", *wrapped(setting.imitated, "* ")]))

    named = [method for method in dict.fromkeys(methods) if method != "ddp"]
    total = 3 + len(named)
    say(f"\n1 of {total}: {SCRIPT} takes {setting.num_steps} steps on one host, under python")
    alone = _row_of_one_host(_training("one host", "python", setting, folder))

    training = _training("DDP", "ddp", setting, folder)
    if "ddp" not in methods:
        training = replace(training, num_epochs=_DDP_EPOCHS)
    say(f"\n2 of {total}: {training.num_steps} of these steps on two hosts, under DDP")
    ddp = _row_of_two_hosts(training, ["--method", "ddp"], setting)
    ddp = replace(ddp, extrapolated=extrapolate(ddp.measured, alone.measured))

    say(f"\n3 of {total}: all steps on two hosts, under thinwire run")
    default = _row_of_two_hosts(_training("thinwire", "thinwire", setting, folder), [], setting)

    rows = []
    failed = []
    for number, method in enumerate(named, 4):
        say(f"\n{number} of {total}: all steps on two hosts, under {method}")
        # Windows allows no colon in a file's name.
        training = _training(method, re.sub(r"[^\w.=]", "-", method), setting, folder)
        try:
            rows.append(_row_of_two_hosts(training, ["--method", method], setting))
        except ThinwireError as error:  # the other rows have taken minutes, and are still of use
            say(f"error: {error}")
            failed.append(method)

    demo = Demo(
        alone=alone,
        ddp=ddp,
        default=default,
        named=rows,
        failed=failed,
        setting=setting,
        folder=folder,
    )
    write_report(demo)
    return demo


def _check_methods(methods: Sequence[str]) -> None:
    """A mistake must show now, and not after the first three rows."""
    for method in methods:
        from thinwire.run._unedited.rank import check_method  # imports torch

        if check_method(method).name == "split":
            raise InputError(
                "--method split needs a language model of Transformers, and the demo has none. "
                "Name a method that `thinwire methods` lists"
            )


def _place_script(folder: Path) -> None:
    from thinwire.tasks.text import shipped_text  # imports torch

    script = Path(__file__).with_name("script.py").read_bytes()
    place_files(folder, {SCRIPT: script, "shakespeare.txt": shipped_text().encode()})


def _compile_kernels() -> None:
    """At the first start, compiling would else count as a part of a training's time."""
    if not are_compiled():
        from thinwire.compress._native import load_all

        load_all()


def _measure_setting(seconds: float, folder: Path) -> Setting:
    training = Training(
        label="timing", stem="python", folder=folder, epoch_steps=_TIMED_STEPS, num_epochs=1
    )
    losses = train_alone(training)
    times = [later.time - earlier.time for earlier, later in pairwise(losses.steps)]
    return fit_setting(seconds, statistics.median(times), losses.num_weights)


def _training(label: str, stem: str, setting: Setting, folder: Path) -> Training:
    return Training(label=label, stem=stem, folder=folder, epoch_steps=setting.epoch_steps)


def _row_of_one_host(training: Training) -> Row:
    losses = train_alone(training)
    command = command_line(["python", SCRIPT, *training.arguments])
    return Row(label=training.label, command=command, measured=losses.evaluations)


def _row_of_two_hosts(training: Training, options: Sequence[str], setting: Setting) -> Row:
    link = Link(setting.bandwidth)
    losses = train_on_two_hosts(training, options, link, setting.is_uneven)
    words = ["thinwire", "run", "--hosts", "2", *options, SCRIPT, *training.arguments]
    return Row(
        label=training.label,
        command=command_line(words),
        measured=losses.evaluations,
        size=link.to_first.size + link.to_joiner.size,
    )
