"""What a step of TRL's trainers takes between two rounds of `localsgd`, over what it takes alone.

    sudo python benchmarks/finetuning/between_rounds.py [--repeats 3] [--steps 40] [--delay 0.05]

Two hosts of `netns.py` are `--delay` seconds apart, one way. Both train a small random Llama by
SFTTrainer and by DPOTrainer, and log after every step. The ways take turns: each host alone, both
with `localsgd` every 20 steps, and once with plain DDP. Alone, both hosts train at the same time,
so that they share the machine as they do together. A step's time runs from its beginning to the
next one's, on host 0. The first two steps and those that end a round are left out of the mean.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import itertools
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import mean, median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._spread import spread
from common.netns import Lab

EVERY, WORDS, LENGTH, BATCH = 20, 256, 64, 4
TRAINERS = ("SFT", "DPO")
PLACE = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")


def train(name: str, way: str, steps: int, folder: str) -> float:
    """Mean seconds of a step between rounds."""
    import torch
    import transformers
    import trl
    from datasets import Dataset
    from tokenizers import Tokenizer, models, pre_tokenizers

    from thinwire.integrations.transformers import ThinwireCallback

    began: list[float] = []

    class Clock(transformers.TrainerCallback):
        def on_step_begin(self, *args: Any, **kwargs: Any) -> None:
            began.append(time.perf_counter())

    torch.set_num_threads(1)
    transformers.set_seed(0)
    words = Tokenizer(models.WordLevel({f"w{i}": i for i in range(WORDS)} | {"<e>": WORDS}, "w0"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<e>")
    rows = torch.randint(WORDS, (2 * BATCH * steps, LENGTH)).tolist()
    texts = [" ".join(f"w{i}" for i in row) for row in rows]
    pairs = {"prompt": ["w1 "] * len(texts), "chosen": texts, "rejected": texts[::-1]}
    config = transformers.LlamaConfig(
        vocab_size=WORDS + 1, hidden_size=192, intermediate_size=512, num_hidden_layers=3,
        num_attention_heads=4,
    )  # fmt: skip
    model = transformers.LlamaForCausalLM(config)
    reference = {"ref_model": transformers.LlamaForCausalLM(config)} if name == "DPO" else {}
    settings = getattr(trl, f"{name}Config")(
        output_dir=folder, use_cpu=True, bf16=False, max_steps=steps, logging_steps=1,
        per_device_train_batch_size=BATCH, save_strategy="no", disable_tqdm=True,
    )  # fmt: skip
    ours = [ThinwireCallback(method="localsgd", every=EVERY)] if way == "localsgd" else []
    getattr(trl, f"{name}Trainer")(
        model, args=settings, callbacks=[Clock(), *ours], **reference,
        train_dataset=Dataset.from_dict({"text": texts} if name == "SFT" else pairs),
        processing_class=tokenizer,
    ).train()  # fmt: skip
    times = enumerate(itertools.pairwise(began), start=1)
    return mean(end - start for step, (start, end) in times if step > 2 and step % EVERY)


def run(number: int, name: str, way: str, steps: int) -> None:
    """One training, in a process of its own: Accelerate settles once whether it is alone."""
    first = os.environ["RANK"] == "0"
    os.environ["MASTER_PORT"] = str(int(os.environ["MASTER_PORT"]) + number)
    for key in PLACE if way == "alone" else ():
        del os.environ[key]
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        seconds = train(name, way, steps, folder)
    if first:
        print(json.dumps([name, way, seconds]), flush=True)


def host(repeats: int, steps: int) -> None:
    import datasets
    from trl import DPOTrainer, SFTTrainer  # noqa: F401  (imported once, before the forks)

    datasets.disable_progress_bars()
    runs = [(n, way, steps) for n in TRAINERS for way in ["alone", "localsgd"] * repeats]
    for number, each in enumerate([*runs, *((name, "ddp", 5) for name in TRAINERS)]):
        child = multiprocessing.get_context("fork").Process(target=run, args=(number, *each))
        child.start()
        child.join()
        if child.exitcode:
            sys.exit(1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--steps", type=int, default=40, help="of a training; at least 4")
    parser.add_argument("--delay", type=float, default=0.05, help="seconds, one way")
    parser.add_argument("--host", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.host:
        return host(options.repeats, options.steps)
    env = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    with Lab(2, "1gbit", delay=options.delay) as lab:
        command = [sys.executable, __file__, "--host", *sys.argv[1:]]
        first, second = lab.start(command, env=env, stdout=subprocess.PIPE)
        lines = first.communicate()[0].decode().splitlines()
        if first.returncode or second.wait(120):
            sys.exit("a host has failed")
    found = [json.loads(line) for line in lines if line.startswith('["')]
    print("| trainer | alone, ms | `localsgd`, ms | `localsgd` over alone | DDP over alone |")
    print("|---|---|---|---|---|")
    for name in TRAINERS:
        alone, local, ddp = (
            [1e3 * seconds for *which, seconds in found if which == [name, way]]
            for way in ("alone", "localsgd", "ddp")
        )
        ratios = [ours / theirs for ours, theirs in zip(local, alone, strict=True)]
        cells = spread(alone), spread(local), spread(ratios), f"{ddp[0] / median(alone):.3g}"
        print(f"| {name} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
