"""Grid search and random search."""

import random
from collections.abc import Iterator
from itertools import count, islice
from numbers import Integral
from typing import TYPE_CHECKING, Any

from zmesh.exceptions import ConfigError
from zmesh.tune.search._variants import draw, grid_points, merged, sample_outside_grids
from zmesh.tune.search.searcher import Searcher

if TYPE_CHECKING:
    from numpy.random import Generator, RandomState


class BasicVariantGenerator(Searcher):
    """The default searcher. It tries every grid point and samples the other parameters at random.

    Args:
        points_to_evaluate: Full or partial configs to try before the random ones. All of them are tried.
        max_concurrent: Maximum number of concurrent trials. 0 runs as many as fit.
        constant_grid_search: Sample the random parameters once per sample, and use them for every grid point.
        random_state: An integer seed or a NumPy generator, for reproducible configs. By default, the seed is drawn from
            `numpy.random`, so `numpy.random.seed` has the same effect.
    """

    learns = False

    def __init__(
        self,
        points_to_evaluate: list[dict[str, Any]] | None = None,
        max_concurrent: int = 0,
        constant_grid_search: bool = False,
        random_state: "int | Generator | RandomState | None" = None,
    ) -> None:
        if max_concurrent < 0:
            raise ConfigError(f"max_concurrent must be non-negative; got {max_concurrent}")
        if random_state is not None and hasattr(random_state, "bytes"):
            random_state = int.from_bytes(random_state.bytes(4))
        if random_state is not None and not isinstance(random_state, Integral):
            raise ConfigError(f"random_state must be an integer or a NumPy generator; got {random_state!r}")
        super().__init__()
        self.max_concurrent = max_concurrent
        self.total: int | None = None  # the total number of configs, or None if it is unlimited or not known yet
        self._is_constant = constant_grid_search
        self._points = list(points_to_evaluate or [])
        self.seed: int | None = None if random_state is None else int(random_state)
        self._plan: tuple[dict[str, Any], int] = {}, 0  # (search space, number of samples per grid point)
        self._configs: Iterator[dict[str, Any]] = iter(())

    def set_search_properties(self, metric: str | None, mode: str | None, config: dict[str, Any], **spec: Any) -> bool:
        """Adopt the search space. `spec["num_samples"]` is the number of samples per grid point, or -1 for no limit."""
        samples = spec.get("num_samples", 1)
        if samples != -1:
            samples = max(samples, len(self._points))
        if self.seed is None:
            import numpy  # the seed comes from NumPy's global state, so that `numpy.random.seed` takes effect

            self.seed = int(numpy.random.randint(2**31))
        self._plan = config, samples
        self._configs = self._generate_configs(config, samples, random.Random(self.seed))
        if samples != -1:
            spaces = [merged(config, point) for point in self._points]
            grid_size = sum(1 for _ in grid_points(config))
            self.total = (
                sum(sum(1 for _ in grid_points(space)) for space in spaces) + (samples - len(spaces)) * grid_size
            )
        return True

    def __getstate__(self) -> dict[str, Any]:
        # A generator cannot be pickled. `set_search_properties` creates a new one.
        return self.__dict__ | {"_configs": iter(())}

    def resume(self, seed: int | None, done: int) -> None:
        """Recreate the original sequence of configs and skip the first `done`."""
        self.seed = self.seed if seed is None else seed
        self._configs = islice(self._generate_configs(*self._plan, random.Random(self.seed)), done, None)

    def _generate_configs(self, space: dict[str, Any], samples: int, rng: random.Random) -> Iterator[dict[str, Any]]:
        for number in count() if samples == -1 else range(samples):
            sample_space = merged(space, self._points[number]) if number < len(self._points) else space
            for point in grid_points(sample_outside_grids(sample_space, rng) if self._is_constant else sample_space):
                yield draw(point, rng)

    def suggest(self, trial_id: str) -> dict[str, Any] | str | None:
        """Return the next config, or FINISHED."""
        return next(self._configs, self.FINISHED)
