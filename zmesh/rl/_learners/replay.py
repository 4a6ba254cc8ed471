"""The replay buffer, a ring of arrays indexed by (time, environment), and the base class of off-policy learners."""

from collections.abc import Mapping
from typing import Any, ClassVar

import numpy as np

from zmesh.rl._learners.fragment import Fragment
from zmesh.rl._learners.networks import Array, Weights, load_weights, one_thread, weights_state

SPARE = 1.25  # sample extra steps, because those that only reset are discarded


class ReplayBuffer:
    """A ring buffer of the most recent steps.

    Args:
        capacity: The number of steps, summed over all environments.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._columns: dict[str, Array] = {}  # {name of Fragment's: (rows, environments, ...)}; made by the first `add`
        self._rows = self._time = 0

    @property
    def size(self) -> int:
        """The number of stored steps."""
        return min(self._time, self._rows) * (self._columns["real"].shape[1] if self._columns else 0)

    def has(self, steps: int) -> bool:
        """Return whether the buffer holds at least `steps` steps or is full."""
        return self.size >= steps or self._time >= self._rows > 0

    def add(self, fragments: list[Fragment]) -> None:
        """Store one fragment per runner. The fragments must have equal length."""
        names = ("observations", "actions", "rewards", "terminated", "ended", "real", "log_probs")
        given = {name: np.concatenate([getattr(one, name) for one in fragments], axis=1) for name in names}
        steps, width = given["rewards"].shape
        if not self._columns:
            self._rows = max(self._capacity // width, 4 * steps)
            self._columns = {name: np.zeros((self._rows, *one.shape[1:]), one.dtype) for name, one in given.items()}
        elif steps >= self._rows:
            raise ValueError(f"{steps} steps do not fit into {self._rows} rows")
        # A recreated environment does not continue from its last observation.
        is_new = (self._columns["observations"][self._time % self._rows] != given["observations"][0]).any(1)
        if self._time:
            self._columns["real"][(self._time - 1) % self._rows] &= ~is_new
        rows = np.arange(self._time, self._time + steps + 1) % self._rows
        self._columns["observations"][rows] = given.pop("observations")
        for name, one in given.items():
            self._columns[name][rows[:-1]] = one
        self._time += steps

    def sample(
        self, count: int, rng: np.random.Generator, gamma: float, n_step: int = 1
    ) -> tuple[Array, Array, Array, Array, Array]:
        """Sample about `count` transitions, each with a return over up to `n_step` steps.

        A return is cut off before a non-greedy action, whose cost says nothing about the earlier step. Source: Watkins
        1989, "Learning from delayed rewards".

        Returns:
            Observations, actions, returns discounted by `gamma`, next observations, and the discount to apply to the
            next observations' values, which is 0 after a terminal state.
        """
        columns = self._columns
        drawn = int(count * SPARE) + 1
        # The row after the newest holds an observation only: with it the oldest step is gone.
        times = rng.integers(max(0, self._time + 1 - self._rows), self._time, drawn)
        places = rng.integers(0, columns["real"].shape[1], drawn)
        real = np.flatnonzero(columns["real"][times % self._rows, places])[:count]
        times, places = times[real], places[real]
        first = times % self._rows, places
        returns, counts = columns["rewards"][first], np.full(len(times), gamma, np.float32)
        for _ in range(n_step - 1):
            now, later = (times % self._rows, places), ((times + 1) % self._rows, places)
            goes_on = ~columns["ended"][now] & (times + 1 < self._time) & columns["real"][later]
            goes_on &= columns["log_probs"][later] == 0
            returns += goes_on * counts * columns["rewards"][later]
            counts[goes_on] *= np.float32(gamma)
            times = times + goes_on
        counts *= ~columns["terminated"][times % self._rows, places]
        seen, actions = columns["observations"], columns["actions"]
        return seen[first], actions[first], returns, seen[(times + 1) % self._rows, places], counts


class OffPolicyLearner:
    """Base class of DQN and SAC, which make a fixed number of updates per sampled step.

    Args:
        config, seed: See `PPO`.

    Attributes:
        default_update_rate: Updates per sampled step if `training_intensity` is not set.
        metric_names: The result keys for the values that `_update` returns.
    """

    default_update_rate: ClassVar[float]
    metric_names: ClassVar[tuple[str, ...]]

    def __init__(self, config: dict[str, Any], seed: np.random.SeedSequence) -> None:
        self._config, self._rng = config, np.random.default_rng(seed)
        self._replay = ReplayBuffer(config["replay_buffer_config"].get("capacity", 100_000))
        intensity = config["training_intensity"]
        self._rate = (
            self.default_update_rate if intensity is None else intensity / config["train_batch_size_per_learner"]
        )
        self._steps = 0
        self._due = 0.0  # updates that new steps allow
        self._squares = 0.0  # of all rewards, summed

    def learn(self, fragments: list[Fragment], steps: int) -> dict[str, float]:
        """Store the steps and make the updates that are due. See `PPO.learn`."""
        self._steps = steps
        self._replay.add(fragments)
        self._squares += sum(float(np.square(one.rewards, dtype=float).sum()) for one in fragments)
        if not self._replay.has(self._config["num_steps_sampled_before_learning_starts"]):
            return {}
        self._due += sum(one.size for one in fragments) * self._rate
        stats = []
        with one_thread():
            while self._due >= 1:
                self._due -= 1
                stats.append(self._update())
        means = [sum(column) / len(stats) for column in zip(*stats, strict=True)]
        return dict(zip(self.metric_names, means, strict=False))  # none, if there was no update

    def _update(self) -> tuple[float, ...]:
        """Learn from one batch."""
        raise NotImplementedError

    def _numbers(self) -> Mapping[str, Weights]:
        """Return the weights by their names in checkpoints."""
        raise NotImplementedError

    def state(self) -> tuple[dict[str, Any], dict[str, dict[str, Array]]]:
        """Return the state to save in a checkpoint. The replay buffer is not saved."""
        facts = {"rng": self._rng.bit_generator.state, "steps": self._steps, "squares": self._squares}
        return facts, weights_state(self._numbers())

    def load(self, facts: dict[str, Any], arrays: dict[str, dict[str, Array]]) -> None:
        """Restore the state returned by `state`."""
        load_weights(self._numbers(), arrays)
        self._rng.bit_generator.state = facts["rng"]
        self._steps, self._squares = facts["steps"], facts["squares"]
