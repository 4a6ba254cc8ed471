"""An agent's steps. Each lasts from an action to the agent's next observation, and collects the rewards in between."""

from dataclasses import dataclass
from typing import Any

import numpy as np

from zmesh.rl._learners.fragment import Fragment, Spaces
from zmesh.rl._learners.networks import Array


@dataclass(slots=True)
class Step:
    """An action, with the observation and the recurrent state that preceded it."""

    observation: Array
    memory: Array
    action: Any
    log_prob: float
    reward: float = 0.0


@dataclass(slots=True)
class Trajectory:
    """The steps of one agent in one episode that have not been sent to the learner yet.

    Attributes:
        observation, memory: The agent's latest observation and recurrent state.
        is_waiting: Whether the last step is incomplete, because the agent has not been observed since.
    """

    policy: str
    observation: Array
    memory: Array
    steps: list[Step]
    is_waiting: bool = False
    is_finished: bool = False
    is_terminated: bool = False


def take_fragment(trajectories: list[Trajectory], spaces: Spaces, memory: int) -> Fragment:
    """Remove the complete steps from the trajectories, and return them in a single column.

    Each trajectory ends like an episode: as truncated unless it has terminated, and followed by a step that is not real
    and holds the next observation.
    """
    counts = [len(trajectory.steps) - trajectory.is_waiting for trajectory in trajectories]
    fragment = Fragment.empty(sum(count + 1 for count in counts if count), 1, spaces, memory)
    fragment.observations[-1] = fragment.actions[:] = fragment.log_probs[:] = 0
    start = 0
    for trajectory, count in zip(trajectories, counts, strict=True):
        if not count:
            continue
        steps, trajectory.steps = trajectory.steps[:count], trajectory.steps[count:]
        states: list[Step | Trajectory] = [*steps, trajectory.steps[0] if trajectory.is_waiting else trajectory]
        end = start + count
        fragment.observations[start : end + 1, 0] = np.array([state.observation for state in states])
        if memory:
            fragment.memory[start : end + 1, 0] = [state.memory for state in states]
        fragment.actions[start:end, 0] = [step.action for step in steps]
        fragment.log_probs[start:end, 0] = [step.log_prob for step in steps]
        fragment.rewards[start:end, 0] = [step.reward for step in steps]
        fragment.terminated[end - 1], fragment.ended[end - 1] = trajectory.is_terminated, True
        fragment.real[end] = False
        start = end + 1
    return fragment
