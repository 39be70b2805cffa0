"""What fewer bits at the cuts of a split model cost in loss. Called by `split.py quality`.

One process puts the codec at three cuts, both ways, which is the arithmetic of four machines.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import peft
import torch
import transformers

from thinwire.compress.hidden import decode_hidden, encode_hidden

CUTS, LENGTH, STEPS, SEEDS = (8, 15, 23), 64, 200, (1, 2, 3)


class Cut(torch.autograd.Function):
    bits: int | None = None
    padding: torch.Tensor | None = None

    @staticmethod
    def crossed(x: torch.Tensor) -> torch.Tensor:
        if Cut.bits is None:
            return x.clone()
        return decode_hidden(encode_hidden(x, Cut.bits, Cut.padding), x.shape, x.dtype, Cut.bits)

    forward = backward = staticmethod(lambda _, x: Cut.crossed(x))


def with_adapters(base: Any, seed: int) -> Any:
    torch.manual_seed(seed)
    return peft.get_peft_model(
        base, peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear")
    )


def loss_of(model: Any, bits: int | None, **batch: torch.Tensor) -> torch.Tensor:
    mask = batch.get("attention_mask")
    Cut.bits, Cut.padding = bits, None if mask is None else mask == 0
    return model(**{"labels": batch["input_ids"], **batch}, use_cache=False).loss


def cosines(model: Any, rows: torch.Tensor) -> dict[str, dict[str, float]]:
    """Of the adapters' gradient with the exact one, for three ways to fill a batch."""
    mask = (torch.arange(LENGTH) >= torch.tensor([[0], [44], [52]])).long()
    labels = rows[:3].masked_fill(mask.cumsum(1) < 2, -100)
    positions = torch.cat([torch.arange(n) for n in (30, 9, 41, 16, 32)])[None]
    packed = rows[:2].reshape(1, -1)
    batches = {
        "plain": {"input_ids": rows[:2]},
        "left padding": {"input_ids": rows[:3] * mask, "attention_mask": mask, "labels": labels},
        "packed": {
            "input_ids": packed,
            "position_ids": positions,
            "labels": packed.masked_fill(positions == 0, -100),
        },
    }
    trained, found = [p for p in model.parameters() if p.requires_grad], {}
    for name, batch in batches.items():
        exact, *coded = (
            torch.cat(
                [g.flatten() for g in torch.autograd.grad(loss_of(model, b, **batch), trained)]
            )
            for b in (None, 8, 4)
        )
        both = [torch.cosine_similarity(each.double(), exact.double(), 0).item() for each in coded]
        found[name] = dict(zip(("8", "4"), both, strict=True))
    return found


def held_out_loss(
    model: Any, rows: torch.Tensor, held_out: torch.Tensor, bits: int | None
) -> float:
    trained = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(trained, 1e-3, foreach=True)
    for step, row in enumerate(rows[torch.randperm(len(rows))[:STEPS]]):
        optimizer.param_groups[0]["lr"] = 1e-3 * (1 - step / STEPS)
        loss_of(model, bits, input_ids=row[None]).backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0, foreach=True)
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():  # the adapter is used without cuts, so it is judged without them
        losses = [loss_of(model, None, input_ids=part) for part in held_out.split(8)]
    return torch.stack(losses).mean().item()


def quality(name: str, text: Path, out: Path) -> dict[str, Any]:
    """Results by their names. Those that `out` already has are not measured again."""
    found = json.loads(out.read_text()) if out.exists() else {}
    words, tokenizer = text.read_text(), transformers.AutoTokenizer.from_pretrained(name)
    rows, held_out = (
        torch.tensor(tokenizer(part, verbose=False).input_ids).unfold(0, LENGTH, LENGTH)
        for part in (words[:200_000], words[-60_000:])
    )
    base = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    for cut in CUTS:
        base.model.layers[cut - 1].register_forward_hook(lambda _, __, x: Cut.apply(x))
    if "cosines" not in found:
        model = with_adapters(base, 0)
        found["cosines"] = cosines(model, rows[10:])
        base = model.unload()
        out.write_text(json.dumps(found))
    for seed in SEEDS:
        for bits in (None, 4):
            if (key := f"seed {seed}, {bits or 'exact'}") not in found:
                model = with_adapters(base, seed)
                found[key] = held_out_loss(model, rows, held_out[::8][:32], bits)
                base = model.unload()
                out.write_text(json.dumps(found))
    return found
