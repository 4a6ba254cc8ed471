"""`MultiAgentEnv`, RLlib's base class for environments with several agents."""

from collections.abc import Mapping, Sequence
from typing import Any

import gymnasium

from zmesh.rl._multi_agent.adapters import declared_space


class MultiAgentEnv(gymnasium.Env[Any, Any]):  # type: ignore[misc]  # gymnasium may be absent, and is Any
    """An environment whose `reset` and `step` use dicts keyed by agent.

    The agents that receive an observation act in the next step, so they can take turns or move simultaneously. Any
    agent can receive a reward in any step. The key `"__all__"` of `terminateds` or `truncateds` ends the episode.

    Attributes:
        possible_agents: All agents that can appear. Default: `agents`, or the keys of `observation_spaces`.
        agents: The agents of the current episode.
        observation_spaces, action_spaces: The space of each agent. If all agents have the same spaces, you can set
            `observation_space` and `action_space` instead.
    """

    possible_agents: Sequence[Any] = ()
    agents: Sequence[Any] = ()
    observation_spaces: Mapping[Any, Any] | None = None
    action_spaces: Mapping[Any, Any] | None = None

    def step(self, action_dict: Any) -> Any:
        """Apply the agents' actions, and return dicts of observations, rewards, terminateds, truncateds and infos."""
        raise NotImplementedError(f"{type(self).__name__} must define step()")

    def get_observation_space(self, agent_id: Any) -> Any:
        """Return an agent's observation space."""
        return declared_space(self, "observation_space", agent_id)

    def get_action_space(self, agent_id: Any) -> Any:
        """Return an agent's action space."""
        return declared_space(self, "action_space", agent_id)
