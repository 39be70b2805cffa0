"""The single runs of finetune_whole.py: each on hosts of its own, and made only once."""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import json
import math
import os
import re
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from pydoc_data.topics import topics
from statistics import median
from typing import Any, NamedTuple

from common._stored_rows import Row, StoredRows
from common.netns import Lab, awake
from finetuning.finetune import DELAY, FAST, OFFLINE, flags_of
from thinwire.report import read_record

HERE = Path(__file__).resolve().parent
HOOKS = ("bf16", "powersgd")
"""The peers whose period is a number of accumulated batches."""

_DEADLINE = 3600.0
"""Seconds for one run."""


class Size(NamedTuple):
    """Of the model and its trainings. Steps are those of each of two hosts."""

    layers: int
    width: int
    pretraining: int
    steps: int
    held_out: int


class Run(NamedTuple):
    """One training by the script.

    Args:
        way: "alone", "auto", "ddp" or a peer.
        lora: the adapters' rank; 0 trains all weights.
        batches: that each host trains on.
        rate: the peak learning rate.
        seed: of the adapters and the data's order.
        period: batches between a peer's exchanges.
        own: further settings of a peer, for `_whole_host.py`. "auto" may have another `method`;
            `paces`, the seconds of each host's step with commas between; and `flops`, with which a
            step takes a second, if the run is to be simulated. "alone" may have 2 `copies`, which
            train side by side and exchange nothing.
        link: as tc writes it. A run with a link is timed, and "alone" takes any.
        slowdown: of the second host.
        stop: the optimizer step after which the run is cut short; 0 for none.
        trained: whether the base model is pretrained. Timing alone doesn't need that.
        label: tells runs of `auto` by different versions of thinwire apart.
    """

    way: str
    lora: int
    batches: int
    rate: float
    seed: int = 0
    period: int = 1
    own: tuple[tuple[str, Any], ...] = ()
    link: str = ""
    slowdown: float = 1.0
    stop: int = 0
    trained: bool = True
    label: str = ""

    @property
    def accumulate(self) -> int:
        return self.period if self.way in HOOKS else 1

    @property
    def paces(self) -> list[float]:
        return [float(pace) for pace in dict(self.own).get("paces", "").split(",") if pace]

    @property
    def simulated(self) -> bool:
        return "flops" in dict(self.own)

    @property
    def method(self) -> str:
        return dict(self.own).get("method", "auto")


class NotYetError(Exception):
    """A run is needed that belongs to a stage which wasn't asked for."""


class Runs:
    """Gives the result of a run: from --out, or by making it."""

    def __init__(self, options: argparse.Namespace, size: Size):
        self._options, self._size, self._rows = options, size, StoredRows(options.out)
        self._prose = "\n".join(topics[name] for name in sorted(topics)).encode()
        texts = hashlib.sha256(options.text.read_bytes() + self._prose).hexdigest()[:12]
        self._common = {"texts": texts, **size._asdict()}

    def get(self, run: Run, stage: str) -> Row:
        """Raises NotYetError where that needs a run in a stage that wasn't asked for."""
        settings = self._common | run._asdict() | {"own": dict(run.own)}
        if stage not in self._options.stages and self._rows.find(settings) is None:
            raise NotYetError(stage)
        return self._rows.get(settings, lambda: self._make(run))

    def loss(self, run: Run, stage: str) -> float:
        """The final held-out loss; infinite if the training has diverged."""
        loss = self.get(run, stage)["loss"]
        return loss if math.isfinite(loss) else math.inf

    @property
    def hours(self) -> float:
        """Processor time of all stored runs."""
        out = self._options.out
        lines = out.read_text().splitlines() if out.exists() else []
        return sum(json.loads(line)["result"]["cpu"] for line in lines if line.strip()) / 3600

    def _make(self, run: Run) -> Row:
        if self.hours > self._options.hours:
            sys.exit(f"the runs in --out have taken {self.hours:.1f} CPU-hours: raise --hours")
        base = self._base(run.trained)
        waits = bool(run.link) and not (self._options.quick or run.simulated)
        if waits:
            _await_idle_cores()
        with tempfile.TemporaryDirectory() as name, awake() if waits else contextlib.nullcontext():
            result = self._train(run, Path(name), self._options.text.read_bytes(), base)
        print(run, f"loss {result['loss']:.4f}, {result['seconds']:.1f} s", file=sys.stderr)
        return result

    def _base(self, trained: bool) -> Path:
        """The folder of a GPT-2 for bytes, pretrained on Python's manual or else random."""
        size, work = self._size, self._options.work
        steps = size.pretraining * trained
        folder = work / f"{size.layers}x{size.width}-{steps}-{self._common['texts']}"
        if folder.exists():
            return folder
        work.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=work) as name:
            made = Path(name).resolve() / "first" / "model"
            if steps:
                run = Run("alone", 0, steps, 2e-3)
                self._train(run, Path(name).resolve(), self._prose, self._base(False))
                for checkpoint in made.glob("checkpoint-*"):
                    shutil.rmtree(checkpoint)
            else:
                _save_random_model(size, made)
            made.rename(folder)
        return folder

    def _train(self, run: Run, folder: Path, text: bytes, base: Path) -> Row:
        first = folder / "first"
        shutil.copytree(base, first / "base")
        shutil.copy(HERE / "_whole_script.py", first / "train.py")
        (first / "book.txt").write_bytes(text)
        (folder / "sitecustomize.py").write_text(
            "from finetuning._whole_host import install\ninstall()\n"
        )
        script = ["train.py", "book.txt", "--base", "base", f"--held-out={self._size.held_out}"]
        script += flags_of(lora=run.lora, rate=run.rate, seed=run.seed, accumulate=run.accumulate)
        script += flags_of(steps=run.batches // run.accumulate)
        if run.simulated:
            return _simulate(run, script, first)
        told = run._asdict() | dict(run.own) | {"folder": str(folder), "timed": bool(run.link)}
        told |= {"paces": run.paces}
        path = [str(folder), str(HERE.parent), *filter(None, [os.environ.get("PYTHONPATH")])]
        env = os.environ | OFFLINE | _QUIET
        env |= {"WHOLE": json.dumps(told), "PYTHONPATH": os.pathsep.join(path)}
        log, before = folder / "log", _cpu_seconds()
        hosts = 1 if run.way == "alone" else len(run.paces) or 2
        delay = DELAY * (bool(run.link) and hosts > 1)
        with Lab(hosts, run.link or FAST, delay=delay) as lab, log.open("a") as output:

            def start(host: int, words: Sequence[str], cwd: Path, **more: str) -> Any:
                streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
                command = [sys.executable, *words]
                return lab.start_on(host, command, cwd=cwd, env=env | more, **streams)

            if run.way == "auto":
                flags = flags_of(hosts=hosts) + flags_of(method=run.method) * (run.method != "auto")
                started = [start(0, ["-m", "thinwire", "run", *flags, *script], first)]
                join = ["-m", "thinwire", "join", _invitation(log, started[0]), "--yes"]
                for host in range(1, hosts):
                    started.append(start(host, join, Path(tempfile.mkdtemp(dir=folder))))
            elif run.way == "alone":
                for copy in range(1, told.get("copies", 1)):  # these end with the lab
                    start(0, script, shutil.copytree(first, folder / str(copy)), COPY=str(copy))
                started = [start(0, script, first)]
            else:
                place = {"WORLD_SIZE": "2", "LOCAL_RANK": "0", "GLOO_SOCKET_IFNAME": "e0"}
                place |= {"MASTER_ADDR": lab.address(0), "MASTER_PORT": "29511"}
                started = [start(rank, script, first, RANK=str(rank), **place) for rank in (0, 1)]
            _await_end(started, log)
        result = json.loads((folder / "result.json").read_text())
        ends = result.pop("ends")
        said = [line for line in log.read_text().splitlines() if re.match(_CHOICE, line)]
        result |= {"ends": ends if run.stop else [ends[0]], "told": list(dict.fromkeys(said))}
        result |= _profile(ends) if run.link else {}
        return result | {"cpu": round(_cpu_seconds() - before, 1)}


_QUIET = {"HF_HUB_DISABLE_TELEMETRY": "1", "TORCHFT_USE_OTEL": "false"}
_CHOICE = "(thinwire: )?(auto|after step|the ranks drift)"


def _simulate(run: Run, script: Sequence[str], folder: Path) -> Row:
    """By `thinwire compare`. Its clock runs from the first step to the last exchange."""
    lines = ["schema = 1", 'name = "hosts"', f'latency = "{DELAY} s"']
    for host, pace in enumerate(run.paces):
        lines += ["[[nodes]]", f'name = "host{host}"', f'link = "{run.link}/s"']
        lines += [f'flops = "{dict(run.own)["flops"] / pace:.0f} FLOP/s"', 'memory_rate = "8 GB/s"']
    (folder / "hosts.toml").write_text("\n".join(lines))
    command = [sys.executable, "-m", "thinwire", "compare", "hosts.toml", script[0]]
    command += [*flags_of(methods=run.method, out="compared"), "--", *script[1:]]
    before, env = _cpu_seconds(), os.environ | OFFLINE | _QUIET
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"a simulation has failed:\n{done.stdout}{done.stderr}")
    (record,) = read_record(folder / "compared").runs
    told = [note.text for note in record.notes if re.match(_CHOICE, note.text)]
    last, cpu = record.evals[-1], round(_cpu_seconds() - before, 1)
    return {"loss": last.loss, "seconds": last.time, "told": list(dict.fromkeys(told)), "cpu": cpu}


def _profile(ends: Sequence[float]) -> Row:
    """The first host's median step, and by their number the steps that took half a second more."""
    times = [after - before for before, after in pairwise(ends)]
    usual = median(times)
    long = {step: round(x, 2) for step, x in enumerate(times, start=2) if x > usual + 0.5}
    return {"step": round(usual, 4), "long_steps": long}


def _save_random_model(size: Size, folder: Path) -> None:
    from transformers import GPT2Config, GPT2LMHeadModel, set_seed

    shape = {"n_layer": size.layers, "n_embd": size.width, "n_head": 4, "n_positions": 64}
    plain = dict.fromkeys(["resid_pdrop", "embd_pdrop", "attn_pdrop"], 0.0)
    tokens = {"vocab_size": 256, "bos_token_id": 0, "eos_token_id": 0}
    set_seed(0)
    config = GPT2Config(**shape, **plain, **tokens, activation_function="gelu", use_cache=False)
    GPT2LMHeadModel(config).save_pretrained(folder)


def _invitation(log: Path, first: subprocess.Popen[Any]) -> str:
    until = time.monotonic() + _DEADLINE
    while not (match := re.search(r"thinwire join (\S+)\n", log.read_text())):
        if first.poll() is not None or time.monotonic() > until:
            sys.exit(f"the first host has printed no invitation:\n{log.read_text()}")
        time.sleep(0.2)
    return match[1]


def _await_end(hosts: Sequence[subprocess.Popen[Any]], log: Path) -> None:
    until = time.monotonic() + _DEADLINE
    while (codes := [host.poll() for host in hosts]) != [0] * len(hosts):
        if any(codes) or time.monotonic() > until:
            sys.exit(f"a run has failed or hangs, with exit codes {codes}:\n{log.read_text()}")
        time.sleep(0.5)


def _cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _await_idle_cores() -> None:
    """Wait until the two cores of the hosts have been nine tenths idle for two seconds."""
    cores = [f"cpu{core}" for core in sorted(os.sched_getaffinity(0))[:2]]
    if len(cores) < 2:
        sys.exit("timing needs two cores")

    def idle() -> float:
        rows = (line.split() for line in Path("/proc/stat").read_text().splitlines())
        return sum(int(row[4]) for row in rows if row[0] in cores) / os.sysconf("SC_CLK_TCK")

    for attempt in range(round(_DEADLINE / 2)):
        before = idle()
        time.sleep(2)
        if idle() - before > 0.9 * 2 * len(cores):
            return
        if attempt == 2:
            print("waiting until the cores are idle", file=sys.stderr)
    sys.exit("the cores have been busy for an hour, so nothing can be timed")
