"""Sees the mode in which h5py opens a file. It opens files in compiled code, and "a" creates one just as "w" does."""

import sys
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import FrameType, ModuleType
from typing import Any

from zmesh._base.observed_calls import Observer, notify, observe


def observe_modes(observer: Observer) -> None:
    """Call an observer with the frame, the path and the mode, also if h5py is imported later."""
    finder = _Finder(observer)
    if "h5py" in sys.modules:
        notify(finder.wrap, sys.modules["h5py"])
    else:
        sys.meta_path.insert(0, finder)


class _Finder:
    def __init__(self, observer: Observer) -> None:
        self._observer = observer

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if name != "h5py":
            return None
        later = [finder for finder in sys.meta_path[sys.meta_path.index(self) + 1 :] if hasattr(finder, "find_spec")]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in later)), None)
        if spec is not None and isinstance(loader := spec.loader, SourceFileLoader):

            def exec_module(module: ModuleType) -> None:
                del vars(loader)["exec_module"]
                loader.exec_module(module)
                notify(self.wrap, module)

            vars(loader)["exec_module"] = exec_module
        return spec

    def wrap(self, h5py: ModuleType) -> None:
        observe(h5py.File, "__init__", self._opening)

    def _opening(self, frame: FrameType, file: object, name: Any, mode: str = "r", *_: Any, **__: Any) -> None:
        if mode in ("r", "r+", "w", "a"):
            self._observer(frame, name, mode)
