"""Runtime environments in local mode, which are applied to the driver's process while a task's code runs."""

import contextlib
import os
import sys
import time
from collections.abc import Iterator, Mapping
from typing import Any

from zmesh import _system
from zmesh._base.log import warn
from zmesh._options import environments as envs
from zmesh._runtime.session.environments import Environments
from zmesh.exceptions import ConfigError


class LocalEnvironments(Environments):
    """`Environments` for local mode. Directories are not zipped, because tasks run in this process."""

    def enter(self, runtime_env: dict[str, Any]) -> None:
        """Apply the runtime_env that was passed to `init()`, until `leave` is called."""
        self._refuse_pip(runtime_env)
        self._warn_of_start_variables(runtime_env)
        self._until_left = contextlib.ExitStack()
        self._until_left.enter_context(self.inside(runtime_env))

    def leave(self) -> None:
        """Undo `enter`."""
        if self.here:
            self._until_left.close()

    def of_task(self, runtime_env: Mapping[str, Any] | None) -> Any:
        """Merge a task's runtime_env with the one passed to `init()`. Return None if the task has no runtime_env."""
        if not runtime_env:
            return None
        self._refuse_pip(runtime_env)
        self._warn_of_start_variables(runtime_env)
        return envs.merge(self.here, runtime_env) | {"id": repr(runtime_env)}

    def packed(self, runtime_env: Mapping[str, Any]) -> dict[str, Any]:
        """Return the environment unchanged."""
        return dict(runtime_env)

    @staticmethod
    def _refuse_pip(runtime_env: Mapping[str, Any]) -> None:
        if "py_executable" in runtime_env:
            raise ConfigError("runtime_env: py_executable does not work with init(local=True), which has no workers")
        if isinstance(runtime_env.get("pip"), list):  # a uv project's packages are those of this process
            text = "pip does not work with init(local=True), as tasks run in this process: install them first"
            raise ConfigError(f"runtime_env: {text}")

    def _warn_of_start_variables(self, runtime_env: Mapping[str, Any]) -> None:
        at_start = envs.read_at_start(runtime_env.get("env_vars", {}))
        changed = {name for name, value in at_start.items() if name != "PYTHONPATH" and os.environ.get(name) != value}
        if changed:
            warn(
                "local.start_variables",
                "runtime_env: with init(local=True), tasks run in this process, which has already started, so these "
                f"env_vars affect only subprocesses: {', '.join(sorted(changed))}. "
                'Set them before Python starts, or use zmesh.init("local")',
            )

    @contextlib.contextmanager
    def inside(self, runtime_env: Mapping[str, Any]) -> Iterator[None]:
        """Apply a runtime_env's environment variables, directory and import path for the duration of the block."""
        variables = runtime_env.get("env_vars", {})
        before, outer = {name: os.environ.get(name) for name in variables}, self.here
        paths = [os.path.dirname(module) for module in runtime_env.get("py_modules", ())]
        if "working_dir" in runtime_env:
            paths.insert(0, runtime_env["working_dir"])
        added_paths: list[str] = []
        # Remember the current directory by descriptor, because its path may no longer exist.
        directory = os.open(".", _system.DIRECTORY_HANDLE)
        try:
            os.environ.update(variables)
            if "working_dir" in runtime_env:
                os.chdir(runtime_env["working_dir"])
            sys.path[:0] = added_paths = [*paths, *envs.python_path(variables)]
            if "TZ" in variables:
                time.tzset()
            self.here = {key: runtime_env[key] for key in runtime_env if key != "id"}
            yield
        finally:
            self.here = outer
            for name, text in before.items():
                if text is None:
                    os.environ.pop(name, None)
                else:
                    os.environ[name] = text
            if "TZ" in variables:
                time.tzset()
            for path in added_paths:
                with contextlib.suppress(ValueError):  # the task has already removed this path
                    sys.path.remove(path)
            os.fchdir(directory)
            os.close(directory)
