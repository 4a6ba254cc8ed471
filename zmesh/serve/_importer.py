"""Lets each application of a config file be imported with the variables and directories of its runtime environment."""

import contextlib
import os
import re
import sys
from collections.abc import Iterator
from typing import Any

from zmesh._base.user_modules import is_user_module
from zmesh._options import environments


class Importer:
    """Prepares the imports for one config file."""

    def __init__(self) -> None:
        # {top-level package: (the environment with which it was last imported, the user modules that this loaded)}
        self._imported: dict[str, tuple[dict[str, Any], set[str]]] = {}

    @contextlib.contextmanager
    def applying(self, runtime_env: Any, import_path: str) -> Iterator[None]:
        """Set the variables until the block ends, and put the directories on the import path.

        A package that another application has imported with different settings is imported again, because its
        top-level code may have read them.

        Raises:
            ConfigError: The environment is invalid.
        """
        checked = environments.check(runtime_env)
        environment = {key: checked[key] for key in ("env_vars", "working_dir", "py_modules") if checked.get(key)}
        package = re.split(r"[.:]", import_path)[0]
        previous_environment, modules = self._imported.get(package, (environment, set()))
        while previous_environment != environment and modules:
            sys.modules.pop(modules.pop(), None)
        sys.path[:0] = map(os.path.dirname, environment.get("py_modules", ()))
        if "working_dir" in environment:
            sys.path.insert(0, runtime_env["working_dir"])
        variables = environment.get("env_vars", {})
        shadowed = {name: os.environ[name] for name in variables if name in os.environ}
        loaded = set(sys.modules)
        os.environ.update(variables)
        try:
            yield
        finally:
            for name in variables:
                os.environ.pop(name, None)
            os.environ.update(shadowed)
        self._imported[package] = environment, modules | set(filter(is_user_source, set(sys.modules) - loaded))


def is_user_source(name: str) -> bool:
    """Return whether a module is the user's Python source. Libraries may not support being imported twice."""
    path = getattr(sys.modules[name], "__dict__", {}).get("__file__") or ""
    return path.endswith(".py") and os.path.isfile(path) and is_user_module(name)
