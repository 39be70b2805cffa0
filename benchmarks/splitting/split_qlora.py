"""Each rank's predicted and measured memory in QLoRA with activation checkpointing.

    python benchmarks/splitting/split_qlora.py    about a minute, on Linux

Two processes train a random Llama in 4 bits under the Trainer. A rank's measured memory is that of
its weights and optimizer state, and what its resident set grows by at the peak of the second step.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import ctypes
import tempfile
from pathlib import Path
from typing import Any

import peft
import torch
import transformers

from thinwire._base.system.memory import process_memory
from thinwire.run.split import split_pretrained
from thinwire.testing.processes import run_processes

ACCUMULATE = 3
M_MMAP_THRESHOLD = -3


class Peak(transformers.TrainerCallback):
    """Measures the last step."""

    def on_step_begin(self, *_: Any, model: Any, optimizer: Any, **__: Any) -> None:
        states = [x for state in optimizer.state.values() for x in state.values()]
        tensors = [*model.state_dict().values(), *states]
        self.held = sum(x.nbytes for x in tensors if not x.is_meta)
        Path("/proc/self/clear_refs").write_text("5", "ascii")  # resets the peak
        self.before = process_memory()

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.bytes = self.held + process_memory(peak=True) - self.before


def train(rank: int, size: int, folder: str, tokens: int) -> tuple[range, float, float]:
    """This rank's layers, and its predicted and measured bytes."""
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 15)  # a freed tensor leaves the resident set
    packed = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    model = split_pretrained(folder, dtype="bfloat16", quantization_config=packed, bits="exact")
    split, vocabulary = model._split, model.config.vocab_size
    lora = peft.LoraConfig(task_type="CAUSAL_LM", r=8, target_modules="all-linear")
    model = peft.get_peft_model(peft.prepare_model_for_kbit_training(model), lora)
    args = transformers.TrainingArguments(
        folder,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=ACCUMULATE,
        max_steps=2,
        save_strategy="no",
        disable_tqdm=True,
        use_cpu=True,
    )
    rows = torch.randint(10, vocabulary, (2 * ACCUMULATE, tokens))
    data, peak = [{"input_ids": row, "labels": row} for row in rows], Peak()
    transformers.Trainer(model, args, train_dataset=data, callbacks=[peak]).train()
    return split.stage.layers, split.pipeline.memory(split.stage.index, ACCUMULATE), peak.bytes


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--width", type=int, default=512)
    parser.add_argument("--layers", type=int, default=8)
    parser.add_argument("--vocabulary", type=int, default=8000)
    parser.add_argument("--tokens", type=int, default=512, help="of a batch")
    args = parser.parse_args()
    config = transformers.LlamaConfig(
        hidden_size=args.width,
        intermediate_size=args.width * 7 // 2,
        num_hidden_layers=args.layers,
        num_attention_heads=args.width // 64,
        num_key_value_heads=args.width // 256,
        vocab_size=args.vocabulary,
    )
    with tempfile.TemporaryDirectory() as folder:
        transformers.LlamaForCausalLM(config).save_pretrained(folder)
        env = {"XDG_CACHE_HOME": folder}
        ranks = run_processes(train, 2, folder, args.tokens, deadline=1200, env=env)
    print("| rank | layers | measured, MB | predicted, MB |\n|---|---|---|---|")
    for rank, (layers, predicted, measured) in enumerate(ranks):
        cells = f"{layers[0]} to {layers[-1]} | {measured / 1e6:.1f} | {predicted / 1e6:.1f}"
        print(f"| {rank} | {cells} ({predicted / measured - 1:+.0%}) |")


if __name__ == "__main__":
    main()
