"""User callbacks: which process runs them, and which arguments they get."""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from zmesh._base.functions import signature_of

RUNNER_ARGUMENTS = {"metrics_logger", "env", "env_index", "env_runner", "rl_module"}


class RLlibCallback:
    """Base class for `config.callbacks(...)`. Each method receives the keyword arguments that it declares.

    `on_episode_start`, `on_episode_step` and `on_episode_end` run in the env runners, and can take `episode`,
    `metrics_logger`, `env`, `env_index`, `env_runner` and `rl_module`. `on_train_result` runs in the driver, and can
    take `algorithm`, `result` and `metrics_logger`.

    Example:
        >>> class Distance(zmesh.rl.RLlibCallback):
        ...     def on_episode_end(self, *, episode, metrics_logger, **kwargs):
        ...         metrics_logger.log_value("distance", abs(episode.get_observations(-1)[0]))
        >>> config = zmesh.rl.PPOConfig().environment("CartPole-v1").callbacks(Distance)
    """

    if not TYPE_CHECKING:  # subclasses choose their own signatures

        def _ignore(self, **arguments: Any) -> None:
            """Do nothing."""

        on_episode_start = on_episode_step = on_episode_end = on_train_result = _ignore


def callback_methods(instance: object) -> dict[str, Any]:
    """Return the callbacks that an object defines, by name."""
    methods = {name: getattr(instance, name) for name in dir(instance) if name.startswith("on_")}
    inherited = vars(RLlibCallback)["_ignore"]
    return {name: method for name, method in methods.items() if getattr(method, "__func__", None) is not inherited}


class Callback:
    """Calls a function with those keyword arguments that it accepts."""

    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function
        parameters = signature_of(function).parameters.values()
        self._takes_all = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)
        self.names = {parameter.name for parameter in parameters}
        self.required = {parameter.name for parameter in parameters if parameter.default is parameter.empty}

    def __call__(self, **arguments: Any) -> None:
        """Call the function."""
        self._function(**{name: value for name, value in arguments.items() if self._takes_all or name in self.names})


class Callbacks(dict[str, Callback]):
    """Callbacks by event name."""

    def call(self, event: str, **arguments: Any) -> None:
        """Call the callback for an event, if there is one."""
        if event in self:
            self[event](**arguments)


def split_callbacks(options: Mapping[str, Any]) -> tuple[Callbacks, Callbacks]:
    """Return the callbacks of the driver and those of the runners.

    `on_episode_end` runs in the driver, where it can modify the program's variables, unless it depends on the runner.
    """
    driver, runner = (
        Callbacks({name: Callback(options[name]) for name in names if options[name] is not None})
        for names in (("on_train_result", "on_episode_end"), ("on_episode_start", "on_episode_step"))
    )
    on_episode_end = driver.get("on_episode_end")
    if on_episode_end is not None and "algorithm" not in on_episode_end.names:
        is_rllib = isinstance(getattr(options["on_episode_end"], "__self__", None), RLlibCallback)
        if runner or is_rllib or on_episode_end.required & RUNNER_ARGUMENTS:
            runner["on_episode_end"] = driver.pop("on_episode_end")
    return driver, runner
