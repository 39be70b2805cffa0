"""Users' scripts under `thinwire serve` and `join`. Needs Linux and two idle cores.

    python benchmarks/serving/join.py faults TEXT [flags of the example]
    python benchmarks/serving/join.py speed

faults (needs root): examples/finetune_lora.py on a server and two workers in network namespaces,
with TLS at 20 Mbit/s. The workers accept no connection. It runs once quietly, and once while a
worker is killed twice and the server once. A digest of each change is saved with the model's state.

speed: examples/train_text.py. The fast worker shares its core with the server, the slow one with a
busy loop. The ideal is the sum of both running the script alone under the same shares.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import runpy
import subprocess
import sys
import time
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common import netns
from common._spread import spread
from serving._serve_lab import FORK, KEYS, Lab
from serving.serve_speed import count, rates
from thinwire._base.flat import digest
from thinwire._base.forks import load_compiler
from thinwire.cli.main import main as thinwire
from thinwire.run.serve import rounds
from thinwire.run.serve.link import Link
from thinwire.tasks.text import Text
from thinwire.wire._invitations.address import DEFAULT_PORT
from thinwire.wire.keys import new_keys

EXAMPLES = Path(__file__).parents[2] / "examples"
LORA, TEXT = str(EXAMPLES / "finetune_lora.py"), str(EXAMPLES / "train_text.py")
KILLS = ((0.1, 2), (0.35, 0), (0.6, 2))
"""Share of the run, and host; 0 is the server."""
PROGRESS, OUTAGE = FORK.RawValue("q"), FORK.RawValue("b")
WAITS = FORK.RawArray("d", 2)
"""The longest exchange of the worker that stays: with the server up, and across its restart."""


def command(*words: object) -> None:
    sys.argv = ["thinwire", *map(str, words)]
    thinwire()


def audit(host: int) -> None:
    rule: Any = rounds.RoundsRule
    add, exchange = rule.commit, Link.commit

    def noting(self: Any, worker: int, message: Any) -> Any:
        self.changes = [*self.changes, (digest(message.tensors[0]), message.samples)]
        PROGRESS.value = sum(samples for _, samples in self.changes)
        return add(self, worker, message)

    def timed(*args: Any) -> Any:
        began = time.monotonic()
        reply = exchange(*args)
        WAITS[OUTAGE.value] = max(WAITS[OUTAGE.value], time.monotonic() - began)
        OUTAGE.value = 0
        return reply

    rule.commit, rule.changes, rule.saved = noting, [], (*rule.saved, "changes")
    if host == 1:
        Link.commit = timed


def fine_tune(asked: argparse.Namespace, flags: list[str], kills: Any, tester: Any) -> list[Any]:
    PROGRESS.value, WAITS[:] = 0, [0, 0]
    with netns.Lab(3, "20mbit") as net, Lab() as lab:
        server_key, worker_key = new_keys(lab.folder / "keys")
        method = f"--set=method.deadline={asked.deadline}"
        serve = "serve", "--listen", net.address(0), "--keys", server_key, "--out=run", method
        for host in (1, 2):  # TCP gets out only to the server's port
            for rule in ("ipproto tcp prohibit", f"ipproto tcp dport {DEFAULT_PORT} lookup main"):
                words = ["ip", "-n", net._name(host), "rule", "add", "iif", "lo", *rule.split()]
                subprocess.run(words, check=True)

        def be(host: int) -> None:
            assert not ctypes.CDLL(None).setns(os.open(f"/run/netns/{net._name(host)}", 0), 0)
            os.chdir(lab.folder)
            for stream in (1, 2):
                os.dup2(os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), stream)
            audit(host)
            join = "join", net.address(0), "--keys", worker_key
            words = join if host else (*serve, "--wait-for=2")
            command(*words, LORA, *flags, f"--output_dir=adapter{host}")

        def start(host: int) -> BaseProcess:
            return lab.fork(be, host, core=host - 1 if host else None)

        hosts, began, left = [start(host) for host in range(3)], time.monotonic(), list(kills)
        while hosts[0].is_alive() and not any(each.exitcode for each in hosts):
            time.sleep(0.05)
            if left and PROGRESS.value >= left[0][0] * asked.steps:
                time.sleep(asked.deadline / 3)
                _, host = left.pop(0)
                OUTAGE.value |= not host
                hosts[host].kill()
                hosts[host].join()
                hosts[host] = start(host)
        seconds = time.monotonic() - began
        print((lab.folder / "log").read_text(), file=sys.stderr)
        assert hosts[0].exitcode == 0 == len(left)
        state = torch.load(lab.folder / "run/state.pt")
        changes = state["rule"]["changes"]
        assert sum(samples for _, samples in changes) == state["center"]["samples"]
        tester.model.load_adapter(lab.folder / "adapter0", "default")
        counts = state["center"]["samples"], len(changes), len(changes) - len(set(changes))
        return [tester.evaluate()["eval_loss"], *counts, *WAITS, seconds]


def faults(asked: argparse.Namespace, flags: list[str]) -> None:
    if reason := netns.why_not() or ("" if flags else "give a text file"):
        sys.exit(reason)
    from huggingface_hub import constants

    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    flags = [os.path.abspath(flags[0]), f"--max_steps={asked.steps}", "--eval_strategy=no",
             "--disable_tqdm=true", *flags[1:]]  # fmt: skip
    example = runpy.run_path(LORA)
    with Lab() as lab:
        tester = example["build"](*example["parse"]([*flags, f"--output_dir={lab.folder}"]))
        tester.callback_handler.callbacks.clear()
        os.environ["HF_HUB_OFFLINE"], constants.HF_HUB_OFFLINE = "1", True  # hosts read the cache
        first = tester.evaluate()["eval_loss"]
        quiet, faulty = (fine_tune(asked, flags, kills, tester) for kills in ((), KILLS))
    rows = (f"held-out loss, from {first:.4g}", "samples", "changes in the model", "of them twice",
            f"the other worker's longest exchange, s (deadline: {asked.deadline:g})",
            "the same across the server's restart", "seconds")  # fmt: skip
    print("| | quiet | with faults |\n|---|---|---|")
    for name, a, b in zip(rows, quiet, faulty, strict=True):
        print(f"| {name} | {a:.4g} | {b:.4g} |")
    print(f"\nThe losses differ by {faulty[0] / quiet[0] - 1:+.2%}.")


def two_machines(together: bool, lab: Lab) -> None:
    script, loss = [TEXT, "--steps=1000000"], Text.loss
    os.environ["THINWIRE_TOKEN"] = KEYS.token

    def busy() -> None:
        while True:
            pass

    def train(worker: int) -> None:
        Text.loss = lambda *args: count(worker) or loss(*args)
        if together:
            command("join", lab.address, "--", *script)
        sys.argv = script
        runpy.run_path(TEXT, run_name="__main__")

    lab.fork(busy, core=1)
    if together:
        where = "--listen", lab.address, "--out", lab.folder / "run", "--wait-for=2"
        lab.fork(command, "serve", *where, "--", *script, core=0)
    for worker in range(2):
        lab.fork(train, worker, core=worker)


def speed(asked: argparse.Namespace) -> None:
    runs = [
        [
            rates(partial(two_machines, both), 2, asked.seconds, 5 + 35 * both)
            for both in (False, True)
        ]
        for _ in range(asked.repeats)
    ]
    print(f"fast over slow, alone: {spread([alone[0] / alone[1] for alone, _ in runs])}")
    print(f"served, over the sum of both alone: {spread([sum(b) / sum(a) for a, b in runs])}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("what", choices=("faults", "speed"))
    parser.add_argument("--steps", type=int, default=200, help="of the fine-tuning")
    parser.add_argument("--deadline", type=float, default=8.0, help="seconds of its rounds")
    parser.add_argument("--seconds", type=float, default=6.0, help="of one measurement of speed")
    parser.add_argument("--repeats", type=int, default=3)
    asked, flags = parser.parse_known_args()
    torch.set_num_threads(1)
    load_compiler()
    if asked.what == "faults":
        faults(asked, flags)
    else:
        speed(parser.parse_args())


if __name__ == "__main__":
    main()
