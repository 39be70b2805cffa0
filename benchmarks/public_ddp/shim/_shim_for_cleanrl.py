"""Gives CleanRL's PPO a game and a narrow network, and saves its weights."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Any

from _shim_pace import pace, rank
from _shim_patching import after_import, wrap

NUM_ACTIONS = 4
NUM_FRAMES = 64
NARROWING = 8


def _add_game(gym: Any) -> None:
    import numpy as np

    class Lamps(gym.Env):
        """One stripe of the screen is lit in each episode, and its action earns a point."""

        observation_space = gym.spaces.Box(0, 255, (NUM_ACTIONS, 4, 3), np.uint8)
        action_space = gym.spaces.Discrete(NUM_ACTIONS)
        ale = SimpleNamespace(lives=lambda: 1)

        def get_action_meanings(self) -> list[str]:
            return ["NOOP", "UP", "RIGHT", "LEFT"]

        def reset(self, seed: int | None = None, options: Any = None) -> Any:
            super().reset(seed=seed)
            self.lamp = self.np_random.integers(NUM_ACTIONS)
            self.age = 0
            return self._frame(), {}

        def step(self, action: int) -> Any:
            self.age += 1
            return self._frame(), float(action == self.lamp), self.age >= NUM_FRAMES, False, {}

        def _frame(self) -> Any:
            frame = self.np_random.integers(0, 100, self.observation_space.shape, np.uint8)
            frame[self.lamp] += 150
            return frame

    def close(plain: Any, envs: Any) -> None:
        import torch

        plain(envs)
        if rank() == 0:
            torch.save(sys._getframe(2).f_globals["agent"].state_dict(), "agent.pt")

    gym.register("Lamps-v0", Lamps)
    wrap(gym.vector.SyncVectorEnv, "close", close)


def _narrow(torch: Any) -> None:
    def init(plain: Any, layer: Any, num_inputs: int, num_outputs: int, *args: Any, **options: Any):
        # The frames, the actions and the value keep their numbers.
        widths = [x // NARROWING if x > NUM_ACTIONS else x for x in (num_inputs, num_outputs)]
        plain(layer, *widths, *args, **options)

    wrap(torch.nn.Conv2d, "__init__", init)
    wrap(torch.nn.Linear, "__init__", init)
    pace(torch.nn.Sequential)


def prepare() -> None:
    after_import("gymnasium", _add_game)
    after_import("torch", _narrow)


def score(file: str) -> Any:
    """The mean probability of the right action at the start of new episodes."""
    import numpy as np
    import torch
    from cleanrl.ppo_atari_multigpu import Agent, make_env

    game = make_env("Lamps-v0", 0, False, "")()
    agent = Agent(SimpleNamespace(single_action_space=game.action_space))
    agent.load_state_dict(torch.load(file, map_location="cpu"))
    starts = [(game.reset(seed=1000 + x)[0], game.unwrapped.lamp) for x in range(128)]
    frames, lamps = (torch.tensor(np.array(column)) for column in zip(*starts, strict=True))
    return 100 * agent.get_action_and_value(frames, lamps)[1].exp().mean()
