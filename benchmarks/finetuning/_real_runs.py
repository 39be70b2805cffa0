"""The single runs of real_models.py: a script on two hosts of one core each, in five ways."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from common._code import ROOT, compile_kernels, measured_code
from common._hosts import await_end, await_idle_cores, invitation_in
from common._quota import at_half_speed
from common._stored_rows import Row
from common.netns import Lab
from finetuning.finetune import FAST, OFFLINE, flags_of
from thinwire._base.allocator import variables_to_keep_memory

HERE = Path(__file__).resolve().parent
QUIET = {"HF_HUB_DISABLE_TELEMETRY": "1", "TORCHFT_USE_OTEL": "false"}
SCRIPTS = dict.fromkeys(("lora", "full", "scratch"), "_real_gpt2.py") | {
    "resnet": "_real_resnet.py"
}


class Run(NamedTuple):
    """One training.

    Args:
        model: "lora", "full", "scratch" or "resnet".
        way: "auto", "ddp", "torchft", "alone", or "apart" for two hosts that exchange nothing.
        steps: of each rank under DDP.
        batch: of each rank.
        seed: of the first weights and of the data's order.
        link: as tc writes it.
        delay: seconds one way.
        uneven: whether the second host has half of its core's time.
        held_out: the samples on which the saved model is evaluated.
        period: steps of torchft's rounds.
    """

    model: str
    way: str
    steps: int
    batch: int
    seed: int
    link: str = FAST
    delay: float = 0.0
    uneven: bool = False
    held_out: int = 0
    period: int = 0

    @property
    def has_thinwire(self) -> bool:
        return self.way == "auto"


def make(run: Run, data: Path, log: Path) -> Row:
    """Train on idle cores. The output goes to `log`, in a folder for this benchmark's files."""
    code = measured_code()
    source = ROOT / "src"
    compile_kernels(source)
    await_idle_cores()
    hosts = 1 if run.way == "alone" else 2
    with (
        tempfile.TemporaryDirectory() as name,
        Lab(hosts, run.link, delay=run.delay) as lab,
        log.open("w") as first_output,
        tempfile.TemporaryFile() as second_output,
        contextlib.ExitStack() as quota,
    ):
        folder, started = Path(name), []
        for host in range(hosts):
            home = folder / f"host{host}"
            home.mkdir()
            if host and run.has_thinwire:
                words = ["-m", "thinwire", "join", invitation_in(log, started[0]), "--yes"]
            else:
                shutil.copy(HERE / SCRIPTS[run.model], home / "train.py")
                words = _command(run, data)
            core = sorted(os.sched_getaffinity(0))[host]
            command = ["taskset", "-c", str(core), sys.executable, *words]
            output = second_output if host and run.has_thinwire else first_output
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            # The results keep all of thinwire's lines, with the settings that `auto` chose.
            env = _environment(run, host, lab) | {
                "THINWIRE_VERBOSE": "1",
                "PYTHONPATH": str(source),
            }
            started.append(lab.start_on(host, command, cwd=home, env=env, **streams))
        if run.uneven:  # from here on, so that the hosts begin together
            while "training begins" not in log.read_text() and started[0].poll() is None:
                time.sleep(0.05)
            quota.enter_context(at_half_speed(started[1].pid))
        await_end(started, log)
        # Under thinwire, the first host has fetched the joiner's file.
        files = sorted(folder.glob("host0/[01].json" if run.has_thinwire else "host*/[01].json"))
        ranks = [json.loads(file.read_text()) for file in files]
        sent = sum(lab.counters(host).sent for host in range(hosts))
    # The first host's lines, without the folder of this run.
    said = log.read_text().splitlines()
    told = [line for line in said if line.startswith("thinwire: ") and name not in line]
    return code | _figures(ranks) | {"sent": sent, "told": told}


def _command(run: Run, data: Path) -> list[str]:
    script = ["train.py", str(data.resolve()), f"--held-out={run.held_out}"]
    script += flags_of(out=".", steps=run.steps, batch=run.batch, seed=run.seed)
    if run.model != "resnet":
        script.append(f"--model={run.model}")
    if run.has_thinwire:
        return ["-m", "thinwire", "run", "--hosts", "2", *script]
    if run.model != "resnet" and run.way in ("ddp", "torchft"):
        return [str(HERE / "_real_peer.py"), str(run.period), *script]
    return script


def _environment(run: Run, host: int, lab: Lab) -> dict[str, str]:
    env = os.environ | OFFLINE | QUIET | variables_to_keep_memory()
    if run.way in ("ddp", "torchft"):
        env |= {"RANK": str(host), "WORLD_SIZE": "2", "LOCAL_RANK": "0", "GLOO_SOCKET_IFNAME": "e0"}
        env |= {"MASTER_ADDR": lab.address(0), "MASTER_PORT": "29511"}
    return env


def _figures(ranks: Sequence[dict[str, Any]]) -> Row:
    """The clock runs from the first batch to the saved model. "speeds" are each host's samples a
    second from 30 to 95 % of the time in which all train."""
    began = min(rank["batches"][0][0] for rank in ranks)
    first = max(rank["batches"][0][0] for rank in ranks)
    last = min(rank["batches"][-1][0] for rank in ranks)
    speeds = []
    for rank in ranks:
        steady = [x for x in rank["batches"] if 0.3 <= (x[0] - first) / (last - first) <= 0.95]
        samples = sum(size for _, size in steady[:-1])
        speeds.append(round(samples / (steady[-1][0] - steady[0][0]), 3))
    return {
        "seconds": round(max(rank["end"] for rank in ranks) - began, 2),
        "samples": [sum(size for _, size in rank["batches"]) for rank in ranks],
        "speeds": speeds,
        "tenth_batch": round(max(rank["batches"][9][0] for rank in ranks) - began, 2),
        **{name: round(ranks[0][name], 4) for name in ("loss", "accuracy") if name in ranks[0]},
    }
