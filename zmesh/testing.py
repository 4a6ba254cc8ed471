"""An in-process mesh for testing programs that use zmesh. It runs in the test's thread and starts in milliseconds."""

import contextlib
import functools
import inspect
from typing import Any

from zmesh._api import functions as api
from zmesh.exceptions import LocalProtocolError


class mesh(contextlib.ContextDecorator):
    """Run all tasks and actors of a block in the calling thread, in a mesh that is shut down when the block exits.

    Inside the block `zmesh.init` and `zmesh.shutdown` do nothing, so the program under test may call them. It can also
    decorate a regular or `async def` test, as `@zmesh.testing.mesh()`.

    Args:
        settings: Arguments for `zmesh.init`, such as `num_cpus`, `namespace` and `runtime_env`.

    Raises:
        LocalProtocolError: zmesh is already running in this process. The message says where it was started.

    Example:
        >>> with zmesh.testing.mesh():
        ...     zmesh.get(zmesh.remote(abs).remote(-1))
        1
    """

    def __init__(self, **settings: Any) -> None:
        self._settings = settings
        self._opened = contextlib.ExitStack()

    def __enter__(self) -> api.Context:
        if api.is_initialized():
            started_at = api.started_at()
            began = f"it was started at {started_at}; call zmesh.shutdown() first" if started_at else "this is a task"
            raise LocalProtocolError(f"mesh() cannot start because zmesh is already running in this process: {began}")
        context = self._opened.enter_context(api.init(local=True, **self._settings))
        self._opened.enter_context(api.keep())
        return context

    def __exit__(self, *error: Any) -> None:
        self._opened.__exit__(*error)

    def __call__(self, test: Any) -> Any:
        """Wrap a test so that it runs in its own mesh."""
        if not inspect.iscoroutinefunction(test):
            return super().__call__(test)

        @functools.wraps(test)
        async def in_mesh(*args: Any, **kwargs: Any) -> Any:
            with self:
                return await test(*args, **kwargs)

        return in_mesh
