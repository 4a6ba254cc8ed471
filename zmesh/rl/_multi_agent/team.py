"""Assigns policies to agents, and combines the policies' learners into one."""

from collections.abc import Callable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import numpy as np

from zmesh._base.log import warn
from zmesh.exceptions import ConfigError
from zmesh.rl._episodes import MultiAgentEpisode, episode_id
from zmesh.rl._learners.fragment import Episode, Fragment
from zmesh.rl._learners.networks import Array
from zmesh.rl._learners.policy import Policy
from zmesh.rl._learners.sharding import Peers
from zmesh.rl._multi_agent.adapters import agent_spaces, is_multi_agent, possible_agents
from zmesh.rl.envs import EnvFactory, Spaces

DEFAULT_POLICY = "default_policy"
PROBED_EPISODES = 64  # episodes simulated to discover which policies policy_mapping_fn gives each agent
PROBED_EPISODES_MAX = 10_000  # the limit while some policy has no agent yet, and thus no known spaces


PolicyAgents = dict[str, tuple[Any, ...]]  # {policy: the agents for which it is known to act}


@dataclass(slots=True)
class MultiAgentFragment:
    """Steps of multi-agent environments.

    Attributes:
        parts: One fragment per policy, with the trajectories of its agents one after another in a single column.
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


@dataclass(frozen=True)
class PolicyMapping:
    """A `policy_mapping_fn` whose results are validated."""

    function: Callable[[Any, Any], str]
    names: list[str]

    def __call__(self, agent: Any, episode: Any) -> str:
        """Return the name of an agent's policy."""
        name = self.function(agent, episode)
        if name not in self.names:
            raise ConfigError(
                f"policy_mapping_fn maps {agent!r} to the unknown policy {name!r}; the policies are {self.names}"
            )
        return self.names[self.names.index(name)]  # np.random.choice returns a subclass of str


class StoredMapping:
    """A `policy_mapping_fn` that gives each agent a fixed policy. Checkpoints identify agents by their `str`."""

    def __init__(self, policy_agents: dict[str, Any]) -> None:
        self.policy_agents = {name: set(map(str, agents)) for name, agents in policy_agents.items()}

    def __call__(self, agent: Any, episode: Any) -> str:
        """Return the name of an agent's policy."""
        for name, agents in self.policy_agents.items():
            if str(agent) in agents:
                return name
        raise ConfigError(f"the checkpoint has no policy for the agent {agent!r}. Pass policy_mapping_fn")


def assign_policies(env: Any, options: dict[str, Any]) -> PolicyAgents | None:
    """Return the agents of each policy, or None for a single-agent environment.

    They are found by calling `policy_mapping_fn` with empty episodes. If it runs out of results, for example because it
    pops from a list, it is replaced in `options` by its assignment for the first episode.

    Raises:
        ConfigError: A policy is unknown.
    """
    function = options["policy_mapping_fn"]
    if not is_multi_agent(env):
        if options["policies"] or function or options["policies_to_train"]:
            raise ConfigError(
                "multi_agent() requires a MultiAgentEnv or a PettingZoo environment, but this one has no "
                "possible_agents"
            )
        return None
    agents, policies = possible_agents(env), options["policies"] or [DEFAULT_POLICY]
    # The order determines the seeds.
    names = sorted(policies) if isinstance(policies, set | frozenset) else list(policies)
    for name in options["policies_to_train"] or ():
        if name not in names:
            raise ConfigError(f"policies_to_train contains the unknown policy {name!r}; the policies are {names}")
    if function is None:
        if len(names) > 1:
            raise ConfigError(f"policy_mapping_fn(agent, episode) is required to assign agents to the policies {names}")
        return {names[0]: agents}
    if isinstance(function, StoredMapping):
        stored = function.policy_agents
        return {name: tuple(agent for agent in agents if str(agent) in stored.get(name, ())) for name in names}
    return _probe_mapping(function, names, agents, _has_uniform_spaces(env))


def _probe_mapping(function: Any, names: list[str], agents: tuple[Any, ...], is_uniform: bool) -> PolicyAgents:
    """Return the agents that `policy_mapping_fn` assigns to each policy in empty episodes."""
    seen: dict[str, dict[Any, None]] = {name: {} for name in names}
    rng = np.random.default_rng(0)
    mapping = PolicyMapping(function, names)
    for count in range(PROBED_EPISODES_MAX):
        if count >= PROBED_EPISODES and (is_uniform or all(seen.values())):
            break
        episode = MultiAgentEpisode(episode_id(rng), mapping)
        try:
            chosen = {agent: episode.module_for(agent) for agent in agents}
        except LookupError as error:
            if is_uniform:  # the function may read what only a real episode has, such as its infos
                return dict.fromkeys(names, agents)
            error.add_note("the agents have different spaces, so policy_mapping_fn must also accept an empty episode")
            raise
        for agent, name in chosen.items():
            seen[name][agent] = None
    return {name: tuple(agents) for name, agents in seen.items()}


def _has_uniform_spaces(env: Any) -> bool:
    first, *others = (agent_spaces(env, agent) for agent in possible_agents(env))
    return all(spaces == first for spaces in others)


def policy_spaces(env: Any, factory: EnvFactory, policy_agents: PolicyAgents) -> dict[str, Spaces]:
    """Return the spaces of each policy.

    Raises:
        ConfigError: Agents that share a policy have different spaces, or a policy's spaces are unknown.
    """
    spaces_by_policy = {}
    for name, known in policy_agents.items():
        agents = known or possible_agents(env)
        if not known and not _has_uniform_spaces(env):
            raise ConfigError(f"no agent is mapped to the policy {name!r}; the agents are {list(agents)}")
        all_spaces = [agent_spaces(env, agent) for agent in agents]
        for agent, spaces in zip(agents, all_spaces, strict=True):
            if spaces != all_spaces[0]:
                raise ConfigError(
                    f"{agents[0]!r} and {agent!r} have different spaces, so they need different policies. Assign them "
                    "with multi_agent(policies=..., policy_mapping_fn=...)"
                )
        spaces_by_policy[name] = Spaces(
            SimpleNamespace(observation_space=all_spaces[0][0], action_space=all_spaces[0][1]), factory
        )
    return spaces_by_policy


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
            name: make(own_spaces, own_seed)
            for (name, own_spaces), own_seed in zip(spaces.items(), seed.spawn(len(spaces)), strict=True)
        }
        self._trained = [name for name in spaces if trained is None or name in trained]

    def policy(self) -> dict[str, Policy]:
        """Return a snapshot of each policy."""
        return {name: learner.policy() for name, learner in self._learners.items()}

    def learn(self, fragments: list[MultiAgentFragment], steps: int) -> dict[str, dict[str, float]]:
        """Update the policies that are being trained. See `PPO.learn`."""
        return {name: self._learners[name].learn([_concatenated(fragments, name)], steps) for name in self._trained}

    def distribute(self, peers: Peers) -> None:
        """See `PPO.distribute`."""
        for learner in self._learners.values():
            learner.distribute(peers)

    def changes(self) -> Any:
        """See `PPO.changes`."""
        return {name: self._learners[name].changes() for name in self._trained}

    def apply(self, fragments: list[MultiAgentFragment], changes: Any) -> None:
        """See `PPO.apply`."""
        for name in self._trained:
            self._learners[name].apply([_concatenated(fragments, name)], changes[name])

    def state(self, replay_bytes: float = 0) -> tuple[dict[str, Any], dict[str, dict[str, Array]]]:
        """Return the state to save in a checkpoint, with separate array files for each policy."""
        scalars: dict[str, Any] = {}
        arrays: dict[str, dict[str, Array]] = {}
        for name, learner in self._learners.items():
            scalars[name], policy_arrays = learner.state(replay_bytes)
            arrays |= {f"{kind}-{name}": content for kind, content in policy_arrays.items()}
        return scalars, arrays

    def load(self, scalars: dict[str, Any], arrays: dict[str, dict[str, Array]]) -> None:
        """Restore the state returned by `state`. Policies that it lacks keep their weights."""
        missing = [name for name in self._learners if name not in scalars]
        if len(missing) == len(self._learners):
            raise ConfigError(f"the checkpoint does not contain the policies {missing}; it has {list(scalars)}")
        if missing:
            warn(
                "rl.incomplete_checkpoint",
                f"the checkpoint does not contain the policies {missing}, so they keep their weights",
            )
        for name, learner in self._learners.items():
            if name in missing:
                continue
            policy_arrays = {
                kind.removesuffix(f"-{name}"): content for kind, content in arrays.items() if kind.endswith(f"-{name}")
            }
            learner.load(scalars[name], policy_arrays)


def _concatenated(fragments: list[MultiAgentFragment], policy: str) -> Fragment:
    """Return a policy's steps from all runners in a single column, because the runners' step counts differ."""
    parts = [fragment.parts[policy] for fragment in fragments]
    parts = [part for part in parts if part.size] or parts[:1]
    if len(parts) == 1 and parts[0].real.shape[1] == 1:
        return parts[0]
    columns: dict[str, Any] = {}
    for name in ("observations", "memory", "actions", "log_probs", "rewards", "terminated", "ended", "real"):
        pieces = []
        for part in parts:
            array = getattr(part, name)
            # A step that is not real follows each column, and holds its last observation.
            padded = np.zeros((len(part.observations), *array.shape[1:]), array.dtype)
            padded[: len(array)] = array
            if name == "ended":
                padded[-2:] = True
            pieces += list(padded.swapaxes(0, 1))
        last = [pieces[-1][-1:]] if name in ("observations", "memory") else []
        columns[name] = np.concatenate(pieces + last)[:, None]
    return Fragment(**columns)
