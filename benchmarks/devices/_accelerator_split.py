"""A split model on this machine's card, beside the whole model on the same card."""

from __future__ import annotations

import functools
import importlib.util
import os
import tempfile
from typing import Any

import torch

from thinwire.testing.processes import run_processes

CASES = {
    "float32": (None, "exact", 1e-5),
    "float16 with a scaler": (torch.float16, "exact", 1e-2),
    "4 bits at the cut": (None, 4, 0.3),
}
"""Autocast, the bits, and the gradients' largest error as a share of their norm."""


def gradients_of(model: Any, device: torch.device, half: torch.dtype | None) -> dict[str, Any]:
    import peft

    torch.manual_seed(1)
    lora = peft.LoraConfig(r=4, target_modules=["v_proj"], init_lora_weights=False)
    model = peft.get_peft_model(model, lora).to(device).train()
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], 0.1)
    scaler = torch.GradScaler(device.type, init_scale=1024, enabled=half is not None)
    for length in (9, 14):
        ids = torch.randint(3, 100, (2, length)).to(device)
        with torch.autocast(device.type, half) if half else torch.enable_grad():
            loss = model(ids, labels=ids, use_cache=False).loss
        scaler.scale(loss).backward()
    scaler.unscale_(optimizer)
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    return {name: p.grad.cpu() for name, p in model.named_parameters() if p.grad is not None}


def errors_of(
    folder: str, device: torch.device, cases: Any = CASES, **options: Any
) -> dict[str, float]:
    """On one rank, by case: its gradients' distance from the whole model's, over their norm."""
    from transformers import AutoModelForCausalLM

    from thinwire.run.split import split_pretrained

    @functools.cache
    def of_whole(half: torch.dtype | None) -> dict[str, Any]:
        return gradients_of(AutoModelForCausalLM.from_pretrained(folder, **options), device, half)

    found = {}
    for case in cases:
        half, bits, _ = CASES[case]
        whole = of_whole(half)
        own = gradients_of(split_pretrained(folder, bits=bits, **options), device, half)
        right, mine = (torch.cat([each[name].flatten() for name in own]) for each in (whole, own))
        found[case] = ((mine - right).norm() / right.norm()).item()
    return found


def rank_program(rank: int, size: int, folder: str) -> dict[str, float]:
    from thinwire.run.split._cards import own_device
    from thinwire.run.split._ranks import leave, own_channel

    os.environ["LOCAL_RANK"] = str(rank)
    found = errors_of(folder, own_device(own_channel(600, None), None))
    leave()
    return found


def print_split() -> dict[str, Any]:
    """Two ranks share one card, or have one each. Prints a line for each case."""
    if not all(map(importlib.util.find_spec, ("transformers", "peft"))):
        print("split model: NOT checked; it needs transformers and peft")
        return {}
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    config = LlamaConfig(vocab_size=128, hidden_size=128, intermediate_size=64, num_hidden_layers=4)
    with tempfile.TemporaryDirectory() as folder:
        LlamaForCausalLM(config).save_pretrained(folder)
        ranks = run_processes(rank_program, 2, folder, deadline=600)
    if failed := [each for each in ranks if not isinstance(each, dict)]:
        print(f"split model: FAILED: {failed[0]!r}")
        return {"split": repr(failed[0])}
    worst = {case: max(rank[case] for rank in ranks) for case in CASES}
    for case, error in worst.items():
        verdict = "ok" if error <= CASES[case][2] else "FAILED"
        print(f"split model, {case}: {verdict}; gradients {error:.1e} from the whole model's")
    return {"split": worst}
