"""Lets workers import extension modules that the driver loaded from outside its import path, e.g. with pyximport."""

import importlib.util
import os
import sys
from importlib.machinery import ModuleSpec
from typing import Any

_paths: dict[str, str] = {}  # file paths of extension modules, by module name


class _Finder:
    @staticmethod
    def find_spec(name: str, *_: Any) -> ModuleSpec | None:
        path = _paths.get(name)
        return importlib.util.spec_from_file_location(name, path) if path and os.path.exists(path) else None


def take_over(paths: dict[str, str]) -> None:
    """Make these modules importable in this worker, if its host has their files."""
    _paths.update(paths)
    if _paths and _Finder not in sys.meta_path:
        sys.meta_path.append(_Finder)
