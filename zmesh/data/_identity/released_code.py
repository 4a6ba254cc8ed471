"""Loads the code with which earlier releases built their plans, isolated from the installed modules.

`released_code.json.gz` holds it; see docs/internals/archives.md. Each top-level statement is compiled at its first use.
"""

import builtins
import functools
import gzip
import importlib
import json
import logging
import threading
import types
from pathlib import Path
from typing import Any

RELEASES = ("0.2.0", "0.3.0")  # those whose plans can be rebuilt

lock = threading.RLock()  # held while a plan is rebuilt, so that each class of a release is defined once

# The classes of these public modules are those of the values that a program passes, so the plans use today's.
_LIVE = (
    "zmesh.data.aggregate",
    "zmesh.data.context",
    "zmesh.data.datasink",
    "zmesh.data.datasource",
    "zmesh.exceptions",
)

# What the original call has already done: checking options and packages, listing and shuffling files, and logging.
_REPLACED = {
    **dict.fromkeys(("check_options", "require"), lambda *args, **kwargs: None),
    **dict.fromkeys(("actors", "tasks"), types.SimpleNamespace(parse=lambda options: None)),
    "list_files": lambda found, *args, **kwargs: found,
    "shuffle_files": lambda found, ordered: ordered or found,
    "logging": types.SimpleNamespace(getLogger=lambda name: logging.Logger(name, logging.CRITICAL)),
}


class Module:
    """A module of a release, whose attributes are defined on demand.

    Raises:
        KeyError: The archive does not have the module.
    """

    def __init__(self, release: str, name: str) -> None:
        self._release, self._name, self._record = release, name, _archive()[release][name]
        # Python looks here for every name that is not a global yet, also in the body of a class.
        names = _Names(self, __import__=builtins.__import__, __build_class__=builtins.__build_class__)
        self._globals: dict[str, Any] = {"__name__": name, "__builtins__": names}

    def defines(self, name: str) -> bool:
        """Return whether the module defines or imports a name."""
        return name in self._record["statements"] or name in self._record["imports"]

    def __getattr__(self, name: str) -> Any:
        if not self.defines(name):
            raise AttributeError(f"{self._name} of release {self._release} has no attribute {name!r}")
        if name not in self._globals:
            if name in self._record["imports"]:
                self._globals[name] = _REPLACED.get(name) or self._import(*self._record["imports"][name])
            else:
                self._define(name)
        return self._globals[name]

    def _import(self, module: str, name: str | None) -> Any:
        if f"{module}.{name}" in (*_LIVE, *_archive()[self._release]):
            module, name = f"{module}.{name}", None
        is_live = module in _LIVE or module.partition(".")[0] != "zmesh"
        imported = importlib.import_module(module) if is_live else load(self._release, module)
        return imported if name is None else getattr(imported, name)

    def _define(self, name: str) -> None:
        # The bytecode of a method call depends on whether the module has imported its receiver.
        source = f"if False:\n    import {', '.join(self._record['imports'])}\n{self._record['statements'][name]}"
        code = compile(source, f"<{self._name} of zmesh {self._release}>", "exec", dont_inherit=True)
        # A dataclass looks up its module, which may no longer exist. Closures are created later, under the right name.
        outer, self._globals["__name__"] = self._globals["__name__"], __name__
        try:
            exec(code, self._globals)
        finally:
            self._globals["__name__"] = outer
        if name in self._record["paths"]:
            self._globals[name].__zmesh_path__ = tuple(self._record["paths"][name])


class _Names(dict[str, Any]):
    def __init__(self, module: Module, **names: Any) -> None:
        super().__init__(names)
        self._module = module

    def __missing__(self, name: str) -> Any:
        return getattr(self._module, name) if self._module.defines(name) else vars(builtins)[name]


@functools.cache
def load(release: str, name: str) -> Module:
    """Return a module of a release."""
    return Module(release, name)


def data_module(release: str, name: str) -> Any:
    """Return a module of a release, given its name within `zmesh.data`."""
    return load(release, f"zmesh.data.{name}")


@functools.cache
def _archive() -> dict[str, Any]:
    archive: dict[str, Any] = json.loads(gzip.decompress(Path(__file__).with_suffix(".json.gz").read_bytes()))
    return archive
