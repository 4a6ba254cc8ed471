"""Reinforcement learning with RLlib's API. The simplest entry point is `rl.train("CartPole-v1")`.

- Train a policy: `train`
- RLlib's API: `PPOConfig`, `DQNConfig`, `SACConfig`, `APPOConfig`, `IMPALAConfig`, `DefaultModelConfig`, `Algorithm`,
  `RLModule`, `RLlibCallback`
- Environments: `register_env`, `MultiAgentEnv`, `VecEnv`
"""

from typing import TYPE_CHECKING

from zmesh._base.lazy import lazy_exports

if TYPE_CHECKING:  # at run time each name is imported when it is first used
    from zmesh.exceptions import DivergedError, EnvError
    from zmesh.rl._callbacks import RLlibCallback
    from zmesh.rl._multi_agent.env import MultiAgentEnv
    from zmesh.rl.algorithm import Algorithm, APPOConfig, DQNConfig, IMPALAConfig, PPOConfig, SACConfig
    from zmesh.rl.config import DefaultModelConfig
    from zmesh.rl.envs import register_env
    from zmesh.rl.module import RLModule
    from zmesh.rl.training import train
    from zmesh.rl.vector.vec import VecEnv

_EXPORTS = {
    "zmesh.exceptions": ("DivergedError", "EnvError"),
    "zmesh.rl._callbacks": ("RLlibCallback",),
    "zmesh.rl._multi_agent.env": ("MultiAgentEnv",),
    "zmesh.rl.algorithm": ("Algorithm", "APPOConfig", "DQNConfig", "IMPALAConfig", "PPOConfig", "SACConfig"),
    "zmesh.rl.config": ("DefaultModelConfig",),
    "zmesh.rl.envs": ("register_env",),
    "zmesh.rl.module": ("RLModule",),
    "zmesh.rl.training": ("train",),
    "zmesh.rl.vector.vec": ("VecEnv",),
}

__all__ = [
    "APPOConfig",
    "Algorithm",
    "DQNConfig",
    "DefaultModelConfig",
    "DivergedError",
    "EnvError",
    "IMPALAConfig",
    "MultiAgentEnv",
    "PPOConfig",
    "RLModule",
    "RLlibCallback",
    "SACConfig",
    "VecEnv",
    "register_env",
    "train",
]


if not TYPE_CHECKING:  # with a __getattr__, type checkers would accept any name
    __getattr__, __dir__ = lazy_exports(__name__, _EXPORTS, requires=("gymnasium", "threadpoolctl"))
