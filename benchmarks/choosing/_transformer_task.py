"""The training of transformer.py: a small GPT learns Python's standard library from scratch."""

from __future__ import annotations

import functools
import math
import sysconfig
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import nn

from thinwire.tasks.base import Split, Task
from thinwire.tasks.classification import accuracy_and_loss
from thinwire.tasks.decoder import Decoder, Shape

_LEFT_OUT = {"site-packages", "test", "idlelib", "encodings"}
_HELD_OUT_TOKENS = 65_536


def library_sources() -> list[str]:
    """The texts of this Python's standard library, about 9 MB."""
    root = Path(sysconfig.get_paths()["stdlib"])
    files = sorted(x for x in root.rglob("*.py") if not _LEFT_OUT & set(x.relative_to(root).parts))
    return [file.read_text("utf-8", "replace").replace("    ", "\t") for file in files]


@functools.cache
def library_tokens() -> torch.Tensor:
    """GPT-2's tokens of the sources, about three million. They are numbered by their frequency."""
    from tokenizers import Tokenizer

    coded = Tokenizer.from_pretrained("openai-community/gpt2").encode_batch_fast(library_sources())
    tokens = torch.cat([torch.tensor(text.ids, dtype=torch.int64) for text in coded])
    return tokens.bincount().argsort(descending=True, stable=True).argsort()[tokens]


@dataclass(frozen=True, kw_only=True)
class Sources(Task):
    """The commonest tokens are the vocabulary, and its last one stands for all others."""

    name = "sources"
    uses_rngs = ()

    width: int = 128
    context: int = 64
    vocabulary: int = 2048

    @functools.cached_property
    def _splits(self) -> list[Split]:
        tokens = library_tokens().clamp(max=self.vocabulary - 1)
        rows = tokens.unfold(0, self.context + 1, self.context + 1)
        rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
        parts = rows.tensor_split([_HELD_OUT_TOKENS // self.context])
        return [(part[:, :-1], part[:, 1:]) for part in parts]

    def train_data(self) -> Split:
        return self._splits[1]

    def test_data(self) -> Split:
        return self._splits[0]

    def model(self) -> nn.Module:
        """Its weights begin as GPT-2's do."""
        sizes = {"width": self.width, "depth": 2, "heads": self.width // 64}
        model = Decoder(
            Shape(vocabulary=self.vocabulary, positions=self.context, tied=True, **sizes)
        )
        for name, param in model.named_parameters():
            if param.dim() == 2:
                is_residual = name.endswith(("out.weight", "down.weight"))
                nn.init.normal_(param, std=0.02 / math.sqrt(4 if is_residual else 1))
        return model

    def loss(self, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(model(x).flatten(0, 1), y.flatten())

    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        return accuracy_and_loss(model, self.test_data(), 16)


def clipping_optimizer(
    name: str, params_P: nn.Parameter, lr: float, beta2: float
) -> torch.optim.Optimizer:
    """AdamW or RMSprop as a script for language models has it. A task's own has no clipping."""
    if name == "RMSprop":
        optimizer = torch.optim.RMSprop([params_P], lr, alpha=beta2)
    else:
        optimizer = torch.optim.AdamW([params_P], lr, (0.9, beta2), weight_decay=0.1, fused=True)

    def clip(*_: object) -> None:
        params_P.grad = params_P.grad / params_P.grad.norm().clamp(min=1.0)

    optimizer.register_step_pre_hook(clip)
    return optimizer
