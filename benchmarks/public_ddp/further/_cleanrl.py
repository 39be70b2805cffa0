"""CleanRL's PPO for several GPUs, which sums its gradients itself, and has LOCAL_RANK for a rank.

    pip install --no-deps --target CLONES/site-cleanrl gymnasium==0.29.1 farama-notifications \\
        opencv-python-headless tyro

A made-up game takes the place of Atari, and the network has an eighth of its width. The script
saves nothing, so the shim saves the first rank's weights at the end.
"""

from __future__ import annotations

from public_ddp import _data
from public_ddp._case import Case
from public_ddp._programs import Program

CASE = Case(
    program=Program(
        title="CleanRL's `ppo_atari_multigpu.py`",
        repository="vwxyzjn/cleanrl",
        commit="fe8d8a03",
        paths=("cleanrl/ppo_atari_multigpu.py", "cleanrl_utils"),
        command="cleanrl/ppo_atari_multigpu.py --env-id Lamps-v0 --total-timesteps 3200 "
        "--local-num-envs 4 --num-steps 16 --num-minibatches 2 --update-epochs 3 "
        "--gamma 0.5",
        write_data=_data.nothing,
    ),
    shipped="agent.pt",
    resume=None,
    python_path=".",
    needs_cuda=True,
    metric="right actions, %",
)
