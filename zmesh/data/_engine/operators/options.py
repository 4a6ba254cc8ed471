"""Validates the options of an operator, and turns them into the `Resources` of its tasks or actors."""

import difflib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from zmesh._options import actors, tasks
from zmesh.data._counts import parse_count
from zmesh.data._engine.operators.steps import is_callable_class
from zmesh.data.context import ActorPoolStrategy, TaskPoolStrategy

UDF_OPTIONS = (  # the options of methods that take a function, in addition to those of tasks and actors
    "batch_size",
    "batch_format",
    "zero_copy_batch",
    "compute",
    "concurrency",
    "on_error",
    "fn_args",
    "fn_kwargs",
    "fn_constructor_args",
    "fn_constructor_kwargs",
    "enable_true_multi_threading",
)


@dataclass(frozen=True)
class Resources:
    """Where a step runs, and with how much concurrency.

    Attributes:
        options: Options of the tasks or actors, as (name, value) pairs.
        pool: The (minimum, maximum) number of actors; a maximum of None means one for each CPU. None selects tasks.
        limit: The maximum number of concurrent tasks; None for no limit other than resources.
        ahead: The number of calls in flight for each actor; None for the default.
    """

    options: tuple[tuple[str, Any], ...] = ()
    pool: tuple[int, int | None] | None = None
    limit: int | None = None
    ahead: int | None = None

    def parallelism(self, cpus: int) -> int:
        """Return the number of tasks or actors that can run concurrently on this many CPUs."""
        if self.pool is not None:
            min_size, max_size = self.pool
            return max_size or max(min_size, cpus)
        return self.limit or max(1, int(cpus / (dict(self.options).get("num_cpus") or 1)))

    def takes_all(self, cpus: int) -> bool:
        """Return whether there can be a task or actor per CPU, and they need no resources besides CPUs and memory."""
        return self.parallelism(cpus) >= cpus and all(name in ("num_cpus", "memory") for name, _ in self.options)


def parse_resources(function: Any, given: dict[str, Any]) -> Resources:
    """Pop the concurrency options from `given`, and treat the rest as options of the tasks or actors.

    Raises:
        ValueError: The options select tasks for a class, or actors for a function.
    """
    compute, concurrency = given.pop("compute", None), given.pop("concurrency", None)
    is_multithreaded = given.pop("enable_true_multi_threading", False) or getattr(
        compute, "enable_true_multi_threading", False
    )
    if compute is not None and concurrency is not None:
        raise ValueError("pass either compute= or concurrency=, not both")
    name = getattr(function, "__name__", repr(function))
    pool = limit = None
    if is_callable_class(function):
        pool = _pool_size(name, compute, concurrency)
    else:
        limit = _task_limit(name, compute, concurrency)
    options = {key: value for key, value in given.items() if value is not None}
    if options:
        (tasks.parse if pool is None else actors.parse)(options)  # report an invalid option now, not at execution
    if not is_multithreaded:  # as in Ray, the user's class need not be thread-safe
        options.pop("max_concurrency", None)
    in_flight = getattr(compute, "max_tasks_in_flight_per_actor", None)
    return Resources(tuple(sorted(options.items())), pool, limit, in_flight)


def _pool_size(name: str, compute: Any, concurrency: Any) -> tuple[int, int | None]:
    """Return the initial and the maximum number of actors for a class."""
    if isinstance(concurrency, tuple):
        compute = ActorPoolStrategy(**dict(zip(("min_size", "max_size", "initial_size"), concurrency, strict=False)))
    elif concurrency is not None:
        count = parse_count("concurrency", concurrency)
        return count, count
    if compute is not None and not _selects_actors(compute):
        raise ValueError(f"{name} is a class, so it must run in actors; pass compute=ActorPoolStrategy(size=2)")
    return (compute.initial_size, compute.max_size) if isinstance(compute, ActorPoolStrategy) else (1, None)


def _task_limit(name: str, compute: Any, concurrency: Any) -> int | None:
    """Return the maximum number of tasks for a function."""
    if isinstance(concurrency, tuple):
        raise ValueError(f"{name} is a function, so concurrency must be a maximum number of tasks, not a tuple")
    if concurrency is not None:
        return parse_count("concurrency", concurrency)
    if compute is not None and _selects_actors(compute):
        raise ValueError(f"{name} is a function, so it must run in tasks; pass a class to use actors")
    return getattr(compute, "size", None)


def _selects_actors(compute: Any) -> bool:
    if isinstance(compute, TaskPoolStrategy) or compute == "tasks":
        return False
    if isinstance(compute, ActorPoolStrategy) or compute == "actors":
        return True
    raise ValueError(f"compute must be ActorPoolStrategy(...) or TaskPoolStrategy(...); got {compute!r}")


def check_options(caller: str, given: Iterable[str], known: Iterable[str]) -> None:
    """Raise a TypeError that suggests the closest match if `caller` does not accept one of the given options."""
    names = (*known, *tasks.VALID, *actors.VALID)
    for option in given:
        if option not in names:
            suggestions = difflib.get_close_matches(option, names, 1)
            owner = caller if caller.startswith("read_") else f"Dataset.{caller}".replace("map_groups", "map_batches")
            hint = f"did you mean {suggestions[0]!r}?" if suggestions else f"see help(zmesh.data.{owner})"
            raise TypeError(f"{caller} has no option {option!r}: {hint}")
