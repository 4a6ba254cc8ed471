"""Modules that are imported when they are first used, as many runs need them in no process, or only in the workers."""

import importlib
from typing import Any


class _Module:
    """Stands for a module, and imports it when a name of it is asked for."""

    def __init__(self, module: str) -> None:
        self._module = module

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # as pickle and doctest ask for
            raise AttributeError(name)
        value = self.__dict__[name] = getattr(importlib.import_module(self._module), name)
        return value


asyncio: Any = _Module("asyncio")
fs: Any = _Module("pyarrow.fs")
pc: Any = _Module("pyarrow.compute")
pl: Any = _Module("polars")
pq: Any = _Module("pyarrow.parquet")
