"""Episodes in progress, as callbacks and `policy_mapping_fn` see them. The getters have RLlib's names."""

import copy
from collections.abc import Callable
from typing import Any

import numpy as np

Indices = int | slice | list[int] | None


def episode_id(rng: np.random.Generator) -> str:
    """Return a new episode ID of 32 hexadecimal digits."""
    return rng.bytes(16).hex()


class _History:
    """The steps of an episode so far. Each getter takes an index, a list, a slice, or None for all.

    Attributes:
        id_: A unique string.
        custom_data: A dict in which callbacks can keep values for the duration of the episode.
    """

    def __init__(self, id_: str) -> None:
        self.id_ = id_
        self.custom_data: dict[Any, Any] = {}
        self.is_terminated = self.is_truncated = False
        self._observations: list[Any] = []
        self._infos: list[Any] = []
        self._actions: list[Any] = []
        self._rewards: list[Any] = []

    def __len__(self) -> int:
        return len(self._actions)

    def __bool__(self) -> bool:
        return True

    @property
    def is_done(self) -> bool:
        return self.is_terminated or self.is_truncated

    @property
    def length(self) -> int:
        return len(self)

    def add_observation(self, observation: Any, info: Any) -> None:
        self._observations.append(_snapshot(observation))
        self._infos.append(_snapshot(info))

    def add_step(
        self, action: Any, observation: Any, reward: Any, terminated: bool, truncated: bool, info: Any
    ) -> None:
        self.add_observation(observation, info)
        self._actions.append(action)
        self._rewards.append(_snapshot(reward))
        self.is_terminated, self.is_truncated = bool(terminated), bool(truncated)

    def get_observations(self, indices: Indices = None) -> Any:
        return self._select(self._observations, indices)

    def get_infos(self, indices: Indices = None) -> Any:
        return self._select(self._infos, indices)

    def get_actions(self, indices: Indices = None) -> Any:
        return self._select(self._actions, indices)

    def get_rewards(self, indices: Indices = None) -> Any:
        return self._select(self._rewards, indices)

    def _select(self, items: list[Any], indices: Indices) -> Any:
        if isinstance(indices, list):
            return [items[index] for index in indices]
        return list(items) if indices is None else items[indices]


class SingleAgentEpisode(_History):
    """An episode of a Gymnasium environment."""

    def get_return(self) -> float:
        """Return the sum of the rewards so far."""
        return float(sum(self._rewards))

    total = property(get_return)


class MultiAgentEpisode(_History):
    """An episode with several agents. The getters return dicts keyed by agent.

    Attributes:
        agents: The return of each agent so far.
        policies: The policy of each agent that has been mapped.
    """

    def __init__(self, id_: str, mapping: Callable[[Any, Any], str]) -> None:
        super().__init__(id_)
        self._mapping = mapping
        self.agents: dict[Any, float] = {}
        self.policies: dict[Any, str] = {}

    def module_for(self, agent_id: Any) -> str:
        """Return the name of the policy that an agent has throughout this episode."""
        if agent_id not in self.policies:
            self.policies[agent_id] = self._mapping(agent_id, self)
        return self.policies[agent_id]

    def get_return(self) -> float:
        """Return the sum of all agents' rewards so far."""
        return float(sum(self.agents.values()))

    total = property(get_return)

    def _select(self, items: list[Any], indices: Indices) -> Any:
        steps = super()._select(items, indices)
        if not isinstance(steps, list):
            return steps
        agents = dict.fromkeys(agent for step in steps for agent in step)
        return {agent: [step[agent] for step in steps if agent in step] for agent in agents}


def _snapshot(value: Any) -> Any:
    """Copy the dicts, lists and arrays that an environment may reuse in its next step."""
    if isinstance(value, dict):
        return {key: _snapshot(item) for key, item in value.items()}
    return copy.copy(value) if isinstance(value, np.ndarray | list) else value
