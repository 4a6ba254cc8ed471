"""`ScalingConfig`: the number of ranks and the resources of each."""

from collections.abc import Mapping
from dataclasses import dataclass

from zmesh._base.validation import is_integer
from zmesh._options.tasks import ACCELERATOR, SHARE_OF_ACCELERATOR, check_accelerator_type
from zmesh._runs.types import PlacementStrategy
from zmesh.exceptions import ConfigError
from zmesh.util.placement_group import STRATEGIES


@dataclass
class ScalingConfig:
    """The number of training workers and the resources of each.

    Attributes:
        num_workers: Number of workers. A pair such as `(2, 8)` makes the run elastic: it uses as many workers in that
            range as fit, and adapts when hosts join or leave. 0 runs the function in the calling process, for debugging
            or under torchrun.
        use_gpu: Whether each worker gets a GPU.
        resources_per_worker: A dict such as `{"CPU": 1, "GPU": 1}`, which may include custom resources. Default: one
            CPU, or one GPU if `use_gpu` is true.
        placement_strategy: "PACK" uses as few hosts as possible. For "SPREAD", "STRICT_PACK" and "STRICT_SPREAD", see
            `zmesh.util.placement_group`.
        accelerator_type: The GPU type that each worker's host must have, such as "A100".

    Raises:
        ConfigError: A value is invalid.

    Example:
        >>> zmesh.train.ScalingConfig(num_workers=2).bundle
        {'CPU': 1.0}
    """

    num_workers: int | tuple[int, int] = 1
    use_gpu: bool = False
    resources_per_worker: Mapping[str, float] | None = None
    placement_strategy: PlacementStrategy = "PACK"
    accelerator_type: str | None = None

    def __post_init__(self) -> None:
        bounds = self.num_workers if isinstance(self.num_workers, tuple | list) else (self.num_workers,) * 2
        is_range = isinstance(self.num_workers, tuple | list)
        if (
            len(bounds) != 2
            or not all(is_integer(n, 0) for n in bounds)
            or bounds[0] > bounds[1]
            or (is_range and not bounds[0])
        ):
            raise ConfigError(
                "num_workers must be a positive integer, 0 to train in this process, or a (min, max) pair such as "
                f"(2, 8); got {self.num_workers!r}. To tune it, use {{'scaling_config': {{'num_workers': ...}}}}"
            )
        if self.placement_strategy not in STRATEGIES:
            known = ", ".join(STRATEGIES)
            raise ConfigError(f"placement_strategy must be one of {known}; got {self.placement_strategy!r}")
        check_accelerator_type(self.accelerator_type)
        resources = self.resources_per_worker or {}
        if not isinstance(resources, Mapping):
            raise ConfigError(f'resources_per_worker must be a dict such as {{"CPU": 2, "GPU": 1}}; got {resources!r}')
        for name, amount in resources.items():
            if name in ("cpu", "gpu", "cpus", "gpus"):
                raise ConfigError(
                    f"invalid resource name {name!r} in resources_per_worker; did you mean {name[:3].upper()!r}?"
                )
            if isinstance(amount, bool) or not isinstance(amount, int | float) or amount < 0:
                raise ConfigError(f"{name} in resources_per_worker must be a non-negative number; got {amount!r}")
        if self.use_gpu and resources.get("GPU") == 0:
            raise ConfigError('use_gpu=True conflicts with {"GPU": 0} in resources_per_worker. Remove one of them')
        if resources.get("GPU") and not self.use_gpu:
            raise ConfigError(f"resources_per_worker requests {resources['GPU']} GPUs, which requires use_gpu=True")
        if not self.bundle:
            raise ConfigError('each worker must reserve some resource, such as resources_per_worker={"CPU": 0.1}')

    @property
    def least(self) -> int:
        """The minimum number of workers."""
        return self.num_workers if isinstance(self.num_workers, int) else self.num_workers[0]

    @property
    def most(self) -> int:
        """The maximum number of workers."""
        return self.num_workers if isinstance(self.num_workers, int) else self.num_workers[1]

    @property
    def bundle(self) -> dict[str, float]:
        """The amount of each resource that one worker reserves."""
        default = {"GPU": 1.0} if self.use_gpu else {"CPU": 1.0}
        resources = default if self.resources_per_worker is None else dict(self.resources_per_worker)
        if self.use_gpu:
            resources.setdefault("GPU", 1)
        if self.accelerator_type is not None:
            resources[f"{ACCELERATOR}{self.accelerator_type}"] = SHARE_OF_ACCELERATOR
        return {name: float(amount) for name, amount in resources.items() if amount}
