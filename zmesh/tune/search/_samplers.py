"""Samplers, which describe the distribution of a domain to searchers of other libraries. The names are Ray Tune's."""

import random
from numbers import Integral
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from zmesh.tune.search.sample import Domain


def to_generator(random_state: Any) -> random.Random:
    """Return a generator that is seeded by an integer, by a NumPy generator, or for None by the operating system."""
    if hasattr(random_state, "bytes"):
        return random.Random(random_state.bytes(16))
    if isinstance(random_state, random.Random):
        return random_state
    return random.Random(int(random_state) if isinstance(random_state, Integral) else random_state)


class Sampler:
    """A distribution. `Domain.get_sampler` returns an instance of a subclass."""

    def sample(self, domain: "Domain", config: Any = None, size: int = 1, random_state: Any = None) -> Any:
        """Return one value of a domain, or a list of `size` values."""
        rng = to_generator(random_state)
        values = [self._apply(domain).draw(rng) for _ in range(size)]
        return values[0] if size == 1 else values

    def _apply(self, domain: Any) -> Any:
        """Return a copy of a domain with this distribution."""
        raise NotImplementedError(f"{type(self).__name__} must implement sample(domain, config, size, random_state)")


class Uniform(Sampler):
    """All values are equally likely."""

    def _apply(self, domain: Any) -> Any:
        return domain.uniform()

    def __str__(self) -> str:
        return "Uniform"


class LogUniform(Sampler):
    """The logarithm is distributed uniformly. The base has no effect on that."""

    def __init__(self, base: float = 10) -> None:
        self.base = base

    def _apply(self, domain: Any) -> Any:
        return domain.loguniform()

    def __str__(self) -> str:
        return "LogUniform"


class NormalSampler(Sampler):
    """A normal distribution. Ray calls this class `Normal`."""

    def __init__(self, mean: float = 0.0, sd: float = 1.0) -> None:
        self.mean, self.sd = mean, sd

    def _apply(self, domain: Any) -> Any:
        return domain.normal(self.mean, self.sd)

    def __str__(self) -> str:
        return "Normal"


class Quantized(Sampler):
    """The values of another sampler, rounded to multiples of `q`."""

    def __init__(self, sampler: Sampler, q: float) -> None:
        self.sampler, self.q = sampler, q

    def get_sampler(self) -> Sampler:
        """Return the other sampler."""
        return self.sampler

    def _apply(self, domain: Any) -> Any:
        return self.sampler._apply(domain).quantized(self.q)
