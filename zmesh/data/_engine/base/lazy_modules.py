"""Modules that are imported on first use, because many executions need them only in workers, or not at all."""

import importlib
from typing import Any


class _Module:
    """A proxy that imports a module when one of its attributes is first accessed."""

    def __init__(self, module: str) -> None:
        self._module = module

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # probes by pickle and doctest must not trigger the import
            raise AttributeError(name)
        value = self.__dict__[name] = getattr(importlib.import_module(self._module), name)
        return value


asyncio: Any = _Module("asyncio")
fs: Any = _Module("pyarrow.fs")
pc: Any = _Module("pyarrow.compute")
pl: Any = _Module("polars")
pq: Any = _Module("pyarrow.parquet")
