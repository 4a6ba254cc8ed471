"""Holds the session of this process, for the modules that session.py imports. Only session.py assigns it."""

from typing import TYPE_CHECKING

from zmesh.exceptions import NotRunningError

if TYPE_CHECKING:
    from zmesh._runtime.session.interface import SessionInterface

session: "SessionInterface | None" = None


def require() -> "SessionInterface":
    """Return the session of this process.

    Raises:
        NotRunningError: This process is not connected.
    """
    if session is None:
        raise NotRunningError("zmesh is not running in this process: call zmesh.init()")
    return session
