"""Creates and validates environments, and converts their observations and actions to and from arrays.

`Registered` and `_arrived` are named in Tune's stored configs, and `Spaces` in pickled RLModules. Do not rename them.
"""

import copy
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from zmesh._base.functions import signature_of
from zmesh.exceptions import ConfigError, EnvError
from zmesh.rl._learners.networks import Array
from zmesh.rl._multi_agent.adapters import TurnBasedEnv, is_multi_agent
from zmesh.rl._unused_options import warn_unused

COMBINATIONS_MAX = 4096  # the maximum number of action combinations in a MultiDiscrete or MultiBinary space
CONFIG_NAMES = ("config", "env_config", "ctx")  # a parameter with one of these names receives env_config as a dict

_registered: dict[str, Callable[..., Any]] = {}  # {name: the function that creates the environment}


def register_env(name: str, creator: Callable[[dict[str, Any]], Any]) -> None:
    """Register an environment under a name that configs can refer to.

    Args:
        name: Any string.
        creator: A function that takes `env_config` and returns an environment.
    """
    _registered[name] = creator


class Registered(str):
    """A name from `register_env`. Unpickling it registers the environment in the receiving process."""

    __slots__ = ()

    def __reduce__(self) -> Any:
        return _arrived, (str(self), _registered[self])


def portable_env(env: Any) -> Any:
    """Return an environment specifier in a form that other processes can resolve."""
    return Registered(env) if isinstance(env, str) and env in _registered else env


def _arrived(name: str, creator: Callable[..., Any]) -> Registered:
    """Unpickle a `Registered` name."""
    register_env(name, creator)
    return Registered(name)


class _EnvContext(dict[str, Any]):
    """`env_config` as an environment receives it, with RLlib's attributes.

    Attributes:
        worker_index: The number of the runner actor, starting at 1, or 0 in the driver.
        vector_index: The index of the environment within its runner.
        num_workers: The number of runner actors.
    """

    worker_index = vector_index = num_workers = 0


@dataclass(frozen=True, slots=True)
class EnvFactory:
    """A picklable factory for environments.

    Attributes:
        name: The name used in error messages.
        source: A Gymnasium spec, a class or function, or an environment to copy.
        arguments: Keyword arguments for the class or function.
        threshold: The return at which the environment is considered solved, if it defines one.
        observation_space, action_space: If set, override the environment's spaces or supply missing ones.
        config_name: The argument that holds `env_config` as a dict, if any.
        worker_index, vector_index, num_workers: The attributes of that dict.
        legacy_actions: Convert Box actions as the policies in checkpoints of format 1 expect.
    """

    name: str
    source: Any
    arguments: dict[str, Any]
    threshold: float | None = None
    observation_space: Any = None
    action_space: Any = None
    config_name: str | None = None
    worker_index: int = 0
    vector_index: int = 0
    num_workers: int = 0
    legacy_actions: bool = False

    def make(self, render_mode: str | None = None) -> Any:
        """Create an environment.

        Raises:
            ConfigError: The source does not produce a valid environment.
        """
        render_arguments = {} if render_mode is None else {"render_mode": render_mode}
        # Dicts are copied, because some environments pop options from their config.
        arguments = {
            name: copy.copy(value) if isinstance(value, dict) else value for name, value in self.arguments.items()
        }
        if self.config_name is not None:
            context = arguments[self.config_name] = _EnvContext(arguments[self.config_name])
            context.worker_index, context.vector_index = self.worker_index, self.vector_index
            context.num_workers = self.num_workers
        if hasattr(self.source, "entry_point"):
            env = self.source.make(disable_env_checker=True, **arguments, **render_arguments)
        elif callable(self.source):
            env = self.source(
                **arguments, **(render_arguments if _accepts_argument(self.source, "render_mode") else {})
            )
        else:
            try:
                env = copy.deepcopy(self.source)
            except TypeError as error:
                raise ConfigError(
                    f"cannot copy the environment {self.name}: {error}. Pass its class or a function instead"
                ) from None
        for name in ("observation_space", "action_space"):
            if getattr(self, name) is not None:
                setattr(env, name, getattr(self, name))
                if is_multi_agent(env) and (per_agent := getattr(env, f"{name}s", None)):
                    setattr(env, f"{name}s", dict.fromkeys(per_agent, getattr(self, name)))
        if isinstance(env, type):
            raise ConfigError(
                f"{self.name} returned the class {env.__name__} instead of an instance. Return {env.__name__}()"
            )
        spaces = () if is_multi_agent(env) else ("observation_space", "action_space")
        missing = [name for name in (*spaces, "reset", "step") if not hasattr(env, name)]
        if missing:
            raise ConfigError(
                f"{self.name} has no attribute {missing[0]}. An environment must implement the gymnasium.Env interface"
            )
        return TurnBasedEnv(env) if hasattr(env, "agent_iter") else env


def env_factory(env: Any, env_config: Mapping[str, Any] | None = None) -> EnvFactory:
    """Return a factory for a user-specified environment.

    Args:
        env: A Gymnasium ID, a name from `register_env`, a class, a function or an instance.
        env_config: Passed to the class or function: as a dict if it has a `config` parameter, otherwise as keyword
            arguments.

    Raises:
        ConfigError: The name is unknown, or `env` has an unsupported type.
    """
    import gymnasium

    config = dict(env_config or {})
    if isinstance(env, str) and env in _registered:
        return _factory_from_function(env, _registered[env], config)
    if isinstance(env, str):
        try:
            spec = gymnasium.spec(env)
        except (gymnasium.error.Error, ImportError) as error:
            raise ConfigError(
                f"unknown environment {env!r}. Pass a registered ID, a class or a function. {error}"
            ) from None
        return _factory_from_spec(spec, config)
    if isinstance(env, type) or (callable(env) and not hasattr(env, "step")):
        return _factory_from_function(getattr(env, "__name__", type(env).__name__), env, config)
    if not hasattr(env, "step"):
        raise ConfigError(f'env must be an ID such as "CartPole-v1", a class or a function; got {env!r}')
    if hasattr(env, "num_envs"):
        raise ConfigError(f"{env} is a vector environment. Pass a single environment and set num_envs_per_env_runner")
    if getattr(env, "spec", None) is not None:
        return _factory_from_spec(env.spec, config)
    if config:
        warn_unused("env_config", f"this {type(env).__name__} already exists. Pass its class or a function instead")
    return EnvFactory(type(env).__name__, env, {})


def _factory_from_spec(spec: Any, env_config: dict[str, Any]) -> EnvFactory:
    spec = copy.copy(spec)
    spec.order_enforce = False  # the runner always resets first, and this wrapper would slow down every step
    return EnvFactory(spec.id, spec, env_config, spec.reward_threshold)


def _factory_from_function(name: str, function: Callable[..., Any], env_config: dict[str, Any]) -> EnvFactory:
    """Return a factory that passes env_config in the form that the function expects."""
    try:
        parameters = list(signature_of(function).parameters.values())
    except ValueError:  # some built-in functions have no signature
        parameters = []
    named = [
        parameter
        for parameter in parameters
        if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY)
    ]
    if named and (
        named[0].name in CONFIG_NAMES or (named[0].default is named[0].empty and named[0].name not in env_config)
    ):
        return EnvFactory(name, function, {named[0].name: env_config}, config_name=named[0].name)
    return EnvFactory(name, function, env_config)


def _accepts_argument(function: Callable[..., Any], name: str) -> bool:
    try:
        parameters = signature_of(function).parameters
        return name in parameters or any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
    except ValueError:
        return False


def _contains(space: Any, value: Any) -> bool:
    """Like `space.contains`, except that a Box of floats also accepts floats of a higher precision."""
    from gymnasium import spaces

    if type(space) is spaces.Dict and isinstance(value, dict) and value.keys() == space.spaces.keys():
        return all(_contains(part, value[key]) for key, part in space.spaces.items())
    if type(space) is spaces.Tuple and isinstance(value, tuple | list) and len(value) == len(space):
        return all(map(_contains, space, value, strict=False))
    if isinstance(space, spaces.Box) and isinstance(value, np.ndarray) and value.dtype.kind == space.dtype.kind == "f":
        value = value.astype(space.dtype, copy=False)
    return bool(space.contains(value))


class Spaces:
    """Converts between an environment's spaces and the flat arrays that policies use.

    Args:
        env: Provides the observation and action spaces.
        factory: The environment's factory, for error messages.

    Raises:
        ConfigError: A space is not supported.

    Attributes:
        inputs: The number of features in an observation.
        outputs: The number of discrete actions, or the size of a continuous action. For MultiDiscrete and MultiBinary
            spaces, each combination is one action.
        is_discrete: Whether the action space is discrete.
        dtype: The dtype in which observations are stored. uint8 images need a quarter of the memory of float32.
    """

    _rounds = False

    def __init__(self, env: Any, factory: EnvFactory) -> None:
        from gymnasium import spaces

        self.observation, self.action = env.observation_space, env.action_space
        for what, space in (("observation_space", self.observation), ("action_space", self.action)):
            if not isinstance(space, spaces.Space):
                raise ConfigError(f"{factory.name}: {what} must be a Gymnasium space; got {space!r}")
        self._is_box = isinstance(self.observation, spaces.Box)
        if not self.observation.is_np_flattenable:
            raise ConfigError(f"{factory.name}: the observation space must have a fixed size; got {self.observation}")
        self.inputs = int(spaces.flatdim(self.observation))
        self.dtype = np.uint8 if self._is_box and self.observation.dtype == np.uint8 else np.float32
        self.is_discrete = not isinstance(self.action, spaces.Box)
        if not self.is_discrete:
            self.outputs = math.prod(self.action.shape)
            self._middle: Any = np.float32(0)
            self._half: Any = np.float32(1)
            if not factory.legacy_actions:
                self._scale_actions()
            elif self.action.is_bounded("both"):
                self._middle = (self.action.high + self.action.low) / 2
                self._half = (self.action.high - self.action.low) / 2
            return
        self._start = getattr(self.action, "start", 0)
        if isinstance(self.action, spaces.Discrete):
            self._choices = None
        elif isinstance(self.action, spaces.MultiDiscrete | spaces.MultiBinary):
            self._choices = getattr(self.action, "nvec", np.full(self.action.shape, 2)).ravel().tolist()
        else:
            raise ConfigError(
                f"{factory.name}: the action space must be Discrete, MultiDiscrete, MultiBinary or Box; got "
                f"{self.action}"
            )
        self.outputs = int(self.action.n) if self._choices is None else math.prod(self._choices)
        if self._choices is not None and self.outputs > COMBINATIONS_MAX:
            raise ConfigError(
                f"{factory.name}: the action space {self.action} has {self.outputs:,} combinations, but the limit is "
                f"{COMBINATIONS_MAX:,}. Use a Box and round the actions in the environment instead"
            )

    def _scale_actions(self) -> None:
        """Map a policy's range of -1 to 1 onto each bounded dimension, and 0 to a valid value of the others."""
        space = self.action
        bounded = space.bounded_below & space.bounded_above
        low, high = (np.where(bounded, limit, 0).astype(np.float64) / 2 for limit in (space.low, space.high))
        self._rounds = space.dtype.kind != "f"
        dtype = np.float32 if space.dtype == np.float32 else np.float64
        self._middle = np.where(bounded, high + low, np.clip(0.0, space.low, space.high)).astype(dtype)
        # Each integer, including the first and the last, gets an equal share of the range.
        self._half = np.where(bounded, high - low + 0.5 * self._rounds, 1).astype(dtype)

    def row(self, observation: Any) -> Array:
        """Flatten an observation.

        Raises:
            EnvError: The observation does not match the space.
        """
        if self._is_box:
            array = observation if isinstance(observation, np.ndarray) else np.asarray(observation)
            if array.shape != self.observation.shape:
                raise EnvError(f"observation has shape {array.shape}, but the space has shape {self.observation.shape}")
            return array.reshape(-1)
        from gymnasium.spaces import flatten

        if not _contains(self.observation, observation):
            raise EnvError(f"observation {observation!r} is not in the space {self.observation}")
        return np.asarray(flatten(self.observation, observation))

    def check(self, observation: Any) -> None:
        """Validate an observation's dtype and bounds. This is slow, so it is used only for the first observations.

        Raises:
            EnvError: The observation does not match the space.
        """
        row = self.row(observation)
        if row.dtype.kind not in "biuf":
            raise EnvError(f"observation has dtype {row.dtype}, but the space has dtype {self.observation.dtype}")
        if not self._is_box:
            return
        low, high = self.observation.low.reshape(-1), self.observation.high.reshape(-1)
        out_of_bounds = np.flatnonzero((row < low) | (row > high))
        if len(out_of_bounds):
            index = out_of_bounds[0]
            raise EnvError(
                f"observation[{index}] is {row[index]}, outside the space's range of {low[index]} to {high[index]}"
            )

    def actions(self, chosen: Array) -> Any:
        """Convert a policy's outputs to actions for the environments."""
        if self.is_discrete:
            if self._choices is None:
                return (chosen + self._start).tolist()
            combined = np.stack(np.unravel_index(chosen, self._choices), axis=1).reshape(-1, *self.action.shape)
            return (combined + self._start).astype(self.action.dtype)
        shaped = chosen.reshape(-1, *self.action.shape) * self._half + self._middle
        if self._rounds:
            shaped = np.rint(shaped)
        return np.clip(shaped, self.action.low, self.action.high).astype(self.action.dtype)
