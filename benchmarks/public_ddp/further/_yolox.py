"""YOLOX, which counts its GPUs by nvidia-smi, spawns its ranks, and ships its moving average.

    pip install --no-deps --target CLONES/site-yolox loguru tabulate ultralytics-thop \\
        opencv-python-headless pycocotools

Its experiment has a backbone of three layers and a head for one scale. The images are those of
torchvision's detection. The shim answers for nvidia-smi, which the CUDA stand-in lacks, and has
pycocotools evaluate, so that nothing is compiled. The metric is its loss on held-out images.
"""

from __future__ import annotations

from pathlib import Path

from public_ddp._case import LOSS, Case
from public_ddp._programs import EPOCHS, Program
from public_ddp.further import _detection

EXPERIMENT = f"""
from torch import nn
from yolox.exp import Exp as Base
from yolox.models import YOLOX, YOLOXHead
from yolox.models.network_blocks import BaseConv


class Backbone(nn.Sequential):
    def forward(self, images):
        return [super().forward(images)]


class Exp(Base):
    def __init__(self):
        super().__init__()
        self.exp_name = "tiny"
        self.num_classes = 3
        self.data_dir = "data/boxes"
        self.data_num_workers = 0
        self.input_size = self.test_size = (32, 32)
        self.multiscale_range = 0
        self.mosaic_prob = self.hsv_prob = 0.0
        self.max_epoch = {EPOCHS}
        self.warmup_epochs = self.no_aug_epochs = 1
        self.basic_lr_per_img = 0.002

    def get_model(self):
        if getattr(self, "model", None) is None:
            layers = [BaseConv(inputs, 16, 3, 2) for inputs in (3, 16, 16)]
            head = YOLOXHead(self.num_classes, 1 / 16, strides=[8], in_channels=[256])
            head.initialize_biases(1e-2)
            self.model = YOLOX(Backbone(*layers), head)
        return self.model.train()
"""


def write_data(folder: Path, num_samples: int) -> None:
    _detection.write_data(folder / "boxes", num_samples)
    (folder / "tiny.py").write_text(EXPERIMENT, "utf-8")


CASE = Case(
    program=Program(
        title="YOLOX",
        repository="Megvii-BaseDetection/YOLOX",
        commit="6ddff48",
        paths=("tools", "yolox"),
        command="-m tools.train -f {data}/tiny.py -d 2 -b 8",
        write_data=write_data,
        batch=4,
    ),
    shipped="YOLOX_outputs/tiny/latest_ckpt.pth",
    resume="--resume",
    starts_ranks=True,
    needs_cuda=True,
    metric=LOSS,
)
