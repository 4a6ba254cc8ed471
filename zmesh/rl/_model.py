"""What an algorithm learns, apart from how it is trained: the policies, their spaces and their learner."""

import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Self

import numpy as np

from zmesh._api import functions as api
from zmesh._base.extras import missing_package
from zmesh._base.log import warn
from zmesh.exceptions import (
    ConfigError,
)
from zmesh.rl import _checkpoint, _stored_options
from zmesh.rl._learners import masks
from zmesh.rl._learners.appo import APPO
from zmesh.rl._learners.dqn import DQN
from zmesh.rl._learners.images import is_image_space
from zmesh.rl._learners.policy import Policy
from zmesh.rl._learners.ppo import PPO
from zmesh.rl._learners.sac import SAC
from zmesh.rl._multi_agent.team import (
    DEFAULT_POLICY,
    MultiAgentLearner,
    assign_policies,
    policy_spaces,
)
from zmesh.rl._options import learner_resources, options_of
from zmesh.rl._seeding import GlobalGenerators
from zmesh.rl._unused_options import check_unused, warn_unused
from zmesh.rl._upgrade import upgrade
from zmesh.rl.config import ConfigBase
from zmesh.rl.envs import EnvFactory, Spaces, env_factory
from zmesh.runtime_context import get_runtime_context

if TYPE_CHECKING:
    from zmesh.rl._learner_group import LearnerGroup
    from zmesh.rl._types import CheckpointLike, EnvLike

LEARNER_SEED, RUNNER_SEED, EVALUATION_SEED = range(3)  # the independent random streams of `Model._seed`
LEARNERS: dict[str, type[PPO | SAC | DQN]] = {"PPO": PPO, "SAC": SAC, "DQN": DQN, "APPO": APPO, "IMPALA": APPO}


class Model:
    """The base class of `Algorithm`. It suffices for loading a policy from a checkpoint."""

    def __init__(self, config: ConfigBase) -> None:
        if config.env is None:
            raise ConfigError('the config has no environment. Set one, as in PPOConfig().environment("CartPole-v1")')
        self.config = config
        self._options = options = config.to_dict()
        if "train_batch_size" not in options:
            options["train_batch_size"] = options["train_batch_size_per_learner"] * max(1, options["num_learners"])
        check_unused(options, config.known)
        if options["num_learners"] == 1 and _holds_resources(*learner_resources(options)):
            options["num_learners"] = 0  # an actor might wait forever for the resources that this process holds
        if options["num_learners"] > 1 and find_spec("torch") is None:
            raise missing_package("num_learners above 1", "torch")
        self._entropy = np.random.SeedSequence(options["seed"]).entropy
        self._legacy_actions = False
        self._factory = self._factory_for(options["env_config"])
        with self._global_generators():
            self._inspect_environment()
        self._build_learner()
        self._missing: set[str] = set()  # options that the checkpoint could not store

    def _factory_for(self, env_config: dict[str, Any]) -> EnvFactory:
        options = self._options
        spaces = {name: options[name] for name in ("observation_space", "action_space")}
        factory = env_factory(options["env"], env_config)
        return replace(factory, **spaces, num_workers=options["num_env_runners"], legacy_actions=self._legacy_actions)

    def _global_generators(self) -> GlobalGenerators:
        return GlobalGenerators(None if self._options["seed"] is None else self._seed(LEARNER_SEED))

    def _inspect_environment(self) -> None:
        """Find the policies and their spaces, with a temporary environment."""
        env = self._factory.make()
        try:
            self._policy_agents = assign_policies(env, self._options)
            self._spaces = (
                {DEFAULT_POLICY: Spaces(env, self._factory)}
                if self._policy_agents is None
                else policy_spaces(env, self._factory, self._policy_agents)
            )
        finally:
            if hasattr(env, "close"):
                env.close()
        if self._policy_agents is None and self._options["policies_to_train"] is not None:
            warn_unused("policies_to_train", "the environment has a single agent")
        for spaces in self._spaces.values():
            if self.config.name == "SAC" and is_image_space(spaces.observation):
                raise ConfigError("SAC does not support image observations. Use PPO, or use vector observations")
            has_mask = masks.KEY in getattr(spaces.observation, "spaces", ()) and not self._options.get(
                "rl_module_spec"
            )
            if has_mask and masks.mask_columns(spaces.observation, spaces.action) is None:
                warn_unused(masks.KEY, "masking requires Discrete(n) actions and a Box or MultiBinary mask of size n")

    def _build_learner(self) -> None:
        count = self._options["num_learners"]
        # Callbacks and environments may be impossible to pickle, and learner actors do not need them.
        unneeded = ("on_", "env", "evaluation_", "policy_mapping_fn")
        options = {name: value for name, value in self._options.items() if not name.startswith(unneeded)}
        create = partial(
            _create_learner,
            self.config.name,
            options,
            self._spaces,
            bool(self._policy_agents),
            self._seed(LEARNER_SEED),
        )
        with self._global_generators():
            self._learner: Any = create("cpu" if count else None)
        self._learner_group: LearnerGroup | None = None
        if count:
            from zmesh.rl import _learner_group  # imports Train

            with_torch = count > 1 or getattr(self._learner.policy(), "net", None) is not None
            self._learner_group = _learner_group.LearnerGroup(self._learner, create, count, with_torch)
            if count == 1 and with_torch and options["num_gpus_per_learner"] is None and _has_gpu():
                warn(
                    "rl.unused_gpu",
                    "num_learners=1 learns in an actor without a GPU, although this process has one. Set "
                    "num_gpus_per_learner, or num_learners=0",
                )

    def _seed(self, stream: int) -> np.random.SeedSequence:
        """Return the seed of a random stream for the current step count."""
        return np.random.SeedSequence(self._entropy, spawn_key=(stream, getattr(self, "_steps", 0)))

    @classmethod
    def _load(
        cls,
        path: "CheckpointLike",
        new_config: Callable[[str], ConfigBase],
        options: dict[str, Any],
        env: "EnvLike | None" = None,
        env_config: dict[str, Any] | None = None,
        rl_module_spec: Callable[..., object] | None = None,
    ) -> Self:
        """See `Algorithm.from_checkpoint`. `new_config` takes the name of the stored algorithm."""
        state, arrays = _checkpoint.read(path)
        environment = _checkpoint.resolve_environment(state["env"]) if env is None else env
        if environment is None or (env_config is None and state["options"].get("env_config") == _checkpoint.ABSENT):
            raise ConfigError(
                f"cannot recreate the environment {state['env_name']} from the checkpoint. Import its module first, "
                "or pass it: Algorithm.from_checkpoint(path, env=..., env_config=...)"
            )
        is_instance = hasattr(env, "step") and not isinstance(env, type) and getattr(env, "spec", None) is None
        if is_instance and env_config is None:
            env_config = {}  # the caller has configured it
        overrides = {"env_config": env_config, "rl_module_spec": rl_module_spec}
        options |= {name: value for name, value in overrides.items() if value is not None}
        state = upgrade(state, options)
        options, missing = _stored_options.load_options(state, options)
        model = cls(new_config(state["algo"]).environment(environment).set(**options))
        model._missing, entropy = missing, model._entropy
        if not state["has_buffers"] and options.get("rl_module_spec"):  # the original seed recreates its random buffers
            model._entropy = state["entropy"]
            model._build_learner()
        model._restore(state, arrays)
        if options.get("seed") != state["options"].get("seed"):
            model._entropy = entropy
        return model

    def _restore(self, state: dict[str, Any], arrays: _checkpoint.Arrays) -> None:
        self._check_agents(state)
        self._restore_learner(state, arrays)

    def _check_agents(self, state: dict[str, Any]) -> None:
        if bool(state["seats"]) != bool(self._policy_agents):
            raise ConfigError(f"the checkpoint is for a {'multi' if state['seats'] else 'single'}-agent environment")

    def _restore_learner(self, state: dict[str, Any], arrays: _checkpoint.Arrays) -> None:
        self._learner.load(state["learner"], arrays)
        for name in self._options.keys() & {"fcnet_activation", "observation_filter"}:
            if (stored := state["options"].get(name, self.config.known[name].default)) != self._options[name]:
                warn(
                    "rl.changed_option",
                    f"the checkpoint was trained with {name}={stored!r}, not {self._options[name]!r}",
                )
        self._legacy_actions = state["legacy_actions"]
        self._factory = replace(self._factory, legacy_actions=self._legacy_actions)
        for name, spaces in self._spaces.items():
            env = SimpleNamespace(observation_space=spaces.observation, action_space=spaces.action)
            self._spaces[name] = Spaces(env, self._factory)
        self._entropy = state["entropy"]

    def _policy_named(self, module_id: str) -> tuple[Policy, Spaces]:
        if module_id not in self._spaces:
            raise ConfigError(f"unknown policy {module_id!r}; the policies are {list(self._spaces)}")
        policy = self._learner.policy()
        return policy if self._policy_agents is None else policy[module_id], self._spaces[module_id]


class _StoredConfig(ConfigBase):
    """The config of a model that is only loaded."""

    def __init__(self, algo: str) -> None:
        super().__init__()
        vars(self).update(name=algo, known=options_of(algo))


def load_policy(path: str, name: str) -> tuple[Policy, Spaces]:
    """Return one policy of a checkpoint, and its spaces."""
    # With a remote learner, this process needs no GPU. The actor is never started, because nothing is trained.
    return Model._load(path, _StoredConfig, {"num_learners": 1})._policy_named(name)


def _holds_resources(cpus: float, gpus: float) -> bool:
    """Return whether this is a task or actor, such as a trial, that has reserved a learner's resources."""
    held = get_runtime_context().get_assigned_resources() if api.is_initialized() else {}
    return bool(held) and (held.get("GPU", 0) > 0 if gpus else held.get("CPU", 0) >= cpus)


def _has_gpu() -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and bool(torch.cuda.is_available())


def _create_learner(
    algo: str,
    options: dict[str, Any],
    spaces: dict[str, Spaces],
    is_multi_agent: bool,
    seed: np.random.SeedSequence,
    device: str | None,
) -> Any:
    """Create the learner of all policies. If `device` is None, `num_gpus_per_learner` selects it."""

    def create(spaces: Spaces, seed: np.random.SeedSequence) -> Any:
        config = options | {"observation_space": spaces.observation, "action_space": spaces.action, "device": device}
        return LEARNERS[algo](config, spaces.inputs, spaces.outputs, spaces.is_discrete, seed)

    if is_multi_agent:
        return MultiAgentLearner(create, spaces, options["policies_to_train"], seed)
    return create(spaces[DEFAULT_POLICY], seed)
