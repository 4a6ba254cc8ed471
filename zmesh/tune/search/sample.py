"""Search space domains, which define the values that a parameter can take. The names and ranges are Ray Tune's.

Uniform domains exclude their upper bound, and quantized domains include it. The attributes of domains are a stored
format, so a sampler is derived from them on demand instead of being another attribute.
"""

import random
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from math import exp, inf, isclose, log
from typing import Any

from zmesh._base.functions import signature_of
from zmesh.exceptions import ConfigError
from zmesh.tune.search._samplers import LogUniform as LogUniform
from zmesh.tune.search._samplers import NormalSampler as NormalSampler
from zmesh.tune.search._samplers import Quantized as Quantized
from zmesh.tune.search._samplers import Sampler as Sampler
from zmesh.tune.search._samplers import Uniform as Uniform
from zmesh.tune.search._samplers import to_generator


class Domain:
    """Base class for the range of a parameter. Searchers read the attributes of its subclasses."""

    def draw(self, rng: random.Random) -> Any:
        """Sample one value with the given generator."""
        raise NotImplementedError

    def sample(self, config: Any = None, size: int = 1, random_state: Any = None) -> Any:
        """Sample one value, or a list of `size` values.

        Args:
            config: The config to pass to the function of `sample_from`. Other domains ignore it.
            size: The number of values.
            random_state: An integer seed or a NumPy generator. Default: a fresh seed.
        """
        rng = to_generator(random_state)
        return self.draw(rng) if size == 1 else [self.draw(rng) for _ in range(size)]

    def get_sampler(self) -> Sampler:
        """Return the distribution."""
        return Sampler()

    @property
    def sampler(self) -> Sampler:
        """The distribution."""
        return self.get_sampler()

    def cast(self, value: Any) -> Any:
        """Convert a value to the type of the domain's values."""
        return value

    def is_valid(self, value: Any) -> bool:
        """Return whether a value is within the bounds, or among the categories."""
        return True

    def is_function(self) -> bool:
        """Return whether the domain comes from `sample_from`."""
        return isinstance(self, Function)

    def is_grid(self) -> bool:
        """Return False: `grid_search` returns a dict, not a domain."""
        return False

    @property
    def domain_str(self) -> str:
        """The bounds or categories, for messages."""
        return repr(self)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(f'{name}={value!r}' for name, value in vars(self).items())})"


class Float(Domain):
    """A float between two bounds.

    Args:
        lower, upper: The bounds.
        log: Sample uniformly on a logarithmic scale.
        q: If set, round values to a multiple of `q`.
    """

    # Third-party searchers identify a domain's distribution by testing its sampler against these classes.
    class _Uniform(Uniform):
        pass

    class _LogUniform(LogUniform):
        pass

    class _Normal(NormalSampler):
        pass

    default_sampler_cls = _Uniform

    def __init__(self, lower: float, upper: float, *, log: bool = False, q: float | None = None) -> None:
        self.lower, self.upper, self.log, self.q = _bounds(lower, upper, log=log, q=q)
        if q is not None and not all(isclose(bound / q, round(bound / q)) for bound in (lower, upper)):
            raise ConfigError(f"both bounds must be multiples of q={q}; got {lower} and {upper}")

    def draw(self, rng: random.Random) -> float:
        """Sample a float."""
        value = exp(rng.uniform(log(self.lower), log(self.upper))) if self.log else rng.uniform(self.lower, self.upper)
        return self.rounded(value)

    def rounded(self, value: float) -> float:
        """Return the nearest value in the domain."""
        if self.q is not None:
            value = round(value / self.q) * self.q
        return min(max(value, self.lower), self.upper)

    def get_sampler(self) -> Sampler:
        """Return the distribution."""
        sampler = self._LogUniform() if self.log else self._Uniform()
        return sampler if self.q is None else Quantized(sampler, self.q)

    def cast(self, value: Any) -> float:
        """Convert a value to a float."""
        return float(value)

    def is_valid(self, value: float) -> bool:
        """Return whether a value is within the bounds, both inclusive."""
        return self.lower <= value <= self.upper

    def uniform(self) -> "Float":
        """Return a uniform domain with these bounds."""
        return Float(self.lower, self.upper)

    def loguniform(self) -> "Float":
        """Return a domain with these bounds that is uniform on a logarithmic scale."""
        return Float(self.lower, self.upper, log=True)

    def quantized(self, q: float) -> "Float":
        """Return this domain rounded to multiples of `q`."""
        return Float(self.lower, self.upper, log=self.log, q=q)

    def normal(self, mean: float = 0.0, sd: float = 1.0) -> "Normal":
        """Return a normal distribution, which has no bounds."""
        return Normal(mean, sd)


class Integer(Domain):
    """An integer from `lower` (inclusive) to `upper` (exclusive, or inclusive if `q` is greater than 1).

    Args:
        lower, upper: The bounds.
        log: Sample uniformly on a logarithmic scale.
        q: Round values to a multiple of `q`.
    """

    class _Uniform(Uniform):
        pass

    class _LogUniform(LogUniform):
        pass

    default_sampler_cls = _Uniform

    def __init__(self, lower: int, upper: int, *, log: bool = False, q: int = 1) -> None:
        bounds = _bounds(lower, upper, log=log, q=q)
        if any(value != int(value) for value in (*bounds[:2], q)):
            raise ConfigError(f"the bounds and q must be integers; got {lower}, {upper} and {q}")
        self.lower, self.upper, self.log, self.q = int(lower), int(upper), log, int(q)
        if q > 1 and -(-self.lower // self.q) > self.upper // self.q:
            raise ConfigError(f"there is no multiple of q={q} between {lower} and {upper}")

    def draw(self, rng: random.Random) -> int:
        """Sample an integer."""
        first, last = self.rounded(self.lower) // self.q, self.rounded(self.upper) // self.q
        multiple = int(exp(rng.uniform(log(first), log(last + 1)))) if self.log else rng.randint(first, last)
        return self.rounded(multiple * self.q)

    def rounded(self, value: int) -> int:
        """Return the nearest value in the domain."""
        last = self.upper - (self.q == 1)
        if self.q > 1:
            value = min(max(round(value / self.q), -(-self.lower // self.q)), last // self.q) * self.q
        return min(max(value, self.lower), last)

    def get_sampler(self) -> Sampler:
        """Return the distribution."""
        sampler = self._LogUniform() if self.log else self._Uniform()
        return sampler if self.q == 1 else Quantized(sampler, self.q)

    def cast(self, value: Any) -> int:
        """Convert a value to an integer."""
        return int(value)

    def is_valid(self, value: int) -> bool:
        """Return whether a value is within the bounds, both inclusive."""
        return self.lower <= value <= self.upper

    def uniform(self) -> "Integer":
        """Return a uniform domain with these bounds."""
        return Integer(self.lower, self.upper)

    def loguniform(self) -> "Integer":
        """Return a domain with these bounds that is uniform on a logarithmic scale."""
        return Integer(self.lower, self.upper, log=True)

    def quantized(self, q: int) -> "Integer":
        """Return this domain rounded to multiples of `q`."""
        return Integer(self.lower, self.upper, log=self.log, q=q)


class Normal(Float):
    """A normally distributed float, rounded to a multiple of `q` if that is set."""

    lower, upper, log = -inf, inf, False

    def __init__(self, mean: float, sd: float, q: float | None = None) -> None:
        if sd <= 0 or (q is not None and q <= 0):
            raise ConfigError(f"the standard deviation and q must be positive; got {sd} and {q}")
        self.mean, self.sd, self.q = mean, sd, q

    def draw(self, rng: random.Random) -> float:
        """Sample a float."""
        value = rng.gauss(self.mean, self.sd)
        return value if self.q is None else round(value / self.q) * self.q

    def get_sampler(self) -> Sampler:
        """Return the distribution."""
        sampler = self._Normal(self.mean, self.sd)
        return sampler if self.q is None else Quantized(sampler, self.q)

    def quantized(self, q: float) -> "Normal":
        """Return this domain rounded to multiples of `q`."""
        return Normal(self.mean, self.sd, q)


class Categorical(Domain):
    """One of a list of values."""

    class _Uniform(Uniform):
        pass

    default_sampler_cls = _Uniform

    def __init__(self, categories: Sequence[Any]) -> None:
        self.categories = _values("choice", categories)

    def draw(self, rng: random.Random) -> Any:
        """Sample a category. It may itself contain domains."""
        return self.categories[int(rng.random() * len(self.categories))]

    def get_sampler(self) -> Sampler:
        """Return the distribution."""
        return self._Uniform()

    def is_valid(self, value: Any) -> bool:
        """Return whether a value is one of the categories."""
        return value in self.categories

    def uniform(self) -> "Categorical":
        """Return this domain, whose categories are equally likely."""
        return self

    def __len__(self) -> int:
        return len(self.categories)

    def __getitem__(self, index: int) -> Any:
        return self.categories[index]


class Function(Domain):
    """A value that a function computes from the rest of the config."""

    def __init__(self, function: Callable[..., Any]) -> None:
        if not callable(function):
            raise ConfigError(f"sample_from() requires a function of the config; got {function!r}")
        self.function = function
        with suppress(ValueError):  # some functions that are written in C have no signature
            if not signature_of(function).parameters:
                self.function = lambda _: function()

    @property
    def func(self) -> Callable[..., Any]:
        """The function, by Ray's name for it."""
        return self.function

    def sample(self, config: Any = None, size: int = 1, random_state: Any = None) -> Any:
        """Call the function with a config, once or `size` times."""
        return self.function(config) if size == 1 else [self.function(config) for _ in range(size)]


def _values(name: str, given: Any) -> list[Any]:
    """Validate user-supplied values and return them as a list."""
    if isinstance(given, str | bytes) or not isinstance(given, Iterable) or not (values := list(given)):
        raise ConfigError(f"{name}() requires a non-empty list, such as {name}([1, 2, 3]); got {given!r}")
    return sorted(values, key=repr) if isinstance(given, set | frozenset) else values  # set order varies by process


def _bounds(lower: float, upper: float, *, log: bool, q: float | None) -> tuple[float, float, bool, float | None]:
    if any(isinstance(value, str) or not hasattr(value, "__float__") for value in (lower, upper, q or 0)):
        raise ConfigError(f"the bounds and q must be numbers; got {lower!r}, {upper!r} and {q!r}")
    if not -inf < lower < upper < inf:
        raise ConfigError(f"the bounds must be finite, with lower less than upper; got {lower} and {upper}")
    if log and lower <= 0:
        raise ConfigError(f"the lower bound must be positive on a logarithmic scale; got {lower}")
    if q is not None and q <= 0:
        raise ConfigError(f"q must be positive; got {q}")
    return lower, upper, log, q


def uniform(lower: float, upper: float) -> Float:
    """Sample a float uniformly between `lower` and `upper`."""
    return Float(lower, upper)


def quniform(lower: float, upper: float, q: float) -> Float:
    """Sample a multiple of `q` between `lower` and `upper`, both inclusive."""
    return Float(lower, upper, q=q)


def loguniform(lower: float, upper: float) -> Float:
    """Sample a float uniformly on a logarithmic scale, as is usual for learning rates."""
    return Float(lower, upper, log=True)


def qloguniform(lower: float, upper: float, q: float) -> Float:
    """Sample a float uniformly on a logarithmic scale, and round it to a multiple of `q`."""
    return Float(lower, upper, log=True, q=q)


def randn(mean: float = 0.0, sd: float = 1.0) -> Normal:
    """Sample a float from a normal distribution."""
    return Normal(mean, sd)


def qrandn(mean: float, sd: float, q: float) -> Normal:
    """Sample a float from a normal distribution, and round it to a multiple of `q`."""
    return Normal(mean, sd, q)


def randint(lower: int, upper: int) -> Integer:
    """Sample an integer uniformly from `lower` (inclusive) to `upper` (exclusive)."""
    return Integer(lower, upper)


def qrandint(lower: int, upper: int, q: int = 1) -> Integer:
    """Sample an integer multiple of `q`. `upper` is inclusive unless `q` is 1."""
    return Integer(lower, upper, q=q)


def lograndint(lower: int, upper: int) -> Integer:
    """Sample an integer on a logarithmic scale from `lower` (inclusive) to `upper` (exclusive)."""
    return Integer(lower, upper, log=True)


def qlograndint(lower: int, upper: int, q: int) -> Integer:
    """Sample an integer multiple of `q` on a logarithmic scale. `upper` is inclusive unless `q` is 1."""
    return Integer(lower, upper, log=True, q=q)


def choice(categories: Sequence[Any]) -> Categorical:
    """Sample one of the given values. The values may themselves contain domains."""
    return Categorical(categories)


def sample_from(function: Callable[..., Any]) -> Function:
    """Compute a parameter from the others, as in `sample_from(lambda config: 2 * config["width"])`."""
    return Function(function)


def grid_search(values: Sequence[Any]) -> dict[str, list[Any]]:
    """Try every value, in combination with every value of the other grids, `num_samples` times."""
    return {"grid_search": _values("grid_search", values)}
