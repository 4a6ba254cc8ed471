"""The runner for multi-agent environments."""

import functools
from collections.abc import Mapping
from math import isfinite
from typing import Any

import numpy as np

from zmesh._base.log import warn
from zmesh.exceptions import ConfigError, EnvError
from zmesh.rl._episodes import MultiAgentEpisode, episode_id
from zmesh.rl._learners.fragment import Episode
from zmesh.rl._learners.networks import Array
from zmesh.rl._learners.policy import check_masks
from zmesh.rl._multi_agent.adapters import TurnBasedEnv, agent_spaces, possible_agents
from zmesh.rl._multi_agent.team import MultiAgentFragment, StoredMapping, policy_spaces
from zmesh.rl._multi_agent.trajectory import Step, Trajectory, take_fragment
from zmesh.rl._multi_agent.turns import ALL, Turns
from zmesh.rl._runner import EnvRunner
from zmesh.rl.module import RLModule


@functools.cache
def _turn_taking_classes() -> tuple[type, ...]:
    from zmesh.rl._multi_agent.env import MultiAgentEnv  # a stored config must load without gymnasium

    return MultiAgentEnv, TurnBasedEnv


class MultiAgentEnvRunner(EnvRunner):
    """Steps environments in which agents act simultaneously or in turns. See `EnvRunner`."""

    _policy: Any  # {name: policy}

    def _read_spaces(self) -> None:
        env, policy_agents = self._envs[0], self._runner_config.policy_agents
        assert policy_agents is not None
        self._mapping = self._runner_config.policy_mapping or StoredMapping(policy_agents)
        self._policy_spaces = policy_spaces(env, self._factory, policy_agents)
        self._fitting: dict[Any, list[str]] = {}  # {agent: the policies that have its spaces}
        for agent in possible_agents(env):
            required = agent_spaces(env, agent)
            self._fitting[agent] = [
                name for name, spaces in self._policy_spaces.items() if (spaces.observation, spaces.action) == required
            ]
            if not self._fitting[agent]:
                raise ConfigError(f"{self._factory.name}: no policy has the spaces of the agent {agent!r}")

    def _module(self) -> Any:
        return {name: RLModule(self._policy[name], spaces) for name, spaces in self._policy_spaces.items()}

    def _reset_all(self, seeds: list[np.random.SeedSequence]) -> None:
        """Begin an episode in each environment."""
        self._turns: dict[int, Turns] = {}
        self._agents: dict[int, dict[Any, Trajectory]] = {}
        self._unsent: dict[str, list[Trajectory]] = {name: [] for name in self._policy_spaces}
        for env_index, seed in enumerate(seeds):
            self._begin_episode(env_index, int(seed.generate_state(1)[0]) >> 1)

    def _begin_episode(self, env_index: int, seed: int | None = None) -> None:
        rows = self._reset(env_index, seed)
        self._turns[env_index], self._agents[env_index], self._lengths[env_index] = Turns(self._fitting, rows), {}, 0
        self._observe(env_index, rows)

    def _on_reset(self, env_index: int, observation: Any, info: Any) -> None:
        self._running[env_index] = MultiAgentEpisode(episode_id(self._id_rng), self._mapping)
        if self._callbacks is not None:
            self._running[env_index].add_observation(observation, info)
            self._notify("on_episode_start", env_index)

    def _flatten(self, observation: Any, is_first: bool) -> dict[Any, Array]:
        """Return a flattened copy of each agent's observation."""
        if not isinstance(observation, dict):
            raise EnvError(f"observations must be a dict keyed by agent; got {observation!r}")
        rows = {}
        for agent, value in observation.items():
            if agent not in self._fitting:
                raise EnvError(f"got an observation for {agent!r}, which is not in possible_agents")
            spaces = self._policy_spaces[self._fitting[agent][0]]
            try:
                if is_first:
                    spaces.check(value)
                row: Array = spaces.row(value).astype(spaces.dtype)
            except EnvError as error:
                raise EnvError(f"{agent}: {error}") from None
            if not np.isfinite(row).all():
                raise EnvError(f"observation for {agent!r} is {row[~np.isfinite(row)][0]}")
            rows[agent] = row
        return rows

    def _observe(self, env_index: int, rows: dict[Any, Array]) -> None:
        """Complete the last step of each observed agent, and start trajectories for new and respawned ones."""
        agents, episode = self._agents[env_index], self._running[env_index]
        for agent in self._turns[env_index].acting:
            if agent not in agents or agents[agent].is_finished:
                name = episode.module_for(agent)
                if name not in self._fitting[agent]:
                    raise ConfigError(f"policy_mapping_fn maps {agent!r} to {name!r}, which has different spaces")
                agents[agent] = Trajectory(name, rows[agent], np.zeros(self._policy[name].memory, np.float32), [])
                self._unsent[name].append(agents[agent])
                episode.agents.setdefault(agent, 0.0)
        for agent, row in rows.items():
            if agent in agents and not agents[agent].is_finished:
                agents[agent].observation, agents[agent].is_waiting = row, False

    def _sample(self, policy: Any, steps: int) -> Any:
        """Run `steps` steps with {name: policy}, and return a MultiAgentFragment."""
        shape = steps, len(self._envs)
        fragment = MultiAgentFragment({}, np.ones(shape, bool), np.zeros(shape, bool))
        for step in range(steps):
            for env_index in range(len(self._envs)):
                if self._turns[env_index].is_over:
                    self._begin_episode(env_index)
            for env_index, actions in enumerate(self._choose_actions()):
                self._act(env_index, actions)
                if self._turns[env_index].is_over:
                    fragment.ended[step, env_index] = True
                    fragment.episodes.append(self._finish_episode(env_index, step))
            self._is_checked = True
            self._steps += 1
        for name, trajectories in self._unsent.items():
            part = fragment.parts[name] = take_fragment(trajectories, self._policy_spaces[name], policy[name].memory)
            part.rewards = self._clipped(part.rewards)
            trajectories[:] = [trajectory for trajectory in trajectories if not trajectory.is_finished]
        return fragment

    def _choose_actions(self) -> list[dict[Any, Any]]:
        """Return the actions for each environment, with one forward pass per policy."""
        chosen = [dict.fromkeys(turns.acting) for turns in self._turns.values()]
        acting: dict[str, list[tuple[int, Any]]] = {}
        for env_index, agents in enumerate(chosen):
            for agent in agents:
                acting.setdefault(self._agents[env_index][agent].policy, []).append((env_index, agent))
        for name, members in acting.items():
            trajectories = [self._agents[env_index][agent] for env_index, agent in members]
            rows = np.array([trajectory.observation for trajectory in trajectories])
            memory = np.array([trajectory.memory for trajectory in trajectories])
            actions, log_probs = self._policy[name].sample(rows, self._rng, self._runner_config.explore, memory)
            check_masks(self._policy[name], rows)
            if not np.isfinite(actions).all():
                raise EnvError(f"{self._factory.name}: an action of the policy {name!r} is not finite")
            for trajectory, action, log_prob, state in zip(trajectories, actions, log_probs, memory, strict=True):
                trajectory.steps.append(Step(trajectory.observation, trajectory.memory, action, log_prob))
                trajectory.memory, trajectory.is_waiting = state, True
            for (env_index, agent), action in zip(members, self._policy_spaces[name].actions(actions), strict=True):
                chosen[env_index][agent] = action
        return chosen

    def _act(self, env_index: int, actions: dict[Any, Any]) -> None:
        """Take a step in an environment."""
        rows, (observations, rewards, terminated, truncated, infos) = self._step(env_index, dict(actions))
        turns = self._turns[env_index]
        self._lengths[env_index] += 1
        try:
            for values in (rewards, terminated, truncated):
                if not isinstance(values, dict | Mapping):
                    raise EnvError(f"rewards, terminateds and truncateds must be dicts keyed by agent; got {values!r}")
            for agent, reward in rewards.items():
                if agent != ALL:
                    self._credit_reward(env_index, agent, reward)
            ended = turns.advance(rows, terminated, truncated)
        except EnvError as error:
            raise EnvError(f"{self._location(env_index)}: {error}") from None
        if ALL not in terminated and not isinstance(self._envs[env_index], _turn_taking_classes()):
            skipped = actions.keys() - rows.keys() - ended.keys()
            if skipped and actions.keys() <= rewards.keys() & terminated.keys() and len(actions) > 1:
                warn(
                    "rl.omitted_observations",
                    f"{self._factory.name} omits the observations of unfinished agents, so they do not act in the next "
                    "step. Return their observations, or subclass rl.MultiAgentEnv to take turns",
                )
        self._observe(env_index, rows)
        for agent, is_terminated in ended.items():
            if trajectory := self._agents[env_index].get(agent):
                trajectory.is_waiting, trajectory.is_finished, trajectory.is_terminated = False, True, is_terminated
        if self._callbacks is not None:
            is_truncated = turns.is_over and not terminated.get(ALL) and any(truncated.values())
            self._running[env_index].add_step(
                actions, observations, rewards, turns.is_over and not is_truncated, is_truncated, infos
            )
            self._notify("on_episode_step", env_index)

    def _credit_reward(self, env_index: int, agent: Any, value: Any) -> None:
        """Add a reward to an agent's return, and credit it to the agent's latest action, if it has acted."""
        if agent not in self._fitting:
            raise EnvError(f"there is a reward for {agent!r}, which is not in possible_agents")
        try:
            reward = float(value)
        except TypeError, ValueError:
            raise EnvError(f"reward for {agent!r} must be a number; got {value!r}") from None
        if not isfinite(reward):
            raise EnvError(f"reward for {agent!r} is {reward}")
        returns, trajectory = self._running[env_index].agents, self._agents[env_index].get(agent)
        returns[agent] = returns.get(agent, 0.0) + reward
        if trajectory is None:
            return
        if trajectory.steps:
            trajectory.steps[-1].reward += reward
        elif reward:
            warn(
                "rl.late_reward",
                f"{self._location(env_index)}: {agent!r} received a reward after it had finished, too late to learn "
                "from it. To reward an inactive agent, omit its observations instead of terminating it",
                key=self._factory.name,
            )

    def _finish_episode(self, env_index: int, step: int) -> Episode:
        """Finish and return an environment's current episode."""
        self._notify("on_episode_end", env_index)
        episode, length = self._running[env_index], self._lengths[env_index]
        self._lengths[env_index] = 0
        return Episode(
            step, episode.total, length, dict(episode.agents), episode.policies, self._loggers[env_index].take()
        )
