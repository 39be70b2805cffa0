"""The workloads of advice.py and fitting.py. Each trains in seconds on one core."""

from __future__ import annotations

import copy
import random
import string
from abc import abstractmethod
from dataclasses import dataclass
from functools import cached_property
from pydoc_data.topics import topics
from typing import ClassVar, NamedTuple

import torch
import torch.nn.functional as F
from torch import nn

from thinwire.seeds import generator_for
from thinwire.tasks import Task
from thinwire.tasks.base import Split
from thinwire.tasks.classification import AbstractClassification
from thinwire.tasks.images import FashionMnist
from thinwire.tasks.text import Shakespeare


class Adapted(nn.Module):
    """A frozen layer with a LoRA adapter of rank 8."""

    def __init__(self, base: nn.Linear):
        super().__init__()
        self.base = base
        self.lora_A = nn.Linear(base.in_features, 8, bias=False)
        self.lora_B = nn.Linear(8, base.out_features, bias=False)
        nn.init.zeros_(self.lora_B.weight)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.base(x) + 2 * self.lora_B(self.lora_A(x))


@dataclass(frozen=True, kw_only=True)
class FineTune(Shakespeare):
    """A GPT is adapted to the plays. It has learned from Python's language reference, and a
    quarter as much from the plays, so that its loss falls by only a few percent."""

    @cached_property
    def base(self) -> nn.Module:
        known = set(self.decode(torch.arange(self.vocabulary)))
        text = " ".join("".join(filter(known.__contains__, "".join(topics.values()))).split())
        rows = self.encode(text).unfold(0, self.context + 1, self.context)
        x, y = (part[-len(rows) // 4 :] for part in self.train_data())
        rows = torch.cat([rows, torch.cat([x, y[:, -1:]], 1)])
        with torch.random.fork_rng(devices=[]), torch.enable_grad():
            torch.manual_seed(0)
            model = Shakespeare.model(self)
            optimizer = torch.optim.AdamW(model.parameters(), 0.005)
            for batch in rows[torch.randint(len(rows), (500, 8))]:
                self.loss(model, batch[:, :-1], batch[:, 1:]).backward()
                optimizer.step()
                optimizer.zero_grad()
        return model.requires_grad_(False)

    def model(self) -> nn.Module:
        model = copy.deepcopy(self.base)
        for name, layer in list(model.named_modules()):
            if isinstance(layer, nn.Linear):
                model.set_submodule(name, Adapted(layer))
        return model


class FullFineTune(FineTune):
    """The same, with all weights trained."""

    def model(self) -> nn.Module:
        return copy.deepcopy(self.base).requires_grad_(True)


class Clothes(AbstractClassification):
    """A CNN with batch norm on Fashion-MNIST at 14 × 14 pixels."""

    name, uses_rngs = "clothes", ()

    @cached_property
    def splits(self) -> list[Split]:
        full = FashionMnist(train_limit=30_000, test_limit=3000)
        both = full.train_data(), full.test_data()
        return [((F.avg_pool2d(x.float(), 2) - 73) / 81, y) for x, y in both]

    def train_data(self) -> Split:
        return self.splits[0]

    def test_data(self) -> Split:
        return self.splits[1]

    def model(self) -> nn.Module:
        return nn.Sequential(
            *(nn.Conv2d(1, 16, 3, 2, 1), nn.BatchNorm2d(16), nn.ReLU()),
            *(nn.Conv2d(16, 32, 3, 2, 1), nn.BatchNorm2d(32), nn.ReLU()),
            *(nn.Flatten(), nn.Linear(512, 48), nn.ReLU(), nn.Linear(48, 10)),
        )


class DenseClothes(Clothes):
    """A perceptron on the same images."""

    def model(self) -> nn.Module:
        hidden = nn.Linear(196, 96), nn.GELU(), nn.Linear(96, 64), nn.GELU()
        return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(64, 10))


class RowReader(nn.Module):
    """An LSTM over the rows of an image."""

    def __init__(self) -> None:
        super().__init__()
        self.rows, self.classes = nn.LSTM(14, 64, batch_first=True), nn.Linear(64, 10)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.classes(self.rows(x[:, 0])[0][:, -1])


class RowClothes(Clothes):
    """An LSTM on the same images."""

    def model(self) -> nn.Module:
        return RowReader()


class Autoencoder(Clothes):
    """Restores the same images from 16 numbers; the loss is the mean squared error."""

    def model(self) -> nn.Module:
        encoder = nn.Linear(196, 128), nn.LayerNorm(128), nn.SiLU(), nn.Linear(128, 16)
        return nn.Sequential(*encoder, nn.Linear(16, 128), nn.SiLU(), nn.Linear(128, 196))

    def loss(self, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        return F.mse_loss(model(x.flatten(1)), x.flatten(1))

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        return 0.0, float(self.loss(model, *self.test_data()))


class Drawn(AbstractClassification):
    """Samples are drawn from a fixed distribution, so many that a training sees each once."""

    uses_rngs = ()
    sizes: ClassVar[tuple[int, int]]

    @abstractmethod
    def draw(self, count: int, generator: torch.Generator) -> Split:
        """The distribution, and then so many samples of it."""

    @cached_property
    def splits(self) -> list[Split]:
        x, y = self.draw(sum(self.sizes), generator_for(0, self.name))
        return list(zip(x.split(self.sizes), y.split(self.sizes), strict=True))

    def train_data(self) -> Split:
        return self.splits[0]

    def test_data(self) -> Split:
        return self.splits[1]


class Recommender(nn.Module):
    """Matrix factorization beside a small perceptron; 97 % of the parameters are embeddings."""

    def __init__(self, users: int, items: int):
        super().__init__()
        self.rows = nn.Embedding(users + items, 16)
        nn.init.normal_(self.rows.weight, std=0.05)
        self.mixed = nn.Sequential(nn.Flatten(), nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 1))

    def forward(self, pairs: torch.Tensor) -> torch.Tensor:
        both = self.rows(pairs)
        odds = self.mixed(both) + (both[:, 0] * both[:, 1]).sum(1, keepdim=True)
        return F.pad(odds, (1, 0))


class Clicks(Drawn):
    """Whether a user clicks on an item. The odds have rank 4, and most rows are seldom used."""

    name, sizes = "clicks", (204_800, 16_000)
    users, items = 3000, 1500

    def draw(self, count: int, generator: torch.Generator) -> Split:
        factors = torch.randn(self.users + self.items, 5, generator=generator)
        user, item = (
            first + (10.0 + torch.arange(n)).pow(-0.8).multinomial(count, True, generator=generator)
            for first, n in ((0, self.users), (self.users, self.items))
        )
        odds = 1.5 * (factors[user, 1:] * factors[item, 1:]).sum(1) + factors[item, 0] / 2
        clicked = torch.rand(count, generator=generator) < odds.sigmoid()
        return torch.stack([user, item], 1), clicked.long()

    def model(self) -> nn.Module:
        return Recommender(self.users, self.items)


class Residual(nn.Module):
    """A convolution along the text, with batch norm and dropout."""

    def __init__(self, dilation: int):
        super().__init__()
        wide = nn.Conv1d(48, 48, 3, padding=dilation, dilation=dilation)
        self.layers = nn.Sequential(wide, nn.BatchNorm1d(48), nn.GELU(), nn.Dropout(0.1))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + self.layers(x)


class GapReader(nn.Module):
    """Names the character in the middle of nine."""

    def __init__(self, vocabulary: int):
        super().__init__()
        self.characters, self.classes = nn.Embedding(vocabulary + 1, 48), nn.Linear(48, vocabulary)
        self.blocks = nn.Sequential(Residual(1), Residual(2))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.classes(self.blocks(self.characters(tokens).mT)[:, :, 4])


class Cloze(AbstractClassification):
    """A character of the plays is hidden, and guessed from its neighbours."""

    name, text = "cloze", Shakespeare(context=9)

    @cached_property
    def splits(self) -> list[Split]:
        x = self.text.train_data()[0]
        hidden = x.index_fill(1, torch.tensor([4]), self.text.vocabulary)
        return [(hidden[part], x[part, 4]) for part in (slice(-5000), slice(-5000, None))]

    def train_data(self) -> Split:
        return self.splits[0]

    def test_data(self) -> Split:
        return self.splits[1]

    def model(self) -> nn.Module:
        return GapReader(self.text.vocabulary)


class GatedCloze(Cloze):
    """The same characters, guessed by a perceptron with gated units."""

    def model(self) -> nn.Module:
        count = self.text.vocabulary
        hidden = nn.Linear(144, 192), nn.GLU(), nn.LayerNorm(96), nn.Linear(96, 192), nn.GLU()
        return nn.Sequential(
            nn.Embedding(count + 1, 16), nn.Flatten(), *hidden, nn.Linear(96, count)
        )


class GapAttender(nn.Module):
    """Names the character in the middle of nine, by torch's own encoder layers."""

    def __init__(self, vocabulary: int):
        super().__init__()
        self.characters, self.classes = nn.Embedding(vocabulary + 1, 32), nn.Linear(32, vocabulary)
        self.places = nn.Parameter(torch.randn(9, 32))
        layers = (nn.TransformerEncoderLayer(32, 2, 128, 0.0, batch_first=True) for _ in range(2))
        self.blocks = nn.Sequential(*layers)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.classes(self.blocks(self.characters(tokens) + self.places)[:, 4])


class AttendedCloze(Cloze):
    """The same characters, guessed by a transformer's encoder."""

    def model(self) -> nn.Module:
        return GapAttender(self.text.vocabulary)


class Recurrent(nn.Module):
    """A GRU that predicts the next character."""

    def __init__(self, vocabulary: int):
        super().__init__()
        self.characters, self.classes = nn.Embedding(vocabulary, 32), nn.Linear(96, vocabulary)
        self.cell = nn.GRU(32, 96, batch_first=True)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.classes(self.cell(self.characters(tokens))[0])


class RecurrentText(Shakespeare):
    """The plays, learned by a GRU."""

    def model(self) -> nn.Module:
        return Recurrent(self.vocabulary)


@dataclass(frozen=True, kw_only=True)
class MadeUpText(Shakespeare):
    """Each of 24 letters mostly follows from the two before it, by a random table. A short training
    ends while it is still learning that table, so a small lag shows as a large gap in the loss."""

    @cached_property
    def _text(self) -> str:
        draw = random.Random(0)
        letters = string.ascii_lowercase[:24]
        table = {a + b: draw.choices(letters, k=2) for a in letters for b in letters}
        text = list(letters[:2])
        for _ in range(250_000):
            choices = table[text[-2] + text[-1]] if draw.random() < 0.95 else letters
            text.append(draw.choice(choices))
        return "".join(text)


class Regression(Drawn):
    """The targets have little noise, so a gradient is mostly signal, and the loss can fall far."""

    sizes = (40_000, 2000)

    def loss(self, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        return F.mse_loss(model(x), y)

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        return 0.0, float(self.loss(model, *self.test_data()))


class LinearHead(Regression):
    """One layer on frozen features, of which a few directions are far larger than the others."""

    name = "linear head"

    def draw(self, count: int, generator: torch.Generator) -> Split:
        weights = torch.randn(24, 512 + 64, generator=generator) / 5
        x, y = (torch.randn(count, 24, generator=generator) @ weights).split([512, 64], 1)
        return x.relu(), y.tanh() + 0.1 * torch.randn(y.shape, generator=generator)

    def model(self) -> nn.Module:
        return nn.Linear(512, 64)


class Student(Regression):
    """Two layers learn what two smaller ones with random weights give."""

    name = "student"

    def draw(self, count: int, generator: torch.Generator) -> Split:
        first, second = (torch.randn(64, 32, generator=generator) / 6 for _ in range(2))
        x = torch.randn(count, 64, generator=generator)
        y = (x @ first).relu() @ second.T
        return x, y + 0.1 * torch.randn(y.shape, generator=generator)

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 64))


class Bottleneck(Regression):
    """An autoencoder restores points of a curved surface from 16 numbers."""

    name = "bottleneck"

    def draw(self, count: int, generator: torch.Generator) -> Split:
        weights = torch.randn(8, 96, generator=generator) / 2
        x = (torch.randn(count, 8, generator=generator) @ weights).tanh()
        x += 0.1 * torch.randn(x.shape, generator=generator)
        return x, x

    def model(self) -> nn.Module:
        encoder = nn.Linear(96, 128), nn.SiLU(), nn.Linear(128, 16)
        return nn.Sequential(*encoder, nn.Linear(16, 128), nn.SiLU(), nn.Linear(128, 96))


class Workload(NamedTuple):
    """DDP takes `steps`. The rate rises to `lr` in the first tenth, and then falls by a cosine."""

    task: Task
    machines: int
    batch: int
    steps: int
    optimizer: str
    lr: float
    weight_decay: float = 0.0


WORKLOADS = {
    "gpt": Workload(Shakespeare(), 2, 4, 300, "adamw", 0.006),
    "gpt-on-4": Workload(Shakespeare(), 4, 4, 240, "adamw", 0.01),
    "mlp": Workload(DenseClothes(), 2, 32, 400, "adam", 0.003),
    "rec": Workload(Clicks(), 2, 256, 400, "adamw", 0.02, 0.05),
    "cnn": Workload(Clothes(), 2, 16, 300, "sgd", 0.04, 5e-4),
    "lora": Workload(FineTune(), 2, 4, 160, "adamw", 0.005),
    "full-on-4": Workload(FullFineTune(), 4, 4, 160, "adamw", 0.0003),
    "lstm": Workload(RowClothes(), 2, 16, 400, "adamw", 0.01),
    "cloze": Workload(Cloze(), 2, 32, 300, "adamw", 0.005, 0.01),
    "cloze-on-4": Workload(Cloze(), 4, 32, 300, "adamw", 0.005, 0.01),
    "cloze-by-sgd": Workload(Cloze(), 4, 32, 300, "sgd", 0.1, 5e-4),
    "coder-4x": Workload(Autoencoder(), 2, 32, 400, "adamw", 0.016, 0.01),
    "gated": Workload(GatedCloze(), 2, 64, 400, "adamw", 0.003, 0.01),
    "gru": Workload(RecurrentText(context=16), 2, 8, 300, "adamw", 0.004, 0.01),
    "encoder-on-4": Workload(AttendedCloze(), 4, 16, 400, "adamw", 0.004, 0.01),
    "steep-gpt": Workload(MadeUpText(width=48, context=16), 2, 16, 400, "adamw", 0.004, 0.1),
    "steep-gpt-on-4": Workload(MadeUpText(width=48, context=16), 4, 8, 400, "adamw", 0.008, 0.1),
    "head": Workload(LinearHead(), 2, 32, 200, "sgd", 0.6),
    "head-on-4": Workload(LinearHead(), 4, 16, 200, "sgd", 0.6),
    "student": Workload(Student(), 2, 32, 200, "sgd", 1.0),
    "student-on-4": Workload(Student(), 4, 16, 200, "sgd", 1.0),
    "bottleneck": Workload(Bottleneck(), 2, 32, 200, "adamw", 0.016),
    "bottleneck-on-4": Workload(Bottleneck(), 4, 16, 200, "adamw", 0.016),
}
