"""Runtime environments of `init(local=True)`: set up in this process before a piece of code runs, and undone after."""

import contextlib
import os
import sys
import time
from collections.abc import Iterator, Mapping
from typing import Any

from zmesh import _system
from zmesh._options import environments as envs
from zmesh._runtime.session.environments import Environments
from zmesh.exceptions import ConfigError


class LocalEnvironments(Environments):
    """See Environments. Nothing is packed, as nothing leaves this process."""

    def enter(self, given: dict[str, Any]) -> None:
        """Set up the environment of init(), until `leave`."""
        self._refuse_pip(given)
        self._until_left = contextlib.ExitStack()
        self._until_left.enter_context(self.inside(given))

    def leave(self) -> None:
        """Undo `enter`."""
        if self.here:
            self._until_left.close()

    def of_task(self, given: Mapping[str, Any] | None) -> Any:
        """Return the environment of a task, merged with that of init(); None if the task has none of its own."""
        if not given:
            return None
        self._refuse_pip(given)
        return envs.merge(self.here, given) | {"id": repr(given)}

    def packed(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return the environment unchanged."""
        return dict(given)

    @staticmethod
    def _refuse_pip(given: Mapping[str, Any]) -> None:
        if "py_executable" in given:
            raise ConfigError("runtime_env: py_executable does not work with init(local=True), which has no workers")
        if "pip" in given:
            text = "pip does not work with init(local=True), as tasks run in this process: install them first"
            raise ConfigError(f"runtime_env: {text}")

    @contextlib.contextmanager
    def inside(self, given: Mapping[str, Any]) -> Iterator[None]:
        """Set the variables, the directory and the import path of an environment while the `with` block runs."""
        variables = given.get("env_vars", {})
        before, here = {name: os.environ.get(name) for name in variables}, self.here
        directory = os.open(".", _system.DIRECTORY_HANDLE)  # not by its name: it may have been deleted
        places = [os.path.dirname(module) for module in given.get("py_modules", ())]
        os.environ.update(variables)
        if "working_dir" in given:
            os.chdir(given["working_dir"])
            places.insert(0, given["working_dir"])
        places += envs.python_path(variables)
        sys.path[:0] = places
        if "TZ" in variables:
            time.tzset()
        self.here = {key: given[key] for key in given if key != "id"}
        try:
            yield
        finally:
            self.here = here
            for name, text in before.items():
                if text is None:
                    os.environ.pop(name, None)
                else:
                    os.environ[name] = text
            if "TZ" in variables:
                time.tzset()
            for place in places:
                with contextlib.suppress(ValueError):  # the task has removed it
                    sys.path.remove(place)
            os.fchdir(directory)
            os.close(directory)
