"""Search algorithms, which propose configs. The names are Ray Tune's.

To write your own, subclass `Searcher`. Searchers and domains are pickled into `study.db`, so their class and attribute
names are a stored format.
"""

from typing import Any

from zmesh.exceptions import ConfigError
from zmesh.tune.search.basic_variant import BasicVariantGenerator
from zmesh.tune.search.searcher import ConcurrencyLimiter, Searcher

__all__ = ["BasicVariantGenerator", "ConcurrencyLimiter", "Searcher", "create_searcher"]


def create_searcher(search_alg: str, **settings: Any) -> Searcher:
    """Create a searcher by name, "random" or "optuna". The keyword arguments are passed to its constructor."""
    if search_alg in ("random", "variant_generator"):
        return BasicVariantGenerator(**settings)
    if search_alg == "optuna":
        from zmesh.tune.search.optuna import OptunaSearch

        return OptunaSearch(**settings)
    raise ConfigError(f"unknown searcher {search_alg!r}; valid names are random, variant_generator, optuna")
