"""Simulated against real time of a script's passes, on this machine as `thinwire probe` sees it.

    python benchmarks/simulation/script_time.py

Prices of operations come from the probe's single layers; none of these models enters the fit.
Beside that stands one rate for all products, that of ResNet-18. Times are CPU seconds of one
thread, with random weights. Needs transformers, peft and torchvision; takes about a minute.

`make bench` runs this script.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterator
from typing import Any

import peft
import torch
import torchvision
import transformers
from torch import nn

from thinwire._base.allocator import keep_freed_memory
from thinwire._base.operations import FlopCount
from thinwire.planner.measure.kernels import measure_operations

REPEATS = 3
Loss = Callable[[Any], torch.Tensor]


def images(batch: int, side: int) -> Loss:
    """The loss of a classifier."""
    x = torch.randn(batch, 3, side, side)
    return lambda model: model(x).square().mean()


def tokens(batch: int, length: int) -> Loss:
    """The loss of a language model."""
    x = torch.randint(256, (batch, length))
    return lambda model: model(input_ids=x, labels=x).loss


def workloads() -> Iterator[tuple[str, nn.Module, Loss]]:
    """Name, model and loss."""
    yield "ResNet-18, 8 × 96 px", torchvision.models.resnet18(), images(8, 96)
    yield "MobileNetV2, 8 × 96 px", torchvision.models.mobilenet_v2(), images(8, 96)
    gpt = transformers.GPT2LMHeadModel(transformers.GPT2Config(n_layer=6))
    yield "distilgpt2, 2 × 64 tokens", gpt, tokens(2, 64)
    lora = peft.get_peft_model(gpt, peft.LoraConfig(target_modules="all-linear"))
    yield "distilgpt2 with LoRA, 1 × 64", lora, tokens(1, 64)
    yield "distilgpt2 with LoRA, 2 × 128", lora, tokens(2, 128)
    sizes: Any = {"hidden_size": 256, "intermediate_size": 1024, "vocab_size": 1000}
    sizes |= {"num_hidden_layers": 4, "num_attention_heads": 4}
    bert = transformers.BertForMaskedLM(transformers.BertConfig(**sizes))
    yield "BERT of width 256, 4 × 256", bert, tokens(4, 256)
    llama = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes))
    llama.gradient_checkpointing_enable()
    yield "Llama of width 256, recomputed, 4 × 128", llama, tokens(4, 128)
    x = torch.randn(64, 32, 128)
    yield "LSTM, 2 layers of 512", nn.LSTM(128, 512, 2), lambda model: model(x)[0].mean()


def main() -> None:
    """Print a Markdown table."""
    torch.set_num_threads(1)
    keep_freed_memory()
    prices, rate = measure_operations(4.0, alone=True), 0.0
    print("| model | real | simulated / real (range) | with one rate |\n|---|---|---|---|")
    for name, model, loss in workloads():
        with FlopCount() as count:
            loss(model).backward()
        times = []
        for _ in range(REPEATS):
            model.zero_grad()
            began = time.thread_time()
            loss(model).backward()
            times.append(time.thread_time() - began)
        real, simulated = statistics.median(times), count.weighted(prices)
        rate = rate or count.total / real
        print(
            f"| {name} | {real:.2f} s | {simulated / real:.2f} ({simulated / max(times):.2f} to "
            f"{simulated / min(times):.2f}) | {count.total / rate / real:.2f} |",
            flush=True,
        )


if __name__ == "__main__":
    main()
