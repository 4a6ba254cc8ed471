"""Assigns policies to agents, and combines the policies' learners into one.

The environment must follow PettingZoo's parallel API: it has `possible_agents`, `observation_space(agent)` and
`action_space(agent)`, and its `reset` and `step` use dicts keyed by agent.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import numpy as np

from zmesh.exceptions import ConfigError
from zmesh.rl._learners.fragment import Episode, Fragment
from zmesh.rl._learners.networks import Array
from zmesh.rl._learners.policy import Policy
from zmesh.rl.envs import EnvFactory, Spaces
from zmesh.rl.module import RLModule

DEFAULT = "default_policy"

PolicyAgents = dict[str, tuple[Any, ...]]  # {policy: the agents for which it acts}


@dataclass(slots=True)
class MultiAgentFragment:
    """Steps of multi-agent environments.

    Attributes:
        parts: One fragment per policy, with a column for each of its agents in each environment.
        real, ended, episodes: Per environment. See `Fragment`.
    """

    parts: dict[str, Fragment]
    real: Array
    ended: Array
    episodes: list[Episode] = field(default_factory=list)

    @property
    def size(self) -> int:
        """The number of real steps."""
        return int(self.real.sum())


def assign_policies(env: Any, options: dict[str, Any]) -> PolicyAgents | None:
    """Return the agents of each policy, or None for a single-agent environment.

    Raises:
        ConfigError: An agent is mapped to an unknown policy, or a policy has no agents.
    """
    if not hasattr(env, "possible_agents"):
        if options["policies"] or options["policy_mapping_fn"] or options["policies_to_train"]:
            raise ConfigError(
                "multi_agent() requires an environment with PettingZoo's parallel API, but this one has no "
                "possible_agents"
            )
        return None
    names = list(options["policies"] or [DEFAULT])
    choose = options["policy_mapping_fn"] or (lambda agent, episode: names[0])
    if options["policy_mapping_fn"] is None and len(names) > 1:
        raise ConfigError(f"policy_mapping_fn(agent, episode) is required to assign agents to the policies {names}")
    chosen = {agent: choose(agent, None) for agent in env.possible_agents}
    for agent, name in chosen.items():
        if name not in names:
            raise ConfigError(
                f"policy_mapping_fn maps {agent!r} to the unknown policy {name!r}; the policies are {names}"
            )
    policy_agents = {name: tuple(agent for agent, one in chosen.items() if one == name) for name in names}
    for name in [*names, *(options["policies_to_train"] or ())]:
        if not policy_agents.get(name):
            raise ConfigError(f"no agent is mapped to the policy {name!r}; the agents are {list(chosen)}")
    return policy_agents


def policy_mapping_from(policy_agents: dict[str, list[Any]]) -> Callable[[Any, Any], str]:
    """Rebuild a `policy_mapping_fn` from a checkpoint, in which agent IDs are JSON values."""
    chosen = {str(agent): name for name, agents in policy_agents.items() for agent in agents}
    return lambda agent, episode: chosen[str(agent)]


def policy_spaces(env: Any, factory: EnvFactory, policy_agents: PolicyAgents) -> dict[str, Spaces]:
    """Return the spaces of each policy.

    Raises:
        ConfigError: Agents that share a policy have different spaces.
    """
    found = {}
    for name, agents in policy_agents.items():
        each = [(env.observation_space(agent), env.action_space(agent)) for agent in agents]
        for agent, one in zip(agents, each, strict=True):
            if one != each[0]:
                raise ConfigError(
                    f"{agents[0]!r} and {agent!r} have different spaces, so they need different policies. Assign them "
                    "with multi_agent(policies=..., policy_mapping_fn=...)"
                )
        found[name] = Spaces(SimpleNamespace(observation_space=each[0][0], action_space=each[0][1]), factory)
    return found


class JointEnv:
    """Presents a multi-agent environment as a single-agent one for recording, with the sum of the rewards.

    Args:
        env: An environment with PettingZoo's parallel API.
        modules: The RLModule of each policy.
        policy_agents: The agents of each policy.
    """

    def __init__(self, env: Any, modules: dict[str, RLModule], policy_agents: PolicyAgents) -> None:
        self._env, self.metadata, self.render = env, getattr(env, "metadata", {}), env.render
        self._modules = {agent: modules[name] for name, agents in policy_agents.items() for agent in agents}
        self._states = {agent: one.get_initial_state() for agent, one in self._modules.items()}

    def reset(self, seed: int) -> Any:
        """Begin an episode."""
        return self._env.reset(seed=seed)

    def act(self, observations: dict[Any, Any]) -> dict[Any, Any]:
        """Return the best action for each active agent."""
        return {agent: self._modules[agent].action(one, self._states[agent]) for agent, one in observations.items()}

    def step(self, actions: dict[Any, Any]) -> tuple[Any, ...]:
        """Take a step. The episode ends when all agents are done."""
        seen, rewards, terminated, truncated, info = self._env.step(actions)
        left = {agent: one for agent, one in seen.items() if not terminated[agent] and not truncated[agent]}
        return left, sum(rewards.values()), not left, False, info


class MultiAgentLearner:
    """One learner per policy, behind the interface of a single learner.

    Args:
        make: Creates a learner from spaces and a seed.
        spaces: The spaces of each policy.
        trained: The names of the policies to train, or None for all.
        seed: The seed from which each learner's seed is derived.
    """

    def __init__(
        self,
        make: Callable[[Spaces, np.random.SeedSequence], Any],
        spaces: dict[str, Spaces],
        trained: Any,
        seed: np.random.SeedSequence,
    ) -> None:
        self._learners = {
            name: make(one, part) for (name, one), part in zip(spaces.items(), seed.spawn(len(spaces)), strict=True)
        }
        self._trained = list(spaces if trained is None else trained)

    def policy(self) -> dict[str, Policy]:
        """Return a snapshot of each policy."""
        return {name: one.policy() for name, one in self._learners.items()}

    def learn(self, fragments: list[MultiAgentFragment], steps: int) -> dict[str, dict[str, float]]:
        """Update the policies that are being trained. See `PPO.learn`."""
        return {
            name: self._learners[name].learn([one.parts[name] for one in fragments], steps) for name in self._trained
        }

    def state(self) -> tuple[dict[str, Any], dict[str, dict[str, Array]]]:
        """Return the state to save in a checkpoint, with separate array files for each policy."""
        facts: dict[str, Any] = {}
        arrays: dict[str, dict[str, Array]] = {}
        for name, one in self._learners.items():
            facts[name], found = one.state()
            arrays |= {f"{kind}-{name}": content for kind, content in found.items()}
        return facts, arrays

    def load(self, facts: dict[str, Any], arrays: dict[str, dict[str, Array]]) -> None:
        """Restore the state returned by `state`."""
        for name, one in self._learners.items():
            mine = {
                kind.removesuffix(f"-{name}"): content for kind, content in arrays.items() if kind.endswith(f"-{name}")
            }
            one.load(facts[name], mine)
