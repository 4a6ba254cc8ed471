"""The replay buffer, a ring of arrays indexed by (time, environment)."""

import numpy as np

from zmesh.rl._learners.fragment import Fragment
from zmesh.rl._learners.networks import Array
from zmesh.rl._learners.priorities import Priorities
from zmesh.rl._learners.sharding import Peers

OVERSAMPLING = 1.25  # reset steps are discarded, so more steps are drawn than needed
PRIORITY_MIN = 1e-6  # so that a step whose TD error is 0 can still be replayed
COLUMNS = ("observations", "actions", "rewards", "terminated", "ended", "real", "log_probs")


class ReplayBuffer:
    """A ring buffer of the most recent steps. The row after the newest step holds only an observation.

    Args:
        capacity: The number of steps, summed over all environments.
        alpha: Steps are drawn in proportion to this power of their last TD error. 0 draws uniformly.
        beta: The exponent of the importance weights. 1 fully corrects the bias of prioritization.

    Attributes:
        weights: The importance weights of the last sample.
        priority_updates: The arguments of the `set_priorities` calls since the last `add`.
        peers: The learners that must draw the same steps from their copies of the buffer, if any.
    """

    def __init__(self, capacity: int, alpha: float = 0.0, beta: float = 0.0) -> None:
        self._capacity, self._alpha, self._beta = capacity, alpha, beta
        self._columns: dict[str, Array] = {}  # Fragment's arrays as (rows, environments, ...), from the first `add` on
        self._rows = self._time = 0
        self._priorities, self._highest = Priorities(0), 1.0
        self.weights: Array | float = 1.0
        self.priority_updates: list[tuple[Array, Array]] = []
        self.peers: Peers | None = None

    @property
    def nbytes(self) -> int:
        """The size of the stored steps in bytes."""
        return sum(column[: self._time + 1].nbytes for column in self._columns.values())

    @property
    def size(self) -> int:
        """The number of stored steps."""
        return min(self._time, self._rows) * (self._columns["real"].shape[1] if self._columns else 0)

    def has(self, steps: int) -> bool:
        """Return whether the buffer holds at least `steps` steps or is full."""
        return self.size >= steps or self._time >= self._rows > 0

    def add(self, fragments: list[Fragment]) -> None:
        """Store one fragment per runner. The fragments must have equal length."""
        self.priority_updates = []
        columns = {
            name: np.concatenate([getattr(fragment, name) for fragment in fragments], axis=1) for name in COLUMNS
        }
        steps, width = columns["rewards"].shape
        if not steps:
            return
        rows = max(self._capacity // width, 4 * steps)
        if not self._columns:
            self._allocate(columns, rows)
        elif width != self._columns["real"].shape[1] or steps >= self._rows:
            self._reshape(rows, width)
        self._append(columns)

    def _allocate(self, template: dict[str, Array], rows: int) -> None:
        self._rows, self._time = rows, 0
        self._columns = {name: np.zeros((rows, *template[name].shape[1:]), template[name].dtype) for name in COLUMNS}
        self._priorities = Priorities(self._columns["real"].size if self._alpha else 0)

    def _append(self, columns: dict[str, Array]) -> None:
        real = self._columns["real"]
        steps, width = columns["real"].shape
        # A recreated environment does not continue from its last observation.
        is_new = (self._columns["observations"][self._time % self._rows] != columns["observations"][0]).any(1)
        previous = (self._time - 1) % self._rows
        real[previous] &= ~is_new
        rows = np.arange(self._time, self._time + steps + 1) % self._rows
        for name, column in columns.items():
            self._columns[name][rows[: len(column)]] = column
        real[rows[-1]] = False
        self._time += steps
        if self._alpha:
            self._priorities.set(previous * width + np.flatnonzero(is_new), 0.0)
            self._priorities.set((rows[:, None] * width + np.arange(width)).ravel(), real[rows].ravel() * self._highest)

    def _reshape(self, rows: int, width: int) -> None:
        """Change the buffer's shape, keeping the newest steps that fit. Their priorities are reset."""
        old_width = self._columns["real"].shape[1]
        kept = min(self._time + 1, self._rows, max(1, rows * width // old_width))
        order = np.arange(self._time + 1 - kept, self._time + 1) % self._rows
        length = min(rows, kept * old_width // width)
        columns = {}
        for name, column in self._columns.items():
            shape = column.shape[2:]
            chained = column[order].swapaxes(0, 1).reshape(-1, *shape)  # safe, since each one ends in a non-real step
            split = chained[: length * width].reshape(width, length, *shape).swapaxes(0, 1)
            columns[name] = split if name == "observations" else split[:-1]
        self._allocate(columns, rows)
        if length:
            self._append(columns)

    def state(self) -> dict[str, Array]:
        """Return the arrays to save in a checkpoint. The buffer must not be empty."""
        columns = {name: column[: self._time + 1] for name, column in self._columns.items()}
        return columns | {
            "priorities": self._priorities.values[: columns["real"].size],
            "highest": np.array(self._highest),
            "layout": np.array([self._capacity, self._rows, self._time]),
        }

    def load(self, arrays: dict[str, Array] | None) -> None:
        """Restore the result of `state`, or empty the buffer."""
        self._columns, self._rows, self._time, self._highest = {}, 0, 0, 1.0
        if arrays is None:
            return
        capacity, rows, time = arrays["layout"].tolist()
        self._allocate(arrays, rows)
        self._time, self._highest = time, float(arrays["highest"])
        for name, column in self._columns.items():
            column[: time + 1] = arrays[name]
        if self._alpha:
            priorities = arrays["priorities"] if len(arrays["priorities"]) else arrays["real"].ravel()
            self._priorities.set(np.arange(len(priorities)), priorities)
        if capacity != self._capacity:
            width = arrays["real"].shape[1]
            self._reshape(max(self._capacity // width, 2), width)

    def report_errors(self, errors: Array) -> None:
        """Set the priorities of the last sample's steps from their temporal-difference errors."""
        if self._alpha and np.isfinite(errors).all():
            self.set_priorities(self._drawn, (np.abs(errors, dtype=float) + PRIORITY_MIN) ** self._alpha)

    def set_priorities(self, indices: Array, priorities: Array) -> None:
        """Set the priorities of some steps. New steps get the highest priority so far."""
        self._priorities.set(indices, priorities)
        self._highest = max(self._highest, float(priorities.max()))
        self.priority_updates.append((indices, priorities))

    def _draw_uniformly(self, count: int, rng: np.random.Generator) -> tuple[Array, Array]:
        """Return the times and environments of `count` real steps."""
        real, draws = self._columns["real"], count
        while True:
            draws = int(draws * OVERSAMPLING) + 1
            times = rng.integers(max(0, self._time + 1 - self._rows), self._time, draws)
            env_indices = rng.integers(0, real.shape[1], draws)
            kept = np.flatnonzero(real[times % self._rows, env_indices])[:count]
            if len(kept) == count:
                return times[kept], env_indices[kept]

    def _draw_by_priority(self, count: int, rng: np.random.Generator) -> tuple[Array, Array]:
        """Return the times and environments of `count` real steps, and set `weights`."""
        self._drawn = self._priorities.draw(count, rng)
        if self.peers is not None:  # hosts may round priorities differently, so the first learner decides
            self._drawn *= self.peers.rank == 0
            self.peers.sum(self._drawn)
        priorities = self._priorities.values[self._drawn]
        self.weights = ((priorities.min() / priorities) ** self._beta).astype(np.float32)
        rows, env_indices = np.divmod(self._drawn, self._columns["real"].shape[1])
        return self._time - (self._time - rows) % self._rows, env_indices

    def sample(
        self, count: int, rng: np.random.Generator, gamma: float, n_step: int = 1
    ) -> tuple[Array, Array, Array, Array, Array]:
        """Sample `count` transitions, each with a return over up to `n_step` steps.

        A return is cut off before a non-greedy action, whose outcome says nothing about the greedy policy. Source:
        Watkins 1989, "Learning from delayed rewards".

        Returns:
            Observations, actions, returns discounted by `gamma`, next observations, and the discount to apply to the
            next observations' values, which is 0 after a terminal state.
        """
        columns = self._columns
        times, env_indices = (self._draw_by_priority if self._alpha else self._draw_uniformly)(count, rng)
        first = times % self._rows, env_indices
        returns, discounts = columns["rewards"][first], np.full(len(times), gamma, np.float32)
        for _ in range(n_step - 1):
            current, following = (times % self._rows, env_indices), ((times + 1) % self._rows, env_indices)
            continues = ~columns["ended"][current] & (times + 1 < self._time) & columns["real"][following]
            continues &= columns["log_probs"][following] == 0
            returns += continues * discounts * columns["rewards"][following]
            discounts[continues] *= np.float32(gamma)
            times = times + continues
        discounts *= ~columns["terminated"][times % self._rows, env_indices]
        observations, actions = columns["observations"], columns["actions"]
        return (
            observations[first],
            actions[first],
            returns,
            observations[(times + 1) % self._rows, env_indices],
            discounts,
        )
