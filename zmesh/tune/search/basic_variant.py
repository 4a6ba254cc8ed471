"""Grid search and random search: all points of the grids, values drawn for the rest."""

import random
from collections.abc import Iterator
from itertools import count, islice
from numbers import Integral
from typing import Any

from zmesh.exceptions import ConfigError
from zmesh.tune.search.searcher import Searcher
from zmesh.tune.search.variants import draw, draw_beside_grids, grid_points, merged


class BasicVariantGenerator(Searcher):
    """What a Tuner uses by default.

    Args:
        points_to_evaluate: configs, or parts of them, that come before random ones. All are tried.
        max_concurrent: how many trials run at a time; 0: as many as fit.
        constant_grid_search: values are drawn once for each sample, and hold for all points of the grids.
        random_state: a whole number, or a generator of NumPy, that makes the configs repeatable. By default the state
            of `numpy.random` does, so that `numpy.random.seed` has the same effect.
    """

    learns = False

    def __init__(
        self,
        points_to_evaluate: list[dict[str, Any]] | None = None,
        max_concurrent: int = 0,
        constant_grid_search: bool = False,
        random_state: Any = None,
    ) -> None:
        if max_concurrent < 0:
            raise ConfigError(f"max_concurrent must be at least 0, not {max_concurrent}")
        if hasattr(random_state, "bytes"):
            random_state = int.from_bytes(random_state.bytes(4))
        if random_state is not None and not isinstance(random_state, Integral):
            raise ConfigError(f"random_state must be a whole number or a generator of NumPy, not {random_state!r}")
        super().__init__()
        self.max_concurrent = max_concurrent
        self.total: int | None = None  # how many configs there will be, if that is known
        self._is_constant = constant_grid_search
        self._points = list(points_to_evaluate or [])
        self.seed = None if random_state is None else int(random_state)  # of the chance that draws
        self._plan: tuple[dict[str, Any], int] = {}, 0  # the space, and samples of each point of its grids
        self._configs: Iterator[dict[str, Any]] = iter(())

    def set_search_properties(self, metric: str | None, mode: str | None, config: dict[str, Any], **spec: Any) -> bool:
        """Take the space, and from `spec` how many samples of each point of the grids to draw; -1: without end."""
        samples = spec.get("num_samples", 1)
        if samples != -1:
            samples = max(samples, len(self._points))
        if self.seed is None:
            import numpy  # programs seed its global state

            self.seed = int(numpy.random.randint(2**31))
        self._plan = config, samples
        self._configs = self._all(config, samples, random.Random(self.seed))
        if samples != -1:
            spaces = [merged(config, point) for point in self._points]
            whole = sum(1 for _ in grid_points(config))
            self.total = sum(sum(1 for _ in grid_points(one)) for one in spaces) + (samples - len(spaces)) * whole
        return True

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | {"_configs": iter(())}  # a generator cannot be pickled; the next Tuner makes another

    def resume(self, seed: int | None, done: int) -> None:
        """See Searcher."""
        self.seed = seed
        self._configs = islice(self._all(*self._plan, random.Random(seed)), done, None)

    def _all(self, space: dict[str, Any], samples: int, rng: random.Random) -> Iterator[dict[str, Any]]:
        for number in count() if samples == -1 else range(samples):
            part = merged(space, self._points[number]) if number < len(self._points) else space
            for point in grid_points(draw_beside_grids(part, rng) if self._is_constant else part):
                yield draw(point, rng)

    def suggest(self, trial_id: str) -> Any:
        """Return the next config."""
        return next(self._configs, self.FINISHED)
