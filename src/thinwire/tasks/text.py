"""A small GPT learns to predict the next character, or byte, of a text.

The text that ships has the speeches of plays by Shakespeare, in the public domain.
`tools/shakespeare.py` builds it from the edition of Open Shakespeare.
"""

from __future__ import annotations

import lzma
from abc import abstractmethod
from dataclasses import dataclass
from functools import cached_property
from importlib import resources
from pathlib import Path
from typing import ClassVar

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn

from thinwire._base.files import read_text
from thinwire.errors import InputError
from thinwire.seeds import generator_for
from thinwire.tasks.base import Split, Task
from thinwire.tasks.classification import accuracy_and_loss, evaluating
from thinwire.tasks.data import check_limit, first
from thinwire.tasks.decoder import Decoder, Shape

_HEAD_WIDTH = 16
_MIN_SAMPLES = 40
_TESTED_AT_ONCE = 64
_TOO_LONG = (
    "This task keeps its text in memory: take a part (split -C 32M FILE part-), or train on all of "
    "it in a script of your own, with tw.distribute"
)


def shipped_text() -> str:
    """The speeches of Shakespeare's plays that come with thinwire, 1.1 MB."""
    packed = resources.files("thinwire.tasks").joinpath("shakespeare.txt.xz").read_bytes()
    return lzma.decompress(packed).decode()


@dataclass(frozen=True, kw_only=True)
class AbstractText(Task):
    """A sample is `context` tokens, each with the next one as its target.

    The last tenth of the text is never trained on; up to 1,024 samples spread over it are tested.
    The loss is in nats per token, and the accuracy is that of the likeliest next token.

    Args:
        data: a text file of up to 32 MiB, UTF-8 or UTF-16; None: Shakespeare, 1.1 MB.
        train_limit: take only the first samples.
        context: tokens of a sample.
        width: of the model, a multiple of 16.
        depth: its blocks.
    """

    uses_rngs: ClassVar[tuple[str, ...]] = ()
    max_tested: ClassVar[int] = 1024
    data: Path | None = None
    train_limit: int | None = None
    context: int = 32
    width: int = 64
    depth: int = 2

    def __post_init__(self) -> None:
        for key in ("train_limit", "context", "width", "depth"):
            check_limit(key, getattr(self, key))
        if self.width % _HEAD_WIDTH:
            raise InputError(f"width = {self.width}; allowed: multiples of {_HEAD_WIDTH}")

    @property
    @abstractmethod
    def vocabulary(self) -> int:
        """Number of different tokens."""

    @abstractmethod
    def encode(self, text: str) -> torch.Tensor:
        """The tokens of a text, int64."""

    @abstractmethod
    def decode(self, tokens: torch.Tensor) -> str:
        """The text of tokens."""

    def train_data(self) -> Split:
        """As `Task.train_data`: int64 (n, context), both."""
        return self._splits[0]

    def test_data(self) -> Split:
        """As `Task.test_data`."""
        return self._splits[1]

    def model(self) -> nn.Module:
        """As `Task.model`."""
        shape = Shape(
            vocabulary=self.vocabulary,
            width=self.width,
            depth=self.depth,
            heads=self.width // _HEAD_WIDTH,
            positions=self.context,
            norm="nothing",
        )
        return Decoder(shape)

    def loss(self, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        """As `Task.loss`."""
        return F.cross_entropy(model(x).flatten(0, 1), y.flatten())

    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        """As `Task.evaluate`, by token."""
        return accuracy_and_loss(model, self.test_data(), _TESTED_AT_ONCE)

    def continue_text(
        self,
        model: nn.Module,
        prompt: str,
        length: int = 200,
        *,
        temperature: float = 0.7,
        seed: int = 0,
    ) -> str:
        """The prompt and what the model writes after it.

        Args:
            model: one of this task's.
            prompt: at least one character.
            length: tokens to write.
            temperature: above 0; the lower, the more often the likeliest token is taken.
            seed: of the draws.

        Raises:
            InputError: an empty prompt, a character that the model doesn't know.
        """
        if not prompt:
            raise InputError("the prompt is empty: give at least one character")
        if not temperature > 0:
            raise InputError(f"temperature = {temperature}: more than 0 is needed")
        tokens, generator = self.encode(prompt), generator_for(seed, "continued text")
        device = next(model.parameters()).device
        with evaluating(model):
            for _ in range(length):
                scores = model(tokens[None, -self.context :].to(device))[0, -1].float().cpu()
                drawn = torch.multinomial((scores / temperature).softmax(0), 1, generator=generator)
                tokens = torch.cat([tokens, drawn])
        return self.decode(tokens)

    @cached_property
    def _text(self) -> str:
        if self.data is not None:
            return read_text(self.data, remedy=_TOO_LONG)
        return shipped_text()

    @cached_property
    def _splits(self) -> tuple[Split, Split]:
        tokens, least = self.encode(self._text), _MIN_SAMPLES * (self.context + 1)
        if len(tokens) < least:
            raise InputError(
                f"{self.data or 'the text'} has {len(tokens):,} tokens; at least {least:,} are "
                f"needed to train and test with a context of {self.context}"
            )
        train, test = (
            part.unfold(0, self.context + 1, self.context)
            for part in tokens.tensor_split([len(tokens) * 9 // 10])
        )
        test = test[:: -(-len(test) // self.max_tested)]
        limited = first(train[:, :-1], train[:, 1:], "train_limit", self.train_limit)
        return limited, (test[:, :-1], test[:, 1:])


@dataclass(frozen=True, kw_only=True)
class Text(AbstractText):
    """Tokens are the characters that occur in the text. See `AbstractText`.

    >>> task = Text()
    >>> task.vocabulary, task.decode(task.train_data()[0][0, :13])
    (65, 'FIRST CITIZEN')
    """

    name: ClassVar[str] = "text"

    @property
    def vocabulary(self) -> int:
        """See `AbstractText`."""
        return len(self._alphabet)

    def encode(self, text: str) -> torch.Tensor:
        """See `AbstractText`."""
        unknown = set(text).difference(self._alphabet)
        if unknown:
            raise InputError(
                f"{min(unknown)!r} does not occur in the training text; leave it out, or use the "
                "task text-bytes"
            )
        known, wanted = (
            np.frombuffer(s.encode("utf-32-le"), "<u4") for s in (self._alphabet, text)
        )
        return torch.from_numpy(np.searchsorted(known, wanted))

    def decode(self, tokens: torch.Tensor) -> str:
        """See `AbstractText`."""
        return "".join(self._alphabet[token] for token in tokens.tolist())

    @cached_property
    def _alphabet(self) -> str:
        return "".join(sorted(set(self._text)))


@dataclass(frozen=True, kw_only=True)
class Shakespeare(Text):
    """`Text` sized for a comparison of half a minute: one block, and 256 test samples."""

    name: ClassVar[str] = "shakespeare"
    max_tested: ClassVar[int] = 256
    depth: int = 1


@dataclass(frozen=True, kw_only=True)
class TextBytes(AbstractText):
    """Tokens are the bytes of UTF-8, so that one model fits every text. See `AbstractText`."""

    name: ClassVar[str] = "text-bytes"

    @property
    def vocabulary(self) -> int:
        """See `AbstractText`."""
        return 256

    def encode(self, text: str) -> torch.Tensor:
        """See `AbstractText`."""
        return torch.from_numpy(np.frombuffer(text.encode(), np.uint8).astype(np.int64))

    def decode(self, tokens: torch.Tensor) -> str:
        """See `AbstractText`."""
        return bytes(tokens.tolist()).decode(errors="replace")
