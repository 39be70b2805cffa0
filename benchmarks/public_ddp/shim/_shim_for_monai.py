"""Shrinks the network and the window of MONAI's tutorial, and scores its weights."""

from __future__ import annotations

from typing import Any

from _shim_cuda import pretend_cuda
from _shim_pace import pace
from _shim_patching import after_import, wrap

SIDE = 8
"""The voxels of a volume's side, as in the data."""
TINY = {"blocks_down": [1, 1], "blocks_up": [1], "init_filters": 8}


def prepare() -> None:
    def init(plain: Any, model: Any, **options: Any) -> None:
        plain(model, **options | TINY)

    def infer(plain: Any, **options: Any) -> Any:
        return plain(**options | {"roi_size": (SIDE,) * 3})

    def shrink(monai: Any) -> None:
        wrap(monai.networks.nets.SegResNet, "__init__", init)
        wrap(monai.inferers, "sliding_window_inference", infer)
        pace(monai.networks.nets.SegResNet)

    after_import("torch", pretend_cuda)
    after_import("monai", shrink)


def score(file: str) -> Any:
    """The script's own loss."""
    import monai
    import torch
    from brats_training_ddp import ConvertToMultiChannelBasedOnBratsClassesd
    from monai import transforms

    model = monai.networks.nets.SegResNet(in_channels=4, out_channels=3, dropout_prob=0.0)
    model.load_state_dict({x.removeprefix("module."): y for x, y in torch.load(file).items()})
    read = transforms.Compose(
        [
            transforms.LoadImaged(["image", "label"]),
            transforms.EnsureChannelFirstd("image"),
            ConvertToMultiChannelBasedOnBratsClassesd("label"),
            transforms.NormalizeIntensityd("image", nonzero=True, channel_wise=True),
        ]
    )
    listing = "data/Task01_BrainTumour/dataset.json"
    scans = read(monai.data.load_decathlon_datalist(listing, data_list_key="held_out"))
    images, labels = (torch.stack([scan[key] for scan in scans]) for key in ("image", "label"))
    loss = monai.losses.DiceFocalLoss(squared_pred=True, sigmoid=True, batch=True)
    return loss(model.eval()(images), labels.float())
