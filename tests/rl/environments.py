"""Small environments that policies learn within seconds."""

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
        self.position = self.steps = 0

    def observe(self) -> Any:
        return np.array([self.position], np.float32)

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self.position = self.steps = 0
        return self.observe(), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        self.position = max(0, self.position + (1 if action else -1))
        self.steps += 1
        at_goal = self.position == self.length
        return self.observe(), -1.0 + at_goal, at_goal, self.steps == 50, {}


class Target(gymnasium.Env[Any, Any]):
    """Actions range from 0 to 1, and 0.5 is the best. Each episode is one step."""

    observation_space = spaces.Discrete(3)
    action_space = spaces.Box(0, 1, (1,), np.float32)

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        return 1, {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        return 1, -100 * abs(float(action[0]) - 0.5), True, False, {}


class Recall(gymnasium.Env[Any, Any]):
    """The first observation shows the action that is rewarded in the third step, so a policy needs memory."""

    observation_space = spaces.Box(-1, 1, (2,), np.float32)
    action_space = spaces.Discrete(2)

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self.correct_action, self.steps = int(self.np_random.integers(2)), 0
        return np.array([2 * self.correct_action - 1, 0], np.float32), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        self.steps += 1
        terminated = self.steps == 3
        return (
            np.array([0, self.steps == 2], np.float32),
            float(terminated and action == self.correct_action),
            terminated,
            False,
            {},
        )


class Sides(gymnasium.Env[Any, Any]):
    """Shows a bright square; the rewarded action names the side that it is on. An episode has ten steps."""

    observation_space = spaces.Box(0, 255, (32, 36, 1), np.uint8)
    action_space = spaces.Discrete(2)

    def observe(self) -> Any:
        self.side, row, column = self.np_random.integers((2, 24, 10))
        image = np.zeros(self.observation_space.shape, np.uint8)
        image[row : row + 8, column + 18 * self.side :][:, :8] = 255
        return image

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self.steps = 0
        return self.observe(), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        self.steps += 1
        reward = float(action == self.side)
        return self.observe(), reward, False, self.steps == 10, {}


class Chase:
    """A hunter chases two agents on a ring of six cells. Caught agents terminate. Uses PettingZoo's parallel API."""

    possible_agents = ("hunter", "first", "second")

    def observation_space(self, agent: str) -> Any:
        return spaces.Box(0, 6, (2 if agent == "hunter" else 1,), np.float32)

    def action_space(self, agent: str) -> Any:
        return spaces.Discrete(2)

    def observe(self, agents: Any) -> dict[str, Any]:
        prey_offsets = [self.offsets.get(agent, 0) for agent in ("first", "second")]
        return {
            agent: np.array(prey_offsets if agent == "hunter" else [self.offsets[agent]], np.float32)
            for agent in agents
        }

    def render(self) -> Any:
        return np.zeros((32, 32, 3), np.uint8)

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        self.offsets, self.steps = {"first": 1, "second": 4}, 0  # cells to the right of the hunter
        return self.observe(self.possible_agents), {}

    def step(self, actions: dict[str, int]) -> tuple[Any, ...]:
        assert set(actions) == {"hunter", *self.offsets}, "a terminated agent must not act"
        self.steps += 1
        move = 1 if actions["hunter"] else -1
        self.offsets = {agent: (offset - move) % 6 for agent, offset in self.offsets.items()}
        caught = [agent for agent, offset in self.offsets.items() if offset == 0]
        observations = self.observe(actions)
        self.offsets = {agent: offset for agent, offset in self.offsets.items() if offset}
        rewards = {agent: 1.0 * len(caught) if agent == "hunter" else -1.0 * (agent in caught) for agent in actions}
        terminated = {agent: agent in caught or not self.offsets for agent in actions}
        return observations, rewards, terminated, dict.fromkeys(actions, self.steps == 5), {}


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
