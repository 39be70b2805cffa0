"""The examples with frameworks, unmodified: alone, under torchrun, on the virtual cluster."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.distributed, pytest.mark.slow, pytest.mark.usefixtures("frameworks")]

EXAMPLES = Path(__file__).parents[2] / "examples"
TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1",
            "--nproc-per-node", "2"]  # fmt: skip
VIRTUAL = ["-m", "thinwire", "simulate", "office", "--workers", "2", "--out", "virtual"]

CASES = {
    "train_digits_accelerate.py": (["--epochs", "2"], []),
    "train_digits_fabric.py": (["--epochs", "2"], ["--devices", "2"]),
    "train_diabetes_lightning.py": (["--epochs", "3"], ["--devices", "2"]),
    "train_text_transformers.py": (["--steps", "10"], []),
}
"""Words for all ways, and those for two ranks."""


def losses(folder: Path, *command: str | Path) -> list[float]:
    """What a run to a good end has printed of its losses."""
    env = {**os.environ, "OMP_NUM_THREADS": "1"}
    words = [sys.executable, *map(str, command)]
    done = subprocess.run(words, cwd=folder, env=env, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    return [float(text) for text in re.findall(r"\bloss'?:? '?(\d+\.\d+)", done.stdout)]


@pytest.mark.parametrize("example", CASES)
def test_an_example_learns_alone_and_alike_on_real_and_virtual_ranks(example: str, tmp_path: Path):
    words, for_two = CASES[example]
    alone = losses(tmp_path, EXAMPLES / example, *words)
    assert alone[-1] < alone[0]
    both = [EXAMPLES / example, *words, *for_two, "--method", "gtopk"]
    real = losses(tmp_path, *TORCHRUN, *both)
    assert real[-1] < real[0]
    assert losses(tmp_path, *VIRTUAL, *both) == real


def test_the_fine_tune_resumes_and_leaves_an_adapter_that_peft_loads(tmp_path: Path, hub):
    import peft
    import transformers

    try:
        tokenizer = transformers.AutoTokenizer.from_pretrained("distilbert/distilgpt2")
    except OSError:
        pytest.skip("no model hub answers")
    config = transformers.GPT2Config(n_embd=8, n_layer=1, n_head=1)
    for part in (tokenizer, transformers.GPT2LMHeadModel(config)):
        part.save_pretrained(tmp_path / "base")
    (tmp_path / "book.txt").write_text("To be, or not to be.\r\n" * 100, "utf-16")
    command = [*TORCHRUN, EXAMPLES / "finetune_lora.py", "book.txt", "--model", tmp_path / "base"]
    command += ["--length=8", "--logging_steps=1", "--disable_tqdm=true"]
    assert len(losses(tmp_path, *command, "--max_steps=3")) == 3
    assert len(losses(tmp_path, *command, "--max_steps=5")) == 2
    model = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "adapter")
    trained = [bool(p.any()) for name, p in model.named_parameters() if "lora_B" in name]
    assert trained == [True] * 4
