"""`VecEnv`, which runs environments in actors across the cluster behind Gymnasium's vector interface.

Each vector step costs one round trip per actor, so it is worthwhile only for environments with slow steps.
"""

import functools
import itertools
import logging
import time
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

EFFICIENCY_CHECK_STEPS = 200  # steps after which to warn if a single process would be faster

_log = logging.getLogger("zmesh.rl")


class EnvShard:
    """An actor that holds some of the environments. The first call creates them, so that it raises their errors."""

    def __init__(self, factories: list[EnvFactory], mode: str, render_mode: str | None) -> None:
        self._arguments = factories, mode, render_mode
        self._envs: Any = None

    def _made(self) -> Any:
        if self._envs is None:
            factories, mode, render_mode = self._arguments
            functions = [functools.partial(one.make, render_mode) for one in factories]
            self._envs = SyncVectorEnv(functions, copy=False, autoreset_mode=mode)
        return self._envs

    def reset(self, seeds: list[int | None], options: dict[str, Any] | None) -> tuple[Any, dict[str, Any]]:
        """Reset the environments."""
        found: tuple[Any, dict[str, Any]] = self._made().reset(seed=seeds, options=options)
        return found

    def step(self, actions: Any) -> tuple[Any, ...]:
        """Step each environment. The last item of the result is the elapsed time in seconds."""
        begun = time.perf_counter()
        found = self._made().step(actions)
        return *found, time.perf_counter() - begun

    def set_mode(self, mode: str) -> None:
        """Set the autoreset mode."""
        self._made().autoreset_mode = AutoresetMode(mode)

    def call(self, name: str, arguments: tuple[Any, ...], options: dict[str, Any]) -> tuple[Any, ...]:
        """Call a method, or get an attribute, of each environment."""
        return tuple(self._made().call(name, *arguments, **options))

    def set_attr(self, name: str, values: list[Any]) -> None:
        """Set an attribute of each environment."""
        self._made().set_attr(name, values)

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
            env_factory(one, env_config) for one in (env if isinstance(env, list | tuple) else [env] * num_envs)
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
        self._parts = []
        for number, part in enumerate(self._slices, 1):
            own = [
                replace(factory, worker_index=number, vector_index=index, num_workers=workers)
                for index, factory in enumerate(factories[part])
            ]
            self._parts.append(actor.remote(own, mode.value, render_mode))
        self._seed = seed
        self._seen: list[Any] = [None] * workers  # the last observations of each part
        self._asked: list[ObjectRef[Any]] = []
        self._steps, self._inside, self._begun = 0, 0.0, 0.0

    def reset(
        self, *, seed: int | Sequence[int | None] | None = None, options: dict[str, Any] | None = None
    ) -> tuple[Any, dict[str, Any]]:
        """Reset all environments, or only those selected by `options["reset_mask"]`."""
        seed, self._seed = (self._seed if seed is None else seed), None
        seeds = (
            [seed + at for at in range(self.num_envs)]
            if isinstance(seed, int)
            else list(seed or [None] * self.num_envs)
        )
        if len(seeds) != self.num_envs:
            raise ConfigError(f"expected {self.num_envs} seeds, one per environment; got {len(seeds)}")
        mask = None if options is None else options.get("reset_mask")
        infos: list[dict[str, Any]] = [{} for _ in self._open_parts]
        asked = {}
        for number, (part, one) in enumerate(zip(self._open_parts, self._slices, strict=True)):
            if mask is None or mask[one].any():
                given = options if mask is None else {**(options or {}), "reset_mask": mask[one]}
                asked[number] = part.reset.remote(seeds[one], given)
        for number, ref in asked.items():
            self._seen[number], infos[number] = api.get(ref)
        return self._joined(self._seen), self._merged(infos)

    @property
    def _open_parts(self) -> list[Any]:
        if not self._parts:
            raise gymnasium.error.ClosedEnvironmentError(f"{self} is closed")
        return self._parts

    def step_async(self, actions: Any) -> None:
        """Start a step in every environment without waiting."""
        if self._steps == EFFICIENCY_CHECK_STEPS // 2:
            self._inside, self._begun = 0.0, time.perf_counter()
        given = [_part_of(self.single_action_space, actions, one) for one in self._slices]
        self._asked = [part.step.remote(one) for part, one in zip(self._open_parts, given, strict=True)]

    def step_wait(self) -> tuple[Any, Array, Array, Array, dict[str, Any]]:
        """Wait for the step, and return (observations, rewards, terminations, truncations, infos)."""
        found = api.get(self._asked)
        self._asked = []
        observations, *columns, infos, seconds = zip(*found, strict=True)
        self._seen = list(observations)
        self._warn_if_inefficient(sum(seconds))
        rewards, terminated, truncated = (np.concatenate(column) for column in columns)
        return self._joined(self._seen), rewards, terminated, truncated, self._merged(list(infos))

    def step(self, actions: Any) -> tuple[Any, Array, Array, Array, dict[str, Any]]:
        """Step every environment, and return (observations, rewards, terminations, truncations, infos)."""
        self.step_async(actions)
        return self.step_wait()

    def _warn_if_inefficient(self, inside: float) -> None:
        """Warn once if the round trips take longer than stepping all environments in sequence would."""
        self._steps += 1
        self._inside += inside
        if self._steps == EFFICIENCY_CHECK_STEPS:
            outside = time.perf_counter() - self._begun
            if self._inside < 0.8 * outside:
                steps = EFFICIENCY_CHECK_STEPS // 2
                _log.warning(
                    "these environments would run faster in one process: %.1f ms per step in a SyncVectorEnv, %.1f "
                    "ms in this VecEnv",
                    1000 * self._inside / steps,
                    1000 * outside / steps,
                )

    def call(self, name: str, *arguments: Any, **options: Any) -> tuple[Any, ...]:
        """Call a method, or get an attribute, of each environment."""
        found = api.get([part.call.remote(name, arguments, options) for part in self._open_parts])
        return tuple(one for part in found for one in part)

    def get_attr(self, name: str) -> tuple[Any, ...]:
        """Return an attribute of each environment."""
        return self.call(name)

    def set_attr(self, name: str, values: Any) -> None:
        """Set an attribute of each environment, from a list with one value each or from a single value."""
        given = list(values) if isinstance(values, list | tuple) else [values] * self.num_envs
        if len(given) != self.num_envs:
            raise ConfigError(f"expected {self.num_envs} values, one per environment; got {len(given)}")
        api.get(
            [part.set_attr.remote(name, given[one]) for part, one in zip(self._open_parts, self._slices, strict=True)]
        )

    def render(self) -> tuple[Any, ...]:
        """Return each environment's rendering for its `render_mode`."""
        return self.call("render")

    def close_extras(self, **_: Any) -> None:
        """Close the environments and stop the actors. Called by `close`."""
        parts, self._parts = self._parts, []
        close_and_kill(parts)

    def sb3(self) -> "SB3VecEnv":
        """Return these environments as a Stable-Baselines3 `VecEnv`.

        This switches the autoreset mode to same-step, which Stable-Baselines3 expects.
        """
        from zmesh.rl.vector.sb3 import SB3VecEnv

        api.get([part.set_mode.remote(AutoresetMode.SAME_STEP.value) for part in self._open_parts])
        self.metadata["autoreset_mode"] = AutoresetMode.SAME_STEP
        return SB3VecEnv(self)

    def _joined(self, parts: list[Any]) -> Any:
        return _joined(self.single_observation_space, parts)

    def _merged(self, infos: list[dict[str, Any]]) -> dict[str, Any]:
        return _merged(infos, [one.stop - one.start for one in self._slices]) if any(infos) else {}

    def __repr__(self) -> str:
        return f"VecEnv({self.spec.id if self.spec else 'own'}, num_envs={self.num_envs}, workers={len(self._slices)})"


def _joined(space: Any, parts: list[Any]) -> Any:
    """Concatenate the observations of all shards into one batch."""
    if isinstance(space, spaces.Dict):
        return {name: _joined(one, [part[name] for part in parts]) for name, one in space.items()}
    if isinstance(space, spaces.Tuple):
        return tuple(_joined(one, [part[at] for part in parts]) for at, one in enumerate(space))
    if isinstance(parts[0], np.ndarray):
        return np.concatenate(parts)
    return tuple(one for part in parts for one in part)


def _part_of(space: Any, actions: Any, which: slice) -> Any:
    """Return the actions of some environments."""
    if isinstance(space, spaces.Dict):
        return {name: _part_of(one, actions[name], which) for name, one in space.items()}
    if isinstance(space, spaces.Tuple):
        return tuple(_part_of(one, actions[at], which) for at, one in enumerate(space))
    return actions[which]


def _merged(infos: list[dict[str, Any]], counts: list[int]) -> dict[str, Any]:
    """Merge the infos of all shards. Environments without a value for a key get 0 or None."""
    found: dict[str, Any] = {}
    for name in dict.fromkeys(name for one in infos for name in one):
        values = [one.get(name) for one in infos]
        known = next(value for value in values if value is not None)
        if isinstance(known, dict):
            found[name] = _merged([value or {} for value in values], counts)
            continue
        empty = None if known.dtype == object else 0
        found[name] = np.concatenate(
            [
                np.full((count, *known.shape[1:]), empty, known.dtype) if value is None else value
                for value, count in zip(values, counts, strict=True)
            ]
        )
    return found
