"""Training steps of the kinds of networks that the publication has, and of today's.

A processor gets small ones of the same build. `thinwire reproduce accelerators` puts the sizes of
the large ones beside the published ones.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from thinwire.models.inception_v4 import Branches, conv
from thinwire.planner.bench.mode import Mode
from thinwire.planner.bench.work import Ready, Work

Build = Callable[[], nn.Module]

_SPEECH = {True: (1024, 5), False: (64, 2)}
"""Size and number of Deep Speech 2's recurrent layers, by whether it is large."""

_LETTERS = 29


class Residual(nn.Module):
    """A block beside a shortcut; `cat` joins them as DenseNet does, instead of adding.

    Args:
        body: the block.
        shortcut: None: the input itself.
        cat: see above.
    """

    def __init__(self, body: nn.Module, shortcut: nn.Module | None = None, *, cat: bool = False):
        super().__init__()
        self.body, self.shortcut, self.cat = body, shortcut or nn.Identity(), cat

    def forward(self, x: Tensor) -> Tensor:
        """See torch."""
        found, beside = self.body(x), self.shortcut(x)
        return torch.cat([beside, found], 1) if self.cat else F.relu(beside + found)


class Recurrent(nn.Module):
    """Recurrent layers whose outputs alone are handed on, (batch, length, size)."""

    def __init__(self, cell: str, inputs: int, size: int, layers: int):
        super().__init__()
        self.cells = getattr(nn, cell)(inputs, size, layers, batch_first=True)

    def forward(self, x: Tensor) -> Tensor:
        """See torch."""
        return self.cells(x)[0]


class TwoWay(nn.Module):
    """An LSTM layer in both directions, whose outputs are added and normalised over the batch."""

    def __init__(self, inputs: int, size: int):
        super().__init__()
        self.cells = nn.LSTM(inputs, size, batch_first=True, bidirectional=True)
        self.norm = nn.BatchNorm1d(size)

    def forward(self, x: Tensor) -> Tensor:
        """See torch."""
        ahead, back = self.cells(x)[0].chunk(2, -1)
        return self.norm((ahead + back).flatten(0, 1)).view_as(ahead)


class Frames(nn.Module):
    """Feature maps as a sequence: (batch, channels, bins, frames) to (batch, frames, values)."""

    def forward(self, x: Tensor) -> Tensor:
        """See torch."""
        return x.flatten(1, 2).transpose(1, 2)


class Block(nn.Module):
    """A GPT's: causal attention and two layers, each behind a norm and beside a shortcut."""

    def __init__(self, size: int, heads: int):
        super().__init__()
        self.heads = heads
        self.norms = nn.ModuleList([nn.LayerNorm(size), nn.LayerNorm(size)])
        self.qkv, self.out = nn.Linear(size, 3 * size), nn.Linear(size, size)
        self.wide = nn.Sequential(nn.Linear(size, 4 * size), nn.GELU(), nn.Linear(4 * size, size))

    def forward(self, x: Tensor) -> Tensor:
        """See torch."""
        batch, length, size = x.shape
        q, k, v = (
            each.view(batch, length, self.heads, -1).transpose(1, 2)
            for each in self.qkv(self.norms[0](x)).chunk(3, -1)
        )
        found = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(found.transpose(1, 2).reshape(batch, length, size))
        return x + self.wide(self.norms[1](x))


class Translator(nn.Module):
    """Encoder and decoder with one embedding for both and for the output; both read the batch."""

    def __init__(self, size: int, heads: int, depth: int, words: int):
        super().__init__()
        self.embedding = nn.Embedding(words, size)
        nn.init.normal_(self.embedding.weight, std=size**-0.5)
        self.layers = nn.Transformer(size, heads, depth, depth, 4 * size, 0.0, batch_first=True)

    def forward(self, tokens: Tensor) -> Tensor:
        """See torch."""
        x = self.embedding(tokens)
        mask = nn.Transformer.generate_square_subsequent_mask(x.shape[1], x.device)
        found = self.layers(x, x, tgt_mask=mask, tgt_is_causal=True)
        return F.linear(found, self.embedding.weight)


def _layers(*layers: nn.Module) -> list[nn.Module]:
    return list(layers)


def _head(inputs: int, classes: int) -> list[nn.Module]:
    return [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(inputs, classes)]


def alexnet(large: bool) -> nn.Module:
    """AlexNet of torchvision's widths; small: the same for 32 × 32."""
    first = nn.Conv2d(3, 64, 11, 4, 2) if large else nn.Conv2d(3, 64, 3, 1, 1)
    side, wide, classes = (6, 4096, 1000) if large else (3, 256, 10)
    return nn.Sequential(
        first, nn.ReLU(), nn.MaxPool2d(3, 2), nn.Conv2d(64, 192, 5, 1, 2), nn.ReLU(),
        nn.MaxPool2d(3, 2), nn.Conv2d(192, 384, 3, 1, 1), nn.ReLU(), nn.Conv2d(384, 256, 3, 1, 1),
        nn.ReLU(), nn.Conv2d(256, 256, 3, 1, 1), nn.ReLU(), nn.MaxPool2d(3, 2), nn.Flatten(),
        nn.Linear(256 * side**2, wide), nn.ReLU(), nn.Linear(wide, wide), nn.ReLU(),
        nn.Linear(wide, classes),
    )  # fmt: skip


def vgg(large: bool) -> nn.Module:
    """VGG-16; small: a quarter of the channels."""
    layers: list[nn.Module] = []
    inputs, scale = 3, 1 if large else 4
    for outputs, count in ((64, 2), (128, 2), (256, 3), (512, 3), (512, 3)):
        for _ in range(count):
            layers += [nn.Conv2d(inputs, outputs // scale, 3, 1, 1), nn.ReLU()]
            inputs = outputs // scale
        layers.append(nn.MaxPool2d(2))
    side, wide, classes = (7, 4096, 1000) if large else (1, 128, 10)
    return nn.Sequential(
        *layers, nn.Flatten(), nn.Linear(inputs * side**2, wide), nn.ReLU(),
        nn.Linear(wide, wide), nn.ReLU(), nn.Linear(wide, classes),
    )  # fmt: skip


def resnet(large: bool) -> nn.Module:
    """ResNet-50; small: ResNet-18 with a quarter of the channels."""
    if not large:
        layers, inputs = _layers(conv(3, 16)), 16
        for outputs, stride in ((16, 1), (32, 2), (64, 2), (128, 2)):
            for step in (stride, 1):
                body = nn.Sequential(conv(inputs, outputs, 3, step), conv(outputs, outputs)[:2])
                change = (
                    None if step == 1 and inputs == outputs else conv(inputs, outputs, 1, step)[:2]
                )
                layers.append(Residual(body, change))
                inputs = outputs
        return nn.Sequential(*layers, *_head(inputs, 10))
    layers, inputs = _layers(conv(3, 64, 7, 2), nn.MaxPool2d(3, 2, 1)), 64
    for size, count, stride in ((64, 3, 1), (128, 4, 2), (256, 6, 2), (512, 3, 2)):
        for step in (stride, *[1] * (count - 1)):
            body = nn.Sequential(
                conv(inputs, size, 1), conv(size, size, 3, step), conv(size, 4 * size, 1)[:2]
            )
            change = None if inputs == 4 * size else conv(inputs, 4 * size, 1, step)[:2]
            layers.append(Residual(body, change))
            inputs = 4 * size
    return nn.Sequential(*layers, *_head(inputs, 1000))


def inception(large: bool) -> nn.Module:
    """Inception v3 without its auxiliary classifier; small: a quarter of the channels."""
    scale, chain = 1 if large else 4, nn.Sequential

    def way(inputs: int, *steps: tuple[int, int, int], stride: int = 0) -> nn.Sequential:
        """Convolutions by channels, height and width; with a stride the last one is unpadded."""
        layers, inputs = _layers(), max(3, inputs // scale)
        for count, (channels, high, wide) in enumerate(steps, start=1):
            last, outputs = stride and count == len(steps), channels // scale
            layers += conv(inputs, outputs, (high, wide), stride if last else 1, same=not last)
            inputs = outputs
        return chain(*layers)

    def mixed(n: int, direct: int, pooled: int, *ways: nn.Module) -> nn.Module:
        pool = chain(nn.AvgPool2d(3, 1, 1), way(n, (pooled, 1, 1)))
        return Branches(way(n, (direct, 1, 1)), *ways, pool)

    def forked(first: nn.Module) -> nn.Module:
        return chain(first, Branches(way(384, (384, 1, 3)), way(384, (384, 3, 1))))

    half, twice = nn.MaxPool2d(3, 2), ((64, 1, 1), (96, 3, 3), (96, 3, 3))
    layers = _layers(way(3, (32, 3, 3), stride=2), way(32, (32, 3, 3), stride=1))
    layers += [way(32, (64, 3, 3)), half, way(64, (80, 1, 1), (192, 3, 3), stride=1), half]
    for n, pooled in ((192, 32), (256, 64), (288, 64)):
        layers.append(mixed(n, 64, pooled, way(n, (48, 1, 1), (64, 5, 5)), way(n, *twice)))
    layers.append(Branches(way(288, (384, 3, 3), stride=2), way(288, *twice, stride=2), half))
    for c in (128, 160, 160, 192):
        deep = way(768, (c, 1, 1), (c, 7, 1), (c, 1, 7), (c, 7, 1), (192, 1, 7))
        layers.append(mixed(768, 192, 192, way(768, (c, 1, 1), (c, 1, 7), (192, 7, 1)), deep))
    deep = way(768, (192, 1, 1), (192, 1, 7), (192, 7, 1), (192, 3, 3), stride=2)
    layers.append(Branches(way(768, (192, 1, 1), (320, 3, 3), stride=2), deep, half))
    for n in (1280, 2048):
        deep = way(n, (448, 1, 1), (384, 3, 3))
        layers.append(mixed(n, 320, 192, forked(way(n, (384, 1, 1))), forked(deep)))
    return chain(*layers, *_head(2048 // scale, 1000 if large else 10))


def densenet(large: bool) -> nn.Module:
    """DenseNet-121; small: two layers a block that grow by 12."""
    growth, counts, classes = (32, (6, 12, 24, 16), 1000) if large else (12, (2, 2, 2), 10)
    inputs = 2 * growth
    stem = [conv(3, inputs, 7, 2), nn.MaxPool2d(3, 2, 1)] if large else [conv(3, inputs)]
    layers = _layers(*stem)
    for index, count in enumerate(counts):
        for _ in range(count):
            body = nn.Sequential(conv(inputs, 4 * growth, 1), conv(4 * growth, growth))
            layers.append(Residual(body, cat=True))
            inputs += growth
        if index < len(counts) - 1:
            layers += [conv(inputs, inputs // 2, 1), nn.AvgPool2d(2)]
            inputs //= 2
    return nn.Sequential(*layers, *_head(inputs, classes))


def lstm(large: bool) -> nn.Module:
    """A language model of two LSTM layers, as trained on PTB."""
    size, words = (1500, 10_000) if large else (200, 1000)
    return nn.Sequential(
        nn.Embedding(words, size), Recurrent("LSTM", size, size, 2), nn.Linear(size, words)
    )


def deepspeech2(large: bool) -> nn.Module:
    """Two convolutions over 161 bins, five two-way LSTM layers of 1,024, and 29 letters.

    These sizes give the 87 million parameters of the publication. Small: two layers of 64.
    """
    size, layers = _SPEECH[large]
    return nn.Sequential(
        nn.Conv2d(1, 32, (41, 11), (2, 2), (20, 5)), nn.BatchNorm2d(32), nn.Hardtanh(0, 20),
        nn.Conv2d(32, 32, (21, 11), (2, 1), (10, 5)), nn.BatchNorm2d(32), nn.Hardtanh(0, 20),
        Frames(), TwoWay(32 * 41, size), *(TwoWay(size, size) for _ in range(layers - 1)),
        nn.Linear(size, _LETTERS),
    )  # fmt: skip


def transformer(large: bool) -> nn.Module:
    """The base Transformer, 6 + 6 layers; small: 2 + 2."""
    return Translator(512, 8, 6, 37_000) if large else Translator(128, 4, 2, 1000)


def gpt(large: bool) -> nn.Module:
    """GPT-2 small, its output layer by itself; small: two blocks."""
    size, heads, depth, words = (768, 12, 12, 50_257) if large else (128, 4, 2, 1000)
    blocks = [Block(size, heads) for _ in range(depth)]
    return nn.Sequential(nn.Embedding(words, size), *blocks, nn.Linear(size, words, bias=False))


_IMAGES = {
    "AlexNet": (alexnet, 128),
    "VGG-16": (vgg, 64),
    "ResNet": (resnet, 64),
    "Inception": (inception, 64),
    "DenseNet": (densenet, 32),
}
_WORDS = {
    "2-layer LSTM": (lstm, (64, 35), 10_000),
    "Transformer": (transformer, (16, 256), 37_000),
    "GPT": (gpt, (4, 1024), 50_257),
}


def networks(*, large: bool) -> Iterator[Work]:
    """All of them; `large` is for accelerators."""
    classes = 1000 if large else 10
    for name, (build, batch) in _IMAGES.items():
        wide, narrow = (299, 75) if build is inception else (224, 32)
        count, side = (batch, wide) if large else (16, narrow)
        data = partial(torch.randn, count, 3, side, side)
        yield training(name, partial(build, large), data, (count,), classes, "image")
    for name, (build, full, vocabulary) in _WORDS.items():
        shape, words = (full, vocabulary) if large else ((8, 32), 1000)
        data = partial(torch.randint, words, shape)
        work = training(name, partial(build, large), data, shape, words, "token")
        yield replace(work, compiles=build is not lstm)
    shape = (16, 1000) if large else (2, 100)
    data = partial(torch.randn, shape[0], 1, 161, shape[1])
    labels = shape[0], shape[1] // 2
    # The name differs from that of older cards' row, which has GRUs and no CTC.
    name, build = "Deep Speech 2 CTC", partial(deepspeech2, large)
    work = training(name, build, data, labels, _LETTERS, "frame", ctc_loss)
    yield replace(work, compiles=False, flops=math.prod(labels) * _speech_flops(*_SPEECH[large]))


def _speech_flops(size: int, layers: int) -> float:
    """Of a training step of `deepspeech2`, for each frame: counting them would take minutes.

    The first convolution's input needs no gradient."""
    first, second = 32 * 81 * 41 * 11, 32 * 41 * 32 * 21 * 11
    cells = 2 * 4 * size * (32 * 41 + size + (layers - 1) * 2 * size)
    return 2.0 * (2 * first + 3 * (second + cells + size * _LETTERS))


def cross_entropy(scores: Tensor, labels: Tensor) -> Tensor:
    """The loss of one class for each image or token."""
    return F.cross_entropy(scores.flatten(0, -2), labels.flatten())


def ctc_loss(scores: Tensor, labels: Tensor) -> Tensor:
    """The loss of a transcript that has a letter for every four frames.

    Args:
        scores: (batch, frames, letters); letter 0 is the blank.
        labels: (batch, frames), of which the transcripts are made.
    """
    if scores.is_meta:  # torch has no CTC without data, and counts no operations for it
        return scores.sum()
    batch, frames, _ = scores.shape
    text = labels[:, : frames // 4].clamp(min=1)
    logs = scores.log_softmax(-1).transpose(0, 1)
    heard, written = (torch.full((batch,), n, device="cpu") for n in (frames, text.shape[1]))
    return F.ctc_loss(logs, text, heard, written)


def training(
    name: str,
    build: Build,
    data: Callable[[], Tensor],
    labels: tuple[int, ...],
    classes: int,
    unit: str,
    loss_of: Callable[[Tensor, Tensor], Tensor] = cross_entropy,
) -> Work:
    """Forward, backward and a step of SGD with momentum, on data that stay on the device.

    Args:
        name: of the network.
        build: makes it.
        data: makes a batch.
        labels: their shape; one of the classes each.
        classes: how many there are.
        unit: what a label belongs to.
        loss_of: takes the scores and the labels.
    """

    def make(device: torch.device, mode: Mode) -> Ready:
        torch.manual_seed(0)
        with device:
            model, batch = build(), data()
            target = torch.randint(classes, labels)
        optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)
        exact, timed = mode.dtype == torch.float32, mode.wrap(model)

        def step() -> Tensor:
            optimizer.zero_grad()
            with nullcontext() if exact else torch.autocast(device.type, mode.dtype):
                found = timed(batch)
            loss = loss_of(found.float(), target)
            loss.backward()
            optimizer.step()
            return loss.detach()

        return Ready(step=step, error=lambda: 0.0 if step().isfinite() else float("inf"))

    return Work(name=name, kind="model", samples=math.prod(labels), unit=unit, make=make)
