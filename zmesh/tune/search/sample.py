"""The search space: which values a parameter may take, and how one is drawn. Names and ranges are Ray Tune's.

Uniform numbers exclude their upper bound, quantized ones include it.
"""

import random
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from inspect import signature
from math import exp, inf, isclose, log
from typing import Any

from zmesh.exceptions import ConfigError


class Domain:
    """What a parameter may be. Searchers read the attributes of the subclasses."""

    def draw(self, rng: random.Random) -> Any:
        """Return one value."""
        raise NotImplementedError

    def sample(self, *, size: int = 1) -> Any:
        """Return one value, or a list of `size` values, drawn with the chance of this process."""
        rng = random.Random()
        return self.draw(rng) if size == 1 else [self.draw(rng) for _ in range(size)]

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(f'{name}={value!r}' for name, value in vars(self).items())})"


class Float(Domain):
    """A number between two bounds.

    Args:
        lower, upper: the bounds.
        log: whether the logarithm of the value is uniform.
        q: the value is a multiple of it; None: any number.
    """

    def __init__(self, lower: float, upper: float, *, log: bool = False, q: float | None = None) -> None:
        self.lower, self.upper, self.log, self.q = _bounds(lower, upper, log=log, q=q)
        if q is not None and not all(isclose(bound / q, round(bound / q)) for bound in (lower, upper)):
            raise ConfigError(f"both bounds must be multiples of q: {lower} and {upper} are not all multiples of {q}")

    def draw(self, rng: random.Random) -> float:
        """Return a float."""
        value = exp(rng.uniform(log(self.lower), log(self.upper))) if self.log else rng.uniform(self.lower, self.upper)
        return self.rounded(value)

    def rounded(self, value: float) -> float:
        """Return the nearest value that can be drawn."""
        if self.q is not None:
            value = round(value / self.q) * self.q
        return min(max(value, self.lower), self.upper)


class Integer(Domain):
    """A whole number from `lower` to below `upper`; with q > 1 `upper` may come, too.

    Args:
        lower, upper: the bounds.
        log: whether the logarithm of the value is uniform.
        q: the value is a multiple of it.
    """

    def __init__(self, lower: int, upper: int, *, log: bool = False, q: int = 1) -> None:
        bounds = _bounds(lower, upper, log=log, q=q)
        if any(value != int(value) for value in (*bounds[:2], q)):
            raise ConfigError(f"bounds and q must be whole numbers, not {lower}, {upper}, {q}")
        self.lower, self.upper, self.log, self.q = int(lower), int(upper), log, int(q)
        if q > 1 and -(-self.lower // self.q) > self.upper // self.q:
            raise ConfigError(f"there is no multiple of {q} from {lower} to {upper}")

    def draw(self, rng: random.Random) -> int:
        """Return an int."""
        last = self.upper - (self.q == 1)
        value = int(exp(rng.uniform(log(self.lower), log(last + 1)))) if self.log else rng.randint(self.lower, last)
        return self.rounded(value)

    def rounded(self, value: int) -> int:
        """Return the nearest value that can be drawn."""
        last = self.upper - (self.q == 1)
        if self.q > 1:
            value = min(max(round(value / self.q), -(-self.lower // self.q)), last // self.q) * self.q
        return min(max(value, self.lower), last)


class Normal(Domain):
    """A number of a normal distribution, a multiple of `q` if that is given."""

    def __init__(self, mean: float, sd: float, q: float | None = None) -> None:
        if sd <= 0 or (q is not None and q <= 0):
            raise ConfigError(f"the standard deviation and q must be above 0, not {sd} and {q}")
        self.mean, self.sd, self.q = mean, sd, q

    def draw(self, rng: random.Random) -> float:
        """Return a float."""
        value = rng.gauss(self.mean, self.sd)
        return value if self.q is None else round(value / self.q) * self.q


class Categorical(Domain):
    """One of some values."""

    def __init__(self, categories: Sequence[Any]) -> None:
        self.categories = _values("choice", categories)

    def draw(self, rng: random.Random) -> Any:
        """Return one of the categories, which may itself hold domains."""
        return self.categories[int(rng.random() * len(self.categories))]


class Function(Domain):
    """What a function makes of the rest of the config."""

    def __init__(self, function: Callable[..., Any]) -> None:
        if not callable(function):
            raise ConfigError(f"sample_from() takes a function of the config, not {function!r}")
        self.function = function
        with suppress(ValueError):  # some functions that are written in C have no signature
            if not signature(function).parameters:
                self.function = lambda _: function()


def _values(name: str, given: Any) -> list[Any]:
    """Return values that a user has listed."""
    if isinstance(given, str | bytes) or not isinstance(given, Iterable) or not (values := list(given)):
        raise ConfigError(f"{name}() takes a list of at least one value, e.g. {name}([1, 2, 3]), not {given!r}")
    return sorted(values, key=repr) if isinstance(given, set | frozenset) else values  # the same in each program


def _bounds(lower: float, upper: float, *, log: bool, q: float | None) -> tuple[float, float, bool, float | None]:
    if any(isinstance(value, str) or not hasattr(value, "__float__") for value in (lower, upper, q or 0)):
        raise ConfigError(f"bounds and q must be numbers, not {lower!r}, {upper!r}, {q!r}")
    if not -inf < lower < upper < inf:
        raise ConfigError(f"the lower bound must be below the upper one, and both finite: got {lower} and {upper}")
    if log and lower <= 0:
        raise ConfigError(f"on a logarithmic scale the lower bound must be above 0, not {lower}")
    if q is not None and q <= 0:
        raise ConfigError(f"q must be above 0, not {q}")
    return lower, upper, log, q


def uniform(lower: float, upper: float) -> Float:
    """Draw a float between two bounds."""
    return Float(lower, upper)


def quniform(lower: float, upper: float, q: float) -> Float:
    """Draw a multiple of `q` between two bounds, which may both come."""
    return Float(lower, upper, q=q)


def loguniform(lower: float, upper: float) -> Float:
    """Draw a float whose logarithm is uniform, as for learning rates."""
    return Float(lower, upper, log=True)


def qloguniform(lower: float, upper: float, q: float) -> Float:
    """Draw a multiple of `q` whose logarithm is about uniform."""
    return Float(lower, upper, log=True, q=q)


def randn(mean: float = 0.0, sd: float = 1.0) -> Normal:
    """Draw from a normal distribution."""
    return Normal(mean, sd)


def qrandn(mean: float, sd: float, q: float) -> Normal:
    """Draw from a normal distribution, and round to a multiple of `q`."""
    return Normal(mean, sd, q)


def randint(lower: int, upper: int) -> Integer:
    """Draw an int from `lower` to `upper - 1`."""
    return Integer(lower, upper)


def qrandint(lower: int, upper: int, q: int = 1) -> Integer:
    """Draw a multiple of `q`; `upper` may come, unless q is 1."""
    return Integer(lower, upper, q=q)


def lograndint(lower: int, upper: int) -> Integer:
    """Draw an int from `lower` to `upper - 1` whose logarithm is uniform."""
    return Integer(lower, upper, log=True)


def qlograndint(lower: int, upper: int, q: int) -> Integer:
    """Draw a multiple of `q` whose logarithm is about uniform; `upper` may come, unless q is 1."""
    return Integer(lower, upper, log=True, q=q)


def choice(categories: Sequence[Any]) -> Categorical:
    """Draw one of some values; these may themselves hold domains."""
    return Categorical(categories)


def sample_from(function: Callable[..., Any]) -> Function:
    """Compute a parameter from the others, e.g. `sample_from(lambda config: 2 * config["width"])`."""
    return Function(function)


def grid_search(values: Sequence[Any]) -> dict[str, list[Any]]:
    """Try each of these values `num_samples` times, with each value of the other grids."""
    return {"grid_search": _values("grid_search", values)}
