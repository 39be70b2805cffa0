"""LeRobot's training of the policy ACT, which cycles its loader and counts steps.

    pip install --no-deps --target CLONES/site-lerobot draccus==0.10.0 pyyaml-include==1.4.1 \\
        toml==0.10.2 typing-inspect==0.9.0 mypy_extensions==1.2.0 einops==0.8.2 gymnasium==1.4.0 \\
        farama-notifications==0.0.6 deepdiff==8.6.2 orderly-set==5.5.0 jsonlines==4.0.0 \\
        av==15.1.0 imageio==2.39.0 pyserial==3.5 lerobot==0.4.4

Later releases need Python 3.12. The policy has narrow single layers, and sees states, not images.
The file is judged by the error of its actions in held-out episodes.
"""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program

FPS = 10
EPISODE = 20
"""Frames."""
NUM_HELD_OUT = 500


def _frames(num_frames: int, rng: np.random.Generator) -> dict[str, np.ndarray]:
    """In each episode, an arm approaches a goal. An action is its next position."""
    starts, goals = rng.normal(size=(2, num_frames // EPISODE, 1, 4))
    path = goals + (starts - goals) * 0.8 ** np.arange(EPISODE + 1)[:, None]
    columns = {
        "observation.state": path[:, :-1],
        "observation.environment_state": goals.repeat(EPISODE, 1),
        "action": path[:, 1:] + rng.normal(0, 0.05, path[:, 1:].shape),
    }
    return {name: values.reshape(-1, 4).astype(np.float32) for name, values in columns.items()}


def _write_dataset(root: Path, frames: dict[str, np.ndarray]) -> None:
    import pandas as pd

    index = np.arange(len(frames["action"]))
    starts = index[::EPISODE]
    counters = {
        "timestamp": (index % EPISODE / FPS).astype(np.float32),
        "frame_index": index % EPISODE,
        "episode_index": index // EPISODE,
        "index": index,
        "task_index": 0 * index,
    }
    episodes = {
        "episode_index": starts // EPISODE,
        "dataset_from_index": starts,
        "dataset_to_index": starts + EPISODE,
    }
    tables = {
        "data/chunk-000/file-000": pd.DataFrame({x: list(y) for x, y in frames.items()} | counters),
        "meta/episodes/chunk-000/file-000": pd.DataFrame(episodes),
        "meta/tasks": pd.DataFrame({"task_index": [0]}, index=["Reach the goal."]),
    }
    for name, table in tables.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        table.to_parquet(root / f"{name}.parquet")
    info = {
        "codebase_version": "v3.0",
        "fps": FPS,
        "total_episodes": len(starts),
        "total_frames": len(index),
        "features": {
            name: {"dtype": str(values.dtype), "shape": values.shape[1:] or [1], "names": None}
            for name, values in (frames | counters).items()
        },
    }
    stats = {name: {"mean": [0.0] * 4, "std": [1.0] * 4} for name in frames}
    (root / "meta/info.json").write_text(json.dumps(info), "utf-8")
    (root / "meta/stats.json").write_text(json.dumps(stats), "utf-8")


def reaching(folder: Path, num_samples: int) -> None:
    """LeRobot's format 3.0. The values need no normalization, so the scoring needs none."""
    rng = np.random.default_rng(0)
    _write_dataset(folder / "reach", _frames(num_samples, rng))
    np.savez(folder / "held_out.npz", **_frames(NUM_HELD_OUT, rng))


CASE = Case(
    program=Program(
        title="LeRobot",
        repository="",
        commit="0.4.4",
        command="-m lerobot.scripts.lerobot_train --dataset.repo_id=local/reach "
        "--dataset.root={data}/reach --output_dir=outputs/train/tiny --steps=150 --save_freq=50 "
        "--batch_size={batch} --num_workers=0 --policy.type=act --policy.device=cpu "
        "--policy.push_to_hub=false --policy.chunk_size=2 --policy.n_action_steps=2 "
        "--policy.dim_model=32 --policy.n_heads=2 --policy.dim_feedforward=32 "
        "--policy.n_encoder_layers=1 --policy.n_vae_encoder_layers=1 --policy.latent_dim=4 "
        "--policy.optimizer_lr=0.001",
        write_data=reaching,
        batch=8,
    ),
    shipped="outputs/train/tiny/checkpoints/last/pretrained_model/model.safetensors",
    checkpoint="outputs/train/tiny/checkpoints/last/pretrained_model/train_config.json",
    resume="--config_path={checkpoint} --resume=true",
    metric=LOSS,
)
