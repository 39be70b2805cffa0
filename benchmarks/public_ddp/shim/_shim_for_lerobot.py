"""Paces LeRobot's policy ACT, and scores its weights."""

from __future__ import annotations

from typing import Any

from _shim_pace import pace
from _shim_patching import add_module, after_import

SAVED = "outputs/train/tiny/checkpoints/last/pretrained_model"


def prepare() -> None:
    def pace_policy(module: Any) -> None:
        pace(module.ACTPolicy, count=lambda batch: len(batch["action"]))

    def hide_transformers(module: Any) -> None:
        """It is optional, and this release can't import its present version."""
        module._transformers_available = False

    # Another policy, whose imports take seconds.
    add_module("lerobot.policies.groot.modeling_groot", GrootPolicy=None)
    after_import("lerobot.utils.import_utils", hide_transformers)
    after_import("lerobot.policies.act.modeling_act", pace_policy)


def score(file: str) -> Any:
    import numpy as np
    import torch
    from lerobot.configs.policies import PreTrainedConfig
    from lerobot.policies.act.modeling_act import ACTPolicy
    from safetensors.torch import load_file

    policy = ACTPolicy(PreTrainedConfig.from_pretrained(SAVED))
    policy.load_state_dict(load_file(file))
    frames = {x: torch.from_numpy(y) for x, y in np.load("data/held_out.npz").items()}
    actions = frames.pop("action")
    return (policy.predict_action_chunk(frames)[:, 0] - actions).abs().mean()
