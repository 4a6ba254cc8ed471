"""Settings of datasets, with the names of Ray Data. Use `DataContext.get_current()` to read or change them."""

import enum
import random
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

from zmesh._base.log import warn
from zmesh._base.ray_variants import has_ray_attributes
from zmesh.data._counts import check_number, parse_optional_count

_SETTINGS = ("execution_options", "target_max_block_size", "enable_progress_bars", "max_errored_blocks")


@dataclass
class ExecutionResources:
    """Resource limits for one execution of a dataset.

    Attributes:
        cpu: The maximum number of CPUs. None means all CPUs of the mesh.
        gpu: Ignored. Actors get the GPUs that `map_batches` requests.
        object_store_memory: The maximum total size of the blocks in flight, in bytes. None means a quarter of the
            mesh's object store memory.
    """

    cpu: float | None = None
    gpu: float | None = None
    object_store_memory: float | None = None

    def copy(self, **changes: float | None) -> "ExecutionResources":
        """Return a copy with some attributes replaced, as in `copy(cpu=4)`."""
        return replace(self, **changes)


@dataclass
class ExecutionOptions:
    """Options that control how datasets execute.

    Attributes:
        resource_limits: The resources that one execution may use.
        preserve_order: Deliver rows in the order of the source. If False, blocks are delivered as soon as they are
            ready.
    """

    resource_limits: ExecutionResources = field(default_factory=ExecutionResources)
    preserve_order: bool = True


@has_ray_attributes("retried_io_errors")
class DataContext:
    """The dataset settings of this process. A dataset reads them each time it executes.

    Other attributes of Ray's `DataContext` can be set, but have no effect; enabling one logs a warning.

    Attributes:
        execution_options: Resource limits and ordering; see `ExecutionOptions`.
        target_max_block_size: The approximate maximum size of a block, in bytes. The default is 128 MiB. With None,
            only the object store limits it.
        enable_progress_bars: Show a status line with the progress of each operator if stderr is a terminal.
        max_errored_blocks: The number of tasks in an execution that may raise an exception, or -1 for no limit. Their
            output is dropped, and `Dataset.errors()` lists the reasons. The default is 0.

    Example:
        >>> zmesh.data.DataContext.get_current().execution_options.preserve_order
        True
    """

    _current: ClassVar["DataContext | None"] = None

    def __init__(self) -> None:
        self.execution_options = ExecutionOptions()
        self.target_max_block_size = 128 << 20
        self.enable_progress_bars = True
        self.max_errored_blocks = 0

    @classmethod
    def get_current(cls) -> "DataContext":
        """Return the settings of this process."""
        if DataContext._current is None:
            DataContext._current = cls()
        return DataContext._current

    def __setattr__(self, name: str, value: Any) -> None:
        if value and name == "checkpoint_config":
            raise ValueError("DataContext.checkpoint_config is not supported, so a rerun would repeat rows; use memo=")
        if value and name not in _SETTINGS:  # disabling a feature needs no warning
            warn("data.ignored_option", f"DataContext.{name} has no effect in zmesh")
        if name in ("target_max_block_size", "max_errored_blocks") and value is not None:
            check_number(name, value)
        super().__setattr__(name, value)


DatasetContext = DataContext  # Ray's former name


class SaveMode(enum.StrEnum):
    """What the `write_*` methods do if the directory exists. They also accept the string values as `mode=`."""

    APPEND = "append"
    OVERWRITE = "overwrite"
    IGNORE = "ignore"
    ERROR = "error"


@dataclass
class RandomSeedConfig:
    """A `seed=` for shuffles and samples that differs between executions but is reproducible between programs.

    Attributes:
        seed: The base seed. None means a non-deterministic result.
        reseed_after_execution: If False, every execution gives the same result, as with an integer seed.
    """

    seed: int | None = None
    reseed_after_execution: bool = True
    _runs: int = field(default=0, init=False, repr=False)

    def next(self) -> int | None:
        """Return the seed for the next execution."""
        if self.seed is None or not self.reseed_after_execution:
            return self.seed
        self._runs += 1
        return random.Random(f"{self.seed} {self._runs}").getrandbits(32)


@dataclass(frozen=True)
class TaskPoolStrategy:
    """The `compute=` strategy for a function: run it in tasks, up to `size` at a time."""

    size: int | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "size", parse_optional_count("size", self.size))


class ActorPoolStrategy:
    """The `compute=` strategy for a class: run it in a pool of actors, which grows while blocks are queued.

    Args:
        size: A fixed number of actors. It cannot be combined with the other sizes.
        min_size: The minimum number of actors. The default is 1.
        max_size: The maximum number of actors. The default is one for each CPU.
        initial_size: The number of actors to start with. The default is `min_size`.
        max_tasks_in_flight_per_actor: The number of unfinished calls that an actor may have. The default is 2.
        enable_true_multi_threading: Let `max_concurrency` threads call one instance at the same time. By default one
            thread makes all calls, whatever `max_concurrency` is.

    Raises:
        ValueError: The sizes are inconsistent or less than 1.
    """

    def __init__(
        self,
        *,
        size: int | None = None,
        min_size: int | None = None,
        max_size: int | None = None,
        initial_size: int | None = None,
        max_tasks_in_flight_per_actor: int | None = None,
        enable_true_multi_threading: bool = False,
    ) -> None:
        size, initial_size = parse_optional_count("size", size), parse_optional_count("initial_size", initial_size)
        min_size, max_size = parse_optional_count("min_size", min_size), parse_optional_count("max_size", max_size)
        if size is not None and (min_size is not None or max_size is not None or initial_size is not None):
            raise ValueError("ActorPoolStrategy accepts either size= or min_size=, max_size= and initial_size=")
        minimum = size if size is not None else min_size if min_size is not None else 1
        maximum = size if size is not None else max_size
        if maximum is not None and maximum < minimum:
            raise ValueError(f"ActorPoolStrategy requires 1 <= min_size <= max_size; got {minimum} and {maximum}")
        if initial_size is not None and not minimum <= initial_size <= (maximum or initial_size):
            raise ValueError(f"initial_size={initial_size} is not between min_size={minimum} and max_size={maximum}")
        max_tasks_in_flight_per_actor = parse_optional_count(
            "max_tasks_in_flight_per_actor", max_tasks_in_flight_per_actor, None
        )
        if max_tasks_in_flight_per_actor is not None and max_tasks_in_flight_per_actor < 1:
            raise ValueError(f"max_tasks_in_flight_per_actor must be at least 1; got {max_tasks_in_flight_per_actor}")
        self.max_tasks_in_flight_per_actor = max_tasks_in_flight_per_actor
        self.enable_true_multi_threading = enable_true_multi_threading
        self.min_size, self.max_size, self.initial_size = minimum, maximum, initial_size or minimum
