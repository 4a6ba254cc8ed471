"""`VecEnv`, which runs environments in actors across the cluster behind Gymnasium's vector interface.

Each vector step costs one round trip per actor, so it is worthwhile only for environments with slow steps.
"""

import functools
import itertools
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import gymnasium
import numpy as np
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, SyncVectorEnv
from gymnasium.vector.utils import batch_space

from zmesh._api import cluster
from zmesh._api import functions as api
from zmesh._base.own_work import own_work
from zmesh._base.validation import check_integer
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.exceptions import ConfigError
from zmesh.remote_function import remote
from zmesh.rl._learners.networks import Array
from zmesh.rl._runner_group import close_and_kill
from zmesh.rl.envs import EnvFactory, env_factory

if TYPE_CHECKING:
    from zmesh.rl._types import EnvLike
    from zmesh.rl.vector.sb3 import SB3VecEnv


class EnvShard:
    """An actor that holds some of the environments. The first call creates them, so that it raises their errors."""

    @own_work
    def __init__(self, factories: list[EnvFactory], mode: str, render_mode: str | None) -> None:
        self._arguments = factories, mode, render_mode
        self._envs: Any = None

    def _vector_env(self) -> Any:
        if self._envs is None:
            factories, mode, render_mode = self._arguments
            functions = [functools.partial(factory.make, render_mode) for factory in factories]
            self._envs = SyncVectorEnv(functions, copy=False, autoreset_mode=mode)
        return self._envs

    def reset(self, seeds: list[int | None], options: dict[str, Any] | None) -> tuple[Any, dict[str, Any]]:
        """Reset the environments."""
        result: tuple[Any, dict[str, Any]] = self._vector_env().reset(seed=seeds, options=options)
        return result

    def step(self, actions: Any) -> tuple[Any, ...]:
        """Step each environment."""
        return tuple(self._vector_env().step(actions))

    @own_work
    def set_mode(self, mode: str) -> None:
        """Set the autoreset mode."""
        self._vector_env().autoreset_mode = AutoresetMode(mode)

    def call(self, name: str, arguments: tuple[Any, ...], options: dict[str, Any]) -> tuple[Any, ...]:
        """Call a method, or get an attribute, of each environment."""
        return tuple(self._vector_env().call(name, *arguments, **options))

    def call_one(self, index: int, name: str, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
        """Call a method, or get an attribute, of one environment."""
        attribute = self._vector_env().envs[index].get_wrapper_attr(name)
        return attribute(*arguments, **options) if callable(attribute) else attribute

    def set_attr(self, name: str, values: list[Any]) -> None:
        """Set an attribute of each environment."""
        self._vector_env().set_attr(name, values)

    @own_work
    def close(self) -> None:
        """Close the environments."""
        if self._envs is not None:
            self._envs.close()


class VecEnv(gymnasium.vector.VectorEnv):  # type: ignore[misc]  # gymnasium may be absent, and is Any
    """Steps environments in actors. For the same seeds, results match `gymnasium.vector.SyncVectorEnv`.

    Not thread-safe.

    Args:
        env: A Gymnasium ID, a class, a function or an instance; or a list with one function per environment.
        num_envs: Number of environments. Ignored if `env` is a list.
        num_workers: Number of actors. Default: the number of CPUs in the cluster.
        autoreset_mode: When finished episodes are reset.
        seed: The seed for the first `reset`, if that call has none.
        env_config: Passed to the class or function.
        render_mode: The render mode of all environments.

    Raises:
        ConfigError: The environment is unknown, or a count is invalid.

    Example:
        >>> with contextlib.closing(zmesh.rl.VecEnv("CartPole-v1", 4, num_workers=2, seed=0)) as envs:
        ...     observations, _ = envs.reset()
        ...     observations, rewards, *_ = envs.step(envs.action_space.sample())
        >>> observations.shape, rewards.sum()
        ((4, 4), np.float64(4.0))
    """

    def __init__(
        self,
        env: "EnvLike | Sequence[EnvLike]",
        num_envs: int = 8,
        num_workers: int | None = None,
        autoreset_mode: str | AutoresetMode = AutoresetMode.NEXT_STEP,
        seed: int | None = None,
        *,
        env_config: dict[str, Any] | None = None,
        render_mode: str | None = None,
    ) -> None:
        for name, value in (("num_envs", num_envs), ("num_workers", num_workers)):
            if value is not None:
                check_integer(name, value, allow_bool=True)
        mode = AutoresetMode(autoreset_mode)
        factories = [
            env_factory(source, env_config) for source in (env if isinstance(env, list | tuple) else [env] * num_envs)
        ]
        num_envs = len(factories)
        probe = factories[0].make(render_mode)
        self.num_envs, self.render_mode, self.spec = num_envs, render_mode, getattr(probe, "spec", None)
        self.metadata = {**probe.metadata, "autoreset_mode": mode}
        self.single_observation_space, self.single_action_space = probe.observation_space, probe.action_space
        self.observation_space = batch_space(probe.observation_space, num_envs)
        self.action_space = batch_space(probe.action_space, num_envs)
        probe.close()
        workers = min(num_envs, num_workers or max(1, int(cluster.cluster_resources().get("CPU", 1))))
        bounds = [num_envs * number // workers for number in range(workers + 1)]
        self._slices = [slice(*pair) for pair in itertools.pairwise(bounds)]
        actor: Any = remote(EnvShard)
        self._parts = []  # the `EnvShard` actors
        for number, span in enumerate(self._slices, 1):
            shard_factories = [
                replace(factory, worker_index=number, vector_index=index, num_workers=workers)
                for index, factory in enumerate(factories[span])
            ]
            self._parts.append(actor.remote(shard_factories, mode.value, render_mode))
        self._seed = seed
        self._seen: list[Any] = [None] * workers  # the latest observations of each shard
        self._asked: list[ObjectRef[Any]] = []  # the pending step of each shard

    def reset(
        self, *, seed: int | Sequence[int | None] | None = None, options: dict[str, Any] | None = None
    ) -> tuple[Any, dict[str, Any]]:
        """Reset all environments, or only those selected by `options["reset_mask"]`."""
        seed, self._seed = (self._seed if seed is None else seed), None
        seeds = (
            [seed + index for index in range(self.num_envs)]
            if isinstance(seed, int)
            else list(seed or [None] * self.num_envs)
        )
        if len(seeds) != self.num_envs:
            raise ConfigError(f"expected {self.num_envs} seeds, one per environment; got {len(seeds)}")
        mask = None if options is None else options.get("reset_mask")
        infos: list[dict[str, Any]] = [{} for _ in self._open_shards]
        refs = {}
        for number, (shard, span) in enumerate(zip(self._open_shards, self._slices, strict=True)):
            if mask is None or mask[span].any():
                shard_options = options if mask is None else {**(options or {}), "reset_mask": mask[span]}
                refs[number] = shard.reset.remote(seeds[span], shard_options)
        for number, ref in refs.items():
            self._seen[number], infos[number] = api.get(ref)
        return self._joined(self._seen), self._merged(infos)

    @property
    def _open_shards(self) -> list[Any]:
        if not self._parts:
            raise gymnasium.error.ClosedEnvironmentError(f"{self} is closed")
        return self._parts

    def step_async(self, actions: Any) -> None:
        """Start a step in every environment without waiting."""
        batches = [_slice_actions(self.single_action_space, actions, span) for span in self._slices]
        self._asked = [shard.step.remote(batch) for shard, batch in zip(self._open_shards, batches, strict=True)]

    def step_wait(self) -> tuple[Any, Array, Array, Array, dict[str, Any]]:
        """Wait for the step, and return (observations, rewards, terminations, truncations, infos)."""
        results = api.get(self._asked)
        self._asked = []
        observations, *columns, infos = zip(*results, strict=True)
        self._seen = list(observations)
        rewards, terminated, truncated = (np.concatenate(column) for column in columns)
        return self._joined(self._seen), rewards, terminated, truncated, self._merged(list(infos))

    def step(self, actions: Any) -> tuple[Any, Array, Array, Array, dict[str, Any]]:
        """Step every environment, and return (observations, rewards, terminations, truncations, infos)."""
        self.step_async(actions)
        return self.step_wait()

    def call(self, name: str, *arguments: Any, **options: Any) -> tuple[Any, ...]:
        """Call a method, or get an attribute, of each environment."""
        results = api.get([shard.call.remote(name, arguments, options) for shard in self._open_shards])
        return tuple(value for values in results for value in values)

    def _call_one(self, index: int, name: str, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
        index = range(self.num_envs)[index]
        number = next(number for number, span in enumerate(self._slices) if index < span.stop)
        shard, start = self._open_shards[number], self._slices[number].start
        return api.get(shard.call_one.remote(index - start, name, arguments, options))

    def get_attr(self, name: str) -> tuple[Any, ...]:
        """Return an attribute of each environment."""
        return self.call(name)

    def set_attr(self, name: str, values: Any) -> None:
        """Set an attribute of each environment, from a list with one value each or from a single value."""
        per_env = list(values) if isinstance(values, list | tuple) else [values] * self.num_envs
        if len(per_env) != self.num_envs:
            raise ConfigError(f"expected {self.num_envs} values, one per environment; got {len(per_env)}")
        api.get(
            [
                shard.set_attr.remote(name, per_env[span])
                for shard, span in zip(self._open_shards, self._slices, strict=True)
            ]
        )

    def render(self) -> tuple[Any, ...]:
        """Return each environment's rendering for its `render_mode`."""
        return self.call("render")

    def close_extras(self, **_: Any) -> None:
        """Close the environments and stop the actors. Called by `close`."""
        shards, self._parts = self._parts, []
        close_and_kill(shards)

    def sb3(self) -> "SB3VecEnv":
        """Return these environments as a Stable-Baselines3 `VecEnv`.

        This switches the autoreset mode to same-step, which Stable-Baselines3 expects.
        """
        from zmesh.rl.vector.sb3 import SB3VecEnv

        api.get([shard.set_mode.remote(AutoresetMode.SAME_STEP.value) for shard in self._open_shards])
        self.metadata["autoreset_mode"] = AutoresetMode.SAME_STEP
        return SB3VecEnv(self)

    def _joined(self, parts: list[Any]) -> Any:
        return _joined(self.single_observation_space, parts)

    def _merged(self, infos: list[dict[str, Any]]) -> dict[str, Any]:
        return _merged(infos, [span.stop - span.start for span in self._slices]) if any(infos) else {}

    def __repr__(self) -> str:
        return f"VecEnv({self.spec.id if self.spec else 'own'}, num_envs={self.num_envs}, workers={len(self._slices)})"


def _joined(space: Any, parts: list[Any]) -> Any:
    """Concatenate the observations of all shards into one batch."""
    if isinstance(space, spaces.Dict):
        return {name: _joined(subspace, [part[name] for part in parts]) for name, subspace in space.items()}
    if isinstance(space, spaces.Tuple):
        return tuple(_joined(subspace, [part[index] for part in parts]) for index, subspace in enumerate(space))
    if isinstance(parts[0], np.ndarray):
        return np.concatenate(parts)
    return tuple(item for part in parts for item in part)


def _slice_actions(space: Any, actions: Any, span: slice) -> Any:
    """Return the actions of some environments."""
    if isinstance(space, spaces.Dict):
        return {name: _slice_actions(subspace, actions[name], span) for name, subspace in space.items()}
    if isinstance(space, spaces.Tuple):
        return tuple(_slice_actions(subspace, actions[index], span) for index, subspace in enumerate(space))
    return actions[span]


def _merged(infos: list[dict[str, Any]], counts: list[int]) -> dict[str, Any]:
    """Merge the infos of all shards. Environments without a value for a key get 0 or None."""
    merged: dict[str, Any] = {}
    for name in dict.fromkeys(name for info in infos for name in info):
        values = [info.get(name) for info in infos]
        example = next(value for value in values if value is not None)
        if isinstance(example, dict):
            merged[name] = _merged([value or {} for value in values], counts)
            continue
        empty = None if example.dtype == object else 0
        merged[name] = np.concatenate(
            [
                np.full((count, *example.shape[1:]), empty, example.dtype) if value is None else value
                for value, count in zip(values, counts, strict=True)
            ]
        )
    return merged
