"""Rollout fragments: consecutive steps of several environments, stored as arrays."""

from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np

from zmesh.rl._learners.networks import Array
from zmesh.rl._learners.upgrade import with_added_fields

MAX_EPISODE_STEPS = 10_000  # evaluation and recording truncate episodes here if they have no limit of their own


@with_added_fields
@dataclass(frozen=True, slots=True)
class Episode:
    """A finished episode. It supports `len(episode)` and `episode.get_return()`, as RLlib callbacks expect.

    Attributes:
        step: The step at which it ended, counted within the fragment or over the algorithm's lifetime.
        total: The sum of its rewards.
        length: Its number of steps.
        agents: The return of each agent, in a multi-agent environment.
        policies: The policy of each agent. Not kept in `Algorithm.episodes`.
        metrics: The values that callbacks logged. Not kept in `Algorithm.episodes`.
    """

    step: int
    total: float
    length: int
    agents: dict[Any, float] | None = None
    policies: dict[Any, str] | None = field(default=None, repr=False)
    metrics: tuple[Any, ...] = field(default=(), repr=False)

    def __len__(self) -> int:
        return self.length

    def get_return(self) -> float:
        """Return the sum of the rewards."""
        return self.total


class Spaces(Protocol):
    """The properties of an environment that determine a fragment's shape. See `zmesh.rl.envs.Spaces`."""

    inputs: int
    outputs: int
    is_discrete: bool
    dtype: Any


@dataclass(slots=True)
class Fragment:
    """Steps of environments that run in lockstep.

    As with Gymnasium's next-step autoreset, the step after the end of an episode only resets the environment. All other
    steps are called *real*, and only those are learned from.

    Attributes:
        observations: (steps + 1, environments, size) float32: before each step, and after the last.
        actions: (steps, environments) int64, or (steps, environments, size) float32.
        log_probs: (steps, environments) float32: the log-probabilities of the actions.
        rewards: (steps, environments) float32.
        terminated: (steps, environments) bool: the episode reached a terminal state.
        ended: (steps, environments) bool: the episode terminated or was truncated.
        real: (steps, environments) bool: False for steps that only reset.
        memory: (steps + 1, environments, size) float32: the policy's recurrent state before each step.
        episodes: The finished episodes, in the order in which they ended.
    """

    observations: Array
    actions: Array
    log_probs: Array
    rewards: Array
    terminated: Array
    ended: Array
    real: Array
    memory: Array
    episodes: list[Episode] = field(default_factory=list)

    @classmethod
    def empty(cls, steps: int, width: int, spaces: Spaces, memory: int) -> "Fragment":
        """Allocate a fragment for `width` environments and a recurrent state of size `memory`, with all steps real."""
        shape = (steps, width)
        return cls(
            observations=np.empty((steps + 1, width, spaces.inputs), spaces.dtype),
            actions=np.empty(shape, np.int64) if spaces.is_discrete else np.empty((*shape, spaces.outputs), np.float32),
            log_probs=np.empty(shape, np.float32),
            rewards=np.zeros(shape, np.float32),
            terminated=np.zeros(shape, bool),
            ended=np.zeros(shape, bool),
            real=np.ones(shape, bool),
            memory=np.zeros((steps + 1, width, memory), np.float32),
        )

    @property
    def size(self) -> int:
        """The number of real steps."""
        return int(self.real.sum())
