"""Reinforcement learning on the mesh: `rl.train("CartPole-v1")`. Names and semantics are those of RLlib.

begin         train
for RLlib     PPOConfig, DQNConfig, SACConfig, APPOConfig, IMPALAConfig, DefaultModelConfig, Algorithm, RLModule
environments  register_env, VecEnv
"""

import importlib
from typing import TYPE_CHECKING, Any

from zmesh.exceptions import ConfigError

if TYPE_CHECKING:  # at run time each name is imported when it is first used
    from zmesh.exceptions import DivergedError, EnvError
    from zmesh.rl.algorithm import Algorithm
    from zmesh.rl.config import APPOConfig, DefaultModelConfig, DQNConfig, IMPALAConfig, PPOConfig, SACConfig
    from zmesh.rl.envs import register_env
    from zmesh.rl.module import RLModule
    from zmesh.rl.training import train
    from zmesh.rl.vector.vec import VecEnv

_HOME = {  # {name: the module where it lives}
    "APPOConfig": "zmesh.rl.config",
    "IMPALAConfig": "zmesh.rl.config",
    "VecEnv": "zmesh.rl.vector.vec",
    "Algorithm": "zmesh.rl.algorithm",
    "DQNConfig": "zmesh.rl.config",
    "DefaultModelConfig": "zmesh.rl.config",
    "DivergedError": "zmesh.exceptions",
    "EnvError": "zmesh.exceptions",
    "PPOConfig": "zmesh.rl.config",
    "RLModule": "zmesh.rl.module",
    "SACConfig": "zmesh.rl.config",
    "register_env": "zmesh.rl.envs",
    "train": "zmesh.rl.training",
}

__all__ = [
    "APPOConfig",
    "Algorithm",
    "DQNConfig",
    "DefaultModelConfig",
    "DivergedError",
    "EnvError",
    "IMPALAConfig",
    "PPOConfig",
    "RLModule",
    "SACConfig",
    "VecEnv",
    "register_env",
    "train",
]


def _find(name: str) -> Any:
    """Import a name when it is first used."""
    if name not in _HOME:
        raise AttributeError(f"module 'zmesh.rl' has no attribute {name!r}")
    try:
        value = getattr(importlib.import_module(_HOME[name]), name)
    except ModuleNotFoundError as error:
        if error.name not in ("gymnasium", "threadpoolctl"):
            raise
        raise ConfigError(f"zmesh.rl needs {error.name}: pip install gymnasium threadpoolctl") from None
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted(__all__)


if not TYPE_CHECKING:  # with a __getattr__, type checkers would accept any name
    __getattr__ = _find
