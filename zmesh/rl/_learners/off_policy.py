"""The base class of learners that use a replay buffer."""

from collections.abc import Mapping
from typing import Any, ClassVar

import numpy as np

from zmesh.rl._learners.fragment import Fragment
from zmesh.rl._learners.networks import Array, Weights, load_weights, one_thread, weights_state
from zmesh.rl._learners.replay import ReplayBuffer
from zmesh.rl._options import is_prioritized

REFILL_STEPS = 500  # steps to collect before learning continues from a checkpoint without a replay buffer
ALPHA, BETA = 0.6, 0.4  # Source: RLlib's DQNConfig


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
        replay = config["replay_buffer_config"]
        alpha = replay.get("alpha", ALPHA) if is_prioritized(replay) else 0
        self._replay = ReplayBuffer(replay.get("capacity", 100_000), alpha, replay.get("beta", BETA))
        intensity = config["training_intensity"]
        self._rate = self.default_update_rate if intensity is None else intensity / config["train_batch_size"]
        self._steps = 0
        self._due = 0.0  # the number of updates still owed for the steps sampled so far
        self._squares = 0.0  # the sum of all squared rewards
        self._uncopied = 0.0  # environment steps learned from since DQN's last target update

    def learn(self, fragments: list[Fragment], steps: int) -> dict[str, float]:
        """Store the steps and make the updates that are due. See `PPO.learn`."""
        self._steps = steps
        self._replay.add(fragments)
        self._squares += sum(float(np.square(fragment.rewards, dtype=float).sum()) for fragment in fragments)
        warm_up = self._config["num_steps_sampled_before_learning_starts"]
        if steps < warm_up or not self._replay.has(min(warm_up, REFILL_STEPS)):
            return {}
        self._due += sum(fragment.size for fragment in fragments) * self._rate
        stats = []
        with one_thread():
            while self._due >= 1:
                self._due -= 1
                stats.append(self._update())
        means = [sum(column) / len(stats) for column in zip(*stats, strict=True)]
        return dict(zip(self.metric_names, means, strict=False))  # empty if there was no update

    def _update(self) -> tuple[float, ...]:
        """Learn from one batch."""
        raise NotImplementedError

    def _named_weights(self) -> Mapping[str, Weights]:
        """Return the weights by their names in checkpoints."""
        raise NotImplementedError

    def state(self, replay_bytes: float = 0) -> tuple[dict[str, Any], dict[str, dict[str, Array]]]:
        """Return the state to save in a checkpoint, with the replay buffer unless it exceeds `replay_bytes`."""
        scalars = {"rng": self._rng.bit_generator.state, "steps": self._steps, "squares": self._squares}
        replay = {"replay": self._replay.state()} if 0 < self._replay.nbytes <= replay_bytes else {}
        return scalars | {"due": self._due, "uncopied": self._uncopied}, weights_state(self._named_weights()) | replay

    def load(self, scalars: dict[str, Any], arrays: dict[str, dict[str, Array]]) -> None:
        """Restore the state returned by `state`."""
        self._load_without_replay(scalars, arrays)
        self._replay.load(arrays.get("replay"))

    def _load_without_replay(self, scalars: dict[str, Any], arrays: dict[str, dict[str, Array]]) -> None:
        load_weights(self._named_weights(), arrays)
        self._rng.bit_generator.state = scalars["rng"]
        self._steps, self._squares = scalars["steps"], scalars["squares"]
        self._due, self._uncopied = scalars["due"], scalars["uncopied"]

    def changes(self) -> Any:
        """See `PPO.changes`."""
        return self.state(), self._replay.priority_updates

    def apply(self, fragments: list[Fragment], changes: Any) -> None:
        """See `PPO.apply`."""
        state, priority_updates = changes
        self._load_without_replay(*state)
        self._replay.add(fragments)
        for indices, priorities in priority_updates:
            self._replay.set_priorities(indices, priorities)
