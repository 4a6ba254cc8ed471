"""Hamilton: a dataflow on `RayGraphAdapter`, and one with `Parallelizable`. The serial path is its default executor."""

import sys

from hamilton import base, driver
from hamilton.execution.executors import SynchronousLocalTaskExecutor
from hamilton.htypes import Collect, Parallelizable
from hamilton.plugins import h_ray
from job import CPUS, PARALLEL, finish, size, start_ray

PARTS, TERMS = size((6, 1000), (200, 2_000_000))


def doubled(count: int) -> int:
    return 2 * count


def product(doubled: int, count: int) -> int:
    return doubled * count


def part(count: int) -> Parallelizable[int]:
    yield from range(count)


def part_sum(part: int) -> int:
    return sum(term * part % 7 for term in range(TERMS))


def sums(part_sum: Collect[int]) -> list:
    return list(part_sum)


start_ray()
adapters = [h_ray.RayGraphAdapter(base.DictResult())] if PARALLEL else []
static = driver.Builder().with_modules(sys.modules[__name__]).with_adapters(*adapters)
executor = h_ray.RayTaskExecutor(CPUS, skip_init=True) if PARALLEL else SynchronousLocalTaskExecutor()
dynamic = (
    driver.Builder()
    .with_modules(sys.modules[__name__])
    .enable_dynamic_execution(allow_experimental_mode=True)
    .with_remote_executor(executor)
)
inputs = {"count": PARTS}
finish([static.build().execute(["product"], inputs=inputs), dynamic.build().execute(["sums"], inputs=inputs)])
