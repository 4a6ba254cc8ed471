"""Sees the files that h5py and pyarrow's Parquet reader open in compiled code.

Their result does not show whether a task has tried to add to an earlier output: "a" creates a file just as "w" does.
"""

import sys
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import FrameType, ModuleType
from typing import Any

from zmesh._base.observed_calls import Observer, notify, observe


def observe_opening(observer: Observer) -> None:
    """Call an observer with the frame, the path and the mode, also if a library is imported later."""
    finder = _Finder(observer)
    for name in finder.wrappers.keys() & sys.modules.keys():
        notify(finder.wrappers.pop(name), sys.modules[name])
    sys.meta_path.insert(0, finder)


class _Finder:
    def __init__(self, observer: Observer) -> None:
        self._observer = observer
        self.wrappers = {"h5py": self._wrap_h5py, "pyarrow.parquet": self._wrap_parquet}

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if name not in self.wrappers:
            return None
        later = [finder for finder in sys.meta_path[sys.meta_path.index(self) + 1 :] if hasattr(finder, "find_spec")]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in later)), None)
        if spec is not None and isinstance(loader := spec.loader, SourceFileLoader):

            def exec_module(module: ModuleType) -> None:
                del vars(loader)["exec_module"]
                loader.exec_module(module)
                notify(self.wrappers[name], module)

            vars(loader)["exec_module"] = exec_module
        return spec

    def _wrap_h5py(self, h5py: ModuleType) -> None:
        def opening(frame: FrameType, file: object, name: Any, mode: str = "r", *_: Any, **__: Any) -> None:
            if mode in ("r", "r+", "w", "a"):
                self._observer(frame, name, mode)

        observe(h5py.File, "__init__", opening)

    def _wrap_parquet(self, parquet: ModuleType) -> None:
        for reader in parquet.ParquetDataset, parquet.ParquetFile:  # `read_table` and pandas use the first
            observe(reader, "__init__", lambda frame, reader, path, *_, **__: self._observer(frame, path, "r"))
