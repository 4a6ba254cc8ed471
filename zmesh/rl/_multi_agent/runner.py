"""The runner for multi-agent environments. An environment with k agents occupies k fragment columns."""

from typing import Any

import numpy as np

from zmesh.exceptions import EnvError
from zmesh.rl._learners.fragment import Episode, Fragment
from zmesh.rl._learners.networks import Array
from zmesh.rl._multi_agent.team import MultiAgentFragment, policy_spaces
from zmesh.rl._runner import EnvRunner


class MultiAgentEnvRunner(EnvRunner):
    """Steps environments in which several agents act simultaneously. See `EnvRunner`.

    Once an agent is done, its steps are marked as not real until the next episode.
    """

    def _make(self) -> None:
        assert self._runner_config.policy_agents is not None
        self._envs = [
            self._factory.make(None if at else self._runner_config.render_mode) for at in range(len(self._seeds))
        ]
        self._policy_spaces = policy_spaces(self._envs[0], self._factory, self._runner_config.policy_agents)
        self._places = {  # {agent: (policy, index among the policy's agents, number of those agents)}
            agent: (name, place, len(agents))
            for name, agents in self._runner_config.policy_agents.items()
            for place, agent in enumerate(agents)
        }
        self._begin(self._seeds)

    def _begin(self, seeds: list[np.random.SeedSequence]) -> None:
        """Begin an episode in each environment."""
        width = len(seeds)
        self._returns: list[dict[Any, float]] = [{} for _ in seeds]
        self._live: list[list[Any]] = [[] for _ in seeds]  # the agents that act, of each environment
        self._last = {  # {policy: a fragment whose last row is the present}
            name: Fragment.empty(0, width * len(agents), self._policy_spaces[name], 0)
            for name, agents in (self._runner_config.policy_agents or {}).items()
        }
        for part in self._last.values():
            part.observations[:] = 0  # for absent agents
        for at, seed in enumerate(seeds):
            self._see(self._last, 0, at, self._reset(at, int(seed.generate_state(1)[0]) >> 1))
            self._lengths[at], self._has_ended[at] = 0, False

    def _row(self, observation: Any, is_first: bool) -> dict[Any, Array]:
        """Flatten each agent's observation."""
        if not isinstance(observation, dict):
            raise EnvError(f"observations must be a dict keyed by agent; got {observation!r}")
        found = {}
        for agent, one in observation.items():
            if agent not in self._places:
                raise EnvError(f"got an observation for {agent!r}, which is not in possible_agents")
            spaces = self._policy_spaces[self._places[agent][0]]
            try:
                if is_first:
                    spaces.check(one)
                found[agent] = spaces.row(one)
            except EnvError as error:
                raise EnvError(f"{agent}: {error}") from None
        return found

    def _column(self, at: int, agent: Any) -> tuple[str, int]:
        """Return the policy of an agent, and its column there."""
        name, place, count = self._places[agent]
        return name, at * count + place

    def _see(self, parts: dict[str, Fragment], row: int, at: int, seen: dict[Any, Array]) -> None:
        """Record the observations of agents that have just joined the episode."""
        for agent, one in seen.items():
            name, column = self._column(at, agent)
            parts[name].observations[row, column], parts[name].memory[row, column] = one, 0
        self._live[at] += seen

    def _sample(self, policy: Any, steps: int) -> Any:
        """Run `steps` steps with {name: policy}, and return a MultiAgentFragment."""
        width = len(self._envs)
        parts = {
            name: Fragment.empty(steps, one.observations.shape[1], self._policy_spaces[name], policy[name].memory)
            for name, one in self._last.items()
        }
        found = MultiAgentFragment(parts, np.ones((steps, width), bool), np.zeros((steps, width), bool))
        for name, part in parts.items():
            last = self._last[name]
            part.observations[0], part.real[:] = last.observations[-1], False
            if part.memory.shape[2] == last.memory.shape[2]:
                part.memory[0] = last.memory[-1]
        for step in range(steps):
            chosen: list[dict[Any, Any]] = [{} for _ in self._envs]
            for name, part in parts.items():
                part.observations[step + 1], part.memory[step + 1] = part.observations[step], part.memory[step]
                part.actions[step], part.log_probs[step] = policy[name].sample(
                    part.observations[step], self._rng, self._runner_config.explore, part.memory[step + 1]
                )
                actions = self._policy_spaces[name].actions(part.actions[step])
                agents = self._runner_config.policy_agents[name]  # type: ignore[index]
                for column, action in enumerate(actions):
                    at, place = divmod(column, len(agents))
                    if agents[place] in self._live[at]:
                        chosen[at][agents[place]] = action
            for at in range(width):
                if self._has_ended[at]:
                    self._see(parts, step + 1, at, self._reset(at))
                    self._has_ended[at] = found.real[step, at] = False
                else:
                    self._act(found, step, at, chosen[at])
            self._is_checked = True
            self._steps += 1
        self._last = parts
        for name, part in parts.items():
            arrays = {"reward": part.rewards, "observation": part.observations, "action": part.actions}
            columns = part.real.shape[1] // width
            self._check_finite({f"{kind} for {name}": one for kind, one in arrays.items()}, steps, columns)
            part.rewards = self._clipped(part.rewards)
        return found

    def _act(self, found: MultiAgentFragment, step: int, at: int, chosen: dict[Any, Any]) -> None:
        """Take a step in an environment."""
        seen, rewards, terminated, truncated = self._step(at, chosen)
        self._lengths[at] += 1
        for agent in chosen:
            name, column = self._column(at, agent)
            part = found.parts[name]
            try:
                reward, is_over, is_cut = float(rewards[agent]), terminated[agent], truncated[agent]
            except (KeyError, TypeError, ValueError) as error:
                raise EnvError(
                    f"{self._location(at)}: step() must return dicts with the reward, terminated and truncated values "
                    f"for {agent!r}: {error!r}"
                ) from None
            part.real[step, column], part.rewards[step, column] = True, reward
            part.terminated[step, column], part.ended[step, column] = is_over, is_over or is_cut
            if agent in seen:
                part.observations[step + 1, column] = seen.pop(agent)
            self._returns[at][agent] = self._returns[at].get(agent, 0.0) + reward
            if is_over or is_cut:
                self._live[at].remove(agent)
        self._see(found.parts, step + 1, at, seen)
        if not self._live[at]:
            found.ended[step, at] = self._has_ended[at] = True
            found.episodes.append(self._episode(at, step))

    def _episode(self, at: int, step: int) -> Episode:
        """Finish and return an environment's current episode."""
        returns = self._returns[at]
        found = Episode(step, sum(returns.values()), self._lengths[at], returns)
        self._returns[at], self._lengths[at] = {}, 0
        return found
