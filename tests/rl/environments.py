"""Environments for the tests: small ones that are learned in a moment, and broken ones."""

from typing import Any

import gymnasium
import numpy as np
from gymnasium import spaces


class Corridor(gymnasium.Env[Any, Any]):
    """Four steps to the right reach the goal; the best return is -3."""

    observation_space = spaces.Box(0, 4, (1,), np.float32)
    action_space = spaces.Discrete(2)

    def __init__(self, config: dict[str, Any] | None = None) -> None:
        self.length = (config or {}).get("length", 4)
        self.at = self.steps = 0

    def seen(self) -> Any:
        return np.array([self.at], np.float32)

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self.at = self.steps = 0
        return self.seen(), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        self.at = max(0, self.at + (1 if action else -1))
        self.steps += 1
        is_there = self.at == self.length
        return self.seen(), -1.0 + is_there, is_there, self.steps == 50, {}


class Target(gymnasium.Env[Any, Any]):
    """An action near 0.5 of those from 0 to 1 is the best. Each episode is one step."""

    observation_space = spaces.Discrete(3)
    action_space = spaces.Box(0, 1, (1,), np.float32)

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        return 1, {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        return 1, -100 * abs(float(action[0]) - 0.5), True, False, {}


class Recall(gymnasium.Env[Any, Any]):
    """First says what to do in the third step."""

    observation_space = spaces.Box(-1, 1, (2,), np.float32)
    action_space = spaces.Discrete(2)

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self.right, self.steps = int(self.np_random.integers(2)), 0
        return np.array([2 * self.right - 1, 0], np.float32), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        self.steps += 1
        is_over = self.steps == 3
        return np.array([0, self.steps == 2], np.float32), float(is_over and action == self.right), is_over, False, {}


class Sides(gymnasium.Env[Any, Any]):
    """Shows a bright square; the action says on which side it is. An episode has ten steps."""

    observation_space = spaces.Box(0, 255, (32, 36, 1), np.uint8)
    action_space = spaces.Discrete(2)

    def seen(self) -> Any:
        self.side, row, column = self.np_random.integers((2, 24, 10))
        picture = np.zeros(self.observation_space.shape, np.uint8)
        picture[row : row + 8, column + 18 * self.side :][:, :8] = 255
        return picture

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self.steps = 0
        return self.seen(), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        self.steps += 1
        reward = float(action == self.side)
        return self.seen(), reward, False, self.steps == 10, {}


class Chase:
    """A hunter on a ring of six catches two others, which are out then. It has the parallel API of PettingZoo."""

    possible_agents = ("hunter", "first", "second")

    def observation_space(self, agent: str) -> Any:
        return spaces.Box(0, 6, (2 if agent == "hunter" else 1,), np.float32)

    def action_space(self, agent: str) -> Any:
        return spaces.Discrete(2)

    def seen(self, agents: Any) -> dict[str, Any]:
        left = [self.places.get(one, 0) for one in ("first", "second")]
        return {one: np.array(left if one == "hunter" else [self.places[one]], np.float32) for one in agents}

    def render(self) -> Any:
        return np.zeros((32, 32, 3), np.uint8)

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        self.places, self.steps = {"first": 1, "second": 4}, 0  # steps to the right of the hunter
        return self.seen(self.possible_agents), {}

    def step(self, actions: dict[str, int]) -> tuple[Any, ...]:
        assert set(actions) == {"hunter", *self.places}, "who is out does not act"
        self.steps += 1
        move = 1 if actions["hunter"] else -1
        self.places = {one: (place - move) % 6 for one, place in self.places.items()}
        caught = [one for one, place in self.places.items() if place == 0]
        seen = self.seen(actions)
        self.places = {one: place for one, place in self.places.items() if place}
        rewards = {one: 1.0 * len(caught) if one == "hunter" else -1.0 * (one in caught) for one in actions}
        terminated = {one: one in caught or not self.places for one in actions}
        return seen, rewards, terminated, dict.fromkeys(actions, self.steps == 5), {}


class Drift(gymnasium.Env):
    """Random observations, with rewards that depend on them and on the action. Masked actions raise an error."""

    def __init__(self, config):
        self.config = config
        self.action_space = spaces.Box(-2, 3, (2,)) if config.get("continuous") else spaces.Discrete(3)
        self.observation_space = spaces.Box(-9, 9, (2, 3))
        if config.get("masked"):
            self.observation_space = spaces.Dict(action_mask=spaces.MultiBinary(3), a=self.observation_space)

    def observe(self):
        self.state = self.np_random.uniform(-1, 3, (2, 3)).astype(np.float32)
        if not self.config.get("masked"):
            return self.state
        self.mask = self.np_random.permutation(np.int8([0, 1, 1]))
        return {"action_mask": self.mask, "a": self.state}

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return self.observe(), {}

    def step(self, action):
        assert not self.config.get("masked") or self.mask[action], "illegal action"
        reward = float(self.state[0, 0] * np.sum(action)) + self.config.get("bonus", {}).get(1, 0)
        end = self.np_random.random()
        return self.observe(), reward, end < 0.1, end > 0.95, {"end": end}


class DriftInTurns:
    """Two agents take turns in `Drift`, and each loses half of what the other wins."""

    possible_agents = (0, 1)

    def __init__(self, config):
        self.env = Drift(config)

    def observation_space(self, agent):
        return self.env.observation_space

    def action_space(self, agent):
        return self.env.action_space

    def reset(self, *, seed=None, options=None):
        self.turn = 0
        return {0: self.env.reset(seed=seed)[0]}, {}

    def step(self, actions):
        observation, reward, *flags, _ = self.env.step(actions[self.turn])
        self.turn = 1 - self.turn
        rewards = {self.turn: -reward / 2, 1 - self.turn: reward}
        return {self.turn: observation}, rewards, *(dict.fromkeys((0, 1), flag) for flag in flags), {}
