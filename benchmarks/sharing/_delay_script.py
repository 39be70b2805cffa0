"""Three plain loops with one call a step: python _delay_script.py WORKLOAD STEPS RATE SEED

delay.py puts the data beside it. The seed chooses the first trained values, the batches and the
noise. The held-out loss is computed without noise, or with the same noise in every run.
"""

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional


class Language:
    """LoRA on every linear layer of DistilGPT2, with one row of 32 tokens in a step."""

    def __init__(self) -> None:
        import peft
        import transformers

        name = "distilbert/distilgpt2"
        text = Path("text.txt").read_text("utf-8")[:100_000]
        tokens = torch.tensor(transformers.AutoTokenizer.from_pretrained(name).encode(text))
        rows = tokens.unfold(0, 32, 32)
        self._train = rows[:-128]
        self._held_out = rows[-128::4]
        lora = peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", fan_in_fan_out=True)
        model = transformers.AutoModelForCausalLM.from_pretrained(name, use_cache=False)
        self.model = peft.get_peft_model(model, lora)

    def optimizer(self, rate: float) -> torch.optim.Optimizer:
        return torch.optim.AdamW(trained(self.model), rate)

    def loss(self, generator: torch.Generator) -> Tensor:
        row = self._train[torch.randint(len(self._train), (1,), generator=generator)]
        return self.model(input_ids=row, labels=row).loss

    def held_out_loss(self) -> Tensor:
        return self.model(input_ids=self._held_out, labels=self._held_out).loss


class Diffusion:
    """LoRA on the attention of a DDPM for CIFAR-10, which learns digits of 16 × 16, one a step."""

    def __init__(self) -> None:
        import peft
        from sklearn.datasets import load_digits

        diffusers = importlib.import_module("diffusers")
        name = "google/ddpm-cifar10-32"
        digits = torch.tensor(load_digits()["images"]).float()[:, None] / 8 - 1
        images = functional.interpolate(digits, 16, mode="bilinear").expand(-1, 3, -1, -1)
        self._train = images[:-48]
        self._held_out = images[-48:]
        self._schedule = diffusers.DDPMScheduler.from_pretrained(name)
        lora = peft.LoraConfig(r=8, target_modules=["to_q", "to_k", "to_v", "to_out.0"])
        self.model = peft.get_peft_model(diffusers.UNet2DModel.from_pretrained(name), lora)

    def optimizer(self, rate: float) -> torch.optim.Optimizer:
        return torch.optim.AdamW(trained(self.model), rate)

    def loss(self, generator: torch.Generator) -> Tensor:
        image = self._train[torch.randint(len(self._train), (1,), generator=generator)]
        return self._error(image, torch.randint(1000, (1,), generator=generator), generator)

    def held_out_loss(self) -> Tensor:
        times = torch.arange(len(self._held_out)) * 1000 // len(self._held_out) + 10
        return self._error(self._held_out, times, torch.Generator().manual_seed(0))

    def _error(self, images: Tensor, times: Tensor, generator: torch.Generator) -> Tensor:
        noise = torch.randn(images.shape, generator=generator)
        noisy = self._schedule.add_noise(images, noise, times)
        return functional.mse_loss(self.model(noisy, times).sample, noise)


class Cnn:
    """Four convolutions with batch norm, from scratch, with 32 images of CIFAR-10 in a step."""

    def __init__(self) -> None:
        self._splits = torch.load("images.pt")
        layers: list[nn.Module] = []
        for inputs, outputs in ((3, 16), (16, 32), (32, 64), (64, 64)):
            layers += [nn.Conv2d(inputs, outputs, 3, padding=1, bias=False), nn.MaxPool2d(2)]
            layers += [nn.BatchNorm2d(outputs), nn.ReLU()]
        self.model = nn.Sequential(*layers, nn.Flatten(), nn.Linear(256, 10))

    def optimizer(self, rate: float) -> torch.optim.Optimizer:
        return torch.optim.SGD(trained(self.model), rate, momentum=0.9, weight_decay=5e-4)

    def loss(self, generator: torch.Generator) -> Tensor:
        images, labels = self._splits["train"]
        rows = torch.randint(len(images), (32,), generator=generator)
        return self._error(images[rows], labels[rows])

    def held_out_loss(self) -> Tensor:
        return self._error(*self._splits["test"])

    def _error(self, images: Tensor, labels: Tensor) -> Tensor:
        return functional.cross_entropy(self.model(images / 64 - 2), labels)


WORKLOADS = {"language": Language, "diffusion": Diffusion, "cnn": Cnn}


def trained(model: nn.Module) -> Iterator[nn.Parameter]:
    return (weight for weight in model.parameters() if weight.requires_grad)


def main() -> None:
    steps = int(sys.argv[2])
    rate = float(sys.argv[3])
    seed = int(sys.argv[4])
    torch.manual_seed(seed)
    generator = torch.Generator().manual_seed(seed)
    workload = WORKLOADS[sys.argv[1]]()
    optimizer = workload.optimizer(rate)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, max(steps, 1))
    workload.model.train()
    for _ in range(steps):
        workload.loss(generator).backward()
        nn.utils.clip_grad_norm_(trained(workload.model), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    workload.model.eval()
    with torch.no_grad():
        print(f"held-out loss {workload.held_out_loss().item():.6f}")


if __name__ == "__main__":
    main()
