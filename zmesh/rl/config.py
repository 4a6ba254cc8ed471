"""The options of an algorithm, and RLlib's builder methods for setting them."""

import functools
from collections.abc import Callable, Iterable, Iterator, KeysView, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Self, Unpack, cast

from zmesh.exceptions import ConfigError
from zmesh.rl import _options
from zmesh.rl._callbacks import RLlibCallback, callback_methods
from zmesh.rl._options import Option
from zmesh.rl._unused_options import warn_unused
from zmesh.rl.envs import portable_env

if TYPE_CHECKING:
    from zmesh.rl import _types


def _keeps_omitted[Method: Callable[..., Any]](method: Method) -> Method:
    """Make `learners` use the config's current values for omitted arguments, instead of its signature's defaults."""

    @functools.wraps(method)
    def call(self: "ConfigBase", *arguments: Any, **given: Any) -> Any:
        omitted = ("num_learners", "num_cpus_per_learner")[len(arguments) :]
        return method(self, *arguments, **{name: getattr(self, name) for name in omitted} | given)

    return cast("Method", call)


# This string is not interned, so that `is` tells it from a "tanh" that a program passes.
_DEFAULT_ACTIVATION: Any = b"tanh".decode()


@dataclass
class DefaultModelConfig:
    """The architecture of the default networks.

    Attributes:
        fcnet_hiddens: The sizes of the hidden layers.
        fcnet_activation: "tanh" or "relu". DQN keeps its "relu", with a warning, unless "tanh" is given in a dict.
        conv_filters: Convolutions for image observations, as [[channels, kernel size, stride], ...]. Requires torch.
        vf_share_layers: Whether the policy and value function share layers. If None, they do only for images. Sharing
            requires torch.
        use_lstm: Whether to add an LSTM. Requires torch.
    """

    fcnet_hiddens: tuple[int, ...] | list[int] = (64, 64)
    fcnet_activation: Literal["tanh", "relu"] = _DEFAULT_ACTIVATION
    conv_filters: Sequence[Sequence[int]] | None = None
    vf_share_layers: bool | None = None
    use_lstm: bool = False


class ConfigBase(Mapping[str, Any]):
    """The options and builder methods of `AlgorithmConfig`, which adds `build_algo`."""

    name: ClassVar[str]
    known: ClassVar[dict[str, Option]]
    _is_batch_total = True  # False if the batch size was given as `train_batch_size_per_learner`

    def __init__(self) -> None:
        self._env: Any = None
        self._given: dict[str, Any] = {}

    def _set(self, method: str, given: Mapping[str, Any]) -> Self:
        accepted = [name for name, option in self.known.items() if option.method == method]
        for name, value in given.items():
            self._resolve_name(name, accepted)
            is_merged = name in ("env_config", "evaluation_config", "replay_buffer_config")
            self.set(**{name: _options.merged(self._given.get(name), value) if is_merged else value})
        return self

    def _resolve_name(self, name: str, accepted: Iterable[str]) -> str:
        if name in _options.TORCH and name not in self.known:
            raise ConfigError(f"{name} is supported by PPO but not by {self.name}")
        return _options.resolve_name(name, accepted)

    def set(self, **given: Any) -> Self:
        """Set options that belong to any of the builder methods.

        Raises:
            ConfigError: An option is unknown or its value is invalid.
        """
        for name, value in given.items():
            if name == "model_config":
                self.rl_module(value)
                continue
            canonical = self._resolve_name(name, self.known)
            plain = value.item() if getattr(value, "ndim", None) == 0 else value  # converts a NumPy scalar
            if isinstance(plain, KeysView | Iterator):  # such as policy names; an iterator could be read only once
                plain = list(plain)
            _options.check(canonical, plain, self.known)
            self._given[canonical] = plain
            if canonical == "train_batch_size_per_learner":
                self._is_batch_total = name != canonical
        return self

    def environment(self, env: "_types.EnvLike | None" = None, **given: "Unpack[_types.EnvironmentOptions]") -> Self:
        """Set the environment: a Gymnasium ID, a name from `register_env`, a class, a function or an instance.

        `env_config` is merged recursively into an earlier one. Assign to `config.env_config` to replace it.
        """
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

    @_keeps_omitted
    def learners(
        self,
        num_learners: "_types.Int" = 0,
        num_cpus_per_learner: float | Literal["auto"] = 1,
        **given: float | None,
    ) -> Self:
        """Set where the policy is trained. Omitted options keep their values.

        Args:
            num_learners: The number of learner actors, which share each batch. The default, 0, learns in this process.
            num_cpus_per_learner: The CPUs of each actor. The default, "auto", is 1 for several CPU learners, else 0.
            given: `num_gpus_per_learner`, which may be a fraction.
        """
        counts = {"num_learners": num_learners, "num_cpus_per_learner": num_cpus_per_learner}
        self.set(**{name: value for name, value in counts.items() if value not in (None, getattr(self, name))})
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
            defaults = vars(DefaultModelConfig())
            has_activation = model_config.fcnet_activation is not _DEFAULT_ACTIVATION
            model_config = {
                name: value
                for name, value in vars(model_config).items()
                if value != defaults[name] or (name in self._given and name != "fcnet_activation")
            }
            if has_activation and "fcnet_activation" not in model_config and self.fcnet_activation != "tanh":
                warn_unused(
                    'fcnet_activation="tanh" in DefaultModelConfig',
                    f"it is that class's default, and {self.name} keeps {self.fcnet_activation!r}. Pass model_config "
                    "as a dict instead",
                )
        options = dict(model_config or {})
        return self._set("rl_module", options | ({"rl_module_spec": rl_module_spec} if rl_module_spec else {}))

    def multi_agent(self, **given: "Unpack[_types.MultiAgentOptions]") -> Self:
        """Assign policies to the agents of a `MultiAgentEnv` or a PettingZoo environment.

        `policies` lists the policy names, `policy_mapping_fn(agent, episode)` returns an agent's policy, and
        `policies_to_train` lists the policies to update. The mapping function is called once per agent and episode, in
        the env runners. Building the algorithm also calls it with empty episodes, to find each policy's spaces.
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
        """Set `on_episode_start`, `on_episode_step`, `on_episode_end` and `on_train_result`. See `RLlibCallback`.

        An `on_episode_end` that takes `algorithm`, or needs nothing from an env runner, runs in the driver. Its episode
        then has only `total`, `length`, `get_return()` and `len(episode)`.

        Args:
            callbacks_class: A class that defines the callbacks as methods. It replaces an earlier `RLlibCallback`.
            given: Individual callback functions, by name.
        """
        if callbacks_class is not None and not callable(callbacks_class):
            raise ConfigError(f"callbacks() takes a single class; got {callbacks_class!r}")
        methods = callback_methods(None if callbacks_class is None else callbacks_class())
        for name in sorted(methods.keys() & given.keys()):
            warn_unused(f"the method {name}", "the argument of the same name replaces it")
        if callbacks_class is not None:
            for name, earlier in self._given.items():
                if name.startswith("on_") and isinstance(getattr(earlier, "__self__", None), RLlibCallback):
                    methods.setdefault(name, None)
        return self._set("callbacks", {**methods, **given})

    def framework(self, framework: str = "torch", **given: Any) -> Self:
        """Accept RLlib's `framework("torch")`, and warn about anything else."""
        for name, value in {f"framework={framework!r}": framework not in ("torch", None), **given}.items():
            if value:
                warn_unused(name, "the networks use NumPy or uncompiled torch")
        return self

    def resources(self, **given: Any) -> Self:
        """Warn about RLlib's older resource options. Set resources with `env_runners` and `learners`."""
        for name, value in given.items():
            if value:
                warn_unused(name, "resources are set with env_runners() and learners(), as in num_gpus_per_learner=1")
        return self

    def api_stack(self, **given: Any) -> Self:
        """Accept RLlib's flags for its new API stack, and warn about a request for the old one."""
        for name, value in given.items():
            if not value or name not in ("enable_rl_module_and_learner", "enable_env_runner_and_connector_v2"):
                warn_unused(f"{name}={value!r}", "only RLlib's new API stack is supported")
        return self

    @staticmethod
    def overrides(**given: Any) -> dict[str, Any]:
        """Return the given options as a dict for `evaluation_config`."""
        return given

    def copy(self, copy_frozen: bool = False) -> Self:
        """Return a copy that can be modified independently."""
        duplicate = type(self)()
        duplicate._env, duplicate._is_batch_total = self._env, self._is_batch_total
        duplicate._given = {name: dict(value) if type(value) is dict else value for name, value in self._given.items()}
        return duplicate

    def to_dict(self) -> dict[str, Any]:
        """Return `env` and all options, including defaults."""
        options = _options.defaults(self.known, self._given) | self._given
        return {"env": portable_env(self._env), **{self._key(name): value for name, value in options.items()}}

    def _key(self, name: str) -> str:
        """Return an option's key in the mapping. The batch size's two names differ only for several learners."""
        is_shared = self._is_batch_total and self._given.get("num_learners", 0) not in (0, 1)
        return "train_batch_size" if name == "train_batch_size_per_learner" and is_shared else name

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        canonical = _options.ALIASES.get(name, name)
        if canonical == "env":
            return self._env
        if canonical not in self.known:
            raise AttributeError(f"{type(self).__name__} has no option {name!r}")
        default = _options.defaults(self.known, self._given)[canonical]
        if isinstance(default, dict):  # so that `config.env_config[key] = value` changes this config, and no other
            return self._given.setdefault(canonical, default)
        return self._given.get(canonical, default)

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("_"):
            super().__setattr__(name, value)
        elif name == "env":
            self.environment(value)
        else:
            self.set(**{name: value})

    def __getitem__(self, name: str) -> Any:
        return self.to_dict()[self._key(_options.ALIASES.get(name, name))]

    def __iter__(self) -> Iterator[str]:
        return iter([*(["env"] if self._env is not None else []), *map(self._key, self._given)])

    def __len__(self) -> int:
        return len(list(iter(self)))

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(f'{name}={self[name]!r}' for name in self)})"
