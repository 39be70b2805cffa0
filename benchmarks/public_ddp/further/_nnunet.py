"""nnU-Net, an installed package that finds its folders by variables.

    pip install --no-deps --target CLONES/site-nnunet nnunetv2==2.9.2 acvl-utils batchgenerators \\
        batchgeneratorsv2==0.3.6 dynamic-network-architectures blosc2 ndindex msgpack SimpleITK \\
        scikit-image lazy-loader imageio tifffile nibabel einops yacs connected-components-3d \\
        seaborn matplotlib contourpy cycler fonttools kiwisolver pyparsing

The data are what its preprocessing leaves, with plans for a U-Net of three levels on 16 pixels a
side. They turn `batch_dice` off, which has six collectives in each step. Each host's installation
sets its variables. The shim gives it short epochs, a checkpoint after each, and no plots.
It gets its command for torchrun, since it refuses `-num_gpus` under any launcher.
"""

from __future__ import annotations

import json
import pickle
from pathlib import Path

import numpy as np
from PIL import Image

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program

BATCH = 4
SIDE = 16
NUM_CASES = 40
DATASET = "Dataset001_Discs"
RESAMPLING = {"is_seg": False, "order": 1, "order_z": 0, "force_separate_z": None}
NETWORK = {
    "n_stages": 3,
    "features_per_stage": [8, 8, 8],
    "conv_op": "torch.nn.modules.conv.Conv2d",
    "kernel_sizes": [[3, 3]] * 3,
    "strides": [[1, 1], [2, 2], [2, 2]],
    "n_conv_per_stage": [1, 1, 1],
    "n_conv_per_stage_decoder": [1, 1],
    "conv_bias": True,
    "norm_op": "torch.nn.modules.instancenorm.InstanceNorm2d",
    "norm_op_kwargs": {"affine": True},
    "nonlin": "torch.nn.LeakyReLU",
    "nonlin_kwargs": {"inplace": True},
}
CONFIGURATION = {
    "data_identifier": "nnUNetPlans_2d",
    "batch_size": 2 * BATCH,
    "patch_size": [SIDE, SIDE],
    "spacing": [1.0, 1.0],
    "use_mask_for_norm": [False],
    "resampling_fn_probabilities": "resample_data_or_seg_to_shape",
    "resampling_fn_probabilities_kwargs": RESAMPLING,
    "architecture": {
        "network_class_name": "dynamic_network_architectures.architectures.unet.PlainConvUNet",
        "arch_kwargs": NETWORK,
        "_kw_requires_import": ["conv_op", "norm_op", "nonlin"],
    },
    "batch_dice": False,
}
DESCRIPTIONS = {
    "nnUNetPlans": {
        "dataset_name": DATASET,
        "plans_name": "nnUNetPlans",
        "image_reader_writer": "NaturalImage2DIO",
        "transpose_forward": [0, 1, 2],
        "transpose_backward": [0, 1, 2],
        "label_manager": "LabelManager",
        "configurations": {"2d": CONFIGURATION},
    },
    "dataset": {
        "channel_names": {"0": "grey"},
        "labels": {"background": 0, "disc": 1, "core": 2},
        "file_ending": ".png",
    },
    "dataset_fingerprint": {},
}


def _slice(rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
    """A noisy disc with a brighter core, and its labels."""
    offsets = np.indices((SIDE, SIDE)) - rng.uniform(4, SIDE - 5, (2, 1, 1))
    labels = 2 - np.digitize(np.linalg.norm(offsets, axis=0), [2.5, 4.5])
    pixels = labels - 0.3 + rng.normal(0, 0.7, labels.shape)
    return pixels.astype(np.float32), labels.astype(np.int8)


def discs(folder: Path, _: int) -> None:
    rng = np.random.default_rng(0)
    root = folder / DATASET
    for name in ("nnUNetPlans_2d", "gt_segmentations"):
        (root / name).mkdir(parents=True)
    for name, content in DESCRIPTIONS.items():
        (root / f"{name}.json").write_text(json.dumps(content), "utf-8")
    for index in range(NUM_CASES):
        pixels, labels = _slice(rng)
        Image.fromarray(labels.astype(np.uint8)).save(root / f"gt_segmentations/{index}.png")
        mask = labels[None, None]
        np.savez(root / f"nnUNetPlans_2d/{index}.npz", data=pixels[None, None], seg=mask)
        properties = {
            "spacing": (999, 1, 1),
            "shape_before_cropping": (1, SIDE, SIDE),
            "bbox_used_for_cropping": [[0, 1], [0, SIDE], [0, SIDE]],
            "shape_after_cropping_and_before_resampling": (1, SIDE, SIDE),
            "class_locations": {label: np.argwhere(mask == label) for label in (1, 2)},
        }
        (root / f"nnUNetPlans_2d/{index}.pkl").write_bytes(pickle.dumps(properties, 4))
    pixels, labels = map(np.stack, zip(*(_slice(rng) for _ in range(64)), strict=True))
    np.savez(folder / "held_out.npz", pixels=pixels, labels=labels)


CASE = Case(
    program=Program(
        title="nnU-Net",
        repository="",
        commit="2.9.2",
        command="-m nnunetv2.run.run_training 1 2d 0",
        write_data=discs,
        batch=BATCH,
    ),
    shipped="results/*/*/fold_0/checkpoint_[lf]*",
    resume="--c",
    send=("data",),
    variables={"nnUNet_preprocessed": "data", "nnUNet_results": "results"},
    needs_cuda=True,
    metric=LOSS,
)
