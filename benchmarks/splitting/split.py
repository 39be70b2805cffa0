"""A model split over two hosts of one core each, beside one host, `plan` and `simulate`.

    python benchmarks/splitting/split.py speed           10 minutes: step times, on an idle machine
    python benchmarks/splitting/split.py memory          2 minutes: 0.5B parameters under a cap
    python benchmarks/splitting/split.py example TEXT    2 minutes: an adapter, whole and split
    python benchmarks/splitting/split.py quality TEXT    20 minutes: loss with 4 bits; it resumes

All but `quality` need root, for network namespaces. Each prints its table of split.md.
`plan` and `simulate` get what a batch takes on each host alone, and nothing of the split runs.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._spread import spread
from common.netns import Lab, awake, bytes_per_second, why_not

HOST = Path(__file__).with_name("_split_host.py")
EXAMPLE = Path(__file__).parents[2] / "examples/finetune_lora.py"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MARK = "RESULT "
DELAY, LINK, THIN = 0.05, "20mbit", "400kbit"
ROWS = ("equal", "unequal", "thin")
OFFLINE = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1", "LOCAL_WORLD_SIZE": "1"}
"""The hosts reach no hub: they read this machine's cache."""
CORES = sorted(os.sched_getaffinity(0))[:2]


def run_hosts(size: int, link: str, command: Sequence[str], may_fail: bool = False) -> list[str]:
    """What each host has printed."""
    with Lab(size, link, delay=DELAY * (size > 1)) as lab, tempfile.TemporaryDirectory() as folder:
        logged = ["sh", "-c", f'exec "$@" >{folder}/$RANK 2>&1', "-", sys.executable, *command]
        failed = [host.wait() for host in lab.start(logged, env=OFFLINE)]
        printed = [Path(folder, str(rank)).read_text() for rank in range(size)]
    if any(failed) and not may_fail:
        sys.exit("\n".join(printed))
    told = re.findall(r"thinwire: .*|^  (?:rank|Hidden) .*", printed[0], re.MULTILINE)
    print(*(() if any(failed) else told), sep="\n", file=sys.stderr)
    return printed


def results_in(text: str) -> list[dict[str, Any]]:
    return [json.loads(line.partition(MARK)[2]) for line in text.splitlines() if MARK in line]


def real(model: str, size: int, link: str, *runs: Any, **asked: Any) -> list[list[dict[str, Any]]]:
    """By rank and run."""
    command = [str(HOST), model, json.dumps({"runs": runs, "cores": CORES} | asked)]
    return [results_in(text) for text in run_hosts(size, link, command)]


@contextlib.contextmanager
def cluster_file(link: str, flops: Sequence[float], memory: float) -> Iterator[Path]:
    """`memory` holds more than half of the model, and not all of it."""
    lines = ["schema = 1", 'name = "two"', f'latency = "{DELAY} s"', "measured_links = true"]
    for rank, each in enumerate(flops):
        lines += ["[[nodes]]", f'name = "host{rank}"', f'flops = "{each / 1e9:.3f} GFLOP/s"']
        lines += [f'link = "{0.956 * bytes_per_second(link):.0f} B/s"']  # less TCP/IP's headers
        lines += ['memory_rate = "10 GB/s"', f'memory = "{memory:.0f} B"']
    with tempfile.TemporaryDirectory() as folder:
        (path := Path(folder, "two.toml")).write_text("\n".join(lines))
        yield path


def planned(model: str, cluster: Path, run: dict[str, Any], batch_time: float) -> Any:
    """What `plan` answers; with the run's bits if it names any, although others may be advised."""
    from thinwire.api.plan import Planning, Question
    from thinwire.planner import splitting

    question = Question(
        cluster=str(cluster),
        model=f"{model}+lora8",
        batch=1,
        sequence=run["length"],
        accumulate=run["accumulate"],
        step_time=f"{batch_time} s",
    )
    bits = None if run.get("bits") == "exact" else run.get("bits", "auto")
    with mock.patch.object(splitting, "best_pipeline", partial(splitting.best_pipeline, bits=bits)):
        return Planning(question).answer().split


def simulated(model: str, cluster: Path, *runs: Any) -> list[list[dict[str, Any]]]:
    """By rank and run."""
    asked = json.dumps({"runs": runs})
    words = ["simulate", cluster, HOST, "--out", cluster.with_name("run"), "--", model, asked]
    done = subprocess.run(
        [sys.executable, "-m", "thinwire", *map(str, words)],
        env=os.environ | OFFLINE,
        capture_output=True,
        text=True,
    )
    if done.returncode:
        sys.exit(done.stdout + done.stderr)
    found = results_in(done.stdout)
    return [[each for each in found if each["rank"] == rank] for rank in range(2)]


@contextlib.contextmanager
def halved(core: int) -> Iterator[None]:
    """Within, a busy loop takes half of a core from whoever computes there."""
    code = f"import os\nos.sched_setaffinity(0, [{core}])\nwhile True: pass"
    with subprocess.Popen([sys.executable, "-c", code]) as loop:
        try:
            yield
        finally:
            loop.kill()


def print_row(*cells: Any) -> None:
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def beside(predicted: float, measured: float, unit: float = 1.0) -> str:
    return f"{predicted / unit:.3g} ({predicted / measured - 1:+.0%})"


def speed(model: str, length: int, steps: int, rows: Sequence[str]) -> None:
    from thinwire.planner import make_workload

    run = {"length": length, "accumulate": 16, "steps": steps}
    thin = [{"length": 32, "accumulate": 8, "steps": 3, "bits": bits} for bits in ("exact", 4)]
    titles = "hosts", "link", "batches", "cuts", "bits", "a batch alone, s", "step, s"
    print_row(*titles, "over the faster host", "of both hosts' speed", "plan, s", "simulate, s")
    print("|---" * 11 + "|")
    cases = {"equal": (LINK, [run]), "unequal": (LINK, [run]), "thin": (THIN, thin)}
    found = {}
    for name in rows:
        link, runs = cases[name]
        with awake(), halved(CORES[1]) if name == "unequal" else contextlib.nullcontext():
            found[name] = real(model, 2, link, *(each | {"beside": True} for each in runs))
    print("The timing is over. The predictions follow.", file=sys.stderr)
    for name, hosts in found.items():
        link, runs = cases[name]
        for each, *both in zip(runs, *hosts, strict=True):
            measured, alone = both[0], [median(host["alone"]) for host in both]
            # Batches a second, by step and host: the mean of the turns before and after the step.
            turns = ([2 / sum(pair) for pair in pairwise(host["alone"])] for host in both)
            speeds = list(zip(*turns, strict=True))
            split = [each["accumulate"] / step for step in measured["seconds"]]
            # The memory makes `plan` advise a split, and leaves the faster host its share.
            job = make_workload(f"{model}+lora8", batch=1, sequence=each["length"])
            flops, memory = [job.flops / s for s in alone], 1.1 * job.storage.frozen_bytes
            with cluster_file(link, flops, memory) as cluster:
                advice = planned(model, cluster, each, alone[0])
                [[virtual], _] = simulated(model, cluster, each | {"steps": 1})
            seconds, as_planned = median(measured["seconds"]), advice.bits or "exact"
            print_row(
                *(name, link, each["accumulate"], measured["cuts"], measured["bits"]),
                " and ".join(f"{s:.2f}" for s in alone),
                spread(measured["seconds"]),
                *(
                    spread([ours / of(theirs) for ours, theirs in zip(split, speeds, strict=True)])
                    for of in (max, sum)
                ),
                beside(advice.step_time, seconds) if measured["bits"] == as_planned else "",
                beside(virtual["seconds"][0], seconds),
            )
            print(f"plan: {advice.line}; simulate: cuts={virtual['cuts']}", file=sys.stderr)
        if name == "thin":
            exact, few = (median(each["seconds"]) for each in hosts[0])
            print(f"\nOn {THIN}, 4 bits are {exact / few:.2f} times as fast as exact.")


def random_model(folder: Path) -> int:
    """Saves a Llama of 0.5B parameters with untied embeddings, and returns their number."""
    import torch
    import transformers

    config = transformers.LlamaConfig(
        hidden_size=1024, intermediate_size=2816, num_hidden_layers=36, num_attention_heads=16
    )
    with torch.device("meta"):
        model = transformers.LlamaForCausalLM(config)
    model.to_empty(device="cpu")
    for param in model.parameters():
        param.data.uniform_(-0.03, 0.03) if param.dim() > 1 else param.data.fill_(1)
    model.save_pretrained(folder, max_shard_size="100MB")
    return model.num_parameters()


def memory(cap: int = 1_700_000_000) -> None:
    run = {"length": 16, "accumulate": 2, "steps": 2}
    with tempfile.TemporaryDirectory() as model:
        count = random_model(Path(model))
        [[whole]] = real(model, 1, LINK, run)
        capped = json.dumps({"runs": [run], "cap": cap})
        [alone] = run_hosts(1, LINK, [str(HOST), model, capped], may_fail=True)
        with cluster_file(LINK, [50e9, 50e9], cap) as cluster:
            advice = planned(model, cluster, run, 1.0)
            run["cuts"] = list(advice.cuts)
            found, virtual = real(model, 2, LINK, run, cap=cap), simulated(model, cluster, run)
    print(f"{count / 1e6:.0f}M parameters; the cap is {cap / 1e9:g} GB above the imports.\n")
    print("| run | loss | peak above imports, GB | of the whole | plan, GB | simulate, GB |")
    print("|---" * 6 + "|")
    print(f"| one host, no cap | {whole['loss']:.6f} | {whole['memory'] / 1e9:.3g} | | | |")
    print(f"| one host | {'trains' if results_in(alone) else 'fails'} | | | | |")
    for [host], [other], rank in zip(found, virtual, advice.ranks, strict=True):
        peak = host["memory"]
        cells = [f"rank {host['rank']} of two", f"{host['loss']:.6f}", f"{peak / 1e9:.3g}"]
        cells += [f"{peak / whole['memory']:.0%}", beside(rank.memory, peak, 1e9)]
        print_row(*cells, beside(other["memory"], peak, 1e9))
    print(f"\nAlone under the cap: {alone.strip().splitlines()[-1][:200]}")


def example(model: str, text: Path, flags: Sequence[str]) -> None:
    from safetensors.torch import load_file

    adapters, losses = [], []
    for size in (1, 2):
        with tempfile.TemporaryDirectory() as folder:
            command = [str(EXAMPLE), str(text), "--split", f"--model={model}", "--max_steps=5"]
            command += [f"--output_dir={folder}", "--eval_steps=5", "--save_steps=5", *flags]
            run_hosts(size, LINK, command)
            adapters.append(load_file(Path(folder, "adapter_model.safetensors")))
            state = json.loads(Path(folder, "checkpoint-5/trainer_state.json").read_text())
            losses.append(state["log_history"][-1]["eval_loss"])
    assert adapters[0].keys() == adapters[1].keys()
    most = max((x - adapters[1][name]).abs().max().item() for name, x in adapters[0].items())
    print(f"Held-out loss: {losses[0]:.6f} on one host, {losses[1]:.6f} on two.")
    print(f"The largest difference between the adapters is {most:.1e}.")


def quality(model: str, text: Path, out: Path) -> None:
    from splitting import _split_quality

    found = _split_quality.quality(model, text, out)
    print("| batch | cosine with the exact gradient, 8 bits | 4 bits |\n|---|---|---|")
    for name, cosine in found["cosines"].items():
        print(f"| {name} | {cosine['8']:.5f} | {cosine['4']:.3f} |")
    print("\n| seed | held-out loss, exact | 4 bits | difference |\n|---|---|---|---|")
    for seed in _split_quality.SEEDS:
        exact, few = found[f"seed {seed}, exact"], found[f"seed {seed}, 4"]
        print(f"| {seed} | {exact:.4f} | {few:.4f} | {few - exact:+.4f} |")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("part", choices=["speed", "memory", "example", "quality"])
    parser.add_argument("text", type=Path, nargs="?", help="for `example` and `quality`")
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--length", type=int, default=128, help="tokens of a batch")
    parser.add_argument("--steps", type=int, default=4, help="of `speed`; the first isn't timed")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS, help="of `speed`")
    parser.add_argument("--out", type=Path, default=Path("split_quality.json"))
    options, flags = parser.parse_known_args()
    if flags and options.part != "example":
        parser.error(f"only `example` takes further flags: {' '.join(flags)}")
    if options.part in ("example", "quality") and options.text is None:
        parser.error(f"{options.part} needs a text file")
    if options.part == "quality":
        return quality(options.model, options.text, options.out)
    if reason := why_not() or ("two cores are needed" if len(CORES) < 2 else ""):
        sys.exit(reason)
    if options.part == "memory":
        return memory()
    if not Path(options.model).is_dir():
        from huggingface_hub import snapshot_download

        snapshot_download(options.model, allow_patterns=["*.json", "*.txt", "model*.safetensors"])
    if options.part == "example":
        return example(options.model, options.text, [f"--length={options.length}", *flags])
    speed(options.model, options.length, options.steps, options.rows)


if __name__ == "__main__":
    main()
