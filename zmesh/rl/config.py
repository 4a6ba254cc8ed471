"""Algorithm configs with RLlib's builder methods: `PPOConfig().environment("CartPole-v1").build_algo()`."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Self, Unpack

from zmesh.exceptions import ConfigError
from zmesh.rl import _options
from zmesh.rl._options import Option
from zmesh.rl.envs import portable_env
from zmesh.rl.trainable import APPO, DQN, IMPALA, PPO, SAC, AlgorithmTrainable
from zmesh.tune.trainables import register_trainable

if TYPE_CHECKING:
    from zmesh.rl import _types
    from zmesh.rl.algorithm import Algorithm


@dataclass
class DefaultModelConfig:
    """The architecture of the default networks.

    Attributes:
        fcnet_hiddens: The sizes of the hidden layers.
        fcnet_activation: "tanh" or "relu".
        conv_filters: Convolutions for image observations, as [[channels, kernel size, stride], ...]. Requires torch.
        vf_share_layers: Whether the policy and value function share layers. If None, they do only for images. Sharing
            requires torch.
        use_lstm: Whether to add an LSTM. Requires torch.
    """

    fcnet_hiddens: tuple[int, ...] | list[int] = (64, 64)
    fcnet_activation: Literal["tanh", "relu"] = "tanh"
    conv_filters: Sequence[Sequence[int]] | None = None
    vf_share_layers: bool | None = None
    use_lstm: bool = False


class AlgorithmConfig(Mapping[str, Any]):
    """An algorithm's environment and options, with RLlib's names.

    Each builder method sets options and returns the config. Options can also be read and set as attributes. As a
    mapping, the config contains `env` and the options that were set explicitly.

    Attributes:
        name: The name of the algorithm.
        algo_class: The trainable to pass to `tune.Tuner`. The name is also accepted.
        known: The options that the algorithm supports.
    """

    name: ClassVar[str]
    algo_class: ClassVar[type[AlgorithmTrainable]]
    known: ClassVar[dict[str, Option]]

    def __init__(self) -> None:
        self._env: Any = None
        self._given: dict[str, Any] = {}

    def _set(self, method: str, given: Mapping[str, Any]) -> Self:
        mine = [name for name, option in self.known.items() if option.method == method]
        for name, value in given.items():
            self.set(**{self._name_of(name, mine): value})
        return self

    def _name_of(self, given: str, among: Iterable[str]) -> str:
        if given in _options.TORCH and given not in self.known:
            raise ConfigError(f"{given} is supported by PPO but not by {self.name}")
        return _options.name_of(given, among)

    def set(self, **given: Any) -> Self:
        """Set options that belong to any of the builder methods.

        Raises:
            ConfigError: An option is unknown or its value is invalid.
        """
        for name, value in given.items():
            if name == "model_config":
                self.rl_module(value)
                continue
            known = self._name_of(name, self.known)
            plain = value.item() if getattr(value, "ndim", None) == 0 else value  # of a number of NumPy
            _options.check(known, plain, self.known)
            self._given[known] = plain
        return self

    def environment(self, env: "_types.EnvLike | None" = None, **given: "Unpack[_types.EnvironmentOptions]") -> Self:
        """Set the environment: a Gymnasium ID, a name from `register_env`, a class, a function or an instance."""
        self._env = self._env if env is None else env
        return self._set("environment", given)

    def env_runners(self, **given: "Unpack[_types.EnvRunnerOptions]") -> Self:
        """Set the number of runner actors, the number of environments in each, and how they sample."""
        if str(getattr(mode := given.pop("gym_env_vectorize_mode", "sync"), "value", mode)).lower() != "sync":
            raise ConfigError(
                f'gym_env_vectorize_mode must be "sync"; got {mode!r}. Set num_env_runners to use more cores'
            )
        return self._set("env_runners", given)

    def training(self, **given: "Unpack[_types.TrainingOptions]") -> Self:
        """Set the training hyperparameters."""
        return self._set("training", given)

    def learners(
        self, num_learners: int = 0, num_cpus_per_learner: float | Literal["auto"] = 1, **given: float | None
    ) -> Self:
        """Set `num_gpus_per_learner` to 0 or 1. There is always exactly one learner, which runs in the driver."""
        if num_learners not in (0, 1):
            raise ConfigError(
                f"num_learners must be 0 or 1, because the learner always runs in the driver; got {num_learners!r}. "
                "Set num_env_runners to use more cores"
            )
        return self._set("learners", {name: value for name, value in given.items() if value or name in self.known})

    def evaluation(self, **given: "Unpack[_types.EvaluationOptions]") -> Self:
        """Set how often, and for how long, the policy is evaluated."""
        return self._set("evaluation", given)

    def rl_module(
        self,
        model_config: DefaultModelConfig | Mapping[str, Any] | None = None,
        rl_module_spec: Callable[..., object] | None = None,
    ) -> Self:
        """Configure the default networks, or supply a custom one.

        Args:
            model_config: A `DefaultModelConfig`, or a dict with the same keys.
            rl_module_spec: A `torch.nn.Module` subclass, or a function that returns a module. It is called with the
                observation space and the action space. The module's `forward` takes observations (n, ...) and returns
                the action distribution's inputs (n, actions) and the values (n,).
        """
        if isinstance(model_config, DefaultModelConfig):
            standard = asdict(DefaultModelConfig())
            model_config = {name: value for name, value in asdict(model_config).items() if value != standard[name]}
        given = dict(model_config or {})
        return self._set("rl_module", given | ({"rl_module_spec": rl_module_spec} if rl_module_spec else {}))

    def multi_agent(self, **given: "Unpack[_types.MultiAgentOptions]") -> Self:
        """Assign policies to the agents of an environment that follows PettingZoo's parallel API.

        `policies` lists the policy names, `policy_mapping_fn(agent, episode)` returns an agent's policy, and
        `policies_to_train` lists the policies to update. The mapping function is called once per agent when the
        algorithm is built, with None as the episode.
        """
        if isinstance(policies := given.get("policies"), Mapping):
            if any(policies.values()):
                raise ConfigError(
                    "policies must contain only names. A policy's spaces come from its agents, and all policies "
                    "share the same options"
                )
            given["policies"] = list(policies)
        return self._set("multi_agent", given)

    def debugging(self, **given: "Unpack[_types.DebuggingOptions]") -> Self:
        """Set the random seed."""
        return self._set("debugging", given)

    def reporting(self, **given: "Unpack[_types.ReportingOptions]") -> Self:
        """Set the smoothing window of the episode metrics and the minimum duration of an iteration."""
        return self._set("reporting", given)

    def fault_tolerance(self, **given: "Unpack[_types.FaultToleranceOptions]") -> Self:
        """Set whether to restart runners whose environments raise an exception."""
        return self._set("fault_tolerance", given)

    def callbacks(
        self, callbacks_class: Callable[[], object] | None = None, **given: "Unpack[_types.CallbackOptions]"
    ) -> Self:
        """Set the callbacks `on_train_result(algorithm=, result=)` and `on_episode_end(episode=, algorithm=)`.

        `on_train_result` may add entries to the result. An episode has the attributes `total` and `length`, and
        supports RLlib's `get_return()` and `len(episode)`.

        Args:
            callbacks_class: A class that defines the callbacks as methods.
            given: Individual callback functions, by name.
        """
        made = None if callbacks_class is None else callbacks_class()
        methods = {name: getattr(made, name) for name in dir(made) if name.startswith("on_")}
        return self._set("callbacks", {**methods, **given})

    def framework(self, framework: str = "torch", **_: Any) -> Self:
        """Do nothing. Accepted for compatibility with RLlib."""
        return self

    def resources(self, **_: Any) -> Self:
        """Do nothing. Accepted for compatibility with RLlib; set the runners' resources with `env_runners`."""
        return self

    def api_stack(self, **_: Any) -> Self:
        """Do nothing. Accepted for compatibility with RLlib."""
        return self

    @staticmethod
    def overrides(**given: Any) -> dict[str, Any]:
        """Return the given options as a dict for `evaluation_config`."""
        return given

    def copy(self, copy_frozen: bool = False) -> Self:
        """Return a copy that can be modified independently."""
        made = type(self)()
        made._env, made._given = self._env, dict(self._given)
        return made

    def to_dict(self) -> dict[str, Any]:
        """Return `env` and all options, including defaults."""
        return {
            "env": portable_env(self._env),
            **{name: one.default for name, one in self.known.items()},
            **self._given,
        }

    def build_algo(self) -> "Algorithm":
        """Build the algorithm.

        Raises:
            ConfigError: The environment cannot be created, or the algorithm does not support it.
        """
        for name in self:
            if _options.is_searched(self[name]):
                raise ConfigError(
                    f"{name} is a search space. Pass this config to tune.Tuner as param_space instead of building it"
                )
        from zmesh import rl  # the lazy import reports missing packages

        return rl.Algorithm(self)

    build = build_algo

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        known = _options.ALIASES.get(name, name)
        if known == "env":
            return self._env
        if known not in self.known:
            raise AttributeError(f"{type(self).__name__} has no option {name!r}")
        return self._given.get(known, self.known[known].default)

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("_"):
            super().__setattr__(name, value)
        elif name == "env":
            self.environment(value)
        else:
            self.set(**{name: value})

    def __getitem__(self, name: str) -> Any:
        return self.to_dict()[_options.ALIASES.get(name, name)]

    def __iter__(self) -> Iterator[str]:
        return iter([*(["env"] if self._env is not None else []), *self._given])

    def __len__(self) -> int:
        return len(list(iter(self)))

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(f'{name}={self[name]!r}' for name in self)})"


class PPOConfig(AlgorithmConfig):
    """The config for proximal policy optimization (PPO).

    Example:
        >>> config = zmesh.rl.PPOConfig().environment("CartPole-v1").training(lr=0.002)
        >>> with config.build_algo() as algo:
        ...     result = algo.train()
        >>> result["num_env_steps_sampled_lifetime"] > 900
        True
    """

    name, algo_class, known = "PPO", PPO, _options.PPO


class APPOConfig(AlgorithmConfig):
    """The config for asynchronous PPO, in which runners of different speeds do not wait for each other.

    Example:
        >>> config = zmesh.rl.APPOConfig().environment("CartPole-v1").training(max_lag=8)
        >>> config.vtrace
        True
    """

    name, algo_class, known = "APPO", APPO, _options.APPO


class IMPALAConfig(APPOConfig):
    """The config for IMPALA: APPO with one epoch per batch and no clipping.

    Example:
        >>> zmesh.rl.IMPALAConfig().clip_param
        inf
    """

    name, algo_class, known = "IMPALA", IMPALA, _options.IMPALA


class SACConfig(AlgorithmConfig):
    """The config for soft actor-critic (SAC), for continuous actions. It needs fewer steps but more CPU per step.

    Example:
        >>> config = zmesh.rl.SACConfig().environment("Pendulum-v1").training(train_batch_size=64)
        >>> config.training_intensity is None
        True
    """

    name, algo_class, known = "SAC", SAC, _options.SAC


class DQNConfig(AlgorithmConfig):
    """The config for deep Q-networks (DQN), for discrete actions. Each step is replayed many times.

    Example:
        >>> config = zmesh.rl.DQNConfig().environment("CartPole-v1").training(epsilon=[[0, 1.0], [5000, 0.01]])
        >>> config.double_q
        True
    """

    name, algo_class, known = "DQN", DQN, _options.DQN


CONFIGS: dict[str, type[AlgorithmConfig]] = {
    one.name: one for one in (PPOConfig, DQNConfig, SACConfig, APPOConfig, IMPALAConfig)
}
for _config in CONFIGS.values():
    register_trainable(_config.name, _config.algo_class)


def config_of(algo: str) -> AlgorithmConfig:
    """Return a new config for the algorithm with the given name.

    Raises:
        ConfigError: The name is unknown.
    """
    if algo not in CONFIGS:
        raise ConfigError(f"algo must be one of {', '.join(map(repr, CONFIGS))}; got {algo!r}")
    return CONFIGS[algo]()
