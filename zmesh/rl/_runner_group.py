"""A group of environment runners that are called together, as actors or as one runner in this process."""

import time
from dataclasses import replace
from typing import Any

import numpy as np

from zmesh._api import functions as api
from zmesh._base.log import warn
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.actor import kill
from zmesh.exceptions import ActorError, GetTimeoutError
from zmesh.remote_function import remote
from zmesh.rl._multi_agent.runner import MultiAgentEnvRunner
from zmesh.rl._runner import EnvRunner, RunnerConfig, TorchEnvRunner
from zmesh.rl.envs import EnvFactory

ATTEMPTS_MAX = 5  # attempts per call; after that, another restart is unlikely to help
CLOSE_TIMEOUT_S = 30.0  # time for a runner to finish its fragment and close its environments


class EnvRunnerGroup:
    """Calls a method on all runners in parallel. A runner that dies is restarted with a new seed.

    Args:
        factory, width, runner_config: See `EnvRunner`.
        count: The number of actors, or 0 to run the environments in this process.
        seed: The seed from which each runner's seed is derived.
        resources: `num_cpus` and `num_gpus` for each actor.
        timeout_s: The time limit for one call, or None.
        replaces_failed: Also restart a runner after its environment raises an exception.

    Attributes:
        restarts: The number of restarts so far.
    """

    def __init__(
        self,
        factory: EnvFactory,
        count: int,
        width: int,
        runner_config: RunnerConfig,
        seed: np.random.SeedSequence,
        resources: dict[str, Any],
        timeout_s: float | None = None,
        replaces_failed: bool = False,
    ) -> None:
        self._make_arguments, self._seed = (replace(factory, num_workers=count), width, runner_config), seed
        self._timeout_s, self._replaces_failed = timeout_s, replaces_failed
        self._kind = (
            MultiAgentEnvRunner
            if runner_config.policy_agents
            else TorchEnvRunner
            if runner_config.with_torch
            else EnvRunner
        )
        self._class: Any = remote(self._kind).options(**resources)
        self._count = count
        self._runners: list[Any] = []  # actors, or the one runner
        self._calls: list[tuple[str, tuple[Any, ...]]] = []  # each runner's latest call
        self._refs: list[ObjectRef[Any]] = []
        self._order = list(range(count))  # runner indices, least recently served by `next_result` first
        self._sent_at = [0.0] * count
        self.restarts = 0
        self._runners = [self._create_runner(number) for number in range(max(1, count))]

    @property
    def has_pending(self) -> bool:
        """Whether a submitted call has results still to be collected."""
        return bool(self._calls)

    def _create_runner(self, number: int) -> Any:
        key = (*self._seed.spawn_key, number, self.restarts)
        seed = np.random.SeedSequence(self._seed.entropy, spawn_key=key)
        if self._count:
            return self._class.remote(*self._make_arguments, seed, number)
        return self._kind(*self._make_arguments, seed)

    def submit(self, method: str, *arguments: Any, per_runner: list[tuple[Any, ...]] | None = None) -> None:
        """Submit a call to all runners. An in-process runner executes it when the result is collected.

        Args:
            method: The name of the method.
            arguments: Arguments for all runners. The first is put in the object store once.
            per_runner: Additional arguments for each runner.
        """
        first = api.put(arguments[0]) if self._count else arguments[0]
        extras = per_runner or [()] * len(self._runners)
        self._calls = [(method, (first, *arguments[1:], *extra)) for extra in extras]
        if self._count:
            self._refs = [self._send(number) for number in range(self._count)]

    def _send(self, number: int) -> ObjectRef[Any]:
        method, arguments = self._calls[number]
        ref: ObjectRef[Any] = getattr(self._runners[number], method).remote(*arguments)
        self._sent_at[number] = time.monotonic()
        return ref

    def results(self) -> list[Any]:
        """Wait for the results of `submit`, and return them in runner order.

        Raises:
            GetTimeoutError: A runner exceeded the time limit.
            Exception: An environment raised an exception.
        """
        results = [self._result(number) for number in range(len(self._runners))]
        self._calls, self._refs = [], []
        return results

    def next_result(self, first: Any) -> tuple[int, Any]:
        """Return (runner index, result) for the next runner to finish, and resubmit that runner's call.

        Args:
            first: A ref to the first argument of the resubmitted call.
        """
        number = self._order[0]  # its call is the oldest, so it is the first to time out
        if (timeout := self._time_left(number)) != 0:
            refs = [self._refs[number] for number in self._order]
            if ready := api.wait(refs, timeout=timeout)[0]:
                number = self._refs.index(ready[0])
        result = self._result(number)
        method, arguments = self._calls[number]
        self._calls[number] = method, (first, *arguments[1:])
        self._refs[number] = self._send(number)
        self._order.remove(number)
        self._order.append(number)
        return number, result

    def _time_left(self, number: int) -> float | None:
        if self._timeout_s is None:
            return None
        return max(0.0, self._sent_at[number] + self._timeout_s - time.monotonic())

    def _result(self, number: int) -> Any:
        attempts = 0
        while True:
            try:
                if self._count:
                    return api.get(self._refs[number], timeout=self._timeout_s)
                method, arguments = self._calls[number]
                return getattr(self._runners[number], method)(*arguments)
            except Exception as error:
                attempts += 1
                has_died = isinstance(error, ActorError) and not getattr(error, "actor_init_failed", False)
                if attempts == ATTEMPTS_MAX or not (has_died or self._replaces_failed):
                    if type(error) is not GetTimeoutError:  # after a timeout, the caller can wait again
                        self._calls, self._refs = [], []
                    raise
                self._replace(number, error)

    def _replace(self, number: int, error: Exception) -> None:
        """Restart a runner and resubmit its call."""
        self.restarts += 1
        cause = str(error).partition("\n")[0]
        warn("rl.restart", f"restarting runner {number}: {cause}")
        self._close([self._runners[number]])
        self._runners[number] = self._create_runner(number)
        if self._count:
            self._refs[number] = self._send(number)

    def stop(self) -> None:
        """Close the environments and kill the actors."""
        runners, self._runners, self._calls, self._refs = self._runners, [], [], []
        self._close(runners)

    def _close(self, runners: list[Any]) -> None:
        if self._count:
            close_and_kill(runners, min(CLOSE_TIMEOUT_S, self._timeout_s or CLOSE_TIMEOUT_S))
        else:
            for runner in runners:
                runner.close()


def close_and_kill(actors: list[Any], timeout_s: float = CLOSE_TIMEOUT_S) -> None:
    """Call `close` on actors that hold environments, and then kill them."""
    try:
        refs = [actor.close.remote() for actor in actors]
        if refs and (late := api.wait(refs, num_returns=len(refs), timeout=timeout_s)[1]):
            warn(
                "rl.close_failed",
                f"killing {len(late)} actors that did not close their environments within {timeout_s:g} s",
            )
    finally:
        for actor in actors:
            kill(actor)
