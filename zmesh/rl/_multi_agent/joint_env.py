"""Lets a multi-agent environment be recorded like any other."""

from collections.abc import Callable
from typing import Any

import numpy as np

from zmesh.rl._episodes import MultiAgentEpisode, episode_id
from zmesh.rl._learners.networks import Array
from zmesh.rl._multi_agent.adapters import possible_agents
from zmesh.rl._multi_agent.turns import Turns
from zmesh.rl.module import RLModule


class JointEnv:
    """Presents a multi-agent environment as a single-agent one for recording, with the sum of the rewards.

    Args:
        env: A multi-agent environment.
        modules: The RLModule of each policy.
        mapping: Chooses an agent's policy.
    """

    def __init__(self, env: Any, modules: dict[str, RLModule], mapping: Callable[[Any, Any], str]) -> None:
        self._env, self.metadata, self.render = env, getattr(env, "metadata", {}), env.render
        self._modules, self._episode = modules, MultiAgentEpisode(episode_id(np.random.default_rng(0)), mapping)
        self._states: dict[Any, Array] = {}

    def reset(self, seed: int) -> Any:
        """Begin the episode."""
        observations, infos = self._env.reset(seed=seed)
        self._turns = Turns(possible_agents(self._env), observations)
        return observations, infos

    def act(self, observations: dict[Any, Any]) -> dict[Any, Any]:
        """Return the best action for each agent whose turn it is."""
        actions = {}
        for agent in self._turns.acting:
            module = self._modules[self._episode.module_for(agent)]
            state = self._states.setdefault(agent, module.get_initial_state())
            actions[agent] = module.action(observations[agent], state)
        return actions

    def step(self, actions: dict[Any, Any]) -> tuple[Any, ...]:
        """Take a step."""
        observations, rewards, terminated, truncated, info = self._env.step(actions)
        for agent in self._turns.advance(observations, terminated, truncated):
            self._states.pop(agent, None)  # it may respawn
        return observations, sum(rewards.values()), self._turns.is_over, False, info
