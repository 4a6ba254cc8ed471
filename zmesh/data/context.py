"""Settings of datasets: `DataContext.get_current()`. Names are Ray's; one that has no effect here is kept, and said."""

import enum
import logging
import random
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

_SETTINGS = ("execution_options", "target_max_block_size", "enable_progress_bars", "max_errored_blocks")

_log = logging.getLogger("zmesh.data")


@dataclass
class ExecutionResources:
    """How much a run may use.

    Attributes:
        cpu: CPUs; None: all of the mesh.
        gpu: is ignored: actors have as many as `map_batches` asks for.
        object_store_memory: bytes of blocks that exist at once; None: a quarter of the stores of the mesh.
    """

    cpu: float | None = None
    gpu: float | None = None
    object_store_memory: float | None = None

    def copy(self, **changes: float | None) -> "ExecutionResources":
        """Return the same with other values of some attributes: `copy(cpu=4)`."""
        return replace(self, **changes)


@dataclass
class ExecutionOptions:
    """How a dataset runs.

    Attributes:
        resource_limits: how much a run may use.
        preserve_order: rows come in the order of the source; False: as soon as they are there.
    """

    resource_limits: ExecutionResources = field(default_factory=ExecutionResources)
    preserve_order: bool = True


class DataContext:
    """The settings of this process. Each dataset that runs reads them.

    Attributes:
        execution_options: see there.
        target_max_block_size: bytes of a block at most, about; None: as the store allows.
        enable_progress_bars: on a terminal a line says how far a run is, and who waits for what.
        max_errored_blocks: so many tasks of a run may raise an error: what they should have made is left out, and
            `Dataset.errors()` says why. -1: any number.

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
        if value and name not in _SETTINGS and name not in self.__dict__:  # what is switched off is off
            _log.warning("DataContext.%s has no effect in zmesh", name)
        super().__setattr__(name, value)


DatasetContext = DataContext  # older programs for Ray call it so


class SaveMode(enum.StrEnum):
    """`mode=` of `write_parquet` and others; the texts do as well."""

    APPEND = "append"
    OVERWRITE = "overwrite"
    IGNORE = "ignore"
    ERROR = "error"


@dataclass
class RandomSeedConfig:
    """`seed=` of shuffles and samples: another order or other rows in each run, the same in each program.

    Attributes:
        seed: None: any order.
        reseed_after_execution: False: the same order in each run, too, as with a number.
    """

    seed: int | None = None
    reseed_after_execution: bool = True
    _runs: int = field(default=0, init=False, repr=False)

    def next(self) -> int | None:
        """Return the seed of the next run."""
        if self.seed is None or not self.reseed_after_execution:
            return self.seed
        self._runs += 1
        return random.Random(f"{self.seed} {self._runs}").getrandbits(32)


@dataclass(frozen=True)
class TaskPoolStrategy:
    """`compute=` of a function: it runs in tasks, at most `size` at once."""

    size: int | None = None


class ActorPoolStrategy:
    """`compute=` of a class: it runs in actors, `size` of them, or from `min_size` to `max_size` as blocks wait.

    Args:
        max_tasks_in_flight_per_actor: calls that are sent to an actor before it has ended the first; None: two.
        enable_true_multi_threading: Let `max_concurrency` threads call one instance at the same time. By default one
            thread makes all calls, whatever `max_concurrency` is.

    Raises:
        ValueError: the sizes do not fit together.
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
        if size is not None and (min_size is not None or max_size is not None or initial_size is not None):
            raise ValueError("ActorPoolStrategy takes size=, or min_size= and max_size=, not both")
        least = size if size is not None else min_size if min_size is not None else 1
        most = size if size is not None else max_size
        if least < 1 or (most is not None and most < least):
            raise ValueError(f"ActorPoolStrategy needs 1 <= min_size <= max_size, not {least} and {most}")
        if initial_size is not None and not least <= initial_size <= (most or initial_size):
            raise ValueError(f"initial_size={initial_size} is not between min_size={least} and max_size={most}")
        if max_tasks_in_flight_per_actor is not None and max_tasks_in_flight_per_actor < 1:
            raise ValueError(f"max_tasks_in_flight_per_actor must be at least 1, not {max_tasks_in_flight_per_actor}")
        self.max_tasks_in_flight_per_actor = max_tasks_in_flight_per_actor
        self.enable_true_multi_threading = enable_true_multi_threading
        self.min_size, self.max_size, self.initial_size = least, most, initial_size or least
