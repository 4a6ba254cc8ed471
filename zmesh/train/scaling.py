"""`ScalingConfig`: how many ranks there are, and what each of them needs."""

from collections.abc import Mapping
from dataclasses import dataclass

from zmesh.exceptions import ConfigError
from zmesh.options.tasks import ACCELERATOR, SHARE_OF_ACCELERATOR
from zmesh.util.placement_group import STRATEGIES


@dataclass
class ScalingConfig:
    """How many processes train together, and what each of them needs.

    Attributes:
        num_workers: how many; `(2, 8)`: as many of 2 to 8 as there is room for, also after a host has left or come. 0:
            the function runs in this process, e.g. for a debugger, or under torchrun.
        use_gpu: whether each gets a GPU.
        resources_per_worker: `{"CPU": 1, "GPU": 1}` and names of custom resources; by default one CPU or one GPU.
        placement_strategy: "PACK": on as few hosts as possible; "SPREAD", "STRICT_PACK" and "STRICT_SPREAD" are others,
            see `zmesh.util.placement_group`.
        accelerator_type: GPUs that its host must have, e.g. "A100".

    Raises:
        ConfigError: a value is invalid; the text says what would do.

    Example:
        >>> zmesh.train.ScalingConfig(num_workers=2).bundle
        {'CPU': 1.0}
    """

    num_workers: int | tuple[int, int] = 1
    use_gpu: bool = False
    resources_per_worker: Mapping[str, float] | None = None
    placement_strategy: str = "PACK"
    accelerator_type: str | None = None

    def __post_init__(self) -> None:
        both = self.num_workers if isinstance(self.num_workers, tuple | list) else (self.num_workers,) * 2
        is_range = isinstance(self.num_workers, tuple | list)
        if len(both) != 2 or not all(_is_count(one) for one in both) or both[0] > both[1] or (is_range and not both[0]):
            raise ConfigError(
                "num_workers must be a whole number, 0 for this process, or two of them such as (2, 8) for the least "
                f"and the most, not {self.num_workers!r}. In a search: {{'scaling_config': {{'num_workers': ...}}}}"
            )
        if self.placement_strategy not in STRATEGIES:
            known = ", ".join(STRATEGIES)
            raise ConfigError(f"placement_strategy must be one of {known}, not {self.placement_strategy!r}")
        given = self.resources_per_worker or {}
        if not isinstance(given, Mapping):
            raise ConfigError(f'resources_per_worker must be a dict such as {{"CPU": 2, "GPU": 1}}, not {given!r}')
        for name, amount in given.items():
            if name in ("cpu", "gpu", "cpus", "gpus"):
                raise ConfigError(f"resources_per_worker has {name!r}: did you mean {name[:3].upper()!r}?")
            if isinstance(amount, bool) or not isinstance(amount, int | float) or amount < 0:
                raise ConfigError(f"{name} in resources_per_worker must be a number from 0, not {amount!r}")
        if self.use_gpu and given.get("GPU") == 0:
            raise ConfigError('use_gpu=True, but resources_per_worker says {"GPU": 0}: leave one of them out')
        if given.get("GPU") and not self.use_gpu:
            raise ConfigError(f"resources_per_worker has {given['GPU']} GPUs: say use_gpu=True, too")
        if not self.bundle:
            raise ConfigError('a rank must need something, if little: resources_per_worker={"CPU": 0.1}')

    @property
    def least(self) -> int:
        """The smallest number of processes."""
        return self.num_workers if isinstance(self.num_workers, int) else self.num_workers[0]

    @property
    def most(self) -> int:
        """The largest number of processes."""
        return self.num_workers if isinstance(self.num_workers, int) else self.num_workers[1]

    @property
    def bundle(self) -> dict[str, float]:
        """What one process needs, {resource: amount}."""
        default = {"GPU": 1.0} if self.use_gpu else {"CPU": 1.0}
        given = default if self.resources_per_worker is None else dict(self.resources_per_worker)
        if self.use_gpu:
            given.setdefault("GPU", 1)
        if self.accelerator_type is not None:
            given[f"{ACCELERATOR}{self.accelerator_type}"] = SHARE_OF_ACCELERATOR
        return {name: float(amount) for name, amount in given.items() if amount}


def _is_count(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= 0
