"""Chooses the modules that each host imports once, before it forks the workers of a plan.

The choice only affects time and memory: a worker imports whatever it lacks, and a module that is not installed is
ignored.
"""

import sys

from zmesh._api import internal
from zmesh.data._engine.operators.columns import count
from zmesh.data._engine.operators.steps import BatchStep, RowStep, Step, UdfStep
from zmesh.data._engine.optimizer import Chain
from zmesh.data._engine.plan import Materialized, Node, Read, walk
from zmesh.data._engine.tables.blocks import is_numeric

BASE_MODULES = ("zmesh.data._engine.execution.preload",)
TEXT_MODULES = (*BASE_MODULES, "pyarrow.compute", "pyarrow.csv")
KERNEL_MODULES = (*TEXT_MODULES, "polars", "pyarrow.parquet")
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
    if not all(step.is_udf or step.function is count for step in steps):
        return KERNEL_MODULES
    if isinstance(source, Materialized) or (isinstance(source, Read) and source.files is None):
        return BASE_MODULES
    return TEXT_MODULES if isinstance(source, Read) and source.inference is not None else KERNEL_MODULES


def needs_pandas(source: Node, steps: list[Step]) -> bool:
    """Return whether a plan uses pandas batches, or converts values other than numbers and booleans.

    pyarrow imports pandas for every such conversion between Arrow and Python or NumPy.
    """
    formats = {step.batch_format for step in steps if isinstance(step, BatchStep)}
    makes_rows = any(isinstance(step, RowStep) and step.makes_columns for step in steps)
    if "pandas" in formats or makes_rows or any(step.converts_objects for step in steps):
        return True
    nodes = list(walk(source))
    if any(isinstance(node, Read) and node.converts_objects and not _is_csv(node) for node in nodes):
        return True
    return bool(formats & {"default", "numpy"}) and any(map(_has_non_numeric_columns, nodes))


def _is_csv(node: Read) -> bool:
    """Return whether a source is CSV, which Arrow parses and converts by itself."""
    return node.inference is not None and node.inference.kind == "csv"


def _has_non_numeric_columns(node: Node) -> bool:
    if isinstance(node, Materialized):
        return not all(is_numeric(block.schema) for block in node.blocks)
    if isinstance(node, Read) and node.inference is not None:  # its types are not known yet
        return True
    return isinstance(node, Read) and node.is_numeric is not None and not node.is_numeric()
