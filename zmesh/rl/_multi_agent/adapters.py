"""A common interface to `MultiAgentEnv` and to PettingZoo's parallel and turn-based (AEC) environments."""

from collections.abc import Mapping
from typing import Any

from zmesh.exceptions import ConfigError


def is_multi_agent(env: Any) -> bool:
    """Return whether an environment has several agents."""
    return hasattr(env, "possible_agents")


def possible_agents(env: Any) -> tuple[Any, ...]:
    """Return all agents that can appear.

    Raises:
        ConfigError: The environment declares none.
    """
    for name in ("possible_agents", "agents", "observation_spaces"):
        if (agents := getattr(env, name, None)) is not None and len(agents):
            return tuple(agents)
    raise ConfigError(f"{type(env).__name__} has no agents. Set possible_agents in its constructor")


def agent_spaces(env: Any, agent: Any) -> tuple[Any, ...]:
    """Return an agent's observation space and action space."""
    spaces = []
    for name in ("observation_space", "action_space"):
        method = getattr(env, name, None)
        method = method if callable(method) else getattr(env, f"get_{name}", None)
        spaces.append(declared_space(env, name, agent) if method is None else method(agent))
    return tuple(spaces)


def declared_space(env: Any, name: str, agent: Any) -> Any:
    """Return an agent's "observation_space" or "action_space" from the environment's attributes.

    Raises:
        ConfigError: There is none.
    """
    shared = getattr(env, name, None)
    for spaces in (getattr(env, f"{name}s", None), shared):
        if isinstance(spaces, Mapping) and agent in list(spaces):  # `in` on a Dict space would test a sample
            return spaces[agent]
    if shared is None:
        raise ConfigError(f"{type(env).__name__} has no {name} for the agent {agent!r}. Add it to {name}s")
    return shared


class TurnBasedEnv:
    """Gives a PettingZoo AEC environment the `reset` and `step` of a `MultiAgentEnv`."""

    def __init__(self, env: Any) -> None:
        self.env = env

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "env"), name)

    def reset(self, seed: int | None = None) -> tuple[Any, ...]:
        """Begin an episode, and return the first agent's observation."""
        env = self.env
        env.reset(seed=seed)
        return {env.agent_selection: env.observe(env.agent_selection)}, dict(env.infos)

    def step(self, actions: dict[Any, Any]) -> tuple[Any, ...]:
        """Make one move, and return the observations of the next agent and of those that have finished."""
        env = self.env
        env.step(actions[env.agent_selection])
        rewards, terminated, truncated, infos = map(dict, (env.rewards, env.terminations, env.truncations, env.infos))
        observations = {agent: env.observe(agent) for agent in env.agents if terminated[agent] or truncated[agent]}
        while env.agents and (env.terminations[env.agent_selection] or env.truncations[env.agent_selection]):
            env.step(None)  # removes a finished agent
        if env.agents:
            observations[env.agent_selection] = env.observe(env.agent_selection)
        else:
            (truncated if any(truncated.values()) else terminated)["__all__"] = True
        return observations, rewards, terminated, truncated, infos
