"""Chooses the modules that each host imports once, before it forks the workers of a plan.

The choice only affects time and memory: a worker imports whatever it lacks, and a module that is not installed is
ignored.
"""

import sys

from zmesh._api import internal
from zmesh.data._engine.operators.steps import BatchStep, RowStep, Step, UdfStep
from zmesh.data._engine.optimizer import Chain
from zmesh.data._engine.plan import Materialized, Node, Read, walk
from zmesh.data._engine.tables.blocks import is_numeric

BASE_MODULES = ("zmesh.data._engine.execution.preload",)
KERNEL_MODULES = (*BASE_MODULES, "polars", "pyarrow.compute", "pyarrow.parquet")
PANDAS_MODULES = (*KERNEL_MODULES, "pandas", "pyarrow.pandas_compat")
_ENGINE_PACKAGES = ("numpy", "pandas", "polars", "pyarrow")


def libraries_of(chain: Chain) -> tuple[str, ...]:
    """Return the heavy modules that the user's functions and classes in a chain refer to, besides the engine's."""
    values = []
    for step in chain.steps:
        if isinstance(step, UdfStep):
            values += [step.function, *step.args, *step.kwargs.values()]
            values += [*step.constructor_args, *step.constructor_kwargs.values()]
    return tuple(name for name in internal.heavy_modules(values) if name.partition(".")[0] not in _ENGINE_PACKAGES)


def modules_to_preload(source: Node, chains: list[Chain]) -> tuple[str, ...]:
    """Return the modules that the tasks of these chains are likely to need."""
    steps = [step for chain in chains for step in chain.steps]
    # Actors usually run a model, and most model libraries import pandas.
    if "pandas" in sys.modules or any(chain.resources.pool for chain in chains) or needs_pandas(source, steps):
        return PANDAS_MODULES
    is_in_memory = isinstance(source, Materialized) or (isinstance(source, Read) and source.files is None)
    return BASE_MODULES if is_in_memory and all(step.is_udf for step in steps) else KERNEL_MODULES


def needs_pandas(source: Node, steps: list[Step]) -> bool:
    """Return whether a plan uses pandas batches, or converts values other than numbers and booleans.

    pyarrow imports pandas for every such conversion between Arrow and Python or NumPy.
    """
    formats = {step.batch_format for step in steps if isinstance(step, BatchStep)}
    if "pandas" in formats or any(isinstance(step, RowStep) or step.converts_objects for step in steps):
        return True
    nodes = list(walk(source))
    if any(isinstance(node, Read) and node.converts_objects for node in nodes):
        return True
    return bool(formats & {"default", "numpy"}) and any(map(_has_non_numeric_columns, nodes))


def _has_non_numeric_columns(node: Node) -> bool:
    if isinstance(node, Materialized):
        return not all(is_numeric(block.schema) for block in node.blocks)
    return isinstance(node, Read) and node.is_numeric is not None and not node.is_numeric()
